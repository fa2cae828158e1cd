//! Sends a request to the node that can answer it, again and elsewhere if need be, until the caller's deadline.
//!
//! A write keeps its session and sequence through all attempts, so it is never applied twice. How it ends is one of three:
//! an answer, *not applied* (no attempt can have been proposed) or *unknown* (I9). One deadline spans all attempts (I8).

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use borough_proto::cluster::cluster_map::{ClusterMap, required_epoch};
use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::data::idempotency;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::text::units;
use borough_proto::wire::{self, data_reply, data_request};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::route::{Route, local_replicas, own_replica};
use self::sequence::Sessions;
use self::tries::Tries;
use super::pool::{Pool, PoolSettings};
use super::watch::MapWatch;

mod kept;
mod many;
mod overload;
mod route;
mod sequence;
mod subscription;
#[cfg(test)]
mod tests;
mod tries;

/// Settings of a [`Forwarder`].
#[derive(Debug, Clone, Copy)]
pub struct ForwardSettings {
    pub pool: PoolSettings,
    /// A node that has not answered for this long is left for another; its answer may still be *unknown*.
    pub attempt: Duration,
}

impl Default for ForwardSettings {
    fn default() -> Self {
        Self { pool: PoolSettings::default(), attempt: Duration::from_secs(2) }
    }
}

/// An answer and who gave it.
#[derive(Debug, Clone, PartialEq)]
pub struct Answer<T> {
    pub body: T,
    pub shard: ShardId,
    pub node: NodeId,
    /// The shard's epoch at that node.
    pub epoch: u64,
    /// A log index of the shard that the answer includes, for session tokens.
    pub index: u64,
    /// If the shard was split or merged: the shards that answered in its place.
    pub successors: Vec<wire::Participant>,
    /// Attempts it took, from 1.
    pub attempts: u32,
}

impl<T> Answer<T> {
    /// The shards and log indexes that a session has seen with this answer.
    pub fn seen(&self) -> impl Iterator<Item = (ShardId, u64)> {
        let successors = self.successors.iter().map(|successor| (ShardId(successor.shard), successor.entry));
        std::iter::once((self.shard, self.index)).chain(successors)
    }
}

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Why {
    /// No replica could answer, or none led, within the deadline.
    Unavailable,
    /// Refused for load.
    Overloaded,
    /// The disk is full: reads are served, writes are not.
    DiskFull,
    /// A subscription's backlog is full, and it refuses writes.
    ChangesFull,
    /// The deadline passed while a node was at work.
    DeadlineExceeded,
    /// The node's catalog has no such collection.
    UnknownCollection,
    /// A node found the request to break the contract.
    Invalid,
    Internal,
    /// The shard knows the write's sequence as answered or given up long ago.
    Forgotten,
    /// A collection is being restored.
    Restoring,
    /// A process is too old for the request, or for a definition that it meets.
    OutdatedNode,
    /// Transactions kept a document locked.
    Contended,
}

/// No answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{shard}: {detail} ({why:?}, outcome {outcome:?}, {attempts} attempts)")]
pub struct ForwardError {
    pub shard: ShardId,
    /// The last node that said why not, if any did.
    pub node: Option<NodeId>,
    pub why: Why,
    /// Of a write; a read changes nothing, so it is always `NotApplied`.
    pub outcome: Outcome,
    pub detail: String,
    /// When to try again, where that helps.
    pub retry_after: Option<Duration>,
    pub attempts: u32,
}

impl ForwardError {
    /// The problem type that callers see.
    pub fn kind(&self) -> ProblemType {
        match self.why {
            Why::Internal => ProblemType::Internal,
            // The other types promise that nothing was applied.
            _ if self.outcome == Outcome::Unknown => ProblemType::DeadlineExceeded,
            Why::Unavailable => ProblemType::Unavailable,
            Why::Overloaded | Why::DiskFull => ProblemType::Overloaded,
            Why::DeadlineExceeded | Why::Forgotten => ProblemType::DeadlineExceeded,
            Why::UnknownCollection => ProblemType::CollectionNotFound,
            Why::Restoring => ProblemType::Restoring,
            Why::ChangesFull => ProblemType::ChangesFull,
            Why::Invalid => ProblemType::BadRequest,
            Why::OutdatedNode => ProblemType::OutdatedNode,
            Why::Contended => ProblemType::Contended,
        }
    }
}

/// Sends requests to the nodes of one cluster.
pub struct Forwarder {
    pub(super) watch: MapWatch,
    pub(super) pool: Pool,
    sessions: Sessions,
    pub(super) attempt: Duration,
    pub(super) retries: overload::Extra,
    hedges: overload::Extra,
    zone: OnceLock<String>,
}

impl Forwarder {
    /// A forwarder that learns the cluster map from `seeds` (`host:port` of nodes). Its tasks belong to `tracker` and end with `stop`.
    pub fn start(
        seeds: Vec<String>,
        settings: ForwardSettings,
        tracker: &TaskTracker,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        let this = Arc::new(Self {
            watch: MapWatch::new(seeds, settings.pool.channel),
            pool: Pool::new(settings.pool, tracker.clone(), stop.clone()).for_attempts_of(settings.attempt),
            sessions: Sessions::default(),
            attempt: settings.attempt,
            retries: overload::Extra::retries(settings.pool.caller),
            hedges: overload::Extra::hedges(settings.pool.caller),
            zone: OnceLock::new(),
        });
        let (watching, stop) = (Arc::clone(&this), stop.clone());
        tracker.spawn(async move {
            // The map goes stale without this task, so its death must stop the owner.
            let _stop_on_exit = stop.clone().drop_guard();
            watching.watch.run(&watching.pool, &stop).await;
        });
        this
    }

    /// Sends reads that any replica may answer to `zone` first. An empty name is no zone, and only the first zone counts.
    pub fn prefer_zone(&self, zone: &str) {
        if !zone.is_empty() {
            self.zone.get_or_init(|| zone.to_owned());
        }
    }

    pub fn zone(&self) -> Option<&str> {
        self.zone.get().map(String::as_str)
    }

    /// The route of a new request.
    fn route(&self, anyone: bool) -> Route<'_> {
        Route::new(anyone).near(self.zone()).beside(self.pool.own_node())
    }

    /// The nodes that are asked first where any replica may answer. Empty if all are alike.
    fn local_replicas(&self, map: &ClusterMap, shard: &wire::ShardInfo) -> Vec<NodeId> {
        let load = |node| self.pool.backlog(node);
        match own_replica(shard, self.pool.own_node(), load) {
            Some(own) => vec![own],
            None => local_replicas(map, shard, self.zone(), load),
        }
    }

    /// The cluster map, as it is kept current.
    pub fn watch(&self) -> &MapWatch {
        &self.watch
    }

    /// The streams to the nodes.
    pub fn pool(&self) -> &Pool {
        &self.pool
    }

    /// One page of a shard's documents.
    ///
    /// # Errors
    /// [`ForwardError`], outcome always `NotApplied`.
    pub async fn scan(
        &self,
        shard: ShardId,
        scan: wire::Scan,
        deadline: Instant,
    ) -> Result<Answer<wire::ScanReply>, ForwardError> {
        let mut tries = Tries::new(self, shard, anyone(scan.freshness.as_ref()), deadline);
        let reply = tries.send(|| data_request::Op::Scan(scan.clone())).await?;
        match reply.result {
            Some(data_reply::Result::Scan(body)) => {
                Ok(tries.answer(body, reply.node, reply.epoch, reply.index, reply.successors))
            }
            Some(_) | None => Err(tries.misanswered()),
        }
    }

    /// Sends a request on behalf of another caller, whose session it keeps.
    ///
    /// # Errors
    /// [`ForwardError`].
    pub async fn pass_on(
        &self,
        shard: ShardId,
        op: data_request::Op,
        deadline: Instant,
    ) -> Result<Answer<data_reply::Result>, ForwardError> {
        let mut tries = Tries::new(self, shard, false, deadline);
        tries.writes = matches!(op, data_request::Op::Write(_) | data_request::Op::Subscription(_));
        let reply = tries.send(|| op.clone()).await?;
        match reply.result {
            // As in `write`.
            Some(data_reply::Result::Write(body))
                if tries.tainted && body.units.iter().any(wire::UnitReply::is_blocked) =>
            {
                Err(tries.error(Why::DeadlineExceeded, "a document stayed locked until the deadline"))
            }
            Some(body) => Ok(tries.answer(body, reply.node, reply.epoch, reply.index, reply.successors)),
            None => Err(tries.misanswered()),
        }
    }

    /// Sends steps of two-phase commit. They need no session: repeating one is harmless.
    ///
    /// # Errors
    /// [`ForwardError`].
    pub async fn steps(
        &self,
        shard: ShardId,
        steps: wire::Steps,
        deadline: Instant,
    ) -> Result<Answer<wire::CommandReply>, ForwardError> {
        let mut tries = Tries::new(self, shard, false, deadline);
        let reply = tries.send(|| data_request::Op::Steps(steps.clone())).await?;
        match reply.result {
            Some(data_reply::Result::Write(body)) if body.units.len() == steps.units.len() => {
                Ok(tries.answer(body, reply.node, reply.epoch, reply.index, reply.successors))
            }
            Some(_) | None => Err(tries.misanswered()),
        }
    }

    /// Applies `units`, each atomically by itself, in order. The first operation of each belongs to `shard`.
    ///
    /// # Errors
    /// [`ForwardError`]; its outcome is `Unknown` unless no attempt can have been proposed.
    pub async fn write(
        &self,
        shard: ShardId,
        units: Vec<wire::Unit>,
        deadline: Instant,
    ) -> Result<Answer<wire::CommandReply>, ForwardError> {
        // Its drop, on every way out of here, lets the watermark pass: from then on nobody can send this sequence again.
        let ticket = self.sessions.begin(shard);
        let mut tries = Tries::new(self, shard, false, deadline);
        tries.writes = true;
        let (count, kept) = (units.len(), kept::Kept::new(units));
        tries.patience_factor = kept.patience_factor();
        let first_sent = OnceLock::new();
        let age_ms = || {
            let now = Instant::now();
            units::millis_u32(now - *first_sent.get_or_init(|| now))
        };
        let command = || {
            let (session, units) = (Some(ticket.session()), kept.units());
            wire::Command {
                age_ms: age_ms(),
                map_epoch: required_epoch(self.watch.topology().map(), &units),
                session,
                units,
                knows_references: true,
                ..Default::default()
            }
        };
        let reply = tries.send(|| data_request::Op::Write(wire::Write { command: Some(command()) })).await?;
        match reply.result {
            Some(data_reply::Result::Write(body)) if body.stale_duplicate => {
                tries.tainted = true;
                Err(tries.error(Why::Forgotten, "the shard no longer has the result of this write"))
            }
            // An earlier attempt may still apply the units that this one could not.
            Some(data_reply::Result::Write(body))
                if tries.tainted && body.units.iter().any(wire::UnitReply::is_blocked) =>
            {
                Err(tries.error(Why::DeadlineExceeded, "a document stayed locked until the deadline"))
            }
            Some(data_reply::Result::Write(body)) if body.units.len() == count => {
                Ok(tries.answer(body, reply.node, reply.epoch, reply.index, reply.successors))
            }
            Some(_) | None => Err(tries.misanswered()),
        }
    }

    /// Claims a caller's key for one request in `shard`, the shard of the key itself; the answer has the first claim's
    /// note. The caller must look whether it says `KEY_REUSED`.
    ///
    /// # Errors
    /// [`ForwardError`], outcome always `NotApplied`: a claim changes no document, and the same request may claim again.
    pub async fn claim(
        &self,
        shard: ShardId,
        collection: u32,
        key: wire::Idempotency,
        deadline: Instant,
    ) -> Result<Answer<wire::UnitReply>, ForwardError> {
        let claimed = self.write(shard, vec![idempotency::claim(collection, key)], deadline).await;
        let Answer { mut body, shard, node, epoch, index, successors, attempts } =
            claimed.map_err(nothing_applied)?;
        let unit = body.units.pop().unwrap_or_default();
        Ok(Answer { body: unit, shard, node, epoch, index, successors, attempts })
    }
}

/// Whatever became of a claim, the request behind it was not sent.
pub fn nothing_applied(mut error: ForwardError) -> ForwardError {
    error.outcome = Outcome::NotApplied;
    if matches!(error.why, Why::DeadlineExceeded | Why::Forgotten) {
        error.why = Why::Unavailable;
    }
    error
}

/// Whether any replica may answer.
fn anyone(freshness: Option<&wire::Freshness>) -> bool {
    freshness.is_some_and(|fresh| fresh.max_stale_ms.is_some() || fresh.min_index.is_some())
}

/// An error that no node has caused, of a request that has changed nothing.
pub fn failure(shard: ShardId, why: Why, detail: &str) -> ForwardError {
    let retry_after = matches!(why, Why::Overloaded | Why::Contended).then_some(Duration::from_secs(1));
    ForwardError {
        shard,
        node: None,
        why,
        outcome: Outcome::NotApplied,
        detail: detail.to_owned(),
        retry_after,
        attempts: 0,
    }
}
