//! Claims on unique values. A document gains a value only in a unit or transaction that also writes its claim (I13).

use std::collections::BTreeSet;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::StoreError;
use borough_proto::wire::value_change::Kind;
use borough_proto::wire::{self, ValueChange};
use borough_query::index::row::claim_owner;
use bytes::Bytes;
use prost::Message;

use crate::documents::operation::is_well_formed;
use crate::documents::record::{CLAIM, Record};
use crate::{Apply, View, keys};

/// Whether the claims that were taken for the `expected` changes are right for the `actual` ones.
pub fn covers(expected: &[ValueChange], actual: &[ValueChange]) -> bool {
    let [in_expected, in_actual] =
        [expected, actual].map(|list| list.iter().map(identity).collect::<BTreeSet<_>>());
    actual.iter().all(|change| change.kind() != Kind::Gained || in_expected.contains(&identity(change)))
        && in_expected.is_subset(&in_actual)
}

/// The value, its owner, and whether it is released.
fn identity(change: &ValueChange) -> (&Option<wire::DocumentKey>, &Option<wire::DocumentKey>, bool) {
    (&change.claim, &change.owner, change.kind() == Kind::Released)
}

/// Drops the changes of a value that its document releases later in the same transaction, and that needs no claim.
pub fn drop_superseded(changes: &mut Vec<ValueChange>) {
    let mut released = BTreeSet::new();
    changes.reverse();
    changes.retain(|change| {
        if released.is_empty() && change.kind() != Kind::Released {
            return true;
        }
        let value = (change.claim.clone(), change.owner.clone());
        if change.kind() == Kind::Released { released.insert(value) } else { !released.contains(&value) }
    });
    changes.reverse();
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Writes the claims and returns those that belong to other documents.
    pub(super) fn claim(&mut self, claims: &[wire::Claim]) -> Result<Vec<wire::Claim>, StoreError> {
        let mut conflicts = Vec::new();
        for claim in claims {
            let key = claim.key.as_ref().filter(|key| is_well_formed(&key.id, key.sort.as_deref()));
            let (Some(key), Some(owner)) = (key, &claim.owner) else { continue };
            if let Some(other) = self.claim_for(owner, keys::stored_key(key), claim.replaces)? {
                let (key, owner) = (claim.key.clone(), claim_owner(&other.body));
                conflicts.push(wire::Claim { key, owner, replaces: other.version });
            }
        }
        Ok(conflicts)
    }

    /// Takes the claims of the values that a plain unit has gained. Unless it gets them all, the unit must be rolled back.
    pub(crate) fn claim_gained(&mut self) -> Result<bool, StoreError> {
        let changes = std::mem::take(&mut self.unit.changes);
        for change in changes.iter().filter(|change| change.kind() == Kind::Gained) {
            let (Some(claim), Some(owner)) = (&change.claim, &change.owner) else { return Ok(false) };
            if !self.claim_if_own(owner, keys::stored_key(claim))? {
                return Ok(false);
            }
        }
        self.unit.changes = changes;
        Ok(true)
    }

    /// Writes the claim under `key`, unless it belongs to another shard, a transaction or another document. Only the
    /// leader can find out whether that document still has the value.
    pub(crate) fn claim_if_own(&mut self, owner: &wire::DocumentKey, key: Bytes) -> Result<bool, StoreError> {
        Ok(self.may_claim(&key)
            && (self.claim_for(owner, key, 0)?.is_none() || defect::has(Defect::OwnClaimUnchecked)))
    }

    /// Whether the claim under `key` belongs to this shard, and neither a transaction nor a blocked unit may want it.
    pub(crate) fn may_claim(&self, key: &[u8]) -> bool {
        let hash = keys::parse_number(keys::unscoped(key));
        self.entry.own_hashes.zip(hash).is_some_and(|(own, hash)| own.contains(hash))
            && !self.shard.transactions.conflicts(key, true)
            && (self.entry.deferred.is_empty() || !self.unit.is_plain)
    }

    /// Writes the claim under `key`, or returns that of another document, unless it has the version `replaces`. A closed
    /// index has no conflicts.
    fn claim_for(
        &mut self,
        owner: &wire::DocumentKey,
        key: Bytes,
        replaces: u64,
    ) -> Result<Option<Record>, StoreError> {
        let is_closed =
            keys::parse_collection(&key).is_some_and(|id| self.shard.indexes.closed().contains(id));
        let (old, body) = (self.stored(&key)?, Bytes::from(owner.encode_to_vec()));
        let held = if old.is_some() { old.clone() } else { self.claim_in_row(&key)? };
        if !is_closed && held.as_ref().is_some_and(|held| held.body != body && held.version != replaces) {
            return Ok(held);
        }
        // Even the same owner's claim is rewritten: its new version stops takeovers and cleanups that saw a release.
        let version = self.header.position(self.entry.index, 0);
        let record = Record { flags: CLAIM, version, expires_ms: None, body };
        self.replace(key, old.as_ref(), Some(&record)).map(|()| None)
    }
}
