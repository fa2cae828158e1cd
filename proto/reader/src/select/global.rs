//! Serves a page from global rows: reads the rows of the query's first values, then the documents that they name.
//!
//! A document has its rows from the moment of its commit, but a row may be stale. So each document is ranked by its
//! own values, which also keeps one that has just moved within the range. Where that would cost too much, the caller
//! reads the ordinary rows of all shards instead. Both have the same ranks, and so the same page tokens.
//!
//! A query does not advance a session token past the change that made it leave a document out. If a post has
//! just moved from Ada to Bob, a query for Ada's posts omits it, but the next read of that post with the same
//! token can still show Ada as its author.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use borough_proto::limits::{BATCH_ITEMS_MAX, PAGE_BYTES_MAX, PAGE_SIZE_MAX};
use borough_proto::{ShardId, wire};
use borough_query::index::global;
use borough_query::index::row::claim_owner;
use borough_query::planner::search::{Refinement, Selection};
use bytes::Bytes;

use super::{Merged, Pending, Run, Wanted};
use crate::scope::Keys;
use crate::{ForwardError, ReadContext, Reader, Why, costly, failure};

/// The first read asks for this many rows beyond the page, in case some are stale.
const SPARE_ROWS: u32 = 4;
/// The second and last one asks for this many times as many.
const RETRY_FACTOR: u32 = 5;
/// The fewest documents that are read at once after the first read.
const LATER_READS_MIN: usize = 8;

/// The documents that one page has read.
struct Candidates {
    refinement: Arc<Refinement>,
    after: Option<Bytes>,
    /// Their encoded keys.
    seen: HashSet<Bytes>,
    bytes: AtomicUsize,
    matches: BTreeMap<Bytes, wire::Document>,
}

impl<C: ReadContext> Reader<'_, C> {
    /// Up to `wanted` matches after a rank. `None` if global rows cannot serve them cheaply.
    pub(super) async fn merge_global(
        &mut self,
        run: &mut Run<'_>,
        after: Option<Bytes>,
        wanted: u32,
    ) -> Result<Option<Merged>, ForwardError> {
        let selection = run.selection;
        let homes =
            self.homes(selection).filter(|_| (1..=PAGE_SIZE_MAX).contains(&wanted)).unwrap_or_default();
        let Some(&(home, _)) = homes.first() else { return Ok(None) };
        // A session may have seen a document without seeing its rows, so only `max-stale` alone relaxes the reads.
        let relaxed = self.context.freshness(home).is_some_and(|fresh| fresh.max_stale_ms.is_some());
        if relaxed && !self.context.seen_shards(self.map).is_empty() {
            return Ok(None);
        }
        // The ordinary rows can serve a session that has seen every shard without leaving the zone.
        let is_seen = |shard| self.context.freshness(shard).is_some();
        if !relaxed && self.forwarder.zone().is_some() && self.shards(None)?.into_iter().all(is_seen) {
            return Ok(None);
        }
        let refinement = Refinement::new(&selection.select)
            .map_err(|invalid| failure(home, Why::Internal, &invalid.to_string()))?;
        let (seen, bytes, matches) =
            (HashSet::with_capacity(wanted as usize), AtomicUsize::new(0), BTreeMap::new());
        let mut candidates = Candidates { refinement: Arc::new(refinement), after, seen, bytes, matches };
        (run.homes, run.is_strict) = (homes, !relaxed);
        let merged = self.read_candidates(run, &mut candidates, wanted).await;
        (run.homes, run.is_strict) = (Vec::new(), false);
        merged
    }

    /// The values of the first field, each with its shard. `None` unless all of their matches have global rows.
    fn homes(&self, selection: &Selection) -> Option<Vec<(ShardId, Bytes)>> {
        let home = |value: &Bytes| Some((self.shard_of(&global::id_of(value)?).ok()?, value.clone()));
        selection.select.choices.first()?.values.iter().map(home).collect()
    }

    async fn read_candidates(
        &mut self,
        run: &mut Run<'_>,
        candidates: &mut Candidates,
        wanted: u32,
    ) -> Result<Option<Merged>, ForwardError> {
        for limit in [wanted + SPARE_ROWS, (wanted + SPARE_ROWS) * RETRY_FACTOR] {
            let (rows, frontier) = self.global_rows(run, candidates.after.clone(), limit).await?;
            let (mut rest, mut count) = (rows.as_slice(), wanted as usize);
            loop {
                let (next, later) = rest.split_at(count.min(BATCH_ITEMS_MAX).min(rest.len()));
                if !self.read_owners(run, candidates, next).await? {
                    return Ok(None);
                }
                // Every match through this rank is known.
                let through =
                    if later.is_empty() { frontier.as_ref() } else { next.last().map(|row| &row.position) };
                let is_known = |rank: &&Bytes| through.is_none_or(|through| !run.follows(rank, through));
                let missing =
                    (wanted as usize).saturating_sub(candidates.matches.keys().filter(is_known).count());
                if missing == 0 || through.is_none() {
                    return Ok(Some(candidates.page(run.selection, wanted, through.is_some())));
                }
                if later.is_empty() {
                    break;
                }
                (rest, count) = (later, missing.max(LATER_READS_MIN));
            }
        }
        Ok(None)
    }

    /// The first rows after a rank, in the order of the scan. If there are more, also the rank through which they are complete.
    async fn global_rows(
        &mut self,
        run: &mut Run<'_>,
        after: Option<Bytes>,
        limit: u32,
    ) -> Result<(Vec<wire::IndexItem>, Option<Bytes>), ForwardError> {
        let shards: BTreeSet<ShardId> = run.homes.iter().map(|&(shard, _)| shard).collect();
        let due: Vec<_> =
            shards.into_iter().map(|shard| Pending { shard, through: after.clone(), last: None }).collect();
        let wanted = Wanted::Matches { matches: limit, sharing: due.len(), ranks_only: true };
        let mut pending = Vec::new();
        let answers = self.round(run, due, wanted, &mut pending).await?;
        let mut frontier = run.frontier(&pending);
        let mut rows: Vec<_> = answers.into_iter().flat_map(|answer| answer.reply.items).collect();
        rows.retain(|row| frontier.as_ref().is_none_or(|frontier| !run.follows(&row.position, frontier)));
        let reverse = run.selection.scan.reverse;
        rows.sort_by(|one, other| {
            if reverse { other.position.cmp(&one.position) } else { one.position.cmp(&other.position) }
        });
        if rows.len() > limit as usize {
            rows.truncate(limit as usize);
            frontier = rows.last().map(|row| row.position.clone());
        }
        Ok((rows, frontier))
    }

    /// Reads the documents of `rows` with one message to each node. `false` once they are more than a page may hold.
    async fn read_owners(
        &mut self,
        run: &mut Run<'_>,
        candidates: &mut Candidates,
        rows: &[wire::IndexItem],
    ) -> Result<bool, ForwardError> {
        let mut keys = Vec::with_capacity(rows.len());
        for row in rows {
            if candidates.seen.insert(row.owner.clone()) {
                let damaged = || failure(ShardId(0), Why::Internal, "a global row is damaged");
                let key = claim_owner(&row.owner).ok_or_else(damaged)?;
                keys.push((self.shard_of(&key.id)?, key));
            }
        }
        keys.sort_unstable_by_key(|&(shard, _)| shard);
        let freshness = |shard| if run.is_strict { None } else { self.context.freshness(shard) };
        let parts = Keys::split(keys, freshness);
        // An error without a cause means that the documents are too large.
        let came = |reply: &wire::ReadReply| -> Result<(), Option<ForwardError>> {
            for document in reply.items.iter().flat_map(|item| &item.document) {
                let bytes = document.body.len();
                if candidates.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > PAGE_BYTES_MAX as usize {
                    return Err(None);
                }
                self.reserve(document).map_err(Some)?;
            }
            Ok(())
        };
        let answers = match self.send_keys_while(&parts, came).await? {
            Ok(answers) => answers,
            Err(error) => return error.map_or(Ok(false), Err),
        };
        let (mut ranks, mut documents) = (Vec::new(), Vec::new());
        for answer in answers {
            let answer = answer?;
            self.context.observe(&answer);
            run.asked.insert(answer.shard);
            for document in answer.body.items.into_iter().filter_map(|item| item.document) {
                if let Some(rank) = run.selection.rank_of(&document)
                    && candidates.after.as_ref().is_none_or(|after| run.follows(&rank, after))
                {
                    ranks.push(rank);
                    documents.push(Some(document));
                }
            }
        }
        let refined =
            costly::refine(&candidates.refinement, documents, &mut run.checks, self.deadline).await?;
        candidates
            .matches
            .extend(ranks.into_iter().zip(refined).filter_map(|(rank, one)| Some((rank, one?))));
        Ok(true)
    }
}

impl Candidates {
    /// Takes the first `wanted` matches.
    fn page(&mut self, selection: &Selection, wanted: u32, has_more_rows: bool) -> Merged {
        let (mut merged, reverse) = (Merged::default(), selection.scan.reverse);
        while merged.count < wanted
            && let Some((rank, document)) =
                if reverse { self.matches.pop_last() } else { self.matches.pop_first() }
        {
            merged.count += 1;
            merged.documents.push(document);
            if selection.expands {
                merged.ranks.push(rank.clone());
            }
            merged.after = Some(rank);
        }
        merged.after.take_if(|_| !has_more_rows && self.matches.is_empty());
        merged
    }
}
