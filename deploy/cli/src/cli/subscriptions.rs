//! Options of `borough subscription`.

use clap::{Args, Subcommand};

use super::Target;

#[derive(Debug, Subcommand)]
pub enum SubscriptionCommand {
    /// Create a subscription to the changes from now on, or change the options that you name
    Create(CreateSubscriptionArgs),
    /// List subscriptions
    #[command(after_help = "Example:\n  borough subscription list")]
    List {
        #[command(flatten)]
        target: Target,
    },
    /// Show a subscription and its backlog
    #[command(alias = "get", after_help = "Example:\n  borough subscription show mailer")]
    Show {
        /// Subscription name
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Skip or replay events, or resume after some were dropped
    #[command(after_help = "Example:\n  borough subscription seek mailer --time oldest")]
    Seek {
        /// Subscription name
        name: String,
        /// Discard earlier events and replay later ones: an RFC 3339 time, oldest or now. Without it, the backlog stays
        #[arg(long)]
        time: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Queue the dead letters again, and delete them. It is safe to interrupt and repeat
    #[command(after_help = "Example:\n  borough subscription redrive mailer")]
    Redrive {
        /// Subscription name
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Delete a subscription and its backlog. The documents stay
    #[command(after_help = "Example:\n  borough subscription delete mailer")]
    Delete {
        /// Subscription name
        name: String,
        #[command(flatten)]
        target: Target,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough subscription create mailer --collection jobs --type created")]
pub struct CreateSubscriptionArgs {
    /// Subscription name
    pub name: String,
    /// The collection whose changes it delivers
    #[arg(long)]
    pub collection: String,
    /// Deliver only these changes: created, replaced, merged, deleted, expired
    #[arg(long = "type", value_name = "TYPE", value_delimiter = ',')]
    pub types: Vec<String>,
    /// Remove --type, so that all changes are delivered
    #[arg(long, conflicts_with = "types")]
    pub all_types: bool,
    /// A sorted collection for events that keep failing
    #[arg(long, value_name = "COLLECTION")]
    pub dead_letters: Option<String>,
    /// Remove --dead-letters, so that failing events are retried for ever
    #[arg(long, conflicts_with_all = ["dead_letters", "max_attempts"])]
    pub no_dead_letters: bool,
    /// Failed deliveries before an event becomes a dead letter [default: 5]
    #[arg(long, value_name = "N")]
    pub max_attempts: Option<u32>,
    /// Pause after the first failed delivery; it doubles each time, up to an hour [default: 1s]
    #[arg(long, value_name = "DURATION")]
    pub retry_delay: Option<String>,
    /// Whether a full backlog refuses writes or drops its oldest events [default: refuse]
    #[arg(long, value_parser = ["drop", "refuse"])]
    pub when_full: Option<String>,
    /// With --when-full drop: whether events are also dropped after 24 hours without workers [default: keep]
    #[arg(long, value_parser = ["drop", "keep"])]
    pub when_idle: Option<String>,
    /// Let only these tokens pull and acknowledge: a token's name, jwt:SUB or jwt@ISSUER#SUB. Without it, the list stays as it is
    #[arg(long = "consumer", value_name = "NAME", value_delimiter = ',')]
    pub consumers: Vec<String>,
    /// Remove the list of consumers, so that every stored token that may read and write the collection can pull
    #[arg(long, conflicts_with = "consumers")]
    pub any_consumer: bool,
    /// Delay each document's event until the time in this field: RFC 3339 or Unix time.
    ///
    /// A later write replaces the job, and a delete cancels it. Implies --when-full refuse.
    #[arg(long, value_name = "FIELD")]
    pub not_before: Option<String>,
    /// Remove --not-before, so that new events are delivered at once
    #[arg(long, conflicts_with = "not_before")]
    pub immediate: bool,
    #[command(flatten)]
    pub target: Target,
}
