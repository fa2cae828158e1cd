//! Tracks the log's segments and counts the live records in each.
//!
//! The writer keeps this from the durable side. A segment without live records can be freed once all older
//! segments can. Freeing oldest first keeps truncations and removals in effect: the frames that they cancel
//! always disappear before the frame that cancels them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::ReplicaId;
use super::index::Loc;
use super::segment::Segment;

#[derive(Debug)]
struct Entry {
    segment: Arc<Segment>,
    /// The number of live records of each replica that has any.
    live: HashMap<ReplicaId, u64>,
    file_bytes: u64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    entries: BTreeMap<u64, Entry>,
    live_bytes: u64,
}

impl Ledger {
    pub fn insert(&mut self, segment: Arc<Segment>) {
        let last = self.entries.last_key_value().map(|(&last, _)| last);
        assert!(
            last.is_none_or(|last| last + 1 == segment.sequence),
            "segment {} follows {last:?}",
            segment.sequence
        );
        let file_bytes = segment.capacity;
        self.entries.insert(segment.sequence, Entry { segment, live: HashMap::new(), file_bytes });
    }

    fn entry(&mut self, sequence: u64) -> &mut Entry {
        self.entries.get_mut(&sequence).unwrap_or_else(|| panic!("segment {sequence} is not in the log"))
    }

    /// Notes that the segment is written up to offset `end`.
    pub fn extend_to(&mut self, sequence: u64, end: u64) {
        let entry = self.entry(sequence);
        entry.file_bytes = entry.file_bytes.max(end);
    }

    /// Counts `records` new live records in the segment, with a total size of `bytes`.
    pub fn add(&mut self, sequence: u64, replica: ReplicaId, records: u64, bytes: u64) {
        if records > 0 {
            *self.entry(sequence).live.entry(replica).or_default() += records;
            self.live_bytes += bytes;
        }
    }

    /// Notes that the record at `loc` is no longer live.
    pub fn release(&mut self, replica: ReplicaId, loc: Loc) {
        assert!(
            u64::from(loc.len) <= self.live_bytes,
            "{replica}: {loc:?} exceeds {} live bytes",
            self.live_bytes
        );
        self.live_bytes -= u64::from(loc.len);
        let live = &mut self.entry(loc.segment).live;
        let Some(records) = live.get_mut(&replica) else { panic!("{replica}: {loc:?} is not live") };
        *records -= 1;
        if *records == 0 {
            live.remove(&replica);
        }
    }

    /// The oldest segment that is still needed; the newest always is.
    pub fn oldest(&self) -> u64 {
        let needed = self.entries.iter().find(|(_, entry)| !entry.live.is_empty());
        needed.or(self.entries.last_key_value()).map_or(0, |(&sequence, _)| sequence)
    }

    /// The number of segments that are still needed.
    pub fn needed(&self) -> usize {
        self.entries.range(self.oldest()..).count()
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    pub fn file_bytes(&self) -> u64 {
        // A corrupt header can claim any capacity.
        self.entries.values().fold(0, |sum, entry| sum.saturating_add(entry.file_bytes))
    }

    pub fn segment(&self, sequence: u64) -> Option<&Arc<Segment>> {
        self.entries.get(&sequence).map(|entry| &entry.segment)
    }

    /// Oldest first.
    pub fn segments(&self) -> impl DoubleEndedIterator<Item = &Arc<Segment>> {
        self.entries.values().map(|entry| &entry.segment)
    }

    /// Takes a copy of a segment in place of the original.
    pub fn replace(&mut self, copy: Arc<Segment>) {
        let entry = self.entry(copy.sequence);
        entry.segment = copy;
    }

    /// Replicas with live records in the segment.
    pub fn replicas_in(&self, sequence: u64) -> Vec<ReplicaId> {
        self.entries.get(&sequence).map(|entry| entry.live.keys().copied().collect()).unwrap_or_default()
    }

    /// Removes the oldest segment if it is older than `sequence`.
    pub fn pop_below(&mut self, sequence: u64) -> Option<Arc<Segment>> {
        let entry = self.entries.first_entry().filter(|entry| *entry.key() < sequence)?;
        let Entry { segment, live, .. } = entry.remove();
        assert!(live.is_empty(), "segment {} is freed with live records: {live:?}", segment.sequence);
        Some(segment)
    }
}
