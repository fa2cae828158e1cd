//! `borough subscription create|list|show|seek|redrive|delete`.

use anyhow::{Result, ensure};
use borough_proto::rest::http_api::{Backlog, SubscriptionOptions, WhenFull, WhenIdle};

use crate::cli::SubscriptionCommand;
use crate::commands::client;
use crate::commands::cluster::operations::admin;
use crate::commands::schema::collections::line;
use crate::exit::{say, warn};

/// Runs the command. Subscriptions are printed as JSON, one per line.
///
/// # Errors
/// When the cluster refuses.
pub async fn run(command: SubscriptionCommand) -> Result<()> {
    match command {
        SubscriptionCommand::Create(args) => {
            let admin = admin(&args.target)?;
            let mut options = SubscriptionOptions::new(args.collection);
            // A PUT resets these options unless it repeats them.
            if let Some(stored) =
                admin.subscriptions().await?.into_iter().find(|found| found.name == args.name)
            {
                options.types = stored.types;
                options.retry_delay = Some(stored.retry_delay);
                options.when_full = stored.when_full;
                if !args.no_dead_letters {
                    (options.dead_letters, options.max_attempts) = (stored.dead_letters, stored.max_attempts);
                }
            }
            if args.all_types || !args.types.is_empty() {
                options.types = args.types;
            }
            options.dead_letters = args.dead_letters.or(options.dead_letters);
            options.max_attempts = args.max_attempts.or(options.max_attempts);
            options.retry_delay = args.retry_delay.or(options.retry_delay);
            if let Some(choice) = args.when_full {
                options.when_full = if choice == "drop" { WhenFull::Drop } else { WhenFull::Refuse };
            }
            options.when_idle = args
                .when_idle
                .map(|choice| Some(if choice == "keep" { WhenIdle::Keep } else { WhenIdle::Drop }));
            let named = Some(args.consumers).filter(|names| !names.is_empty());
            options.consumers = (named.is_some() || args.any_consumer).then_some(named);
            options.not_before = (args.not_before.is_some() || args.immediate).then_some(args.not_before);
            let shown = admin.put_subscription(&args.name, &options).await?;
            if shown.consumers.is_some() && admin.whoami().await.is_ok_and(|caller| !caller.tokens_required) {
                say("note: consumers are not checked until tokens are required; see `borough auth require`");
            }
            line(&shown)
        }
        SubscriptionCommand::List { target } => {
            client(&target)?.admin().subscriptions().await?.iter().try_for_each(line)
        }
        SubscriptionCommand::Show { name, target } => {
            line(&client(&target)?.admin().subscription(&name).await?)
        }
        SubscriptionCommand::Seek { name, time, target } => {
            let shown = admin(&target)?.seek_subscription(&name, time.as_deref()).await?;
            if let Some(time) = time.filter(|time| !time.eq_ignore_ascii_case("oldest")) {
                warn(&format!("subscription {name:?} discards its unacknowledged events from before {time}"));
            }
            line(&shown)
        }
        SubscriptionCommand::Redrive { name, target } => {
            let result = admin(&target)?.redrive_subscription(&name).await?;
            line(&result)?;
            ensure!(
                result.skipped == 0,
                "{} dead letters stay, because they are locked or no longer hold their event",
                result.skipped
            );
            Ok(())
        }
        SubscriptionCommand::Delete { name, target } => {
            // A backlog that cannot be counted must not prevent the deletion.
            let backlog =
                client(&target)?.admin().subscription(&name).await.ok().and_then(|found| found.backlog);
            ensure!(admin(&target)?.delete_subscription(&name).await?, "there is no subscription {name:?}");
            let backlog = backlog.as_ref().map(count).unwrap_or_default();
            warn(&format!(
                "subscription {name:?} is deleted with its backlog{backlog}; later changes are not queued for it"
            ));
            Ok(())
        }
    }
}

fn count(backlog: &Backlog) -> String {
    let at_least = if backlog.unavailable_shards > 0 { "at least " } else { "" };
    let waiting =
        backlog.waiting.map(|jobs| format!(", scheduled jobs: {at_least}{jobs}")).unwrap_or_default();
    format!(" (unacknowledged events: {at_least}{}{waiting})", backlog.events)
}
