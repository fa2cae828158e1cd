//! `borough cluster init` and `borough cluster upgrade`.

use std::error::Error as _;

use anyhow::{Context, Result, bail, ensure};
pub use borough_launch::init::channel;
use borough_launch::init::{INIT_TIMEOUT, admin_token};
use borough_proto::exchange::channel::cluster_client;
use borough_proto::http_api::{FormatUpgrade, valid_bearer_token};
use borough_proto::secret::Secret;
use borough_proto::wire::cluster_client::ClusterClient;
use borough_proto::{token, wire};
use tonic::Code;
use tonic::transport::Channel;

use crate::cli::{InitArgs, Target};
use crate::exit::{print, say};
use crate::local_cluster::SHARDS;
use crate::operations::admin;

/// The default of `--replicas`.
const REPLICAS: u32 = 3;
/// Its digest is all that protects a token, so it must not be guessable.
const TOKEN_BYTES_MIN: usize = 16;

/// Creates the cluster and prints its id.
///
/// # Errors
/// When the node cannot be reached, or belongs to a cluster already, unless that is what was asked for.
pub async fn init(args: InitArgs) -> Result<()> {
    let given =
        std::env::var("BOROUGH_TOKEN").ok().filter(|token| !token.is_empty() && args.certs.path().is_some());
    ensure!(
        given.as_ref().is_none_or(|token| token.len() >= TOKEN_BYTES_MIN && valid_bearer_token(token)),
        "BOROUGH_TOKEN becomes the admin token, so it needs at least {TOKEN_BYTES_MIN} letters, digits and -._~+/; unset it to generate one"
    );
    let secret = given.clone().map_or_else(token::generate, Secret::from);
    let reply = create(&args, &secret).await?;
    print(&format!("{}\n", reply.cluster_id))?;
    if reply.requires_tls && given.is_none() {
        print(&format!("admin token: {}\n", secret.reveal()))?;
        say("Store the token now: it is not shown again. Commands read it from BOROUGH_TOKEN.");
    }
    if reply.exposed && !args.insecure {
        say(&format!(
            "warning: node {} can be reached from other machines without TLS: whoever reaches it may read and change everything. See borough cert --help",
            args.node
        ));
    }
    Ok(())
}

/// Raises the data format.
///
/// # Errors
/// When a node is too old or down, or the router is too old.
pub async fn upgrade(target: Target) -> Result<()> {
    let FormatUpgrade { previous_format, format, .. } = match admin(&target)?.upgrade_cluster().await {
        Err(error) if error.problem().is_some_and(|problem| problem.status == 404) => {
            bail!("the router is too old for this command, or --router has a wrong path: {error}")
        }
        result => result?,
    };
    let done = if previous_format == format {
        format!("the data format is already {format}")
    } else {
        format!("raised the data format from {previous_format} to {format}")
    };
    print(&format!("{done}; nodes can no longer be rolled back to an older release\n"))
}

/// The innermost cause of a failed call.
pub fn cause(status: &tonic::Status) -> String {
    let causes = std::iter::successors(status.source(), |&cause| cause.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// Creates the cluster. For one that exists, the reply has only its id.
async fn create(args: &InitArgs, secret: &Secret) -> Result<wire::InitReply> {
    let request = wire::InitRequest {
        shards: args.shards.unwrap_or(SHARDS),
        auto_split: args.shards.is_none(),
        replicas: args.replicas.unwrap_or(REPLICAS),
        // Run again after a node has lost its disk, this is not to make a second cluster beside the first.
        sure: args.if_absent,
        admin_token: Some(admin_token(secret)?),
        ..Default::default()
    };
    let call = async {
        let mut node = cluster_client(channel(&args.node, args.certs.path())?);
        match node.init(request).await {
            Ok(reply) => Ok(reply.into_inner()),
            Err(status) if args.if_absent && status.code() == Code::AlreadyExists => {
                let map = map(&mut node)
                    .await
                    .with_context(|| format!("cannot get the cluster map from {}", args.node))?;
                check_agreement(args, &map)?;
                say(&format!("cluster {} already exists; nothing was changed", map.cluster_id));
                Ok(wire::InitReply { cluster_id: map.cluster_id, ..Default::default() })
            }
            Err(status) if status.source().is_some() && status.code() == Code::Unavailable => {
                bail!("cannot connect to {}: {}", args.node, cause(&status))
            }
            Err(status) if status.source().is_some() || status.code() == Code::Unimplemented => {
                bail!("no response from a node at {} (is this its gRPC port?): {}", args.node, cause(&status))
            }
            Err(status) => bail!("cannot initialise the cluster on {}: {}", args.node, status.message()),
        }
    };
    let created = tokio::time::timeout(INIT_TIMEOUT, call);
    created.await.with_context(|| format!("no response from {} within {INIT_TIMEOUT:?}", args.node))?
}

/// The map of the cluster that the node belongs to, or is about to join: then it has none yet.
async fn map(node: &mut ClusterClient<Channel>) -> Result<wire::ClusterMap> {
    let mut updates = node.watch(wire::WatchRequest::default()).await?.into_inner();
    loop {
        let update = updates.message().await?.context("the node closed the stream")?;
        if let Some(map) = update.full {
            return Ok(map);
        }
    }
}

/// Whether the cluster is what was asked for. A setting that was not given asks for nothing.
fn check_agreement(args: &InitArgs, map: &wire::ClusterMap) -> Result<()> {
    // The first shards are numbered from 0, so the first id that a split or merge gave out is their number.
    let initial = map.resharding.as_ref().map(|resharding| resharding.first_target);
    let shards =
        args.shards.filter(|&given| Some(given) == initial).unwrap_or(u32::try_from(map.shards.len())?);
    let settings = [("shards", args.shards, shards), ("replicas", args.replicas, map.replication_factor)];
    let differ = settings.into_iter().filter_map(|(name, given, own)| {
        given.filter(|&given| given != own).map(|given| format!("{name} is {own}, not {given}"))
    });
    let differ: Vec<String> = differ.collect();
    ensure!(
        differ.is_empty(),
        "cluster {} exists with different settings: {}; nothing was changed",
        map.cluster_id,
        differ.join(", ")
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::Parser;
    use tempfile::TempDir;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::task::{JoinHandle, JoinSet};
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::cli::{Cli, ClusterCommand, Command};
    use crate::local_cluster::read_runtime;

    /// A node in this process.
    struct Running {
        addr: String,
        stop: CancellationToken,
        node: JoinHandle<Result<(), borough_node::RunError>>,
        _dir: TempDir,
    }

    impl Running {
        async fn start(tasks: &TaskTracker, join: &[String]) -> Self {
            let (dir, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
            let any = "127.0.0.1:0".parse().unwrap();
            let config = borough_node::Config {
                data_dir: dir.path().to_owned(),
                listen: any,
                admin_listen: any,
                join: join.to_vec(),
                ..Default::default()
            };
            let node = tasks.spawn(borough_node::run(config, stop.clone()));
            let addr = loop {
                match read_runtime(dir.path()) {
                    Some(runtime) => break runtime.addr,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
                assert!(!node.is_finished(), "the node has ended");
            };
            Self { addr, stop, node, _dir: dir }
        }

        async fn init(&self, options: &[&str]) -> Result<String> {
            let command = ["borough", "cluster", "init", "--node", &self.addr];
            let cli = Cli::try_parse_from(command.iter().chain(options)).unwrap();
            let Command::Cluster(ClusterCommand::Init(args)) = cli.command else { panic!("{cli:?}") };
            Ok(create(&args, &token::generate()).await?.cluster_id)
        }

        async fn stop(self) {
            self.stop.cancel();
            self.node.await.unwrap().unwrap();
        }
    }

    #[tokio::test]
    async fn a_cluster_that_exists_is_left_as_it_is() {
        let node = Running::start(&TaskTracker::new(), &[]).await;
        let made = node.init(&["--if-absent", "--shards", "2"]).await.unwrap();
        for options in [&[][..], &["--shards", "2"], &["--shards", "2", "--replicas", "3"]] {
            let again = [&["--if-absent"], options].concat();
            assert_eq!(node.init(&again).await.unwrap(), made, "{options:?}");
            let refused = node.init(options).await.unwrap_err().to_string();
            assert!(refused.contains("already"), "{refused}");
        }
        let other = node.init(&["--if-absent", "--shards", "4", "--replicas", "1"]).await;
        let other = other.unwrap_err().to_string();
        for part in [&made, "shards is 2, not 4", "replicas is 3, not 1"] {
            assert!(other.contains(part), "{part}: {other}");
        }
        node.stop().await;
    }

    #[test]
    fn a_cluster_that_has_split_agrees_with_its_initial_and_its_current_shard_count() {
        let map = wire::ClusterMap {
            shards: vec![wire::ShardInfo::default(); 3],
            resharding: Some(wire::Resharding { first_target: 2, next_shard: 4, ..Default::default() }),
            ..Default::default()
        };
        for (shards, agrees) in [("2", true), ("3", true), ("4", false)] {
            let cli = Cli::parse_from(["borough", "cluster", "init", "--node", "a:1", "--shards", shards]);
            let Command::Cluster(ClusterCommand::Init(args)) = cli.command else { panic!("{cli:?}") };
            assert_eq!(check_agreement(&args, &map).is_ok(), agrees, "{shards}");
        }
    }

    /// A node that lost its disk starts again together with the others, and a job says once more that there is to be a cluster.
    #[tokio::test]
    async fn no_second_cluster_is_made_while_the_first_one_starts() {
        let tasks = TaskTracker::new();
        let first = Running::start(&tasks, &[]).await;
        let made = first.init(&["--shards", "2"]).await.unwrap();
        // It has bound its port, and answers nobody yet.
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let emptied = Running::start(&tasks, &[port.local_addr().unwrap().to_string()]).await;
        let (opened, mut opens) = tokio::sync::oneshot::channel();
        let behind = first.addr.clone();
        let opening = tasks.spawn(async move {
            let (mut held, mut carried) = (Vec::new(), JoinSet::new());
            let mut open = false;
            loop {
                let mut caller = tokio::select! {
                    accepted = port.accept() => accepted.unwrap().0,
                    _ = &mut opens, if !open => {
                        open = true;
                        held.clear();
                        continue;
                    }
                };
                if !open {
                    held.push(caller);
                    continue;
                }
                let mut node = TcpStream::connect(&behind).await.unwrap();
                carried.spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await });
            }
        });
        let again = emptied.init(&["--if-absent"]);
        let opens = async {
            // Longer than one question waits for its answer.
            tokio::time::sleep(Duration::from_millis(1500)).await;
            opened.send(()).unwrap();
        };
        assert_eq!(tokio::join!(again, opens).0.unwrap(), made);
        emptied.stop().await;
        first.stop().await;
        opening.abort();
    }
}
