//! Adds up the cost of queries by their shape. Routers count them, and nodes keep the sums of all routers.

use std::cmp::Reverse;
use std::time::Duration;

use borough_proto::health::diagnostics::QueryShape;
use borough_proto::wire;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The most shapes that are kept (I8).
const SHAPES_MAX: usize = 100;
/// A shape is forgotten after this long without a request, as when its index was created.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Default)]
pub struct QueryCosts(Mutex<Vec<Entry>>);

struct Entry {
    shape: QueryShape,
    took: Duration,
    /// The weight of the entry that it has replaced. With this head start, rare shapes cannot keep a frequent one out.
    inherited: Duration,
    seen: Instant,
}

impl Entry {
    fn weight(&self) -> Duration {
        self.inherited + self.took
    }

    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.seen) < IDLE_MAX
    }
}

impl QueryCosts {
    /// Counts the requests and rows of `shape`, which took this long together.
    pub fn add(&self, mut shape: QueryShape, took: Duration, now: Instant) {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.is_recent(now));
        let is_same =
            |entry: &Entry| entry.shape.shape == shape.shape && entry.shape.collection == shape.collection;
        let (mut total, mut inherited) = (took, Duration::ZERO);
        if let Some(position) = entries.iter().position(is_same) {
            let earlier = entries.swap_remove(position);
            shape.requests += earlier.shape.requests;
            shape.rows_read += earlier.shape.rows_read;
            (total, inherited) = (earlier.took + took, earlier.inherited);
        } else if entries.len() >= SHAPES_MAX {
            entries.sort_by_key(|entry| Reverse(entry.weight()));
            inherited = entries.pop().map_or(Duration::ZERO, |least| least.weight());
        }
        shape.total_ms = total.as_millis() as u64;
        entries.push(Entry { shape, took: total, inherited, seen: now });
    }

    /// Adds what another process has counted.
    pub fn merge(&self, costs: &wire::QueryCosts, now: Instant) {
        let all: Vec<(QueryShape, Duration)> = serde_json::from_str(&costs.json).unwrap_or_default();
        all.into_iter().for_each(|(shape, took)| self.add(shape, took, now));
    }

    /// For another process to merge.
    pub fn copy(&self, now: Instant) -> wire::QueryCosts {
        let entries = self.0.lock();
        let recent = entries.iter().filter(|entry| entry.is_recent(now));
        let pairs = Vec::from_iter(recent.map(|entry| (&entry.shape, entry.took)));
        wire::QueryCosts { json: serde_json::to_string(&pairs).unwrap_or_default() }
    }

    /// Like [`Self::copy`], but starts anew. `None` if nothing was counted.
    pub fn take(&self, now: Instant) -> Option<wire::QueryCosts> {
        let entries = std::mem::take(&mut *self.0.lock());
        (!entries.is_empty()).then(|| Self(Mutex::new(entries)).copy(now))
    }

    /// The costliest first.
    pub fn into_list(self) -> Vec<QueryShape> {
        let mut entries = self.0.into_inner();
        entries.sort_by_key(|entry| Reverse(entry.took));
        entries.into_iter().map(|entry| entry.shape).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_shape_gets_past_many_others_and_is_forgotten_when_idle() {
        let (shapes, now) = (QueryCosts::default(), Instant::now());
        let record = |text: String, ms| {
            let shape = QueryShape { shape: text, requests: 1, rows_read: 10, ..Default::default() };
            shapes.add(shape, Duration::from_millis(ms), now);
        };
        (0..SHAPES_MAX).for_each(|n| record(format!("early {n}"), 5));
        for n in 0..500 {
            record("frequent".to_owned(), 1);
            record(format!("rare {n}"), 1);
        }
        let list = |at| {
            let other = QueryCosts::default();
            other.merge(&shapes.copy(at), at);
            other.into_list()
        };
        let items = list(now);
        assert_eq!((items.len(), items[0].shape.as_str()), (SHAPES_MAX, "frequent"));
        assert_eq!((items[0].requests, items[0].rows_read, items[0].total_ms), (500, 5000, 500));
        assert!(list(now + IDLE_MAX).is_empty());
    }
}
