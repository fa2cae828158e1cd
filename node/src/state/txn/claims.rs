//! Claims on unique values. A document gains a value only in a transaction that also writes its claim (I13).

use borough_proto::index::row::claim_owner;
use borough_proto::wire::{self, ValueChange, value_change::Kind};
use bytes::Bytes;
use prost::Message;

use crate::state::operation::is_well_formed;
use crate::state::record::{CLAIM, Record};
use crate::state::{Apply, View, keys};
use crate::store::StoreError;

/// Whether the claims that were taken for the `expected` changes are right for the `actual` ones.
pub fn covers(expected: &[ValueChange], actual: &[ValueChange]) -> bool {
    let releases = |change: &ValueChange| change.kind() == Kind::Released;
    let is_in = |list: &[ValueChange], one: &ValueChange| {
        list.iter().any(|other| {
            (&one.claim, &one.owner, releases(one)) == (&other.claim, &other.owner, releases(other))
        })
    };
    actual.iter().all(|change| change.kind() != Kind::Gained || is_in(expected, change))
        && expected.iter().all(|change| is_in(actual, change))
}

/// A value that a document releases later in the same transaction needs no claim.
pub fn drop_superseded(changes: &mut Vec<ValueChange>) {
    for change in std::mem::take(changes) {
        if change.kind() == Kind::Released {
            changes.retain(|earlier| (&earlier.claim, &earlier.owner) != (&change.claim, &change.owner));
        }
        changes.push(change);
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Writes the claims and returns those that belong to other documents.
    pub(super) fn claim(&mut self, claims: &[wire::Claim]) -> Result<Vec<wire::Claim>, StoreError> {
        let mut conflicts = Vec::new();
        for claim in claims {
            let key = claim.key.as_ref().filter(|key| is_well_formed(&key.id, key.sort.as_deref()));
            let (Some(key), Some(owner)) = (key, &claim.owner) else { continue };
            let (key, body) = (keys::stored_key(key), Bytes::from(owner.encode_to_vec()));
            match self.stored(&key)? {
                Some(old) if old.body != body && old.version != claim.replaces => {
                    conflicts.push(wire::Claim {
                        key: claim.key.clone(),
                        owner: claim_owner(&old.body),
                        replaces: old.version,
                    })
                }
                // Also for the same owner: the new version stops takeovers and cleanups that saw the value released.
                old => {
                    let record = Record {
                        flags: CLAIM,
                        version: self.header.position(self.entry, 0),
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
