//! How far the copy of a split or merge is behind the writes, once it follows the journal.
//!
//! The sizes of the new shards cannot tell: they are complete while the copy still replaces old versions of documents.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::Observed;

/// The lag of a copy after its latest page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyLag {
    /// The log entries of a source that the copy has not passed, for the target that is furthest behind.
    pub entries: u64,
    /// For how long the copy has gone on without reaching a new low of `entries`.
    pub stalled: Duration,
}

#[derive(Debug, Clone)]
pub(super) struct LagHistory {
    /// The entries that are left, by source and target.
    streams: BTreeMap<(u32, u32), u64>,
    latest: CopyLag,
    least: u64,
    least_at: Instant,
}

impl Observed {
    /// Records that a page has left `entries` of a source's log to copy to a target. `stream` names the two shards.
    pub fn note_copy_lag(&mut self, operation: u64, stream: (u32, u32), entries: u64) {
        let now = Instant::now();
        let history = self.copy_lags.entry(operation).or_insert_with(|| LagHistory {
            streams: BTreeMap::new(),
            latest: CopyLag { entries, stalled: Duration::ZERO },
            least: entries,
            least_at: now,
        });
        // The earlier lows say nothing about a stream that has only now reached the journal.
        let is_new = history.streams.insert(stream, entries).is_none();
        let entries = history.streams.values().copied().fold(0, u64::max);
        if is_new || entries < history.least {
            (history.least, history.least_at) = (entries, now);
        }
        history.latest = CopyLag { entries, stalled: now.saturating_duration_since(history.least_at) };
    }

    pub fn forget_copy_lag(&mut self, operation: u64) {
        self.copy_lags.remove(&operation);
    }

    /// `None` unless the split or merge is following its journal.
    pub fn copy_lag(&self, operation: u64) -> Option<CopyLag> {
        self.copy_lags.get(&operation).map(|history| history.latest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_copy_is_stalled_until_its_slowest_stream_comes_closer_than_ever() {
        let second = Duration::from_secs(1);
        let mut observed = Observed::new(second, second);
        // The target, what its page leaves, and the lag in entries and seconds.
        let pages = [
            (1, 50, (50, 0)),
            (2, 900, (900, 0)),
            (2, 800, (800, 0)),
            (1, 10, (800, 1)),
            (2, 1200, (1200, 2)),
            (2, 850, (850, 3)),
            (2, 700, (700, 0)),
        ];
        for (target, left, expected) in pages {
            tokio::time::advance(second).await;
            observed.note_copy_lag(7, (0, target), left);
            let lag = observed.copy_lag(7).unwrap();
            assert_eq!((lag.entries, lag.stalled.as_secs()), expected, "{left} left for shard {target}");
        }
        assert_eq!(observed.copy_lag(8), None);
        observed.forget_waits(7);
        assert_eq!(observed.copy_lag(7), None);
    }
}
