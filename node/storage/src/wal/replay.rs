//! Rebuilds the durable side of each replica from the log's frames, in order.
//!
//! Replay starts at the oldest needed segment, whose first batch has every replica's state and range of
//! records. Because of `Moved` frames, a record can appear after truncations and appends that are newer than
//! it. Records are therefore collected in any order, and only the final result must have no gaps.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use super::codec::{self, GenerationRecord, StateRecord};
use super::frame::{FrameHeader, Kind};
use super::index::{Durable, Group, Loc, View};
use super::record::{GroupState, VoteRecord};
use super::segment::{HEADER, segment_path};
use super::{Damage, ReplicaId};

#[derive(Debug)]
struct Found {
    term: u64,
    loc: Loc,
    /// Its payload matches its checksum.
    checksum_ok: bool,
}

#[derive(Debug, Default)]
struct Replica {
    state: GroupState,
    /// Records `first..end` must all be found by the end of the replay.
    first: u64,
    end: u64,
    records: BTreeMap<u64, Found>,
    /// Stays until the replica is removed.
    damage: Option<Damage>,
    /// A corrupt state frame. A later frame with the whole state clears this.
    state_fault: Option<Damage>,
}

/// A frame with a valid header, and its location.
pub(super) struct Frame<'a> {
    pub header: FrameHeader,
    pub payload: &'a [u8],
    pub loc: Loc,
    /// The payload matches its checksum.
    pub checksum_ok: bool,
}

#[derive(Debug, Default)]
pub(super) struct Replay {
    replicas: HashMap<ReplicaId, Replica>,
}

impl Replay {
    pub fn apply(&mut self, frame: &Frame<'_>, path: &Path) {
        let replica = frame.header.replica;
        if frame.header.kind == Kind::Remove {
            self.replicas.remove(&replica);
            return;
        }
        let found = self.replicas.entry(replica).or_default();
        if found.damage.is_none()
            && let Err(detail) = found.apply(frame)
        {
            let damage = Damage::new(path, frame.loc.offset.into(), detail).of(replica);
            match frame.header.kind {
                Kind::Vote | Kind::Generation | Kind::State => found.state_fault = Some(damage),
                Kind::Append
                | Kind::Moved
                | Kind::Committed
                | Kind::Truncate
                | Kind::Purge
                | Kind::Remove => {
                    found.damage = Some(damage);
                }
            }
        }
    }

    /// Checks that a new segment starts with the state of every live replica; `stated` lists those it has.
    /// Earlier segments may be freed before the next recovery, which would silently lose a missing state
    /// (I10).
    pub fn begin_segment(&mut self, stated: &BTreeSet<ReplicaId>, path: &Path) {
        self.replicas.retain(|replica, found| stated.contains(replica) || found.is_live());
        let unstated = self.replicas.iter_mut().filter(|(replica, _)| !stated.contains(replica));
        for (&replica, found) in unstated {
            let damage =
                || Damage::new(path, HEADER as u64, "the segment does not begin with its state").of(replica);
            found.damage.get_or_insert_with(damage);
        }
    }

    /// Returns the recovered replicas and any damage found in them.
    pub fn finish(self, dir: &Path) -> (Vec<Group>, Vec<Damage>) {
        let (mut groups, mut damages) = (Vec::new(), Vec::new());
        for (replica, found) in self.replicas {
            let unreadable = found.first_unreadable(dir).map(|damage| damage.of(replica));
            let (durable, terms) = found.finish(dir, replica);
            damages.extend(durable.damage.clone().or(unreadable));
            if durable.is_live() {
                groups.push(Group::new(replica, View::recovered(durable, terms.into_iter())));
            }
        }
        damages.sort_by_key(|damage| damage.replica);
        (groups, damages)
    }
}

impl Replica {
    /// Matches the test that the writer applies when it starts a segment.
    fn is_live(&self) -> bool {
        let damaged = self.damage.is_some() || self.state_fault.is_some();
        damaged || self.first < self.end || self.state != GroupState::default()
    }

    fn apply(&mut self, frame: &Frame<'_>) -> Result<(), String> {
        let (index, term) = (frame.header.index, frame.header.term);
        match frame.header.kind {
            Kind::Append => {
                if self.first == self.end {
                    (self.first, self.end) = (index, index);
                }
                if index != self.end {
                    return Err(format!("record {index} follows {}", self.end));
                }
                self.end = index.checked_add(1).ok_or("record index overflows")?;
                self.records.insert(index, Found { term, loc: frame.loc, checksum_ok: frame.checksum_ok });
            }
            Kind::Moved => {
                if !(self.first..self.end).contains(&index) {
                    return Err(format!("moved record {index} is not among {}..{}", self.first, self.end));
                }
                self.records.insert(index, Found { term, loc: frame.loc, checksum_ok: frame.checksum_ok });
            }
            Kind::Committed => self.state.committed = Some((term, index)),
            Kind::Truncate => {
                self.records.split_off(&index);
                self.end = self.end.min(index).max(self.first);
            }
            Kind::Purge => self.purge(term, index)?,
            Kind::Vote => self.state.vote = Some(decode::<VoteRecord>(frame)?),
            Kind::Generation => {
                let record: GenerationRecord = decode(frame)?;
                self.state.generation = record.generation;
                self.state.snapshot = record.snapshot;
                if let Some((term, index)) = record.purged {
                    self.purge(term, index)?;
                }
            }
            Kind::State => self.restore(decode(frame)?)?,
            Kind::Remove => {}
        }
        Ok(())
    }

    fn purge(&mut self, term: u64, index: u64) -> Result<(), String> {
        if self.state.purged.is_some_and(|(_, purged)| purged >= index) {
            return Ok(());
        }
        let next = index.checked_add(1).ok_or("purged index overflows")?;
        self.state.purged = Some((term, index));
        self.records = self.records.split_off(&next);
        self.first = self.first.max(next);
        self.end = self.end.max(self.first);
        Ok(())
    }

    fn restore(&mut self, record: StateRecord) -> Result<(), String> {
        let (first, end) = (record.first, record.end);
        let purged = record.state.purged.map_or(0, |(_, purged)| purged);
        if first > end || purged == u64::MAX {
            return Err(format!("state of records {first}..{end}, purged up to {purged}"));
        }
        self.state = record.state;
        (self.first, self.end) = (first, end);
        self.records.split_off(&self.end);
        self.records = self.records.split_off(&self.first);
        self.state_fault = None;
        self.damage = record.damage.map(|damage| {
            let detail = damage.detail;
            Damage { replica: None, path: damage.path.into(), offset: damage.offset, detail }
        });
        Ok(())
    }

    /// Returns the durable side and the records' terms. A replica whose state is damaged keeps only its
    /// damage report.
    fn finish(self, dir: &Path, replica: ReplicaId) -> (Durable, Vec<u64>) {
        let damage = self.find_damage(dir);
        if let Some(damage) = damage {
            // The recorded path may be relative to another working directory.
            let path = damage.path.file_name().map_or_else(|| damage.path.clone(), |name| dir.join(name));
            let damage = Damage { path, ..damage }.of(replica);
            return (Durable { damage: Some(damage), ..Durable::default() }, Vec::new());
        }
        let mut durable = Durable { state: self.state, first: self.first, ..Durable::default() };
        for (&index, found) in &self.records {
            durable.push(replica, index, found.loc);
        }
        (durable, self.records.values().map(|found| found.term).collect())
    }

    /// The first record with a corrupt payload. It keeps its place, because its index and term are intact.
    fn first_unreadable(&self, dir: &Path) -> Option<Damage> {
        let (index, bad) = self.records.iter().find(|(_, found)| !found.checksum_ok)?;
        let detail = format!("record {index} does not match its checksum");
        Some(Damage::new(&segment_path(dir, bad.loc.segment), bad.loc.offset.into(), detail))
    }

    fn find_damage(&self, dir: &Path) -> Option<Damage> {
        // A corrupt state frame can make later frames look wrong too, so report it first.
        if let Some(damage) = self.state_fault.as_ref().or(self.damage.as_ref()) {
            return Some(damage.clone());
        }
        let missing = (self.first..self.end).zip(self.records.keys()).find(|(index, key)| index != *key);
        let missing = missing.map(|(index, _)| index).or_else(|| {
            let next = self.first + self.records.len() as u64;
            (next < self.end).then_some(next)
        });
        missing.map(|index| Damage::new(dir, 0, format!("record {index} is missing from all segments")))
    }
}

fn decode<T: bincode::Decode<()>>(frame: &Frame<'_>) -> Result<T, String> {
    if frame.checksum_ok {
        codec::decode(frame.payload)
    } else {
        Err("state does not match its checksum".to_owned())
    }
}
