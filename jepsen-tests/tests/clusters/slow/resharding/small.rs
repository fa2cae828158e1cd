//! A cluster that starts with one shard, and gets more when a node joins.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{env, shards};
use crate::events::subscriptions::Queue;
use crate::events::watch::{drain, record};

const EVENTS: u64 = 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_shard_has_the_room_of_eight_and_its_splits_drop_nothing() -> Result<()> {
    let env = env(&[
        ("BOROUGH_PLACEMENT__SETTLE", "200ms"),
        ("BOROUGH_LIMITS__CHANGES_BYTES_MAX", "65536"),
        ("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", "131072"),
    ]);
    let options = Options { nodes: 1, replicas: 1, shards: 1, start_small: true, env, ..Options::default() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    let http = &cluster.http();
    let queue = Queue::new(http, "jobs", json!({"whenFull": "drop"})).await?;
    let token = &record(http, "jobs").await?;
    // One id gets almost 300 kB of records and of backlog. The only shard has room for 512 KiB of each, but half
    // of the hashes for only 256 KiB.
    for n in 0..EVENTS {
        queue.add("a", n.to_string().repeat(15_000)).await?;
    }
    let has_all = || async {
        check_eq!(queue.backlog("events").await?, EVENTS);
        check_eq!(drain(http, "/v1/jobs:watch?", token).await?.0.len() as u64, EVENTS);
        anyhow::Ok(())
    };
    until(HEAL_LIMIT, "all events in one shard", has_all).await?;

    cluster.nodes[0].kill()?;
    cluster.nodes[0].launch().await?;
    until(HEAL_LIMIT, "the status after a restart", || async {
        let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
        check_eq!(status["startedSmall"], true);
        check_eq!(shards(http).await?, [0]);
        Ok(())
    })
    .await?;

    cluster.add_node().await?;
    until(HEAL_LIMIT, "a shard for each node", || async {
        let shards = shards(http).await?;
        ensure!(shards.len() == 2, "{shards:?}");
        Ok(())
    })
    .await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    until(HEAL_LIMIT, "all events after the splits", has_all).await
}
