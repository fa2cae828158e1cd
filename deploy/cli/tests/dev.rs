//! `borough dev` and local clusters with stand-ins for the node and the router.
//!
//! `dev` starts its own binary, so this test's binary plays all parts: with `dev` as its first argument it
//! is the real command, with `node` or `router` a stand-in that binds, writes what a node writes, and
//! answers what a router answers. What is tested is the handling of processes, not of data.
#![expect(clippy::unwrap_used, clippy::indexing_slicing, clippy::expect_used, reason = "this is a test")]

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use axum::routing::get;
use axum::{Json, Router};
use borough_launch::local_cluster::{LocalCluster, Options, read_runtime};
use borough_launch::process::is_alive;
use borough_proto::rest::http_api::headers::{NODE, REQUEST_ID};
use borough_proto::wire;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use prost::Message as _;
use serde_json::{Value, json};
use tempfile::TempDir;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    match args.get(1).map(String::as_str) {
        Some("dev") => return borough::run(),
        Some("node") => runtime().block_on(stand_in_node(&args)),
        Some("router") => runtime().block_on(stand_in_router(&args)),
        _ => tests(),
    }
    ExitCode::SUCCESS
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

fn option<'a>(args: &'a [String], name: &str) -> &'a str {
    let at = args.iter().position(|arg| arg == name).expect(name);
    &args[at + 1]
}

async fn until_terminated() {
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
    terminate.recv().await;
}

async fn stand_in_node(args: &[String]) {
    assert!(borough_launch::process::die_with_parent(option(args, "--die-with-parent").parse().unwrap()));
    let dir = Path::new(option(args, "--data-dir"));
    std::fs::create_dir_all(dir).unwrap();
    // As in a cluster, the next id is given to who joins next.
    let cluster = dir.parent().unwrap();
    let members =
        (1..=9).filter(|number| cluster.join(format!("node-{number}/identity.json")).exists()).count();
    let listener = tokio::net::TcpListener::bind(option(args, "--listen")).await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let runtime = json!({"pid": std::process::id(), "addr": addr, "admin": option(args, "--admin-listen")});
    std::fs::write(dir.join("runtime.json"), runtime.to_string()).unwrap();
    let identity = dir.join("identity.json");
    if !identity.exists() {
        std::fs::write(&identity, json!({"clusterId": "c", "node": members + 1}).to_string()).unwrap();
    }
    until_terminated().await;
    std::fs::remove_file(dir.join("runtime.json")).unwrap();
}

async fn stand_in_router(args: &[String]) {
    assert!(borough_launch::process::die_with_parent(option(args, "--die-with-parent").parse().unwrap()));
    let nodes = option(args, "--nodes").split(',').count() as u64;
    let node = |id| {
        json!({"id": id, "addr": "", "zone": "", "version": "", "state": "up", "replicas": 1, "leaders": 0,
        "bytes": 0, "keys": 0, "diskFreeBytes": 0, "cache": {"bytes": 0, "hitRatio": 0.0}})
    };
    let shard = json!({"id": 0, "range": ["", ""], "epoch": 1, "leader": 1, "replicas": (1..=nodes.min(3)).collect::<Vec<_>>(),
        "learners": [], "state": "healthy", "keys": 0, "bytes": 0, "appliedIndex": 0, "readsPerSecond": 0.0, "writesPerSecond": 0.0});
    let status = json!({"clusterId": "c", "epoch": 1, "replicationFactor": 3, "operations": [],
        "nodes": (1..=nodes).map(node).collect::<Vec<_>>(), "shards": [shard]});
    let app = Router::new().route("/readyz", get(|| async { "ok" })).route(
        "/admin/v1/cluster",
        get(move || async move { ([(NODE, "1"), (REQUEST_ID, "1")], Json(status)) }),
    );
    let listener = tokio::net::TcpListener::bind(option(args, "--listen")).await.unwrap();
    println!("listening: http://{}", listener.local_addr().unwrap());
    axum::serve(listener, app).with_graceful_shutdown(until_terminated()).await.unwrap();
}

/// A directory in which the cluster exists already: the stand-ins cannot be initialised.
fn directory(nodes: u64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    for number in 1..=nodes {
        let node = dir.path().join(format!("node-{number}"));
        std::fs::create_dir(&node).unwrap();
        std::fs::write(node.join("identity.json"), json!({"clusterId": "c", "node": number}).to_string())
            .unwrap();
    }
    dir
}

/// Polls, for the ends of processes that are nobody's children here.
fn until<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < deadline, "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

struct Dev {
    child: Child,
    url: String,
    dir: PathBuf,
}

impl Dev {
    fn start(dir: &Path, more: &[&str]) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["dev", "--port", "0", "--data-dir", dir.to_str().unwrap()])
            .args(more)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let ready = lines.next().unwrap();
        let url = ready.strip_prefix("ready: ").expect(&ready).to_owned();
        assert!(lines.next().unwrap().contains("curl"));
        Self { child, url, dir: dir.to_owned() }
    }

    fn description(&self) -> Value {
        serde_json::from_slice(&std::fs::read(self.dir.join("dev.json")).unwrap()).unwrap()
    }

    fn pid_of(&self, index: usize) -> Option<u32> {
        let pid = &self.description()["nodes"][index]["pid"];
        pid.as_u64().map(|pid| u32::try_from(pid).unwrap())
    }

    fn pids(&self) -> Vec<u32> {
        let description = self.description();
        let nodes = description["nodes"].as_array().unwrap().iter().map(|node| node["pid"].clone());
        let pids = nodes.chain([description["routerPid"].clone()]).filter_map(|pid| pid.as_u64());
        pids.map(|pid| u32::try_from(pid).unwrap()).collect()
    }

    fn signal(&self, signal: Signal) {
        send(self.child.id(), signal);
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Both fail only when it has ended already.
        let _ended = self.child.kill();
        let _reaped = self.child.wait();
    }
}

fn send(pid: u32, signal: Signal) {
    kill(Pid::from_raw(i32::try_from(pid).unwrap()), signal).unwrap();
}

fn tests() {
    dev_tells_what_runs_and_stops_all_of_it();
    nothing_outlives_a_killed_dev_not_even_a_paused_node();
    dev_restarts_killed_children_only_when_asked();
    dev_lets_go_of_a_node_that_the_cluster_has_removed();
    new_nodes_get_the_ids_of_their_directories();
    dev_says_how_many_nodes_it_starts();
    runtime().block_on(a_local_cluster_survives_its_faults());
    println!("dev: ok");
    // Plain `cargo test` selects only this package, and this is its last test. The other commands enable all features.
    if !cfg!(feature = "defects") {
        println!("\nnote: only the command line was tested. Run `cargo test-db` to test the database.\n");
    }
}

fn dev_tells_what_runs_and_stops_all_of_it() {
    let dir = directory(3);
    let mut dev = Dev::start(dir.path(), &[]);
    let description = dev.description();
    assert_eq!(description["router"], dev.url);
    let nodes = description["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 3);
    for (node, id) in nodes.iter().zip(1..) {
        assert_eq!(node["id"], id);
        assert!(is_alive(u32::try_from(node["pid"].as_u64().unwrap()).unwrap()));
        assert!(node["addr"].as_str().unwrap().starts_with("127.0.0.1:"));
        let own = dir.path().canonicalize().unwrap().join(format!("node-{id}"));
        assert_eq!(node["dataDir"], own.to_str().unwrap());
    }
    // Killed: it stays dead, and the description says so.
    let killed = dev.pid_of(1).unwrap();
    send(killed, Signal::SIGKILL);
    until("dev.json names the dead node's process", || dev.pid_of(1).is_none().then_some(()));
    assert_eq!(dev.description()["nodes"][1]["addr"], nodes[1]["addr"]);
    // Started by hand: it is there again.
    let by_hand = by_hand(dir.path(), 2, nodes[1]["addr"].as_str().unwrap());
    until("dev.json does not name the new process", || (dev.pid_of(1) == Some(by_hand.id())).then_some(()));
    let others: Vec<_> = dev.pids().into_iter().filter(|&pid| pid != by_hand.id()).collect();
    assert_eq!(others.len(), 3);
    dev.signal(Signal::SIGTERM);
    assert!(dev.child.wait().unwrap().success());
    assert!(others.iter().all(|&pid| !is_alive(pid)));
    assert!(!dir.path().join("dev.json").exists());
    assert!(is_alive(by_hand.id()), "what others started is theirs");
    // Again: the same addresses.
    drop(Reaped(by_hand));
    let again = Dev::start(dir.path(), &[]);
    assert_eq!(again.url, dev.url);
    assert_eq!(again.description()["nodes"][1]["addr"], nodes[1]["addr"]);
}

/// Killed and reaped when dropped.
struct Reaped(Child);

impl Drop for Reaped {
    fn drop(&mut self) {
        let _ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}

fn by_hand(dir: &Path, number: u64, addr: &str) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args(["node", "--data-dir", dir.join(format!("node-{number}")).to_str().unwrap(), "--listen", addr])
        .args(["--admin-listen", "127.0.0.1:1", "--die-with-parent", &std::process::id().to_string()])
        .spawn()
        .unwrap()
}

fn nothing_outlives_a_killed_dev_not_even_a_paused_node() {
    let dir = directory(3);
    let mut dev = Dev::start(dir.path(), &[]);
    let pids = dev.pids();
    assert_eq!(pids.len(), 4);
    send(pids[1], Signal::SIGSTOP);
    dev.signal(Signal::SIGKILL);
    assert_eq!(dev.child.wait().unwrap().signal(), Some(9));
    for pid in pids {
        until("a child outlives dev", || (!is_alive(pid)).then_some(()));
    }
}

fn dev_restarts_killed_children_only_when_asked() {
    let dir = directory(2);
    let dev = Dev::start(dir.path(), &["--nodes", "2", "--restart"]);
    let pids = dev.pids();
    for pid in &pids {
        send(*pid, Signal::SIGKILL);
    }
    let again = until("the children do not come back", || {
        let now = dev.pids();
        (now.len() == 3 && now.iter().all(|pid| !pids.contains(pid))).then_some(now)
    });
    assert!(again.iter().all(|&pid| is_alive(pid)));
}

fn dev_lets_go_of_a_node_that_the_cluster_has_removed() {
    let dir = directory(4);
    let restarting = ["--restart"];
    let mut dev = Dev::start(dir.path(), &restarting);
    let removed = wire::NodeInfo { id: 4, state: wire::NodeState::Removed.into(), ..Default::default() };
    let map = wire::ClusterMap { nodes: vec![removed], ..Default::default() };
    std::fs::write(dir.path().join("node-4/map.bin"), map.encode_to_vec()).unwrap();
    // The node ends by itself; another one is killed, and comes back after as long a pause.
    let (gone, killed) = (dev.pid_of(3).unwrap(), dev.pid_of(1).unwrap());
    send(gone, Signal::SIGTERM);
    until("the removed node is still described", || {
        (dev.description()["nodes"].as_array().unwrap().len() == 3).then_some(())
    });
    send(killed, Signal::SIGKILL);
    until("the killed node does not come back", || dev.pid_of(1).filter(|&pid| pid != killed));
    assert_eq!(dev.pids().len(), 4, "three nodes and the router");
    // With its children, whose ports the next one binds.
    dev.signal(Signal::SIGTERM);
    dev.child.wait().unwrap();
    let again = Dev::start(dir.path(), &restarting);
    assert_eq!(again.pids().len(), 4);
}

fn new_nodes_get_the_ids_of_their_directories() {
    let dir = directory(1);
    let dev = Dev::start(dir.path(), &["--nodes", "5"]);
    let description = dev.description();
    let nodes = description["nodes"].as_array().unwrap();
    let ids: Vec<_> = nodes.iter().map(|node| node["id"].as_u64().unwrap()).collect();
    assert_eq!(ids, [1, 2, 3, 4, 5], "{description}");
}

fn dev_says_how_many_nodes_it_starts() {
    let dir = directory(3);
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["dev", "--port", "0", "--nodes", "1", "--data-dir", dir.path().to_str().unwrap()])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut told = BufReader::new(child.stderr.take().unwrap()).lines();
    let _dev = Reaped(child);
    let told = told.next().unwrap().unwrap();
    assert!(told.starts_with("borough dev: 3 nodes and a router in "), "{told}");
}

async fn a_local_cluster_survives_its_faults() {
    let dir = directory(3);
    let options = Options::new(std::env::current_exe().unwrap(), dir.path());
    let limit = Duration::from_secs(30);
    let mut cluster = LocalCluster::start(options).await.unwrap();
    cluster.wait_ready(limit).await.unwrap();
    assert_eq!(cluster.status().await.unwrap().nodes.len(), 3);
    let (pid, addr) = (cluster.nodes[&2].pid(), cluster.nodes[&2].addr.clone());
    cluster.nodes.get_mut(&2).unwrap().process().unwrap().kill().unwrap();
    let error = cluster.wait_ready(limit).await.unwrap_err();
    assert!(error.to_string().contains("node-2 exited"), "{error:#}");
    let node = cluster.nodes.get_mut(&2).unwrap();
    node.shut_down().await;
    node.start().await.unwrap();
    assert_ne!(node.pid(), pid);
    assert_eq!(read_runtime(&node.data_dir).unwrap().addr, addr);
    cluster.add_node().await.unwrap();
    assert_eq!(cluster.nodes[&4].identity().unwrap().node, 4);
    cluster.router.shut_down().await;
    cluster.router.start().await.unwrap();
    cluster.wait_ready(limit).await.unwrap();
    let node = cluster.nodes.get_mut(&2).unwrap();
    node.shut_down().await;
    assert_eq!(read_runtime(&node.data_dir), None, "only a graceful stop removes the file");
    let left = cluster.nodes[&1].pid().unwrap();
    drop(cluster);
    assert!(!is_alive(left), "dropping leaves nothing running");
}
