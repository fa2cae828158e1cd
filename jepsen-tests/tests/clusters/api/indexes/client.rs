//! The Rust client gives the same results through a router and in direct mode.

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Error};
use borough_proto::rest::error::ProblemType;
use futures::TryStreamExt as _;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use serde_json::{Value, json};

use super::{indexed, load};

#[path = "../../../../../client/examples/shop/shop.rs"]
mod shop;

pub async fn run(cluster: &Cluster) -> Result<()> {
    let (http, mut cases) = (&cluster.http(), Cases::new());
    let builder = || http.rust_client();
    for (mode, client) in
        [("router", builder().build()?), ("direct", builder().direct(cluster.seeds()).build()?)]
    {
        cases.run(&format!("{mode}: the shop example"), shop::run(&client)).await;
        let calls = async {
            let fields = json!([{"field": "the group"}, {"field": "n", "type": "number"}]);
            indexed(http, mode, &json!({"fields": fields, "unique": true})).await?;
            load(http, mode, (0..30).map(|n| json!({"the group": GROUP, "n": n}))).await?;
            queries(&client, mode).await?;
            writes(&client, mode).await
        };
        cases.run(&format!("{mode}: queries, counters and transactions"), calls).await;
    }
    cases.finish()
}

/// Looks like filter syntax, and must stay a value.
const GROUP: &str = "é\" AND n=1 &+\\";

async fn queries(client: &Client, name: &str) -> Result<()> {
    let items = client.collection::<Value>(name);
    let group = || items.query().equals("the group", GROUP);
    let pages: Vec<_> = group().range("n", 5..=9).descending().page_size(3).pages().try_collect().await?;
    let numbers: Vec<Vec<_>> =
        pages.iter().map(|page| page.items.iter().map(|item| &item["n"]).collect()).collect();
    check_eq!(json!(numbers), json!([[9, 8, 7], [6, 5]]));
    check_eq!((items.query().count().await?, group().range("n", 20..).count().await?), (30, 10));
    check_eq!(group().equals("n", 4).first().await?.context("not found")?["id"], "4");
    let rest = || group().filter("n != 4 AND n < 7");
    check_eq!((rest().count().await?, rest().page().await?.items.len()), (6, 6));
    let error = items.query().equals("n", 4).page().await.err().context("served without an index")?;
    check_eq!(error.problem().and_then(ProblemType::of), Some(ProblemType::NoIndex));
    let other = items.query().equals("the group", "other");
    check_eq!(other.filter("n = 1 OR n = 2").count().await?, 0);

    // Each write moves its document to a later page.
    let (mut moving, mut moved) = (group().range("n", 27..).page_size(1).stream(), 0);
    while let Some(item) = moving.try_next().await? {
        moved += 1;
        ensure!(moved <= 3, "{item} came twice");
        items.add(item["id"].as_str().context("no id")?, "n", 100).await?;
    }
    check_eq!(moved, 3);
    for id in ["27", "28", "29"] {
        items.add(id, "n", -100).await?;
    }
    Ok(())
}

async fn writes(client: &Client, name: &str) -> Result<()> {
    let items = client.collection::<Value>(name);
    check_eq!(items.add("0", "n", -1).and_add("visits", 2).at_most(2).await?.value["visits"], 2);
    let results =
        items.batch_write().add("1", "n", 1).add("0", "visits", 1).at_most(2).add("3", "visits", 1).await?;
    let expected = matches!(&results[..], [Err(Error::Taken { index, .. }), Err(Error::OutOfBounds { field, .. }), Ok(_)] if index == "main" && field == "visits");
    ensure!(expected, "{results:?}");

    let before = items.get("2").await?.context("not found")?;
    let swap = || client.transact().add((name, "1"), "n", 1).add((name, "2"), "n", -1).if_match(&before);
    check_eq!(swap().idempotency_key(name).commit().await?, swap().idempotency_key(name).commit().await?);
    let stale = swap().commit().await;
    ensure!(matches!(stale, Err(Error::PreconditionFailed { op: Some(1), .. })), "{stale:?}");
    let twice = swap().delete((name, "1")).commit().await;
    ensure!(matches!(twice, Err(Error::Invalid(_))), "{twice:?}");
    let documents = client.snapshot::<Value>([(name, "1"), (name, "absent"), (name, "2")]).await?;
    let numbers: Vec<_> = documents.into_iter().map(|document| document?.value["n"].as_i64()).collect();
    check_eq!(numbers, [Some(2), None, Some(1)]);
    Ok(())
}
