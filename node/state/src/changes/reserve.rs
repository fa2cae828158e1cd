//! Shares a shard's size limit for change records among its recorded collections. Format 3.
//!
//! The log is trimmed from its oldest end, whoever filled it. But a record whose collection is within an equal share of
//! the limit moves to that collection's **reserve**, where reads of the one collection still find it. Reserves count
//! towards the limit. Splits and merges do not copy them.
//!
//! Records move to a reserve because holds, backups and merges rely on one position below which the log is
//! gone. Trimming each collection separately would need such a position for each.
//!
//! From format 6, even an empty reserve notes the last record that its collection has lost, and splits and merges pass
//! that on. A watcher of a quiet collection can therefore resume however far the log has been trimmed.

use std::collections::BTreeMap;

use borough_proto::format::Feature;
use borough_proto::wire::{self, ChangeFilter};
use bytes::Bytes;
use prost::Message;

use super::lost_ids::LostIds;
use super::read::page_of;
use super::retention::Outline;
use super::{Query, Rules, decode, hash_of, record_range};
use crate::apply::bytes_u64;
use crate::store::{KeyRange, StoreError};
use crate::{Apply, Header, View, keys};

/// A position and its time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub(super) struct Mark {
    #[prost(uint64, tag = "1")]
    pub position: u64,
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Reserves {
    /// Up to this mark, the log was trimmed without regard to shares.
    #[prost(message, required, tag = "1")]
    pub floor: Mark,
    #[prost(btree_map = "uint32, message", tag = "2")]
    collections: BTreeMap<u32, Reserve>,
    /// Reads of one id use no reserve, so a record counts here as soon as it leaves the log. Format 6.
    #[prost(message, optional, tag = "1710")]
    pub ids: Option<LostIds>,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct Reserve {
    /// The size of the reserve's records, counted as in the log.
    #[prost(uint64, tag = "1")]
    bytes: u64,
    /// The newest record of the collection that is lost.
    #[prost(message, required, tag = "2")]
    dropped: Mark,
    /// No record is left up to this position. Scans start there, past the engine's tombstones.
    #[prost(uint64, tag = "3")]
    cleared: u64,
    /// The newest record that the reserve has taken. Format 6.
    #[prost(message, optional, tag = "1711")]
    newest: Option<Mark>,
}

impl Reserves {
    /// These reserves without their records, which all lie at or before `trimmed` and now count as lost.
    pub(super) fn emptied(&self, trimmed: Mark) -> Self {
        let emptied = |own: &Reserve| Reserve {
            dropped: if own.bytes > 0 { own.dropped.max(own.newest.unwrap_or(trimmed)) } else { own.dropped },
            ..Reserve::default()
        };
        let collections = self.collections.iter().map(|(&id, own)| (id, emptied(own))).collect();
        Self { floor: self.floor, collections, ids: self.ids.clone() }
    }

    /// What a source with the reserves `own` has lost of the collections in `joined`. Its log is gone up to `trimmed`.
    pub(super) fn of_source(own: Option<&Self>, trimmed: Mark, joined: &Rules) -> Self {
        let mut lost =
            own.map_or_else(|| Self { floor: trimmed, ..Self::default() }, |own| own.emptied(trimmed));
        lost.collections.retain(|id, _| joined.collections.contains_key(id));
        lost.ids.get_or_insert_with(|| LostIds::unknown_through(trimmed.position));
        lost
    }

    /// These losses from before the merge at the position `merge`, together with the `later` ones.
    pub(super) fn followed_by(&self, later: Option<&Self>, merge: u64) -> Self {
        let Some(mut all) = later.cloned() else { return self.clone() };
        // A floor at the merge only stands for the losses before it.
        all.floor = if all.floor.position > merge { all.floor.max(self.floor) } else { self.floor };
        for (&id, own) in &self.collections {
            all.note(id, own.dropped);
        }
        all.ids = all.ids.take().zip(self.ids.as_ref()).map(|(mut ids, earlier)| {
            ids.extend_back(earlier, merge);
            ids
        });
        all
    }

    fn note(&mut self, collection: u32, lost: Mark) {
        let own = self.collections.entry(collection).or_default();
        own.dropped = own.dropped.max(lost);
    }
}

/// The key in a collection's reserve for the log's key `key`.
fn reserved_key(collection: u32, key: &[u8]) -> Bytes {
    keys::scoped(keys::RESERVED_CHANGE, collection, key)
}

fn reserved_range(collection: u32, after: u64, through: u64) -> KeyRange {
    let (from, to) = record_range(after, through);
    (from.map(|key| reserved_key(collection, &key)), to.map(|key| reserved_key(collection, &key)))
}

impl Rules {
    /// The bytes of all reserves.
    #[doc(hidden)]
    pub fn reserved_bytes(&self) -> u64 {
        self.reserves.iter().flat_map(|reserves| reserves.collections.values()).map(|own| own.bytes).sum()
    }

    /// These rules with the state that reserves have in `newer`.
    #[doc(hidden)]
    pub fn with_reserves_of(&self, newer: &Self) -> Self {
        let mut rules = Self { reserves: newer.reserves.clone(), ..self.clone() };
        // The reserve of a collection that is no longer recorded is removed without a trace.
        rules
            .collections
            .retain(|id, rule| newer.collections.get(id).is_some_and(|new| new.since <= rule.since));
        rules
    }

    /// If a read with `filter` can use a reserve: the position after which nothing is missing, and its time.
    pub(super) fn reserve_start(&self, filter: &ChangeFilter) -> Option<(u64, u64)> {
        let (reserves, collection) = self.reserves.as_ref().zip(filter.collection.filter(|_| !filter.all))?;
        let dropped = reserves.collections.get(&collection).map(|own| own.dropped).unwrap_or_default();
        let start = dropped.max(reserves.floor);
        Some((start.position, start.time_ms))
    }

    /// If `filter` asks for one id, and its losses are noted: the position after which the log has all its records.
    pub(super) fn id_start(&self, filter: &ChangeFilter) -> Option<u64> {
        let id = filter.partition.as_deref().filter(|_| !filter.all)?;
        Some(self.reserves.as_ref()?.ids.as_ref()?.start(id))
    }

    /// What each recorded collection keeps at least.
    fn share(&self) -> u64 {
        self.limits.map_or(0, |limits| limits.bytes_max) / bytes_u64(self.collections.len().max(1))
    }
}

/// The page that comes before the one in the log, if `query` starts in a reserve and finds records there.
///
/// Records move while scans run. So read the log first, and load `header` and `rules` after that.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn read_reserve<V: View + ?Sized>(
    view: &V,
    header: &Header,
    rules: &Rules,
    query: &Query,
    end: u64,
) -> Result<Option<wire::ChangesPage>, StoreError> {
    let Some(collection) = rules.reserve_start(&query.filter).and(query.filter.collection) else {
        return Ok(None);
    };
    let scan = |after, through| {
        view.scan(reserved_range(collection, after, through), false).map(|entry| decode(entry?.1))
    };
    let page = page_of(rules, query, end.min(header.changes_trimmed), scan)?;
    Ok((page.more || !page.records.is_empty()).then_some(wire::ChangesPage { more: true, ..page }))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Adds a record of format 3 that enters or leaves the log to its collection's size.
    pub(super) fn count_change(&mut self, collection: u32, bytes: i64) {
        if self.header.has(Feature::ChangeShares) {
            let usage = self.shard.sizes.edit(collection);
            usage.changes_bytes = usage.changes_bytes.saturating_add_signed(bytes);
        }
    }

    /// The reserved records of the `wanted` collections, up to the position `through`.
    pub(crate) fn reserved_ranges(&self, wanted: impl Fn(u32) -> bool, through: u64) -> Vec<KeyRange> {
        let all = self.shard.rules.reserves.iter().flat_map(|reserves| &reserves.collections);
        all.filter(|&(&id, own)| own.bytes > 0 && wanted(id))
            .map(|(&id, own)| reserved_range(id, own.cleared, through))
            .collect()
    }

    /// Replaces a reserved record of `old_bytes`.
    pub(super) fn replace_reserved(&mut self, key: Bytes, old_bytes: usize, record: &wire::ChangeRecord) {
        let value = record.encode_to_vec();
        self.edit_rules(|rules| {
            let reserves = rules.reserves.as_mut();
            if let Some(own) = reserves.and_then(|reserves| reserves.collections.get_mut(&record.collection))
            {
                own.bytes = (own.bytes + bytes_u64(value.len())).saturating_sub(bytes_u64(old_bytes));
            }
        });
        self.overlay.put(key, value.into());
    }

    /// Whether records that the size limit removes go to reserves. Those from before a merge are in no common order.
    pub(super) fn shares_limit(&self) -> bool {
        self.header.has(Feature::ChangeShares)
            && self.shard.rules.collections.len() > 1
            && self
                .shard
                .rules
                .history
                .as_ref()
                .is_none_or(|merge| merge.position <= self.header.changes_trimmed)
    }

    /// Takes the oldest record of the log as it is trimmed. Returns whether it is kept.
    pub(super) fn offer(
        &mut self,
        reserves: &mut Option<Reserves>,
        (key, value): (&Bytes, &Bytes),
        record: &Outline,
    ) -> bool {
        let floor = self.trimmed();
        let reserves = reserves.get_or_insert_with(|| Reserves { floor, ..Reserves::default() });
        if !self.shard.rules.collections.contains_key(&record.collection) {
            return false;
        }
        let (own, bytes) =
            (reserves.collections.entry(record.collection).or_default(), bytes_u64(key.len() + value.len()));
        let fits = self.shard.sizes.of(record.collection).changes_bytes + bytes <= self.shard.rules.share();
        if fits {
            own.bytes += bytes;
            own.newest = self.header.has(Feature::SeparateExpiry).then_some(record.mark());
            self.overlay.put(reserved_key(record.collection, key), Bytes::copy_from_slice(value));
        } else {
            own.dropped = record.mark();
        }
        fits
    }

    /// Notes that the oldest record of the log is trimmed without being offered to a reserve.
    pub(super) fn note_lost(&self, reserves: &mut Option<Reserves>, record: &Outline) {
        // Positions from before a merge are in no common order, so only the parts of its history can note them.
        let merged = self
            .shard
            .rules
            .history
            .as_ref()
            .map(|merge| Mark { position: merge.position, time_ms: merge.time_ms });
        if self.header.has(Feature::SeparateExpiry)
            && merged.is_none_or(|merged| record.mark().position > merged.position)
        {
            let floor = self.trimmed().max(merged.unwrap_or_default());
            let reserves = reserves.get_or_insert_with(|| Reserves { floor, ..Reserves::default() });
            self.note_collection(reserves, record);
        } else if let Some(reserves) = reserves {
            reserves.floor = record.mark();
        }
    }

    pub(super) fn note_collection(&self, reserves: &mut Reserves, record: &Outline) {
        if self.shard.rules.collections.contains_key(&record.collection) {
            reserves.note(record.collection, record.mark());
        }
    }

    /// Notes the id of the oldest record of the log, which is being trimmed and has the key `key`.
    pub(super) fn note_id(&self, reserves: &mut Reserves, key: &[u8], record: &Outline) {
        if !self.header.has(Feature::SeparateExpiry) {
            return;
        }
        let merge = self.shard.rules.history.as_ref().map_or(0, |merge| merge.position);
        let ids = reserves
            .ids
            .get_or_insert_with(|| LostIds::unknown_through(self.header.changes_trimmed.max(merge)));
        // No watcher misses what was recorded only for a backup.
        let is_watched =
            record.images.is_some() || self.shard.rules.collections.contains_key(&record.collection);
        if let Some(hash) = hash_of(key).filter(|_| is_watched) {
            ids.note(hash, record.mark().position);
        }
    }

    /// The newest record that has left the log.
    pub(super) fn trimmed(&self) -> Mark {
        Mark { position: self.header.changes_trimmed, time_ms: self.header.changes_trimmed_ms }
    }

    /// Removes the reserved records that are too old, unreadable or beyond their share, until `budget` bytes are gone.
    pub(super) fn trim_reserves(
        &mut self,
        reserves: &mut Reserves,
        before_ms: u64,
        mut budget: u64,
    ) -> Result<(), StoreError> {
        let mut removed = Vec::new();
        for (&id, own) in reserves.collections.iter_mut().filter(|(_, own)| own.bytes > 0) {
            let share =
                if self.shard.rules.collections.contains_key(&id) { self.shard.rules.share() } else { 0 };
            let room = share.saturating_sub(self.shard.sizes.of(id).changes_bytes);
            for entry in self.overlay.scan(reserved_range(id, own.cleared, u64::MAX)) {
                let (key, value) = entry?;
                let (bytes, mark) =
                    (bytes_u64(keys::unscoped(&key).len() + value.len()), decode::<Outline>(value)?.mark());
                let counter = match mark {
                    _ if budget == 0 => break,
                    _ if mark.time_ms < before_ms || mark <= reserves.floor => {
                        &mut self.batch.swept.changes_aged
                    }
                    _ if own.bytes > room || mark <= own.dropped => &mut self.batch.swept.changes_evicted,
                    _ => break,
                };
                *counter += 1;
                budget = budget.saturating_sub(bytes);
                *own = Reserve {
                    bytes: own.bytes.saturating_sub(bytes),
                    dropped: own.dropped.max(mark),
                    cleared: mark.position,
                    newest: own.newest,
                };
                removed.push(key);
            }
        }
        removed.into_iter().for_each(|key| self.overlay.remove(key));
        // Recording that starts again has a later start of its own.
        reserves.collections.retain(|id, own| own.bytes > 0 || self.shard.rules.collections.contains_key(id));
        Ok(())
    }
}
