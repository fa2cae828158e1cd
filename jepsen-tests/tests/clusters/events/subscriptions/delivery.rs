//! What workers get: leases, order, retries, dead letters, seeks and long polls.

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::http_api::parse_time;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, replicas};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{Queue, each, numbers};

pub async fn leases(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "leases", json!({"retryDelay": "0.2s"})).await?;
    for n in 1..=3 {
        queue.add("a", n).await?;
    }
    let first = queue.take(2).await?;
    check_eq!(numbers(&first), [1, 2]);
    check_eq!([queue.backlog("events").await?, queue.backlog("leased").await?], [3, 2]);
    check_eq!(queue.items("pull", json!({})).await?.len(), 0, "the id is leased as a whole");
    queue.add("b%22%0A", 4).await?;
    let other = queue.take(1).await?;
    check_eq!(other[0]["event"]["subject"], "b\"\n");
    check_eq!(
        queue.acknowledge(&[other[0].clone(), first[0].clone(), first[0].clone()]).await?,
        [200, 200, 410]
    );

    let shortened =
        queue.items("extendLease", json!({"ackIds": [first[1]["ackId"]], "lease": "100ms"})).await?;
    let again = queue.take(2).await?;
    check_eq!(numbers(&again), [2, 3]);
    check_eq!(each(&again, "/attempt"), [2, 1]);
    let expiry = |item: &Value| item["leaseExpires"].as_str().and_then(parse_time).context("leaseExpires");
    ensure!(expiry(&again[0])? - 600_000 >= expiry(&shortened[0])? + 200, "the retry delay was skipped");
    check_eq!(queue.acknowledge(&first).await?, [410, 410]);
    check_eq!(queue.extend(&first, "1h").await?, [410, 410]);
    queue.extend(&again, "0s").await?;
    // The second event waited behind the first, so it has not failed.
    for attempt in [3, 1] {
        let items = queue.take(1).await?;
        check_eq!(items[0]["attempt"], attempt);
        check_eq!(queue.acknowledge(&items).await?, [200]);
    }
    check_eq!(queue.backlog("bytes").await?, 0);
    Ok(())
}

pub async fn kinds(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "kinds", json!({})).await?;
    let removals = json!({"collection": "kinds", "types": ["Deleted", "borough.document.expired"]});
    http.put("/admin/v1/subscriptions/removals", &removals).expect(201).await?;
    queue.add("a", 1).await?;
    queue.add("a", 2).await?;
    http.patch("/v1/kinds/a", &json!({"n": 3})).expect(200).await?;
    http.delete("/v1/kinds/a").expect(204).await?;
    http.put("/v1/kinds/a?ttl=0.001s", &json!({})).expect(201).await?;
    for kind in ["created", "replaced", "merged", "deleted", "created", "expired"] {
        let items = queue.take(1).await?;
        check_eq!(items[0]["event"]["type"], format!("borough.document.{kind}"));
        queue.acknowledge(&items).await?;
    }
    check_eq!(
        http.get("/admin/v1/subscriptions/removals").expect(200).await?.json()?["backlog"]["events"],
        2
    );

    let mut ops: Vec<_> =
        (0..12).map(|n| json!({"collection": "kinds", "id": n.to_string(), "put": {}})).collect();
    http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?;
    queue.acknowledge(&queue.take(12).await?).await?;
    ops[11]["ifMatch"] = json!("\"1\"");
    http.post("/v1:transact", &json!({"ops": ops})).expect(412).await?;
    check_eq!(queue.backlog("events").await?, 0);
    Ok(())
}

pub async fn dead_letters(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "failing", json!({"maxAttempts": 2, "deadLetters": "failed"})).await?;
    queue.add("a", 1).await?;
    queue.add("a", "x".repeat(DOCUMENT_BYTES_MAX - 10)).await?;
    for attempts in [&[1, 1][..], &[2, 1], &[1], &[2]] {
        let items = queue.take(attempts.len()).await?;
        check_eq!(each(&items, "/attempt"), attempts);
        queue.extend(&items, "0s").await?;
    }
    check_eq!(queue.items("pull", json!({})).await?.len(), 0);
    check_eq!(queue.backlog("events").await?, 0);
    let page = http.get("/v1/failed/a").expect(200).await?.json()?;
    let dead = page["items"].as_array().context("items")?;
    check_eq!(numbers(dead), [json!(1), Value::Null]);
    check_eq!(each(dead, "/attempts"), [2, 2]);
    check_eq!(each(dead, "/truncated"), [Value::Null, json!(true)]);
    Ok(())
}

pub async fn indexed_dead_letters(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "malformed", json!({"maxAttempts": 1, "deadLetters": "indexed"})).await?;
    crate::commands::transfer::borough(
        http,
        "index create indexed n --field event.data.document.n --wait",
        "",
        0,
    )
    .await?;
    for n in [json!(17), json!("17")] {
        queue.add("a", n).await?;
    }
    // The jobs keep the documents that they were queued with.
    http.put("/admin/v1/collections/malformed", &json!({"changes": {"images": "none"}})).expect(200).await?;
    for _ in 0..2 {
        queue.extend(&queue.take(1).await?, "0s").await?;
    }
    queue.wait_at_most("events", 0).await?;
    let page = http.get("/v1/indexed/a").expect(200).await?.json()?;
    let dead = page["items"].as_array().context("items")?;
    check_eq!(numbers(dead), [Value::Null, json!("17")]);
    check_eq!(each(dead, "/original.event/data/document/n"), [json!(17), Value::Null]);
    Ok(())
}

pub async fn seeks(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "seeks", json!({})).await?;
    queue.add("a", 1).await?;
    queue.acknowledge(&queue.take(1).await?).await?;
    check_eq!(queue.items("pull", json!({"wait": "5ms"})).await?.len(), 0);
    queue.add("a", 2).await?;
    let leased = queue.take(1).await?;
    check_eq!(queue.seek(json!({"time": "oldest"})).await?, 2);
    check_eq!(queue.acknowledge(&leased).await?, [410]);
    check_eq!(numbers(&queue.take(2).await?), [1, 2]);
    check_eq!(queue.seek(json!({"time": "now"})).await?, 0);
    check_eq!(queue.seek(json!({"time": leased[0]["event"]["time"]})).await?, 1);
    check_eq!(numbers(&queue.take(1).await?), [2]);
    Ok(())
}

pub async fn idle(cluster: &Cluster) -> Result<()> {
    let http = cluster.http();
    let queue = Queue::new(&http, "idle", json!({})).await?;
    let entries = async || -> Result<u64> {
        let replicas = replicas::lists(cluster, false).await?.into_iter().flat_map(|(_, list)| list.replicas);
        Ok(replicas.map(|replica| replica.applied_index).sum())
    };
    // Repeated, because cleanup after the other cases also writes to the logs.
    until(HEAL_LIMIT, "pulls that write no log entry", || async {
        let before = entries().await?;
        try_join_all((0..4).map(|_| queue.items("pull", json!({"wait": "300ms"})))).await?;
        check_eq!(entries().await?, before);
        Ok(())
    })
    .await?;
    // A worker that has hung up must not take a job.
    let gone = tokio::time::timeout(std::time::Duration::from_millis(500), queue.take(1)).await;
    ensure!(gone.is_err(), "{gone:?}");
    let add = async {
        // The caller's own timeout shortens the wait.
        queue.call("pull", json!({"wait": "60s"})).header("borough-timeout-ms", "2000").expect(200).await?;
        try_join_all(["a", "b", "c"].map(|id| queue.add(id, id))).await
    };
    let (taken, _) = tokio::try_join!(try_join_all((0..3).map(|_| queue.take(1))), add)?;
    check_eq!(queue.acknowledge(&taken.concat()).await?, [200; 3]);
    Ok(())
}
