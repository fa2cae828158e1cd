//! Transactions across shards, consistent reads and counters.

use std::cell::Cell;

use anyhow::Result;
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::{load, members, read, walk};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("a transaction applies once or not at all", atomic(http)).await;
    cases.run("consistent reads see a constant sum during transfers", snapshots(http)).await;
    cases.run("counters are exact and bounded", counters(http)).await;
    cases.finish()
}

async fn atomic(http: &Http) -> Result<()> {
    http.create_collection("ledger", &json!({})).await?;
    load(http, "ledger", vec![json!({"n": 0}); 99]).await?;
    let ending_with = |last: Value| {
        let adds = (0..99).map(|id| json!({"collection": "ledger", "id": id.to_string(), "add": {"n": 1}}));
        http.post("/v1:transact", &json!({"ops": adds.chain([last]).collect::<Vec<_>>()}))
    };
    let missing = json!({"collection": "users", "id": "receipt", "patch": {}});
    check_eq!(ending_with(missing).refused(ProblemType::PreconditionFailed).await?.op, Some(99));
    let receipt = json!({"collection": "users", "id": "receipt", "put": {}, "ifAbsent": true});
    let first = ending_with(receipt.clone()).key("once").expect(200).await?;
    let seen = http
        .get("/v1/ledger")
        .header("borough-session", first.need("borough-session")?)
        .header("cache-control", "max-stale=60");
    check_eq!(members(&seen.expect(200).await?.json()?, "n"), [1; 99]);
    check_eq!(first.json()?["items"][99]["etag"], http.get("/v1/users/receipt").expect(200).await?.etag()?);
    check_eq!(ending_with(receipt.clone()).key("once").expect(200).await?.json()?, first.json()?);
    http.post("/v1:transact", &json!({"ops": [receipt]}))
        .key("once")
        .refused(ProblemType::IdempotencyKeyReused)
        .await?;
    ending_with(receipt).refused(ProblemType::PreconditionFailed).await?;
    check_eq!(walk(http, "/v1/ledger?", "n").await?, [1; 99]);
    Ok(())
}

async fn snapshots(http: &Http) -> Result<()> {
    http.create_collection("accounts", &json!({})).await?;
    load(http, "accounts", vec![json!({"n": 100}); 6]).await?;
    let add =
        |id: usize, n: i64| json!({"collection": "accounts", "id": (id % 6).to_string(), "add": {"n": n}});
    let reading = Cell::new(true);
    let writers = (0..3).map(async |writer| {
        for from in (writer..).take_while(|_| reading.get()) {
            http.post("/v1:transact", &json!({"ops": [add(from, -3), add(from + writer + 1, 3)]}))
                .expect(200)
                .await?;
        }
        anyhow::Ok(())
    });
    let reader = async {
        // The seventh account does not exist.
        for accounts in [6, 7].repeat(10) {
            let ops: Vec<_> = (0..accounts)
                .map(|id| json!({"collection": "accounts", "id": id.to_string(), "get": true}))
                .collect();
            let reply = http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?.json()?;
            check_eq!(members(&reply, "status"), [200, 200, 200, 200, 200, 200, 404][..accounts]);
            check_eq!(
                members(&reply, "document").iter().filter_map(|account| account["n"].as_i64()).sum::<i64>(),
                600
            );
        }
        reading.set(false);
        anyhow::Ok(())
    };
    tokio::try_join!(try_join_all(writers), reader).map(drop)
}

async fn counters(http: &Http) -> Result<()> {
    http.create_collection("stock", &json!({"sortKey": true})).await?;
    http.put("/v1/stock/p/a:add", &json!({"left": 3, "name": "pen"})).expect(201).await?;
    let (item, add) = ("/v1/stock/p/a:add", "/v1/stock/p/a:add:add");
    let sale = json!({"add": {"left": -1, "sales.total": 0.1}, "atLeast": {"left": 0}});
    let answers = try_join_all((0..8).map(|_| http.post(add, &sale).send())).await?;
    check_eq!(answers.iter().filter(|answer| answer.status == 200).count(), 3);
    check_eq!(http.post(add, &sale).refused(ProblemType::OutOfBounds).await?.field.as_deref(), Some("left"));
    check_eq!(read(http, item, "sales").await?, json!({"total": 0.3}));
    let text =
        http.post(add, &json!({"add": {"left": 1, "name": 1}})).refused(ProblemType::NotANumber).await?;
    check_eq!(text.field.as_deref(), Some("name"));
    http.post("/v1/stock/p/b:add", &sale).refused(ProblemType::DocumentNotFound).await?;
    http.post(add, &sale).header("if-match", "\"1\"").refused(ProblemType::PreconditionFailed).await?;
    for _ in 0..2 {
        check_eq!(
            http.post(add, &json!({"add": {"left": 5}})).key("restock").expect(200).await?.json()?["left"],
            5
        );
    }
    let write = json!({"add": {"id": "p", "sort": "a:add", "add": {"left": 1}, "atMost": {"left": 6}}});
    let batch = http.post("/v1/stock:batchWrite", &json!({"writes": [write, write]})).expect(200).await?;
    check_eq!(members(&batch.json()?, "status"), [200, 409]);
    let op = json!({"collection": "stock", "sort": "a:add", "add": {"left": 2}});
    http.post("/v1/partitions/p:transact", &json!({"ops": [op, op]})).expect(200).await?;
    check_eq!(read(http, item, "left").await?, 10);
    Ok(())
}
