//! Claims on unique values. A document gains a value only in a transaction that also writes its claim (I13).

use std::collections::BTreeSet;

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
    /// Writes the claims and returns those that belong to other documents. A closed index has no conflicts.
    pub(super) fn claim(&mut self, claims: &[wire::Claim]) -> Result<Vec<wire::Claim>, StoreError> {
        let mut conflicts = Vec::new();
        for claim in claims {
            let key = claim.key.as_ref().filter(|key| is_well_formed(&key.id, key.sort.as_deref()));
            let (Some(key), Some(owner)) = (key, &claim.owner) else { continue };
            let is_open = !self.shard.indexes.closed().contains(key.collection);
            let (key, body) = (keys::stored_key(key), Bytes::from(owner.encode_to_vec()));
            match self.stored(&key)? {
                Some(old) if is_open && old.body != body && old.version != claim.replaces => {
                    conflicts.push(wire::Claim {
                        key: claim.key.clone(),
                        owner: claim_owner(&old.body),
                        replaces: old.version,
                    })
                }
                // Even the same owner's claim is rewritten: its new version stops takeovers and cleanups that saw a release.
                old => {
                    let record = Record {
                        flags: CLAIM,
                        version: self.header.position(self.entry.index, 0),
                        expires_ms: None,
                        body,
                    };
                    self.replace(key, old.as_ref(), Some(&record))?;
                }
            }
        }
        Ok(conflicts)
    }
}
