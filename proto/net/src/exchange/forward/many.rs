//! Reads, of one shard and of several at once.

use std::convert::Infallible;
use std::pin::pin;

use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::wire::{self, data_reply, data_request};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};

use super::tries::Tries;
use super::{Answer, ForwardError, Forwarder, anyone};
use crate::exchange::mux::CallError;
use crate::exchange::pool::Caller;

/// How a read ended.
type Ended<T = wire::ReadReply> = Result<Answer<T>, ForwardError>;
/// What a node said, or why it said nothing.
type Said = Result<wire::DataReply, CallError>;

/// The reply to one kind of read.
pub trait Reply: Send + Sized + 'static {
    /// `None` if `result` does not answer such a request for so many keys.
    fn take(result: data_reply::Result, keys: usize) -> Option<Self>;
}

impl Reply for wire::ReadReply {
    fn take(result: data_reply::Result, keys: usize) -> Option<Self> {
        // Items are matched to keys by position.
        let data_reply::Result::Read(body) = result else { return None };
        (body.items.len() == keys).then_some(body)
    }
}

impl Reply for wire::IndexScanReply {
    fn take(result: data_reply::Result, _: usize) -> Option<Self> {
        if let data_reply::Result::IndexScan(body) = result { Some(body) } else { None }
    }
}

/// A read's first attempt.
struct Asked<'a> {
    tries: Tries<'a>,
    node: NodeId,
    keys: usize,
    freshness: Option<wire::Freshness>,
}

impl Forwarder {
    /// Reads documents of one shard.
    ///
    /// # Errors
    /// [`ForwardError`], outcome always `NotApplied`.
    pub async fn read(&self, shard: ShardId, read: wire::Read, deadline: Instant) -> Ended {
        let mut tries = Tries::new(self, shard, anyone(read.freshness.as_ref()), deadline);
        if anyone(read.freshness.as_ref())
            && self.pool.caller() != Caller::Node
            && let Some(reply) = Box::pin(self.hedged(&mut tries, &read)).await?
        {
            return answer(&mut tries, read.keys.len(), reply);
        }
        let reply = tries.send(|| data_request::Op::Read(read.clone())).await?;
        answer(&mut tries, read.keys.len(), reply)
    }

    /// Reads documents of several shards, as fresh as is said of each; `keys` gives those that are asked for in a place of
    /// `shards`, and gives them anew when they have to be sent again. What one node can answer travels together and
    /// is waited for together. A read that meets a fault goes on by itself. The results are in the order of `shards`.
    pub async fn read_many(
        &self,
        shards: &[(ShardId, Option<wire::Freshness>)],
        keys: impl Fn(usize) -> Vec<wire::DocumentKey> + Send + Sync,
        deadline: Instant,
    ) -> Vec<Ended> {
        let Ok(ended) = self.read_as_they_come(shards, keys, |_| Ok::<_, Infallible>(()), deadline).await;
        ended
    }

    /// [`Self::read_many`], of which `came` is shown each answer while others are still waited for.
    ///
    /// # Errors
    /// The first of `came`, which ends all reads.
    pub async fn read_as_they_come<E>(
        &self,
        shards: &[(ShardId, Option<wire::Freshness>)],
        keys: impl Fn(usize) -> Vec<wire::DocumentKey> + Send + Sync,
        came: impl Fn(&wire::ReadReply) -> Result<(), E>,
        deadline: Instant,
    ) -> Result<Vec<Ended>, E> {
        let read = |place: usize, freshness| {
            data_request::Op::Read(wire::Read { keys: keys(place), freshness, ..Default::default() })
        };
        self.scatter(shards, &[], read, came, deadline).await
    }

    /// The node to ask first for a read of `shard`, and the shard's epoch. Where any replica may answer, it prefers the
    /// caller's zone, and then a node that `is_asked` anyway.
    pub fn node_for(
        &self,
        shard: ShardId,
        freshness: Option<&wire::Freshness>,
        is_asked: impl Fn(NodeId) -> bool,
    ) -> Option<(NodeId, u64)> {
        let topology = self.watch.topology();
        let info = topology.map().shard(shard)?;
        if !anyone(freshness) {
            return Some((topology.leader(shard)?, info.epoch));
        }
        let voters = info.replicas.iter().filter(|replica| replica.role() == wire::ReplicaRole::Voter);
        let mut nodes = self.local_replicas(topology.map(), info);
        if nodes.is_empty() {
            nodes.extend(voters.map(|replica| NodeId(replica.node)));
        }
        match nodes.into_iter().find(|&node| is_asked(node)) {
            Some(node) => Some((node, info.epoch)),
            None => self.route(true).next(&topology, shard, |node| self.pool.backlog(node)),
        }
    }

    /// [`Self::read_as_they_come`] for any kind of read. `nodes` may name the first node to ask in each place.
    pub async fn scatter<T: Reply, E>(
        &self,
        shards: &[(ShardId, Option<wire::Freshness>)],
        nodes: &[Option<NodeId>],
        read: impl Fn(usize, Option<wire::Freshness>) -> data_request::Op + Send + Sync,
        came: impl Fn(&T) -> Result<(), E>,
        deadline: Instant,
    ) -> Result<Vec<Ended<T>>, E> {
        let read = &read;
        let mut ended: Vec<Option<Ended<T>>> = shards.iter().map(|_| None).collect();
        let mut asked: Vec<Option<Asked<'_>>> = shards.iter().map(|_| None).collect();
        let mut requests = Vec::with_capacity(shards.len());
        let mut others: FuturesUnordered<BoxFuture<'_, (usize, Ended<T>)>> = FuturesUnordered::new();
        let mut until = deadline;
        let places = shards.iter().zip(&mut ended).zip(&mut asked).enumerate();
        for (place, ((&(shard, freshness), ended), asked)) in places {
            let first = read(place, freshness);
            let keys = if let data_request::Op::Read(read) = &first { read.keys.len() } else { 0 };
            let mut tries = Tries::new(self, shard, anyone(freshness.as_ref()), deadline);
            tries.prefer(nodes.get(place).copied().flatten());
            let also = |node| requests.iter().filter(|(asked, _, _)| *asked == node).count();
            match tries.attempt(|| first, also) {
                Ok(Some(attempt)) => {
                    until = until.min(attempt.until);
                    requests.push((attempt.node, place, attempt.request));
                    *asked = Some(Asked { tries, node: attempt.node, keys, freshness });
                }
                Ok(None) => others.push(Box::pin(async move {
                    (place, go_on(tries, keys, || read(place, freshness), None).await)
                })),
                Err(error) => *ended = Some(Err(error)),
            }
        }
        let mut calls = self.pool.call_many(requests);
        let mut late = pin!(sleep_until(until));
        loop {
            let (place, result) = tokio::select! {
                biased;
                Some((place, said)) = calls.next(late.as_mut()) => {
                    let Some(first) = asked.get_mut(place).and_then(Option::take) else { continue };
                    let Asked { mut tries, node, keys, freshness } = first;
                    match said {
                        Ok(reply) if !matches!(reply.result, Some(data_reply::Result::Fault(_))) => {
                            (place, tries.receive(reply).and_then(|reply| answer(&mut tries, keys, reply)))
                        }
                        said => {
                            others.push(Box::pin(async move {
                                let read = || read(place, freshness);
                                (place, go_on(tries, keys, read, Some((node, said))).await)
                            }));
                            continue;
                        }
                    }
                }
                Some(other) = others.next(), if !others.is_empty() => other,
                else => break,
            };
            if let Ok(answer) = &result {
                came(&answer.body)?;
            }
            if let Some(ended) = ended.get_mut(place) {
                *ended = Some(result);
            }
        }
        let ended: Vec<Ended<T>> = ended.into_iter().flatten().collect();
        assert_eq!(ended.len(), shards.len(), "a read has no result");
        Ok(ended)
    }
}

/// All further attempts of a read, after what its first one met, if there was one.
async fn go_on<T: Reply>(
    mut tries: Tries<'_>,
    keys: usize,
    read: impl Fn() -> data_request::Op,
    met: Option<(NodeId, Said)>,
) -> Ended<T> {
    let settled = match met {
        Some((node, said)) => tries.settle(node, said).await?,
        None => None,
    };
    let reply = match settled {
        Some(reply) => reply,
        None => tries.send(read).await?,
    };
    answer(&mut tries, keys, reply)
}

fn answer<T: Reply>(tries: &mut Tries<'_>, keys: usize, reply: wire::DataReply) -> Ended<T> {
    match reply.result.and_then(|result| T::take(result, keys)) {
        Some(body) => Ok(tries.answer(body, reply.node, reply.epoch, reply.index, reply.successors)),
        None => Err(tries.misanswered()),
    }
}
