//! A flood of connections, TLS handshakes, requests and large bodies on a node's router.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use axum::http::Request;
use borough_launch::local_cluster::{LocalCluster, Options};
use borough_launch::plain_http::Http;
use bytes::Bytes;
use futures::future::{join_all, join5};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{HEAL_LIMIT, binary};
use jepsen_tests::wait::until;
use tokio::net::TcpStream;

use crate::size;

/// The CPU time that the router's threads must use, in hundredths of a second.
const TICKS_MIN: u64 = 100;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_the_router_causes_no_election() -> Result<()> {
    let dir = tempfile::tempdir()?;
    // Beside other tests, the machine itself may stand still for the default of a second.
    let timeout_secs = size::pick(4, 1);
    let node_args =
        vec!["--set=threads=1".to_owned(), format!("--set=raft.election-timeout-max={timeout_secs}s")];
    let defaults = Options::new(binary::path()?.to_owned(), dir.path());
    let mut cluster =
        LocalCluster::prepare(Options { shards: 3, secure: true, node_args, ..defaults }, None)?;
    cluster.embedded_router = true;
    Box::pin(cluster.start_all()).await?;
    cluster.wait_ready(HEAL_LIMIT).await?;
    let pid = cluster.router_pid().context("no process")?;
    let (before, ticks, started) = (elections(&cluster).await?, router_ticks(pid)?, Instant::now());
    let served = [const { RefCell::new(Err(String::new())) }; 3];
    let enough = until(HEAL_LIMIT, "the flood to be long and heavy enough", || async {
        ensure!(started.elapsed().as_secs() >= size::pick(5, 20), "it is too short");
        ensure!(served.iter().all(|kind| kind.borrow().is_ok()), "some kind was never served: {served:?}");
        // Work that ran on the node's threads instead would never get there.
        ensure!(router_ticks(pid)? >= ticks + TICKS_MIN, "the router's threads have done too little");
        Ok(())
    });
    tokio::select! {
        flooded = Box::pin(flood(&cluster, &served)) => flooded?,
        enough = enough => enough?,
    }
    check_eq!(elections(&cluster).await?, before);
    cluster.stop().await;
    Ok(())
}

/// Whether a kind of request has ever succeeded, or else its latest error.
type Served = RefCell<Result<(), String>>;

/// Returns only if it cannot start. `served` is for handshakes, reads and large writes.
async fn flood(cluster: &LocalCluster, served: &[Served; 3]) -> Result<()> {
    let secure = cluster.router.secure.as_ref().context("no TLS")?;
    let (ca, url, [handshakes, reads, writes]) = (secure.ca(), cluster.router_url(), served);
    let pool = Http::with_tls(Some(&ca))?;
    let send = async |http: &Http, method: &str, path: &str, body: &Bytes| -> Result<Bytes> {
        let request = Request::builder().method(method).uri(format!("{url}{path}"));
        let request = request.header("authorization", format!("Bearer {}", secure.token.reveal()));
        http.send(request.header("content-type", "application/json").body(body.clone())?).await
    };
    let record = |kind: &Served, result: Result<Bytes>| {
        if kind.borrow().is_err() {
            *kind.borrow_mut() = result.map(drop).map_err(|error| format!("{error:#}"));
        }
    };
    // With a fraction of a core, no large write gets through in time. Then the costly requests pause until one has.
    let make_way = async || {
        while writes.borrow().as_ref().is_err_and(|error| !error.is_empty()) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let unfinished = format!("{{\"a\":[{}1", "1,".repeat(520_000));
    let (whole, unfinished, none) =
        (Bytes::from(format!("{unfinished}]}}")), Bytes::from(unfinished), Bytes::new());
    send(&pool, "PUT", "/v1/users/small", &Bytes::from_static(b"{}")).await?;
    let shaking = (0..16).map(|_| async {
        while let Ok(fresh) = Http::with_tls(Some(&ca)) {
            record(handshakes, send(&fresh, "GET", "/livez", &none).await);
            make_way().await;
        }
    });
    let reading = (0..32).map(|_| async {
        loop {
            record(reads, send(&pool, "GET", "/v1/users/small", &none).await);
        }
    });
    // The router parses all of these before it refuses them.
    let uploading = (0..8).map(|_| async {
        loop {
            let _refused = send(&pool, "PUT", "/v1/users/broken", &unfinished).await;
            make_way().await;
        }
    });
    let writing = async {
        loop {
            record(writes, send(&pool, "PUT", "/v1/users/large", &whole).await);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let connecting = async {
        loop {
            let _silent = join_all((0..100).map(|_| TcpStream::connect(cluster.router.addr.as_str()))).await;
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    join5(join_all(shaking), join_all(reading), join_all(uploading), writing, connecting).await;
    Ok(())
}

/// The elections that all nodes have started.
async fn elections(cluster: &LocalCluster) -> Result<u64> {
    let mut all = 0;
    for node in cluster.nodes.values() {
        let page = Http::new().get(&format!("http://{}/metrics", node.admin), HEAL_LIMIT).await?;
        let page = String::from_utf8_lossy(&page);
        let count = page.lines().find_map(|line| line.strip_prefix("borough_elections_total "));
        all += count.context("no count of elections")?.parse::<u64>()?;
    }
    Ok(all)
}

/// The CPU time of the threads named `router` in a process.
fn router_ticks(pid: u32) -> Result<u64> {
    let mut ticks = 0;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end meanwhile.
        let stat = std::fs::read_to_string(thread?.path().join("stat")).unwrap_or_default();
        if let Some((_, fields)) = stat.split_once(" (router) ") {
            // User and system time are fields 14 and 15.
            ticks +=
                fields.split(' ').skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>();
        }
    }
    Ok(ticks)
}
