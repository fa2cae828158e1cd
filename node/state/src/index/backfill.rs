//! One step of a build: the rows and claims of the next documents that are older than the index.
//!
//! From data format 8, apply reads the documents once, and writes the claims that belong to this shard. The other shards
//! have prepared theirs, which the same entry commits. The step passes its documents only if each has all of its claims
//! (I13). Otherwise the reply names those that do not. The leader claims their values one by one, and then proposes a
//! step without `claims`, which relies on that. All steps of earlier formats are of this second kind.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use borough_node_storage::store::{KeyRange, StoreError, Visited, Visitor};
use borough_proto::cluster::key::hash_id;
use borough_proto::wire;
use borough_query::language::path::Picker;
use bytes::Bytes;

use super::Index;
use super::references::Finder;
use super::rows::ParsedKey;
use super::tasks::{BAD_VALUE, DUPLICATE};
use crate::apply::bytes_u64;
use crate::apply::overlay::CHANGE_BYTES;
use crate::documents::read;
use crate::documents::record::{Borrowed, Record};
use crate::reshard::Phase;
use crate::{Apply, View, keys};

/// A step ends after this many bytes for each document that it may have, but within the following bounds.
const DOCUMENT_BYTES: u64 = 512;
const STEP_BYTES_MIN: u64 = 2 << 20;
const STEP_BYTES_MAX: u64 = 8 << 20;

/// The storage keys of a claim and of the document that needs it.
type Needed = (Bytes, Bytes);

/// What the documents of a step add to the index.
#[derive(Default)]
struct Additions {
    documents: i64,
    bytes: u64,
    rows: Vec<(Bytes, Bytes)>,
    claims: Vec<Needed>,
    /// Documents, each with why it violates the index.
    violations: Vec<(Bytes, Bytes)>,
    /// The last document, if the step has ended at one of its limits.
    ended_at: Option<Bytes>,
}

impl Index {
    /// The documents that the backfill has yet to read.
    fn remaining(&self) -> KeyRange {
        let (first, end) = keys::collection_range(self.info.collection);
        (if self.cursor.is_empty() { first } else { Bound::Excluded(self.cursor.clone()) }, end)
    }

    /// The next step, of at most `limit` documents. Apply finds its end. Data format 8.
    pub fn next_step(&self, limit: usize) -> wire::Backfill {
        // Each document has many rows.
        let documents = bytes_u64(if self.info.has_many_rows() { limit.div_ceil(5) } else { limit });
        let bytes = documents.saturating_mul(DOCUMENT_BYTES).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        // Every few bytes of text may give a row.
        let bytes = if self.info.has_words() { bytes / 16 } else { bytes };
        let limits = Some(wire::BackfillLimits { documents, bytes });
        wire::Backfill { index: self.info.id, after: self.cursor.clone(), limits, ..Default::default() }
    }
}

fn picker_of(info: &wire::IndexInfo) -> Picker {
    Picker::new(info.fields.iter().map(|field| field.path.clone()).collect())
}

/// Visits the records that `lend` gives, within `limits`. Returns the last key that it has visited, if there are more.
fn visit_step(
    lend: impl FnOnce(Visitor<'_>) -> Visited,
    limits: Option<wire::BackfillLimits>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
) -> Result<Option<Bytes>, StoreError> {
    let (mut documents, mut bytes, mut last, mut result) = (0_u64, 0_u64, None, Ok(()));
    let ended = lend(&mut |key: &[u8], record: &[u8]| {
        if last.is_some() {
            return ControlFlow::Break(());
        }
        (documents, bytes) = (documents + 1, bytes + bytes_u64(record.len()));
        if limits.is_some_and(|max| documents >= max.documents || bytes >= max.bytes) {
            last = Some(Bytes::copy_from_slice(key));
        }
        result = visit(key, record);
        if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    result.map(|()| last.filter(|_| ended.is_break()))
}

/// Visits the documents of [`Index::next_step`], and returns a step that ends with the last of them.
fn read_step<V: View + ?Sized>(
    view: &V,
    index: &Index,
    limit: usize,
    visit: impl FnMut(&[u8], &[u8]) -> Result<(), StoreError>,
) -> Result<wire::Backfill, StoreError> {
    let mut step = index.next_step(limit);
    step.through =
        visit_step(|visitor| view.visit(index.remaining(), false, visitor), step.limits.take(), visit)?;
    Ok(step)
}

/// The next backfill step, and the keys of its documents: at most `limit`.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn next_backfill<V: View + ?Sized>(
    view: &V,
    index: &Index,
    limit: usize,
) -> Result<(wire::Backfill, Vec<Bytes>), StoreError> {
    let mut documents = Vec::new();
    let step = read_step(view, index, limit, |key, _| {
        documents.push(Bytes::copy_from_slice(key));
        Ok(())
    })?;
    Ok((step, documents))
}

/// The same step, and the claims that its documents need outside the shard's `own` hashes.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged`.
pub fn next_remote_claims<V: View + ?Sized>(
    view: &V,
    index: &Index,
    limit: usize,
    own: wire::HashRange,
) -> Result<(wire::Backfill, Vec<wire::Claim>), StoreError> {
    let (mut claims, picker) = (Vec::new(), picker_of(&index.info));
    let step = read_step(view, index, limit, |key, record| {
        let subject = ParsedKey::parse(key)?;
        for row in subject.picked_rows(&index.info, &Borrowed::decode(record)?, &picker).unwrap_or_default() {
            for claim in subject.claims(&index.info, &row).filter(|claim| !own.contains(hash_id(&claim.id))) {
                claims.push(wire::Claim { key: Some(claim), owner: keys::parse_key(key), replaces: 0 });
            }
        }
        Ok(())
    })?;
    Ok((step, claims))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Applies `step`. `has_committed` says whether its entry has committed the claims that other shards had prepared.
    ///
    /// If some documents lack a claim, it returns the step that the leader has to finish, with those as its `duplicates`.
    pub(super) fn backfill(
        &mut self,
        index: Index,
        step: &wire::Backfill,
        has_committed: bool,
    ) -> Result<Option<wire::Backfill>, StoreError> {
        if index.dropped {
            return Ok(None);
        }
        let (start, end) = index.remaining();
        let range = (start, step.through.clone().map_or(end, Bound::Included));
        let within = step
            .through
            .as_ref()
            .is_none_or(|key| keys::parse_collection(key) == Some(index.info.collection));
        let is_due = !index.built && index.cursor == step.after && within && !read::is_empty(&range);
        let found =
            if is_due { self.read_additions(&index.info, range, step)? } else { Additions::default() };
        let through = found.ended_at.or_else(|| step.through.clone());
        if let Some(claims) = &step.claims {
            let duplicates = self.claim_all(found.claims, claims, has_committed)?;
            if !duplicates.is_empty() {
                let (index, after) = (step.index, step.after.clone());
                return Ok(Some(wire::Backfill { index, after, through, duplicates, ..Default::default() }));
            }
        }
        if !is_due {
            return Ok(None);
        }
        if index.is_counter() {
            self.add_to_count(index.info.id, found.documents)?;
        }
        let mut violations = index.violations;
        for (document, why) in found.violations {
            let key = keys::scoped(keys::VIOLATION, index.info.id, &document);
            // A reference lists orphans on both sides of its backfill.
            let was_listed = index.info.reference.is_some() && self.overlay.get(&key)?.is_some();
            self.overlay.put(key, why);
            violations += u64::from(!was_listed);
        }
        self.overlay.put_all(found.rows);
        let (built, bytes) = (through.is_none(), index.bytes + found.bytes);
        self.store_index(Index { cursor: through.unwrap_or_default(), built, bytes, violations, ..index });
        Ok(None)
    }

    fn read_additions(
        &self,
        info: &wire::IndexInfo,
        range: KeyRange,
        step: &wire::Backfill,
    ) -> Result<Additions, StoreError> {
        // A target's documents may be outdated, and only its sources can tell whether they fit.
        let lists = self.header.phase() != Phase::Filling;
        let duplicates: BTreeSet<&[u8]> = step.duplicates.iter().map(|key| &key[..]).collect();
        let (mut finder, picker) = (Finder::for_listing(), picker_of(info));
        let (mut found, mut kept_bytes) = (Additions::default(), 0);
        let ended_at = visit_step(
            |visitor| self.overlay.visit(range, visitor),
            step.limits,
            |key, stored| {
                let (subject, record) = (ParsedKey::parse(key)?, Borrowed::decode(stored)?);
                let is_orphan = lists
                    && info.reference.is_some()
                    && self.is_orphan(
                        info,
                        key,
                        &Record::decode(&Bytes::copy_from_slice(stored))?,
                        &mut finder,
                    )?;
                let rows = subject.picked_rows(info, &record, &picker);
                let is_misfit = is_orphan || (lists && rows.is_err());
                if is_misfit || duplicates.contains(key) {
                    found
                        .violations
                        .push((Bytes::copy_from_slice(key), if is_misfit { BAD_VALUE } else { DUPLICATE }));
                }
                for row in rows.unwrap_or_default() {
                    let entry = subject.entry(info, &row, record.expires_ms);
                    kept_bytes += CHANGE_BYTES + entry.0.len() + entry.1.len();
                    found.rows.push(entry);
                    // An expired document gets its claims too, because a prepared transaction may still keep it.
                    for claim in step.claims.iter().flat_map(|_| subject.claims(info, &row)) {
                        let claim = keys::stored_key(&claim);
                        kept_bytes += CHANGE_BYTES + claim.len() + key.len();
                        found.claims.push((claim, Bytes::copy_from_slice(key)));
                    }
                }
                self.overlay.reserve(kept_bytes + stored.len())?;
                found.documents += 1;
                found.bytes += bytes_u64(record.body.len());
                Ok(())
            },
        )?;
        Ok(Additions { ended_at, ..found })
    }

    /// Writes those of the `needed` claims that belong here and are free. Returns the documents that still lack one.
    fn claim_all(
        &mut self,
        mut needed: Vec<Needed>,
        claims: &wire::BackfillClaims,
        has_committed: bool,
    ) -> Result<Vec<Bytes>, StoreError> {
        let committed = claims.prepared.iter().filter(|_| has_committed);
        let mut elsewhere: BTreeSet<Needed> =
            committed.map(|one| (one.claim.clone(), one.document.clone())).collect();
        let mut lacking = BTreeSet::new();
        // In key order, each lookup finds what the last one has read still in a cache.
        needed.sort_unstable();
        for one in needed {
            if elsewhere.remove(&one) {
                continue;
            }
            let (claim, document) = one;
            let owner = keys::parse_key(&document).unwrap_or_default();
            if !self.claim_if_own(&owner, claim)? {
                lacking.insert(document);
            }
        }
        // These values were released after the leader had read them, and that cleanup may have come before the claim.
        for (claim, _) in elsewhere {
            self.release(&claim);
        }
        Ok(lacking.into_iter().collect())
    }
}
