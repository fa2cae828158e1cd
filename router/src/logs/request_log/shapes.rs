//! Adds up the cost of the queries that scan or sort, by their shape.

use std::cmp::Reverse;
use std::time::Duration;

use borough_proto::health::diagnostics::{QueryShape, QueryShapes};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The most shapes that are kept (I8).
const SHAPES_MAX: usize = 100;
/// A shape is forgotten after this long without a request, as when its index was created.
const IDLE_MAX: Duration = Duration::from_secs(15 * 60);

#[derive(Default)]
pub struct Shapes(Mutex<Vec<Entry>>);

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

impl Shapes {
    /// Counts one request, which has read the rows that `shape` says.
    pub fn record(&self, mut shape: QueryShape, took: Duration, now: Instant) {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.is_recent(now));
        let is_same =
            |entry: &Entry| entry.shape.shape == shape.shape && entry.shape.collection == shape.collection;
        let (mut total, mut inherited) = (took, Duration::ZERO);
        if let Some(position) = entries.iter().position(is_same) {
            let earlier = entries.swap_remove(position);
            shape.requests = earlier.shape.requests;
            shape.rows_read += earlier.shape.rows_read;
            (total, inherited) = (earlier.took + took, earlier.inherited);
        } else if entries.len() >= SHAPES_MAX {
            entries.sort_by_key(|entry| Reverse(entry.weight()));
            inherited = entries.pop().map_or(Duration::ZERO, |least| least.weight());
        }
        shape.requests += 1;
        shape.total_ms = total.as_millis() as u64;
        entries.push(Entry { shape, took: total, inherited, seen: now });
    }

    /// The costliest first.
    pub fn list(&self, now: Instant) -> QueryShapes {
        let mut entries = self.0.lock();
        entries.retain(|entry| entry.is_recent(now));
        entries.sort_by_key(|entry| Reverse(entry.took));
        QueryShapes { items: entries.iter().map(|entry| entry.shape.clone()).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_shape_gets_past_many_others_and_is_forgotten_when_idle() {
        let (shapes, now) = (Shapes::default(), Instant::now());
        let record = |text: String, ms| {
            let mut shape = QueryShape::default();
            (shape.shape, shape.rows_read) = (text, 10);
            shapes.record(shape, Duration::from_millis(ms), now);
        };
        (0..SHAPES_MAX).for_each(|n| record(format!("early {n}"), 5));
        for n in 0..500 {
            record("frequent".to_owned(), 1);
            record(format!("rare {n}"), 1);
        }
        let items = shapes.list(now).items;
        assert_eq!((items.len(), items[0].shape.as_str()), (SHAPES_MAX, "frequent"));
        assert_eq!((items[0].requests, items[0].rows_read, items[0].total_ms), (500, 5000, 500));
        assert!(shapes.list(now + IDLE_MAX).items.is_empty());
    }
}
