//! Operator mistakes with data directories and addresses: the cluster keeps serving and keeps its data (I11).

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::replicas::compare;
use jepsen_tests::cluster::{self, Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;

const ANY_PORT: &str = "127.0.0.1:0";
const RUNNING: &str = "is already running at";
const OUTDATED: &str = "is an outdated copy";
const LOST_WRITES: &str = "lacks writes that this node acknowledged";

/// Three nodes, of which the last is the victim, and the documents they have acknowledged.
struct Live {
    cluster: Cluster,
    written: usize,
    processes: usize,
}

impl Live {
    async fn start() -> Result<Self> {
        // Slow elections: leaders, which know what was acknowledged to them, outlast a busy machine.
        let env = vec![("BOROUGH_RAFT__ELECTION_TIMEOUT_MAX".to_owned(), "2s".to_owned())];
        let cluster = Cluster::start(Options { shards: 4, env, ..Options::default() }).await?;
        Ok(Self { cluster, written: 0, processes: 0 })
    }

    fn victim(&mut self) -> Result<&mut Node> {
        self.cluster.nodes.last_mut().context("no node")
    }

    /// Writes more documents and reads back all that were ever acknowledged.
    async fn serves(&mut self) -> Result<()> {
        let (http, old) = (self.cluster.http(), self.written);
        self.written += 30;
        for n in 0..self.written {
            let path = format!("/v1/users/{n}");
            if n >= old {
                until(HEAL_LIMIT, "a write", || http.put(&path, &json!({"n": n})).key(&path).expect(201))
                    .await?;
            }
            let document = until(HEAL_LIMIT, "a read", || http.document(&path)).await?;
            ensure!(document.is_some_and(|it| it.get("n") == Some(&json!(n))), "{path} was lost");
        }
        self.cluster.ends_are_explained()
    }

    /// Kills the victim once it has every write. The other two are a quorum, so it may lag and be no newer than a copy.
    async fn kill_caught_up(&mut self) -> Result<()> {
        let report = Box::pin(compare(&self.cluster)).await?;
        ensure!(report.is_valid(), "{report}");
        self.victim()?.kill()
    }

    /// Pauses the victim and copies its directory.
    fn pause_and_copy(&mut self, name: &str) -> Result<PathBuf> {
        let to = self.cluster.dir().join(name);
        let victim = self.victim()?;
        victim.signal(Signal::SIGSTOP)?;
        let status = std::process::Command::new("cp").arg("-rT").args([&victim.data_dir, &to]).status()?;
        ensure!(status.success(), "cp: {status}");
        Ok(to)
    }

    fn snapshot(&mut self, name: &str) -> Result<PathBuf> {
        let copy = self.pause_and_copy(name)?;
        self.victim()?.signal(Signal::SIGCONT)?;
        Ok(copy)
    }

    fn run(&mut self, data_dir: &Path, listen: &str, more: &[&str]) -> Result<Process> {
        self.processes += 1;
        let data_dir = data_dir.to_string_lossy();
        let args = ["node", "--data-dir", &data_dir, "--listen", listen, "--admin-listen", ANY_PORT];
        let args: Vec<String> = args.iter().chain(more).map(ToString::to_string).collect();
        Process::start(&format!("extra-{}", self.processes), self.cluster.dir(), &args, &[])
    }
}

async fn exits(process: &mut borough_launch::process::Process, code: i32, words: &str) -> Result<()> {
    let status = process.wait_end(HEAL_LIMIT).await?;
    ensure!(
        status.code() == Some(code) && process.stderr().contains(words),
        "{status}: {}",
        process.log_tail(20)
    );
    Ok(())
}

/// Waits until `/readyz` of the node that runs from `data_dir` has a line that starts with `words`.
async fn reports(data_dir: &Path, words: &str) -> Result<()> {
    until(HEAL_LIMIT, words, || async {
        let runtime: serde_json::Value =
            serde_json::from_slice(&std::fs::read(data_dir.join("runtime.json"))?)?;
        let admin = runtime.get("admin").and_then(|admin| admin.as_str()).context("no admin address")?;
        let request = jepsen_tests::http::raw_builder().build()?.get(format!("http://{admin}/readyz"));
        let body = request.timeout(std::time::Duration::from_secs(2)).send().await?.text().await?;
        ensure!(body.lines().any(|line| line.starts_with(words)), "{body}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_and_old_snapshots_are_refused() -> Result<()> {
    let mut live = Live::start().await?;
    live.serves().await?;
    let (original, addr) = (live.victim()?.data_dir.clone(), live.victim()?.addr.clone());
    let (first, second) = (live.snapshot("first")?, live.snapshot("second")?);
    exits(&mut *live.run(&first, ANY_PORT, &[])?, 74, RUNNING).await?;
    exits(&mut *live.run(&first, ANY_PORT, &["--take-identity"])?, 74, RUNNING).await?;

    // A volume mounted twice, on a file system whose locks do not reach the other machine.
    std::fs::remove_file(original.join("LOCK"))?;
    let runs = std::fs::read(original.join("runs.json"))?;
    exits(&mut *live.run(&original, ANY_PORT, &[])?, 74, RUNNING).await?;
    ensure!(std::fs::read(original.join("runs.json"))? == runs, "the second process wrote to the volume");
    live.serves().await?;

    // A snapshot from the same run is refused before it registers, so the original can still return.
    live.kill_caught_up().await?;
    exits(&mut *live.run(&first, &addr, &[])?, 74, LOST_WRITES).await?;
    live.victim()?.launch().await?;
    reports(&original, "ready").await?;
    live.serves().await?;

    live.victim()?.kill()?;
    exits(&mut *live.run(&first, &addr, &[])?, 74, LOST_WRITES).await?;
    exits(&mut *live.run(&second, &addr, &[])?, 74, OUTDATED).await?;

    // The override: the old directory catches up and can then be part of a quorum.
    let _restored = live.run(&second, &addr, &["--take-identity"])?;
    reports(&second, "ready").await?;
    live.cluster.nodes.first_mut().context("no node")?.kill()?;
    live.serves().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolled_back_node_exits_and_its_address_can_be_reused() -> Result<()> {
    let mut live = Live::start().await?;
    let addr = live.victim()?.addr.clone();
    let copy = live.snapshot("copy")?;
    live.serves().await?;
    live.kill_caught_up().await?;
    // With nobody to ask at the start, it is the leaders that notice, as with a VM that is rolled back.
    std::fs::remove_file(copy.join("map.bin"))?;
    exits(&mut *live.run(&copy, &addr, &[])?, 74, LOST_WRITES).await?;

    let other = live.cluster.dir().join("other-cluster");
    let mut foreign = live.run(&other, &addr, &[])?;
    reports(&other, "the node has not joined").await?;
    cluster::init(&addr, 16, 1).await?;
    live.serves().await?;
    let survivor = live.cluster.nodes.first().context("no node")?;
    let (survivor, seed) = (survivor.data_dir.clone(), survivor.addr.clone());
    let id = live.victim()?.identity()?.node;
    reports(&survivor, &format!("warning: node {id} is unreachable at {addr}")).await?;
    let router =
        cluster::Router::start(live.cluster.dir(), "other-router", std::slice::from_ref(&addr)).await?;
    let listed = until(HEAL_LIMIT, "a listing", || router.http.get("/v1/users").expect(200)).await?.json()?;
    ensure!(listed.get("items") == Some(&json!([])), "writes reached the other cluster: {listed}");
    foreign.kill()?;

    // An emptied directory joins as a new node.
    let empty = live.cluster.dir().join("emptied");
    let _new = live.run(&empty, &addr, &["--join", &seed])?;
    reports(&empty, "ready").await?;
    ensure!(live.cluster.status().await?.nodes.len() == 4, "the empty directory took an existing identity");
    live.serves().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_node_that_was_moved_exits_when_it_resumes() -> Result<()> {
    let mut live = Live::start().await?;
    live.serves().await?;
    let copy = live.pause_and_copy("moved")?;
    let _moved = live.run(&copy, ANY_PORT, &[])?;
    reports(&copy, "ready").await?;
    // A node is ready after some time even if it is not admitted yet, and until then the original would win.
    let old_addr = live.victim()?.addr.clone();
    until(HEAL_LIMIT, "the new address to be registered", || async {
        let nodes = live.cluster.status().await?.nodes;
        ensure!(nodes.iter().all(|node| node.addr != old_addr), "{nodes:?}");
        Ok(())
    })
    .await?;
    let mut original = live.cluster.nodes.pop().context("no node")?;
    original.signal(Signal::SIGCONT)?;
    exits(original.process()?, 74, OUTDATED).await?;
    live.serves().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_nodes_report_the_outage_and_find_each_other_through_one_seed() -> Result<()> {
    let mut live = Live::start().await?;
    live.serves().await?;
    live.cluster.nodes.iter_mut().try_for_each(Node::kill)?;
    let mut dirs: Vec<PathBuf> = live.cluster.nodes.iter().map(|node| node.data_dir.clone()).collect();
    // The first node takes the address of the last, where the router finds it. It has no seeds.
    let (first, seed) = (dirs.remove(0), live.victim()?.addr.clone());
    let alone = live.run(&first, &seed, &[])?;
    reports(&first, "warning: replicas without a leader: 5").await?;
    reports(&first, "warning: node 2 is unreachable at").await?;
    let _others =
        dirs.iter().map(|dir| live.run(dir, ANY_PORT, &["--join", &seed])).collect::<Result<Vec<_>>>()?;
    live.serves().await?;
    ensure!(alone.stderr().contains("add its new address to the setting `join`"), "{}", alone.log_tail(20));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_staging_copy_of_a_stopped_node_stays_out_of_the_live_cluster() -> Result<()> {
    let mut live = Live::start().await?;
    let copy = live.pause_and_copy("staging")?;
    live.victim()?.kill()?;
    let staging_peer = std::net::TcpListener::bind(ANY_PORT)?;
    let seed = staging_peer.local_addr()?.to_string();
    exits(&mut *live.run(&copy, ANY_PORT, &["--join", &seed])?, 74, "a copy for a second cluster").await?;
    live.victim()?.launch().await?;
    reports(&live.victim()?.data_dir, "ready").await?;
    live.serves().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_in_a_task_ends_the_process() -> Result<()> {
    // In a background loop, and in one of Raft's own tasks.
    for place in ["replica-opened", "members-applied"] {
        let mut cluster = Cluster::start(Options { nodes: 1, shards: 1, ..Options::default() }).await?;
        let mut node = cluster.another_node()?;
        std::fs::create_dir_all(node.data_dir.join("crash-points"))?;
        std::fs::write(node.data_dir.join(format!("crash-points/{place}.panic")), "")?;
        node.spawn()?;
        exits(node.process()?, 1, "a task panicked").await?;
        cluster.ends_are_explained()?;
    }
    Ok(())
}
