//! Unused definitions cause no work, and no work is missed for that.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use borough_node_storage::store::Batch;
use borough_proto::cluster::format;
use borough_state::document_key;
use borough_state::tests::put;
use bytes::Bytes;
use prost::Message as _;

use super::*;
use crate::background::subscriptions;
use crate::shard::tests::Alone;
use crate::shard::tests::hooked::{self, Call};

const INDEXES: u32 = 40;
const MINUTE: Duration = Duration::from_secs(60);

/// Collection 2 has a subscription, and these indexes. Those with even ids are unique.
fn map(epoch: u64, indexes: std::ops::Range<u32>) -> Arc<ClusterMap> {
    let collection = |id| wire::CollectionInfo { id, name: format!("c{id}"), ..Default::default() };
    let index = |id: u32| wire::IndexInfo {
        id,
        collection: 2,
        fields: vec![wire::IndexField { path: format!("f{id}"), ..Default::default() }],
        unique: id.is_multiple_of(2),
        state: wire::IndexState::Ready.into(),
        ..Default::default()
    };
    let map = wire::ClusterMap {
        epoch,
        format: format::CURRENT,
        shards: vec![wire::ShardInfo { last: u64::MAX, ..Default::default() }],
        collections: (1..=2).map(collection).collect(),
        indexes: indexes.map(index).collect(),
        subscriptions: vec![wire::SubscriptionInfo {
            id: 1,
            revision: 1,
            collection: 2,
            ..Default::default()
        }],
        next_collection: INDEXES,
        ..Default::default()
    };
    Arc::new(ClusterMap::try_from(map).unwrap())
}

/// Lists values of these indexes as released, as a split or a restore does, without a write to the collection.
fn release(alone: &Alone, values: &[(u32, &str)]) {
    let change = |&(index, value): &(u32, &str)| {
        let key = [b"g", &document_key(index, value, None)[..]].concat();
        (Bytes::from(key), Some(Bytes::from(1_u64.encode_to_vec())))
    };
    let changes = values.iter().map(change).collect();
    alone.shard.group.state.space().space.apply(Batch { changes }).unwrap();
}

/// Runs the tasks of indexes and subscriptions until `test` ends.
async fn beside_tasks(node: &Arc<Node>, test: impl Future<Output = ()>) {
    tokio::select! {
        () = Box::pin(run(Arc::clone(node))) => unreachable!(),
        () = Box::pin(subscriptions::run(Arc::clone(node))) => unreachable!(),
        () = test => {}
    }
}

/// Waits until the shard has `count` indexes, and nothing is left to do.
async fn settle(alone: &Alone, count: usize) {
    let (machine, map) = (&alone.shard.machine, alone.node.map.get());
    let is_settled = || {
        let work = machine.index_work(&map);
        work.missing.is_empty() && work.unfinished.is_empty() && machine.active_subscriptions(&map).is_empty()
    };
    let waiting = async {
        while !is_settled() {
            sleep(POLL).await;
        }
    };
    tokio::time::timeout(MINUTE * 10, waiting).await.unwrap();
    assert_eq!(machine.indexes.load().all().filter(|index| index.built).count(), count);
    assert!(machine.queues.borrow().get(1).is_some());
    sleep(MAINTAIN_EVERY * 2).await;
}

#[tokio::test(start_paused = true)]
async fn unused_definitions_cause_no_scans() {
    let scans = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&scans);
    let engine = hooked::engine(move |call| {
        if matches!(call, Call::Scan) {
            counted.fetch_add(1, Relaxed);
        }
        Ok(())
    });
    let alone = Alone::on(engine, Duration::from_millis(1), |_| {}).await;
    let (node, machine) = (&alone.node, &alone.shard.machine);
    // After one slow scan, an empty list would be remembered as a gap, and later scans would not reach the engine.
    release(&alone, &[(u32::MAX, "a")]);
    let test = async {
        assert!(node.map.offer(map(1, 10..INDEXES)));
        settle(&alone, 30).await;
        let work = machine.index_work(&node.map.get());
        scans.store(0, Relaxed);
        sleep(MINUTE).await;
        assert_eq!(scans.load(Relaxed), 0);
        assert!(
            Arc::ptr_eq(&work, &machine.index_work(&node.map.get())),
            "the definitions were walked again"
        );

        // Only the map tells of these two deletions and this new index.
        assert!(node.map.offer(map(2, 9..INDEXES - 2)));
        settle(&alone, 29).await;
    };
    beside_tasks(node, Box::pin(test)).await;

    let mut cleaned = HashSet::new();
    for (writes, expected) in [(false, 1), (false, 0), (true, 1), (false, 0)] {
        if writes {
            alone.write(1, vec![put("a", "{}")]).await;
        }
        scans.store(0, Relaxed);
        assert!(to_clean(node, &mut cleaned).await.is_empty());
        assert_eq!(scans.load(Relaxed), expected, "one scan serves all unique indexes");
    }
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn released_claims_are_found_until_they_are_cleaned() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let node = &alone.node;
    assert!(node.map.offer(map(1, 10..20)));
    beside_tasks(node, Box::pin(settle(&alone, 10))).await;
    let mut cleaned = HashSet::new();
    assert!(to_clean(node, &mut cleaned).await.is_empty());

    // Index 8 was deleted.
    release(&alone, &[(8, "a"), (10, "a"), (10, "b"), (18, "a")]);
    alone.write(1, vec![put("a", "{}")]).await;
    for restarts in [false, false, true] {
        if restarts {
            cleaned.clear();
        }
        let ids: Vec<u32> = to_clean(node, &mut cleaned).await.into_iter().map(|(_, id)| id).collect();
        assert_eq!(ids, [10, 18]);
    }
    alone.end().await;
}
