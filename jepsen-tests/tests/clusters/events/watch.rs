//! The change feed on a real cluster, through REST, the Rust client and the command line.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod client;
mod failures;
mod pages;
pub mod streams;

use anyhow::{Context as _, Result};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let mut cluster = Cluster::start(Options { shards: 4, routers: 2, ..Options::failover() }).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("the option is independent of the others", pages::option(http)).await;
    cases.run("every kind of write has its event", pages::events(http)).await;
    cases.run("slices cover each document once", pages::slices(http)).await;
    cases.run("a partition spans collections", pages::partition(http)).await;
    cases.run("a pause in recording ends a partition's feed", pages::paused(http)).await;
    cases.run("bad input and gaps are refused", pages::refusals(http)).await;
    cases.run("streams deliver, resume and end", streams::formats(http)).await;
    cases.run("watchers share their reads", streams::shared(http)).await;
    cases.run("the example's read model converges", client::read_model(http)).await;
    cases.run("commands, export and import", client::commands(http)).await;
    cases.run("trimmed and foreign tokens, slow consumers", failures::small_cluster(http)).await;
    cases.run("the limit and shutdown", failures::limit_and_shutdown(&cluster)).await;
    cases.run("a leader and a router are killed", failures::failover(&mut cluster)).await;
    cases.finish().with_context(|| cluster.logs(5))?;
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

pub async fn configure(http: &Http, name: &str, options: Value) -> Result<Value> {
    let call = http.put(&format!("/admin/v1/collections/{name}"), &options);
    let answer = call.header("borough-timeout-ms", "60000").send().await?;
    anyhow::ensure!(answer.status < 300, "{answer}");
    answer.json()
}

/// Records both images in a collection, and returns a token for now.
pub async fn record(http: &Http, name: &str) -> Result<String> {
    configure(http, name, json!({"changes": {"images": "both"}})).await?;
    Ok(drain(http, &format!("/v1/{name}:watch?"), "").await?.1)
}

/// All events after `token` so far, and the token after them.
pub async fn drain(http: &Http, path: &str, token: &str) -> Result<(Vec<Value>, String)> {
    let (mut events, mut token) = (Vec::new(), token.to_owned());
    loop {
        let page = http.get(&format!("{path}&pageToken={token}")).expect(200).await?.json()?;
        token = text(&page["nextPageToken"]).to_owned();
        match page["items"].as_array().context("items")?.as_slice() {
            [] => return Ok((events, token)),
            items => events.extend_from_slice(items),
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The last word of each event's type.
fn kinds(events: &[Value]) -> Vec<&str> {
    events.iter().filter_map(|event| text(&event["type"]).rsplit('.').next()).collect()
}

/// Writes `{"round": round}` under the ids from 0 to `count`, through outages.
pub async fn write_round(http: &Http, collection: &str, count: usize, round: u64) -> Result<()> {
    let (documents, document) = (http.rust_client().build()?.collection(collection), json!({"round": round}));
    futures::future::try_join_all(
        (0..count).map(|id| documents.put(id.to_string(), &document).into_future()),
    )
    .await?;
    Ok(())
}
