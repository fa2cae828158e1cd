//! A node that takes longer than `raft.down-after` to open its data is waited for, but only while it makes progress.
//! Progress within one replica is measured by the kernel's I/O counters, which only Linux has.
#![cfg(target_os = "linux")]

use std::os::unix::net::UnixDatagram;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::Port;
use borough_proto::rest::http_api::ClusterDetails;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::fault::breakpoint::HeldStart;
use jepsen_tests::wait::until;
use serde_json::json;

/// A node must restart and send its first report within this, also on a busy machine.
const DOWN_AFTER: Duration = Duration::from_secs(12);
/// It is one of four, so each of its replicas could be rebuilt on another node.
const SLOW: u64 = 4;
const PROGRESS: &str = "starting: opening replicas, 0%";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_start_holds_back_repairs_while_it_makes_progress() -> Result<()> {
    let env = vec![
        ("BOROUGH_RAFT__DOWN_AFTER".to_owned(), format!("{}s", DOWN_AFTER.as_secs())),
        ("BOROUGH_PLACEMENT__SETTLE".to_owned(), "1s".to_owned()),
    ];
    let mut cluster = Cluster::start(Options { nodes: 4, shards: 4, env, ..Options::default() }).await?;
    cluster.wait_placed(&[1, 2, 3, 4], HEAL_LIMIT).await?;
    let steps = async {
        Box::pin(outlasts_down_after(&mut cluster)).await?;
        Box::pin(stalls_and_crashes(&mut cluster)).await
    };
    let result = steps.await;
    result.with_context(|| cluster.logs(20))
}

async fn details(cluster: &Cluster) -> Result<ClusterDetails> {
    Ok(serde_json::from_slice(&cluster.router.http.get("/admin/v1/cluster").expect(200).await?.body)?)
}

/// Waits until the slow node has this state and holds this many replicas.
async fn becomes(cluster: &Cluster, state: &str, replicas: u32) -> Result<()> {
    until(HEAL_LIMIT, state, || async {
        let status = cluster.status().await?;
        let node = status.nodes.iter().find(|node| node.id == SLOW).context("no such node")?;
        check_eq!((node.state.as_str(), node.replicas), (state, replicas));
        Ok(())
    })
    .await
}

/// Waits until an admin page has this status and text.
async fn shows(node: &Node, path: &str, status: u16, text: &str) -> Result<()> {
    until(HEAL_LIMIT, path, || async {
        let answer = jepsen_tests::http::raw_get(format!("http://{}{path}", node.admin)).await?;
        let (found, body) = (answer.status().as_u16(), answer.text().await?);
        ensure!(found == status && body.contains(text), "{found}: {body}");
        Ok(())
    })
    .await
}

async fn outlasts_down_after(cluster: &mut Cluster) -> Result<()> {
    let before = details(cluster).await?.base;
    let socket = cluster.dir().join("notify");
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(HEAL_LIMIT))?;
    let node = cluster.node_mut(SLOW)?;
    node.terminate().await?;
    let port = Port::pick()?;
    node.admin = port.addr();
    node.admin_port = Some(port);
    node.launch.env.push(("NOTIFY_SOCKET".to_owned(), socket.display().to_string()));
    let held = HeldStart::spawn(node)?;
    node.launch.env.pop();
    let notified = tokio::task::spawn_blocking(move || {
        let (mut all, mut message) = (String::new(), [0; 1024]);
        while !all.contains("READY=1") {
            let bytes = systemd.recv(&mut message)?;
            all += &String::from_utf8_lossy(message.get(..bytes).unwrap_or_default());
        }
        anyhow::Ok(all)
    });
    held.advancing(async {
        becomes(cluster, "starting", 3).await?;
        Box::pin(is_shown(cluster)).await?;
        stays_starting(cluster).await?;
        // The next leader has heard of the start as a follower, or has only just started itself.
        let leader = until(HEAL_LIMIT, "a meta leader", || cluster.meta_leader()).await?;
        cluster.node_mut(leader)?.terminate().await?;
        cluster.node_mut(leader)?.launch().await?;
        becomes(cluster, "starting", 3).await?;
        stays_starting(cluster).await
    })
    .await?;
    drop(held);
    shows(cluster.node_mut(SLOW)?, "/readyz", 200, "ready").await?;
    shows(cluster.node_mut(SLOW)?, "/metrics", 200, "\nborough_starting 0\n").await?;
    let after = cluster.wait_whole(HEAL_LIMIT).await?;
    check_eq!(after.operations.len(), before.operations.len(), "{:?}", after.operations);
    let notified = notified.await??;
    for text in [format!("STATUS={PROGRESS}").as_str(), "EXTEND_TIMEOUT_USEC="] {
        ensure!(notified.contains(text), "systemd got no {text}: {notified}");
    }
    Ok(())
}

async fn is_shown(cluster: &mut Cluster) -> Result<()> {
    let node = cluster.node_mut(SLOW)?;
    shows(node, "/readyz", 503, PROGRESS).await?;
    shows(node, "/livez", 200, "live").await?;
    shows(node, "/metrics", 200, "\nborough_starting 1\n").await?;
    ensure!(node.process()?.stderr().contains("starting: "), "the log has no progress");
    until(HEAL_LIMIT, "callers to be refused instead of kept waiting", || async {
        ensure!(tokio::net::TcpStream::connect(&node.addr).await.is_err());
        Ok(())
    })
    .await?;
    let router = cluster.router.http.base();
    until(HEAL_LIMIT, "the progress", || async {
        let starting = details(cluster).await?.starting;
        ensure!(
            starting.iter().any(|it| it.node == SLOW && it.total >= 3 && it.bytes_read > 0),
            "{starting:?}"
        );
        for command in [&["cluster", "status"][..], &["doctor"]] {
            let output = run_plain(&[command, &["--router", router]].concat()).await?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(text.contains(PROGRESS) && !text.contains("cluster remove"), "{text}");
        }
        Ok(())
    })
    .await
}

/// Writes for longer than `raft.down-after`, during which the slow node must keep its state and its replicas.
async fn stays_starting(cluster: &Cluster) -> Result<()> {
    let (since, http) = (Instant::now(), cluster.http());
    while since.elapsed() < DOWN_AFTER + Duration::from_secs(1) {
        let status = until(HEAL_LIMIT, "the status", || cluster.status()).await?;
        let node = status.nodes.iter().find(|node| node.id == SLOW).context("no such node")?;
        ensure!(node.state != "down" && node.replicas == 3, "{node:?}");
        ensure!(status.operations.iter().all(|it| it.ended_ms.is_some()), "{:?}", status.operations);
        let path = format!("/v1/users/{}", rand::random::<u64>());
        until(HEAL_LIMIT, "a write", || http.put(&path, &json!({})).key(&path).expect(201)).await?;
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    becomes(cluster, "starting", 3).await
}

async fn stalls_and_crashes(cluster: &mut Cluster) -> Result<()> {
    cluster.node_mut(SLOW)?.terminate().await?;
    let held = HeldStart::spawn(cluster.node_mut(SLOW)?)?;
    held.advancing(becomes(cluster, "starting", 3)).await?;
    becomes(cluster, "down", 0).await.context("a stalled start")?;
    let node = cluster.node_mut(SLOW)?;
    check_eq!(node.terminate().await?.code(), Some(0), "SIGTERM while the replicas are being opened");
    start(node).await?;
    node.kill()?;
    start(node).await?;
    held.advancing(becomes(cluster, "starting", 0)).await.context("the third start in a row")?;
    cluster.node_mut(SLOW)?.kill()?;
    start(cluster.node_mut(SLOW)?).await?;
    held.advancing(becomes(cluster, "down", 0)).await.context("the fourth start in a row")
}

/// Starts a node that is held, and waits until it is opening its replicas.
async fn start(node: &mut Node) -> Result<()> {
    node.spawn()?;
    shows(node, "/readyz", 503, PROGRESS).await
}
