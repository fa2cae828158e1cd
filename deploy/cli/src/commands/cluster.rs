//! `borough cluster init` and `borough cluster upgrade`. The submodules have the other `borough cluster` commands.

pub mod check;
pub mod events;
pub mod hot_keys;
pub mod operations;
pub(crate) mod queries;
pub(crate) mod repair_time;
pub(crate) mod revive;
pub mod status;

use std::error::Error as _;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
pub use borough_launch::init::channel;
use borough_launch::init::{INIT_TIMEOUT, admin_token, start_small};
use borough_launch::local_cluster::SHARDS;
use borough_net::exchange::channel::cluster_client;
use borough_proto::cluster::format::CURRENT;
use borough_proto::cluster::token;
use borough_proto::rest::http_api::{FormatUpgrade, StorageEngine, valid_bearer_token};
use borough_proto::text::secret::Secret;
use borough_proto::wire;
use borough_proto::wire::cluster_client::ClusterClient;
use futures::future::join_all;
use tokio::time::Instant;
use tonic::Code;
use tonic::transport::Channel;

use self::operations::admin;
use crate::cli::{InitArgs, Target};
use crate::exit::{print, say};

/// The default of `--replicas`.
const REPLICAS: u32 = 3;
/// Its digest is all that protects a token, so it must not be guessable.
const TOKEN_BYTES_MIN: usize = 16;
/// One node's time to say whether it belongs to a cluster.
const ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between attempts.
const RETRY: Duration = Duration::from_millis(500);

/// Creates the cluster and prints its id.
///
/// # Errors
/// When a node cannot be reached in time, or belongs to a cluster already, unless that is what was asked for.
pub async fn init(args: InitArgs) -> Result<()> {
    let given = given_token(&args);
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
            addresses(&args).first().unwrap_or(&"")
        ));
    }
    Ok(())
}

fn given_token(args: &InitArgs) -> Option<String> {
    std::env::var("BOROUGH_TOKEN").ok().filter(|token| !token.is_empty() && args.certs.path().is_some())
}

/// Raises the data format.
///
/// # Errors
/// When the router or a node is too old, or a node is down.
pub async fn upgrade(target: Target) -> Result<()> {
    let FormatUpgrade { previous_format, format, .. } = admin(&target)?.upgrade_cluster().await?;
    ensure!(
        format >= CURRENT,
        "this router is of an older release, and cannot raise the data format to {CURRENT}; upgrade it, and run this \
         command again. Until then, nodes can still be rolled back to release 0.{format}"
    );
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

/// Why an attempt to create the cluster failed.
enum Failure {
    /// A node is not up, or not ready.
    Transient(anyhow::Error),
    Permanent(anyhow::Error),
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::Permanent(error)
    }
}

impl Failure {
    fn of_call(addr: &str, status: &tonic::Status) -> Self {
        let error = match (status.source(), status.code()) {
            (Some(_), Code::Unavailable) => anyhow!("cannot connect to {addr}: {}", cause(status)),
            (Some(_), _) | (None, Code::Unimplemented) => {
                anyhow!("no response from a node at {addr} (is this its gRPC port?): {}", cause(status))
            }
            (None, _) => anyhow!("cannot initialise the cluster on {addr}: {}", status.message()),
        };
        if status.source().is_some() || status.code() == Code::Unavailable {
            Self::Transient(error)
        } else {
            Self::Permanent(error)
        }
    }
}

async fn within<T>(
    limit: Duration,
    addr: &str,
    call: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let late = |_| Failure::Transient(anyhow!("no response from {addr} within {limit:?}"));
    tokio::time::timeout(limit, call).await.map_err(late)?
}

fn addresses(args: &InitArgs) -> Vec<&str> {
    args.node.split(',').map(str::trim).filter(|addr| !addr.is_empty()).collect()
}

/// Creates the cluster. For one that exists, the reply has only its id.
async fn create(args: &InitArgs, secret: &Secret) -> Result<wire::InitReply> {
    let nodes = addresses(args);
    let several = nodes.len() > 1;
    let engine = args.engine.as_deref().and_then(StorageEngine::named).map(wire::StorageEngine::from);
    let request = wire::InitRequest {
        engine: engine.unwrap_or_default().into(),
        shards: args.shards.unwrap_or(SHARDS),
        auto_split: args.shards.is_none(),
        replicas: args.replicas.unwrap_or(REPLICAS),
        // Run again after a node has lost its disk, this is not to make a second cluster beside the first.
        sure: args.if_absent || several,
        admin_token: Some(admin_token(secret)?),
        ..Default::default()
    };
    let request = if args.start_small { start_small(request) } else { request };
    let deadline = Instant::now() + args.wait.unwrap_or(if several { INIT_TIMEOUT } else { Duration::ZERO });
    let (mut reported, mut attempts) = (String::new(), 0);
    loop {
        let attempt = async {
            let addr = choose(args, &nodes, attempts).await?;
            within(INIT_TIMEOUT, addr, create_on(args, addr, request.clone(), attempts > 0)).await
        };
        match attempt.await {
            Ok(reply) => return Ok(reply),
            Err(Failure::Transient(error)) if Instant::now() < deadline => {
                let reason = format!("{error:#}");
                if reason != reported {
                    say(&format!("waiting: {reason}"));
                    reported = reason;
                }
            }
            Err(Failure::Transient(error) | Failure::Permanent(error)) => return Err(error),
        }
        attempts += 1;
        tokio::time::sleep(RETRY).await;
    }
}

/// The node to call: a member of a cluster, or else the first one. A silent node may hold a cluster, so an empty node
/// is chosen only if all have responded.
async fn choose<'a>(args: &InitArgs, nodes: &[&'a str], attempts: usize) -> Result<&'a str, Failure> {
    let (&first, others) = nodes.split_first().context("--node needs an address")?;
    if others.is_empty() {
        return Ok(first);
    }
    let replies = join_all(nodes.iter().map(|addr| within(ASK_TIMEOUT, addr, ask(args, addr)))).await;
    let members: Vec<(&str, &str)> = std::iter::zip(nodes, &replies)
        .filter_map(|(&addr, reply)| Some((addr, reply.as_ref().ok()?.cluster_id.as_str())))
        .filter(|(_, cluster)| !cluster.is_empty())
        .collect();
    // In turn, because a member that is cut off may have no map.
    if let Some(&(addr, cluster)) = members.get(attempts % members.len().max(1)) {
        return match members.iter().find(|(_, other)| *other != cluster) {
            None => Ok(addr),
            Some((stranger, other)) => Err(Failure::Permanent(anyhow!(
                "{addr} belongs to cluster {cluster}, but {stranger} to cluster {other}; nothing was changed"
            ))),
        };
    }
    for (addr, reply) in std::iter::zip(nodes, replies) {
        if !reply?.creating.is_empty() {
            return Err(Failure::Transient(anyhow!("{addr} is already creating a cluster")));
        }
    }
    Ok(first)
}

/// Asks which cluster the node belongs to, and changes nothing.
async fn ask(args: &InitArgs, addr: &str) -> Result<wire::InitReply, Failure> {
    let request = wire::InitRequest { asking: "cluster init".to_owned(), ..Default::default() };
    let reply = cluster_client(channel(addr, args.certs.path())?).init(request).await;
    reply.map(tonic::Response::into_inner).map_err(|status| Failure::of_call(addr, &status))
}

async fn create_on(
    args: &InitArgs,
    addr: &str,
    request: wire::InitRequest,
    is_retry: bool,
) -> Result<wire::InitReply, Failure> {
    let digest = request.admin_token.as_ref().map(|token| token.sha256.clone());
    let mut node = cluster_client(channel(addr, args.certs.path())?);
    let exists = match node.init(request).await {
        Ok(reply) => return Ok(reply.into_inner()),
        Err(status) if status.code() == Code::AlreadyExists && (args.if_absent || is_retry) => status,
        Err(status) => return Err(Failure::of_call(addr, &status)),
    };
    let map = map(&mut node).await.with_context(|| format!("cannot get the cluster map from {addr}"));
    let map = map.map_err(Failure::Transient)?;
    // An earlier attempt may have succeeded without a reply. The token that it generated must still be printed.
    let mut tokens = map.security.iter().flat_map(|security| &security.tokens);
    if given_token(args).is_none() && tokens.any(|token| Some(&token.sha256) == digest.as_ref()) {
        return Ok(wire::InitReply { cluster_id: map.cluster_id, requires_tls: true, ..Default::default() });
    }
    if !args.if_absent {
        return Err(Failure::of_call(addr, &exists));
    }
    check_agreement(args, &map)?;
    say(&format!("cluster {} already exists; nothing was changed", map.cluster_id));
    Ok(wire::InitReply { cluster_id: map.cluster_id, ..Default::default() })
}

/// The map of the cluster that the node belongs to, or is about to join: then it has none yet.
async fn map(node: &mut ClusterClient<Channel>) -> Result<wire::ClusterMap> {
    let mut updates = node.watch(wire::WatchRequest::whole()).await?.into_inner();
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
    let not_small = (args.start_small && !map.started_small()).then(|| "it did not start small".to_owned());
    let differ: Vec<String> = differ.chain(not_small).collect();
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
    use borough_launch::local_cluster::read_runtime;
    use clap::Parser;
    use tempfile::TempDir;
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio::task::{JoinHandle, JoinSet};
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::cli::{Cli, ClusterCommand, Command};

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
            let node = tasks.spawn(borough_node::run(
                config,
                borough_node::Environment::default(),
                None,
                stop.clone(),
            ));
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
            init_among(&[&self.addr], options).await
        }

        async fn stop(self) {
            self.stop.cancel();
            self.node.await.unwrap().unwrap();
        }
    }

    async fn init_among(nodes: &[&str], options: &[&str]) -> Result<String> {
        let command = ["borough", "cluster", "init", "--node", &nodes.join(",")];
        let cli = Cli::try_parse_from(command.iter().chain(options)).unwrap();
        let Command::Cluster(ClusterCommand::Init(args)) = cli.command else { panic!("{cli:?}") };
        Ok(create(&args, &token::generate()).await?.cluster_id)
    }

    /// Refuses connections until `listen` is called.
    fn closed_port() -> (TcpSocket, String) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let addr = socket.local_addr().unwrap().to_string();
        (socket, addr)
    }

    /// The nodes have no `join`, so only the command keeps them from creating a cluster each.
    #[tokio::test]
    async fn several_nodes_get_one_cluster_whichever_are_up_or_empty() {
        let tasks = TaskTracker::new();
        let (first, second) = (Running::start(&tasks, &[]).await, Running::start(&tasks, &[]).await);
        let (a, b) = (first.addr.as_str(), second.addr.as_str());
        let (_port, closed) = closed_port();
        let down = closed.as_str();
        let patient = ["--if-absent", "--shards=1", "--wait=2m"];

        for nodes in [[a, b, down], [down, a, b]] {
            let error = init_among(&nodes, &["--if-absent", "--wait=1s"]).await.unwrap_err().to_string();
            assert!(error.contains("cannot connect") || error.contains("no response"), "{error}");
        }
        // It would be refused if either node had a cluster by now.
        let made = init_among(&[b, a], &patient[1..]).await.unwrap();
        for nodes in [[a, b, down], [down, a, b]] {
            assert_eq!(init_among(&nodes, &patient).await.unwrap(), made);
            let error = init_among(&nodes, &patient[1..]).await.unwrap_err().to_string();
            assert!(error.contains("already belongs"), "{error}");
        }
        // The member is the one that is down.
        init_among(&[a, down], &["--if-absent", "--wait=1s"]).await.unwrap_err();

        let other = first.init(&["--shards=1"]).await.unwrap();
        let error = init_among(&[a, b], &patient).await.unwrap_err().to_string();
        assert!(error.contains(&made) && error.contains(&other), "{error}");
        first.stop().await;
        second.stop().await;
    }

    #[tokio::test]
    async fn init_waits_for_a_node_that_starts_late() {
        let tasks = TaskTracker::new();
        let node = Running::start(&tasks, &[]).await;
        let ((port, late), behind) = (closed_port(), node.addr.clone());
        let proxy = tasks.spawn(async move {
            tokio::time::sleep(2 * RETRY).await;
            let (port, mut carried) = (port.listen(8).unwrap(), JoinSet::new());
            while let Ok((mut caller, _)) = port.accept().await {
                let mut node = TcpStream::connect(&behind).await.unwrap();
                carried.spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await });
            }
        });
        let made = init_among(&[&late], &["--shards=1", "--wait=2m"]).await.unwrap();
        assert_eq!(node.init(&["--if-absent"]).await.unwrap(), made);
        proxy.abort();
        node.stop().await;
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
        let small = node.init(&["--if-absent", "--start-small"]).await.unwrap_err().to_string();
        assert!(small.contains("it did not start small"), "{small}");
        node.stop().await;
    }

    #[tokio::test]
    async fn a_cluster_that_starts_small_has_one_shard_and_records_why() {
        let node = Running::start(&TaskTracker::new(), &[]).await;
        let made = node.init(&["--start-small"]).await.unwrap();
        let map = map(&mut cluster_client(channel(&node.addr, None).unwrap())).await.unwrap();
        assert_eq!((map.shards.len(), map.started_small()), (1, true));
        for options in [&["--if-absent"][..], &["--if-absent", "--start-small"]] {
            assert_eq!(node.init(options).await.unwrap(), made, "{options:?}");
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
