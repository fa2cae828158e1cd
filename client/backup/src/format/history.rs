//! The changes of definitions between two cuts. Backup format 5.
//!
//! An incremental cut stores those changes instead of all definitions. It names its *base*, the last earlier cut that has
//! either, so a reader finds the definitions without reading the idle cuts in between.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;

use borough_proto::wire;
use serde::{Deserialize, Serialize};

use super::{Collection, Cut, Subscription};

/// After this many cuts with changes, a cut stores all definitions again. This bounds what a standby reads for each round.
const DEPTH_MAX: u32 = 100;

/// How a cut's definitions follow from those of earlier cuts. It is never encrypted, because a worker builds on it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Lineage {
    /// The version of the cluster map that the definitions come from.
    pub epoch: u64,
    /// The previous cut's `epoch`, if the cut has all changes since then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// How many changes it has.
    pub changes: usize,
    /// None if the cut's file has all definitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Base {
    pub cut: u64,
    /// Of that cut's file.
    pub sha256: String,
    /// How many more bases follow that one.
    pub depth: u32,
}

/// What one entry of the meta group's log did to the definitions.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Change {
    pub epoch: u64,
    /// By the meta leader's clock.
    pub time_ms: u64,
    /// The ids of the new `collections`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub created: Vec<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub collections: Vec<Collection>,
    /// The names of the deleted collections, by id.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub deleted: BTreeMap<u32, String>,
    /// The collections that a restore began to fill. Change records lack their documents.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restored: Vec<String>,
    /// The new and the changed ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subscriptions: Vec<Subscription>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deleted_subscriptions: Vec<u64>,
}

impl From<wire::DefinitionChange> for Change {
    fn from(change: wire::DefinitionChange) -> Self {
        let map = change.definitions.unwrap_or_default();
        let changed = map.collections.iter().filter(|info| change.changed.contains(&info.id));
        Self {
            epoch: change.epoch,
            time_ms: change.stamp_ms,
            created: change.created,
            collections: changed.map(|info| Collection::new(info, &map)).collect(),
            deleted: change.deleted,
            restored: change.restored,
            subscriptions: map.subscriptions.iter().map(|info| Subscription::new(info, &map, 0)).collect(),
            deleted_subscriptions: change.deleted_subscriptions,
        }
    }
}

impl Cut {
    /// The version of the cluster map that its definitions come from. Cuts below data format 8 have none.
    pub(crate) fn epoch(&self) -> Option<u64> {
        self.lineage.as_ref().map(|lineage| lineage.epoch)
    }

    pub(crate) fn base(&self) -> Option<&Base> {
        self.lineage.as_ref()?.base.as_ref()
    }

    /// The base of the next cut, given the `checksum` of this one's file.
    pub(crate) fn next_base(&self, checksum: &str) -> Option<Base> {
        let own = |depth| Base { cut: self.number, sha256: checksum.to_owned(), depth };
        let lineage = self.lineage.as_ref()?;
        let base = match &lineage.base {
            None => own(0),
            Some(base) if lineage.changes == 0 => base.clone(),
            Some(base) => own(base.depth.saturating_add(1)),
        };
        (base.depth < DEPTH_MAX).then_some(base)
    }

    /// Adds the `changes` since the previous cut, whose epoch is `since`. With a `base`, they replace the definitions in
    /// the cut's file.
    pub(crate) fn add_history(&mut self, since: u64, changes: Vec<Change>, base: Option<Base>) {
        let Some(epoch) = self.epoch() else { return };
        // No change has the definitions of a restored collection.
        let base = base.filter(|_| self.restores.installed.is_empty());
        self.lineage = Some(Lineage { epoch, since: Some(since), changes: changes.len(), base });
        self.history = changes;
    }

    /// What its file holds.
    pub(crate) fn stored(&self) -> Self {
        let mut stored = self.clone();
        if self.base().is_some() {
            stored.collections.clear();
            let subscriptions = stored.subscriptions.as_mut().map(take).unwrap_or_default();
            let lossy = subscriptions.iter().filter(|subscription| subscription.missing > 0);
            stored.missing = lossy.map(|found| (found.definition.id, found.missing)).collect();
        }
        stored
    }

    /// Undoes [`Self::stored`]. `earlier` has the definitions of the previous cut.
    pub(crate) fn build_on(&mut self, mut earlier: Self) {
        earlier.replay(&self.history);
        (self.collections, self.subscriptions) = (earlier.collections, earlier.subscriptions);
        for subscription in self.subscriptions.iter_mut().flatten() {
            subscription.missing = self.missing.get(&subscription.definition.id).copied().unwrap_or(0);
        }
    }

    /// Takes over the definitions of `other`, and what that leaves out.
    pub(crate) fn set_definitions(&mut self, other: Self) {
        (self.collections, self.subscriptions) = (other.collections, other.subscriptions);
        self.restoring = other.restoring;
    }

    /// Applies `changes` to its definitions. It ignores those of the collections that it leaves out.
    pub(crate) fn replay(&mut self, changes: &[Change]) {
        if changes.is_empty() {
            return;
        }
        let mut collections = BTreeMap::from_iter(self.collections.drain(..).map(|old| (old.id, old)));
        let listed = self.subscriptions.iter_mut().flat_map(take);
        let mut subscriptions = BTreeMap::from_iter(listed.map(|old| (old.definition.id, old)));
        let mut left_out = BTreeSet::from_iter(self.restoring.drain(..));
        for change in changes {
            for (id, name) in &change.deleted {
                collections.remove(id);
                left_out.remove(name);
            }
            left_out.extend(change.restored.iter().cloned());
            for new in &change.collections {
                if change.created.contains(&new.id) || collections.contains_key(&new.id) {
                    collections.insert(new.id, new.clone());
                }
            }
            for id in &change.deleted_subscriptions {
                subscriptions.remove(id);
            }
            for new in &change.subscriptions {
                let wire::SubscriptionInfo { id, collection, resume_revision, .. } = new.definition;
                let old =
                    subscriptions.get(&id).filter(|old| old.definition.resume_revision == resume_revision);
                let missing = old.map_or(0, |old| old.missing);
                if collections.contains_key(&collection) {
                    subscriptions.insert(id, Subscription { missing, ..new.clone() });
                }
            }
        }
        self.collections = collections.into_values().collect();
        self.restoring = left_out.into_iter().collect();
        if let Some(listed) = &mut self.subscriptions {
            listed.extend(subscriptions.into_values());
        }
    }
}
