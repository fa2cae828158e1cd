//! What a query costs a node that has all shards, and that nothing it remembers is stale.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{indexed, load, members, read};

const NOTES: u64 = 600;
const LATEST: &str = "/v1/notes?author=a&orderBy=time desc&pageSize=20";

pub async fn run(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    indexed(http, "notes", &json!({"fields": [{"field": "author"}, {"field": "time", "type": "number"}]}))
        .await?;
    load(http, "notes", (0..NOTES).map(|n| json!({"author": if n % 2 == 0 { "a" } else { "b" }, "time": n})))
        .await?;
    one_request_and_only_the_winning_documents(cluster).await?;
    changes_show_at_once(http).await
}

/// The requests for rows, the hits of the cache and its misses.
async fn counters(cluster: &Cluster) -> Result<[u64; 3]> {
    let (node, mut values) = (cluster.nodes.first().context("no node")?, [0; 3]);
    let series = [
        r#"borough_requests_total{kind="scan",result="ok"}"#,
        "borough_cache_hits_total",
        "borough_cache_misses_total",
    ];
    for (value, series) in values.iter_mut().zip(series) {
        *value = node.metric(series).await?.unwrap_or_default() as u64;
    }
    Ok(values)
}

async fn one_request_and_only_the_winning_documents(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let authors: Vec<_> = ('a'..='z').map(|author| format!("\"{author}\"")).collect();
    let feed = json!({"filter": format!("author IN ({})", authors.join(",")), "orderBy": "time desc", "pageSize": 20});
    let session = http.get(LATEST).expect(200).await?.need("Borough-Session")?.to_owned();
    let queries = || {
        [
            http.get(LATEST),
            http.get(LATEST).header("Cache-Control", "max-stale=60"),
            http.get(LATEST).header("Borough-Session", &session),
            http.post("/v1/notes:query", &feed),
        ]
    };
    // The first attempt fills the cache, and a slow node may leave shards out of a reply.
    until(HEAL_LIMIT, "each query to cost one request and 20 cached documents", || async {
        for query in queries() {
            let before = counters(cluster).await?;
            let page = query.expect(200).await?;
            check_eq!(page.need("Borough-Shard")?, "0,1,2,3");
            check_eq!(counters(cluster).await?, [before[0] + 1, before[1] + 20, before[2]]);
        }
        Ok(())
    })
    .await
}

/// The time of the latest note of `a`, the number of those notes, and the number of all.
async fn summary(http: &Http) -> Result<Value> {
    let latest = members(&http.get(LATEST).expect(200).await?.json()?, "time");
    ensure!(latest.len() == 20, "{latest:?}");
    let own = read(http, "/v1/notes:count?author=a", "count").await?;
    let all = read(http, r#"/v1/notes:count?filter=author IN ("b","a","c")"#, "count").await?;
    Ok(json!([latest[0], own, all]))
}

async fn changes_show_at_once(http: &Http) -> Result<()> {
    check_eq!(summary(http).await?, json!([598, 300, 600]));
    for (n, id) in (1..).zip('p'..='w') {
        http.put(&format!("/v1/notes/{id}"), &json!({"author": "a", "time": 1000 + n})).expect(201).await?;
        check_eq!(summary(http).await?, json!([1000 + n, 300 + n, 600 + n]));
    }
    http.patch("/v1/notes/w", &json!({"author": "b"})).expect(200).await?;
    check_eq!(summary(http).await?, json!([1007, 307, 608]));
    http.delete("/v1/notes/v").expect(204).await?;
    check_eq!(summary(http).await?, json!([1006, 306, 607]));
    http.patch("/v1/notes/u", &json!({"text": "new"})).expect(200).await?;
    check_eq!(members(&http.get(LATEST).expect(200).await?.json()?, "text")[0], "new");
    for id in 'p'..='u' {
        http.put(&format!("/v1/notes/{id}?ttl=1s"), &json!({"author": "a", "time": 2000}))
            .expect(200)
            .await?;
        summary(http).await?;
    }
    until(HEAL_LIMIT, "the last note to expire", || async { http.get("/v1/notes/u").expect(404).await })
        .await?;
    check_eq!(summary(http).await?, json!([598, 300, 601]));
    Ok(())
}
