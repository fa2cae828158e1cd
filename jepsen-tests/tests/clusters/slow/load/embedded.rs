//! Nodes that run a router in their own process.

#[cfg(target_os = "linux")]
mod flood;

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::Port;
use borough_proto::rest::http_api::{ClusterDetails, headers};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options, STOP_LIMIT, init};
use jepsen_tests::fault::breakpoint::HeldStart;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const PATH: &str = "/v1/users/a";

/// Waits until `path` has this status and text.
async fn shows(http: &Http, path: &str, status: u16, text: &str) -> Result<()> {
    until(HEAL_LIMIT, path, || async {
        let answer = http.get(path).expect(status).await?;
        ensure!(String::from_utf8_lossy(&answer.body).contains(text), "{answer}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_process_is_a_whole_database() -> Result<()> {
    let (dir, port) = (tempfile::tempdir()?, Port::pick()?);
    let file = dir.path().join("node.toml");
    let settings =
        format!("[router]\nlisten = \"{}\"\ndrain-delay = \"0s\"\ndrain-timeout = \"2m\"\n", port.addr());
    std::fs::write(&file, &settings)?;
    let mut node = Node::prepare(dir.path(), "node", &[], &[], None, None)?;
    node.args.push(format!("--config={}", file.display()));
    node.launch().await?;
    let http = Http::new(&format!("http://{}", port.addr()))?;
    shows(&http, "/readyz", 503, "has not joined a cluster").await?;
    init(&node.addr, 1, 1).await?;
    shows(&http, "/readyz", 200, "ok").await?;
    let written = http.put(PATH, &json!({})).expect(201).await?;
    check_eq!(written.header(headers::LEADER), None::<&str>);

    let page = String::from_utf8(http.get("/metrics").expect(200).await?.body)?;
    ensure!(page.contains("borough_router_requests_total") && !page.contains("borough_leaders"), "{page}");
    ensure!(node.metric("borough_leaders").await?.is_some());
    ensure!(node.metric("borough_router_map_epoch").await?.is_none());

    std::fs::write(&file, settings + "[router.cors]\norigins = [\"*\"]\n")?;
    node.signal(Signal::SIGHUP)?;
    until(HEAL_LIMIT, "the reload", || async {
        let answer = http.get(PATH).header("origin", "https://app.example").expect(200).await?;
        ensure!(answer.need("access-control-expose-headers")?.contains("Borough-Leader"), "{answer}");
        Ok(())
    })
    .await?;

    Box::pin(drains_before_the_node_stops(&mut node, &port.addr())).await?;
    let held = HeldStart::spawn(&mut node)?;
    shows(&http, PATH, 503, "the node is starting").await?;
    shows(&http, "/readyz", 503, "the node is starting").await?;
    http.get("/livez").expect(200).await?;
    drop(held);
    shows(&http, "/v1/users/late", 200, "late").await
}

/// The only node must still be there when an upload ends after the signal.
async fn drains_before_the_node_stops(node: &mut Node, addr: &str) -> Result<()> {
    let mut upload = TcpStream::connect(addr).await?;
    let head = "PUT /v1/users/late HTTP/1.1\r\nhost: x\r\ncontent-type: application/json\r\ncontent-length: 2\r\n\
                borough-timeout-ms: 60000\r\nexpect: 100-continue\r\n\r\n";
    upload.write_all(head.as_bytes()).await?;
    let mut interim = [0; 25];
    upload.read_exact(&mut interim).await?;
    check_eq!(String::from_utf8_lossy(&interim), "HTTP/1.1 100 Continue\r\n\r\n");
    node.stop()?;
    until(STOP_LIMIT, "the port to close", || async {
        ensure!(TcpStream::connect(addr).await.is_err(), "it is open");
        Ok(())
    })
    .await?;
    ensure!(!node.process()?.stderr().contains("transferring leadership"), "the node stops first");
    upload.write_all(b"{}").await?;
    let mut answer = String::new();
    upload.read_to_string(&mut answer).await?;
    drop(upload);
    ensure!(answer.starts_with("HTTP/1.1 201 "), "{answer}");
    let status = node.wait_end(STOP_LIMIT).await?;
    ensure!(status.success(), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routers_name_the_leaders_router_and_read_from_their_own_node() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 1, embedded_routers: 3, ..Options::default() }).await?;
    let urls: Vec<String> = cluster.nodes.iter().map(|node| node.url()).collect();
    let url_of = |node: &str| urls.get(node.parse::<usize>().ok()?.checked_sub(1)?).map(String::as_str);
    let written = cluster.router.http.put(PATH, &json!({})).expect(201).await?;
    ensure!(written.header(headers::LEADER).is_none(), "a separate router names nobody: {written}");
    for url in &urls {
        let http = Http::new(url)?;
        until(HEAL_LIMIT, "the leader's router", || async {
            let answer = http.get(PATH).expect(200).await?;
            let leader = url_of(answer.need(headers::NODE)?).context("no such node")?;
            check_eq!(answer.header(headers::LEADER), Some(leader).filter(|&leader| leader != url.as_str()));
            // Chance would not choose one of three replicas so often.
            for _ in 0..20 {
                let stale = http.get(PATH).header("cache-control", "max-stale").expect(200).await?;
                check_eq!(url_of(stale.need(headers::NODE)?), Some(url.as_str()));
            }
            Ok(())
        })
        .await?;
    }
    until(HEAL_LIMIT, "the status to list them", || async {
        let answer = cluster.router.http.get("/admin/v1/cluster").expect(200).await?;
        let routers = serde_json::from_slice::<ClusterDetails>(&answer.body)?.routers;
        let listed: Vec<String> = routers.into_iter().filter_map(|router| router.url).collect();
        ensure!(listed == urls, "{answer}");
        Ok(())
    })
    .await
}
