//! Finds the further shards that a query's reply can cover.
//!
//! Each passes the checks and the read barrier of a request of its own (I6, I7). One that fails them or takes long is
//! left out, so that the caller asks it separately and learns why.
//!
//! A node does not answer a linearizable query from its follower replicas. Each leader would still have to
//! name its applied index, and under writes a follower is rarely at exactly that index.

use std::time::Duration;

use borough_proto::{ClusterMap, wire};
use borough_state::index::Selector;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, future};
use tokio::time::{Instant, sleep_until};

use super::{admit, barrier, read_time, reshard};
use crate::node::Node;
use crate::raft::Shortcuts;
use crate::shard::{Member, Shard};

/// The most further shards in one merge (I8).
const OTHERS_MAX: usize = 63;
/// How long a reply waits for them.
const WAIT_MAX: Duration = Duration::from_millis(250);

/// Those of `others` that are ready for `selector`.
pub(super) async fn members(
    node: &Node,
    map: &ClusterMap,
    selector: &Selector,
    others: Vec<wire::OtherShard>,
    shortcuts: Shortcuts<'_>,
    deadline: Instant,
) -> Vec<Member> {
    let joining = FuturesUnordered::new();
    for other in others.into_iter().take(OTHERS_MAX) {
        if let Some(shard) = admitted(node, map, &other) {
            joining.push(async move {
                let wait = barrier(map, &shard, other.freshness, shortcuts, deadline).await.ok()?;
                let now_ms = read_time(&shard);
                shard.into_member(selector, now_ms, wait).await
            });
        }
    }
    if joining.is_empty() {
        return Vec::new();
    }
    let now = Instant::now();
    let until =
        now + node.peers.round_trips.extend(WAIT_MAX, 2).min(deadline.saturating_duration_since(now) / 4);
    joining.take_until(sleep_until(until)).filter_map(future::ready).collect().await
}

fn admitted(node: &Node, map: &ClusterMap, other: &wire::OtherShard) -> Option<Shard> {
    if reshard::involves(map, other.shard) {
        return None;
    }
    let request = wire::DataRequest { shard: other.shard, epoch: other.epoch, ..Default::default() };
    admit(node, map, &request).ok().map(|(shard, _)| shard)
}
