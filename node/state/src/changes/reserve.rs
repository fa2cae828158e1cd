//! Shares a shard's size limit for change records among its recorded collections. Format 3.
//!
//! The log is trimmed from its oldest end, whoever filled it. But a record whose collection is within an equal share of
//! the limit moves to that collection's **reserve**, where reads of the one collection still find it. Reserves count
//! towards the limit.
//!
//! Records move to a reserve because holds, backups and merges rely on one position below which the log is
//! gone. Trimming each collection separately would need such a position for each.
//!
//! From format 6, even an empty reserve notes the last record that its collection has lost, and splits and merges pass
//! that on. A watcher of a quiet collection can therefore resume however far the log has been trimmed.
//!
//! From format 7, splits and merges copy the records too. Those get extra room, because a merge joins two shares, and a
//! split may lower the limit. A reserve then mixes the parts of the [`History`], so each part notes its own losses.

use std::collections::BTreeMap;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, ChangeFilter};
use bytes::Bytes;
use prost::Message;

use super::history::History;
use super::lost_ids::LostIds;
use super::read::page_of;
use super::retention::Outline;
use super::{Query, Rules, decode, hash_of, position_of, record_range};
use crate::apply::bytes_u64;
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
    /// How many of its bytes are inherited, and count towards no limit. They are the oldest. Format 7.
    #[prost(uint64, tag = "2400")]
    inherited: u64,
}

impl Reserve {
    fn counted_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.inherited)
    }
}

impl Reserves {
    /// The reserves of a shard that has lost nothing since the merge at `merge`.
    fn after_merge(merge: Mark) -> Self {
        Self { floor: merge, ids: Some(LostIds::unknown_through(merge.position)), ..Self::default() }
    }

    /// Leaves only the losses, because the records have been copied.
    pub(super) fn hand_over(&mut self) {
        self.collections.values_mut().for_each(|own| own.bytes = 0);
    }

    /// The newest record of `collection` that counts as lost.
    fn lost_through(&self, collection: u32) -> Mark {
        self.collections.get(&collection).map(|own| own.dropped).unwrap_or_default().max(self.floor)
    }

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
    pub fn reserved_bytes(&self) -> u64 {
        self.reserves.iter().flat_map(|reserves| reserves.collections.values()).map(|own| own.bytes).sum()
    }

    /// The bytes of reserves that count towards the size limit.
    pub(super) fn counted_reserved_bytes(&self) -> u64 {
        self.reserves.iter().flat_map(|all| all.collections.values()).map(Reserve::counted_bytes).sum()
    }

    /// Takes over the records that a target has counted in `copied`.
    pub(super) fn inherit_reserves(&mut self, copied: &Self) {
        let merge = self.newest_merge();
        let copied = copied.reserves.iter().flat_map(|reserves| &reserves.collections);
        for (&id, &Reserve { bytes, .. }) in copied.filter(|(_, own)| own.bytes > 0) {
            let reserves = self.reserves.get_or_insert_with(|| Reserves::after_merge(merge));
            let own = reserves.collections.entry(id).or_default();
            (own.bytes, own.inherited) = (bytes, bytes);
        }
    }

    /// The newest merge, if the shard has its history.
    pub(super) fn newest_merge(&self) -> Mark {
        let mark = |merge: &History| Mark { position: merge.position, time_ms: merge.time_ms };
        self.history.as_ref().map(mark).unwrap_or_default()
    }

    /// The position up to which the records of one read have left the log. These rules come from [`Self::for_read`].
    pub fn trimmed_through(&self, header: &Header) -> u64 {
        header.changes_trimmed.max(self.trimmed.map_or(0, |part| part.since))
    }

    /// These rules with the state that reserves have in `newer`.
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
        let start = reserves.lost_through(collection);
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
    let page = page_of(rules, query, end.min(rules.trimmed_through(header)), scan)?;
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
                own.inherited = own.inherited.min(own.bytes);
            }
        });
        self.overlay.put(key, value.into());
    }

    /// Installs or removes a source's reserved record. Until the end, a target's reserves have only their sizes.
    pub(crate) fn install_reserved(&mut self, key: Bytes, value: Option<&Bytes>) -> Result<(), StoreError> {
        let Some(collection) = keys::parse_scope(&key) else { return Ok(()) };
        let logged = keys::unscoped(&key);
        let bytes = |value: Option<&Bytes>| value.map_or(0, |value| bytes_u64(logged.len() + value.len()));
        let (old, new) = (bytes(self.overlay.get(&key)?.as_ref()), bytes(value));
        self.edit_rules(|rules| {
            let own = rules.reserves.get_or_insert_default().collections.entry(collection).or_default();
            own.bytes = (own.bytes + new).saturating_sub(old);
        });
        // Reads look for no record after this position.
        self.header.changes_last = self.header.changes_last.max(position_of(logged));
        self.overlay.change(key, value.map(|value| Bytes::copy_from_slice(value)));
        Ok(())
    }

    /// Whether records that the size limit removes go to reserves. Below format 7, those from before a merge do not.
    pub(super) fn shares_limit(&self) -> bool {
        self.header.has(Feature::ChangeShares)
            && self.shard.rules.collections.len() > 1
            && (self.header.has(Feature::InheritedReserves)
                || self.shard.rules.newest_merge().position <= self.header.changes_trimmed)
    }

    /// [`Self::offer`] for a record from before the merge, whose loss is left to its part of the history to note.
    pub(super) fn offer_merged(
        &mut self,
        reserves: &mut Option<Reserves>,
        (key, value): (&Bytes, &Bytes),
        record: &Outline,
    ) -> bool {
        let (rules, bytes) = (&self.shard.rules, bytes_u64(key.len() + value.len()));
        // Each source had a share to itself.
        let shares = rules.share().saturating_mul(rules.history.as_ref().map_or(1, History::part_count));
        let fits = rules.collections.contains_key(&record.collection)
            && self.shard.sizes.of(record.collection).changes_bytes + bytes <= shares;
        if fits {
            let reserves = reserves.get_or_insert_with(|| Reserves::after_merge(rules.newest_merge()));
            let own = reserves.collections.entry(record.collection).or_default();
            own.bytes += bytes;
            own.inherited += bytes;
            // Another part's records may have left from higher positions.
            own.cleared = own.cleared.min(record.mark().position.saturating_sub(1));
            self.overlay.put(reserved_key(record.collection, key), value.clone());
        }
        fits
    }

    /// Takes the oldest record of the log as it is trimmed. Returns whether it is kept.
    pub(super) fn offer(
        &mut self,
        reserves: &mut Option<Reserves>,
        (key, value): (&Bytes, &Bytes),
        record: &Outline,
    ) -> bool {
        let floor = self.trimmed().max(self.shard.rules.newest_merge());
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
            self.overlay.put(reserved_key(record.collection, key), value.clone());
        } else {
            own.dropped = record.mark();
        }
        fits
    }

    /// Notes that the oldest record of the log is trimmed without being offered to a reserve.
    pub(super) fn note_lost(&self, reserves: &mut Option<Reserves>, record: &Outline) {
        // Positions from before a merge are in no common order, so only the parts of its history can note them.
        let merge = self.shard.rules.newest_merge();
        if self.header.has(Feature::SeparateExpiry) && record.mark().position > merge.position {
            let floor = self.trimmed().max(merge);
            let reserves = reserves.get_or_insert_with(|| Reserves { floor, ..Reserves::default() });
            self.note_collection(reserves, record);
        } else if let Some(reserves) = reserves {
            let least = if self.header.has(Feature::InheritedReserves) { merge } else { Mark::default() };
            reserves.floor = record.mark().max(least);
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
        let merge = self.shard.rules.newest_merge().position;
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
        history: &mut Option<History>,
        before_ms: u64,
        mut budget: u64,
    ) -> Result<(), StoreError> {
        let (mut removed, merge) = (Vec::new(), self.shard.rules.newest_merge());
        for (&id, own) in reserves.collections.iter_mut().filter(|(_, own)| own.bytes > 0) {
            let is_recorded = self.shard.rules.collections.contains_key(&id);
            let share = if is_recorded { self.shard.rules.share() } else { 0 };
            let room = share.saturating_sub(self.shard.sizes.of(id).changes_bytes);
            for entry in self.overlay.scan(reserved_range(id, own.cleared, u64::MAX)) {
                let (key, value) = entry?;
                let (bytes, mark) =
                    (bytes_u64(keys::unscoped(&key).len() + value.len()), decode::<Outline>(value)?.mark());
                let part = history.as_mut().and_then(|history| history.notes_for(keys::unscoped(&key)));
                let floor = match &part {
                    // A floor at the merge only stands for the losses before it.
                    Some(part) if reserves.floor.position <= merge.position => part.lost_through(id),
                    _ => reserves.floor,
                };
                let counter = match mark {
                    _ if budget == 0 => break,
                    _ if mark.time_ms < before_ms || mark <= floor => &mut self.batch.swept.changes_aged,
                    _ if !is_recorded || own.counted_bytes() > room || mark <= own.dropped => {
                        &mut self.batch.swept.changes_evicted
                    }
                    _ => break,
                };
                *counter += 1;
                budget = budget.saturating_sub(bytes);
                own.bytes = own.bytes.saturating_sub(bytes);
                own.inherited = own.inherited.saturating_sub(bytes);
                if let Some(part) = part {
                    part.note(id, mark);
                    // Another part may have a record at the same position.
                    own.cleared = mark.position.saturating_sub(1);
                } else {
                    (own.dropped, own.cleared) = (own.dropped.max(mark), mark.position);
                }
                removed.push(key);
            }
        }
        removed.into_iter().for_each(|key| self.overlay.remove(key));
        // Recording that starts again has a later start of its own.
        reserves.collections.retain(|id, own| own.bytes > 0 || self.shard.rules.collections.contains_key(id));
        Ok(())
    }
}
