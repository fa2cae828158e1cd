//! The feed at its limits, and while processes stop.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use borough_client::ProblemType;
use futures::{StreamExt as _, TryStreamExt as _};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, STOP_LIMIT};
use jepsen_tests::http::{Http, Method};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::pages::is_expired;
use super::streams::{NDJSON, SSE, Stream};
use super::{drain, record, text, write_round};

/// Uses a second cluster, which retains little.
pub async fn small_cluster(other: &Http) -> Result<()> {
    let env = vec![("BOROUGH_LIMITS__CHANGES_BYTES_MAX".to_owned(), (2 << 20).to_string())];
    let cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::steady() }).await?;
    let http = &cluster.http();
    let token = record(http, "users").await?;
    is_expired(other, "users", &token, "another cluster").await?;

    // More than socket buffers hold, so the router has to stop writing to the stalled consumer.
    let mut stalled = Stream::open(http, "/v1/users:watch", &[SSE]).await?;
    let mut prompt = Stream::open(http, "/v1/users:watch?images=none", &[NDJSON]).await?;
    let large = json!({"text": "x".repeat(500_000)}).to_string();
    let mut etags = Vec::new();
    for _ in 0..10 {
        let etag = http
            .call(Method::PUT, "/v1/users/a")
            .body("application/json", large.clone())
            .send()
            .await?
            .etag()?;
        check_eq!(prompt.events(1).await?[0]["etag"], etag);
        etags.push(etag);
    }
    let late = stalled.events(etags.len()).await?;
    check_eq!(late.iter().map(|event| text(&event["etag"])).collect::<Vec<_>>(), etags);

    let path = format!("/v1/users:watch?images=none&pageToken={token}");
    let trimmed = until(HEAL_LIMIT, "trimming", || http.get(&path).expect(410)).await?;
    ensure!(trimmed.json()?["oldest"].is_string(), "{trimmed}");
    // The first router still has the events in memory.
    let router = cluster.start_router("fresh", &[]).await?;
    is_expired(&router.http, "users", &token, "trimmed").await?;
    oldest_while_trimming(http, &large).await
}

/// Each write trims the record that the requests beside it are about to read.
async fn oldest_while_trimming(http: &Http, large: &str) -> Result<()> {
    let poll = || async {
        for _ in 0..8 {
            http.get("/v1/users:watch?from=oldest&images=none&pageSize=1").expect(200).await?;
        }
        anyhow::Ok(())
    };
    for _ in 0..5 {
        let write = http.call(Method::PUT, "/v1/users/a").body("application/json", large.to_owned());
        tokio::try_join!(write.expect(200), futures::future::try_join_all((0..3).map(|_| poll())))?;
    }
    Ok(())
}

/// Waits until that share of `limits.watches-max` is used, and no watch counts as a request in flight.
async fn limit_is_used(http: &Http, ratio: f64) -> Result<()> {
    until(STOP_LIMIT, "the number of watches", || async {
        let page = String::from_utf8(http.get("/metrics").expect(200).await?.body)?;
        ensure!(page.contains(&format!("{{limit=\"watches\"}} {ratio}\n")));
        ensure!(page.contains("borough_router_requests_in_flight 1\n"));
        Ok(())
    })
    .await
}

pub async fn limit_and_shutdown(cluster: &Cluster) -> Result<()> {
    let args = ["--set=limits.watches-max=2", "--set=limits.requests-max=2", "--set=drain-delay=0s"];
    let mut router = cluster.start_router("limited", &args).await?;
    let http = router.http.clone();
    record(&http, "quiet").await?;
    let mut stream = Stream::open(&http, "/v1/quiet:watch", &[SSE]).await?;
    tokio::select! {
        early = http.get("/v1/quiet:watch?wait=60s").send() => anyhow::bail!("the poll did not wait: {}", early?),
        waiting = limit_is_used(&http, 1.0) => waiting?,
    }
    // The abandoned poll frees its slot long before its wait ends.
    limit_is_used(&http, 0.5).await?;
    let stop = async {
        limit_is_used(&http, 1.0).await?;
        let problem = http.get("/v1/quiet:watch").refused(ProblemType::Overloaded).await?;
        ensure!(problem.detail.contains("limits.watches-max"), "{problem:?}");
        http.get("/v1/quiet").expect(200).await?;
        router.terminate().await
    };
    let (poll, status) = tokio::try_join!(http.get("/v1/quiet:watch?wait=60s").expect(200), stop)?;
    ensure!(status.success() && poll.json()?["nextPageToken"].is_string(), "{status}: {poll}");
    check_eq!(stream.problem().await?["status"], 503);
    Ok(())
}

pub async fn failover(cluster: &mut Cluster) -> Result<()> {
    const IDS: usize = 20;
    const PATH: &str = "/v1/durable:watch?";
    let (first, second) = (&cluster.http(), &cluster.more_routers[0].http.clone());
    let start = record(first, "durable").await?;
    let mut cut_off = Stream::open(first, PATH, &[SSE]).await?;
    let mut unbroken = Stream::open(second, PATH, &[NDJSON]).await?;
    let client = first.rust_client().router(second.base()).build()?;
    let mut typed = client.collection::<Value>("durable").watch().page_size(7);
    check_eq!(typed.batch().await?, []);
    write_round(first, "durable", IDS, 0).await?;
    let mut resumed = cut_off.events(IDS).await?;
    write_round(first, "durable", IDS, 1).await?;

    let leader = first.get("/v1/durable/0").expect(200).await?.need("borough-node")?.parse()?;
    cluster.node_mut(leader)?.kill()?;
    cluster.router.kill()?;
    let mut stream = Stream::open(second, PATH, &[SSE, ("last-event-id", &cut_off.token)]).await?;
    write_round(second, "durable", IDS, 2).await?;
    resumed.extend(stream.events(2 * IDS).await?);

    let typed = typed
        .take(3 * IDS)
        .map_ok(|change| json!({"subject": change.id, "data": {"document": change.document}}));
    let typed: Vec<_> = tokio::time::timeout(HEAL_LIMIT, typed.try_collect()).await??;
    for events in [resumed, typed, unbroken.events(3 * IDS).await?, drain(second, PATH, &start).await?.0] {
        let mut rounds = BTreeMap::<_, Vec<_>>::new();
        for event in &events {
            rounds
                .entry(text(&event["subject"]))
                .or_default()
                .extend(event["data"]["document"]["round"].as_u64());
        }
        check_eq!(Vec::from_iter(rounds.into_values()), [[0, 1, 2]; IDS]);
    }
    Ok(())
}
