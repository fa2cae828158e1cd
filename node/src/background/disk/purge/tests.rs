//! Both stages on a shard whose only replica is here.

use borough_proto::wire::reshard_task::Task;
use borough_state::SweepLimits;
use borough_state::tests::{put, ttl};

use super::*;
use crate::raft::proposal;
use crate::shard::sweep::sweep;
use crate::shard::tests::Alone;

/// A map in which collection 1 exists, or was deleted.
fn map(has_collection: bool) -> Arc<ClusterMap> {
    let info = wire::CollectionInfo { id: 1, name: "a".to_owned(), ..Default::default() };
    let collections = Vec::from_iter(has_collection.then_some(info));
    let map = wire::ClusterMap { collections, next_collection: 2, ..Default::default() };
    Arc::new(ClusterMap::try_from(map).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_shard_settles_once_what_had_expired_or_was_deleted_is_swept() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    alone.write(1000, vec![ttl(put("expires", "{}"), 50), put("stays", "{}")]).await;
    assert_eq!(StageWork::default().settle_led_shards(&alone.node, &map(true), 1049).await, Ok(()));
    for (map, waits) in [(map(true), "shard 0: expired"), (map(false), "shard 0: a deleted collection")] {
        let mut work = StageWork::default();
        let why = work.settle_led_shards(&alone.node, &map, 1050).await.unwrap_err();
        assert!(why.starts_with(waits) && work.report.settled.is_empty(), "{why}");
        let limits = SweepLimits::new(1 << 20);
        sweep(vec![alone.shard.clone()], &map, limits, None, |_| limits.keys(None)).await;
        assert_eq!(work.settle_led_shards(&alone.node, &map, 1050).await, Ok(()));
        assert_eq!(work.report.settled, [0]);
    }
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_shard_settles_only_after_the_running_step_of_an_index_build() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (map, mut work) = (map(true), StageWork::default());
    let step = alone.shard.machine.index_steps.read().await;
    assert!(
        timeout_at(Instant::now() + PAUSE.max, work.settle_led_shards(&alone.node, &map, 0)).await.is_err()
    );
    drop(step);
    assert_eq!(work.settle_led_shards(&alone.node, &map, 0).await, Ok(()));
    assert_eq!(work.report.settled, [0]);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_log_is_purged_through_its_barrier_but_not_during_a_transfer() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (group, map, mut work) = (Arc::clone(&alone.shard.group), map(true), StageWork::default());
    alone.write(1, vec![put("before", "{}")]).await;
    let (barrier, hold) = (group.state.applied(), group.state.hold_log(0, ReplicaId(2)));
    assert_eq!(work.purge_log(&alone.node, &map, &group).await.unwrap_err(), "a snapshot is being sent");
    alone.write(1, vec![put("after", "{}")]).await;
    group.state.release_log(hold, false);
    while work.purge_log(&alone.node, &map, &group).await.is_err() {
        sleep(POLL).await;
    }
    assert_eq!(group.state.log().state().purged.map(|(_, index)| index), Some(barrier));
    assert!(group.state.flushed_index() >= barrier);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_source_of_a_split_is_cleaned_only_without_its_journal() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (group, map, mut work) = (Arc::clone(&alone.shard.group), map(true), StageWork::default());
    let entry = |task| {
        let reshard_task = Some(Box::new(wire::ReshardTask { id: 1, task: Some(task) }));
        proposal(&wire::Command { reshard_task, ..Default::default() })
    };
    group.propose(entry(Task::Begin(u64::MAX))).await.unwrap();
    alone.write(1, vec![put("journaled", "{}")]).await;
    let why = work.purge_log(&alone.node, &map, &group).await.unwrap_err();
    assert_eq!(why, "a split or merge is copying it");
    let (aborted, _) = group.propose(entry(Task::Abort(true))).await.unwrap();
    while work.purge_log(&alone.node, &map, &group).await.is_err() {
        sleep(POLL).await;
    }
    assert!(work.replicas[&group.replica].barrier() >= aborted);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_target_of_a_split_is_cleaned_only_without_the_released_values_of_its_source() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (group, map, mut work) = (Arc::clone(&alone.shard.group), map(true), StageWork::default());
    let released = wire::StoredRecord { key: "gclaim".into(), value: Some("".into()) };
    let page = wire::CopyPage { records: vec![released], ..Default::default() };
    for task in [Task::Create(Default::default()), Task::Copy(page), Task::Finish(Default::default())] {
        let reshard_task = Some(Box::new(wire::ReshardTask { id: 1, task: Some(task) }));
        group.propose(proposal(&wire::Command { reshard_task, ..Default::default() })).await.unwrap();
    }
    let why = work.purge_log(&alone.node, &map, &group).await.unwrap_err();
    assert!(why.starts_with("released unique values"), "{why}");
    let cleaned = wire::ClaimsCleaned { claims: vec!["claim".into()], checked_at: u64::MAX };
    let task = wire::IndexTask { task: Some(wire::index_task::Task::ClaimsCleaned(cleaned)) };
    let command = wire::Command { index_task: Some(Box::new(task)), ..Default::default() };
    let (cleaned_at, _) = group.propose(proposal(&command)).await.unwrap();
    while work.purge_log(&alone.node, &map, &group).await.is_err() {
        sleep(POLL).await;
    }
    assert!(work.replicas[&group.replica].barrier() >= cleaned_at);
    alone.end().await;
}
