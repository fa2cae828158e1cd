//! Records each change of a definition with its time, until every backup chain has stored it. Format 8.
//!
//! The records lie beside the catalog in the meta group's space, so a change of the catalog does not rewrite them. They
//! follow from the log alone (I5): the leader appends its time to each entry.

mod known;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use borough_node_storage::store::{Space, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use self::known::Known;

const HOLDS_KEY: &[u8] = b"definition-holds";
/// Followed by the change's epoch.
const CHANGE_PREFIX: &[u8] = b"definition/";
/// Beyond this, the oldest changes are dropped (I8).
const BYTES_MAX: usize = 4 << 20;

/// The changes of definitions that one chain has yet to store.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Held {
    /// Their share of the room for such changes.
    pub share: f64,
    /// Some have been dropped.
    pub is_lost: bool,
}

#[derive(Default)]
pub(crate) struct History {
    holds: wire::DefinitionHolds,
    /// Encoded, with their epochs. Oldest first.
    changes: VecDeque<(u64, Bytes)>,
    bytes: usize,
    /// The definitions and the last backup after the previous entry, while there is a chain.
    known: Known,
    last_backup: Option<wire::LastBackup>,
    unsaved: BTreeMap<Bytes, Option<Bytes>>,
}

fn change_key(epoch: u64) -> Bytes {
    [CHANGE_PREFIX, &epoch.to_be_bytes()].concat().into()
}

fn decode<T: Message + Default>(bytes: Bytes) -> Result<T, StoreError> {
    T::decode(bytes)
        .map_err(|error| StoreError::Damaged { space: "meta".to_owned(), detail: error.to_string() })
}

impl History {
    /// Reads what was stored together with `catalog`.
    pub fn load(space: &impl Space, catalog: &wire::Catalog) -> Result<Self, StoreError> {
        let (Some(holds), Some(map)) = (space.get(HOLDS_KEY)?, &catalog.map) else {
            return Ok(Self::default());
        };
        let (known, last_backup) = (Known::of(map), catalog.last_backup.clone());
        let mut history = Self { holds: decode(holds)?, known, last_backup, ..Self::default() };
        let range = (Bound::Included(change_key(0)), Bound::Included(change_key(u64::MAX)));
        for stored in space.scan(range, false) {
            let (_, bytes) = stored?;
            let change: wire::DefinitionChange = decode(bytes.clone())?;
            history.bytes += bytes.len();
            history.changes.push_back((change.epoch, bytes));
        }
        Ok(history)
    }

    /// Notes what the log `entry` has done to `catalog`. It must be called after every entry.
    pub fn follow(&mut self, catalog: &wire::Catalog, entry: &Bytes) {
        let Some(map) = catalog.map.as_ref().filter(|map| map.has(Feature::DefinitionHistory)) else {
            return;
        };
        let before = self.holds.clone();
        if before.chains.is_empty() {
            if map.backup_chains.is_empty() {
                return;
            }
            (self.known, self.holds.after) = (Known::of(map), map.epoch);
            self.last_backup.clone_from(&catalog.last_backup);
        } else if let Some(change) = self.known.update(map) {
            let stamp_ms = wire::CatalogStamp::decode(entry.clone()).map_or(0, |stamp| stamp.stamp_ms);
            let bytes = Bytes::from(wire::DefinitionChange { stamp_ms, ..change }.encode_to_vec());
            self.bytes += bytes.len();
            self.unsaved.insert(change_key(map.epoch), Some(bytes.clone()));
            self.changes.push_back((map.epoch, bytes));
        }
        self.move_holds(map, catalog.last_backup.as_ref());
        self.release();
        if self.holds.chains.is_empty() {
            self.known = Known::default();
            self.unsaved.insert(Bytes::from_static(HOLDS_KEY), None);
        } else if self.holds != before {
            self.unsaved.insert(Bytes::from_static(HOLDS_KEY), Some(self.holds.encode_to_vec().into()));
        }
    }

    fn move_holds(&mut self, map: &wire::ClusterMap, last_backup: Option<&wire::LastBackup>) {
        let wire::DefinitionHolds { after, chains } = &mut self.holds;
        chains.retain(|chain, _| map.backup_chains.contains_key(chain));
        for chain in map.backup_chains.keys() {
            // A new chain holds all changes, because its first cut stores those since the previous chain's last one.
            chains.entry(chain.clone()).or_insert(*after);
        }
        if self.last_backup.as_ref() == last_backup {
            return;
        }
        self.last_backup = last_backup.cloned();
        if let Some(last) = last_backup
            && let Some(hold) = chains.get_mut(&last.chain)
        {
            // The cut after one without an epoch stores no changes.
            *hold = if last.epoch == 0 { map.epoch } else { last.epoch.min(map.epoch).max(*hold) };
        }
    }

    /// Drops the changes that no chain needs, or that there is no room for.
    fn release(&mut self) {
        let stored = self.holds.chains.values().copied().min().unwrap_or(u64::MAX);
        while self.changes.front().is_some_and(|&(epoch, _)| epoch <= stored || self.bytes > BYTES_MAX)
            && let Some((epoch, bytes)) = self.changes.pop_front()
        {
            self.bytes -= bytes.len();
            self.holds.after = epoch;
            self.unsaved.insert(change_key(epoch), None);
        }
    }

    /// What must be written in the same batch as the catalog.
    pub fn take_unsaved(&mut self) -> BTreeMap<Bytes, Option<Bytes>> {
        std::mem::take(&mut self.unsaved)
    }

    fn since(&self, after: u64) -> impl Iterator<Item = &(u64, Bytes)> {
        self.changes.iter().skip(self.changes.partition_point(|&(epoch, _)| epoch <= after))
    }

    /// The changes after the epoch `after` and up to `through`, unless some of them are gone.
    pub fn between(&self, after: u64, through: u64) -> Option<Vec<wire::DefinitionChange>> {
        if self.holds.chains.is_empty() || !(self.holds.after..=through).contains(&after) {
            return None;
        }
        let changes = self.since(after).take_while(|&&(epoch, _)| epoch <= through);
        changes.map(|(_, bytes)| decode(bytes.clone()).ok()).collect()
    }

    pub fn held(&self, chain: &str) -> Option<Held> {
        let &hold = self.holds.chains.get(chain)?;
        let bytes: usize = self.since(hold).map(|(_, bytes)| bytes.len()).sum();
        Some(Held { share: bytes as f64 / BYTES_MAX as f64, is_lost: hold < self.holds.after })
    }
}
