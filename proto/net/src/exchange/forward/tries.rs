//! One request's attempts: whom to ask, what to make of a fault, when to pause, when to stop.

use std::time::Duration;

use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::rest::error::{Outcome, RetryAdvice};
use borough_proto::wire::{self, FaultCode, data_reply, data_request};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout_at};

use super::route::Route;
use super::{Answer, ForwardError, Forwarder, Why};
use crate::backoff::Backoff;
use crate::exchange::mux::CallError;
use crate::exchange::pool::fault_of;
use crate::load::memory::{self, Credit, Limit, Rule};

/// Between rounds, once every replica was tried.
const PAUSES: Backoff = Backoff { first: Duration::from_millis(10), max: Duration::from_millis(100) };
const REPLY_RESERVE_MAX: Duration = Duration::from_millis(200);
/// After this many rounds without an answer the map itself is doubted.
const ROUNDS_TRUSTED: u32 = 3;
/// After this many refusals for load the caller is told, so that retries do not feed the overload.
const REFUSALS_MAX: u32 = 3;
/// How long nodes may go without knowing a collection that the map has.
const COLLECTION_PATIENCE: Duration = Duration::from_secs(2);
/// When to try again after a refusal that names no time.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// For others to take over what the node with the full disk leads. Where all are full a refusal costs next to nothing.
const RETRY_AFTER_DISK_FULL: Duration = Duration::from_secs(2);
/// The detail of a deadline that passed without any fault or broken connection.
const NO_RESPONSE: &str = "no replica of the shard responded";

impl ForwardError {
    /// Whether the deadline passed without any fault or broken connection.
    pub fn is_plain_timeout(&self) -> bool {
        self.why == Why::Unavailable && self.detail == NO_RESPONSE
    }
}

/// The attempts of one request.
pub(super) struct Tries<'a> {
    forwarder: &'a Forwarder,
    shard: ShardId,
    deadline: Instant,
    started: Instant,
    route: Route<'a>,
    /// Whether it is a write.
    pub(super) writes: bool,
    /// Lengthens the wait for each attempt.
    pub(super) patience_factor: u32,
    /// An attempt may have been proposed whose answer never came.
    pub(super) tainted: bool,
    attempts: u32,
    /// The last node that answered with a fault.
    refused_by: Option<NodeId>,
    pauses: u32,
    refusals: u32,
    /// Attempts that only asked for more credit.
    raises: u32,
    /// It has waited for a lock. Such retries stop by themselves, in time to report that cause.
    contended: bool,
    /// What a fault of this round asked for.
    pause_min: Duration,
    /// Nodes left in this round, and what those of them said whose disk was full.
    left: usize,
    full: Vec<(NodeId, wire::Fault)>,
    /// Nodes that did not answer their last attempt. If one of them leads, a follower relays the request to it.
    unreachable: Vec<u64>,
    /// What the last attempt met.
    last: String,
    credit: Credit,
}

/// One attempt: a request for one node, to be answered by then.
pub(super) struct Attempt {
    pub(super) node: NodeId,
    pub(super) request: wire::DataRequest,
    pub(super) until: Instant,
}

impl<'a> Tries<'a> {
    pub(super) fn new(forwarder: &'a Forwarder, shard: ShardId, anyone: bool, deadline: Instant) -> Self {
        Self {
            forwarder,
            shard,
            deadline,
            started: Instant::now(),
            route: forwarder.route(anyone),
            writes: false,
            patience_factor: 1,
            tainted: false,
            attempts: 0,
            refused_by: None,
            pauses: 0,
            refusals: 0,
            raises: 0,
            contended: false,
            pause_min: Duration::ZERO,
            left: 0,
            full: Vec::new(),
            unreachable: Vec::new(),
            last: String::new(),
            credit: Credit::of_task(),
        }
    }

    /// Fresh attempts of the same read on any replica but `node`.
    pub(super) fn avoiding(&self, node: NodeId) -> Self {
        let mut other = Self::new(self.forwarder, self.shard, true, self.deadline);
        other.route.fail(node);
        other
    }

    /// Makes the first attempt at `node`, if one is given.
    pub(super) fn prefer(&mut self, node: Option<NodeId>) {
        self.route.prefer(node);
    }

    /// Sends what `op` makes until a node answers with something other than a fault.
    ///
    /// What seldom happens is boxed: a batch moves as many of these futures as it meets shards.
    pub(super) async fn send(
        &mut self,
        op: impl Fn() -> data_request::Op,
    ) -> Result<wire::DataReply, ForwardError> {
        loop {
            let Some(Attempt { node, request, until }) = self.attempt(&op, |_| 0)? else {
                Box::pin(self.end_round()).await?;
                continue;
            };
            let commits = self.writes || matches!(request.op, Some(data_request::Op::Steps(_)));
            let answer = self.forwarder.pool.call(node, request, until).await;
            let is_late = commits && matches!(answer, Err(CallError::TimedOut { sent: true }));
            if let Some(reply) = self.settle(node, answer).await? {
                return Ok(reply);
            }
            if is_late {
                return Box::pin(self.resend(op)).await;
            }
        }
    }

    /// Goes on like [`Self::send`], but also takes the answer to an attempt that is over. While a quorum needs a slow
    /// disk, every commit takes longer than an attempt.
    async fn resend(&mut self, op: impl Fn() -> data_request::Op) -> Result<wire::DataReply, ForwardError> {
        let (forwarder, deadline, mut calls) = (self.forwarder, self.deadline, FuturesUnordered::new());
        loop {
            let Some(Attempt { node, mut request, until }) = self.attempt(&op, |_| 0)? else {
                self.end_round().await?;
                continue;
            };
            let (latest, left) = (self.attempts, deadline.saturating_duration_since(Instant::now()));
            request.timeout_ms = borough_proto::text::units::millis_u32(left).max(1);
            calls.push(async move { (latest, node, forwarder.pool.call(node, request, deadline).await) });
            let (node, answer) = loop {
                match timeout_at(until, calls.next()).await {
                    Ok(Some((number, _, answer))) if number != latest && fault_of(&answer).is_some() => {}
                    Ok(Some((_, node, answer))) => break (node, answer),
                    Ok(None) | Err(_) => break (node, Err(CallError::TimedOut { sent: true })),
                }
            };
            if let Some(reply) = self.settle(node, answer).await? {
                return Ok(reply);
            }
        }
    }

    /// Whom to ask next, and what; `None` ends the round. `also` is how many more calls a node is about to get.
    pub(super) fn attempt(
        &mut self,
        op: impl FnOnce() -> data_request::Op,
        also: impl Fn(NodeId) -> usize,
    ) -> Result<Option<Attempt>, ForwardError> {
        let pool = &self.forwarder.pool;
        let load = |node| pool.backlog(node).map(|calls| calls + also(node));
        let next = self.route.next(&self.forwarder.watch.topology(), self.shard, load);
        let Some((node, epoch)) = next else { return Ok(None) };
        let now = Instant::now();
        let left = self.deadline.saturating_duration_since(now);
        if left <= self.reply_reserve() {
            return Err(self.expired());
        }
        let patience = pool.patience(node, self.writes, self.forwarder.attempt);
        let patience = left.min(patience.saturating_mul(self.patience_factor));
        // A write that is at work may go on when its attempt is over; a read is of no use then.
        let timeout = if self.writes { left } else { patience };
        let timeout_ms = borough_proto::text::units::millis_u32(timeout).max(1);
        // A read that any replica may answer needs no relay.
        let unreachable = if self.route.anyone() { Vec::new() } else { self.unreachable.clone() };
        let op = op();
        let request = wire::DataRequest {
            call: 0,
            shard: self.shard.get(),
            epoch,
            timeout_ms,
            reply_bytes_max: self.credit.offer(|| memory::expected_bytes(&op)),
            op: Some(op),
            unreachable,
            trace: bytes::Bytes::new(),
            vouches: Vec::new(),
            caller: crate::load::caller::current(),
        };
        match self.attempts - self.raises {
            0 => self.forwarder.retries.budget.deposit(),
            _ => self.forwarder.retries.sent.increment(1),
        }
        self.attempts += 1;
        Ok(Some(Attempt { node, request, until: now + patience }))
    }

    /// The time that a retry needs for its reply. Without it, a write that every node refused would end as unknown.
    fn reply_reserve(&self) -> Duration {
        if self.writes && !self.tainted && !self.contended && self.pauses > 0 {
            (self.deadline.saturating_duration_since(self.started) / 8).min(REPLY_RESERVE_MAX)
        } else {
            Duration::ZERO
        }
    }

    /// What came of an attempt: the answer, if it is one; else the next attempt may be made.
    pub(super) async fn settle(
        &mut self,
        node: NodeId,
        answer: Result<wire::DataReply, CallError>,
    ) -> Result<Option<wire::DataReply>, ForwardError> {
        if let Ok(wire::DataReply { result: Some(data_reply::Result::Fault(fault)), .. }) = &answer
            && fault.needs_bytes > 0
        {
            // A shard that was sealed meanwhile may have applied it.
            self.tainted |= self.writes && fault.outcome() != wire::Outcome::NotApplied;
            let raised = Box::pin(self.credit.raise(fault.needs_bytes, self.deadline)).await;
            self.route.prefer(Some(node));
            self.raises += 1;
            return raised.map(|()| None).map_err(|limit| self.no_room(limit));
        }
        if let Some(fault) = fault_of(&answer) {
            self.forwarder.pool.health(node, |health| health.count_fault(fault));
        }
        let node = match &answer {
            Ok(reply) if !self.unreachable.is_empty() => self.origin(node, reply),
            Ok(_) | Err(_) => node,
        };
        match answer {
            Ok(wire::DataReply { result: Some(data_reply::Result::Fault(fault)), .. }) => {
                Box::pin(self.fault(node, fault)).await?;
                Ok(None)
            }
            Ok(reply) => self.receive(reply).map(Some),
            Err(error) => {
                Box::pin(self.failed(node, error)).await?;
                Ok(None)
            }
        }
    }

    /// Counts the memory of a reply that is no fault. What is written is told, whether there is room or not.
    pub(super) fn receive(&mut self, reply: wire::DataReply) -> Result<wire::DataReply, ForwardError> {
        let rule = if self.writes { Rule::Always } else { Rule::Growth };
        self.credit.settle(&reply, rule).map(|()| reply).map_err(|limit| self.no_room(limit))
    }

    /// It has no attempts, because no node has refused it.
    fn no_room(&self, limit: Limit) -> ForwardError {
        ForwardError {
            retry_after: Some(RETRY_AFTER),
            attempts: 0,
            ..self.error(Why::Overloaded, &limit.to_string())
        }
    }

    /// The node that produced `reply`: the one that was `asked`, or the leader to which it relayed the request.
    fn origin(&mut self, asked: NodeId, reply: &wire::DataReply) -> NodeId {
        self.unreachable.retain(|&node| node != asked.get());
        if !self.unreachable.contains(&reply.node) {
            return asked;
        }
        let leader = NodeId(reply.node);
        self.forwarder.pool.warn_relayed(leader, asked);
        // If the leader keeps refusing, the round must still end and pause.
        self.route.fail(asked);
        leader
    }

    /// Nobody is left to ask in this round.
    async fn end_round(&mut self) -> Result<(), ForwardError> {
        let all_full = self.full.len() == self.left;
        // If an attempt may have been proposed, who knows what became of it may be among those that could not say.
        if let Some(full) = self.full.pop()
            && (all_full || !self.tainted)
        {
            return Err(self.disk_full(full));
        }
        self.begin_round();
        if self.pauses >= ROUNDS_TRUSTED {
            // The replicas may be elsewhere by now, and the node we watch may be cut off itself.
            self.forwarder.watch.refresh();
        }
        self.pause().await?;
        self.check_revived()
    }

    /// Ends a request whose shard a revival has replaced. Nobody forwards it, so the caller must send it again.
    ///
    /// A write that may have been applied waits out its deadline. The successor may lack its idempotency key, so a
    /// client's automatic retry could apply it twice.
    fn check_revived(&mut self) -> Result<(), ForwardError> {
        let map = self.forwarder.watch.map();
        if self.tainted || !map.is_given_up(self.shard) || !map.is_gone(self.shard) {
            return Ok(());
        }
        "the shard was revived under a new id".clone_into(&mut self.last);
        Err(self.expired())
    }

    fn begin_round(&mut self) {
        self.left = 0;
        self.full.clear();
    }

    /// A node said why not.
    async fn fault(&mut self, node: NodeId, fault: wire::Fault) -> Result<(), ForwardError> {
        self.refused_by = Some(node);
        let unknown = !matches!(fault.outcome(), wire::Outcome::NotApplied);
        self.tainted |= self.writes && unknown;
        let code = fault.code();
        match fault.retry() {
            RetryAdvice::At(leader) => {
                self.led_by(leader);
                if let Some(full) = self.full.iter().find(|(node, _)| *node == leader).cloned() {
                    return Err(self.disk_full(full));
                }
                self.last = format!("node {node} reports that {leader} is the leader");
                if !self.route.redirect(node, leader) {
                    self.begin_round();
                    self.pause().await?;
                }
            }
            RetryAdvice::After(pause) if code == FaultCode::Busy => {
                self.refusals += 1;
                // Only these retries need budget. Those of a failover add no load to a working node.
                // A long pause is the caller's to wait out.
                if !self.tainted
                    && (pause > RETRY_AFTER
                        || self.refusals >= REFUSALS_MAX
                        || !self.forwarder.retries.allows())
                {
                    let mut error = self.error(Why::Overloaded, &fault.detail);
                    error.retry_after = Some(pause.max(RETRY_AFTER));
                    return Err(error);
                }
                self.last = fault.detail;
                self.pause_min = pause;
                self.pause().await?;
            }
            RetryAdvice::After(pause) => {
                if code == FaultCode::NotFresh {
                    self.route.leader_only();
                } else {
                    self.pause_min = self.pause_min.max(pause);
                }
                self.leave(node, fault.detail);
            }
            RetryAdvice::RefreshMap => self.refresh(node, fault).await?,
            // A node that does not name itself as the leader may not lead, so the others are asked too.
            RetryAdvice::Never if code == FaultCode::DiskFull && fault.leader_node != node.get() => {
                self.leave(node, fault.detail.clone());
                self.full.push((node, fault));
            }
            // Its deadline was that of the attempt; the caller's is not over.
            RetryAdvice::Never if code == FaultCode::DeadlineExceeded && !self.writes => {
                self.leave(node, fault.detail)
            }
            // The leader waits for locks in short spells, so that the outcome stays known.
            RetryAdvice::Never
                if code == FaultCode::Contended
                    && self.writes
                    && fault.retry_after_ms == 0
                    && Instant::now() + PAUSES.max * 2 < self.deadline =>
            {
                self.contended = true;
                self.last = fault.detail;
                self.pause().await?;
            }
            RetryAdvice::Never => return Err(self.refused(&fault)),
        }
        Ok(())
    }

    /// A node has named the shard's leader.
    fn led_by(&self, leader: NodeId) {
        let watch = &self.forwarder.watch;
        let topology = watch.topology();
        topology.set_leader(self.shard, leader);
        if topology.map().node(leader).is_none() {
            // The node that is watched has not heard of it: it may be cut off from the others.
            watch.refresh();
        }
    }

    async fn refresh(&mut self, node: NodeId, fault: wire::Fault) -> Result<(), ForwardError> {
        if fault.code() == FaultCode::UnknownCollection && self.started.elapsed() > COLLECTION_PATIENCE {
            return Err(self.error(Why::UnknownCollection, &fault.detail));
        }
        self.forwarder.watch.refresh();
        self.leave(node, fault.detail);
        self.pause().await
    }

    /// The write is refused for the disk of that node.
    fn disk_full(&mut self, (node, fault): (NodeId, wire::Fault)) -> ForwardError {
        self.refused_by = Some(node);
        self.refused(&fault)
    }

    /// A fault that the same request would meet again.
    fn refused(&self, fault: &wire::Fault) -> ForwardError {
        match fault.code() {
            FaultCode::DiskFull => {
                let mut error = self.error(Why::DiskFull, &fault.detail);
                error.retry_after = Some(RETRY_AFTER_DISK_FULL);
                error
            }
            FaultCode::DeadlineExceeded if self.last.is_empty() => {
                ForwardError { detail: fault.detail.clone(), ..self.expired() }
            }
            FaultCode::DeadlineExceeded => self.expired(),
            FaultCode::Restoring => {
                ForwardError { retry_after: Some(RETRY_AFTER), ..self.error(Why::Restoring, &fault.detail) }
            }
            FaultCode::ChangesFull => {
                ForwardError { retry_after: Some(RETRY_AFTER), ..self.error(Why::ChangesFull, &fault.detail) }
            }
            FaultCode::Invalid => self.error(Why::Invalid, &fault.detail),
            FaultCode::OutdatedNode => self.error(Why::OutdatedNode, &fault.detail),
            FaultCode::Contended if self.tainted => self.error(Why::DeadlineExceeded, &fault.detail),
            FaultCode::Contended => {
                ForwardError { retry_after: Some(RETRY_AFTER), ..self.error(Why::Contended, &fault.detail) }
            }
            FaultCode::Internal
            | FaultCode::Unspecified
            | FaultCode::NotLeader
            | FaultCode::WrongEpoch
            | FaultCode::Busy
            | FaultCode::OutcomeUnknown
            | FaultCode::NotFresh
            | FaultCode::UnknownCollection
            | FaultCode::Sealed
            | FaultCode::ShuttingDown => self.error(Why::Internal, &fault.detail),
        }
    }

    /// A node did not answer.
    async fn failed(&mut self, node: NodeId, error: CallError) -> Result<(), ForwardError> {
        self.tainted |= self.writes && error.maybe_delivered();
        match error {
            CallError::Full if !self.tainted => {
                let mut refused = self.error(Why::Overloaded, "too many requests are queued for the node");
                refused.retry_after = Some(RETRY_AFTER);
                Err(refused)
            }
            CallError::Full => {
                self.last = error.to_string();
                self.pause().await
            }
            CallError::TimedOut { .. } if Instant::now() >= self.deadline => Err(self.expired()),
            CallError::NotSent | CallError::Lost | CallError::TimedOut { .. } => {
                if !self.unreachable.contains(&node.get()) {
                    self.unreachable.push(node.get());
                }
                self.leave(node, format!("{node}: {error}"));
                Ok(())
            }
        }
    }

    /// Goes on to another node.
    fn leave(&mut self, node: NodeId, why: String) {
        self.route.fail(node);
        self.left += 1;
        if !self.route.anyone() {
            self.forwarder.watch.topology().forget_leader(self.shard, node);
        }
        self.last = why;
    }

    /// Waits before the next round, unless the deadline would pass meanwhile.
    async fn pause(&mut self) -> Result<(), ForwardError> {
        let pause = PAUSES.pause(self.pauses).max(std::mem::take(&mut self.pause_min));
        self.pauses += 1;
        let until = Instant::now() + pause;
        if until >= self.deadline {
            return Err(self.expired());
        }
        tokio::time::sleep_until(until).await;
        Ok(())
    }

    pub(super) fn answer<T>(
        &self,
        body: T,
        node: u64,
        epoch: u64,
        index: u64,
        successors: Vec<wire::Participant>,
    ) -> Answer<T> {
        let node = NodeId(node);
        if self.attempts - self.raises > 1 {
            self.forwarder.retries.won.increment(1);
        }
        if self.refusals > 0 {
            self.forwarder.retries.budget.refund();
        }
        if !self.route.anyone() && node.get() != 0 {
            self.forwarder.watch.topology().set_leader(self.shard, node);
        }
        Answer { body, shard: self.shard, node, epoch, index, successors, attempts: self.attempts }
    }

    /// A node answered with something else than what was asked.
    pub(super) fn misanswered(&mut self) -> ForwardError {
        self.tainted |= self.writes;
        self.error(Why::Internal, "the node's response does not match the request")
    }

    fn expired(&self) -> ForwardError {
        let last = if self.last.is_empty() { NO_RESPONSE } else { &self.last };
        let why = if self.tainted { Why::DeadlineExceeded } else { Why::Unavailable };
        let mut error = self.error(why, last);
        error.retry_after = Some(RETRY_AFTER);
        error
    }

    pub(super) fn error(&self, why: Why, detail: &str) -> ForwardError {
        ForwardError {
            shard: self.shard,
            node: self.refused_by,
            why,
            outcome: if self.tainted { Outcome::Unknown } else { Outcome::NotApplied },
            detail: detail.to_owned(),
            retry_after: None,
            attempts: self.attempts,
        }
    }
}
