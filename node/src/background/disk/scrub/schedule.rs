//! When the scrub last verified the node's files and hashed each replica. The data directory keeps these times,
//! and how far a pass has come.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use borough_proto::ReplicaId;
use parking_lot::Mutex;

use super::{CHECK_EVERY, ticker};
use crate::base::clock::now_ms;
use crate::node::{Disk, Node};

const VERIFIED: &str = "scrubbed";
/// The replica that a pass has reached, and the end of the pass before it. Any later end outdates the file.
const REACHED: &str = "scrubbing.json";
const HASHED: &str = "compared.json";
/// The scrub is overdue after this many periods, and no sooner than [`OVERDUE_MIN`]. One lost comparison takes two.
const OVERDUE_PERIODS: u32 = 3;
const OVERDUE_MIN: Duration = Duration::from_secs(3600);
/// New replicas come in bursts, so they are recorded only after this long.
const RECORD_NEW_AFTER: Duration = Duration::from_secs(60);

/// Times are in milliseconds since the Unix epoch.
pub(super) struct Schedule {
    verified_ms: AtomicU64,
    /// By replica id. A new replica starts with the time of its arrival.
    hashed_ms: Mutex<BTreeMap<u64, u64>>,
}

fn age(ms: u64) -> Duration {
    Duration::from_millis(now_ms().abs_diff(ms))
}

fn read<T: serde::de::DeserializeOwned>(disk: &Disk, file: &str) -> Option<T> {
    serde_json::from_slice(&disk.dir.read(file).ok()??).ok()
}

fn write(disk: &Disk, file: &str, value: &impl serde::Serialize) {
    if let Err(error) = disk.dir.write(file, &serde_json::to_vec(value).unwrap_or_default()) {
        tracing::warn!(%error, "failed to record the time of the scrub");
    }
}

impl Schedule {
    pub(super) fn load(node: &Node) -> Self {
        let hashed_ms = Mutex::new(read(&node.disk, HASHED).unwrap_or_default());
        let schedule = Self { verified_ms: AtomicU64::new(0), hashed_ms };
        match read(&node.disk, VERIFIED) {
            Some(ms) => schedule.verified_ms.store(ms, Ordering::Relaxed),
            None => schedule.note_pass(node),
        }
        schedule
    }

    pub(super) fn pass_age(&self) -> Duration {
        age(self.verified_ms.load(Ordering::Relaxed))
    }

    /// The replica at which an interrupted pass continues.
    pub(super) fn reached(&self, node: &Node) -> Option<ReplicaId> {
        let (verified_ms, replica): (u64, u64) = read(&node.disk, REACHED)?;
        (verified_ms == self.verified_ms.load(Ordering::Relaxed)).then_some(ReplicaId(replica))
    }

    pub(super) fn note_reached(&self, node: &Node, replica: ReplicaId) {
        write(&node.disk, REACHED, &(self.verified_ms.load(Ordering::Relaxed), replica.get()));
    }

    pub(super) fn note_pass(&self, node: &Node) {
        let now = now_ms();
        self.verified_ms.store(now, Ordering::Relaxed);
        write(&node.disk, VERIFIED, &now);
    }

    pub(super) fn hash_age(&self, replica: ReplicaId) -> Duration {
        age(*self.hashed_ms.lock().entry(replica.get()).or_insert_with(now_ms))
    }

    pub(super) fn note_hash(&self, replica: ReplicaId) {
        self.hashed_ms.lock().insert(replica.get(), now_ms());
    }

    /// Records the times of the hashes, and reports the oldest time of all.
    pub(super) async fn publish(&self, node: &Node) {
        let period = node.config.scrub_period;
        let overdue_after = period.saturating_mul(OVERDUE_PERIODS).max(OVERDUE_MIN);
        let mut recorded = self.hashed_ms.lock().clone();
        let mut ticks = ticker(CHECK_EVERY);
        loop {
            ticks.tick().await;
            let held: Vec<_> = node.groups.all().iter().map(|group| group.replica).collect();
            let oldest = held.iter().map(|&id| self.hash_age(id)).fold(self.pass_age(), Duration::max);
            metrics::gauge!("borough_scrub_age_seconds").set(oldest.as_secs_f64());
            if period.is_zero() || !node.membership.ready.load(Ordering::Relaxed) {
                continue;
            }
            *node.reports.scrub_overdue_seconds.lock() = (oldest > overdue_after).then_some(oldest.as_secs());
            let is_news = |(id, &ms): (&u64, &u64)| {
                recorded.get(id).map_or_else(|| age(ms) >= period.min(RECORD_NEW_AFTER), |&old| old != ms)
            };
            self.hashed_ms.lock().retain(|&id, _| held.contains(&ReplicaId(id)));
            let times = self.hashed_ms.lock().clone();
            if times.iter().any(is_news) {
                write(&node.disk, HASHED, &times);
                recorded = times;
            }
        }
    }
}
