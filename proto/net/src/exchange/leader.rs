//! Finds and calls the leader of a Raft group, for calls that are safe to repeat.
//!
//! Data requests use `tries` instead, which also tracks whether a write may have been applied (I9).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use borough_proto::wire::{self, Fault, FaultCode};
use borough_proto::{NodeId, ShardId};
use tokio::time::{Instant, sleep_until};

use super::Forwarder;
use crate::backoff::Backoff;

const PAUSES: Backoff = Backoff { first: Duration::from_millis(20), max: Duration::from_millis(250) };
/// After a refusal for load.
const BUSY_PAUSES: Backoff = Backoff { max: Duration::from_secs(1), ..PAUSES };

/// Why the next replica has to be tried.
#[derive(Debug)]
pub enum Failure {
    /// The node does not lead, or cannot serve the call now.
    Refused(Fault),
    /// There was no reply, for this reason.
    NoReply(String),
}

impl From<tonic::Status> for Failure {
    fn from(status: tonic::Status) -> Self {
        Self::NoReply(status.message().to_owned())
    }
}

impl From<tokio::time::error::Elapsed> for Failure {
    fn from(_: tokio::time::error::Elapsed) -> Self {
        Self::NoReply("timed out".to_owned())
    }
}

/// The nodes of a group in the order to try them: the presumed `leader`, the voters, and then the others.
pub fn candidates(group: Option<&wire::ShardInfo>, leader: Option<NodeId>) -> Vec<NodeId> {
    let mut replicas: Vec<_> = group.iter().flat_map(|info| &info.replicas).collect();
    replicas.sort_by_key(|replica| replica.role() != wire::ReplicaRole::Voter);
    leader.into_iter().chain(replicas.iter().map(|replica| NodeId(replica.node))).collect()
}

/// Calls the `nodes` of each round, and any leader that they name, until one succeeds. No node is called twice in a
/// round. The first round is completed even after `deadline`, so `call` must limit its own time.
///
/// # Errors
/// The refusal of the last or the previous round, or else `NotLeader`.
pub async fn call_leader<T, F: Future<Output = Result<T, Failure>>>(
    deadline: Instant,
    nodes: impl Fn(u32) -> Vec<NodeId>,
    mut call: impl FnMut(NodeId) -> F,
) -> Result<T, Fault> {
    let (mut round, mut refusal, mut silent) = (0, None, String::new());
    loop {
        let (mut waiting, mut called, earlier) = (nodes(round), Vec::new(), refusal.take());
        while let Some(node) = waiting.iter().copied().find(|node| !called.contains(node))
            && (round == 0 || Instant::now() < deadline)
        {
            called.push(node);
            match call(node).await {
                Ok(reply) => return Ok(reply),
                Err(Failure::Refused(fault)) if fault.code() != FaultCode::NotLeader => refusal = Some(fault),
                Err(Failure::Refused(Fault { leader_node: 0, .. })) => {}
                Err(Failure::Refused(fault)) => waiting.insert(0, NodeId(fault.leader_node)),
                Err(Failure::NoReply(cause)) => silent = format!(" (node {}: {cause})", node.get()),
            }
        }
        let busy = refusal.as_ref().is_some_and(|fault| fault.code() == FaultCode::Busy);
        let pauses = if busy { BUSY_PAUSES } else { PAUSES };
        let resume = Instant::now() + pauses.pause(round);
        if resume >= deadline {
            let no_leader = || Fault::new(FaultCode::NotLeader, format!("no leader responded{silent}"));
            return Err(refusal.or(earlier).unwrap_or_else(no_leader));
        }
        sleep_until(resume).await;
        round += 1;
    }
}

/// The node that served the last call, for a group whose leader the map does not name.
#[derive(Default)]
pub(super) struct LastServed(AtomicU64);

impl LastServed {
    /// [`call_leader`], beginning with that node. Otherwise every call would wait for a silent first replica.
    pub(super) async fn call<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        deadline: Instant,
        nodes: impl Fn(u32) -> Vec<NodeId>,
        mut call: impl FnMut(NodeId) -> F,
    ) -> Result<T, Fault> {
        let ordered = |round: u32| {
            let (mut all, last) = (nodes(round), self.0.load(Ordering::Relaxed));
            all.sort_by_key(|node| node.get() != last);
            all
        };
        let mut called = 0;
        let attempt = |node: NodeId| {
            called = node.get();
            call(node)
        };
        let reply = call_leader(deadline, ordered, attempt).await?;
        self.0.store(called, Ordering::Relaxed);
        Ok(reply)
    }
}

impl Forwarder {
    /// The [`candidates`] of the shard with `hash` or, without one, of the meta group.
    pub(super) fn candidates(&self, hash: Option<u64>, round: u32) -> Vec<NodeId> {
        if round > 0 {
            self.watch.refresh();
        }
        let topology = self.watch.topology();
        let shard = hash.and_then(|hash| topology.map().shard_of_hash(hash));
        candidates(shard.or(topology.map().meta()), shard.and_then(|info| topology.leader(ShardId(info.id))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls the nodes 1 to 3, which give `replies` in turn and then none. Returns the result and who was called.
    async fn run(limit: Duration, replies: Vec<Result<(), Fault>>) -> (Result<(), Fault>, Vec<u64>) {
        let (mut replies, mut called) = (replies.into_iter(), Vec::new());
        let call = |node: NodeId| {
            called.push(node.get());
            let reply = replies.next().map(|reply| reply.map_err(Failure::Refused));
            std::future::ready(reply.unwrap_or_else(|| Err(Failure::NoReply("down".to_owned()))))
        };
        let result = call_leader(Instant::now() + limit, |_| [1, 2, 3].map(NodeId).to_vec(), call).await;
        (result, called)
    }

    #[tokio::test]
    async fn redirects_are_followed_but_not_in_circles() {
        let to = |node| Err(Fault::not_leader(Some(NodeId(node))));
        let replies = vec![to(4), to(1), to(0), to(4), to(3), Ok(())];
        assert_eq!(run(Duration::from_secs(600), replies).await, (Ok(()), vec![1, 4, 2, 3, 1, 3]));
    }

    #[tokio::test]
    async fn a_silent_first_replica_delays_only_one_call() {
        let (served, mut called) = (LastServed::default(), Vec::new());
        for _ in 0..3 {
            let call = |node: NodeId| {
                called.push(node.get());
                std::future::ready(if node.get() == 1 {
                    Err(Failure::NoReply(String::new()))
                } else {
                    Ok(())
                })
            };
            served.call(Instant::now(), |_| [1, 2, 3].map(NodeId).to_vec(), call).await.unwrap();
        }
        assert_eq!(called, [1, 2, 2, 2]);
    }

    #[tokio::test]
    async fn a_refusal_is_reported_rather_than_a_node_that_is_down() {
        let busy = Err(Fault::new(FaultCode::Busy, "try later"));
        assert_eq!(run(Duration::ZERO, vec![busy.clone()]).await, (busy, vec![1, 2, 3]));
        let fault = run(Duration::ZERO, Vec::new()).await.0.unwrap_err();
        assert_eq!(fault.detail, "no leader responded (node 3: down)");
    }
}
