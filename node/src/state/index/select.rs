//! A shard's part of a `:query`: merges ranges of rows by rank, tests the filter and cuts out the fields.
//!
//! It reads a document only once its row has won the merge. Like a [`Cursor`](super::Cursor) it works in chunks, between
//! which apply may run. So it keeps only the rank of each range's next row, and reads that row again in a new chunk.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use borough_proto::index::Invalid;
use borough_proto::index::row::invert;
use borough_proto::index::search::Refinement;
use borough_proto::limits::{IN_VALUES_MAX, QUERY_BYTES_MAX, QUERY_ROWS_MAX};
use borough_proto::wire;
use bytes::Bytes;
use prost::Message as _;

use super::Indexes;
use super::rows::RowRecord;
use crate::state::apply::bytes_u64;
use crate::state::record::Record;
use crate::state::{View, damaged, decode_document, keys, read};
use crate::store::{KeyRange, Scan, StoreError};

/// Searching this many bytes of a document counts as one more step of a chunk.
const STEP_BYTES: u64 = 4096;

/// A request that was checked.
#[derive(Debug)]
pub(crate) struct Selector {
    pub scan: wire::IndexScan,
    select: wire::Select,
    refinement: Refinement,
    runs: Vec<Run>,
}

/// The rows that start with one combination of the choices.
#[derive(Debug)]
struct Run {
    prefix: Bytes,
    /// Takes the place of the prefix in a row's rank.
    rank: Vec<u8>,
    range: KeyRange,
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
        let runs = combinations
            .into_iter()
            .filter_map(|chosen| Run::new(&scan, chosen, select.after.as_ref()))
            .collect();
        select.rows_max = select.rows_max.min(QUERY_ROWS_MAX);
        select.bytes_max = select.bytes_max.min(QUERY_BYTES_MAX);
        Ok(Self { refinement: Refinement::new(&select)?, scan, select, runs })
    }

    /// Whether its first steps are few and short enough for a thread of the runtime.
    pub fn is_light(&self) -> bool {
        self.runs.len() <= 8 && self.refinement.tested_fields() <= 4
    }
}

impl Run {
    /// `None` if nothing of it is left `after` that rank.
    fn new(
        scan: &wire::IndexScan,
        mut chosen: Vec<(&wire::Choice, &Bytes)>,
        after: Option<&Bytes>,
    ) -> Option<Self> {
        let values: Vec<u8> = chosen.iter().flat_map(|(_, value)| value.iter().copied()).collect();
        let prefix = match scan.index {
            0 => keys::scoped(keys::DOCUMENT, scan.collection, &values),
            index => keys::scoped(keys::ROW, index, &values),
        };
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
        let key = |rest: &[u8]| Bytes::from([&prefix[..], rest].concat());
        let (mut start, mut end) = (scan.start.to_vec(), (!scan.end.is_empty()).then(|| scan.end.to_vec()));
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
        (!read::is_empty(&range)).then_some(Self { prefix, rank, range })
    }

    fn rank_of(&self, key: &[u8]) -> Bytes {
        [self.rank.as_slice(), key.get(self.prefix.len()..).unwrap_or_default()].concat().into()
    }

    /// The part of the range that starts with the row of this rank.
    fn range_from(&self, rank: &[u8], reverse: bool) -> KeyRange {
        let key = Bound::Included(
            [&self.prefix[..], rank.get(self.rank.len()..).unwrap_or_default()].concat().into(),
        );
        if reverse { (self.range.0.clone(), key) } else { (key, self.range.1.clone()) }
    }
}

/// The runs that the current chunk has read from, each with its next row.
type Open<'a> = BTreeMap<usize, ((Bytes, Bytes), Scan<'a>)>;

/// A selection in progress.
#[derive(Debug)]
pub(crate) struct Merge {
    selector: Arc<Selector>,
    now_ms: u64,
    /// The number of runs whose first row was read.
    started: usize,
    /// The rank of each run's next row, and the run.
    heads: BTreeSet<(Bytes, usize)>,
    /// The rank of the last row that was taken.
    last: Option<Bytes>,
    reply_bytes: u64,
    pub reply: wire::IndexScanReply,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
}

impl Merge {
    pub fn new(selector: Arc<Selector>, now_ms: u64) -> Self {
        let reply = wire::IndexScanReply { selected: true, ..Default::default() };
        Self {
            selector,
            now_ms,
            started: 0,
            heads: BTreeSet::new(),
            last: None,
            reply_bytes: 0,
            reply,
            newest_deadline: 0,
        }
    }

    /// Whether a replica with these indexes can answer.
    pub fn is_served_by(&self, indexes: &Indexes) -> bool {
        let scan = &self.selector.scan;
        scan.index == 0 || indexes.is_built(scan.collection, scan.index)
    }

    /// Takes about `steps` steps, and says whether the reply is complete.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn advance<V: View + ?Sized>(&mut self, view: &V, steps: u64) -> Result<bool, StoreError> {
        let (selector, mut open) = (Arc::clone(&self.selector), Open::new());
        let (reverse, bytes_before) = (selector.scan.reverse, self.reply.bytes_read);
        let mut taken = 0;
        while taken + (self.reply.bytes_read - bytes_before) / STEP_BYTES < steps {
            taken += 1;
            if let Some(run) = selector.runs.get(self.started) {
                self.follow(self.started, view.scan(run.range.clone(), reverse), &mut open)?;
                self.started += 1;
                continue;
            }
            let Some((rank, run)) = (if reverse { self.heads.pop_last() } else { self.heads.pop_first() })
            else {
                return Ok(true);
            };
            let Some(((key, value), rest)) = open.remove(&run) else {
                if let Some(range) = selector.runs.get(run).map(|run| run.range_from(&rank, reverse)) {
                    self.follow(run, view.scan(range, reverse), &mut open)?;
                }
                continue;
            };
            // The rows of one document's elements have the same rank.
            if self.last.as_ref() != Some(&rank) {
                if self.last.is_some() && self.is_full() {
                    self.reply.resume = self.last.take();
                    return Ok(true);
                }
                self.take(view, &rank, &key, value)?;
                self.last = Some(rank);
            }
            self.reply.rows_read += 1;
            self.follow(run, rest, &mut open)?;
        }
        Ok(false)
    }

    /// Enters the next of `rows` into the merge.
    fn follow<'a>(
        &mut self,
        number: usize,
        mut rows: Scan<'a>,
        open: &mut Open<'a>,
    ) -> Result<(), StoreError> {
        if let Some((row, run)) = rows.next().transpose()?.zip(self.selector.runs.get(number)) {
            self.heads.insert((run.rank_of(&row.0), number));
            open.insert(number, (row, rows));
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        let Selector { scan, select, .. } = &*self.selector;
        let (items_max, bytes_max) = read::page_limits(scan.limit, scan.limit_bytes);
        let items_max = if select.ranks_only { scan.limit as usize } else { items_max };
        self.reply.rows_read >= u64::from(select.rows_max)
            || self.reply.bytes_read >= u64::from(select.bytes_max)
            || (!scan.count && (self.reply.items.len() >= items_max || self.reply_bytes > bytes_max))
    }

    /// Adds a row to the reply if its document matches.
    fn take<V: View + ?Sized>(
        &mut self,
        view: &V,
        rank: &Bytes,
        key: &Bytes,
        value: Bytes,
    ) -> Result<(), StoreError> {
        let Selector { scan, select, refinement, .. } = &*self.selector;
        let (row, record) = if scan.index == 0 {
            let expires_ms = Record::decode(&value)?.expires_ms;
            (RowRecord { document_at: keys::SCOPE_BYTES as u32, expires_ms }, Some(value))
        } else {
            (RowRecord::decode(value).map_err(|error| damaged("index row", &error))?, None)
        };
        let rest = key.get(row.document_at as usize..).unwrap_or_default();
        if scan.hashes.zip(keys::parse_number(rest)).is_some_and(|(hashes, hash)| !hashes.contains(hash)) {
            return Ok(());
        }
        if let Some(deadline) = row.expires_ms.filter(|&deadline| deadline <= self.now_ms) {
            self.newest_deadline = self.newest_deadline.max(deadline);
            return Ok(());
        }
        let (tested, is_sent) = (refinement.tested_fields(), !scan.count && !select.ranks_only);
        let mut document = None;
        if tested > 0 || is_sent || record.is_some() {
            let stored = keys::scoped(keys::DOCUMENT, scan.collection, rest);
            let record = match record {
                Some(record) => record,
                None => view.get(&stored)?.ok_or_else(|| damaged("index row", &"its document is missing"))?,
            };
            self.reply.bytes_read += bytes_u64(record.len() * tested.max(1));
            let whole = decode_document(&stored, &record)?;
            if !refinement.matches(&whole) {
                return Ok(());
            }
            document = is_sent.then(|| refinement.project(whole));
        }
        if scan.count {
            self.reply.count += 1;
        } else {
            self.reply_bytes +=
                bytes_u64(rank.len() + document.as_ref().map_or(0, |document| document.body.len()));
            self.reply.items.push(wire::IndexItem { position: rank.clone(), document });
        }
        Ok(())
    }
}
