//! A node's part of a query: merges ranges of rows from one or more shards by rank, tests the filter and cuts out the fields.
//!
//! It reads a document only once its row has won the merge. Like a [`Cursor`](super::Cursor) it works in chunks, between
//! which apply may run. So it keeps only the rank of each range's next row, and reads that row again in a new chunk.
//! Apply must wait during a chunk, unless the selection reads only documents.

mod intersect;
mod shortcut;
mod stream;
mod words;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BinaryHeap};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, Scan, StoreError};
use borough_proto::data::work::Work;
use borough_proto::limits::{IN_VALUES_MAX, QUERY_BYTES_MAX, QUERY_ROWS_MAX};
use borough_proto::wire;
use borough_query::Invalid;
use borough_query::index::global;
use borough_query::index::row::{self, invert};
use borough_query::language::words::is_overflow;
use borough_query::planner::search::{Fold, Refinement};
use bytes::Bytes;
use prost::Message as _;

use self::intersect::{Intersection, Lookups, Verdict};
use super::claim_rows::{can_have_claim_rows, ordinary_rows};
use super::rows::RowRecord;
use super::{Index, Indexes, is_row};
use crate::apply::bytes_u64;
use crate::documents::read;
use crate::documents::record::Borrowed;
use crate::txn::Table;
use crate::{View, damaged, keys};

/// Searching this many bytes of a document counts as one more step of a chunk.
const STEP_BYTES: usize = 256;
/// A document that takes more [effort](borough_proto::data::work::effort) is tested between chunks, so apply never waits for it.
const CHUNK_DOCUMENT_EFFORT_MAX: usize = 256 << 10;

/// A late reply still covers this many rows.
const LATE_ROWS: u64 = 256;

/// A request that was checked.
#[derive(Debug)]
pub struct Selector {
    pub scan: wire::IndexScan,
    select: wire::Select,
    refinement: Refinement,
    intersection: Option<Intersection>,
    /// The empty fold that takes the matches in place of the reply, and the fields that it needs.
    fold: Option<Fold>,
    paths: Vec<String>,
    /// About how often it may read each document.
    passes: usize,
    runs: Vec<Run>,
    /// The request had no `select`. Its work is not bounded, and its reply has `more` in place of `resume`.
    is_range: bool,
    is_late: AtomicBool,
}

/// The rows that start with one combination of the choices.
#[derive(Debug, Clone)]
struct Run {
    prefix: Vec<u8>,
    /// Takes the place of the prefix in a row's rank.
    rank: Vec<u8>,
    range: KeyRange,
    /// Its rows are global, so what follows the prefix is a sort key.
    is_global: bool,
    /// The partition whose documents the run covers, if a shortcut may replace the run.
    partition: Option<Bytes>,
}

impl Selector {
    /// # Errors
    /// When `select` is malformed or past the limits.
    pub fn new(scan: wire::IndexScan, mut select: wire::Select) -> Result<Self, Invalid> {
        let mut combinations: Vec<Vec<(&wire::Choice, &Bytes)>> = vec![Vec::new()];
        for choice in &select.choices {
            if combinations.len().saturating_mul(choice.values.len()) > IN_VALUES_MAX {
                return Err(Invalid::new(
                    "filter",
                    format!("names more than {IN_VALUES_MAX} ranges of the index"),
                ));
            }
            let mut longer = Vec::new();
            for earlier in &combinations {
                longer.extend(
                    choice.values.iter().map(|value| [earlier.as_slice(), &[(choice, value)]].concat()),
                );
            }
            combinations = longer;
        }
        let gap = select.gap.as_deref();
        let spans =
            [Some(&scan.start..gap.map_or(&scan.end, |gap| &gap.start)), gap.map(|gap| &gap.end..&scan.end)];
        let mut runs = Vec::new();
        for chosen in combinations {
            let run =
                |span: &Range<&Bytes>| Run::new(&scan, span.clone(), chosen.clone(), select.after.as_ref());
            runs.extend(spans.iter().flatten().filter_map(run));
        }
        select.shortcut.take_if(|_| scan.index != 0 || scan.global);
        if let Some(shortcut) = &select.shortcut {
            runs = shortcut::divide(&runs, scan.collection, shortcut)?;
        }
        select.rows_max = select.rows_max.min(QUERY_ROWS_MAX);
        select.bytes_max = select.bytes_max.min(QUERY_BYTES_MAX);
        let fold = Fold::of(&scan, &select)?;
        let paths = fold.as_ref().map(Fold::paths).unwrap_or_default();
        let refinement = Refinement::new(&select)?.with_paths(&paths);
        let fold_passes = paths.len() / 2 + fold.as_ref().map_or(0, Fold::passes);
        let intersection = Intersection::of(&select, &refinement, &paths, fold_passes);
        let passes = refinement.passes() + fold_passes;
        Ok(Self {
            refinement,
            intersection,
            scan,
            select,
            fold,
            paths,
            passes,
            runs,
            is_range: false,
            is_late: false.into(),
        })
    }

    /// A page of the rows from `scan.start` to `scan.end`.
    pub fn of_range(scan: wire::IndexScan) -> Self {
        let runs = Run::new(&scan, &scan.start..&scan.end, Vec::new(), None).into_iter().collect();
        let select = wire::Select { rows_max: u32::MAX, bytes_max: u32::MAX, ..Default::default() };
        Self {
            scan,
            select,
            refinement: Refinement::default(),
            intersection: None,
            fold: None,
            paths: Vec::new(),
            passes: 0,
            runs,
            is_range: true,
            is_late: false.into(),
        }
    }

    /// What is left to do with a document, and in how many passes. It has a `score` if its rows have shown its words.
    fn refinement_for(&self, score: Option<u64>) -> (&Refinement, usize) {
        let found = self.intersection.as_ref().filter(|_| score.is_some());
        found.map_or((&self.refinement, self.passes), |own| (&own.rest, own.passes))
    }

    /// Makes the reply end soon, as at its limits.
    pub fn hurry(&self) {
        self.is_late.store(true, Relaxed);
    }

    /// The number of ranges in each shard.
    pub fn ranges(&self) -> usize {
        self.runs.len()
    }

    /// Whether its first steps are few and short enough for a thread of the runtime.
    pub fn is_light(&self) -> bool {
        self.runs.len() <= 128 && self.refinement.tested_fields() + self.paths.len() <= 4 && !self.is_long()
    }

    /// Whether it may read far more rows than it returns.
    pub fn is_scan(&self) -> bool {
        self.fold.is_some() || (self.reads_only_documents() && self.refinement.tested_fields() > 0)
    }

    /// Whether it reads no index rows, which would have to agree with their documents.
    pub fn reads_only_documents(&self) -> bool {
        self.scan.index == 0 && self.select.shortcut.is_none()
    }

    /// Whether it continues a walk that has already read many rows.
    pub fn is_long(&self) -> bool {
        self.fold.is_some() && self.select.after.is_some()
    }

    /// Whether a replica with these indexes can answer.
    pub fn is_served_by(&self, indexes: &Indexes) -> bool {
        let wire::IndexScan { collection, index, global, .. } = self.scan;
        let is_open = |index: &Arc<Index>| index.info.global && !index.info.closed;
        indexes.can_scan(&self.scan)
            && (!global || indexes.get(collection, index).is_some_and(is_open))
            && self
                .select
                .shortcut
                .as_ref()
                .is_none_or(|shortcut| indexes.has_all_rows(collection, shortcut.index))
    }

    /// The transactions that lock what it may read, and whether they write.
    pub fn holders(&self, table: &Table) -> Vec<(wire::Txn, bool)> {
        if !self.scan.global {
            return table.holders_in(keys::collection_range(self.scan.collection));
        }
        let runs = self.runs.iter().filter(|_| !defect::has(Defect::ReadPastGlobalRow));
        runs.flat_map(|run| table.holders_in(run.range.clone())).collect()
    }
}

impl Run {
    /// `span` is a part of the scan's range. `None` if nothing of it is left `after` that rank.
    fn new(
        scan: &wire::IndexScan,
        span: Range<&Bytes>,
        mut chosen: Vec<(&wire::Choice, &Bytes)>,
        after: Option<&Bytes>,
    ) -> Option<Self> {
        let (is_global, mut values) = (scan.global, chosen.iter().map(|&(_, value)| value));
        let mut prefix: Vec<u8> = match scan.index {
            index if is_global => keys::partition(index, &global::id_of(values.next()?)?, 0).into(),
            0 => keys::collection(scan.collection).into(),
            index => keys::scoped(keys::ROW, index, &[]).into(),
        };
        values.for_each(|value| prefix.extend_from_slice(&stored(value, is_global)));
        chosen.retain(|(choice, _)| choice.rank.is_some());
        chosen.sort_by_key(|(choice, _)| choice.rank);
        let mut rank: Vec<u8> = Vec::new();
        for (choice, value) in chosen {
            let mut value = value.to_vec();
            if choice.inverted {
                invert(&mut value);
            }
            rank.extend(value);
        }
        let key = |rest: &[u8]| Bytes::from([&prefix[..], &stored(rest, is_global)[..]].concat());
        let (mut start, mut end) = (span.start.to_vec(), (!span.end.is_empty()).then(|| span.end.to_vec()));
        if let Some(after) = after {
            match after.strip_prefix(rank.as_slice()) {
                Some(rest) if scan.reverse => {
                    end = Some(end.filter(|end| end.as_slice() < rest).unwrap_or_else(|| rest.to_vec()))
                }
                Some(rest) => start = start.max([rest, &[0]].concat()),
                None if (rank.as_slice() > &after[..]) == scan.reverse => return None,
                None => {}
            }
        }
        let end = end.map_or_else(|| keys::after_prefix(&prefix), |end| Bound::Excluded(key(&end)));
        let range = (Bound::Included(key(&start)), end);
        (!read::is_empty(&range)).then_some(Self { prefix, rank, range, is_global, partition: None })
    }

    fn rank_of(&self, key: &Bytes) -> Bytes {
        let mut buffer = Vec::new();
        let length = self.rank_in(key, &mut buffer).len();
        if buffer.is_empty() { key.slice(key.len() - length..) } else { buffer.into() }
    }

    /// A row's rank: the end of its `key` if possible, or else all of `buffer`.
    fn rank_in<'a>(&self, key: &'a [u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
        let rest = key.get(self.prefix.len()..).unwrap_or_default();
        if self.rank.is_empty() && !self.is_global {
            return rest;
        }
        buffer.clone_from(&self.rank);
        if self.is_global {
            buffer.extend(global::from_sort(rest));
        } else {
            buffer.extend_from_slice(rest);
        }
        buffer
    }

    /// The part of the range that starts with the row of this rank.
    fn range_from(&self, rank: &[u8], reverse: bool) -> KeyRange {
        let rest = stored(rank.get(self.rank.len()..).unwrap_or_default(), self.is_global);
        let key = Bound::Included([&self.prefix[..], &rest[..]].concat().into());
        if reverse { (self.range.0.clone(), key) } else { (key, self.range.1.clone()) }
    }
}

/// A part of a position as it appears in a row's key.
fn stored(position: &[u8], is_global: bool) -> Cow<'_, [u8]> {
    if is_global { Cow::Owned(global::to_sort(position).into_bytes()) } else { Cow::Borrowed(position) }
}

/// A run in one shard: their numbers.
type Source = (usize, usize);

/// The sources that the current chunk has read from, each with its next row.
type Open<'a> = BTreeMap<Source, ((Bytes, Bytes), Scan<'a>)>;

/// The rank of a source's next row. The greatest is the first in the order of the scan.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    rank: Bytes,
    source: Source,
    reverse: bool,
}

impl Ord for Head {
    fn cmp(&self, other: &Self) -> Ordering {
        let order = self.rank.cmp(&other.rank).then_with(|| self.source.cmp(&other.source));
        if self.reverse { order } else { order.reverse() }
    }
}

impl PartialOrd for Head {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// One shard's part in a merge.
#[derive(Debug, Default)]
pub struct Part {
    now_ms: u64,
    /// Its items in the reply.
    pub items: u64,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
}

/// A document that was read, but not tested yet.
#[derive(Debug)]
struct Candidate {
    shard: usize,
    rank: Bytes,
    key: Bytes,
    record: Bytes,
    /// The document was found by the overflow row of a word index, so it most likely has none of the words.
    overflows: bool,
    score: Option<u64>,
}

/// A selection in progress.
#[derive(Debug)]
pub struct Merge {
    pub selector: Arc<Selector>,
    pub parts: Vec<Part>,
    /// The number of sources whose first row was read.
    started: usize,
    /// The runs that shards have chosen for a word search or a shortcut. Their numbers follow those of the selector's.
    chosen_runs: Vec<Run>,
    lookups: Lookups,
    heads: BinaryHeap<Head>,
    /// The rank of the last row that was taken.
    last: Option<Vec<u8>>,
    /// The matches that the items stand for, and those since the last item.
    matches: usize,
    /// With a stride: the number of matches since the last item, and the rank of the last one.
    skipped: (u32, Vec<u8>),
    reply_bytes: u64,
    /// Of all documents so far.
    effort: usize,
    /// The document that has ended the last chunk.
    costly: Option<Candidate>,
    fold: Option<Fold>,
    /// No later row can get into the fold.
    is_outranked: bool,
    pub reply: wire::IndexScanReply,
}

impl Merge {
    /// Over as many shards as there are `times`, at each of which that shard is read.
    pub fn new(selector: Arc<Selector>, times: impl IntoIterator<Item = u64>) -> Self {
        let parts = times.into_iter().map(|now_ms| Part { now_ms, ..Part::default() }).collect();
        let checks = selector.select.checks.clone();
        let reply = wire::IndexScanReply { selected: !selector.is_range, checks, ..Default::default() };
        let fold = selector.fold.clone();
        Self {
            selector,
            parts,
            started: 0,
            chosen_runs: Vec::new(),
            lookups: Lookups::default(),
            heads: BinaryHeap::new(),
            last: None,
            matches: 0,
            skipped: (0, Vec::new()),
            reply_bytes: 0,
            effort: 0,
            costly: None,
            is_outranked: false,
            fold,
            reply,
        }
    }

    /// Reads from one view for each shard while `may_go_on` accepts the number of steps taken, and says whether the
    /// reply is complete. `indexes` are those of any of the shards.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn advance<V: View + ?Sized>(
        &mut self,
        views: &[&V],
        indexes: &Indexes,
        may_go_on: impl Fn(u64) -> bool,
    ) -> Result<bool, StoreError> {
        self.test_costly(&Work::unlimited())?;
        self.lookups.refresh();
        let selector = Arc::clone(&self.selector);
        let with_claims = indexes
            .by_id(selector.scan.index)
            .map(|index| &index.info)
            .filter(|info| can_have_claim_rows(info));
        let is_complete = match (views, selector.only_run(), with_claims) {
            (&[view], Some(run), None) => self.stream(view, run, may_go_on)?,
            _ => self.take_rows(views, with_claims, may_go_on)?,
        };
        if is_complete {
            self.send_skipped();
        }
        if let Some(fold) = self.fold.take_if(|_| is_complete) {
            fold.finish(&mut self.reply);
        }
        Ok(is_complete)
    }

    /// Whether the last chunk has ended at a document that is costly to test.
    pub fn has_costly(&self) -> bool {
        self.costly.is_some()
    }

    /// Tests that document, which needs no view. If that exhausts `work`, the reply is wrong.
    ///
    /// # Errors
    /// `Damaged`.
    pub fn test_costly(&mut self, work: &Work) -> Result<(), StoreError> {
        let Some(Candidate { shard, rank, key, record, overflows, score }) = self.costly.take() else {
            return Ok(());
        };
        if overflows && self.selector.rules_out(&key, &record)? {
            return Ok(());
        }
        self.test(shard, &rank, (&key[..], &record[..]), |body| record.slice_ref(body), score, work)
    }

    fn take_rows<'a, V: View + ?Sized>(
        &mut self,
        views: &[&'a V],
        with_claims: Option<&wire::IndexInfo>,
        may_go_on: impl Fn(u64) -> bool,
    ) -> Result<bool, StoreError> {
        let (selector, mut open) = (Arc::clone(&self.selector), Open::new());
        let (reverse, effort_before) = (selector.scan.reverse, self.effort);
        let scan = |view: &'a V, range| match with_claims {
            Some(index) => ordinary_rows(view, index.partition_scope, range, reverse),
            None => view.scan(range, reverse),
        };
        let (runs, mut taken) = (selector.runs.len().max(1), 0);
        // Finding its place again may use up a chunk, which must still take a row.
        let mut has_reopened = false;
        while self.costly.is_none()
            && (std::mem::take(&mut has_reopened)
                || may_go_on(taken + bytes_u64((self.effort - effort_before) / STEP_BYTES)))
        {
            taken += 1;
            let next = (self.started / runs, self.started % runs);
            if let Some((&view, run)) = views.get(next.0).zip(selector.runs.get(next.1)) {
                let chosen = if let Some(instead) = selector.shortcut(view, run)? {
                    instead
                } else {
                    self.follow(next, scan(view, run.range.clone()), &mut open)?;
                    if next.1 == 0 { selector.rarest_word(view)? } else { Vec::new() }
                };
                for run in chosen {
                    let (source, rows) =
                        ((next.0, runs + self.chosen_runs.len()), view.scan(run.range.clone(), reverse));
                    self.chosen_runs.push(run);
                    self.follow(source, rows, &mut open)?;
                }
                self.started += 1;
                continue;
            }
            let Some(Head { rank, source, .. }) = self.heads.pop() else { return Ok(true) };
            let Some((&view, run)) = views.get(source.0).zip(self.run(source.1)) else { continue };
            let Some(((key, value), rest)) = open.remove(&source) else {
                let range = run.range_from(&rank, reverse);
                self.follow(source, scan(view, range), &mut open)?;
                has_reopened = true;
                continue;
            };
            if self.enter((source.0, view), &rank, &key, &value)? {
                return Ok(true);
            }
            self.follow(source, rest, &mut open)?;
        }
        Ok(false)
    }

    /// Takes the next row by rank if the reply has room, and says whether the reply is complete.
    fn enter<V: View + ?Sized>(
        &mut self,
        source: (usize, &V),
        rank: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<bool, StoreError> {
        // The rows of one document's elements have the same rank.
        if self.last.as_deref() != Some(rank) {
            if !self.selector.is_range && self.last.is_some() && self.is_full() {
                self.reply.resume = self.last.take().map(Bytes::from);
                return Ok(true);
            }
            self.take(source, rank, key, value)?;
            if self.reply.more || self.is_outranked {
                return Ok(true);
            }
            rank.clone_into(self.last.get_or_insert_default());
        }
        self.reply.rows_read += 1;
        Ok(false)
    }

    fn run(&self, number: usize) -> Option<&Run> {
        let own = &self.selector.runs;
        own.get(number).or_else(|| self.chosen_runs.get(number - own.len()))
    }

    /// Enters the next of `rows` into the merge.
    fn follow<'a>(
        &mut self,
        source: Source,
        mut rows: Scan<'a>,
        open: &mut Open<'a>,
    ) -> Result<(), StoreError> {
        if let Some((row, run)) = rows.next().transpose()?.zip(self.run(source.1)) {
            let rank = run.rank_of(&row.0);
            self.heads.push(Head { rank, source, reverse: self.selector.scan.reverse });
            open.insert(source, (row, rows));
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        let Selector { scan, select, is_late, .. } = &*self.selector;
        let (items_max, bytes_max) = read::page_limits(scan.limit, scan.limit_bytes);
        let items_max = if select.ranks_only { scan.limit as usize } else { items_max };
        let has_page = !scan.count && (self.matches >= items_max || self.reply_bytes > bytes_max);
        self.reply.rows_read >= u64::from(select.rows_max)
            || self.reply.bytes_read >= u64::from(select.bytes_max)
            || (self.reply.rows_read >= LATE_ROWS && is_late.load(Relaxed))
            || self.fold.as_ref().map_or(has_page, Fold::is_full)
            || matches!(&self.fold, Some(Fold::Aggregate(groups)) if bytes_u64(groups.bytes()) > bytes_max)
    }

    /// Adds a row to the reply if its document matches.
    fn take<V: View + ?Sized>(
        &mut self,
        (shard, view): (usize, &V),
        rank: &[u8],
        key: &[u8],
        value: &[u8],
    ) -> Result<(), StoreError> {
        let is_full = self.selector.is_range && self.is_full();
        let Selector { scan, select, intersection, .. } = &*self.selector;
        let Some(part) = self.parts.get_mut(shard) else { return Ok(()) };
        let (row, record) = if !is_row(key) {
            let expires_ms = Borrowed::decode(value)?.expires_ms;
            (
                RowRecord { document_at: keys::SCOPE_BYTES as u32, expires_ms, ..RowRecord::default() },
                Some(value),
            )
        } else {
            (RowRecord::decode(value).map_err(|error| damaged("index row", &error))?, None)
        };
        if self.selector.is_repeat(&row) {
            return Ok(());
        }
        let rest = key.get(row.document_at as usize..).unwrap_or_default();
        if scan.hashes.zip(keys::parse_number(rest)).is_some_and(|(hashes, hash)| !hashes.contains(hash)) {
            return Ok(());
        }
        if let Some(deadline) = row.expires_ms.filter(|&deadline| deadline <= part.now_ms) {
            part.newest_deadline = part.newest_deadline.max(deadline);
            return Ok(());
        }
        if is_full {
            self.reply.more = true;
            return Ok(());
        }
        if let Some(fold) = self.fold.as_ref().filter(|fold| fold.skips(rest)) {
            let is_by_key =
                scan.index == 0 || select.words.as_ref().is_some_and(|words| !words.whole.is_empty());
            self.is_outranked = is_by_key && scan.reverse && fold.ends_at(rest);
            return Ok(());
        }
        let verdict = match intersection.as_ref().filter(|_| record.is_none()) {
            Some(own) => {
                self.lookups.judge(own, (shard, view), (key, &row), &self.reply.checks, &mut self.fold)?
            }
            None => Verdict::Unknown,
        };
        let score = match verdict {
            Verdict::Passed => return Ok(()),
            Verdict::Found(score) => Some(score),
            Verdict::Unknown => None,
        };
        let (refinement, passes) = self.selector.refinement_for(score);
        let (tested, is_sent) = (refinement.tested_fields(), !scan.count && !select.ranks_only);
        let needs_document = match (&self.fold, &record) {
            (Some(_), _) => true,
            (None, Some(claim)) if scan.global => {
                self.add(shard, rank, None, Bytes::copy_from_slice(Borrowed::decode(claim)?.body));
                return Ok(());
            }
            (None, record) => tested > 0 || is_sent || record.is_some(),
        };
        if !needs_document {
            self.add(shard, rank, None, Bytes::new());
            return Ok(());
        }
        let is_proven = record.is_none() && tested == 0 && self.fold.is_none() && select.words.is_none();
        if select.keys_only && is_proven && self.reply.checks.iter().all(|check| check.is_present) {
            let key = keys::scoped(keys::DOCUMENT, scan.collection, rest);
            let (id, sort) =
                keys::parse_document_key(&key).ok_or_else(|| damaged("document key", &"it is malformed"))?;
            let (id, sort, body) = (id.to_owned(), sort.map(str::to_owned), Bytes::from_static(b"{}"));
            self.add(
                shard,
                rank,
                Some(wire::Document { id, sort, body, ..Default::default() }),
                Bytes::new(),
            );
            return Ok(());
        }
        let overflows = record.is_none()
            && self.selector.words().is_some()
            && key.strip_suffix(rest).is_some_and(is_overflow);
        let (stored, loaded): (Bytes, Bytes);
        let (key, record, shared) = match record {
            Some(record) => (key, record, None),
            None => {
                stored = keys::scoped(keys::DOCUMENT, scan.collection, rest);
                loaded = document_of_row(view, &stored)?;
                (&stored[..], &loaded[..], Some(&loaded))
            }
        };
        let keep =
            |part: &[u8]| shared.map_or_else(|| Bytes::copy_from_slice(part), |all| all.slice_ref(part));
        self.reply.bytes_read += bytes_u64(record.len() * tested.max(1));
        self.effort += record.len() * passes.max(1);
        if record.len() * passes > CHUNK_DOCUMENT_EFFORT_MAX {
            let (rank, key) = (Bytes::copy_from_slice(rank), Bytes::copy_from_slice(key));
            self.costly = Some(Candidate { shard, rank, key, record: keep(record), overflows, score });
            return Ok(());
        }
        self.test(shard, rank, (key, record), keep, score, &Work::unlimited())
    }

    /// Adds the document to the fold or the reply if it matches. `keep` shares or copies a part of `record`.
    fn test(
        &mut self,
        shard: usize,
        rank: &[u8],
        (key, record): (&[u8], &[u8]),
        keep: impl FnOnce(&[u8]) -> Bytes,
        score: Option<u64>,
        work: &Work,
    ) -> Result<(), StoreError> {
        let Selector { scan, select, paths, .. } = &*self.selector;
        let (refinement, _) = self.selector.refinement_for(score);
        let (id, sort) =
            keys::parse_document_key(key).ok_or_else(|| damaged("document key", &"it is malformed"))?;
        let Borrowed { flags, version, expires_ms, body } = Borrowed::decode(record)?;
        let document = row::Source { id, sort, flags, body };
        let Some(found) = refinement.find(document, paths, &mut self.reply.checks, work) else {
            return Ok(());
        };
        let whole = || {
            let (id, sort, body) = (id.to_owned(), sort.map(str::to_owned), keep(body));
            refinement.project(wire::Document { id, sort, version, expires_ms, flags, body })
        };
        if let Some(fold) = &mut self.fold {
            fold.add(document, &found, || score.unwrap_or_else(|| refinement.score(document, work)), whole);
        } else {
            let sent = (!scan.count && !select.ranks_only).then(whole);
            self.add(shard, rank, sent, Bytes::new());
        }
        Ok(())
    }

    /// Counts a match, or makes it an item of the reply.
    fn add(&mut self, shard: usize, rank: &[u8], document: Option<wire::Document>, owner: Bytes) {
        let Selector { scan, select, .. } = &*self.selector;
        if scan.count {
            self.reply.count += 1;
            return;
        }
        let Some(part) = self.parts.get_mut(shard) else { return };
        part.items += 1;
        self.matches += 1;
        if select.ranks_only && select.stride > 1 {
            self.skipped.0 += 1;
            rank.clone_into(&mut self.skipped.1);
            if self.skipped.0 == select.stride {
                self.send_skipped();
            }
        } else {
            let position = Bytes::copy_from_slice(rank);
            self.send(wire::IndexItem { position, document, owner, ..Default::default() });
        }
    }

    /// Makes one item of the matches since the last one, if there are any.
    fn send_skipped(&mut self) {
        if let Some(skipped) = std::mem::take(&mut self.skipped.0).checked_sub(1) {
            let position = Bytes::copy_from_slice(&self.skipped.1);
            self.send(wire::IndexItem { position, skipped, ..Default::default() });
        }
    }

    fn send(&mut self, item: wire::IndexItem) {
        let body_bytes = item.document.as_ref().map_or(0, |document| document.body.len());
        self.reply_bytes += bytes_u64(item.position.len() + item.owner.len() + body_bytes);
        self.reply.items.push(item);
    }
}

fn document_of_row<V: View + ?Sized>(view: &V, key: &[u8]) -> Result<Bytes, StoreError> {
    view.get(key)?.ok_or_else(|| damaged("index row", &"its document is missing"))
}
