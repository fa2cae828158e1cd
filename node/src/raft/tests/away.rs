//! A node stays down and no other can replace it. Its replicas remain members and later need snapshots.

use std::path::Path;

use borough_net::exchange::channel::{ChannelSettings, cluster_client};
use borough_proto::NodeId;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::growth::{Caller, Running, boxed, config, until};
use super::*;

const BODY_BYTES: usize = 32 << 10;
/// Documents per round, a few MiB in total.
const ROUND: u64 = 128;
const ROUNDS: u64 = 8;
/// The size limit of a log that is being purged, including its spare files.
const LOG_BYTES_MAX: u64 = 12 << 20;

fn log_bytes(data: &Path) -> u64 {
    let files = std::fs::read_dir(data.join("log")).unwrap();
    // One may be removed meanwhile.
    files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
}

/// Without purging, the other nodes' logs would grow until their disks are full.
#[test]
fn logs_are_purged_while_a_node_is_down_and_it_catches_up_afterwards() {
    runtime().block_on(boxed(write_without_the_third()));
}

async fn write_without_the_third() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let first = Running::start(&tasks, config(dirs[0].path(), EngineKind::Sled, &[]));
    let seeds = [first.address().await];
    let mut cluster = cluster_client(ChannelSettings::default().lazy(&seeds[0]).unwrap());
    cluster.init(wire::InitRequest { shards: 1, replicas: 3, ..Default::default() }).await.unwrap();
    let others = [1, 2].map(|place| config(dirs[place].path(), EngineKind::Sled, &seeds));
    let [second, third] = others.clone().map(|config| Running::start(&tasks, config));
    let caller = Caller::new(seeds[0].clone(), 1, &tasks, &stop);
    caller.voters(3).await;
    let (mut expected, _) = caller.load("all", ROUND, BODY_BYTES).await;

    third.stop().await;
    let mut last = 0;
    for round in 0..ROUNDS {
        let (written, index) = caller.load(&format!("two{round}-"), ROUND, BODY_BYTES).await;
        expected.extend(written);
        last = index;
    }
    until("the logs are let go", async || dirs[..2].iter().all(|dir| log_bytes(dir.path()) < LOG_BYTES_MAX))
        .await;

    let [_, third] = others;
    let third = Running::start(&tasks, third);
    assert!(caller.documents_on(NodeId(3), last).await == expected, "node 3 holds other documents");
    stop.cancel();
    for node in [third, second, first] {
        node.stop().await;
    }
}
