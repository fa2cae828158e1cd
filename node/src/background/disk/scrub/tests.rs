//! What a pass reads after an interruption, and how many markers concurrent callers append.

use std::collections::BTreeSet;

use borough_node_storage::store::{Engine, MemoryEngine, Space, SpaceId, StoreError, Verification};
use borough_proto::{GroupId, NodeId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::shard::tests::Alone;

const BYTES_PER_SECOND: usize = 1 << 20;

/// Notes which replicas are verified. Replica 1 takes long enough for the progress to be recorded.
#[derive(Debug)]
struct Noting {
    engine: MemoryEngine,
    verified: Mutex<Vec<u64>>,
    at_second: CancellationToken,
}

impl Engine for Noting {
    fn open_space(&self, id: SpaceId) -> Result<Arc<dyn Space>, StoreError> {
        self.engine.open_space(id)
    }

    fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        self.engine.spaces()
    }

    fn drop_space(&self, id: SpaceId) -> Result<(), StoreError> {
        self.engine.drop_space(id)
    }

    fn disk_bytes(&self) -> Result<u64, StoreError> {
        self.engine.disk_bytes()
    }

    fn verify(&self, ReplicaId(replica): ReplicaId) -> Verification {
        self.verified.lock().push(replica);
        if replica == 2 {
            self.at_second.cancel();
        }
        let seconds = if replica == 1 { RECORD_EVERY.as_secs() as usize + 1 } else { 0 };
        // The pacer waits for the bytes of a step after the next one.
        Box::new([seconds * BYTES_PER_SECOND, 0].into_iter().map(Ok))
    }
}

#[tokio::test(start_paused = true)]
async fn an_interrupted_pass_continues_and_the_next_one_is_whole() {
    let engine = Arc::new(Noting {
        engine: MemoryEngine::new(),
        verified: Mutex::default(),
        at_second: CancellationToken::new(),
    });
    let alone = Alone::on(Arc::clone(&engine) as _, Duration::from_millis(1), |config| {
        config.limits.snapshot_bytes_per_second = BYTES_PER_SECOND as u64;
    })
    .await;
    let node = &alone.node;
    node.open(GroupId(2), ReplicaId(2), Some(NodeId(1)), 1).await.unwrap();
    node.disk.dir.write("scrubbed", b"1").unwrap();
    let after_a_start = || Box::pin(async move { pass(node, &Schedule::load(node)).await });
    let verified = || std::mem::take(&mut *engine.verified.lock());

    assert!(engine.at_second.run_until_cancelled(after_a_start()).await.is_none());
    assert_eq!(verified(), [1, 2]);
    after_a_start().await;
    assert_eq!(verified(), [2]);
    after_a_start().await;
    assert_eq!(verified(), [1, 2]);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_a_marker_but_never_an_earlier_one() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let mark = || Box::pin(async { compare::mark(&alone.shard.group).await.unwrap() });
    let earlier = mark().await;

    let shared = BTreeSet::from_iter(futures::future::join_all((0..100).map(|_| mark())).await);
    // The first caller's marker is under way before the others ask.
    assert!(shared.len() <= 2, "{shared:?}");
    assert!(shared.first() > Some(&earlier), "{shared:?} after {earlier}");
    assert_eq!(shared.last(), Some(&alone.shard.group.state.scrub.marked()));
    alone.end().await;
}
