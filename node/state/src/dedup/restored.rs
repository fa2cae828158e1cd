//! What a restore does to idempotency keys. Format 8.
//!
//! A restore gives each collection a new id, and closes the old one. A record lists the ids that have its write. The
//! restore installs the records of its backup under the new ids, so only those of undone writes keep a closed id. No step
//! searches for them: a record is judged when its key is used again.
//!
//! A record from before format 8 lists no collections, so it is judged by those of the request that repeats it. Such a
//! collection has the write if it is older than the shard's first restore, or if its backup had the record.

#[cfg(test)]
mod tests;

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, IdRange};

use super::KeyRecord;
use crate::{Apply, View, keys};

/// How much of a key's write restores have undone.
#[derive(Clone, Copy)]
pub(super) enum Undone {
    Not,
    InPart,
    Wholly,
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Notes that the restore `id`, unless that is 0, had installed its records by `time_ms`.
    pub(crate) fn note_restore(&mut self, id: u64, time_ms: u64) {
        if id != 0 && self.header.has(Feature::UndoneKeys) {
            let first = self.header.first_restore;
            self.header.first_restore = if first == 0 { id } else { first.min(id) };
            self.header.restored_ms = self.header.restored_ms.max(time_ms);
        }
    }

    /// The collections for the record of the unit that has just been applied, including those of its cascades.
    pub(super) fn written_collections(&self, key: &wire::Idempotency) -> Vec<u32> {
        if !self.header.has(Feature::UndoneKeys) || key.collections.is_empty() {
            return Vec::new();
        }
        let mut ids = key.collections.clone();
        for id in self.unit.cascaded.iter().filter_map(|change| keys::parse_collection(&change.key)) {
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids
    }

    /// Judges `record` for the use of its key in `request`.
    pub(super) fn undone(&self, record: &KeyRecord, request: &wire::Idempotency) -> Undone {
        let (lost, all) = if !record.collections.is_empty() {
            // Without a restore since, a closed collection was only deleted.
            let is_older = record.stamp_ms <= self.header.restored_ms;
            let lost = record.collections.iter().filter(|&&id| id == 0 || (is_older && self.is_gone(id)));
            (lost.count(), record.collections.len())
        } else if record.fingerprint == request.fingerprint && !record.is_of_other_collections(request) {
            let lost = request.collections.iter().filter(|&&id| !self.may_have_write(record, id));
            (lost.count(), request.collections.len())
        } else {
            return Undone::Not;
        };
        // A refused request has left nothing in the other collections.
        let was_refused = || record.reply.iter().flat_map(|reply| &reply.ops).any(|op| !op.succeeded());
        match lost {
            0 => Undone::Not,
            _ if lost == all || was_refused() => Undone::Wholly,
            _ => Undone::InPart,
        }
    }

    fn is_gone(&self, collection: u32) -> bool {
        collection == 0 || self.shard.indexes.closed().contains(collection)
    }

    /// Whether `collection` has what a record that lists no collections wrote to it.
    fn may_have_write(&self, record: &KeyRecord, collection: u32) -> bool {
        self.header.first_restore == 0
            || u64::from(collection) < self.header.first_restore
            || record.restored_in.iter().any(|ids| (ids.start..ids.end).contains(&collection))
    }

    /// Gives a backup's record this cluster's ids. Returns false if no restored collection has its write.
    pub(super) fn adopt_key(&self, record: &mut KeyRecord, batch: &wire::Install) -> bool {
        let new_ids = &batch.collection_ids;
        if !self.header.has(Feature::UndoneKeys) || new_ids.is_empty() {
            // Older replicas drop both fields (I5). Without the ids, the record holds for all that is restored.
            let start = u32::try_from(batch.fill).unwrap_or(0);
            let all = (self.header.first_restore != 0).then_some(IdRange { start, end: u32::MAX });
            (record.collections, record.restored_in) = (Vec::new(), Vec::from_iter(all));
            return true;
        }
        if !record.collections.is_empty() {
            record.collections.iter_mut().for_each(|id| *id = new_ids.get(id).copied().unwrap_or(0));
            return record.collections.iter().any(|&id| id != 0);
        }
        // The backup may itself be from after a restore that undid the write.
        let had_write = |old: u32| !batch.is_own_backup || self.may_have_write(record, old);
        let mut ids = Vec::from_iter(new_ids.iter().filter(|(old, _)| had_write(**old)).map(|(_, &id)| id));
        ids.sort_unstable();
        let runs = ids.chunk_by(|&id, &next| id.checked_add(1) == Some(next));
        let range = |run: &[u32]| Some(IdRange { start: *run.first()?, end: run.last()?.saturating_add(1) });
        record.restored_in = runs.filter_map(range).collect();
        !record.restored_in.is_empty()
    }

    /// The record for a key that has the record `held`, once the `restored` one is installed.
    pub(super) fn combine_keys(&self, held: &KeyRecord, restored: KeyRecord, is_newer: bool) -> KeyRecord {
        let request = |record: &KeyRecord| (record.fingerprint, record.collections.len());
        let is_same_request = request(held) == request(&restored);
        let is_same_write = is_same_request && held.stamp_ms == restored.stamp_ms;
        // The key was used again after an earlier restore, and this one undoes that.
        let is_replaced = !is_same_write
            && !held.collections.is_empty()
            && held.collections.iter().all(|&id| self.is_gone(id));
        let mut kept = if is_newer || is_replaced { restored.clone() } else { held.clone() };
        if is_same_request {
            // The collections that are not being restored keep what they have.
            let pairs = restored.collections.iter().zip(&held.collections);
            kept.collections = pairs.map(|(&new, &old)| if new == 0 { old } else { new }).collect();
            let added = restored.restored_in.iter().filter(|&ids| !held.restored_in.contains(ids));
            kept.restored_in = held.restored_in.iter().chain(added).copied().collect();
        }
        kept
    }
}
