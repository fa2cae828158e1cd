//! Reads the change feed, with failover among replicas. Every call can be repeated or cancelled.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::rest::error::Outcome;
use borough_proto::wire::changes_reply::Result as Reply;
use borough_proto::wire::changes_request::Call;
use borough_proto::wire::{self, ChangeFilter, Fault, FaultCode};
use borough_proto::{NodeId, ShardId, limits};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::leader::{Failure, call_leader};
use super::{ForwardError, Forwarder, Why};
use crate::load::memory::{Credit, PAGE_EXCESS_BYTES, Rule, page_bytes};

/// The longest single poll. A replica that is cut off from its peers is noticed after this long.
const POLL_MAX: Duration = Duration::from_secs(2);
/// Shards that one call asks at a time.
const PARALLEL_MAX: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangesError {
    /// Records after the position were trimmed or never written, or the position is in the future.
    #[error("the changes after this position are no longer available")]
    Expired { oldest_ms: u64 },
    #[error("the collection's changes are not recorded")]
    NotRecorded,
    #[error(transparent)]
    Failed(#[from] ForwardError),
}

/// What to read.
#[derive(Debug, Clone)]
pub struct ChangeQuery {
    pub filter: ChangeFilter,
    /// Leaves out later changes.
    pub through: Option<Positions>,
    pub limit: u32,
    pub limit_bytes: u32,
    /// How long to wait for a first record. Zero makes the read linearizable.
    pub wait: Duration,
}

impl Default for ChangeQuery {
    fn default() -> Self {
        let (filter, limit) = (ChangeFilter::default(), limits::PAGE_SIZE_MAX);
        Self { filter, through: None, limit, limit_bytes: 1 << 20, wait: Duration::ZERO }
    }
}

/// Continue with `after.advance(page.range, page.position)`.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangePage {
    /// The start of the requested range, at most up to the end of its shard.
    pub range: HashRange,
    /// In the order of their positions.
    pub records: Vec<wire::ChangeRecord>,
    pub position: u64,
    /// A limit ended the page, which may still be empty.
    pub more: bool,
    /// The lowest position that a read may start after.
    pub oldest: u64,
    /// Collections whose recording began after the start of this read, and at which position.
    pub started: BTreeMap<u32, u64>,
}

/// The positions that a read may start after; 0 outside the requested range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeBounds {
    pub oldest: Positions,
    pub current: Positions,
}

type Pages = Vec<(HashRange, wire::ChangesPage)>;

impl Forwarder {
    /// One page of changes from the first shard of `range`. `deadline` should leave a few seconds beyond the wait.
    ///
    /// # Errors
    /// [`ChangesError`].
    pub async fn read_changes(
        &self,
        range: HashRange,
        after: &Positions,
        query: &ChangeQuery,
        deadline: Instant,
    ) -> Result<ChangePage, ChangesError> {
        let wait_until = deadline.min(Instant::now() + query.wait);
        let (mut range, mut after, mut started) = (range, after.restricted(range), BTreeMap::new());
        loop {
            let read = |range| {
                Call::Read(wire::ReadChanges {
                    filter: Some(query.filter.clone()),
                    after: Some((&after).into()),
                    through: query.through.as_ref().map(|through| (&through.restricted(range)).into()),
                    limit: query.limit,
                    limit_bytes: query.limit_bytes,
                    wait_ms: millis(wait_until.saturating_duration_since(Instant::now()).min(POLL_MAX)),
                })
            };
            let expected = page_bytes(query.limit_bytes) + PAGE_EXCESS_BYTES;
            let (served, page) = Box::pin(self.call_changes(range, &read, expected, deadline)).await?;
            let wire::ChangesPage { records, position, more, oldest, .. } = page;
            range = served;
            started.extend(page.started);
            if !records.is_empty() || more || query.through.is_some() || Instant::now() >= wait_until {
                return Ok(ChangePage { range, records, position, more, oldest, started });
            }
            after.advance(range, position);
        }
    }

    /// The oldest and current positions. Waits until every shard of `range` records as this process's map says.
    ///
    /// # Errors
    /// [`ChangesError`].
    pub async fn change_bounds(
        &self,
        range: HashRange,
        filter: &ChangeFilter,
        deadline: Instant,
    ) -> Result<ChangeBounds, ChangesError> {
        let pages = self.call_shards(range, &|_| Call::Bounds(filter.clone()), deadline).await?;
        let oldest = pages.iter().map(|(range, page)| (*range, page.oldest)).collect();
        Ok(ChangeBounds { oldest, current: positions_of(&pages) })
    }

    /// Calls every shard of `range`, even if their boundaries change meanwhile.
    async fn call_shards(
        &self,
        range: HashRange,
        call: &(dyn Fn(HashRange) -> Call + Sync),
        deadline: Instant,
    ) -> Result<Pages, ChangesError> {
        let (mut pages, mut parts) = (Vec::new(), range.by_shard(&self.watch.map()));
        if parts.is_empty() {
            parts.push(range);
        }
        while !parts.is_empty() {
            let calls: Vec<_> =
                parts.iter().map(|&part| self.call_changes(part, call, 0, deadline)).collect();
            let served: Pages = futures::stream::iter(calls).buffered(PARALLEL_MAX).try_collect().await?;
            let unfinished = parts.iter().zip(&served).filter(|(part, (done, _))| done.last < part.last);
            parts = unfinished.map(|(part, (done, _))| HashRange { first: done.last + 1, ..*part }).collect();
            pages.extend(served);
        }
        Ok(pages)
    }

    /// Calls the first shard of `range`. The leader is preferred, because it applies a change first.
    async fn call_changes(
        &self,
        range: HashRange,
        call: &(dyn Fn(HashRange) -> Call + Sync),
        expected_bytes: usize,
        deadline: Instant,
    ) -> Result<(HashRange, wire::ChangesPage), ChangesError> {
        let (mut node, mut attempts, mut credit) = (None, 0, Credit::of_task());
        let fault = loop {
            let reply_bytes_max = credit.offer(|| expected_bytes);
            let attempt = |to| {
                (node, attempts) = (Some(to), attempts + 1);
                self.attempt_changes(to, range, call, reply_bytes_max, deadline)
            };
            let nodes = |round| self.candidates(Some(range.first), round);
            let reserved = match call_leader(deadline, nodes, attempt).await {
                Ok((range, Reply::Page(page))) => match credit.settle(&page, Rule::Growth) {
                    Ok(()) => {
                        let last = page.last.unwrap_or(u64::MAX).clamp(range.first, range.last);
                        return Ok((HashRange { last, ..range }, page));
                    }
                    refused => refused,
                },
                Ok((_, Reply::Expired(gone))) => {
                    return Err(ChangesError::Expired { oldest_ms: gone.oldest_ms });
                }
                Ok((_, Reply::NotRecorded(_))) => return Err(ChangesError::NotRecorded),
                Ok((_, Reply::Fault(fault))) if fault.needs_bytes > 0 => {
                    credit.raise(fault.needs_bytes, deadline).await
                }
                Ok((_, Reply::Fault(fault))) | Err(fault) => break fault,
            };
            if let Err(limit) = reserved {
                break Fault::new(FaultCode::Busy, limit.to_string());
            }
        };
        Err(ChangesError::Failed(ForwardError {
            shard: ShardId(self.watch.map().shard_of_hash(range.first).map_or(0, |info| info.id)),
            node,
            why: why(&fault),
            outcome: Outcome::NotApplied,
            retry_after: (fault.code() != FaultCode::OutdatedNode).then_some(Duration::from_secs(1)),
            detail: fault.detail,
            attempts,
        }))
    }

    /// Returns the part of `range` that was requested, and a final reply.
    async fn attempt_changes(
        &self,
        node: NodeId,
        range: HashRange,
        call: &(dyn Fn(HashRange) -> Call + Sync),
        reply_bytes_max: Option<u64>,
        deadline: Instant,
    ) -> Result<(HashRange, Reply), Failure> {
        let (map, unknown) = (self.watch.map(), || Failure::NoReply("not in the cluster map".to_owned()));
        let info = map.shard_of_hash(range.first).ok_or_else(unknown)?;
        let range = HashRange { last: range.last.min(info.last), ..range };
        let call = call(range);
        let wait_ms = if let Call::Read(read) = &call { read.wait_ms } else { 0 };
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = left.min(self.attempt + Duration::from_millis(wait_ms.into()));
        let request = wire::ChangesRequest {
            range: Some(range),
            settings_version: map.change_settings().version,
            // The node gives up first, so that its reason arrives.
            timeout_ms: millis(timeout.saturating_sub(self.attempt.min(timeout) / 10)),
            call: Some(call),
            reply_bytes_max,
        };
        let mut client = self.pool.changes_client(node).ok_or_else(unknown)?;
        let reply = tokio::time::timeout(timeout, client.call(request)).await??.into_inner();
        if reply.leader_node != 0 {
            self.watch.topology().set_leader(ShardId(info.id), NodeId(reply.leader_node));
        }
        match reply.result.ok_or_else(|| Failure::NoReply("the reply is empty".to_owned()))? {
            Reply::Fault(fault)
                if fault.needs_bytes == 0 && matches!(why(&fault), Why::Unavailable | Why::Overloaded) =>
            {
                Err(Failure::Refused(fault))
            }
            reply => Ok((range, reply)),
        }
    }
}

fn positions_of(pages: &Pages) -> Positions {
    pages.iter().map(|(range, page)| (*range, page.position)).collect()
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(u32::MAX)
}

fn why(fault: &Fault) -> Why {
    match fault.code() {
        FaultCode::Invalid => Why::Invalid,
        FaultCode::OutdatedNode => Why::OutdatedNode,
        FaultCode::UnknownCollection => Why::UnknownCollection,
        FaultCode::DiskFull => Why::DiskFull,
        FaultCode::Busy => Why::Overloaded,
        _ => Why::Unavailable,
    }
}
