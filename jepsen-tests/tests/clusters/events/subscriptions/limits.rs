//! Full backlogs, busy shards and unavailable shards.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{HELD_BYTES_MAX, Queue, numbers};
use crate::commands::transfer::borough;
use crate::slow::remedies::Operator;

/// Four of these fill a backlog.
pub fn large(n: u8) -> String {
    n.to_string().repeat(HELD_BYTES_MAX as usize / 7)
}

pub async fn drops(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let queue = Queue::new(http, "abandoned", json!({"whenFull": "drop"})).await?;
    let operator = Operator::at(http.base());
    let found = operator.finds("subscription abandoned drops its oldest jobs").await?;
    for n in 0..5 {
        queue.add("a", large(n)).await?;
    }
    queue.wait_at_most("bytes", HELD_BYTES_MAX / 2).await?;
    let problem = queue.call("pull", json!({"wait": "20s"})).refused(ProblemType::PositionExpired).await?;
    ensure!(
        problem.detail.starts_with("2 events are missing") && problem.detail.contains(":seek"),
        "{problem:?}"
    );
    check_eq!(metric(cluster, "borough_subscription_missing_events").await?, 2.0);
    check_eq!(queue.seek(json!({})).await?, 3);
    ensure!(numbers(&queue.take(3).await?) == [2, 3, 4].map(large), "the newest events are not intact");
    let before = metric(cluster, "borough_subscription_backlog_events").await?;
    queue.seek(json!({"time": "now"})).await?;
    check_eq!(metric(cluster, "borough_subscription_backlog_events").await?, before - 3.0);
    operator.follow(&found.fix, "subscription create", &[("COLLECTION", "abandoned")]).await?;
    operator.passes("jobs").await
}

pub async fn metric(cluster: &Cluster, name: &str) -> Result<f64> {
    let mut sum = 0.0;
    for node in &cluster.nodes {
        sum += node.metric(name).await?.context("no such metric")?;
    }
    Ok(sum)
}

pub async fn refuses(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "full", json!({})).await?;
    let neighbour = Queue::new(http, "neighbour", json!({})).await?;
    let operator = Operator::at(http.base());
    for n in 0..4 {
        queue.add("a", large(n)).await?;
        if n == 1 {
            operator.finds("the backlog of subscription full is 5").await?;
        }
    }
    let problem = http.put("/v1/full/a", &json!({})).refused(ProblemType::ChangesFull).await?;
    ensure!(problem.detail.contains("`borough subscription delete full`"), "{problem:?}");
    // Whether the full shard coordinates or participates, nothing is applied.
    let mut ops: Vec<_> =
        ["a", "b", "c", "d", "e", "f"].map(|id| json!({"collection": "full", "id": id, "put": {}})).into();
    for _ in 0..ops.len() {
        http.post("/v1:transact", &json!({"ops": ops})).refused(ProblemType::ChangesFull).await?;
        ops.rotate_left(1);
    }
    for _ in 0..2 {
        check_eq!(mixed_batch(http).await?, [204, 503, 503].map(Some));
    }
    neighbour.add("a", 1).await?;
    check_eq!(queue.backlog("events").await?, 5);
    let items = queue.take(4).await?;
    ensure!(numbers(&items) == [0, 1, 2, 3].map(large), "events were lost");
    queue.acknowledge(&items).await?;
    queue.add("a", 1).await?;
    // The first deletion is not repeated, so the put finds a document to replace.
    check_eq!(mixed_batch(http).await?, [204, 200, 204].map(Some));
    Ok(())
}

/// The statuses of a deletion, a put and a deletion of one document, always under the same idempotency key.
async fn mixed_batch(http: &Http) -> Result<Vec<Option<u64>>> {
    let delete = json!({"delete": {"id": "a"}});
    let writes = json!({"writes": [delete, {"put": {"id": "a", "document": {"n": 9}}}, delete]});
    let call = http.post("/v1/full:batchWrite", &writes).header("idempotency-key", "mixed");
    let answer = call.expect(200).await?.json()?;
    let items = answer.get("items").and_then(serde_json::Value::as_array).context("items")?;
    Ok(items.iter().map(|item| item.get("status").and_then(serde_json::Value::as_u64)).collect())
}

pub async fn removals(http: &Http) -> Result<()> {
    let queue = Queue::at(http, "stuck");
    let file = "[collections.owners]\nsortKey = true\n[collections.stuck]\nsortKey = true\n\
                references.owner = { field = 'owner', to = 'owners', onDelete = 'unset' }\n\
                [subscriptions.stuck]\ncollection = 'stuck'";
    borough(http, "apply -", file, 0).await?;
    http.put("/v1/owners/a/ada", &json!({})).expect(201).await?;
    http.put("/v1/stuck/a/owned", &json!({"owner": "ada"})).expect(201).await?;
    for n in 0..3 {
        http.put(&format!("/v1/stuck/a/{n}"), &json!({"n": large(n)})).expect(201).await?;
    }
    http.put("/v1/stuck/a/brief?ttl=0.5s", &json!({"n": large(3)})).expect(201).await?;
    http.put("/v1/stuck/a/more", &json!({})).refused(ProblemType::ChangesFull).await?;
    http.delete("/v1/owners/a/ada").expect(204).await?;
    http.delete("/v1/stuck/a/0").expect(204).await?;
    until(HEAL_LIMIT, "the events of five writes, an unset, a deletion and an expiry", || async {
        check_eq!(queue.backlog("events").await?, 8);
        Ok(())
    })
    .await?;
    let operator = Operator::at(http.base());
    let found = operator.finds("the backlog of subscription stuck is full").await?;
    http.post("/v1/stuck/a:deleteAll", &json!({"erase": true})).expect(200).await?;
    http.get("/v1/stuck/a/1").expect(404).await?;
    operator.follow(&found.fix, "subscription delete", &[]).await?;
    operator.passes("jobs").await
}

pub async fn shards(cluster: &mut Cluster) -> Result<()> {
    let status = cluster.wait_even(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    let http = &cluster.http();
    let queue = Queue::new(http, "spread", json!({})).await?;
    for (shard, ids) in cluster.ids_by_shard("job", 1).await? {
        queue.add(&ids[0], shard).await?;
    }
    // Every shard always has an event, because each is given back.
    let (mut served, mut pulls) = (BTreeSet::new(), 0..200);
    while served.len() < status.shards.len() {
        pulls.next().context("a shard is starved")?;
        let items = queue.take(1).await?;
        served.extend(numbers(&items)[0].as_u64());
        queue.extend(&items, "0s").await?;
    }
    let meta = cluster.meta_leader().await?;
    let stopped =
        status.shards.iter().filter_map(|shard| shard.leader).find(|&node| node != meta).context("node")?;
    let down = status.shards.iter().filter(|shard| shard.leader == Some(stopped)).count();
    cluster.node_mut(stopped)?.kill()?;
    check_eq!(queue.acknowledge(&queue.take(4 - down).await?).await?, vec![200; 4 - down]);
    check_eq!(queue.items("pull", json!({})).await?.len(), 0);
    // Repeated, because a shard that misses the deadline rightly counts as unavailable too.
    until(HEAL_LIMIT, "only the stopped node's shards to be unavailable", || async {
        let shown = http.get(&queue.path).header("borough-timeout-ms", "2000").expect(200).await?.json()?;
        check_eq!(shown["backlog"]["unavailableShards"], down);
        Ok(())
    })
    .await?;
    cluster.node_mut(stopped)?.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    check_eq!(queue.acknowledge(&queue.take(down).await?).await?, vec![200; down]);
    Ok(())
}
