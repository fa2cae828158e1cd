//! Runs a [`Selection`]: skips, merges a page from the shards' rows by rank, and counts.
//!
//! Each of the three takes rounds of one request to each node that is needed, and ends at the bound on its work. A node
//! merges its shards' rows itself. Those that it leaves out are asked separately.

mod global;
mod own_ids;
mod paths;
mod skip;
mod unique;

use std::collections::{BTreeSet, VecDeque};

use borough_proto::limits::{PAGE_BYTES_MAX, QUERY_BYTES_MAX, QUERY_ROWS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{Count, QueryPlan};
use borough_proto::{NodeId, ShardId, wire};
use borough_query::Invalid;
use borough_query::planner::search::Selection;
use bytes::Bytes;
use tokio::time::Instant;

use self::skip::Samples;
use super::{ForwardError, Found, ReadContext, Reader, is_too_costly};

/// One round may take this part of the bound on a query's work.
const ROUNDS: u32 = 8;
/// The most shards in one request. Their applies wait while the node merges them.
const SHARDS_MERGED_MAX: usize = 32;

/// One page of a query.
#[derive(Debug, Default)]
pub struct Selected {
    pub found: Found,
    pub total_size: Option<u64>,
    pub plan: QueryPlan,
    /// Likely mistakes in the query.
    pub warnings: Vec<String>,
    /// Only for `expand`: the token of the page that would follow each document, if a page can end there.
    pub(super) tokens: Vec<Option<String>>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Work {
    rows: u64,
    bytes: u64,
}

impl Work {
    fn is_spent(self) -> bool {
        self.rows >= u64::from(QUERY_ROWS_MAX) || self.bytes >= u64::from(QUERY_BYTES_MAX)
    }
}

/// A selection in progress.
struct Run<'a> {
    selection: &'a Selection,
    asked: BTreeSet<ShardId>,
    rows_read: u64,
    /// The work of the current step.
    work: Work,
    /// While global rows or ids are read: the values of the first field, each with its shard.
    homes: Vec<(ShardId, Bytes)>,
    /// Rows are read linearizably, whatever the request allows.
    is_strict: bool,
    /// What the documents so far show about the query's paths.
    checks: Vec<wire::PathCheck>,
    /// See [`Selected::tokens`].
    tokens: Vec<Option<String>>,
    /// While a skip takes [`Samples`]: their stride.
    stride: u32,
}

impl<'a> Run<'a> {
    fn new(selection: &'a Selection) -> Self {
        Self {
            selection,
            asked: BTreeSet::new(),
            rows_read: 0,
            work: Work::default(),
            homes: Vec::new(),
            is_strict: false,
            checks: selection.select.checks.clone(),
            tokens: Vec::new(),
            stride: 0,
        }
    }

    /// The request for `group`, in a round that asks this many shards.
    fn request(&self, group: &Group, asked: usize, wanted: Wanted) -> wire::IndexScan {
        let mut scan = self.selection.scan.clone();
        scan.others.clone_from(&group.others);
        scan.global = !self.homes.is_empty() && scan.index != 0;
        let ranks_only = match wanted {
            Wanted::Count => {
                scan.count = true;
                true
            }
            Wanted::Matches { matches, sharing, ranks_only } => {
                scan.limit = if scan.global { matches } else { share(matches, group.size(), asked) };
                scan.limit_bytes = part(2 * PAGE_BYTES_MAX, group.size(), sharing).min(PAGE_BYTES_MAX);
                ranks_only
            }
        };
        let mut select = Box::new(wire::Select {
            after: group.through.clone(),
            ranks_only,
            stride: self.stride,
            rows_max: part(QUERY_ROWS_MAX / ROUNDS, group.size(), asked),
            bytes_max: part(QUERY_BYTES_MAX / ROUNDS, group.size(), asked),
            ..self.selection.select.clone()
        });
        if scan.global {
            // The reader tests the documents.
            select.filter.clear();
        }
        if let Some(first) = select.choices.first_mut().filter(|_| !self.homes.is_empty()) {
            let here = self.homes.iter().filter(|&&(shard, _)| group.contains(shard));
            first.values = here.map(|(_, value)| value.clone()).collect();
        }
        scan.select = Some(select);
        scan
    }

    /// Whether rank `one` comes after `other`.
    fn follows(&self, one: &Bytes, other: &Bytes) -> bool {
        follows(self.selection, one, other)
    }

    /// Merges the replies in `rows`. The reply of a single shard is in order already, and stays where it is.
    fn put_in_order(&self, rows: &mut VecDeque<wire::IndexItem>) {
        if rows.iter().is_sorted_by(|one, next| self.follows(&next.position, &one.position)) {
            return;
        }
        let mut all = Vec::from(std::mem::take(rows));
        all.sort_by(|one, other| {
            let order = one.position.cmp(&other.position);
            if self.selection.scan.reverse { order.reverse() } else { order }
        });
        all.dedup_by(|next, one| next.position == one.position);
        *rows = all.into();
    }

    /// The rank through which all of these shards have reported.
    fn frontier(&self, pending: &[Pending]) -> Option<Bytes> {
        let ranks = pending.iter().filter_map(|shard| shard.through.as_ref());
        if self.selection.scan.reverse { ranks.max().cloned() } else { ranks.min().cloned() }
    }
}

/// A shard that may have more rows.
struct Pending {
    shard: ShardId,
    /// The shard has reported all of its rows through this rank.
    through: Option<Bytes>,
    /// The rank of the shard's last match.
    last: Option<Bytes>,
}

/// The shards of one request, which have all reported through the same rank.
struct Group {
    shard: ShardId,
    others: Vec<wire::OtherShard>,
    node: Option<NodeId>,
    through: Option<Bytes>,
}

impl Group {
    fn size(&self) -> usize {
        1 + self.others.len()
    }

    fn contains(&self, shard: ShardId) -> bool {
        self.shard == shard || self.others.iter().any(|other| other.shard == shard.get())
    }
}

/// A reply, with the shards that it covers and the rank after which it starts.
struct Answer {
    reply: wire::IndexScanReply,
    shards: Vec<ShardId>,
    after: Option<Bytes>,
}

/// What a round asks for.
#[derive(Clone, Copy)]
enum Wanted {
    Count,
    /// So many matches from the shards that are asked. The `sharing` ones divide the bytes of a page among them.
    Matches {
        matches: u32,
        sharing: usize,
        ranks_only: bool,
    },
}

/// Consecutive matches.
#[derive(Default)]
struct Merged {
    count: u32,
    documents: Vec<wire::Document>,
    /// The ranks of the documents, if the selection expands.
    ranks: Vec<Bytes>,
    /// Where the next matches start. `None` at the end.
    after: Option<Bytes>,
}

impl<C: ReadContext> Reader<'_, C> {
    /// Counts the matches of `selection`, or refuses a mistake in it. Without one, it counts all documents of the
    /// collection. Only the deadline bounds the count.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn count(
        &mut self,
        collection: u32,
        selection: Option<&Selection>,
    ) -> Result<Result<Count, Problem>, ForwardError> {
        let Some(selection) = selection else {
            return Ok(Ok(Count { count: self.count_all(collection).await?, warnings: Vec::new() }));
        };
        if let Some(problem) = self.refuse_own_ids(selection).await? {
            return Ok(Err(problem));
        }
        let (count, checks) = match selection.ranges() {
            Some(ranges) => {
                let scan =
                    wire::IndexScan { collection, index: selection.scan.index, ranges, ..Default::default() };
                let shards = self.shards(selection.partition.as_deref())?;
                (self.sum(shards, scan).await?, selection.select.checks.clone())
            }
            None => Box::pin(self.count_documents(selection)).await?,
        };
        let reviewed = self.review(selection, &checks, count > 0).await?;
        Ok(reviewed.map(|warnings| Count { count, warnings }))
    }

    /// Counts matches that the nodes must test one by one. Also returns what those documents show about the paths.
    async fn count_documents(
        &mut self,
        selection: &Selection,
    ) -> Result<(u64, Vec<wire::PathCheck>), ForwardError> {
        let has_branches = selection.has_branches();
        if (selection.claim.is_some() && !has_branches)
            || (selection.scans() && selection.select.filter.is_empty())
        {
            let mut run = Run::new(selection);
            return Ok((self.total(&mut run).await?.unwrap_or_default(), run.checks));
        }
        // An aggregate without fields is a count too, and reads all branches of an `OR` at once.
        let mut counting = selection.clone();
        (counting.scan.count, counting.select.ranks_only) = (true, true);
        let ask = |select: &mut wire::Select| select.aggregate = has_branches.then(wire::Aggregate::default);
        let mut walk = self.walk(&counting)?.at_one_moment();
        Ok((self.count_in(&mut walk, ask).await?, walk.checks))
    }

    /// A page of a query, or the problem if its sort, `skip` or `totalSize` is past the bound.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn select(&mut self, selection: &Selection) -> Result<Result<Selected, Problem>, ForwardError> {
        if let Some(problem) = self.refuse_own_ids(selection).await? {
            return Ok(Err(problem));
        }
        if let Some((omission, sorted)) = selection.omission.as_ref().zip(selection.sorted_instead.as_deref())
            && Box::pin(self.may_omit(selection, omission)).await?
        {
            return Box::pin(self.select_as_planned(sorted)).await;
        }
        let mut result = self.select_as_planned(selection).await?;
        if let Some(sorted) = selection.sorted_instead.as_deref()
            && result.as_ref().is_err_and(is_too_costly)
        {
            result = Box::pin(self.select_as_planned(sorted)).await?;
        }
        Ok(result)
    }

    async fn select_as_planned(
        &mut self,
        selection: &Selection,
    ) -> Result<Result<Selected, Problem>, ForwardError> {
        if let Some(sort) = &selection.sort {
            let mut sorted = Box::pin(self.sorted(selection, sort)).await?;
            if let Ok(selected) = &mut sorted {
                Box::pin(self.review_order(selection, selected)).await;
            }
            return Ok(sorted.and_then(|selected| selected.checked_for_keys(selection)));
        }
        let mut run = Run { homes: self.homes_of_ids(selection)?, ..Run::new(selection) };
        let mut selected = Selected::default();
        let (mut after, mut skipped) = (selection.after.clone(), 0);
        if selection.skip > 0 {
            let merged = self.merge(&mut run, None, selection.skip, true).await?;
            if merged.count < selection.skip && merged.after.is_some() {
                return Ok(Err(too_much_skip()));
            }
            (after, skipped) = (merged.after, merged.count);
        }
        if selection.skip == 0 || after.is_some() {
            selected.found = self.page_after(&mut run, after).await?;
            selected.tokens = std::mem::take(&mut run.tokens);
        }
        if selection.total_size {
            selected.total_size = if selection.after.is_none() && selected.found.next_page_token.is_none() {
                Some(u64::from(skipped) + selected.found.documents.len() as u64)
            } else {
                self.total(&mut run).await?
            };
            if selected.total_size.is_none() {
                return Ok(Err(too_much(
                    "totalSize",
                    "use :count, or a filter that an index narrows further",
                )));
            }
        }
        selected.warnings = match self.review_page(selection, &run.checks, &selected.found).await? {
            Ok(warnings) => warnings,
            Err(problem) => return Ok(Err(problem)),
        };
        Box::pin(self.review_order(selection, &mut selected)).await;
        selected.plan = QueryPlan {
            shards: u32::try_from(run.asked.len()).unwrap_or(u32::MAX),
            rows_read: run.rows_read,
            ..selection.explain()
        };
        Ok(selected.checked_for_keys(selection))
    }

    async fn page_after(&mut self, run: &mut Run<'_>, after: Option<Bytes>) -> Result<Found, ForwardError> {
        let selection = run.selection;
        let merged = self.merge(run, after, selection.page_size, false).await?;
        run.tokens = merged.ranks.iter().map(|rank| Some(selection.token(rank))).collect();
        Ok(Found {
            documents: merged.documents,
            next_page_token: merged
                .after
                .map(|rank| selection.token(&rank))
                .or_else(|| selection.next_turn()),
        })
    }

    /// Up to `wanted` matches after a rank. It asks each node for its share, and again where that runs out.
    async fn merge(
        &mut self,
        run: &mut Run<'_>,
        after: Option<Bytes>,
        wanted: u32,
        ranks_only: bool,
    ) -> Result<Merged, ForwardError> {
        let selection = run.selection;
        if selection.claim.is_some() {
            let documents: Vec<_> = self.look_up(run).await?.into_iter().collect();
            return Ok(Merged { count: u32::from(!documents.is_empty()), documents, ..Merged::default() });
        }
        if selection.index.as_ref().is_some_and(|index| index.global)
            && let Some(merged) = Box::pin(self.merge_global(run, after.clone(), wanted)).await?
        {
            return Ok(merged);
        }
        // Without an index, ranks start with the hash, so one shard follows another.
        let in_turn = selection.scans();
        let mut pending =
            if in_turn { self.in_hash_order(after.as_ref()) } else { self.pending(run, after)? };
        let interleaved = if in_turn { 1 } else { pending.len() };
        let mut samples = Samples::new(wanted, interleaved).filter(|_| ranks_only);
        let mut rows = VecDeque::new();
        let (mut merged, mut bytes) = (Merged::default(), 0);
        // A short page is better than a timeout.
        let half_time = Instant::now() + self.time_left() / 2;
        run.work = Work::default();
        'rounds: while !pending.is_empty() {
            let reached = run.frontier(&pending);
            let is_due = |shard: &Pending| match (&shard.last, &reached) {
                _ if in_turn => shard.through == reached,
                (Some(last), Some(reached)) => !run.follows(last, reached),
                _ => true,
            };
            let (due, waiting): (Vec<_>, Vec<_>) = pending.into_iter().partition(is_due);
            let sharing = if in_turn { 1 } else { due.len() + waiting.len() };
            let left = Wanted::Matches { matches: wanted - merged.count, sharing, ranks_only };
            pending = waiting;
            run.stride = samples.as_ref().map_or(0, |samples| samples.stride);
            for answer in self.round(run, due, left, &mut pending).await? {
                if let Some(samples) = &mut samples {
                    samples.note(&answer);
                }
                if rows.is_empty() {
                    rows = answer.reply.items.into();
                } else {
                    rows.extend(answer.reply.items);
                }
            }
            run.stride = 0;
            run.put_in_order(&mut rows);
            merged.documents.reserve(if ranks_only { 0 } else { rows.len() });
            let frontier = run.frontier(&pending);
            let is_final = |row: &mut wire::IndexItem| {
                frontier.as_ref().is_none_or(|frontier| !follows(selection, &row.position, frontier))
            };
            while let Some(row) = rows.pop_front_if(is_final) {
                let (rank, matches, document) = (row.position, 1 + row.skipped, row.document);
                if let Some(samples) = samples.take_if(|samples| merged.count >= samples.count_max) {
                    samples.go_back(run, &rank, &mut pending);
                    // Rows that are read twice count once against the bound.
                    let others: u32 = rows.drain(..).map(|row| 1 + row.skipped).sum();
                    run.work.rows = run.work.rows.saturating_sub(u64::from(matches + others));
                    continue 'rounds;
                }
                merged.count += matches;
                bytes += document.as_ref().map_or(0, |document| document.body.len());
                if selection.expands && document.is_some() {
                    merged.ranks.push(rank.clone());
                }
                merged.documents.extend(document);
                if merged.count >= wanted || bytes >= PAGE_BYTES_MAX as usize {
                    merged.after = (!rows.is_empty() || !pending.is_empty()).then_some(rank);
                    return Ok(merged);
                }
            }
            if run.work.is_spent() || (!ranks_only && Instant::now() > half_time) {
                merged.after = frontier;
                break;
            }
        }
        Ok(merged)
    }

    /// The number of all matches. `None` if the count passes the bound.
    async fn total(&mut self, run: &mut Run<'_>) -> Result<Option<u64>, ForwardError> {
        let selection = run.selection;
        if selection.claim.is_some() {
            return Ok(Some(self.look_up(run).await?.is_some().into()));
        }
        if selection.scans() && selection.select.filter.is_empty() {
            run.asked.extend(self.shards(None)?);
            return self.count_all(selection.scan.collection).await.map(Some);
        }
        let (mut pending, mut total) = (self.pending(run, None)?, 0);
        run.work = Work::default();
        while !pending.is_empty() {
            if run.work.is_spent() {
                return Ok(None);
            }
            let due = std::mem::take(&mut pending);
            let answers = self.round(run, due, Wanted::Count, &mut pending).await?;
            total += answers.iter().map(|answer| answer.reply.count).sum::<u64>();
        }
        Ok(Some(total))
    }

    /// Gets one reply that covers each of `due`, and adds those that have more to `pending`.
    async fn round(
        &mut self,
        run: &mut Run<'_>,
        due: Vec<Pending>,
        wanted: Wanted,
        pending: &mut Vec<Pending>,
    ) -> Result<Vec<Answer>, ForwardError> {
        let (asked, mut answers) = (due.len(), Vec::new());
        let mut groups = self.groups(run, due);
        while !groups.is_empty() {
            let scans: Vec<_> =
                groups.iter().map(|group| (group.shard, run.request(group, asked, wanted))).collect();
            let nodes: Vec<_> = groups.iter().map(|group| group.node).collect();
            let answered = self.scatter_to(&scans, &nodes, run.is_strict).await?;
            for (group, (shard, mut reply)) in std::mem::take(&mut groups).into_iter().zip(answered) {
                let last = reply.items.last().map(|item| item.position.clone());
                let mut shards = Vec::new();
                for other in
                    std::iter::once(shard).chain(group.others.iter().map(|other| ShardId(other.shard)))
                {
                    if other != shard && reply.merged.iter().all(|merged| merged.shard != other.get()) {
                        let through = group.through.clone();
                        groups.push(Group { shard: other, others: Vec::new(), node: None, through });
                        continue;
                    }
                    run.asked.insert(other);
                    shards.push(other);
                    if reply.resume.is_some() {
                        pending.push(Pending {
                            shard: other,
                            through: reply.resume.clone(),
                            last: last.clone(),
                        });
                    }
                }
                wire::PathCheck::merge(&mut run.checks, std::mem::take(&mut reply.checks));
                run.rows_read += reply.rows_read;
                run.work =
                    Work { rows: run.work.rows + reply.rows_read, bytes: run.work.bytes + reply.bytes_read };
                answers.push(Answer { reply, shards, after: group.through });
            }
        }
        Ok(answers)
    }

    /// Puts together the shards that one node can probably merge.
    fn groups(&self, run: &Run<'_>, due: Vec<Pending>) -> Vec<Group> {
        let can_merge = run.selection.index.is_some() && due.len() > 1;
        let mut groups: Vec<Group> = Vec::new();
        for Pending { shard, through, .. } in due {
            let freshness = self.context.freshness(shard).filter(|_| !run.is_strict);
            let has_room = |group: &Group, node: NodeId| {
                group.node == Some(node) && group.through == through && group.size() < SHARDS_MERGED_MAX
            };
            let is_asked = |node: NodeId| groups.iter().any(|group| has_room(group, node));
            let found =
                if can_merge { self.forwarder.node_for(shard, freshness.as_ref(), is_asked) } else { None };
            if let Some((node, epoch)) = found
                && let Some(group) = groups.iter_mut().find(|group| has_room(group, node))
            {
                group.others.push(wire::OtherShard { shard: shard.get(), epoch, freshness });
                continue;
            }
            groups.push(Group { shard, others: Vec::new(), node: found.map(|(node, _)| node), through });
        }
        groups
    }

    fn pending(&self, run: &Run<'_>, after: Option<Bytes>) -> Result<Vec<Pending>, ForwardError> {
        let mut shards = self.shards_of(run.selection)?;
        if let Some(hashes) = run.selection.scan.hashes {
            let overlaps = |info: &wire::ShardInfo| info.first <= hashes.last && hashes.first <= info.last;
            shards.retain(|&shard| self.map.shard(shard).is_none_or(overlaps));
        }
        Ok(shards.into_iter().map(|shard| Pending { shard, through: after.clone(), last: None }).collect())
    }

    /// The shards with keys after a rank. None of them has a key before its first hash.
    fn in_hash_order(&self, after: Option<&Bytes>) -> Vec<Pending> {
        let reached =
            after.and_then(|rank| rank.first_chunk::<8>()).map_or(0, |hash| u64::from_be_bytes(*hash));
        let shards = self.map.shards().iter().filter(|shard| shard.last >= reached);
        let pending = shards.map(|shard| {
            let first = Bytes::copy_from_slice(&shard.first.to_be_bytes());
            Pending { shard: ShardId(shard.id), through: Some(first).max(after.cloned()), last: None }
        });
        pending.collect()
    }
}

fn follows(selection: &Selection, one: &Bytes, other: &Bytes) -> bool {
    if selection.scan.reverse { one < other } else { one > other }
}

/// The part of `total` that falls to `some` of `all` shards, rounded up.
pub(super) fn part(total: u32, some: usize, all: usize) -> u32 {
    u32::try_from((u64::from(total) * some as u64).div_ceil(all.max(1) as u64)).unwrap_or(u32::MAX)
}

/// How many of `total` matches to ask `some` of `all` shards for. Ids are hashed, so they seldom have more than two
/// standard deviations above their part.
fn share(total: u32, some: usize, all: usize) -> u32 {
    let mean = part(total, some, all);
    total.min(mean.saturating_add(mean.saturating_mul(4).isqrt() + 1))
}

pub(super) fn too_much_skip() -> Problem {
    too_much("skip", "use pageToken, or a filter that an index narrows further")
}

fn too_much(member: &str, advice: &str) -> Problem {
    let detail = format!(
        "needs more than the {QUERY_ROWS_MAX} rows or {} MiB of documents that a query may read; {advice}",
        QUERY_BYTES_MAX >> 20
    );
    Problem::invalid(ProblemType::QueryTooCostly, Invalid::new(member, detail).limit(QUERY_ROWS_MAX as usize))
}
