//! Follows the requests of one message from arrival to reply, for metrics, admission control and traces.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_net::exchange::trace::{Context, OPERATIONS, Span, SpanKind, operation};
use borough_proto::ShardId;
use borough_proto::wire::{self, FaultCode, data_reply};
use tokio::time::Instant;

use crate::cluster::traffic::{Ending, Traffic};
use crate::node::Node;
use crate::raft::timeline::{Stage, Timeline};

pub(super) struct Tracked {
    traffic: Arc<Traffic>,
    arrived: Instant,
    /// Call numbers in ascending order, each with its position in [`OPERATIONS`].
    kinds: Vec<(u64, usize)>,
    unanswered: usize,
    traced: Vec<Traced>,
}

impl Tracked {
    pub(super) fn new(node: &Node, requests: &[wire::DataRequest]) -> Self {
        let (traffic, arrived) = (Arc::clone(&node.admission.traffic), Instant::now());
        traffic.in_flight.fetch_add(requests.len(), Ordering::Relaxed);
        let is_step =
            |request: &wire::DataRequest| matches!(request.op, Some(wire::data_request::Op::Steps(_)));
        if !traffic.requested.load(Ordering::Relaxed) && !requests.iter().all(is_step) {
            traffic.requested.store(true, Ordering::Relaxed);
        }
        let (mut kinds, mut traced) = (Vec::with_capacity(requests.len()), Vec::new());
        for request in requests {
            traffic.hot_keys.sample(request, arrived);
            let kind = OPERATIONS.iter().position(|&kind| kind == operation(request));
            kinds.push((request.call, kind.unwrap_or_default()));
            traced.extend(Traced::start(node, request));
        }
        kinds.sort_unstable();
        Self { traffic, arrived, kinds, unanswered: requests.len(), traced }
    }

    /// Records replies that became ready together.
    pub(super) fn answered<'a>(&mut self, replies: impl ExactSizeIterator<Item = &'a wire::DataReply>) {
        self.unanswered -= replies.len();
        let now = Instant::now();
        let in_flight = self.traffic.answering(replies.len(), now);
        let (latency, mut served) = (now - self.arrived, 0);
        for reply in replies {
            let ending = ending(reply);
            served += u64::from(ending == Ending::Ok);
            if let Some(&(_, kind)) =
                self.kinds.get(self.kinds.partition_point(|&(call, _)| call < reply.call))
            {
                self.traffic.count(kind, ending, latency.as_secs_f64());
            }
            if let Some(position) = self.traced.iter().position(|traced| traced.call == reply.call) {
                self.traced.swap_remove(position).finish(ending, reply.index);
            }
        }
        if served > 0 {
            self.traffic.shedding.served(served, latency, now, in_flight);
        }
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.traffic.in_flight.fetch_sub(self.unanswered, Ordering::Relaxed);
    }
}

fn ending(reply: &wire::DataReply) -> Ending {
    let Some(data_reply::Result::Fault(fault)) = &reply.result else { return Ending::Ok };
    match fault.code() {
        FaultCode::NotLeader | FaultCode::WrongEpoch | FaultCode::NotFresh | FaultCode::ShuttingDown => {
            Ending::Redirected
        }
        FaultCode::Busy | FaultCode::ChangesFull | FaultCode::Contended | FaultCode::Restoring => {
            Ending::Busy
        }
        FaultCode::DeadlineExceeded => Ending::Late,
        _ => Ending::Failed,
    }
}

/// A request that belongs to a sampled trace.
struct Traced {
    call: u64,
    span: Span,
    /// Set for writes.
    timeline: Option<Timeline>,
}

impl Traced {
    fn start(node: &Node, request: &wire::DataRequest) -> Option<Self> {
        let mut span = Context::decode(&request.trace)?.child(operation(request), SpanKind::Server)?;
        span.set("borough.shard", request.shard);
        span.set("borough.node", node.node_id().get());
        let shard = node.shard(ShardId(request.shard)).filter(|_| operation(request) == "write");
        Some(Self {
            call: request.call,
            span,
            timeline: shard.map(|shard| shard.group.state.timeline.clone()),
        })
    }

    fn finish(mut self, ending: Ending, index: u64) {
        if ending != Ending::Ok {
            self.span.0.error = Some(ending.name().to_owned());
            return;
        }
        let Some(timeline) = &self.timeline else { return };
        let (flush, apply) = (timeline.find(Stage::Flush, index), timeline.find(Stage::Apply, index));
        let propose = apply.as_ref().map(|apply| self.span.0.start..apply.start);
        for (name, time) in [("propose", propose), ("flush log", flush), ("apply", apply)] {
            if let Some(time) = time
                && let Some(mut span) = self.span.0.context.child(name, SpanKind::Internal)
            {
                (span.0.start, span.0.end) = (time.start, Some(time.end));
            }
        }
    }
}
