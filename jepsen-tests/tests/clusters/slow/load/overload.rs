//! Overload control on real processes: shedding, hot keys, early refresh, warm caches and paused nodes.

use std::sync::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::{Outcome, ProblemType};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload, Router};
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::tenants::shares::token;
use crate::operations::monitoring::{env, metric, restart_router};

mod cache;

const WRITERS: usize = 200;
const BODY_BYTES: usize = 32 << 10;
const SHORT_QUEUE: (&str, &str) = ("BOROUGH_LIMITS__QUEUE_LENGTH_MIN", "16");
const NO_ADMISSION: (&str, &str) = ("BOROUGH_LIMITS__QUEUE_DELAY_MAX", "0s");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_node_has_excess_requests_refused() -> Result<()> {
    shed(SHORT_QUEUE, &[SHORT_QUEUE, NO_ADMISSION], "on a node").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overloaded_router_refuses_excess_requests() -> Result<()> {
    shed(NO_ADMISSION, &[SHORT_QUEUE], "in the router").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_uploads_and_unknown_collections_are_not_overload() -> Result<()> {
    const CLIENTS: u64 = 100;
    let mut cluster = Cluster::start(Options { nodes: 1, shards: 1, ..Options::default() }).await?;
    restart_router(&mut cluster, &[SHORT_QUEUE]).await?;
    // The router answers both kinds itself, so a slow node cannot cause a real queue.
    let client = async |n: u64, collection: &str, pause_ms: u64, status: &str| {
        tokio::time::sleep(Duration::from_millis(3 * n)).await;
        for _ in 0..12 {
            let mut stream = TcpStream::connect(&cluster.router.addr).await?;
            let head =
                "host: test\r\nconnection: close\r\ncontent-type: application/json\r\ncontent-length: 1";
            stream
                .write_all(format!("PUT /v1/{collection}/{n} HTTP/1.1\r\n{head}\r\n\r\n").as_bytes())
                .await?;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            stream.write_all(b"{").await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            ensure!(response.split(' ').nth(1) == Some(status), "{response}");
        }
        Ok(())
    };
    let mut cases = Cases::new();
    for (name, collection, pause_ms, status) in
        [("slow uploads", "users", 300, "400"), ("an unknown collection", "missing", 0, "404")]
    {
        let clients = try_join_all((0..CLIENTS).map(|n| client(n, collection, pause_ms, status)));
        cases.run(name, async { clients.await.map(drop) }).await;
    }
    cases.finish()
}

#[tokio::test]
async fn an_early_refusal_keeps_the_connection_or_says_that_it_closes() -> Result<()> {
    let cluster = Cluster::start(Options { nodes: 1, shards: 1, ..Options::default() }).await?;
    // Many clients send the head and the body separately.
    let stays_open = async |pause_ms| {
        let mut stream = TcpStream::connect(&cluster.router.addr).await?;
        let head = "host: test\r\nborough-timeout-ms: invalid\r\ncontent-length: 2";
        stream.write_all(format!("PUT /v1/users/1 HTTP/1.1\r\n{head}\r\n\r\n").as_bytes()).await?;
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        stream.write_all(b"{}GET /livez HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n").await?;
        let mut received = Vec::new();
        // A closed connection may be reset.
        drop(stream.read_to_end(&mut received).await);
        let text = String::from_utf8(received)?;
        ensure!(text.starts_with("HTTP/1.1 400"), "{text}");
        let reused = text.contains("HTTP/1.1 200");
        ensure!(reused || text.contains("connection: close"), "closed without notice: {text}");
        Ok(reused)
    };
    stays_open(500).await?;
    until(HEAL_LIMIT, "a connection to be reused", || async {
        ensure!(stays_open(20).await?, "it was closed");
        Ok(())
    })
    .await
}

/// A cluster with one shard on each node.
async fn start(nodes: u32, node_env: (&str, &str), router_env: &[(&str, &str)]) -> Result<Cluster> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    // sled would also sync while it applies writes, and stall instead of serving slowly.
    let env = env(&[node_env, ("BOROUGH_ENGINE", "fjall"), ("BOROUGH_LOG__CACHE_BYTES", "1048576")]);
    let (shards, nodes) = (nodes, usize::try_from(nodes)?);
    let mut cluster =
        Cluster::start(Options { nodes, shards, replicas: 1, env, preload, ..Options::default() }).await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    restart_router(&mut cluster, router_env).await?;
    Ok(cluster)
}

/// The flood has no token. The light callers write a little to its node, and much to the other one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_caller_that_overloads_a_node_is_refused() -> Result<()> {
    let mut cluster = start(2, SHORT_QUEUE, &[SHORT_QUEUE, NO_ADMISSION]).await?;
    let (http, flood) = (&cluster.http(), &Flood::default());
    let mut ids = cluster.ids_by_shard("id", WRITERS + 1).await?.into_values();
    let (mut on_slow, on_other) = ids.next().zip(ids.next()).context("not two shards")?;
    let near = format!("/v1/users/{}", on_slow.pop().context("no id")?);
    let far = format!("/v1/users/{}", on_other.first().context("no id")?);
    let slow = http.put(&near, &json!({})).expect(201).await?.need("borough-node")?.parse()?;
    let tokens = [token(http, "first --right write").await?, token(http, "second --right write").await?];
    cluster.node_mut(slow)?.shim()?.set(Word::SyncDelayMs, 200)?;
    let refusals = async |token: &str, path: &str, bytes: usize| {
        let (document, mut refused) = (json!({"fill": "x".repeat(bytes)}), 0_u64);
        while !flood.stop.load(Relaxed) {
            let put = http
                .put(path, &document)
                .headers(&[("authorization", token), ("borough-timeout-ms", "60000")]);
            let answer = put.send().await?;
            if answer.status >= 300 {
                answer.refused_as(&[ProblemType::Overloaded])?;
                refused += 1;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::Ok(refused)
    };
    let caller = async |token: &str| {
        let (near, far) = tokio::try_join!(refusals(token, &near, 0), refusals(token, &far, 8 * BODY_BYTES))?;
        anyhow::Ok(near + far)
    };
    let light = try_join_all(tokens.iter().map(|token| caller(token.as_str())));
    let writers = try_join_all(on_slow.into_iter().map(|id| flood.write(http, id, "on a node")));
    let watch = async {
        flood.next_refusals(3000).await?;
        flood.stop.store(true, Relaxed);
        anyhow::Ok(())
    };
    let (refused, _, ()) = tokio::try_join!(light, writers, watch)?;
    // By chance, the router may count one of them together with the flood.
    ensure!(refused.contains(&0), "the light callers were refused {refused:?} times");
    Ok(())
}

/// A slow disk keeps the node the bottleneck on any machine.
async fn shed(node_env: (&str, &str), router_env: &[(&str, &str)], place: &str) -> Result<()> {
    let cluster = start(1, node_env, router_env).await?;
    let (http, node) = (cluster.http(), cluster.nodes.first().context("no node")?);
    node.shim()?.set(Word::SyncDelayMs, 200)?;
    let light = || try_join_all((0..6).map(|n| http.post("/v1/users", &json!({"n": n})).expect(201)));
    for _ in 0..4 {
        light().await.context("light traffic on a slow node")?;
    }
    let flood = Flood::default();
    let memory = async || {
        let of = |addr| metric(addr, "process_resident_memory_bytes");
        anyhow::Ok(of(&node.admin).await? + of(&cluster.router.addr).await?)
    };
    let watch = async {
        flood.next_refusals(1000).await?;
        let before = memory().await?;
        let Answers { served, refused } = flood.next_refusals(3000).await?;
        let total = |overtaken: &[u64]| overtaken.iter().sum::<u64>() as f64;
        let queued = total(&served) / refused.len() as f64;
        ensure!(queued < WRITERS as f64 * 0.75, "a refusal found {queued:.0} requests queued on average");
        let mean = |overtaken: &[u64]| total(overtaken) / overtaken.len() as f64;
        ensure!(mean(&refused) < mean(&served), "refusals waited in the queue");
        let (growth, offered) =
            (memory().await? - before, ((served.len() + refused.len()) * BODY_BYTES) as f64);
        ensure!(growth < offered / 2.0, "memory grew by {growth} bytes while {offered} were offered");
        cluster.status().await.context("admin calls are exempt")?;
        flood.stop.store(true, Relaxed);
        Ok(())
    };
    let writers = try_join_all((0..WRITERS).map(|writer| flood.write(&http, writer.to_string(), place)));
    let (acknowledged, ()) = tokio::try_join!(writers, watch)?;
    light().await.context("right after the overload")?;
    for (writer, last) in acknowledged.into_iter().enumerate() {
        let stored = http.document(&format!("/v1/users/{writer}")).await?;
        check_eq!(
            stored.and_then(|document| document.get("n")?.as_u64()),
            last,
            "refused writes are not applied"
        );
    }
    ensure!(metric(&cluster.router.addr, "borough_router_refusals_total{reason=\"share\"}").await? >= 4000.0);
    Ok(())
}

/// For each request, how many refusals overtook it. Unlike a latency, that does not grow while the machine stalls.
#[derive(Default)]
struct Answers {
    served: Vec<u64>,
    refused: Vec<u64>,
}

#[derive(Default)]
struct Flood {
    stop: AtomicBool,
    refusals: AtomicU64,
    answers: Mutex<Answers>,
}

impl Flood {
    /// Writes one document again and again, ignoring `Retry-After`. Returns the last acknowledged number.
    async fn write(&self, http: &Http, writer: String, place: &str) -> Result<Option<u64>> {
        let (path, fill, mut acknowledged) = (format!("/v1/users/{writer}"), "x".repeat(BODY_BYTES), None);
        for n in (0..).take_while(|_| !self.stop.load(Relaxed)) {
            let (body, earlier) = (format!(r#"{{"n":{n},"fill":"{fill}"}}"#), self.refusals.load(Relaxed));
            let put = http.call(reqwest::Method::PUT, &path).header("borough-timeout-ms", "60000");
            let answer = put.body("application/json", body).send().await?;
            let overtaken = self.refusals.load(Relaxed) - earlier;
            if answer.status < 300 {
                acknowledged = Some(n);
                self.answers.lock().ok().context("poisoned")?.served.push(overtaken);
                continue;
            }
            self.answers.lock().ok().context("poisoned")?.refused.push(overtaken);
            self.refusals.fetch_add(1, Relaxed);
            let problem = answer.refused_as(&[ProblemType::Overloaded])?;
            ensure!(problem.outcome == Outcome::NotApplied && problem.detail.ends_with(place), "{answer}");
            ensure!(["1", "2", "3"].contains(&answer.need("retry-after")?), "{answer}");
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        Ok(acknowledged)
    }

    /// Waits for `count` more refusals, and returns what happened meanwhile.
    async fn next_refusals(&self, count: usize) -> Result<Answers> {
        until(HEAL_LIMIT, "refusals", || async {
            let mut seen = self.answers.lock().ok().context("poisoned")?;
            let (served, refused) = (seen.served.len(), seen.refused.len());
            ensure!(refused >= count && served > 0, "{served} served, {refused} refused");
            Ok(std::mem::take(&mut *seen))
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn popular_documents_stay_fast() -> Result<()> {
    let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(Options { shards: 1, routers: 2, zones, ..Options::default() }).await?;
    cluster.http().put("/v1/users/hot", &json!({})).expect(201).await?;
    let mut cases = Cases::new();
    cases.run("a hot key is reported and stays linearizable", hot_key(&cluster)).await;
    cases.run("the next leader's cache is warm", warm_cache(&mut cluster)).await;
    cases.run("one of 1,000 readers refreshes", one_refresher(&cluster)).await;
    cases.run("reads and writes avoid a paused node", paused_node(&mut cluster)).await;
    cases.finish()
}

async fn read_often(http: &Http, path: &str, count: usize) -> Result<()> {
    let read = |_| async { http.get(path).expect(200).await.map(drop) };
    stream::iter(0..count).map(Ok).try_for_each_concurrent(32, read).await
}

async fn hot_key(cluster: &Cluster) -> Result<()> {
    let http = cluster.http();
    let read_own_writes = async {
        for n in 0..30 {
            let written = http.put("/v1/users/hot", &json!({"n": n})).expect(200).await?;
            check_eq!(http.get("/v1/users/hot").expect(200).await?.etag()?, written.etag()?);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(read_often(&http, "/v1/users/hot", 3000), read_own_writes)?;
    until(HEAL_LIMIT, "the key to be sampled", || async {
        read_often(&http, "/v1/users/hot", 50).await?;
        let hot = http.get("/admin/v1/hot-keys").expect(200).await?.json()?;
        check_eq!(hot.pointer("/items/0/id"), Some(&json!("hot")));
        ensure!(hot.pointer("/items/0/readsPerSecond").and_then(|rate| rate.as_f64()) > Some(0.0), "{hot}");
        let table = String::from_utf8(run_plain(&["cluster", "hot", "--router", http.base()]).await?.stdout)?;
        ensure!(table.lines().any(|row| row.contains("users") && row.contains(" hot ")), "{table}");
        Ok(())
    })
    .await
}

async fn leader(http: &Http) -> Result<u64> {
    Ok(http.get("/v1/users/hot").expect(200).await?.need("borough-node")?.parse()?)
}

async fn warm_cache(cluster: &mut Cluster) -> Result<()> {
    let http = cluster.http();
    http.put("/v1/users/warm", &json!({})).expect(201).await?;
    // One at a time, so that none is shared and some are sampled.
    for _ in 0..300 {
        http.get("/v1/users/warm").expect(200).await?;
    }
    let old = leader(&http).await?;
    cluster.node_mut(old)?.terminate().await?;
    let admin = cluster.node_mut(leader(&http).await?)?.admin.clone();
    until(HEAL_LIMIT, "the most read keys to arrive", || async {
        ensure!(metric(&admin, "borough_cache_warmed_total").await? >= 1.0);
        Ok(())
    })
    .await?;
    check_eq!(http.get("/v1/users/warm").expect(200).await?.need("cache-status")?, "borough; hit");
    cluster.node_mut(old)?.launch().await?;
    cluster.node_mut(old)?.wait_ready().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

async fn one_refresher(cluster: &Cluster) -> Result<()> {
    let http = cluster.http();
    let refreshers = async |query: &str, readers: usize| {
        let path = format!("/v1/users/{query}");
        let routers: Vec<_> = cluster.routers().collect();
        let reads = routers.iter().cycle().take(readers).map(|router| router.http.get(&path).expect(200));
        let answers: Vec<_> = stream::iter(reads).buffer_unordered(32).try_collect().await?;
        anyhow::Ok(answers.iter().filter(|answer| answer.header("borough-refresh") == Some("1")).count())
    };
    for (status, readers) in [(201, 1000), (200, 10)] {
        http.put("/v1/users/report?ttl=600s", &json!({})).expect(status).await?;
        for query in ["report", "report?refreshAhead=10s", "hot?refreshAhead=900s"] {
            check_eq!(refreshers(query, 2).await?, 0, "{query}");
        }
        check_eq!(refreshers("report?refreshAhead=900s", readers).await?, 1);
    }
    let problem = http.get("/v1/users/report?refreshAhead=soon").refused(ProblemType::BadParameter).await?;
    check_eq!(problem.field.as_deref(), Some("refreshAhead"));
    Ok(())
}

/// Returns the node that served the read.
async fn stale_read(http: &Http) -> Result<u64> {
    let read = http.get("/v1/users/hot").header("cache-control", "max-stale=600").expect(200).await?;
    Ok(read.need("borough-node")?.parse()?)
}

async fn paused_node(cluster: &mut Cluster) -> Result<()> {
    let (http, router) = (cluster.http(), cluster.router.addr.clone());
    let paused = leader(&http).await?;
    let breaker = format!("borough_router_node_breaker_open{{node=\"{paused}\"}}");
    let node = cluster.status().await?.nodes.into_iter().find(|node| node.id == paused);
    let zone = format!("zone={}", node.context("no leader")?.zone);
    let near = Router::start_with(cluster.dir(), "near", &cluster.seeds(), &["--set", &zone]).await?;
    let hedges = async |addr: &str, result: &str| {
        metric(addr, &format!("borough_router_hedges_total{{result=\"{result}\"}}")).await
    };
    // A router avoids a node that is busy or unconnected, and would then have no read to hedge.
    for http in [&near.http, &http] {
        until(HEAL_LIMIT, "a stale read from the leader", || async {
            check_eq!(stale_read(http).await?, paused);
            Ok(())
        })
        .await?;
    }
    let (won, sent) = (hedges(&near.addr, "won").await?, hedges(&router, "sent").await?);
    cluster.node_mut(paused)?.signal(Signal::SIGSTOP)?;
    ensure!(stale_read(&near.http).await? != paused, "the paused node answered");
    ensure!(hedges(&near.addr, "won").await? > won, "no hedge answered for the paused node");
    // Without a zone, the only call to the paused node may itself be a hedge, which loses.
    for _ in 0..60 {
        stale_read(&http).await?;
    }
    ensure!(hedges(&router, "sent").await? > sent, "no read was hedged");
    // More than the retry budget holds.
    let write =
        |n| http.post("/v1/users", &json!({"n": n})).header("borough-timeout-ms", "60000").expect(201);
    try_join_all((0..200).map(write)).await?;
    for (open, signal) in [(1.0, Signal::SIGSTOP), (0.0, Signal::SIGCONT)] {
        cluster.node_mut(paused)?.signal(signal)?;
        until(HEAL_LIMIT, "the breaker", || async {
            stale_read(&http).await?;
            check_eq!(metric(&router, &breaker).await?, open);
            Ok(())
        })
        .await?;
    }
    Ok(())
}
