//! Decides when the engine returns the space of deleted documents to the file system.
//!
//! Rewriting files costs about as much as the data that remains. It is therefore done for a shard that has lost half of
//! its bytes, and on a full disk for every shard that has changed. A file remembers the largest sizes, so that
//! deletions add up across restarts.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::store::{Engine as _, Space as _, SpaceId};
use borough_proto::ReplicaId;
use borough_proto::cluster::shard_count;
use tokio::time::Instant;

use crate::base::pause::Pause;
use crate::base::registry::Standing;
use crate::node::Node;
use crate::shard::Shard;
use crate::shard::sweep::unswept;

/// The file with the replicas' peak sizes. It is only a hint, so it is not synced, and ignored if it is unreadable.
const PEAKS: &str = "peak-sizes.json";
/// The smallest loss of bytes that is worth a rewrite while the disk has space.
const DELETED_BYTES_MIN: u64 = 4 << 20;
/// How long shrinking stays urgent after the disk was full. The first shard may free just enough to end that.
const URGENT_FOR: Duration = Duration::from_secs(600);
/// How long a shard waits after an attempt.
const PAUSE: Pause = Pause { times: 10, min: Duration::from_secs(3), max: Duration::MAX };

/// One replica's sizes and attempts so far.
#[derive(Default)]
struct Seen {
    /// Stored bytes at the last look, and the most since it was last shrunk.
    bytes: u64,
    peak_bytes: u64,
    /// The applied index at which the replica was last shrunk urgently.
    shrunk_at: u64,
    paused_until: Option<Instant>,
    /// Stored bytes at the last attempt.
    tried_bytes: u64,
}

impl Seen {
    /// Takes note of the replica's size and position, and returns whether to shrink it.
    fn is_due(&mut self, bytes: u64, applied: u64, full: bool, was_full: bool) -> bool {
        // Steady expiry must not put shrinking off forever.
        let deleting = bytes + bytes / 64 < std::mem::replace(&mut self.bytes, bytes);
        self.peak_bytes = self.peak_bytes.max(bytes);
        let deleted = self.peak_bytes - bytes;
        let wanted = (full && applied != self.shrunk_at)
            || (was_full && deleted > bytes / 8)
            || deleted >= bytes.max(DELETED_BYTES_MIN);
        // An operator who deletes data to end a full disk must not wait for the pause after a futile attempt.
        let is_remedy = full && self.tried_bytes.saturating_sub(bytes) > bytes / 8;
        wanted && !deleting && (is_remedy || self.paused_until.is_none_or(|until| until <= Instant::now()))
    }
}

#[derive(Default)]
pub(crate) struct Shrinker {
    seen: HashMap<ReplicaId, Seen>,
    full_at: Option<Instant>,
    /// The peak sizes in [`PEAKS`], by replica. `None` until the file is read.
    saved: Option<HashMap<u64, u64>>,
}

impl Shrinker {
    /// Shrinks the replicas that are due. Call it about once a second.
    pub(crate) async fn run_if_due(&mut self, node: &Arc<Node>) {
        let full = node.disk.full.load(Ordering::Relaxed);
        if full {
            self.full_at = Some(Instant::now());
        } else {
            node.disk.reserve.lacks_room.store(false, Ordering::Relaxed);
        }
        let urgent = self.full_at.is_some_and(|at| at.elapsed() < URGENT_FOR);
        let mut due: Vec<Shard> = node.shards.load().values().cloned().collect();
        self.seen.retain(|&replica, _| node.groups.replica(replica).is_some());
        let saved = self.saved.get_or_insert_with(|| read_peaks(node.disk.dir.path()));
        due.retain(|shard| {
            let peak_bytes = saved.get(&shard.group.replica.get()).copied().unwrap_or(0);
            let seen = self.seen.entry(shard.group.replica).or_insert(Seen { peak_bytes, ..Seen::default() });
            seen.is_due(counted_bytes(shard), shard.group.state.applied(), full, urgent)
        });
        self.save_peaks(node).await;
        let (reserve, free) = (&node.disk.reserve, node.disk.free_bytes.load(Ordering::Relaxed));
        // Wait for the removal of a collection to end, unless it waits for space itself.
        if reserve.removes_collections(free) {
            let unswept = unswept(due.clone(), node.map.get()).await;
            due.retain(|shard| !unswept.contains(&shard.group.group));
        }
        // Even a flush takes space.
        if due.is_empty() || free <= reserve.floor_bytes() {
            return;
        }
        let space = |shard: &Shard| {
            let state = &shard.group.state;
            (SpaceId { replica: state.id, generation: state.space().number }, state.applied())
        };
        let (spaces, applied): (Vec<_>, Vec<_>) = due.iter().map(space).unzip();
        let generations: Vec<_> = due.into_iter().map(|shard| shard.group.state.space()).collect();
        // Once writes have resumed, a copy must not fill the disk again.
        let keep_free = if full { reserve.floor_bytes() } else { node.config.limits.disk_free_bytes_min };
        let (engine, ids, started) = (Arc::clone(&node.disk.engine), spaces.clone(), Instant::now());
        reserve.shrinking.store(true, Ordering::Relaxed);
        let shrink = move || {
            // Each space is flushed through its replica, so that damage sets that replica aside.
            for generation in generations {
                generation.space.flush().inspect_err(|error| {
                    // A later fsync could succeed although this one has lost data.
                    assert!(full || error.is_damage() || error.is_dropped(), "failed to flush: {error}");
                })?;
            }
            engine.shrink(&ids, keep_free, urgent)
        };
        let result = crate::base::blocking::run(shrink).await;
        reserve.shrinking.store(false, Ordering::Relaxed);
        reserve.lacks_room.store(full && matches!(result, Ok(Ok(false))), Ordering::Relaxed);
        if let Ok(Err(error)) = &result
            && !error.is_dropped()
        {
            tracing::warn!(%error, "failed to free the disk space of deleted data");
        }
        let paused_until = Some(Instant::now() + PAUSE.after(started.elapsed()));
        for (id, applied) in spaces.into_iter().zip(applied) {
            let seen = self.seen.entry(id.replica).or_default();
            (seen.paused_until, seen.tried_bytes) = (paused_until, seen.bytes);
            if matches!(result, Ok(Ok(true))) {
                (seen.peak_bytes, seen.shrunk_at) = (seen.bytes, if urgent { applied } else { 0 });
            }
        }
    }

    /// Writes the file if it is off by more than a sixteenth for any replica.
    async fn save_peaks(&mut self, node: &Node) {
        let saved = self.saved.get_or_insert_default();
        let is_off = |(replica, seen): (&ReplicaId, &Seen)| {
            let off = seen.peak_bytes.abs_diff(saved.get(&replica.get()).copied().unwrap_or(0));
            off > seen.peak_bytes.max(DELETED_BYTES_MIN) / 16
        };
        if !self.seen.iter().any(is_off) {
            return;
        }
        saved.retain(|&replica, _| {
            matches!(node.disk.registry.standing(ReplicaId(replica)), Standing::Held { .. })
        });
        saved.extend(self.seen.iter().map(|(replica, seen)| (replica.get(), seen.peak_bytes)));
        let (path, peaks) = (node.disk.dir.path().join(PEAKS), saved.clone());
        let write = move || -> std::io::Result<()> {
            let new = path.with_extension("new");
            fs::write(&new, serde_json::to_vec(&peaks)?)?;
            fs::rename(&new, &path)
        };
        if let Ok(Err(error)) = crate::base::blocking::run(write).await {
            tracing::debug!(%error, "failed to record the largest sizes of the replicas");
        }
    }
}

/// The part of a shard that is known at once. What is measured later would look like a deletion after each start.
fn counted_bytes(shard: &Shard) -> u64 {
    let header = shard.machine.header();
    shard_count::stored_bytes(header.document_bytes, header.documents)
        + header.idempotency_bytes
        + header.changes_bytes
}

fn read_peaks(dir: &Path) -> HashMap<u64, u64> {
    fs::read(dir.join(PEAKS)).ok().and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use borough_node_storage::store::{MemoryEngine, StoreError};

    use super::*;
    use crate::shard::tests::Alone;
    use crate::shard::tests::hooked::{self, Call};

    #[tokio::test(start_paused = true)]
    async fn damage_that_the_flush_before_shrinking_meets_marks_its_replica() {
        let engine = hooked::engine(|call| match call {
            Call::Flush(_) => {
                Err(StoreError::Damaged { space: "test".to_owned(), detail: "checksum".to_owned() })
            }
            _ => Ok(()),
        });
        let alone = Alone::on(engine, Duration::from_millis(1), |_| {}).await;
        alone.write(1, vec![borough_state::tests::put("id", "{}")]).await;
        alone.node.disk.full.store(true, Ordering::Relaxed);
        alone.node.disk.free_bytes.store(1 << 20, Ordering::Relaxed);
        assert_eq!(alone.shard.group.state.damage.get(), None);
        Shrinker::default().run_if_due(&alone.node).await;
        assert!(alone.shard.group.state.damage.get().is_some());
        alone.end().await;
    }

    #[test]
    fn a_shard_is_shrunk_after_large_deletions_have_ended_or_on_a_full_disk() {
        let mut seen = Seen::default();
        let due = [100, 60, 60, 40, 40].map(|mib: u64| seen.is_due(mib << 20, 1, false, false));
        assert_eq!(due, [false, false, false, false, true]);
        let mut seen = Seen { shrunk_at: 1, ..Seen::default() };
        assert_eq!([1, 2].map(|applied| seen.is_due(100, applied, true, true)), [false, true]);
    }

    #[test]
    fn steady_expiry_does_not_put_off_shrinking() {
        let mut seen = Seen::default();
        assert!((400..1000).rev().any(|mib: u64| seen.is_due(mib << 20, 1, false, false)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_size_is_remembered_across_restarts() {
        let alone = Alone::on(Arc::new(MemoryEngine::new()), Duration::from_millis(1), |_| {}).await;
        let large = format!(r#"{{"v":"{}"}}"#, "x".repeat(500_000));
        for body in [large.as_str(), "{}"] {
            alone.write(1, vec![borough_state::tests::put("id", body)]).await;
            let mut restarted = Shrinker::default();
            restarted.run_if_due(&alone.node).await;
            let seen = &restarted.seen[&alone.shard.group.replica];
            assert!(
                seen.peak_bytes > 500_000 && seen.bytes < body.len() as u64 + 10_000,
                "{}",
                seen.peak_bytes
            );
        }
        alone.end().await;
    }

    #[test]
    fn a_deletion_on_a_full_disk_ends_the_pause() {
        let paused_until = Some(Instant::now() + Duration::from_secs(3600));
        let mut seen = Seen { paused_until, tried_bytes: 100, ..Seen::default() };
        let due = [100, 99, 99, 50, 50].map(|bytes| seen.is_due(bytes, 2, true, true));
        assert_eq!(due, [false, false, false, false, true]);
    }
}
