//! A shard whose only replica is here, and reads at the moment at which documents expire.
//!
//! The clock is paused, and the log gathers what it is given before it writes: that time passes when nobody has anything else
//! to do. So whatever begins before it is over is in the log together.

pub mod hooked;

use std::time::Duration;

use borough_node_storage::identity::DataDir;
use borough_node_storage::store::MemoryEngine;
use borough_node_storage::wal::Driver;
use borough_proto::{GroupId, NodeId, ReplicaId};
use borough_state::tests::{command, merge, planned, put, ttl, unit};
use futures::FutureExt as _;

use super::*;
use crate::base::config::EngineKind;
use crate::node::Node;
use crate::raft::proposal;
use crate::raft::tests::growth::config;
use crate::{Environment, lifecycle};

/// A node that leads a shard alone, and does nothing by itself.
pub struct Alone {
    pub node: Arc<Node>,
    pub shard: Shard,
    _dir: tempfile::TempDir,
}

impl Alone {
    /// With a log that gathers for so long.
    pub async fn start(pause: Duration) -> Self {
        Self::on(Arc::new(MemoryEngine::new()), pause, |_| {}).await
    }

    pub async fn on(
        engine: Arc<dyn borough_node_storage::store::Engine>,
        pause: Duration,
        change: fn(&mut crate::base::config::Config),
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let environment = Environment {
            engine: Some(engine),
            log: Driver::Task(Arc::new(move || pause)),
            ..Environment::default()
        };
        let mut config = config(dir.path(), EngineKind::Sled, &[]);
        change(&mut config);
        let building = lifecycle::tests::build(config, DataDir::open(dir.path()).unwrap(), environment);
        let node = Box::pin(building).await.unwrap();
        node.open(GroupId(1), ReplicaId(1), Some(NodeId(1)), 1).await.unwrap();
        let shard = node.shard(borough_proto::ShardId(0)).unwrap();
        while !shard.group.is_leader() || shard.group.read_index().await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Self { node, shard, _dir: dir }
    }

    /// Applies operations stamped `stamp_ms`, each in a unit of its own.
    pub async fn write(&self, stamp_ms: u64, ops: Vec<wire::Op>) {
        let units = ops.into_iter().map(|op| unit(vec![op])).collect();
        self.shard.group.propose(proposal(&command(stamp_ms, units))).await.unwrap();
    }

    pub async fn end(self) {
        self.node.stop.cancel();
        self.node.groups.shutdown().await;
        self.node.disk.wal.close();
    }
}

/// Two documents that expire at 1050, of which the first is being renewed by a write stamped before that moment.
async fn renewing(alone: &Alone) -> impl Future<Output = ()> {
    alone.write(1_000, vec![ttl(put("renewed", "{}"), 50), ttl(put("gone", "{}"), 50)]).await;
    alone.write(1_049, vec![ttl(merge("renewed", "{}"), 100)])
}

const AFTER_THE_DEADLINE: u64 = 1_060;

#[tokio::test(start_paused = true)]
async fn a_read_finds_a_document_whose_renewal_was_on_its_way_at_its_deadline() {
    let alone = Alone::start(Duration::from_secs(1)).await;
    let renewal = renewing(&alone).await;
    let key = |id: &str| wire::DocumentKey { collection: 1, id: id.to_owned(), sort: None };
    let keys = [key("renewed"), key("gone")];
    let now = alone.shard.read_now(&keys, AFTER_THE_DEADLINE, usize::MAX);
    assert!(matches!(now, Ok(ReadNow::Waits)), "the shard's time has not come to it");
    let reading = alone.shard.read(&keys, AFTER_THE_DEADLINE, Wait::ForOutcomes(Clock::Leader), usize::MAX);
    let ((), read) = tokio::join!(renewal, reading);
    let found: Vec<_> = read.unwrap().0.iter().map(|item| item.document.is_some()).collect();
    assert_eq!(found, [true, false]);
    let now = alone.shard.read_now(&keys, AFTER_THE_DEADLINE, usize::MAX);
    assert!(matches!(now, Ok(ReadNow::Done(..))), "now it has");
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_listing_has_a_document_whose_renewal_was_on_its_way_at_its_deadline() {
    let alone = Alone::start(Duration::from_secs(1)).await;
    let renewal = renewing(&alone).await;
    let scan = wire::Scan { collection: 1, ..Default::default() };
    let scanning = alone.shard.scan(scan, AFTER_THE_DEADLINE, Wait::ForOutcomes(Clock::Leader));
    let ((), scanned) = tokio::join!(renewal, scanning);
    let found: Vec<_> = scanned.unwrap().0.into_iter().map(|item| item.id).collect();
    assert_eq!(found, ["renewed"]);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn partitions_are_measured_on_few_threads_and_never_wait_for_queries() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let item = |id: &str, sort: usize, bytes: usize| wire::Op {
        sort: Some(sort.to_string()),
        ..put(id, &format!(r#"{{"text":"{}"}}"#, "x".repeat(bytes)))
    };
    let items = (0..8).flat_map(|sort| [item("large", sort, 500_000), item("small", sort, 100)]);
    alone.write(1_000, items.collect()).await;
    let size = async |id: &str| {
        let partition = Some(id.to_owned());
        let scan =
            wire::IndexScan { collection: 1, size: true, count: true, partition, ..Default::default() };
        let measuring = alone.shard.index_scan(&scan, 1_000, Wait::ForOutcomes(Clock::Leader), None);
        tokio::time::timeout(Duration::from_secs(1), measuring).await.ok().map(|done| done.unwrap().0.count)
    };
    let (pages, scans) = (&alone.node.admission.scans.pages, &alone.node.admission.scans);
    let first_turns: Vec<_> = std::iter::from_fn(|| pages.try_acquire().ok()).collect();
    assert_eq!(size("small").await, None);
    drop(first_turns);
    let turns: Vec<_> = std::iter::from_fn(|| scans.counting_turn().now_or_never()).collect();
    assert_eq!(size("small").await.map(|bytes| bytes / 800), Some(1));
    assert_eq!(size("large").await, None);
    drop(turns);
    let _queries: Vec<_> = std::iter::from_fn(|| scans.turn().now_or_never()).collect();
    assert_eq!(size("large").await.map(|bytes| bytes / 500_000), Some(8));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_read_that_began_before_a_time_repair_does_not_undo_it() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    alone.write(1_000, vec![ttl(put("live", "{}"), 50)]).await;
    let keys = [wire::DocumentKey { collection: 1, id: "live".to_owned(), sort: None }];
    let wrong_ms = crate::base::clock::now_ms() + 3_600_000;
    let read = alone.shard.read(&keys, wrong_ms, Wait::ForOutcomes(Clock::Leader), usize::MAX).await;
    assert!(matches!(read, Err(ShardReadError::Time(_))));
    assert!(alone.shard.machine.header().time_ms < wrong_ms);
    alone.end().await;
}

/// The node's map has not heard of the deletion.
#[tokio::test(start_paused = true)]
async fn a_closed_collection_is_neither_read_nor_written() {
    use crate::transactions::{Host as _, Leader};
    let alone = Alone::start(Duration::from_millis(1)).await;
    let (shard, leader) = (&alone.shard, Leader::new(&alone.node, alone.shard.clone()).unwrap());
    let keys = [wire::DocumentKey { collection: 1, id: "a".to_owned(), sort: None }];
    let served = async || {
        let count = wire::IndexScan { collection: 1, ..Default::default() };
        let mut write = command(0, vec![unit(vec![put("a", "{}")])]);
        let written = leader.propose(&mut write, crate::transactions::background_deadline()).await;
        assert!(written.as_ref().err().is_none_or(|fault| fault.outcome() == wire::Outcome::NotApplied));
        [
            written.is_ok(),
            shard.read(&keys, 0, Wait::ForOutcomes(Clock::Leader), usize::MAX).await.is_ok(),
            !matches!(shard.read_now(&keys, 0, usize::MAX), Ok(ReadNow::Waits)),
            shard
                .scan(wire::Scan { collection: 1, ..Default::default() }, 0, Wait::ForOutcomes(Clock::Leader))
                .await
                .is_ok(),
            shard.index_scan(&count, 0, Wait::ForOutcomes(Clock::Leader), None).await.is_ok(),
        ]
    };
    assert_eq!(served().await, [true; 5]);
    shard.group.propose(proposal(&borough_state::tests::close(1, 2))).await.unwrap();
    assert_eq!(served().await, [false; 5]);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn while_the_engine_is_slow_only_a_query_that_needs_it_moves_to_another_thread() {
    use futures::FutureExt as _;
    let alone = Alone::start(Duration::from_millis(1)).await;
    alone.write(0, vec![put("a", "{}"), put("b", "{}")]).await;
    let (shard, loads) = (&alone.shard, &alone.shard.machine.cache.loads);
    while !loads.is_slow() {
        loads.inline(|| tokio::time::advance(Duration::from_millis(1)).now_or_never());
    }
    // From here on, work for another thread becomes a task, which cannot end before this test yields.
    crate::base::blocking::run_inline_on_this_thread();
    let selector = |choices| {
        let scan = wire::IndexScan { collection: 1, limit: 10, ..Default::default() };
        let select = wire::Select { choices, rows_max: 100, bytes_max: 1 << 20, ..Default::default() };
        Arc::new(borough_state::index::Selector::new(scan, select).unwrap())
    };
    let (no_range, listing) = (selector(vec![wire::Choice::default()]), selector(Vec::new()));
    assert!(shard.select_with(&no_range, 0, Wait::Never, None, &[]).now_or_never().unwrap().is_ok());
    assert!(shard.select_with(&listing, 0, Wait::Never, None, &[]).now_or_never().is_none());
    assert_eq!(shard.select_with(&listing, 0, Wait::Never, None, &[]).await.unwrap().0.items.len(), 2);
    alone.end().await;
}

/// Otherwise a size could read its stored total before a sweep, and the expired documents after it.
#[test]
fn a_batch_waits_for_readers_also_in_a_shard_without_indexes() {
    use borough_node_storage::store::{Engine as _, SpaceId, VersionedSpace};

    use crate::raft::Machine as _;
    let id = SpaceId { replica: ReplicaId(1), generation: 0 };
    let space = VersionedSpace::new(MemoryEngine::new().open_space(id).unwrap());
    let machine = ShardMachine::new(id.replica, Arc::new(crate::base::cache::Cache::new(1 << 20)));
    let position = (Bytes::from_static(b"a"), Bytes::new());
    std::thread::scope(|scope| {
        let _reading = machine.rows.read();
        let applying = scope.spawn(|| machine.apply(&space, &[], position).is_ok());
        // A waiting writer keeps new readers out.
        while machine.rows.try_read().is_some() {
            assert!(!applying.is_finished());
            std::thread::yield_now();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn small_entries_that_name_a_large_document_are_not_batched() {
    use crate::raft::Machine as _;
    use prost::Message as _;

    let alone = Alone::start(Duration::from_secs(1)).await;
    let large = format!(r#"{{"text":"{}"}}"#, "x".repeat(600_000));
    alone.write(1, vec![put("large", &large), put("small", "{}")]).await;
    let patch = |id: &str, number: u64| merge(id, &format!(r#"{{"n":{number}}}"#));
    // They reach the log together, and each gets its reply.
    futures::future::join_all((0..4).map(|number| alone.write(2, vec![patch("large", number)]))).await;
    let (storage, mut index) = (alone.shard.group.state.space(), alone.shard.group.state.applied());
    for (id, expected) in [("small", 4), ("large", 1)] {
        let entry = |number| command(3, vec![unit(vec![patch(id, number)])]).encode_to_vec().into();
        let commands: Vec<(u64, bytes::Bytes)> =
            (1..=4).map(|number| (index + number, entry(number))).collect();
        let mut position = |applied: usize| {
            assert_eq!(applied, expected);
            (bytes::Bytes::from_static(b"r/test"), bytes::Bytes::new())
        };
        let replies =
            alone.shard.machine.apply_some(&storage.space, &commands, None, &mut position).unwrap().unwrap();
        assert_eq!(replies.len(), expected);
        index += 4;
    }
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn the_target_of_a_split_keeps_its_log_for_a_follower_that_is_away() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let grows_fast = || crate::raft::Machine::log_grows_fast(&*alone.shard.machine);
    assert!(!grows_fast());
    let task = wire::ReshardTask { id: 1, task: Some(wire::reshard_task::Task::Create(Default::default())) };
    let create = wire::Command { reshard_task: Some(Box::new(task)), ..Default::default() };
    alone.shard.group.propose(proposal(&create)).await.unwrap();
    assert!(grows_fast());
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_large_entry_waits_for_the_nodes_memory_and_is_then_applied_once() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let large = format!(r#"{{"n":0,"text":"{}"}}"#, "x".repeat(600_000));
    let ids = || (0..8).map(|number| number.to_string());
    alone.write(1, ids().map(|id| put(&id, &large)).collect()).await;
    let (memory, applied) = (&alone.node.admission.apply_memory, || alone.shard.group.state.applied());
    // With nothing left it does not start. With 8 MiB it is discarded halfway.
    for (round, spare_rooms) in [(1, 0), (2, 4)] {
        let overflow = memory.room(None);
        assert!(overflow.fits(usize::MAX));
        let rooms = std::iter::repeat_with(|| memory.room(None)).take_while(|room| room.fits(1 << 20));
        let mut others: Vec<_> = rooms.collect();
        others.truncate(others.len().saturating_sub(spare_rooms));
        alone.write(2, vec![put("small", "{}")]).await;

        let add = |id: String| planned(&id, serde_json::json!({"update": {"add": {"n": 1}}}));
        let (before, mut writing) = (applied(), Box::pin(alone.write(2, ids().map(add).collect())));
        assert!(tokio::time::timeout(Duration::from_secs(10), &mut writing).await.is_err());
        assert_eq!(applied(), before);
        drop(overflow);
        writing.await;
        for id in ids() {
            let key = wire::DocumentKey { collection: 1, id, sort: None };
            let stored =
                borough_state::read(&alone.shard.group.state.space().space, &key, 0).unwrap().unwrap();
            assert_eq!(serde_json::from_slice::<serde_json::Value>(&stored.body).unwrap()["n"], round);
        }
    }
    assert_eq!(alone.shard.machine.header().documents, 9);
    alone.end().await;
}
