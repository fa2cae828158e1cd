//! Confirms that this node still leads the groups that it serves reads for, batching many groups per message.
//!
//! A read may be served from the locally applied state if no later leader existed at some moment after the
//! read arrived. Each voter reports whether its vote is still for this leader (`Group::holds`). If a quorum
//! says so after the read arrived, no later leader can have been elected by then, because it would need the
//! vote of one of them. This is Raft's read index (Ongaro's dissertation, 6.4) without heartbeats. Votes are
//! read directly from the log, so the Raft task is not involved on either node. No clock is trusted, unless a
//! round also asks for the promises that make a lease.
//!
//! Messages are the main cost. Reads of one group therefore share a *round*, and rounds share a message. At
//! most one message is in flight to each node, unless its link is slow. The nearest node is asked for as long as
//! it replies. This module knows nothing about the data being read.
//!
//! A lone read of an embedded router is confirmed in that router's runtime, by the worker that is awake already. Once reads
//! share messages, the node's runtime sends them, where they do not wait behind the router's other requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use borough_net::exchange::turn::{Batching, others_first};
use borough_proto::{GroupId, NodeId, ReplicaId, wire};
use metrics::Counter;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use wire::raft_frame::Body;

use super::lease::PROMISE_MS;
use crate::raft::transport::peers::{Driver, Peers};

/// The timeout for a reply, plus two round trips on a slow link. A live node replies sooner even when busy. After it, other voters are asked.
const REPLY_TIMEOUT: Duration = Duration::from_millis(150);
/// How long a node that did not reply is asked last.
const AVOID_FOR: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The runtime of the embedded router whose read is being polled.
    pub(crate) static ROUTER_RUNTIME: Handle;
}

/// How a leader knew that it could serve a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    Confirmation,
    Vouch,
    Lease,
}

/// A replica's claim to lead a group in a term.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub term: u64,
}

/// The voters of a group, and the nodes that host them.
#[derive(Debug, Clone)]
pub struct Electorate {
    /// One set of voters, or two during a joint change: a quorum of each is needed.
    pub configs: Vec<BTreeSet<ReplicaId>>,
    /// All voters but the leader.
    pub others: Vec<(NodeId, ReplicaId)>,
}

impl Electorate {
    fn is_quorum(&self, holds: impl Fn(ReplicaId) -> bool) -> bool {
        self.configs.iter().all(|voters| {
            let confirmed = voters.iter().filter(|voter| holds(**voter)).count();
            confirmed > voters.len() / 2
        })
    }

    /// How many of `others` a quorum needs in addition to `leader`. All of them during a joint change.
    fn initial_requests(&self, leader: ReplicaId) -> usize {
        match self.configs.as_slice() {
            [voters] => (voters.len() / 2 + 1).saturating_sub(usize::from(voters.contains(&leader))),
            _ => self.others.len(),
        }
    }
}

/// One confirmation, shared by all reads of a group that arrived before it was sent.
pub struct Round {
    leadership: Leadership,
    electorate: Electorate,
    /// Checks that the leader's own vote and the set of voters are unchanged.
    leader_unchanged: Box<dyn Fn() -> bool + Send + Sync>,
    /// Called when a quorum has promised. `None` if the round asks for no promises.
    on_promised: Option<Box<dyn Fn() + Send + Sync>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    waiting: Vec<oneshot::Sender<bool>>,
    /// Whether the round has been sent. Reads that arrive later need the next round.
    sent: bool,
    confirmed_by: Vec<ReplicaId>,
    promised_by: Vec<ReplicaId>,
    /// How many voters from the start of `others` have been asked.
    asked: usize,
    /// How many of those have not replied yet.
    pending: usize,
    ended: bool,
}

impl Round {
    /// Creates a round that may ask any voter in `electorate.others`. `leader_unchanged` must check that the
    /// leader's own vote and the set of voters are unchanged, because reads can join after the round was created.
    pub fn new(
        leadership: Leadership,
        electorate: Electorate,
        leader_unchanged: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        let leader_unchanged = Box::new(leader_unchanged);
        Self { leadership, electorate, leader_unchanged, on_promised: None, state: Mutex::default() }
    }

    /// Also asks the voters for promises, and calls `on_promised` if a quorum makes them.
    pub(crate) fn asking_for_promises(self, on_promised: impl Fn() + Send + Sync + 'static) -> Self {
        Self { on_promised: Some(Box::new(on_promised)), ..self }
    }

    /// Records a voter's promise.
    fn promised(&self, voter: ReplicaId) {
        let Some(on_promised) = &self.on_promised else { return };
        let mut state = self.state.lock();
        state.promised_by.push(voter);
        if self.is_quorum(&state.promised_by) {
            on_promised();
        }
    }

    fn claim(&self, voter: ReplicaId) -> wire::Leadership {
        wire::Leadership {
            group: self.leadership.group.get(),
            leader: self.leadership.replica.get(),
            term: self.leadership.term,
            voter: voter.get(),
            promise_ms: if self.on_promised.is_some() { PROMISE_MS } else { 0 },
            run: 0,
        }
    }

    /// Returns a receiver for this round's outcome, or `None` if the round has already been sent.
    pub fn join(&self) -> Option<oneshot::Receiver<bool>> {
        let mut state = self.state.lock();
        if state.sent {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        state.waiting.push(sender);
        Some(receiver)
    }

    /// Closes the round to further reads. Returns `false` if it already has an outcome.
    fn mark_sent(&self) -> bool {
        let mut state = self.state.lock();
        state.sent = true;
        !state.ended
    }

    fn reads(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Picks the next voter to ask, if any is left.
    fn ask_another(&self, state: &mut State) -> Option<(NodeId, ReplicaId)> {
        let next = self.electorate.others.get(state.asked).copied()?;
        state.asked += 1;
        state.pending += 1;
        Some(next)
    }

    /// Records a voter's reply or failure. Returns the next voter to ask, if one is needed.
    fn answered(&self, voter: ReplicaId, holds: bool) -> Option<(NodeId, ReplicaId)> {
        let (outcome, waiting) = {
            let mut state = self.state.lock();
            if state.ended {
                return None;
            }
            assert!(
                state.pending > 0,
                "{voter} answered a round that had not asked it: {:?}",
                self.leadership
            );
            state.pending -= 1;
            if holds {
                state.confirmed_by.push(voter);
            }
            if !self.is_quorum(&state.confirmed_by) {
                let next = if holds { None } else { self.ask_another(&mut state) };
                if next.is_some() || state.pending > 0 {
                    return next;
                }
            }
            self.end(&mut state)
        };
        self.notify(outcome, waiting);
        None
    }

    /// Whether `others` and the leader are a quorum.
    fn is_quorum(&self, others: &[ReplicaId]) -> bool {
        let own = self.leadership.replica;
        self.electorate.is_quorum(|voter| voter == own || others.contains(&voter))
    }

    fn end(&self, state: &mut State) -> (bool, Vec<oneshot::Sender<bool>>) {
        (state.ended, state.sent) = (true, true);
        (self.is_quorum(&state.confirmed_by), std::mem::take(&mut state.waiting))
    }

    fn notify(&self, quorum: bool, waiting: Vec<oneshot::Sender<bool>>) {
        // Checked last, because the leader counts towards the quorum.
        let outcome = quorum && (self.leader_unchanged)();
        for sender in waiting {
            // The read may have been cancelled.
            let _ = sender.send(outcome);
        }
    }
}

/// Sends confirmation requests to other nodes.
pub struct Confirmer {
    peers: Arc<Peers>,
    /// Ordered by node id, for determinism.
    queues: Mutex<BTreeMap<NodeId, Arc<PeerQueue>>>,
    tasks: TaskTracker,
    /// The node's runtime, as opposed to [`ROUTER_RUNTIME`].
    runtime: Handle,
    leases: AtomicBool,
    /// Reads served, in the order of [`Proof`].
    reads: [Counter; 3],
}

/// The confirmation requests for one node.
struct PeerQueue {
    node: NodeId,
    state: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: Vec<(Arc<Round>, ReplicaId)>,
    /// Whether a task is sending this queue.
    busy: bool,
    batching: Batching,
    /// Set when the node fails to reply. Other nodes are asked first until then.
    avoided_until: Option<Instant>,
}

impl Confirmer {
    /// Creates a confirmer that spawns its tasks on `tasks`. Call it within the node's runtime.
    pub fn new(peers: Arc<Peers>, tasks: TaskTracker) -> Arc<Self> {
        let reads = ["confirmation", "vouch", "lease"]
            .map(|proof| metrics::counter!("borough_linearizable_reads_total", "proof" => proof));
        let (queues, leases) = Default::default();
        Arc::new(Self { peers, queues, tasks, runtime: Handle::current(), leases, reads })
    }

    pub(crate) fn allow_leases(&self) {
        self.leases.store(true, Ordering::Relaxed);
    }

    pub(crate) fn allows_leases(&self) -> bool {
        self.leases.load(Ordering::Relaxed)
    }

    pub(crate) fn count(&self, proof: Proof, reads: usize) {
        if let Some(counter) = self.reads.get(proof as usize) {
            counter.increment(reads as u64);
        }
    }

    fn queue(&self, node: NodeId) -> Arc<PeerQueue> {
        let mut queues = self.queues.lock();
        let new = || Arc::new(PeerQueue { node, state: Mutex::default() });
        Arc::clone(queues.entry(node).or_insert_with(new))
    }

    /// Sorts voters into the order in which to ask them: responsive nodes first and then the nearest, in the same
    /// order for all groups.
    pub fn prefer(&self, own: NodeId, others: &mut [(NodeId, ReplicaId)]) {
        let now = Instant::now();
        others.sort_by_cached_key(|(node, replica)| {
            let avoided = self.queue(*node).state.lock().avoided_until.is_some_and(|until| now < until);
            // Ring order starting after this node, so that each node prefers a different peer.
            (avoided, self.peers.round_trips.to(*node), node.get().wrapping_sub(own.get()), replica.get())
        });
    }

    /// Asks as many of the round's voters as it needs.
    pub fn start(self: &Arc<Self>, round: &Arc<Round>) {
        let count = round.electorate.initial_requests(round.leadership.replica);
        let (first, outcome) = {
            let mut state = round.state.lock();
            let first: Vec<_> = (0..count).map_while(|_| round.ask_another(&mut state)).collect();
            let outcome = first.is_empty().then(|| round.end(&mut state));
            (first, outcome)
        };
        if let Some((quorum, waiting)) = outcome {
            round.notify(quorum, waiting);
        }
        for (node, voter) in first {
            self.ask(node, Arc::clone(round), voter);
        }
    }

    fn ask(self: &Arc<Self>, node: NodeId, round: Arc<Round>, voter: ReplicaId) {
        let peer = self.queue(node);
        {
            let mut queue = peer.state.lock();
            queue.waiting.push((round, voter));
            if std::mem::replace(&mut queue.busy, true) {
                return;
            }
        }
        match ROUTER_RUNTIME.try_get().ok().filter(|_| self.suits_router(&peer)) {
            Some(runtime) => self.spawn(peer, Driver::Router, &runtime),
            None => self.spawn(peer, Driver::Node, &self.runtime),
        }
    }

    /// Whether the router's runtime should send to `peer`. That takes a second stream, which is worthwhile only for
    /// lone reads, and not on a slow link or to a node that may be dead.
    fn suits_router(&self, peer: &PeerQueue) -> bool {
        let Queue { batching, avoided_until, .. } = *peer.state.lock();
        batching.is_lone() && avoided_until.is_none() && self.peers.round_trips.spacing(peer.node).is_none()
    }

    fn spawn(self: &Arc<Self>, peer: Arc<PeerQueue>, driver: Driver, runtime: &Handle) {
        let this = Arc::clone(self);
        self.tasks.spawn_on(async move { this.serve(&peer, driver).await }, runtime);
    }

    /// Sends the queued requests, until the queue is empty.
    async fn serve(self: &Arc<Self>, peer: &Arc<PeerQueue>, driver: Driver) {
        loop {
            if driver == Driver::Router && !self.suits_router(peer) {
                return self.spawn(Arc::clone(peer), Driver::Node, &self.runtime);
            }
            if peer.state.lock().batching.should_yield() {
                others_first().await;
            }
            let mut batch = {
                let mut queue = peer.state.lock();
                if queue.waiting.is_empty() {
                    queue.busy = false;
                    return;
                }
                std::mem::take(&mut queue.waiting)
            };
            batch.retain(|(round, _)| round.mark_sent());
            if batch.is_empty() {
                continue;
            }
            let reads = batch.iter().map(|(round, _)| round.reads()).sum();
            peer.state.lock().batching.record(reads);
            match self.peers.round_trips.spacing(peer.node) {
                None => self.send(peer, driver, batch).await,
                Some(spacing) => {
                    let (this, peer) = (Arc::clone(self), Arc::clone(peer));
                    self.tasks.spawn(async move { this.send(&peer, driver, batch).await });
                    tokio::time::sleep(spacing).await;
                }
            }
        }
    }

    /// Sends one message, and records its reply in each round.
    async fn send(self: &Arc<Self>, peer: &PeerQueue, driver: Driver, batch: Vec<(Arc<Round>, ReplicaId)>) {
        let leaderships = batch.iter().map(|(round, voter)| round.claim(*voter)).collect();
        let confirm = Body::Confirm(wire::ConfirmRequest { leaderships });
        let frame = wire::RaftFrame { body: Some(confirm), ..Default::default() };
        let timeout = REPLY_TIMEOUT + self.peers.round_trips.to(peer.node) * 2;
        let answer = self.peers.call_within(driver, peer.node, frame, Instant::now() + timeout).await;
        let reply = match answer.map(|frame| frame.body) {
            Ok(Some(Body::ConfirmReply(reply))) if reply.holds.len() == batch.len() => Some(reply),
            Ok(_) | Err(_) => None,
        };
        match reply {
            Some(wire::ConfirmReply { holds, promised }) => {
                peer.state.lock().avoided_until = None;
                // First, so that the reads which follow the waiting ones find the lease.
                for ((round, voter), promised) in batch.iter().zip(promised) {
                    if promised {
                        round.promised(*voter);
                    }
                }
                for ((round, voter), holds) in batch.into_iter().zip(holds) {
                    self.record_reply(round, voter, holds);
                }
            }
            None => {
                // The queued requests would time out too, so fail them now.
                let queued = {
                    let mut queue = peer.state.lock();
                    queue.avoided_until = Some(Instant::now() + AVOID_FOR);
                    std::mem::take(&mut queue.waiting)
                };
                for (round, voter) in batch.into_iter().chain(queued) {
                    self.record_reply(round, voter, false);
                }
            }
        }
    }

    fn record_reply(self: &Arc<Self>, round: Arc<Round>, voter: ReplicaId, holds: bool) {
        if let Some((node, next)) = round.answered(voter, holds) {
            self.ask(node, round, next);
        }
    }
}

#[cfg(test)]
mod tests;
