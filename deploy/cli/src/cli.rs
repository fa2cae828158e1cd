//! The command line: names, options, help. It decides nothing; `commands` and `service` do.

use clap::{Args, Parser, Subcommand, ValueEnum};

mod aggregate;
mod apply;
mod backup;
mod bench;
mod data;
mod diagnose;
mod generate;
pub(crate) mod help;
mod indexes;
mod migrate;
mod references;
mod security;
mod serve;
mod service;
mod subscriptions;
pub(crate) mod time;
mod watch;

pub use aggregate::AggregateArgs;
pub use apply::ApplyArgs;
pub use backup::{
    BackupArgs, BackupCommand, BackupSource, BucketArgs, Expiry, NodeAccess, RecoverArgs, RestoreArgs,
    StandbyCommand,
};
pub use bench::BenchArgs;
pub use borough_proto::text::secret::Secret;
pub use borough_transfer::cli::{ExportArgs, ImportArgs, Target};
pub use data::{
    CollectionCommand, CreateArgs, DeleteAllArgs, DeleteArgs, DeleteManyArgs, GetArgs, Key, ListArgs,
    Matches, PatchArgs, PutArgs, QuotaArgs, UpdateArgs, UpdateManyArgs, WriteArgs,
};
pub(crate) use data::{quota, ttl};
pub use diagnose::{DoctorArgs, EventsArgs, HotArgs, QueriesArgs};
pub use generate::{GenerateCommand, Service};
pub use indexes::{CountArgs, CreateIndexArgs, IndexCommand, QueryArgs};
pub use migrate::{MigrateCommand, MigrationArgs};
pub use references::{CreateReferenceArgs, ReferenceCommand};
pub use security::{AuthCommand, CertCommand, CertDir, CertFiles, CreateTokenArgs, IssueArgs, TokenCommand};
pub(crate) use serve::{CERTIFICATE_DAYS, DATA_DIR};
pub use serve::{InviteArgs, ServeArgs};
pub(crate) use service::ServiceArgs;
pub use service::{DevArgs, NodeArgs, RouterArgs};
pub use subscriptions::{CreateSubscriptionArgs, SubscriptionCommand};
pub use watch::{SinkCommand, WatchArgs, WatchStart};

/// A sharded, Raft-replicated JSON store with a built-in cache.
#[derive(Debug, Parser)]
#[command(
    name = "borough",
    version,
    propagate_version = true,
    disable_help_subcommand = true,
    after_help = "Example:\n  borough dev",
    after_long_help = "Flags override BOROUGH_* environment variables, which override the TOML file.\n\n\
        Logs go to stderr; BOROUGH_LOG and BOROUGH_LOG_FORMAT set the logging options. \
        The default filter for nodes and routers is `info,lsm_tree=warn,lsm_tree::tree=error,lsm_tree::compaction=off,openraft=error,openraft::raft=off,openraft::core::heartbeat=off`.\n\n\
        Exit codes: 0 success, 1 failure, 2 usage error, 74 unusable data directory, 78 invalid configuration.\n\n\
        Example:\n  borough dev"
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[command(flatten)]
    pub log: LogArgs,
}

/// What every command takes.
#[derive(Debug, Clone, Args)]
pub struct LogArgs {
    /// Log format: text (default) or json
    #[arg(long, global = true, env = "BOROUGH_LOG_FORMAT", default_value = "text", value_name = "FORMAT")]
    #[arg(help_heading = "Logging", hide_env = true, hide_default_value = true, hide_possible_values = true)]
    pub log_format: LogFormat,
    /// Log filter, such as `info,borough_node=debug`
    #[arg(long, global = true, env = "BOROUGH_LOG", value_name = "FILTER")]
    #[arg(help_heading = "Logging", hide_env = true)]
    pub log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a local development cluster
    Dev(DevArgs),
    Serve(ServeArgs),
    Invite(InviteArgs),
    /// Run a storage node
    Node(NodeArgs),
    /// Run a router, which serves the HTTP API
    Router(RouterArgs),
    /// Make a server reload, and fail if it rejects anything; for ExecReload= in its systemd unit
    #[command(hide = true, after_help = "Example:\n  borough reload 1234")]
    Reload {
        /// The server's process id
        #[arg(value_parser = clap::value_parser!(u32).range(1..))]
        pid: u32,
    },
    /// Create, inspect and rebalance the cluster
    #[command(subcommand, after_help = "Example:\n  borough cluster status --watch")]
    Cluster(ClusterCommand),
    /// Create and inspect TLS certificates
    ///
    /// Create a CA, then certificates for nodes, routers and operators. Point cluster-tls.ca, cluster-tls.cert and
    /// cluster-tls.key of each node and router at them, and keep ca.key off those machines.
    #[command(subcommand, after_help = "Example:\n  borough cert ca")]
    Cert(CertCommand),
    /// Create, list and revoke tokens
    #[command(subcommand, after_help = "Example:\n  borough token create ops --right read,write,admin")]
    Token(TokenCommand),
    /// Require tokens, or check yours
    #[command(subcommand, after_help = "Example:\n  borough auth status")]
    Auth(AuthCommand),
    /// Find problems in the cluster and on this machine
    ///
    /// Changes nothing. Each finding says what is wrong and how to fix it. Exits with 1 if there is an error;
    /// warnings do not count.
    Doctor(DoctorArgs),
    /// Make collections, indexes, references and subscriptions match a file
    ///
    /// The file has the members of the admin API under `collections.NAME`, `collections.NAME.indexes.NAME`,
    /// `collections.NAME.references.NAME` and `subscriptions.NAME`. The command prints the difference, applies it and
    /// waits until the indexes are ready and the references are checked.
    /// An option that the file leaves out keeps its value, and `false` removes it. Collections are never deleted.
    Apply(ApplyArgs),
    /// Create, inspect and delete collections
    #[command(subcommand, after_help = "Example:\n  borough collection create posts --sort-key")]
    Collection(CollectionCommand),
    /// Create, list and delete indexes
    #[command(subcommand, after_help = "Example:\n  borough index list users")]
    Index(IndexCommand),
    /// Create, list and delete references between collections
    #[command(subcommand, after_help = "Example:\n  borough reference list comments")]
    Reference(ReferenceCommand),
    /// Manage subscriptions, which share a collection's changes among workers
    #[command(subcommand, after_help = "Example:\n  borough subscription show mailer")]
    Subscription(SubscriptionCommand),
    /// Read a document
    Get(GetArgs),
    /// Create or replace a document
    Put(PutArgs),
    /// Update a document with a JSON merge patch
    Patch(PatchArgs),
    /// Change a document's fields, counters and arrays in one write, or create it
    Update(UpdateArgs),
    /// Change all documents that match a filter
    UpdateMany(UpdateManyArgs),
    /// Delete a document
    Delete(DeleteArgs),
    /// Delete all documents that match a filter; asks first on a terminal
    DeleteMany(DeleteManyArgs),
    /// Delete all documents of one id; asks first on a terminal
    DeleteAll(DeleteAllArgs),
    /// List or query documents, one per line
    List(ListArgs),
    /// Print changes as they happen, one CloudEvent per line
    ///
    /// The collection must record its changes: see `borough collection changes`. Once started, the command retries
    /// through outages. After a crash, the last batch may be printed again.
    Watch(WatchArgs),
    /// Deliver changes to webhooks, Kafka and PostgreSQL
    #[command(subcommand, after_help = "Example:\n  borough sink run --config sinks.toml")]
    Sink(SinkCommand),
    /// Find documents by any filter, and print them with their ETags
    Query(QueryArgs),
    /// Count documents exactly
    Count(CountArgs),
    /// Print counts, sums, averages and extremes, by group
    Aggregate(AggregateArgs),
    Import(ImportArgs),
    Export(ExportArgs),
    /// Move in from a running PostgreSQL
    #[command(subcommand, after_help = "Example:\n  borough migrate plan --from postgres://app@db/shop")]
    Migrate(MigrateCommand),
    /// Take, list and verify backups
    #[command(subcommand, after_help = "Example:\n  borough backup run --to /var/backups/borough")]
    Backup(BackupCommand),
    Restore(RestoreArgs),
    Recover(RecoverArgs),
    /// Keep a second cluster ready from continuous backups, and promote it
    #[command(subcommand, after_help = "Example:\n  borough standby run --from s3://backups/production")]
    Standby(StandbyCommand),
    /// Measure throughput, latency and failures under load
    ///
    /// Writes every document once, warms up, then measures for --seconds. By default each connection waits
    /// for a response before its next request, which finds the maximum throughput. With --rate, requests follow
    /// a fixed schedule and latency counts from the scheduled time.
    ///
    /// Connections are spread over the routers. One whose request gets no response moves to the next router.
    ///
    /// Exits with 1 if any request failed. Remove the documents with `borough collection delete bench`.
    Bench(BenchArgs),
    #[command(flatten)]
    Generate(GenerateCommand),
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a new cluster
    ///
    /// Fails if the node already belongs to a cluster. Scripts that may run again should pass --if-absent, which
    /// leaves an existing cluster unchanged and fails only if it differs from the settings you give. With
    /// --if-absent, a cluster is created only after all of the node's --join peers confirm that they have none.
    ///
    /// If the node requires TLS, the cluster is guarded and requires tokens. Its first admin token is taken from
    /// BOROUGH_TOKEN, or else generated and printed once.
    Init(InitArgs),
    /// Require TLS and tokens in an existing cluster, permanently
    ///
    /// First create certificates with `borough cert`. Restart nodes and routers one at a time with
    /// cluster-tls.mode=prefer, then again with require. Set tls.cert or tls.behind-proxy on every router, and give
    /// your applications tokens. Then run this command with an admin token from `borough token create`.
    #[command(after_help = "Example:\n  borough cluster secure")]
    Secure(Target),
    /// Raise the cluster to the newest data format, permanently
    ///
    /// Run this after all nodes and routers have been upgraded, to turn on the features that need the new format.
    /// Afterwards no node can be rolled back to an older release. If a node is too old or down, the command names
    /// it and changes nothing. Running it again is harmless.
    #[command(after_help = "Example:\n  borough cluster upgrade")]
    Upgrade(Target),
    /// Show nodes, shards and operations
    Status(StatusArgs),
    /// Verify that the replicas of each shard hold the same data
    ///
    /// Each node hashes its replicas one at a time, and hashes taken at the same log index are compared. Shards
    /// with writes in progress are retried. The nodes' admin addresses must be reachable from this machine.
    ///
    /// Exits with 1 if replicas differ or could not be compared.
    Check(CheckArgs),
    /// Show what has happened recently: nodes, operations and conditions
    Events(EventsArgs),
    /// Show the most used keys
    Hot(HotArgs),
    /// Show the queries that took the most time, and the indexes that would help
    Queries(QueriesArgs),
    /// Spread replicas and leaders evenly over the nodes
    Rebalance(RebalanceArgs),
    /// Change the number of replicas of every shard
    ///
    /// Requests continue meanwhile. The cluster needs at least that many nodes. 3 replicas survive the loss of one
    /// node, and 5 the loss of two. Cancelling the operation returns to the previous number.
    #[command(after_help = "Example:\n  borough cluster set-replicas 5 --wait")]
    SetReplicas(SetReplicasArgs),
    /// Convert every node to another storage engine
    ///
    /// Nodes convert one at a time, replica by replica, while requests continue. None restarts. All must be up and have
    /// enough free disk space. New nodes get that engine too. Cancelling the operation keeps the converted replicas.
    #[command(after_help = "Example:\n  borough cluster set-engine fjall --wait")]
    SetEngine(SetEngineArgs),
    /// Remove everything that was deleted before now from the files of all nodes
    ///
    /// Requests continue meanwhile. Each node purges its logs, and rewrites the replicas that had deletions or changes.
    /// A node that is down holds the operation back. Backups, standbys and removed nodes keep their copies.
    #[command(after_help = "Example:\n  borough cluster purge --wait")]
    Purge(PurgeArgs),
    /// Set back the stored times that a wrong clock has put in the future
    ///
    /// Correct the clocks first. The command says what it will do to TTLs, jobs, idempotency keys and tokens, and asks
    /// before it starts. Requests continue meanwhile, and no expired document returns.
    #[command(after_help = "Example:\n  borough cluster repair-time --wait")]
    RepairTime(RepairTimeArgs),
    /// Remove lost nodes, and revive the shards that have no quorum without them
    ///
    /// Each shard continues from its best surviving replica, so acknowledged writes may be lost. The command shows what is
    /// at risk, asks, waits, and reports partial transactions and duplicate unique values. The other shards keep serving.
    /// The lost nodes must never run again. Run it again to see the progress or the report.
    #[command(after_help = "Example:\n  borough cluster revive 4 6")]
    Revive(ReviveArgs),
    /// Pause an operation. Moves in progress finish; no new ones start
    #[command(after_help = "Example:\n  borough cluster pause 7")]
    Pause(OperationArgs),
    /// Resume a paused operation
    #[command(after_help = "Example:\n  borough cluster resume 7")]
    Resume(OperationArgs),
    /// Cancel an operation. Completed moves stay; moves in progress are rolled back; an unfinished index is deleted
    #[command(after_help = "Example:\n  borough cluster cancel 7")]
    Cancel(OperationArgs),
    /// Move all replicas off a node. Fails immediately if the other nodes cannot take them
    #[command(after_help = "Example:\n  borough cluster drain 4 --wait")]
    Drain(DrainArgs),
    /// Return a draining or drained node to service
    #[command(after_help = "Example:\n  borough cluster undrain 4")]
    Undrain(NodeArg),
    /// Drain a node and remove it from the cluster permanently
    ///
    /// To replace a machine, run this with --when-replaced, and then let the new machine join.
    #[command(after_help = "Example:\n  borough cluster remove 10.0.0.4 --wait")]
    Remove(RemoveArgs),
    /// Replace a shard with two new ones, each with half of its hash range
    ///
    /// Requests continue meanwhile. The shard's nodes need disk space for a second copy of it.
    #[command(after_help = "Example:\n  borough cluster split 3 --wait")]
    Split(SplitArgs),
    /// Replace a shard and its narrower neighbour with one new shard, or merge down to a number of shards
    ///
    /// Requests continue meanwhile. The shard's nodes need disk space for a copy of both.
    ///
    /// --to refuses a number that the cluster would split again. If it is interrupted, run it again.
    #[command(after_help = "Example:\n  borough cluster merge --to 1")]
    Merge(MergeArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster check --wait-seconds 60")]
pub struct CheckArgs {
    #[command(flatten)]
    pub target: Target,
    /// Total time for retrying shards that the first pass could not compare
    #[arg(long, default_value_t = 10, value_name = "SECONDS")]
    pub wait_seconds: u64,
    /// Compare index rows, unique claims and counts with the documents instead
    #[arg(long)]
    pub indexes: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster rebalance --plan")]
pub struct RebalanceArgs {
    #[command(flatten)]
    pub target: Target,
    /// Show the plan without moving anything
    #[arg(long)]
    pub plan: bool,
    /// Do not ask for confirmation
    #[arg(long, conflicts_with = "plan")]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct OperationArgs {
    /// Operation id, as shown by `cluster status`
    pub operation: String,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Clone)]
pub enum NodeName {
    Id(u64),
    Address(String),
}

fn node_name(text: &str) -> Result<NodeName, &'static str> {
    if text.trim().is_empty() {
        return Err("give a node's id or address");
    }
    Ok(text.parse().map_or_else(|_| NodeName::Address(text.to_owned()), NodeName::Id))
}

#[derive(Debug, Args)]
pub struct NodeArg {
    /// Node id, HOST or HOST:PORT, as shown by `cluster status`
    #[arg(value_parser = node_name)]
    pub node: NodeName,
    #[command(flatten)]
    pub target: Target,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Node id, HOST or HOST:PORT, as shown by `cluster status`
    #[arg(value_parser = node_name)]
    pub node: NodeName,
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    #[command(flatten)]
    pub drain: DrainArgs,
    /// First wait for a new node to join. It takes this node's place, and no shard splits
    #[arg(long)]
    pub when_replaced: bool,
    /// Remove it even if that leaves fewer nodes than replicas. The missing copies return with new nodes
    #[arg(long, conflicts_with = "when_replaced")]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct SetReplicasArgs {
    /// Replicas of each shard, 1 to 7
    #[arg(value_parser = clap::value_parser!(u32).range(1..=i64::from(borough_proto::limits::REPLICAS_MAX)))]
    pub replicas: u32,
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct SetEngineArgs {
    /// The storage engine
    #[arg(value_parser = ["sled", "fjall"])]
    pub engine: String,
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct PurgeArgs {
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct RepairTimeArgs {
    #[command(flatten)]
    pub target: Target,
    /// Documents with at most this long left by the wrong time keep only that; the others keep their expiry time. 0s changes none
    #[arg(long, value_name = "DURATION", value_parser = duration_or_zero, default_value = "1h")]
    pub ttl_max: std::time::Duration,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct ReviveArgs {
    #[command(flatten)]
    pub target: Target,
    /// The ids of the lost nodes
    #[arg(value_name = "NODE", required = true)]
    pub nodes: Vec<u64>,
    /// Start a shard empty if it has no intact replica left
    #[arg(long)]
    pub allow_empty: bool,
    /// Do not ask for confirmation that the lost nodes stay off
    #[arg(long)]
    pub yes: bool,
    /// Print the report as JSON
    #[arg(long)]
    pub json: bool,
}

fn duration_or_zero(text: &str) -> Result<std::time::Duration, &'static str> {
    if text == "0s" { Ok(std::time::Duration::ZERO) } else { time::duration(text) }
}

#[derive(Debug, Args)]
pub struct SplitArgs {
    /// Shard id, as shown by `cluster status --shards`
    pub shard: u32,
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
    /// Split even if one id has most of the shard's requests or bytes
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct MergeArgs {
    /// Shard id, as shown by `cluster status --shards`
    #[arg(required_unless_present = "to")]
    pub shard: Option<u32>,
    #[command(flatten)]
    pub target: Target,
    /// Wait for completion and show progress
    #[arg(long)]
    pub wait: bool,
    /// Merge until this many shards of about equal width are left, and wait for that
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..), conflicts_with = "shard")]
    pub to: Option<u32>,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster init --node a:7070,b:7070,c:7070 --shards 64")]
pub struct InitArgs {
    /// gRPC addresses of nodes, comma-separated. The first creates the cluster once all respond that they have none
    #[arg(long, value_name = "ADDR")]
    pub node: String,
    /// Keep trying this long while nodes do not respond [default: 30s for several nodes, no retry for one]
    #[arg(long, value_name = "DURATION", value_parser = time::duration)]
    pub wait: Option<std::time::Duration>,
    /// Initial number of shards; giving it turns automatic splits off [default: 8]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(borough_proto::limits::SHARDS_MAX)))]
    pub shards: Option<u32>,
    /// Start with one shard, which splits when it must. Transactions and queries cost less until then
    #[arg(long, conflicts_with = "shards")]
    pub start_small: bool,
    /// Replicas per shard, once there are enough nodes [default: 3]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(borough_proto::limits::REPLICAS_MAX)))]
    pub replicas: Option<u32>,
    /// Storage engine of the nodes without an `engine` setting. An existing cluster keeps its own [default: that of
    /// the first node]
    #[arg(long, env = "BOROUGH_ENGINE", value_parser = ["sled", "fjall"])]
    pub engine: Option<String>,
    /// Succeed if a cluster with these settings already exists
    #[arg(long)]
    pub if_absent: bool,
    #[command(flatten)]
    pub certs: CertDir,
    /// Do not warn if other machines can reach the node without TLS
    #[arg(long)]
    pub insecure: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "Example:\n  borough cluster status --json")]
pub struct StatusArgs {
    #[command(flatten)]
    pub target: Target,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
    /// Refresh every second until interrupted
    #[arg(long)]
    pub watch: bool,
    /// First wait until new nodes have their share of the data, and show progress
    #[arg(long, conflicts_with = "watch")]
    pub wait: bool,
    /// List healthy shards too (piped output always does)
    #[arg(long)]
    pub shards: bool,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    fn each(command: &clap::Command, check: &mut impl FnMut(&clap::Command)) {
        check(command);
        for command in command.get_subcommands() {
            each(command, check);
        }
    }

    #[test]
    fn the_help_of_every_command_ends_with_an_example() {
        let mut command = Cli::command();
        command.build();
        each(&command, &mut |command| {
            for help in [command.clone().render_help(), command.clone().render_long_help()] {
                let help = help.to_string();
                let last: Vec<_> = help.trim_end().lines().rev().take(2).collect();
                let name = command.get_name();
                assert!(last[0].trim_start().starts_with("borough "), "{name}: {help}");
                assert_eq!(last[1], "Example:", "{name}: {help}");
            }
        });
    }

    #[test]
    fn the_examples_are_accepted_by_the_parser() {
        let mut command = Cli::command();
        command.build();
        each(&command, &mut |command| {
            let help = command.clone().render_help().to_string();
            let example = help.trim_end().lines().last().unwrap().trim().to_owned();
            // As a shell would: quotes off, redirections away.
            let example = example.split(" > ").next().unwrap();
            let mut words = Vec::new();
            for (index, part) in example.split('\'').enumerate() {
                if index % 2 == 1 {
                    words.push(part.to_owned());
                } else {
                    words.extend(part.split_whitespace().map(str::to_owned));
                }
            }
            if let Err(error) = Cli::try_parse_from(&words) {
                panic!("{example}: {error}");
            }
        });
    }

    #[test]
    fn missing_and_conflicting_arguments_of_operations_are_refused() {
        let parses = |line| Cli::try_parse_from(format!("borough cluster {line}").split(' ')).is_ok();
        assert!(parses("merge 7") && parses("merge --to 2 --wait") && parses("remove 4 --when-replaced"));
        for line in ["merge", "merge 1 --to 1", "merge --to 0", "remove 4 --when-replaced --force", "drain "]
        {
            assert!(!parses(line), "{line}");
        }
    }

    #[test]
    fn every_argument_is_described() {
        each(&Cli::command(), &mut |command| {
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} {}", command.get_name(), argument.get_id());
            }
        });
    }

    #[test]
    fn the_example_for_set_is_valid_for_nodes_and_routers() {
        for (name, required) in [("node", "--data-dir=d"), ("router", "--nodes=a:1")] {
            let root = Cli::command();
            let set = root.find_subcommand(name).unwrap().get_arguments().find(|arg| arg.get_id() == "set");
            let help = set.unwrap().get_help().unwrap().to_string();
            let line = ["borough", name, required, "--set", help.split('`').nth(1).unwrap()];
            let error = match Cli::try_parse_from(line).unwrap().command {
                Command::Node(args) => crate::service::node_config(&args).err(),
                Command::Router(args) => crate::service::router_config(&args).err(),
                other => panic!("{other:?}"),
            };
            assert!(error.is_none(), "{error:?}");
        }
    }

    #[test]
    fn a_token_is_not_shown() {
        let cli = Cli::try_parse_from(["borough", "get", "users", "1", "--token", "s3cret"]).unwrap();
        assert!(!format!("{cli:?}").contains("s3cret"));
    }

    #[test]
    fn the_contract_is_spoken() {
        for line in [
            "borough dev --nodes 3 --data-dir D --port 8080 --fresh --restart --engine fjall",
            "borough node --data-dir D --config F --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 --advertise a:1 --zone z --join a:1,b:2",
            "borough router --config F --listen 127.0.0.1:0 --nodes a:1,b:2",
            "borough cluster init --node a:1 --shards 32 --replicas 3",
            "borough cluster init --node a:1 --if-absent",
            "borough cluster init --node a:1 --start-small --replicas 3",
            "borough dev --start-small",
            "borough dev --embedded-router",
            "borough node --data-dir d --router-listen 127.0.0.1:8080 --set router.console=false",
            "borough cluster status --json --watch --router http://r",
            "borough cluster check --wait-seconds 60 --router http://r",
            "borough cluster rebalance --plan",
            "borough cluster rebalance --yes --router http://r",
            "borough cluster pause 1",
            "borough cluster resume 1",
            "borough cluster cancel 1",
            "borough cluster drain 4 --wait",
            "borough cluster undrain 4",
            "borough cluster split 0 --wait --force",
            "borough cluster merge 32 --wait",
            "borough cluster remove 4 --wait --token t",
            "borough collection create posts --sort-key --default-ttl 60s --require-preconditions",
            "borough collection list",
            "borough collection get posts",
            "borough collection delete posts",
            "borough get users 1",
            "borough get posts 1 --sort 2",
            "borough get users 1 --token t",
            "borough cluster status --token t",
            "borough put users 1 {} --if-absent --ttl 60s --idempotency-key k",
            "borough put users 1 - --if-match \"1\"",
            "borough patch users 1 @file",
            "borough delete users 1 --if-match \"1\"",
            "borough list posts --partition 1 --start a --end b --reverse",
            "borough import users f.ndjson --id id --sort sort --batch 100 --concurrency 8 --create",
            "borough export posts --partition 1",
            "borough bench --seconds 10 --connections 64 --mix get=95,put=5 --value-bytes 300 --keys 10000 --json",
            "borough bench --rate 500 --zipf 0.99 --collection c --router http://r,http://s --token t",
            "borough get users -1",
            "borough reference create comments author --field author --to members --on-delete unset --wait",
        ] {
            if let Err(error) = Cli::try_parse_from(line.split(' ')) {
                panic!("{line}: {error}");
            }
        }
        for line in [
            "borough",
            "borough nosuch",
            "borough get users",
            "borough put users 1 {} --if-match e1 --if-absent",
            "borough cluster init --node a:1 --shards 0",
            "borough cluster init --node a:1 --start-small --shards 1",
            "borough dev --shards 1 --start-small",
            "borough bench --seconds 0",
            "borough reference create comments author --field author --to members --on-delete null",
            "borough bench --collection c --requests f.json",
        ] {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }
}
