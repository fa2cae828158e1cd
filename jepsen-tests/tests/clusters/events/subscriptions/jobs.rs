//! Delayed jobs, delayed retries and redriving.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Job};
use borough_proto::cluster::token::now_ms;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{format_time, parse_time};
use futures::FutureExt as _;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use jepsen_tests::http::Http;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::limits::{large, metric};
use super::{Queue, each, numbers};
use crate::commands::transfer::borough;
use crate::slow::remedies::Operator;

const NEVER: &str = "2999-01-01T00:00:00Z";
/// The lease of [`Queue::take`].
const LEASE_MS: u64 = 600_000;

fn time_of(item: &Value) -> Result<u64> {
    item["leaseExpires"].as_str().and_then(parse_time).context("leaseExpires")
}

pub async fn delayed(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let queue = Queue::new(http, "later", json!({"notBefore": "runAt"})).await?;
    for id in ["moved", "cancelled", "waiting"] {
        http.put(&format!("/v1/later/{id}"), &json!({"runAt": NEVER})).expect(201).await?;
    }
    let shown = http.put(&queue.path, &json!({"collection": "later"})).expect(200).await?.json()?;
    check_eq!(
        json!([shown["notBefore"], shown["whenFull"], shown["types"]]),
        json!(["runAt", "refuse", ["created", "replaced", "merged"]])
    );
    let backlog = &shown["backlog"];
    check_eq!(json!([backlog["events"], backlog["waiting"], backlog["oldest"]]), json!([0, 3, null]));
    check_eq!(metric(cluster, "borough_subscription_waiting_jobs").await?, 3.0);
    http.put(&queue.path, &json!({"collection": "later", "types": ["deleted"]})).expect(409).await?;

    let due_ms = now_ms() + 700;
    http.delete("/v1/later/cancelled").expect(204).await?;
    http.patch("/v1/later/moved", &json!({"runAt": format_time(due_ms), "n": 1})).expect(200).await?;
    let first = queue.take(1).await?;
    check_eq!(numbers(&first), [1]);
    ensure!(time_of(&first[0])? - LEASE_MS >= due_ms, "it was early: {first:?}");
    let request = json!({"ackIds": each(&first, "/ackId"), "lease": "0s", "delay": "300ms"});
    let given_back = queue.items("extendLease", request).await?;
    let second = queue.take(1).await?;
    ensure!(time_of(&second[0])? - LEASE_MS >= time_of(&given_back[0])? + 300, "it was early: {second:?}");
    check_eq!((&second[0]["event"], &second[0]["attempt"]), (&first[0]["event"], &json!(2)));
    check_eq!(queue.acknowledge(&second).await?, [200]);

    let out = borough(http, "subscription create later --collection later --immediate", "", 0).await?.out;
    ensure!(!out.contains("notBefore") && out.contains(r#""waiting":1"#), "{out}");
    let out = borough(http, "subscription create later --collection later --not-before at", "", 0).await?.out;
    ensure!(out.contains(r#""notBefore":"at""#), "{out}");

    // Waiting jobs fill the backlog, and cancelling one makes room.
    let path = |n: u8| format!("/v1/crowded/a/{n}");
    http.create_collection("crowded", &json!({"sortKey": true})).await?;
    let crowded = Queue::at(http, "crowded");
    http.put(&crowded.path, &json!({"collection": "crowded", "notBefore": "runAt"})).expect(201).await?;
    for n in 0..4 {
        http.put(&path(n), &json!({"runAt": NEVER, "n": large(n)})).expect(201).await?;
    }
    let problem = http.put(&path(4), &json!({})).refused(ProblemType::ChangesFull).await?;
    ensure!(problem.detail.contains("not due yet"), "{problem:?}");
    http.delete(&path(0)).expect(204).await?;
    http.put(&path(4), &json!({"n": 4})).expect(201).await?;
    check_eq!((numbers(&crowded.take(1).await?), crowded.backlog("waiting").await?), (vec![json!(4)], 3));
    for path in [&crowded.path, &queue.path] {
        http.delete(path).expect(204).await?;
    }
    Ok(())
}

pub async fn unreadable_times(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "vague", json!({})).await?;
    queue.add("old", "soon").await?;
    queue.acknowledge(&queue.take(1).await?).await?;
    http.put(&queue.path, &json!({"collection": "vague", "notBefore": "n"})).expect(200).await?;
    let times = [json!(null), json!("2999-01-01 09:00+01"), json!(32_472_144_000_000_u64)];
    for (id, time) in times.into_iter().enumerate() {
        queue.add(&id.to_string(), time).await?;
    }
    let put = |id: &str, time: Value| json!({"collection": "vague", "id": id, "put": {"n": time}});
    let ops = [put("a", json!(null)), put("b", json!(null)), put("c", json!(null)), put("d", json!(60))];
    for write in [
        http.put("/v1/vague/new", &json!({"n": "2099-03-01 09:00 CET"})),
        http.patch("/v1/vague/1", &json!({"n": "03/01/2031"})),
        http.post("/v1/vague/1:update", &json!({"set": {"n": "2031-02-30T09:00:00Z"}})),
        http.post("/v1:transact", &json!({"ops": ops})),
    ] {
        let problem = write.expect(400).await?.problem(400)?;
        ensure!(problem.detail.contains(r#"subscription "vague" cannot read "n""#), "{problem:?}");
    }
    check_eq!(queue.acknowledge(&queue.take(1).await?).await?, [200]);
    check_eq!(queue.backlog("events").await?, 0);
    // A seek replays the document that is older than the option.
    queue.seek(json!({"time": "oldest"})).await?;
    let operator = Operator::at(http.base());
    let found = operator.finds("1 job of subscription vague").await?;
    operator.follow(&found.fix, "subscription seek", &[]).await?;
    operator.passes("jobs").await?;
    check_eq!(queue.backlog("waiting").await?, 2);
    http.delete(&queue.path).expect(204).await.map(drop)
}

pub async fn unstarted(http: &Http, client: &Client) -> Result<()> {
    let options = json!({"deadLetters": "spared-dead", "maxAttempts": 1, "retryDelay": "1h"});
    let queue = Queue::new(http, "spared", options).await?;
    queue.add("a", 1).await?;
    let ack_id = queue.take(1).await?[0]["ackId"].as_str().context("ackId")?.to_owned();
    ensure!(client.subscription("spared").release_unstarted(&[ack_id]).await?[0].is_ok());
    let again = queue.take(1).await?;
    check_eq!(each(&again, "/attempt"), [json!(1)]);
    queue.extend(&again, "0s").await?;
    queue.wait_at_most("events", 0).await?;
    check_eq!(
        http.get("/v1/spared-dead").expect(200).await?.json()?["items"].as_array().map(Vec::len),
        Some(1)
    );
    Ok(())
}

pub async fn worker(http: &Http, client: &Client) -> Result<()> {
    let queue = Queue::new(http, "patient", json!({"retryDelay": "1h"})).await?;
    queue.add("a", 1).await?;
    let times = &Mutex::new(Vec::new());
    let handler = |job: Job| async move {
        times.lock().await.push(now_ms());
        job.retry_after(Duration::from_millis(300));
        ensure!(job.attempt > 1);
        Ok(())
    };
    let subscription = client.subscription("patient");
    subscription.run_until(1, queue.wait_at_most("events", 0).map(drop), handler).boxed().await?;
    let times = times.lock().await.clone();
    ensure!(matches!(times[..], [first, second] if second >= first + 300), "{times:?}");
    Ok(())
}

pub async fn redrive(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "again", json!({"deadLetters": "again-dead", "maxAttempts": 1})).await?;
    for n in 0..8 {
        queue.add(&n.to_string(), n).await?;
    }
    let fail = async |count: usize| {
        let items = queue.take(count).await?;
        queue.extend(&items, "0s").await?;
        queue.wait_at_most("events", 0).await.map(|()| items)
    };
    let mut failed = fail(8).await?;
    // The letters of "changed" and "huge" are too large to hold their documents.
    queue.add("changed", "x".repeat(DOCUMENT_BYTES_MAX - 20)).await?;
    fail(1).await?;
    queue.add("changed", 0).await?;
    queue.acknowledge(&queue.take(1).await?).await?;
    queue.add("huge", "x".repeat(DOCUMENT_BYTES_MAX - 20)).await?;
    failed.extend(fail(1).await?);
    http.put("/v1/again-dead/0/0000000000000001-other", &json!({})).expect(201).await?;

    let ran = borough(http, "subscription redrive again", "", 1).await?;
    check_eq!(ran.out.trim(), r#"{"queued":9,"skipped":1}"#);
    let repeated = http.post(&format!("{}:redrive", queue.path), &json!({})).expect(200).await?.json()?;
    check_eq!((&repeated["queued"], queue.backlog("events").await?), (&json!(0), 9));
    let mut items = queue.take(9).await?;
    for list in [&mut items, &mut failed] {
        list.sort_by_key(|item| item["event"]["subject"].to_string());
    }
    ensure!(each(&items, "/event") == each(&failed, "/event"), "the events have changed");
    check_eq!(each(&items, "/attempt"), vec![json!(1); 9]);
    check_eq!(queue.acknowledge(&items).await?, [200; 9]);
    let left = http.get("/v1/again-dead").expect(200).await?.json()?;
    check_eq!(left["items"].as_array().map(Vec::len), Some(2));
    Ok(())
}
