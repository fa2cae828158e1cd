//! Takes a [`Fold`](borough_query::planner::search::Fold) over all matches of a [`Selection`], or counts, in short rounds.
//!
//! Each shard continues on its own, and so does each successor of a shard that is split meanwhile.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use borough_proto::limits::{PAGE_BYTES_MAX, QUERY_BYTES_MAX, QUERY_ROWS_MAX};
use borough_proto::{ShardId, wire};
use borough_query::index::row::partition_prefix;
use borough_query::planner::search::Selection;
use bytes::Bytes;
use tokio::time::Instant;

use super::moments::Moments;
use super::pace::Pace;
use super::scope::are_available;
use super::select::part;
use super::{Answer, ForwardError, ReadContext, Reader};

/// The most requests in one round.
const REQUESTS_MAX: usize = 256;
/// The most that one request reads, which takes some tens of milliseconds.
const REQUEST_ROWS_MAX: u32 = QUERY_ROWS_MAX / 8;
const REQUEST_BYTES_MAX: u32 = QUERY_BYTES_MAX / 16;
/// A round reads at most as much as this many such requests.
const FULL_REQUESTS: usize = 4;
/// The reader merges every group once in each round. So a walk at one moment lengthens its rounds to about this time.
const LONG_ROUND: Duration = Duration::from_millis(200);
/// By at most this factor in each round. That also takes a full request to the limits of a node.
const GROWTH_MAX: u32 = 8;

/// A walk in progress.
pub(super) struct Walk<'a> {
    legs: VecDeque<Leg<'a>>,
    pub asked: BTreeSet<ShardId>,
    pub rows_read: u64,
    pub bytes_read: u64,
    pub checks: Vec<wire::PathCheck>,
    /// If it reads each shard at one moment: those, and its first legs.
    moments: Option<(Moments, VecDeque<Leg<'a>>)>,
    /// In the last round a shard has lost its moment. All replies so far must be forgotten.
    pub starts_over: bool,
    /// Multiplies what a request reads.
    stretch: u32,
}

/// What is left of one shard's rows.
#[derive(Clone)]
struct Leg<'a> {
    scan: &'a wire::IndexScan,
    /// `None` counts rows or documents without reading them.
    select: Option<&'a wire::Select>,
    shard: ShardId,
    /// The shard's ids, if it reads by key.
    ids: Vec<Bytes>,
    hashes: Option<wire::HashRange>,
    after: Option<Bytes>,
}

impl<'a> Walk<'a> {
    fn new(legs: VecDeque<Leg<'a>>) -> Self {
        Self {
            legs,
            asked: BTreeSet::new(),
            rows_read: 0,
            bytes_read: 0,
            checks: Vec::new(),
            moments: None,
            starts_over: false,
            stretch: 1,
        }
    }

    /// Sends `scan`, which has no `select`, to each of these shards.
    pub fn of_scan(scan: &'a wire::IndexScan, shards: Vec<ShardId>) -> Self {
        let leg = |shard| Leg { scan, select: None, shard, ids: Vec::new(), hashes: None, after: None };
        Self::new(shards.into_iter().map(leg).collect())
    }

    /// Makes it read each shard at one moment.
    pub fn at_one_moment(self) -> Self {
        let moments = Moments::new(self.legs.iter().map(|leg| leg.shard));
        Self { moments: Some((moments, self.legs.clone())), ..self }
    }

    pub fn is_done(&self) -> bool {
        self.legs.is_empty()
    }

    /// Takes in a leg's reply, and adds its parts to `replies`. Returns whether they are all of the shard's moment.
    fn receive(
        &mut self,
        leg: &Leg<'a>,
        answer: Answer<wire::IndexScanReply>,
        replies: &mut Vec<wire::IndexScanReply>,
    ) -> bool {
        let (mut reply, mut agrees) = (answer.body, true);
        wire::PathCheck::merge(&mut self.checks, std::mem::take(&mut reply.checks));
        self.asked.insert(leg.shard);
        self.rows_read += reply.rows_read;
        self.bytes_read += reply.bytes_read;
        let mut unopened = vec![(leg.hashes, reply)];
        while let Some((hashes, reply)) = unopened.pop() {
            if !reply.parts.is_empty() {
                unopened
                    .extend(reply.parts.into_iter().map(|own| (own.hashes, own.reply.unwrap_or_default())));
                continue;
            }
            if let Some((moments, _)) = &mut self.moments {
                agrees &= moments.note(leg.shard, answer.node, hashes, reply.moment);
            }
            if reply.resume.is_some() {
                self.legs.push_back(Leg { hashes, after: reply.resume.clone(), ..leg.clone() });
            }
            replies.push(reply);
        }
        agrees
    }
}

impl Leg<'_> {
    /// In a round of `asked` requests.
    fn request(&self, asked: usize, stretch: u32, prepare: &impl Fn(&mut wire::Select)) -> wire::IndexScan {
        let Some(select) = self.select else {
            let start = self.after.clone().unwrap_or_else(|| self.scan.start.clone());
            return wire::IndexScan { start, hashes: self.hashes, ..self.scan.clone() };
        };
        let share = |most: u32| part(most, FULL_REQUESTS, asked.max(FULL_REQUESTS)).saturating_mul(stretch);
        let mut select = wire::Select {
            after: self.after.clone(),
            rows_max: share(REQUEST_ROWS_MAX),
            bytes_max: share(REQUEST_BYTES_MAX),
            ..select.clone()
        };
        if let Some(ids) = select.choices.first_mut().filter(|_| !self.ids.is_empty()) {
            ids.values.clone_from(&self.ids);
        }
        prepare(&mut select);
        wire::IndexScan {
            hashes: self.hashes,
            limit_bytes: part(2 * PAGE_BYTES_MAX, 1, asked).min(PAGE_BYTES_MAX),
            select: Some(Box::new(select)),
            ..self.scan.clone()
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
                legs.push_back(Leg {
                    scan: &source.scan,
                    select: Some(&source.select),
                    shard,
                    ids,
                    hashes: None,
                    after: None,
                });
            }
        }
        Ok(Walk::new(legs))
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
        let (started, mut scans, mut nodes) = (Instant::now(), Vec::with_capacity(asked), Vec::new());
        for leg in &due {
            let mut scan = leg.request(asked, walk.stretch, &prepare);
            if let Some((moments, _)) = &mut walk.moments {
                scan.moment = Some(Box::new(moments.request(leg.shard)));
                // Other reads go to the leader anyway.
                nodes.push(self.context.freshness(leg.shard).and_then(|freshness| {
                    let any = || Some(self.forwarder.node_for(leg.shard, Some(&freshness), |_| false)?.0);
                    moments.node(leg.shard, any)
                }));
            }
            scans.push((leg.shard, scan));
        }
        let (forwarder, probe_until) = (self.forwarder, pace.take_probe());
        let legs = due.iter().chain(&walk.legs).filter(|_| probe_until.is_some());
        let shards: BTreeSet<_> = legs.map(|leg| leg.shard).collect();
        let shards: Vec<_> = shards.into_iter().map(|shard| (shard, self.context.freshness(shard))).collect();
        let probe = Box::pin(async move {
            let Some(until) = probe_until else { return false };
            are_available(forwarder, &shards, until).await
        });
        let (is_available, answered) = futures::future::join(probe, self.ask(&scans, &nodes, false)).await;
        pace.was_available |= is_available;
        let answered = answered?;
        let (mut replies, mut agrees) = (Vec::with_capacity(asked), true);
        for (leg, answer) in due.iter().zip(answered) {
            agrees &= walk.receive(leg, answer, &mut replies);
        }
        walk.starts_over = !agrees;
        if let Some((moments, first_legs)) = &mut walk.moments {
            if !agrees {
                moments.start_over()?;
                walk.legs.clone_from(first_legs);
                replies.clear();
            }
            let wanted = LONG_ROUND.min(self.time_left() / 16);
            let growth = wanted.div_duration_f64(started.elapsed()).min(GROWTH_MAX.into());
            let most = GROWTH_MAX * asked.div_ceil(FULL_REQUESTS) as u32;
            walk.stretch = ((f64::from(walk.stretch) * growth) as u32).clamp(1, most);
        }
        Ok(Some(replies))
    }

    /// Adds up the counts of a walk, in its replies or in their groups.
    pub(super) async fn count_in(
        &mut self,
        walk: &mut Walk<'_>,
        prepare: impl Fn(&mut wire::Select) + Send + Copy,
    ) -> Result<u64, ForwardError> {
        let (mut pace, mut count) = (Pace::new(Instant::now(), self.deadline).without_probe(), 0);
        while let Some(replies) = Box::pin(self.step(walk, &mut pace, prepare)).await? {
            if walk.starts_over {
                count = 0;
            }
            for reply in replies {
                let groups = reply.groups.iter().flat_map(|part| &part.groups);
                count += reply.count + groups.map(|group| group.count).sum::<u64>();
            }
        }
        Ok(count)
    }
}
