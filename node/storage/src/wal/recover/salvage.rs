//! Reads what is intact in the log of a stopped node, without changing it. Unlike recovery, it goes on after damage.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use borough_proto::ReplicaId;

use super::{Batches, list};
use crate::wal::codec::{self, GenerationRecord, StateRecord};
use crate::wal::frame::Kind;
use crate::wal::index::Loc;
use crate::wal::replay::Frame;
use crate::wal::segment::{HEADER, Segment};
use crate::wal::{Damage, Position, Record, WalError};

/// The replicas of one log.
#[derive(Debug, Default)]
pub struct Salvage {
    pub replicas: BTreeMap<ReplicaId, SalvagedLog>,
    /// Places where frames of unknown replicas are unreadable.
    pub damage: Vec<WalError>,
}

/// One replica's records, which may have gaps. Only their locations are in memory.
#[derive(Debug, Clone, Default)]
pub struct SalvagedLog {
    /// The generation of the engine's space and the Raft layer's data, unless no frame with them is left.
    pub generation: Option<(u64, Vec<u8>)>,
    /// A node has marked the log as damaged, so its last records may be gone.
    pub condemned: bool,
    records: BTreeMap<u64, Stored>,
}

#[derive(Debug, Clone)]
struct Stored {
    term: u64,
    replica: ReplicaId,
    /// `None` if the payload does not match its checksum.
    place: Option<(Arc<Segment>, Loc)>,
}

impl Salvage {
    /// # Errors
    /// [`WalError::Io`] if a file cannot be opened.
    pub fn read(dir: &Path) -> Result<Self, WalError> {
        let mut salvage = Self::default();
        let mut files = list(dir)?.segments.into_keys().peekable();
        while let Some(sequence) = files.next() {
            let segment = match Segment::open_as(dir, sequence, false) {
                Ok((segment, _)) => Arc::new(segment),
                Err(error @ WalError::Damaged(_)) => {
                    salvage.damage.push(error);
                    continue;
                }
                Err(error) => return Err(error),
            };
            // Only the end of the last segment can be torn. The next header says where any other ends.
            let next = files.peek().and_then(|_| Segment::open_as(dir, sequence + 1, false).ok());
            if let Err(error) = salvage.add_segment(&segment, next.map(|(_, header)| header.previous_end)) {
                salvage.damage.push(error);
            }
        }
        Ok(salvage)
    }

    fn add_segment(&mut self, segment: &Arc<Segment>, end: Option<u64>) -> Result<(), WalError> {
        let damage = |at, detail: &str| WalError::Damaged(Damage::new(&segment.path, at, detail));
        let (mut batches, mut at) = (Batches::new(segment)?, HEADER as u64);
        while end.is_none_or(|end| at < end) {
            let Some(batch) = batches.header_at(at)? else {
                let next = batches.next_batch(at + 1)?;
                if next.is_some() || end.is_some() || batches.bytes < segment.capacity {
                    self.damage.push(damage(at, "bad batch header"));
                }
                let Some(next) = next else { break };
                at = next;
                continue;
            };
            if !batches.load(&batch)? {
                return Err(damage(at, "the batch is truncated"));
            }
            at = batches.end_of(&batch);
            let whole = batches.frames(&batch).all(|frame| frame.is_ok_and(|frame| frame.checksum_ok));
            if !whole && end.is_none() && batches.next_batch(at)?.is_none() {
                break;
            }
            for frame in batches.frames(&batch) {
                match frame {
                    Ok(frame) if frame.header.kind == Kind::Remove => {
                        self.replicas.remove(&frame.header.replica);
                    }
                    Ok(frame) => self.replicas.entry(frame.header.replica).or_default().add(segment, &frame),
                    Err(at) => self.damage.push(damage(at, "bad frame header")),
                }
            }
        }
        Ok(())
    }
}

impl SalvagedLog {
    fn add(&mut self, segment: &Arc<Segment>, frame: &Frame<'_>) {
        let (index, term, replica) = (frame.header.index, frame.header.term, frame.header.replica);
        let payload = if frame.checksum_ok { frame.payload } else { &[] };
        match frame.header.kind {
            kind @ (Kind::Append | Kind::Moved) => {
                if kind == Kind::Append {
                    self.truncate(index);
                }
                // Cleaning drops a damaged payload.
                let place = (!payload.is_empty()).then(|| (Arc::clone(segment), frame.loc));
                self.records.insert(index, Stored { term, replica, place });
            }
            Kind::Truncate => self.truncate(index),
            Kind::Purge => self.keep_from(index.saturating_add(1)),
            Kind::Generation => {
                let Ok(record) = codec::decode::<GenerationRecord>(payload) else { return };
                self.keep_from(record.purged.map_or(0, |(_, index)| index.saturating_add(1)));
                self.generation = Some((record.generation, record.snapshot));
            }
            Kind::State => match codec::decode::<StateRecord>(payload) {
                Ok(record) if record.damage.is_some() => self.condemned = true,
                Ok(record) => {
                    self.truncate(record.end);
                    self.keep_from(record.first);
                    self.generation = Some((record.state.generation, record.state.snapshot));
                }
                Err(_) => {}
            },
            Kind::Vote | Kind::Committed | Kind::Remove => {}
        }
    }

    /// Removes the records from `index` on.
    pub fn truncate(&mut self, index: u64) {
        while self.records.last_key_value().is_some_and(|(&last, _)| last >= index) {
            self.records.pop_last();
        }
    }

    fn keep_from(&mut self, index: u64) {
        self.records = self.records.split_off(&index);
    }

    /// The last record, readable or not.
    pub fn last(&self) -> Option<Position> {
        self.records.last_key_value().map(|(&index, stored)| (stored.term, index))
    }

    pub fn term_at(&self, index: u64) -> Option<u64> {
        self.records.get(&index).map(|stored| stored.term)
    }

    /// The lowest index from which all records through `last` are readable.
    pub fn readable_from(&self, last: u64) -> Option<u64> {
        let records = self.records.range(..=last).rev().zip((0..=last).rev());
        let run = records.take_while(|((index, stored), wanted)| *index == wanted && stored.place.is_some());
        run.last().map(|(_, index)| index)
    }

    /// Takes the records that it lacks from another log of its group. Two Raft logs are equal up to any index at
    /// which they have the same term.
    pub fn fill_from(&mut self, other: &Self) {
        let shared = self.records.iter().rev().find(|(index, own)| other.term_at(**index) == Some(own.term));
        let Some((&shared, _)) = shared else { return };
        for (&index, stored) in other.records.range(..=shared) {
            if self.records.get(&index).is_none_or(|own| own.place.is_none()) {
                self.records.insert(index, stored.clone());
            }
        }
    }

    /// `None` if the record is missing or unreadable.
    pub fn read(&self, index: u64) -> Option<Record> {
        let (stored, mut records) = (self.records.get(&index)?, Vec::new());
        let (segment, loc) = stored.place.as_ref()?;
        segment.read_records(stored.replica, index, &[*loc], &mut records).ok()?;
        records.pop()
    }
}
