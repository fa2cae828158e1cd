//! Judges the documents of a word search by their other rows, so that few of them are read.
//!
//! The merge follows the rows of one word. For each, this looks up the same document's rows for the other words, one at a
//! time, and stops once the document cannot match or cannot get onto the page. A lookup costs the same however common its
//! word is, and needs no cursor that would have to outlive a chunk.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use borough_node_storage::store::StoreError;
use borough_proto::limits::LOOKED_UP_WORDS_MAX;
use borough_proto::wire;
use borough_query::language::words::{Bounds, Evidence, Ranking, is_term};
use borough_query::planner::search::{Fold, Refinement};
use bytes::Bytes;
use prost::Message as _;

use super::words::words_under;
use crate::index::rows::RowRecord;
use crate::{View, damaged, keys};

/// If more words have the prefix, testing the document is cheaper than looking up each.
const PREFIXED_WORDS_MAX: usize = 4;
/// Until each path of the query has been found, up to this many documents are tested anyway, so that a mistake is noticed.
const CHECKED_DOCUMENTS: u32 = 16;

/// What the rows say about a document.
#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict {
    /// It need not be read. The fold has counted it if it matches.
    Passed,
    /// It has the words, so only [`Intersection::rest`] is left to test. This is its score, if the order needs one.
    Found(u64),
    Unknown,
}

/// The lookups of one request.
#[derive(Debug)]
pub(super) struct Intersection {
    ranking: Ranking,
    /// The number of terms that every match has a row for.
    whole: usize,
    prefix: Bytes,
    /// Each row's term follows the partition of its document.
    has_partition_scope: bool,
    is_scored: bool,
    /// Without the searches that rows can answer.
    pub rest: Refinement,
    /// About how often the rest and the fold may read each document.
    pub passes: usize,
}

impl Intersection {
    /// `None` unless `select` reads a word index, and every match has a row for each of its words.
    pub fn of(
        select: &wire::Select,
        refinement: &Refinement,
        paths: &[String],
        fold_passes: usize,
    ) -> Option<Self> {
        let (words, has_partition_scope) = match (select.words.as_deref(), select.shortcut.as_deref()) {
            // With whole words, the last choice has the overflow row.
            (Some(words), _) => (words, select.choices.len() > usize::from(!words.whole.is_empty())),
            (None, shortcut) => (shortcut?.words.as_ref()?, shortcut?.partition_scope),
        };
        // The prefix may have joined the whole words.
        if !words.joined.is_empty() || words.whole.len() > LOOKED_UP_WORDS_MAX + 1 {
            return None;
        }
        let (ranking, rest) = refinement.by_rows(words, select.tokenizer(), paths);
        let (whole, prefix, is_scored) = (words.whole.len(), words.prefix.clone(), refinement.is_scored());
        Some(Self {
            ranking,
            whole,
            prefix,
            has_partition_scope,
            is_scored,
            passes: rest.passes() + fold_passes,
            rest,
        })
    }

    /// Divides a row's key before and after its term. `None` if it has no term.
    fn parts<'a>(&self, key: &'a [u8], row: &RowRecord) -> Option<[&'a [u8]; 3]> {
        let (values, document) = key.split_at_checked(row.document_at as usize)?;
        let partition_bytes = if self.has_partition_scope { keys::partition_bytes(document)? } else { 0 };
        let (head, term) = values.split_at_checked(keys::SCOPE_BYTES + partition_bytes)?;
        is_term(term).then_some([head, term, document])
    }

    /// `None` if further rows may tell more.
    fn verdict(&self, evidence: &[Evidence], fold: &mut Option<Fold>, document: &[u8]) -> Option<Verdict> {
        let Some(Bounds { least, most }) = self.ranking.bounds(evidence) else {
            return Some(Verdict::Passed);
        };
        let is_match = least.is_some() && self.rest.tested_fields() == 0;
        if let Some(Fold::Sort(sorter)) = fold
            && sorter.passes_over(least.unwrap_or(0)..=most, document, is_match)
        {
            return Some(Verdict::Passed);
        }
        least.filter(|&least| least == most || !self.is_scored).map(Verdict::Found)
    }
}

/// What a merge keeps between the documents of an [`Intersection`].
#[derive(Debug, Default)]
pub(super) struct Lookups {
    /// The number of documents that were tested for the checks' sake.
    checked: u32,
    /// The terms that have the prefix, by shard and by what precedes them in a key. `None` if they are too many.
    prefixed: BTreeMap<(usize, Bytes), Option<Vec<Bytes>>>,
    /// Reused for each document.
    evidence: Vec<Evidence>,
}

impl Lookups {
    /// Call it before each chunk, because apply may have added terms.
    pub fn refresh(&mut self) {
        self.prefixed.retain(|_, terms| terms.is_none());
    }

    /// Judges the document of the row that has won the merge.
    pub fn judge<V: View + ?Sized>(
        &mut self,
        search: &Intersection,
        (shard, view): (usize, &V),
        (key, row): (&[u8], &RowRecord),
        checks: &[wire::PathCheck],
        fold: &mut Option<Fold>,
    ) -> Result<Verdict, StoreError> {
        let Some([head, term, document]) = search.parts(key, row) else { return Ok(Verdict::Unknown) };
        if self.checked < CHECKED_DOCUMENTS && checks.iter().any(|check| !check.is_present) {
            self.checked += 1;
            return Ok(Verdict::Unknown);
        }
        let look_up = |wanted: &Bytes| -> Result<Option<u32>, StoreError> {
            let Some(value) = view.get(&[head, &wanted[..], document].concat())? else { return Ok(None) };
            Ok(Some(RowRecord::decode(value).map_err(|error| damaged("index row", &error))?.fields))
        };
        let (terms, evidence) = (&search.ranking.terms, &mut self.evidence);
        evidence.clear();
        for (number, wanted) in terms.iter().enumerate() {
            let mut known = Evidence::NONE;
            if wanted[..] == *term {
                known.add_own(Some(row.fields));
            } else if number == search.whole && term.starts_with(&search.prefix) {
                known.add_longer(row.fields);
                // The prefix itself would be the document's first term that starts with it.
                if row.is_first_under(&search.prefix) {
                    known.add_own(None);
                }
            }
            evidence.push(known);
        }
        for (number, wanted) in terms.iter().enumerate() {
            if evidence.get(number).is_none_or(|known| known.is_read) {
                continue;
            }
            if let Some(verdict) = search.verdict(evidence, fold, document) {
                return Ok(verdict);
            }
            let found = look_up(wanted)?;
            if found.is_none() && number < search.whole {
                return Ok(Verdict::Passed);
            }
            if let Some(known) = evidence.get_mut(number) {
                known.add_own(found);
            }
        }
        if let Some(verdict) = search.verdict(evidence, fold, document) {
            return Ok(verdict);
        }
        let Some((own, known)) = terms.get(search.whole).zip(evidence.get_mut(search.whole)) else {
            return Ok(Verdict::Unknown);
        };
        let prefixed = match self.prefixed.entry((shard, Bytes::copy_from_slice(head))) {
            Entry::Occupied(listed) => listed.into_mut(),
            Entry::Vacant(place) => {
                place.insert(words_under(view, head, &search.prefix, PREFIXED_WORDS_MAX)?)
            }
        };
        let Some(prefixed) = prefixed else { return Ok(Verdict::Unknown) };
        let longer = prefixed.iter().filter(|&other| other != own).map(look_up);
        if !known.add_all_longer(&longer.collect::<Result<Vec<_>, _>>()?) {
            return Ok(Verdict::Passed);
        }
        Ok(search.verdict(evidence, fold, document).unwrap_or(Verdict::Unknown))
    }
}
