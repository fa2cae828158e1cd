//! Takes a [`Fold`](borough_query::planner::search::Fold) over all matches of a [`Selection`], in short rounds.
//!
//! Each shard continues on its own, and so does each successor of a shard that is split meanwhile.

use std::collections::{BTreeSet, VecDeque};

use borough_proto::limits::{PAGE_BYTES_MAX, QUERY_BYTES_MAX, QUERY_ROWS_MAX};
use borough_proto::{ShardId, wire};
use borough_query::index::row::partition_prefix;
use borough_query::planner::search::Selection;
use bytes::Bytes;

use super::pace::Pace;
use super::scope::are_available;
use super::select::part;
use super::{ForwardError, ReadContext, Reader};

/// The most requests in one round.
const REQUESTS_MAX: usize = 256;
/// The most that one request reads, which takes some tens of milliseconds.
const REQUEST_ROWS_MAX: u32 = QUERY_ROWS_MAX / 8;
const REQUEST_BYTES_MAX: u32 = QUERY_BYTES_MAX / 16;
/// A round reads at most as much as this many such requests.
const FULL_REQUESTS: usize = 4;

/// A walk in progress.
pub(super) struct Walk<'a> {
    legs: VecDeque<Leg<'a>>,
    pub asked: BTreeSet<ShardId>,
    pub rows_read: u64,
    pub bytes_read: u64,
    pub checks: Vec<wire::PathCheck>,
}

/// What is left of one shard's rows.
#[derive(Clone)]
struct Leg<'a> {
    source: &'a Selection,
    shard: ShardId,
    /// The shard's ids, if the source reads by key.
    ids: Vec<Bytes>,
    hashes: Option<wire::HashRange>,
    after: Option<Bytes>,
}

impl Walk<'_> {
    pub fn is_done(&self) -> bool {
        self.legs.is_empty()
    }
}

impl Leg<'_> {
    /// In a round of `asked` requests.
    fn request(&self, asked: usize, prepare: &impl Fn(&mut wire::Select)) -> wire::IndexScan {
        let share = |most: u32| part(most, FULL_REQUESTS, asked.max(FULL_REQUESTS));
        let mut select = wire::Select {
            after: self.after.clone(),
            rows_max: share(REQUEST_ROWS_MAX),
            bytes_max: share(REQUEST_BYTES_MAX),
            ..self.source.select.clone()
        };
        if let Some(ids) = select.choices.first_mut().filter(|_| !self.ids.is_empty()) {
            ids.values.clone_from(&self.ids);
        }
        prepare(&mut select);
        wire::IndexScan {
            hashes: self.hashes,
            limit_bytes: part(2 * PAGE_BYTES_MAX, 1, asked).min(PAGE_BYTES_MAX),
            select: Some(Box::new(select)),
            ..self.source.scan.clone()
        }
    }
}

impl<C: ReadContext> Reader<'_, C> {
    /// How the positions of the ids that `selection` reads by key begin, each with its shard.
    pub(super) fn homes_of_ids(&self, selection: &Selection) -> Result<Vec<(ShardId, Bytes)>, ForwardError> {
        selection
            .ids
            .iter()
            .flatten()
            .map(|id| Ok((self.shard_of(id)?, partition_prefix(id).into())))
            .collect()
    }

    /// The shards that may have matches, if `selection` has no branches.
    pub(super) fn shards_of(&self, selection: &Selection) -> Result<Vec<ShardId>, ForwardError> {
        let Some(ids) = &selection.ids else { return self.shards(selection.partition.as_deref()) };
        let shards: BTreeSet<_> = ids.iter().map(|id| self.shard_of(id)).collect::<Result<_, _>>()?;
        Ok(shards.into_iter().collect())
    }

    pub(super) fn walk<'s>(&self, selection: &'s Selection) -> Result<Walk<'s>, ForwardError> {
        let mut legs = VecDeque::new();
        for source in selection.sources() {
            let homes = self.homes_of_ids(source)?;
            for shard in self.shards_of(source)? {
                let ids = homes.iter().filter(|(home, _)| *home == shard).map(|(_, id)| id.clone()).collect();
                legs.push_back(Leg { source, shard, ids, hashes: None, after: None });
            }
        }
        Ok(Walk { legs, asked: BTreeSet::new(), rows_read: 0, bytes_read: 0, checks: Vec::new() })
    }

    /// The replies of the next round, or `None` at the end. `prepare` adds the fold to each request.
    pub(super) async fn step(
        &mut self,
        walk: &mut Walk<'_>,
        pace: &mut Pace,
        prepare: impl Fn(&mut wire::Select) + Send,
    ) -> Result<Option<Vec<wire::IndexScanReply>>, ForwardError> {
        if walk.is_done() {
            return Ok(None);
        }
        let asked = walk.legs.len().min(REQUESTS_MAX);
        let due: Vec<_> = walk.legs.drain(..asked).collect();
        let scans: Vec<_> = due.iter().map(|leg| (leg.shard, leg.request(asked, &prepare))).collect();
        let (forwarder, probe_until) = (self.forwarder, pace.take_probe());
        let legs = due.iter().chain(&walk.legs).filter(|_| probe_until.is_some());
        let shards: BTreeSet<_> = legs.map(|leg| leg.shard).collect();
        let shards: Vec<_> = shards.into_iter().map(|shard| (shard, self.context.freshness(shard))).collect();
        let probe = Box::pin(async move {
            let Some(until) = probe_until else { return false };
            are_available(forwarder, &shards, until).await
        });
        let (is_available, answered) = futures::future::join(probe, self.scatter(&scans)).await;
        pace.was_available |= is_available;
        let answered = answered?;
        let mut replies = Vec::with_capacity(asked);
        for (leg, (_, mut reply)) in due.into_iter().zip(answered) {
            wire::PathCheck::merge(&mut walk.checks, std::mem::take(&mut reply.checks));
            walk.asked.insert(leg.shard);
            walk.rows_read += reply.rows_read;
            walk.bytes_read += reply.bytes_read;
            let mut unopened = vec![(leg.hashes, reply)];
            while let Some((hashes, reply)) = unopened.pop() {
                if !reply.parts.is_empty() {
                    unopened.extend(
                        reply.parts.into_iter().map(|own| (own.hashes, own.reply.unwrap_or_default())),
                    );
                    continue;
                }
                if reply.resume.is_some() {
                    walk.legs.push_back(Leg { hashes, after: reply.resume.clone(), ..leg.clone() });
                }
                replies.push(reply);
            }
        }
        Ok(Some(replies))
    }
}
