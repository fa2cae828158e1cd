//! Leases when a node's clock was wrong.

#![cfg(target_os = "linux")]

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self};
use serde_json::json;

use super::Queue;

#[tokio::test]
async fn a_lease_ends_after_a_leader_whose_clock_was_an_hour_ahead() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let mut cluster =
        Cluster::start(Options { nodes: 1, shards: 1, replicas: 1, preload, ..Options::steady() }).await?;
    let http = cluster.http();
    let queue = Queue::new(&http, "jobs", json!({})).await?;
    for offset_ns in [3_600_000_000_000, 0] {
        let node = &mut cluster.nodes[0];
        node.kill()?;
        node.shim()?.set(Word::WallOffsetNs, offset_ns)?;
        node.launch().await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
        queue.add("a", 1).await?;
    }
    check_eq!(queue.extend(&queue.take(1).await?, "300ms").await?, [200]);
    check_eq!(queue.take(1).await?[0]["attempt"], 2);
    Ok(())
}
