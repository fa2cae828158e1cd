//! The in-memory index of one replica's log.
//!
//! A [`View`] has two sides. Callers see the *submitted* side, which changes as soon as they submit. The
//! *durable* side ([`Durable`]) is what replaying the flushed frames would produce. Only the writer thread
//! changes it, after the flush. Space accounting uses only the durable side, so a segment is never freed
//! because of a truncation or purge that a crash could undo (I2).
//!
//! Records that are not yet durable are always in memory. Recent durable ones stay while the cache has room.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::Mutex;

use super::codec::{DamageRecord, StateRecord};
use super::record::{GroupState, Position, Record};
use super::{Damage, ReplicaId, WalError};

/// Memory used by a cached record in addition to its payload, in bytes.
const CACHED_OVERHEAD: u64 = 64;

/// One replica. A submitter holds `order` until its submission is queued, so the view and the queue see the
/// same order. The writer thread locks only `view`, so a full queue cannot cause a deadlock.
#[derive(Debug)]
pub(super) struct Group {
    pub replica: ReplicaId,
    pub order: Mutex<()>,
    pub view: Mutex<View>,
    /// The first damage that the cleaner has met.
    pub damage: OnceLock<Damage>,
}

impl Group {
    pub fn new(replica: ReplicaId, view: View) -> Self {
        Self { replica, order: Mutex::new(()), view: Mutex::new(view), damage: OnceLock::new() }
    }
}

/// The location of a record's frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Loc {
    pub segment: u64,
    pub offset: u32,
    /// Bytes of the frame.
    pub len: u32,
}

/// Why a replica is not served.
#[derive(Debug, Clone)]
pub(super) enum Gone {
    Removed,
    Damaged(Damage),
}

#[derive(Debug)]
struct Cached {
    term: u64,
    payload: Bytes,
    /// The record's number in this replica's submission order. Unlike an index, it is never reused.
    serial: u64,
}

/// The durable side.
#[derive(Debug, Default)]
pub(super) struct Durable {
    pub state: GroupState,
    /// The log index of the first record in `locs`.
    pub first: u64,
    pub locs: VecDeque<Loc>,
    /// Total size of the frames in `locs`, in bytes.
    pub bytes: u64,
    pub damage: Option<Damage>,
}

#[derive(Debug, Default)]
pub(super) struct View {
    pub state: GroupState,
    pub committed_dirty: bool,
    pub gone: Option<Gone>,
    /// Submitted records are `first..end`.
    first: u64,
    end: u64,
    /// `(first index, term)` of each run of equal terms.
    terms: VecDeque<(u64, u64)>,
    /// The last records, up to `end`.
    cache: VecDeque<Cached>,
    serial: u64,
    durable_serial: u64,
    unflushed_bytes: u64,
    /// Frame bytes found at startup plus all appended since. Never decreases.
    appended_bytes: u64,
    pub durable: Durable,
}

impl View {
    /// Builds the view after recovery, with both sides equal and an empty cache. `terms` yields each record's
    /// term.
    pub fn recovered(durable: Durable, terms: impl Iterator<Item = u64>) -> Self {
        let end = durable.first + durable.locs.len() as u64;
        let mut view = Self { state: durable.state.clone(), first: durable.first, end, ..Self::default() };
        for (index, term) in (durable.first..end).zip(terms) {
            view.push_term(index, term);
        }
        view.gone = durable.damage.clone().map(Gone::Damaged);
        view.appended_bytes = durable.bytes;
        view.durable = durable;
        view
    }

    pub fn refusal(&self, replica: ReplicaId) -> Option<WalError> {
        self.gone.as_ref().map(|gone| match gone {
            Gone::Removed => WalError::Removed(replica),
            Gone::Damaged(damage) => WalError::Damaged(damage.clone()),
        })
    }

    fn push_term(&mut self, index: u64, term: u64) {
        if self.terms.back().is_none_or(|&(_, last)| last != term) {
            self.terms.push_back((index, term));
        }
    }

    fn is_empty(&self) -> bool {
        self.first == self.end
    }

    pub fn first(&self) -> Option<u64> {
        (!self.is_empty()).then_some(self.first)
    }

    pub fn last(&self) -> Option<Position> {
        let index = self.end.checked_sub(1).filter(|_| !self.is_empty())?;
        self.terms.back().map(|&(_, term)| (term, index))
    }

    pub fn term_of(&self, index: u64) -> Option<u64> {
        let run = self.terms.iter().rev().find(|&&(start, _)| start <= index);
        run.map(|&(_, term)| term).filter(|_| (self.first..self.end).contains(&index))
    }

    /// Frame bytes not yet purged.
    pub fn live_bytes(&self) -> u64 {
        self.durable.bytes + self.unflushed_bytes
    }

    /// Frame bytes of the records after `index`.
    pub fn bytes_behind(&self, index: u64) -> u64 {
        let first = usize::try_from(index.saturating_add(1).saturating_sub(self.durable.first));
        let durable = self.durable.locs.iter().skip(first.unwrap_or(usize::MAX));
        durable.map(|loc| u64::from(loc.len)).sum::<u64>() + self.unflushed_bytes
    }

    /// Frame bytes found at startup plus all appended since. Never decreases.
    pub fn appended_bytes(&self) -> u64 {
        self.appended_bytes
    }

    /// Whether anything about this replica is, or is about to be, on disk.
    pub fn is_live(&self) -> bool {
        let removed = matches!(self.gone, Some(Gone::Removed));
        !removed && (!self.is_empty() || self.state != GroupState::default() || self.durable.damage.is_some())
    }

    /// Adds records to the submitted side and returns the serial number of the last one.
    ///
    /// # Panics
    /// If the indexes leave a gap, which is a bug.
    pub fn append(&mut self, replica: ReplicaId, records: &[Record]) -> u64 {
        for record in records {
            let expected = match self.state.purged {
                _ if !self.is_empty() => self.end,
                Some((_, purged)) => purged + 1,
                None => record.index,
            };
            assert!(record.index == expected, "{replica}: gap in the log: {} after {expected}", record.index);
            if self.is_empty() {
                self.first = record.index;
                self.terms.clear();
            }
            self.end = record.index + 1;
            self.push_term(record.index, record.term);
            self.serial += 1;
            self.cache.push_back(Cached {
                term: record.term,
                payload: record.payload.clone(),
                serial: self.serial,
            });
        }
        self.serial
    }

    pub fn add_unflushed(&mut self, bytes: u64) {
        self.unflushed_bytes += bytes;
        self.appended_bytes += bytes;
    }

    /// Removes the records from `first_removed` on. Returns whether there were any.
    pub fn truncate(&mut self, first_removed: u64) -> bool {
        if self.is_empty() || first_removed >= self.end {
            return false;
        }
        let keep_to = first_removed.max(self.first);
        for _ in keep_to..self.end {
            if self.cache.pop_back().is_none() {
                break;
            }
        }
        self.end = keep_to;
        while self.terms.back().is_some_and(|&(start, _)| start >= keep_to) {
            self.terms.pop_back();
        }
        true
    }

    /// Removes the records up to and including `through`. Returns whether the purged position advanced.
    pub fn purge(&mut self, through: Position) -> bool {
        if self.state.purged.is_some_and(|(_, purged)| purged >= through.1) {
            return false;
        }
        self.state.purged = Some(through);
        let next = through.1 + 1;
        if next >= self.end {
            (self.first, self.end) = (next, next);
            self.cache.clear();
            self.terms.clear();
            return true;
        }
        while self.cache_first() < next {
            self.cache.pop_front();
        }
        self.first = self.first.max(next);
        while self.terms.get(1).is_some_and(|&(start, _)| start <= self.first) {
            self.terms.pop_front();
        }
        true
    }

    /// Drops all records of a removed or damaged replica.
    pub fn discard(&mut self, gone: Gone) {
        self.gone = Some(gone);
        self.state = GroupState::default();
        self.cache.clear();
        self.terms.clear();
        self.first = self.end;
    }

    /// Asserts that the cache and the terms match the submitted records.
    pub fn check(&self, replica: ReplicaId) {
        let (first, end, cached) = (self.first, self.end, self.cache.len() as u64);
        assert!(
            first <= end && cached <= end - first,
            "{replica}: {cached} of the records {first}..{end} are cached"
        );
        let terms_from = self.terms.front().map(|&(start, _)| start);
        assert!(
            self.is_empty() || terms_from.is_some_and(|start| start <= first),
            "{replica}: the terms of the records {first}..{end} start at {terms_from:?}"
        );
    }

    fn cache_first(&self) -> u64 {
        self.end - self.cache.len() as u64
    }

    /// The part of `range` that exists.
    pub fn clip(&self, range: &Range<u64>) -> Range<u64> {
        range.start.max(self.first)..range.end.min(self.end)
    }

    /// Plans a read of at least one record, and of more up to `bytes_max`. Returns the locations to read from
    /// disk, starting at `range.start`, and the cached records that follow them.
    pub fn plan_read(&self, range: Range<u64>, bytes_max: u64) -> (Vec<Loc>, Vec<Record>) {
        let cached = self.cache_first();
        let (mut locs, mut records, mut bytes) = (Vec::new(), Vec::new(), 0u64);
        let mut admit = |more: u64| {
            let first = bytes == 0;
            bytes += more;
            first || bytes <= bytes_max
        };
        let skip = |from: u64, to: u64| usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX);
        let on_disk = skip(range.start, cached.min(range.end));
        let durable = self.durable.first..self.durable.first + self.durable.locs.len() as u64;
        assert!(
            on_disk == 0 || (durable.start <= range.start && cached.min(range.end) <= durable.end),
            "the records {range:?} are neither durable ({durable:?}) nor cached ({cached}..)"
        );
        for loc in self.durable.locs.iter().skip(skip(self.durable.first, range.start)).take(on_disk) {
            if !admit(loc.len.into()) {
                return (locs, records);
            }
            locs.push(*loc);
        }
        let from = range.start.max(cached);
        let wanted = self.cache.iter().skip(skip(cached, from)).take(skip(from, range.end));
        for (index, hit) in (from..).zip(wanted) {
            if !admit(super::frame::frame_bytes(hit.payload.len())) {
                break;
            }
            records.push(Record { index, term: hit.term, payload: hit.payload.clone() });
        }
        (locs, records)
    }

    /// Cost of a record in the cache, in bytes.
    pub fn cached_cost(payload: &Bytes) -> u64 {
        payload.len() as u64 + CACHED_OVERHEAD
    }

    /// Drops records with serial numbers up to `serial` from the cache. They are durable, so they can be read again.
    pub fn evict(&mut self, serial: u64) {
        let serial = serial.min(self.durable_serial);
        while self.cache.front().is_some_and(|cached| cached.serial <= serial) {
            self.cache.pop_front();
        }
        if self.cache.is_empty() {
            self.cache.shrink_to(64);
        }
    }

    /// Marks the records up to `serial` as durable. `bytes` is the size of the newly flushed frames.
    pub fn flushed(&mut self, serial: u64, bytes: u64) {
        assert!(
            (self.durable_serial..=self.serial).contains(&serial) && bytes <= self.unflushed_bytes,
            "flushed record {serial} of {}..={}, and {bytes} of {} bytes",
            self.durable_serial,
            self.serial,
            self.unflushed_bytes
        );
        self.durable_serial = serial;
        self.unflushed_bytes -= bytes;
    }
}

impl Durable {
    pub fn push(&mut self, replica: ReplicaId, index: u64, loc: Loc) {
        if self.locs.is_empty() {
            self.first = index;
        }
        let expected = self.first + self.locs.len() as u64;
        assert!(index == expected, "{replica}: record {index} is durable where {expected} is expected");
        self.locs.push_back(loc);
        self.bytes += u64::from(loc.len);
    }

    /// Points a record at its copy, and returns its old location.
    pub fn relocate(&mut self, index: u64, to: Loc) -> Loc {
        let at = index.checked_sub(self.first).and_then(|at| usize::try_from(at).ok());
        match at.and_then(|at| self.locs.get_mut(at)) {
            // The copy of a damaged record has no payload.
            Some(from) if from.len == to.len || u64::from(to.len) == super::frame::frame_bytes(0) => {
                self.bytes -= u64::from(from.len - to.len);
                std::mem::replace(from, to)
            }
            from => panic!("record {index} is moved from {from:?} to {to:?}"),
        }
    }

    /// Removes the records from `first_removed` on, calling `released` for each.
    pub fn truncate(&mut self, first_removed: u64, mut released: impl FnMut(Loc)) {
        while self.first + self.locs.len() as u64 > first_removed {
            let Some(loc) = self.locs.pop_back() else { break };
            self.bytes -= u64::from(loc.len);
            released(loc);
        }
    }

    /// Removes the records up to and including `through`, calling `released` for each.
    pub fn purge(&mut self, through: Position, mut released: impl FnMut(Loc)) {
        if self.state.purged.is_some_and(|(_, purged)| purged >= through.1) {
            return;
        }
        self.state.purged = Some(through);
        while self.first <= through.1 {
            let Some(loc) = self.locs.pop_front() else { break };
            self.first += 1;
            self.bytes -= u64::from(loc.len);
            released(loc);
        }
    }

    /// Removes all records and state, calling `released` for each record.
    pub fn clear(&mut self, released: impl FnMut(Loc)) {
        std::mem::take(&mut self.locs).into_iter().for_each(released);
        self.bytes = 0;
        self.state = GroupState::default();
    }

    /// Whether the replica has any records, state or damage to keep.
    pub fn is_live(&self) -> bool {
        !self.locs.is_empty() || self.damage.is_some() || self.state != GroupState::default()
    }

    pub fn to_record(&self) -> StateRecord {
        StateRecord {
            state: self.state.clone(),
            first: self.first,
            end: self.first + self.locs.len() as u64,
            damage: self.damage.as_ref().map(DamageRecord::from),
        }
    }
}

impl From<&Damage> for DamageRecord {
    fn from(damage: &Damage) -> Self {
        // Truncated, because a state record has a size limit.
        let short = |text: String| text.chars().take(512).collect();
        let name = damage.path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        Self { path: short(name), offset: damage.offset, detail: short(damage.detail.clone()) }
    }
}
