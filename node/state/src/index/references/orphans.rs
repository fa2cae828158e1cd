//! Lists the orphans of a reference that is not ready.
//!
//! Every orphan that the backfill has passed is listed. The list may also have documents that were repaired by writing
//! their target, until the leader has checked them again.

use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire::op_reply::ReferenceRefusal;
use borough_proto::wire::{self, OpStatus};

use super::lookup::{Finder, Referrer, collection_of, is_lasting, referrers};
use super::{Notes, refusal};
use crate::apply::refusal::Stop;
use crate::documents::record::Record;
use crate::index::Index;
use crate::index::misfits::Rule;
use crate::{Apply, View, status};

/// The referrers of lost targets that one entry lists. It leaves the others to the backfill (I8).
const LISTED_ROWS_MAX: usize = 1000;

impl<V: View + ?Sized> Apply<'_, V> {
    /// Lists the orphans made by changes that cannot be refused or held back.
    pub(crate) fn list_orphans(&mut self) -> Result<(), StoreError> {
        let notes = std::mem::take(&mut self.unit.notes);
        self.list(&notes, &[Rule::Accept, Rule::Hold])
    }

    /// Updates the lists of the references that have one of these `rules`.
    pub(super) fn list(&mut self, notes: &Notes, rules: &[Rule]) -> Result<(), StoreError> {
        let mut finder = Finder::for_listing();
        finder.spent = self.entry.listing_work;
        for ((document, id), named) in &notes.named {
            let reference = self.shard.indexes.reference(collection_of(document), *id);
            let Some(reference) = reference.filter(|one| rules.contains(&one.round_rule())).cloned() else {
                continue;
            };
            let is_orphan = match &named.targets {
                Ok(targets) => named.hides_keys || !self.has_targets(targets, &mut finder)?,
                Err(_) => true,
            };
            self.set_listed(&reference, document, is_orphan)?;
        }
        self.entry.listing_work = finder.spent;
        let indexes = Arc::clone(&self.shard.indexes);
        for target in notes.lost.keys() {
            for reference in indexes.references_to(collection_of(target)) {
                if rules.contains(&reference.round_rule()) && !is_lasting(self.overlay.get(target)?.as_ref())?
                {
                    self.list_referrers(&reference.info, target)?;
                }
            }
        }
        Ok(())
    }

    fn list_referrers(&mut self, info: &wire::IndexInfo, target: &[u8]) -> Result<(), StoreError> {
        let limit = LISTED_ROWS_MAX.saturating_sub(self.entry.listing_rows).max(1);
        let mut found: Vec<Referrer> =
            referrers(&self.overlay, info, target, None).take(limit + 1).collect::<Result<_, _>>()?;
        let has_more = found.len() > limit;
        found.truncate(limit);
        self.entry.listing_rows += found.len();
        for referrer in &found {
            // A prepared transaction can keep a document that has expired meanwhile.
            let counts = referrer.is_visible(self.header.time_ms)
                || self.shard.transactions.conflicts(&referrer.key, false);
            if counts && let Some(reference) = self.shard.indexes.get(info.collection, info.id).cloned() {
                self.set_listed(&reference, &referrer.key, true)?;
            }
        }
        if has_more
            && let Some(last) = found.pop()
            && let Some(reference) = self.shard.indexes.get(info.collection, info.id).cloned()
            && (reference.built || last.key < reference.cursor)
        {
            self.change_index(Index { cursor: last.key, built: false, ..Index::clone(&reference) });
        }
        Ok(())
    }

    /// Tells the leader whether a listed document is repaired.
    pub(in crate::index) fn recheck_referrer(
        &mut self,
        reference: &Index,
        key: &[u8],
        record: &Record,
    ) -> Result<wire::OpReply, Stop> {
        let mut finder = self.finder();
        let is_orphan = self.is_orphan(&reference.info, key, record, &mut finder)?;
        self.pay(finder.spent)?;
        if is_orphan {
            return Err(refusal(reference.info.id, ReferenceRefusal::MissingTarget).into());
        }
        Ok(status(OpStatus::Checked))
    }
}
