//! Holds, and the trimming of change records (I8).
//!
//! Writes trim as they add, so the size limits hold at any write rate. The leader proposes only what time makes due.
//! Scans start at `Header::changes_trimmed` and never visit the tombstones before it.

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::hold_change::Action;
use borough_proto::wire::{self, Hold};
use bytes::Bytes;
use prost::Message;

use super::history::History;
use super::lost_ids::{IDS_AS_WRITTEN_MAX, IDS_MAX};
use super::reserve::{Mark, Reserves};
use super::{Rules, decode, position_of, record_range};
use crate::apply::overlay::Overlay;
use crate::apply::{Apply, begin_trial, bytes_u64};
use crate::{Header, SLOT_MAX, View, damaged, keys};

// All replicas must agree on these two limits: they are part of the log's meaning.
/// Writes trim whenever they have added this much, or a sixteenth of the limit if that is less.
const STEP_BYTES_MAX: u64 = 64 << 10;
/// The most bytes that one trim entry removes.
const TRIM_BYTES_MAX: u64 = 512 << 10;

/// How much of the records that it removes an entry keeps in memory. A large write can remove twice what it adds.
const DUE_BYTES_MAX: u64 = 1 << 20;

/// The fields of a `ChangeRecord` that trimming needs.
#[derive(Message)]
pub(super) struct Outline {
    #[prost(uint64, tag = "1")]
    position: u64,
    #[prost(uint64, tag = "2")]
    stamp_ms: u64,
    #[prost(uint32, tag = "4")]
    pub collection: u32,
    #[prost(uint64, tag = "14")]
    unit: u64,
    /// Set in the records of format 3 whose collection was recorded.
    #[prost(int32, optional, tag = "110")]
    pub images: Option<i32>,
}

impl Outline {
    pub fn mark(&self) -> Mark {
        Mark { position: self.position, time_ms: self.stamp_ms }
    }
}

/// A record that has to leave the log.
struct Due {
    key: Bytes,
    /// `None` beyond [`DUE_BYTES_MAX`]. It is then read again.
    value: Option<Bytes>,
    record: Outline,
    why: Why,
}

#[derive(Clone, Copy, PartialEq)]
enum Why {
    /// The record is too old, or has no reader.
    Age,
    Size,
    /// The log exceeds even the limit for held records.
    Held,
}

fn hold_key(name: &str) -> Bytes {
    [&[keys::HOLD], name.as_bytes()].concat().into()
}

pub(super) fn holds_in<V: View + ?Sized>(
    overlay: &Overlay<'_, V>,
) -> Result<Vec<(String, Hold)>, StoreError> {
    overlay.first(keys::prefixed(&[keys::HOLD]), usize::MAX, |key, value| {
        Ok((String::from_utf8_lossy(&key.slice(1..)).into_owned(), decode(value)?))
    })
}

/// The shard's holds, by name.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn holds<V: View + ?Sized>(view: &V) -> Result<Vec<(String, Hold)>, StoreError> {
    holds_in(&Overlay::new(view))
}

/// The size of the records after `position`, and the position of the last that it counts. It stops at about `budget`
/// bytes.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn size_after<V: View + ?Sized>(
    view: &V,
    mut position: u64,
    budget: u64,
) -> Result<(u64, u64), StoreError> {
    let mut bytes = 0;
    for entry in view.scan(record_range(position, u64::MAX), false) {
        let (key, value) = entry?;
        // Records can share a position.
        if bytes >= budget && position_of(&key) > position {
            break;
        }
        (bytes, position) = (bytes + bytes_u64(key.len() + value.len()), position_of(&key));
    }
    Ok((bytes, position))
}

/// Whether an entry with `trim_before_ms` would remove a hold or a record at the time of `header`.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn is_trim_due<V: View + ?Sized>(
    view: &V,
    header: Header,
    rules: std::sync::Arc<Rules>,
    before_ms: u64,
) -> Result<bool, StoreError> {
    let mut trial = begin_trial(view, header);
    trial.shard.rules = rules;
    let reserved = trial.shard.rules.reserved_bytes();
    trial.trim(before_ms, 1, IDS_MAX)?;
    Ok(trial.header != header
        || trial.shard.rules.reserved_bytes() != reserved
        || holds(view)?.iter().any(|(_, hold)| hold.until_ms <= header.time_ms))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Creates or replaces a hold.
    pub(crate) fn put_hold(&mut self, name: &str, hold: Hold) {
        self.header.has_changes = true;
        self.overlay.put(hold_key(name), hold.encode_to_vec().into());
        if hold.record_all {
            self.set_record_all(true);
        }
    }

    pub(crate) fn drop_hold(&mut self, name: &str) -> Result<(), StoreError> {
        self.overlay.remove(hold_key(name));
        if self.shard.rules.all.is_some() {
            let wanted = holds_in(&self.overlay)?.iter().any(|(_, hold)| hold.record_all);
            self.set_record_all(wanted);
        }
        Ok(())
    }

    pub(super) fn change_hold(&mut self, change: &wire::HoldChange) -> Result<(), StoreError> {
        let now = self.header.end_of(self.entry.index);
        let old = self.overlay.get(&hold_key(&change.name))?.map(decode::<Hold>).transpose()?;
        let moved = old.map(|hold| Hold { position: hold.position.max(change.position.min(now)), ..hold });
        let intact = moved.filter(|hold| hold.position >= self.header.changes_trimmed);
        let hold = match (change.action(), intact) {
            (Action::Release, _) | (Action::Renew, None) => return self.drop_hold(&change.name),
            (_, Some(hold)) if hold.record_all || !change.record_all => hold,
            _ => {
                self.drop_hold(&change.name)?;
                Hold { position: now, until_ms: 0, record_all: change.record_all }
            }
        };
        self.put_hold(
            &change.name,
            Hold { until_ms: self.header.time_ms.saturating_add(change.ttl_ms), ..hold },
        );
        Ok(())
    }

    pub(super) fn enforce_retention(&mut self, before_ms: u64) -> Result<(), StoreError> {
        for (name, hold) in holds_in(&self.overlay)? {
            if hold.until_ms <= self.header.time_ms {
                self.drop_hold(&name)?;
            }
        }
        self.trim(before_ms, TRIM_BYTES_MAX, IDS_MAX)
    }

    /// Trims the log in step with writes. `bytes_before` is the size of the records before the current entry.
    pub(crate) fn trim_as_written(&mut self, bytes_before: u64) -> Result<(), StoreError> {
        let bytes = self.header.changes_bytes;
        let exceeded = |limits: &wire::ChangeLimits| {
            bytes > bytes_before && bytes + self.shard.rules.counted_reserved_bytes() > limits.bytes_max
        };
        let Some(limits) = self.shard.rules.limits.filter(exceeded) else {
            return Ok(());
        };
        let step = (limits.bytes_max / 16).clamp(1, STEP_BYTES_MAX);
        if bytes / step == bytes_before / step {
            return Ok(());
        }
        // Trim more than was added, so that an existing excess shrinks too.
        self.trim(0, (bytes - bytes_before + step) * 2, IDS_AS_WRITTEN_MAX)
    }

    /// Removes the oldest records that are due, until `budget` bytes are gone. Keeps notes of `ids_max` ids.
    fn trim(&mut self, before_ms: u64, budget: u64, ids_max: usize) -> Result<(), StoreError> {
        if let Some(mut reserves) = self.shard.rules.reserves.clone() {
            let mut history = self.shard.rules.history.clone();
            self.trim_reserves(&mut reserves, &mut history, before_ms, budget)?;
            self.store_reserves(Some(reserves));
            self.store_history(history);
        }
        let header = self.header;
        let Some(limits) = self.shard.rules.limits.filter(|_| header.changes_last > header.changes_trimmed)
        else {
            return Ok(());
        };
        let (mut reserves, shares_limit) = (self.shard.rules.reserves.clone(), self.shares_limit());
        let mut history = self.shard.rules.history.clone();
        let due = self.due_records(limits, before_ms, budget)?;
        for one @ Due { key, record, why, .. } in &due {
            let value = &self.value_of(one)?;
            let bytes = bytes_u64(key.len() + value.len());
            if record.images.is_some() {
                self.count_change(record.collection, -bytes.cast_signed());
            }
            let (mut kept, is_offered) = (false, shares_limit && *why != Why::Age);
            let inherited = history.as_mut().and_then(|history| history.notes_for(key));
            let notes = if let Some(notes) = inherited {
                kept = is_offered && self.offer_merged(&mut reserves, (key, value), record);
                if !kept {
                    self.note_collection(notes, record);
                }
                Some(notes)
            } else if is_offered && record.position > self.shard.rules.newest_merge().position {
                kept = self.offer(&mut reserves, (key, value), record);
                reserves.as_mut()
            } else {
                self.note_lost(&mut reserves, record);
                reserves.as_mut()
            };
            if let Some(notes) = notes {
                self.note_id(notes, key, record);
            }
            match why {
                Why::Age => self.batch.swept.changes_aged += 1,
                Why::Size => self.batch.swept.changes_evicted += u64::from(!kept),
                Why::Held => self.batch.swept.changes_held += 1,
            }
            self.header.changes_bytes = self.reduced(self.header.changes_bytes, bytes);
            (self.header.changes_trimmed, self.header.changes_trimmed_ms) =
                (record.position, record.stamp_ms);
        }
        if !due.is_empty() {
            let mut ids = reserves.as_mut().and_then(|reserves| reserves.ids.as_mut());
            if let Some(ids) = &mut ids {
                ids.limit(ids_max);
            }
            if let Some(history) = &mut history {
                history.limit_ids(ids_max, ids.as_deref());
            }
        }
        self.store_reserves(reserves);
        self.store_history(history.filter(|history| history.is_needed(self.header.changes_trimmed)));
        for one in due {
            let value = (!self.shard.queues.is_empty()).then(|| self.value_of(&one)).transpose()?;
            self.overlay.remove(one.key);
            if let Some(value) = value {
                self.keep_unacknowledged(&value)?;
            }
        }
        Ok(())
    }

    fn value_of(&self, due: &Due) -> Result<Bytes, StoreError> {
        let stored =
            || self.overlay.get(&due.key)?.ok_or_else(|| damaged("change feed record", &"not found"));
        due.value.clone().map_or_else(stored, Ok)
    }

    fn store_reserves(&mut self, reserves: Option<Reserves>) {
        if reserves != self.shard.rules.reserves {
            self.edit_rules(|rules| rules.reserves = reserves);
        }
    }

    fn store_history(&mut self, history: Option<History>) {
        if history != self.shard.rules.history {
            self.edit_rules(|rules| rules.history = history);
        }
    }

    fn due_records(
        &self,
        limits: wire::ChangeLimits,
        before_ms: u64,
        budget: u64,
    ) -> Result<Vec<Due>, StoreError> {
        let held_after =
            holds_in(&self.overlay)?.iter().map(|(_, hold)| hold.position).min().unwrap_or(u64::MAX);
        // Without a recorded collection, only holders can read.
        let bytes_max = if self.shard.rules.collections.is_empty() { 0 } else { limits.bytes_max };
        let (reserved, shares_limit) = (self.shard.rules.counted_reserved_bytes(), self.shares_limit());
        let (mut due, mut left) = (Vec::<Due>::new(), self.header.changes_bytes);
        for entry in self.overlay.scan(record_range(self.header.changes_trimmed, u64::MAX)) {
            let (key, value) = entry?;
            let record: Outline = decode(value.clone())?;
            // Positions from before a merge are not comparable, so none is removed until all are due.
            let history =
                self.shard.rules.history.as_ref().filter(|history| record.position <= history.position);
            let too_old = history.map_or(record.stamp_ms, |history| history.time_ms) < before_ms;
            let inherited_bytes = history.map_or(0, |history| history.bytes);
            // Each source of a merge had the limit for held records to itself too.
            let extra_bytes = if self.header.has(Feature::InheritedReserves) { inherited_bytes } else { 0 };
            let held_bytes_max = limits.held_bytes_max.saturating_add(extra_bytes);
            let (is_due, why) = if record.position > held_after {
                (left > held_bytes_max, Why::Held)
            } else if too_old || bytes_max == 0 {
                (true, Why::Age)
            } else {
                let limit = bytes_max.saturating_add(inherited_bytes).min(held_bytes_max).max(bytes_max);
                (left + reserved > limit, Why::Size)
            };
            // Records with the same position are removed together, and so are those of a unit that a reserve may keep.
            // The units of merged sources are interleaved, but each lies within one log entry.
            let unit = |record: &Outline| history.map_or(record.unit, |_| record.position | SLOT_MAX as u64);
            let belongs = due.last().is_some_and(|Due { record: last, .. }| {
                last.position == record.position
                    || (shares_limit && why == Why::Size && unit(last) == unit(&record))
            });
            if !belongs && (!is_due || self.header.changes_bytes - left >= budget) {
                break;
            }
            left = left.saturating_sub(bytes_u64(key.len() + value.len()));
            let value = (self.header.changes_bytes - left <= DUE_BYTES_MAX).then_some(value);
            due.push(Due { key, value, record, why });
        }
        Ok(due)
    }
}
