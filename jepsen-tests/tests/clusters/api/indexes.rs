//! Indexes, queries, unique constraints, counters and cross-shard transactions on a real cluster, through REST, the
//! Rust client and the command line.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod advice;
mod aggregate;
mod bad_input;
mod builds;
mod client;
mod commands;
mod cost;
mod escapes;
mod expand;
mod global;
mod long;
pub mod many;
mod moments;
mod paths;
mod queries;
mod results;
mod search;
mod shortcuts;
mod skips;
mod sorting;
mod times;
mod transactions;
mod unique;
mod updates;
mod words;

use anyhow::{Context as _, Result, ensure};
use futures::future::{LocalBoxFuture, join_all};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 4, ..Options::steady() }).await?;
    let http = &cluster.http();
    // The groups use separate collections and mostly wait for builds, so they run concurrently.
    let groups: [LocalBoxFuture<'_, Result<()>>; _] = [
        Box::pin(queries::run(http)),
        Box::pin(unique::run(http)),
        Box::pin(builds::run(http)),
        Box::pin(transactions::run(http)),
        Box::pin(updates::run(&cluster)),
        Box::pin(bad_input::run(http)),
        Box::pin(paths::run(http)),
        Box::pin(client::run(&cluster)),
    ];
    let mut results = join_all(groups).await;
    // The large cases run alone, or the others would wait behind them for the shards and the CPU.
    results.push(Box::pin(updates::run_large(&cluster)).await);
    let mut cases = Cases::new();
    cases.run("nulls, nested fields, large numbers and large documents", queries::nulls(http)).await;
    cases.run("a long skip over several nodes", skips::run(http)).await;
    cases.run("totals within a tenant are exact during transfers", moments::within_a_tenant(http)).await;
    cases.run("commands, export and import", commands::round_trip(http)).await;
    cases.run("messages escape the control characters of keys", escapes::run(http)).await;
    cases.run("all indexes match their documents", commands::check(http)).await;
    results.into_iter().collect::<Result<()>>().and(cases.finish()).with_context(|| cluster.logs(10))?;
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

fn index_path(collection: &str) -> String {
    format!("/admin/v1/collections/{collection}/indexes/main")
}

fn unique_email() -> Value {
    json!({"fields": [{"field": "email", "ignoreCase": true}], "unique": true})
}

/// Creates a collection with a ready index named `main`.
async fn indexed(http: &Http, collection: &str, definition: &Value) -> Result<()> {
    http.create_collection(collection, &json!({"sortKey": definition["scope"] == "partition"})).await?;
    http.put(&index_path(collection), definition).expect(202).await?;
    wait_for(http, &index_path(collection), "state", "ready").await.map(drop)
}

/// Waits until a member of the resource contains `text`.
async fn wait_for(http: &Http, path: &str, member: &str, text: &str) -> Result<Value> {
    until(HEAL_LIMIT, text, || async {
        let found = http.get(path).expect(200).await?.json()?;
        ensure!(found[member].as_str().is_some_and(|value| value.contains(text)), "{found}");
        Ok(found)
    })
    .await
}

/// One member of each item, over all pages of a query.
async fn walk(http: &Http, path: &str, member: &str) -> Result<Vec<Value>> {
    let (mut values, mut token) = (Vec::new(), String::new());
    loop {
        let page = http.get(&format!("{path}&pageToken={token}")).expect(200).await?.json()?;
        values.extend(members(&page, member));
        let Some(next) = page["nextPageToken"].as_str() else { return Ok(values) };
        token = next.to_owned();
    }
}

fn members(response: &Value, member: &str) -> Vec<Value> {
    response["items"].as_array().into_iter().flatten().map(|item| item[member].clone()).collect()
}

async fn read(http: &Http, path: &str, member: &str) -> Result<Value> {
    Ok(http.get(path).expect(200).await?.json()?[member].clone())
}

/// Writes documents under the ids 0, 1, 2 and so on.
async fn load(http: &Http, collection: &str, documents: impl IntoIterator<Item = Value>) -> Result<()> {
    let put = |(id, document): (usize, Value)| json!({"put": {"id": id.to_string(), "document": document}});
    for writes in documents.into_iter().enumerate().map(put).collect::<Vec<_>>().chunks(100) {
        let reply = http
            .post(&format!("/v1/{collection}:batchWrite"), &json!({"writes": writes}))
            .expect(200)
            .await?;
        ensure!(members(&reply.json()?, "status").iter().all(|status| status == 201), "{reply}");
    }
    Ok(())
}
