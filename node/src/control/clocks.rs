//! Asks the other members for their clocks, from the node's start on, and lets node time follow their vote.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::fence::FencedChannel;
use borough_proto::wire::traffic_client::TrafficClient;
use borough_proto::{NodeId, wire};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout_at};

use crate::base::clock::vote::{Answer, Poll};
use crate::base::clock::{self, boot};
use crate::node::Node;

const POLL_EVERY: Duration = Duration::from_secs(2);
/// Between polls while the node may not lead.
const RETRY: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(2);
/// The most that silent peers delay a start.
const START_PATIENCE: Duration = Duration::from_millis(250);
/// How long to wait for more answers after the first.
const STRAGGLERS: Duration = Duration::from_millis(500);
/// After its start, a node waits this long for a majority. Then one peer will do, because two nodes can be a shard's quorum.
const MAJORITY_WAIT: Duration = Duration::from_secs(5);

/// Polls once, before the node serves. It may not lead until a poll has had enough answers.
pub(crate) async fn start(node: &Node) {
    node.clock.unchecked.store(true, Ordering::Release);
    poll_members(node, START_PATIENCE, false).await;
}

/// Runs until the node stops.
pub(crate) async fn run(node: Arc<Node>) {
    let started = Instant::now();
    let polls = async {
        loop {
            sleep(if node.clock.unchecked.load(Ordering::Acquire) { RETRY } else { POLL_EVERY }).await;
            let patience = node.peers.round_trips.extend(PATIENCE, 1);
            poll_members(&node, patience, started.elapsed() >= MAJORITY_WAIT).await;
        }
    };
    node.stop.run_until_cancelled(Box::pin(polls)).await;
}

/// Before a node creates a cluster, the seeds that answer stand in for its members.
pub(super) async fn poll_seeds(node: &Node) {
    let seeds =
        node.membership.advertised.get().map(|own| node.config.seeds_besides(&own.addr)).unwrap_or_default();
    let clients = seeds.iter().filter_map(|seed| node.peers.traffic_client_at(seed).ok()).collect();
    let answers = ask_all(node, clients, STRAGGLERS).await;
    clock::follow(&Poll { members: answers.len() + 1, answers, stored: Duration::ZERO }, &node.clock);
    // Its own clock is a majority until they have joined, and must not undo the result at once.
    node.clock.confirmed.store(true, Ordering::Release);
    node.clock.unchecked.store(false, Ordering::Release);
}

async fn poll_members(node: &Node, patience: Duration, one_peer_will_do: bool) {
    let map = node.map.get();
    if map.node(node.node_id()).is_none() {
        return;
    }
    let members = map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed);
    let peers: Vec<_> = members.map(|info| NodeId(info.id)).filter(|&id| id != node.node_id()).collect();
    let clients = peers.iter().filter_map(|&peer| node.peers.traffic_client(peer).ok()).collect();
    let answers = ask_all(node, clients, patience).await;
    let stored_ms = node.shards.load().values().map(|shard| shard.machine.header().time_ms).max();
    let poll =
        Poll { answers, members: peers.len() + 1, stored: Duration::from_millis(stored_ms.unwrap_or(0)) };
    let standing = &node.clock;
    clock::follow(&poll, standing);
    if standing.confirmed.load(Ordering::Acquire)
        || poll.has_majority()
        || (one_peer_will_do && !poll.answers.is_empty())
    {
        standing.unchecked.store(false, Ordering::Release);
    }
}

async fn ask_all(node: &Node, clients: Vec<TrafficClient<FencedChannel>>, patience: Duration) -> Vec<Answer> {
    let mut asking: FuturesUnordered<_> = clients.into_iter().map(ask).collect();
    let (mut answers, mut deadline) = (Vec::new(), Instant::now() + patience);
    while let Ok(Some(answer)) = timeout_at(deadline, asking.next()).await {
        if let Some(answer) = answer {
            answers.push(answer);
            deadline = deadline.min(Instant::now() + node.peers.round_trips.extend(STRAGGLERS, 1));
        }
    }
    answers
}

async fn ask(mut client: TrafficClient<FencedChannel>) -> Option<Answer> {
    let asked = boot();
    let reply = client.diagnose(wire::DiagnoseRequest {}).await.ok()?.into_inner();
    let (wall_ms, confirmed_ms) = (u64::try_from(reply.clock_ms).ok()?, reply.confirmed_time_ms);
    let (wall, confirmed) = (Duration::from_millis(wall_ms), confirmed_ms.map(Duration::from_millis));
    Some(Answer { asked, answered: boot(), wall, confirmed })
}
