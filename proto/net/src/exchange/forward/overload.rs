//! The forwarder's part in overload control: budgets, hedged reads, and what nodes ask to have shed.
//!
//! The forwarder itself never sheds. A router or client asks it before starting a request, so that a request
//! is refused whole, and calls between nodes are never affected.

use std::pin::pin;
use std::time::Duration;

use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::wire;
use borough_proto::wire::data_request::Op;
use metrics::{Counter, counter};
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, timeout_at};

use super::tries::Tries;
use super::{ForwardError, Forwarder};
use crate::budget::AttemptBudget;
use crate::exchange::pool::{Caller, Health, fault_of};

/// The share of stale and session reads that may be repeated on a second replica. Without this budget, hedging
/// would double the load on nodes that are slow because they are busy.
const HEDGED_PERCENT: u64 = 5;
/// A replica in the caller's zone gets at least this long, so that only trouble sends its reads to another zone.
const LOCAL_HEDGE_DELAY_MIN: Duration = Duration::from_millis(50);

/// The budget and counters of one kind of extra attempt.
pub(crate) struct Extra {
    pub(crate) budget: AttemptBudget,
    limited: bool,
    pub(crate) sent: Counter,
    pub(crate) won: Counter,
    no_budget: Counter,
}

impl Extra {
    pub(super) fn retries(caller: Caller) -> Self {
        Self::new(
            "borough_router_retries_total",
            AttemptBudget::for_retries(Instant::now().into_std()),
            caller,
        )
    }

    pub(super) fn hedges(caller: Caller) -> Self {
        Self::new(
            "borough_router_hedges_total",
            AttemptBudget::new(HEDGED_PERCENT, Instant::now().into_std()),
            caller,
        )
    }

    fn new(name: &'static str, budget: AttemptBudget, caller: Caller) -> Self {
        let [sent, won, no_budget] = ["sent", "won", "no_budget"].map(|result| match caller {
            Caller::Router => counter!(name, "result" => result),
            Caller::Client | Caller::Node => Counter::noop(),
        });
        Self { budget, limited: caller != Caller::Node, sent, won, no_budget }
    }

    /// Whether one more attempt may be made.
    pub(crate) fn allows(&self) -> bool {
        let allowed = !self.limited || self.budget.withdraw(Instant::now().into_std());
        self.no_budget.increment(u64::from(!allowed));
        allowed
    }
}

impl Forwarder {
    /// The percentage of requests for `id` that its nodes want refused. Without an id a request may need any
    /// node, so the most overloaded one decides.
    pub fn shed_percent(&self, id: Option<&str>, any_replica: bool) -> u32 {
        self.deciding_node(id, any_replica).map_or(0, |(_, percent)| percent)
    }

    /// [`Self::shed_percent`], with the node that asks for it.
    pub fn deciding_node(&self, id: Option<&str>, any_replica: bool) -> Option<(NodeId, u32)> {
        let topology = self.watch.topology();
        let of = |node| (NodeId(node), self.pool.shed_percent(NodeId(node)));
        let percent = |&(_, percent): &(NodeId, u32)| percent;
        match id.and_then(|id| topology.map().shard_of_id(id)) {
            Some(shard) if any_replica => {
                let local = self.local_replicas(topology.map(), shard);
                let local = local.into_iter().map(|node| of(node.get())).min_by_key(percent);
                local.or_else(|| shard.replicas.iter().map(|replica| of(replica.node)).min_by_key(percent))
            }
            Some(shard) => topology.leader(ShardId(shard.id)).map(|leader| of(leader.get())),
            None => topology.map().nodes().iter().map(|node| of(node.id)).max_by_key(percent),
        }
    }

    /// A node that a request for `id` may go to. Of several, one is drawn at random.
    pub fn likely_node(&self, id: Option<&str>, any_replica: bool) -> Option<NodeId> {
        let topology = self.watch.topology();
        let shard = match id {
            Some(id) => topology.map().shard_of_id(id),
            None => topology.map().shards().choose(&mut rand::rng()),
        }?;
        if any_replica {
            let local = self.local_replicas(topology.map(), shard).choose(&mut rand::rng()).copied();
            return local
                .or_else(|| shard.replicas.choose(&mut rand::rng()).map(|replica| NodeId(replica.node)));
        }
        topology.leader(ShardId(shard.id))
    }

    /// The first attempt of a read that any replica may answer. If it is slow, a second replica is asked too.
    pub(super) async fn hedged(
        &self,
        tries: &mut Tries<'_>,
        read: &wire::Read,
    ) -> Result<Option<wire::DataReply>, ForwardError> {
        let Some(first) = tries.attempt(|| Op::Read(read.clone()), |_| 0)? else { return Ok(None) };
        self.hedges.budget.deposit();
        let (node, started) = (first.node, Instant::now());
        let delay = self.hedge_delay(node);
        let mut call = pin!(self.pool.call(node, first.request, first.until));
        let result = match timeout_at(started + delay, &mut call).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = &mut call => result,
                Some(reply) = Box::pin(self.hedge(tries.avoiding(node), read)) => Ok(reply),
            },
        };
        self.pool.health(node, |health| health.read_took(started.elapsed()));
        tries.settle(node, result).await
    }

    /// One healthy read in 20 outlasts the usual delay, which is too many to send out of the zone.
    fn hedge_delay(&self, node: NodeId) -> Duration {
        let usual = self.pool.health(node, Health::hedge_delay).unwrap_or(self.attempt);
        let is_in = |zone: &str| self.watch.topology().map().node(node).is_some_and(|node| node.zone == zone);
        if self.zone().is_some_and(is_in) { (usual * 2).max(LOCAL_HEDGE_DELAY_MIN) } else { usual }
    }

    async fn hedge(&self, mut tries: Tries<'_>, read: &wire::Read) -> Option<wire::DataReply> {
        let second = tries.attempt(|| Op::Read(read.clone()), |_| 0).ok()??;
        if self.shed_percent(None, false) > 0 || !self.hedges.allows() {
            return None;
        }
        self.hedges.sent.increment(1);
        let result = self.pool.call(second.node, second.request, second.until).await;
        if fault_of(&result).is_some() {
            return None;
        }
        self.hedges.won.increment(1);
        result.ok()
    }
}
