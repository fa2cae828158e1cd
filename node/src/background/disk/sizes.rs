//! Measures the part of each replica that its header does not count, such as index rows and backlogs.
//!
//! Counters in the replicated state would cost writes a read, and need a new data format (I5). A replica is
//! measured again only after it has changed, and all of this takes about a hundredth of one thread's time.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::{ReplicaId, ShardId};
use borough_state::documents::size::Uncounted;
use tokio::time::{Instant, sleep};

use crate::base::pause::Pause;
use crate::node::Node;
use crate::shard::Shard;

/// The pause after a round of measurements.
const PAUSE: Pause = Pause { times: 50, min: Duration::from_secs(1), max: Duration::from_secs(3600) };

pub(crate) async fn run(node: Arc<Node>) {
    let rounds = async {
        let mut measured_at = HashMap::new();
        loop {
            let started = Instant::now();
            if node.membership.ready.load(Ordering::Relaxed) {
                measure_changed(&node, &mut measured_at).await;
            }
            sleep(PAUSE.after(started.elapsed())).await;
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// `measured_at` has the applied index at which each replica was last measured.
async fn measure_changed(node: &Node, measured_at: &mut HashMap<ReplicaId, u64>) {
    measured_at.retain(|&replica, _| node.groups.replica(replica).is_some());
    let mut ids: Vec<ShardId> = node.shards.load().keys().copied().collect();
    ids.sort_unstable();
    for id in ids {
        let Some(shard) = node.shard(id) else { continue };
        let applied = shard.group.state.applied();
        if measured_at.insert(shard.group.replica, applied) != Some(applied)
            && let Some(bytes) = measure(&shard).await
        {
            shard.machine.uncounted_bytes.store(bytes, Ordering::Relaxed);
        }
    }
}

/// The uncounted bytes, or `None` after an error. The space itself reports damage, and other errors are normal while a replica is removed.
async fn measure(shard: &Shard) -> Option<u64> {
    let mut sum = Uncounted::default();
    loop {
        let (started, storage) = (Instant::now(), shard.group.state.space());
        // The scan bypasses the space's wrapper, whose memory of tombstones is for the scans of apply.
        let step = move || sum.step(&**storage.space.space()).map(|is_whole| (sum, is_whole));
        let (next, is_whole) = crate::base::blocking::run(step).await.ok()?.ok()?;
        if is_whole {
            return Some(next.bytes);
        }
        sum = next;
        // This pause bypasses the pacer, which would then never be at rest to learn the usual latency.
        sleep(started.elapsed()).await;
    }
}

#[cfg(test)]
mod tests {
    use borough_state::index::is_row;
    use borough_state::tests::{define, dump, put};

    use super::*;
    use crate::raft::{Machine as _, proposal};
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn index_rows_count_in_the_size_of_a_shard() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (shard, mut measured_at) = (&alone.shard, HashMap::new());
        shard.group.propose(proposal(&define(2, &["n".to_owned()], ""))).await.unwrap();
        for round in 0..2 {
            let ids = (0..1000).map(|id| format!("{round}-{id:0240}"));
            alone.write(1, ids.map(|id| put(&id, r#"{"n":1}"#)).collect()).await;
            measure_changed(&alone.node, &mut measured_at).await;
            let stored = dump(&shard.group.state.space().space);
            let rows = stored.iter().filter(|(key, _)| is_row(key));
            let row_bytes: u64 = rows.map(|(key, value)| (key.len() + value.len()) as u64).sum();
            assert!(row_bytes > 240_000, "{row_bytes}");
            assert_eq!(shard.machine.other_bytes(), row_bytes);
            assert_eq!(shard.machine.data_bytes(), shard.machine.header().document_bytes + row_bytes);
        }
        alone.end().await;
    }
}
