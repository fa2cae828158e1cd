//! Misfits: documents whose values have the wrong type or size for an index that is not ready.
//!
//! A build alternates between two kinds of rounds. In an odd one, a shard accepts misfits and lists them. When no shard
//! lists any, the catalog starts an even round, in which such writes wait. A shard that has no misfit then cannot gain
//! one, so the index becomes ready once all have said so. Otherwise the next odd round lets the writes through.

#[cfg(test)]
mod tests;

use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire::{self, IndexState};

use super::Index;
use super::references::Finder;
use super::rows::ParsedKey;
use super::tasks::BAD_VALUE;
use crate::{Apply, View, keys};

/// What happens to the write of a misfit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rule {
    Accept,
    Hold,
    Refuse,
}

impl Index {
    pub(super) fn rule(&self) -> Rule {
        match self.round_rule() {
            Rule::Accept | Rule::Hold if self.info.awaits_targets => Rule::Hold,
            _ if self.info.enforce_at_once => Rule::Refuse,
            rule => rule,
        }
    }

    /// The rule of the build's round. A reference that is enforced at once still lists its older orphans by it.
    pub(super) fn round_rule(&self) -> Rule {
        if self.info.round == 0 || self.info.state() == IndexState::Ready {
            Rule::Refuse
        } else if self.info.round.is_multiple_of(2) {
            Rule::Hold
        } else {
            Rule::Accept
        }
    }

    /// Whether documents may be missing from the index. On a replica that lags, that can be so after it is ready in the map.
    pub(super) fn may_lack_documents(&self) -> bool {
        match self.round_rule() {
            Rule::Accept => true,
            Rule::Hold => self.violations > 0 || self.info.awaits_prepares,
            Rule::Refuse => false,
        }
    }
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Rounds only rise, because the leader's map may be older than its predecessor's.
    pub(super) fn enter_round(&mut self, mut index: Index, next: &wire::IndexRound) {
        if index.dropped || index.info.state() == IndexState::Ready || next.round < index.info.round {
            return;
        }
        let is_new = std::mem::replace(&mut index.info.round, next.round) < next.round;
        if next.ready {
            index.info.set_state(IndexState::Ready);
        }
        let holds = index.round_rule() == Rule::Hold;
        if holds && is_new {
            index.defined_at = self.entry.index;
        }
        index.info.awaits_prepares = holds
            && self.shard.transactions.prepared.values().any(|prepared| prepared.entry < index.defined_at);
        self.store_index(index);
    }

    /// Lists a document that the backfill has passed as a misfit, or ends that.
    pub(super) fn list_misfit(
        &mut self,
        index: &Index,
        document: &[u8],
        is_misfit: bool,
    ) -> Result<(), StoreError> {
        if index.round_rule() == Rule::Refuse || !(index.built || *document <= *index.cursor) {
            return Ok(());
        }
        self.set_listed(index, document, is_misfit)
    }

    /// Puts a document on the list of violations, or takes it off, even if it was listed as a duplicate.
    pub(super) fn set_listed(
        &mut self,
        index: &Index,
        document: &[u8],
        is_misfit: bool,
    ) -> Result<(), StoreError> {
        let key = keys::scoped(keys::VIOLATION, index.info.id, document);
        let was_listed = self.overlay.get(&key)?.is_some();
        if is_misfit {
            self.overlay.put(key, BAD_VALUE);
        } else if was_listed {
            self.overlay.remove(key);
        }
        if was_listed != is_misfit {
            let violations = index.violations.saturating_add_signed(if is_misfit { 1 } else { -1 });
            self.change_index(Index { violations, ..index.clone() });
        }
        Ok(())
    }

    /// Stores `index` so that a rollback of the current unit, if there is one, undoes that.
    pub(super) fn change_index(&mut self, index: Index) {
        if self.overlay.in_unit {
            self.unit.indexes_before.get_or_insert_with(|| Arc::clone(&self.shard.indexes));
        }
        self.store_index(index);
    }

    /// Whether a document that the leader has found repaired may have become a misfit since.
    pub(super) fn may_be_misfit(&self, index: &Index, document: &[u8]) -> Result<bool, StoreError> {
        if index.round_rule() == Rule::Refuse {
            return Ok(false);
        }
        // A prepared transaction can keep a document that has expired meanwhile.
        let is_locked = self.shard.transactions.conflicts(document, false);
        match self.stored(document)?.filter(|record| is_locked || record.is_visible(self.header.time_ms)) {
            Some(record) if index.info.reference.is_some() => {
                self.is_orphan(&index.info, document, &record, &mut Finder::up_to(u64::MAX))
            }
            Some(record) => Ok(ParsedKey::parse(document)?.rows(&index.info, &record).is_err()),
            None => Ok(false),
        }
    }
}
