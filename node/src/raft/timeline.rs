//! When recent log entries were flushed and applied. Recorded only while a traced write is in flight.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;

const EVENTS_MAX: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Flush,
    Apply,
}

#[derive(Clone)]
struct Event {
    stage: Stage,
    entries: RangeInclusive<u64>,
    time: Range<SystemTime>,
}

type Events = Arc<Mutex<VecDeque<Event>>>;

/// One replica's events. It records while a clone of it exists.
#[derive(Clone, Default)]
pub struct Timeline {
    clones: Arc<()>,
    events: Events,
}

/// A stage in progress, which ends when this is dropped.
pub struct Running(Events, Event);

impl Timeline {
    /// Starts `stage` for the entries with these ascending log indexes.
    pub fn begin(
        &self,
        stage: Stage,
        mut indexes: impl DoubleEndedIterator<Item = u64>,
    ) -> Option<Box<Running>> {
        if Arc::strong_count(&self.clones) == 1 {
            return None;
        }
        let (first, now) = (indexes.next()?, SystemTime::now());
        let entries = first..=indexes.next_back().unwrap_or(first);
        Some(Box::new(Running(Arc::clone(&self.events), Event { stage, entries, time: now..now })))
    }

    /// When the entry at `index` went through `stage`.
    pub fn find(&self, stage: Stage, index: u64) -> Option<Range<SystemTime>> {
        let events = self.events.lock();
        let event = events.iter().find(|event| event.stage == stage && event.entries.contains(&index))?;
        Some(event.time.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.1.time.end = SystemTime::now();
        let mut events = self.0.lock();
        events.truncate(EVENTS_MAX - 1);
        events.push_front(self.1.clone());
    }
}
