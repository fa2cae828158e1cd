//! The meta leader's answer to `borough cluster revive`: a preview, the start, the progress or the report.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_placement::operations::revival::{
    best, has_no_survivor, lack_of_room, lost_shards, may_start_empty, older_copy, responds,
};
use borough_proto::rest::http_api::Revival;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::operate_reply::Result as Kind;
use borough_proto::wire::revival_change::{Action, Start};
use borough_proto::wire::{self, HashRange};
use borough_proto::{ClusterMap, NodeId, ShardId};
use tokio::time::Instant;

use super::{check, report, survey};
use crate::base::clock::now_ms;
use crate::control::meta_leader::{leading, propose_local};
use crate::control::operate::hear_all;
use crate::node::Node;

/// How long the reported conflicts are checked again. It fits into one attempt to reach the meta leader.
const REPEAT_MAX: Duration = Duration::from_millis(1500);

/// Why there is no report to show.
enum Stop {
    Refused(String),
    /// The caller looks for the meta leader, and asks again.
    Again,
}

pub(crate) async fn answer(node: &Arc<Node>, request: &wire::ReviveRequest) -> wire::OperateReply {
    let mut reply = wire::OperateReply::default();
    match Box::pin(decide(node, request)).await {
        Ok(report) => (reply.result, reply.json) = (Kind::Ok.into(), report::json(&report)),
        Err(Stop::Refused(why)) => (reply.result, reply.refused) = (Kind::Refused.into(), why),
        Err(Stop::Again) => {
            let leader = node.meta().and_then(|meta| meta.leader_node());
            (reply.not_leader, reply.leader_node) = (true, leader.map_or(0, NodeId::get));
        }
    }
    wire::OperateReply { epoch: node.map.get().epoch(), ..reply }
}

async fn decide(node: &Arc<Node>, request: &wire::ReviveRequest) -> Result<Revival, Stop> {
    let term = leading(node).await.ok_or(Stop::Again)?.view().term;
    let (map, nodes) = (node.map.get(), &request.nodes);
    if nodes.is_empty() {
        return Err(Stop::Refused("nodes: name the lost nodes".to_owned()));
    }
    let mut empty = Vec::new();
    if !nodes.iter().all(|&id| map.is_lost(NodeId(id))) {
        hear_all(node, term, Duration::MAX).await;
        let map = node.map.get();
        let shards = lost_shards(map.wire(), &node.control.observed.lock(), nodes).map_err(Stop::Refused)?;
        let preview = preview(node, &map, nodes, &shards).await?;
        if request.validate_only {
            return Ok(preview);
        }
        empty = to_empty(&map, &preview);
        let unwanted = empty.first().filter(|_| !request.allow_empty).map(|&shard| has_no_survivor(shard));
        if let Some(why) = unwanted.or(preview.waits) {
            return Err(Stop::Refused(why));
        }
        tracing::warn!(?nodes, ?shards, "giving up lost nodes, and reviving their shards");
        record(node, Start { nodes: nodes.clone(), shards, allow_empty: false }).await?;
    } else if request.allow_empty
        && !map.wire().lost_shards().all(may_start_empty)
        // Otherwise the progress says what is wrong.
        && let Ok(preview) = preview(node, &map, nodes, &[]).await
    {
        empty = to_empty(&map, &preview);
        if request.validate_only && !empty.is_empty() {
            return Ok(preview);
        }
    }
    if !empty.is_empty() {
        tracing::warn!(shards = ?empty, "discarding shards that have no intact replica");
        record(node, Start { nodes: nodes.clone(), shards: empty, allow_empty: true }).await?;
    }
    let mut report = report::current(&node.control.catalog.catalog());
    if !request.nodes.iter().any(|id| report.nodes.contains(id)) {
        return Err(Stop::Refused(
            "an earlier revival has removed these nodes; only the last report is kept".into(),
        ));
    }
    report.waits = node.reports.revival_waits.lock().clone();
    if !request.validate_only && report.state == "done" && !report.conflicts.is_empty() {
        let deadline = Instant::now() + node.peers.round_trips.extend(REPEAT_MAX, 2);
        Box::pin(check::repeat(node, &mut report, deadline)).await;
    }
    Ok(report)
}

async fn record(node: &Arc<Node>, start: Start) -> Result<(), Stop> {
    let change = wire::RevivalChange { stamp_ms: now_ms(), id: 0, action: Some(Action::Start(start)) };
    let command = wire::CatalogCommand { change: Some(Change::Revival(change)) };
    let reply = propose_local(node, &command).await.reply.ok_or(Stop::Again)?;
    if !reply.refused.is_empty() {
        return Err(Stop::Refused(reply.refused));
    }
    crash::reached("revival-started");
    // It may have waited for just this.
    *node.reports.revival_waits.lock() = None;
    Ok(())
}

/// The shards without a survivor that the operator has not agreed to start empty yet.
fn to_empty(map: &ClusterMap, preview: &Revival) -> Vec<u32> {
    let is_agreed = |id: &u32| map.wire().lost_shards().any(|lost| lost.id == *id && may_start_empty(lost));
    let empty = preview.shards.iter().filter(|shard| shard.survivor.is_none());
    empty.map(|shard| shard.shard).filter(|id| !is_agreed(id)).collect()
}

/// What giving up `nodes` would lose. Besides the `new` shards, it shows those of a running revival that do not serve yet,
/// because one of the nodes may be their survivor.
async fn preview(node: &Arc<Node>, map: &ClusterMap, nodes: &[u64], new: &[u32]) -> Result<Revival, Stop> {
    let shards: Vec<u32> = map.wire().lost_shards().map(|lost| lost.id).chain(new.iter().copied()).collect();
    let found = survey::take(node, map, &shards, nodes).await.map_err(Stop::Refused)?;
    if let Some(&id) = found.responding.first() {
        return Err(Stop::Refused(responds(id)));
    }
    let observed = node.control.observed.lock();
    let mut empty = shards.iter().filter(|&&id| best(&found.survivors, id).is_none());
    if let Some(why) = empty.find_map(|&id| older_copy(map.wire(), &observed, id, nodes)) {
        return Err(Stop::Refused(why));
    }
    let chosen: Vec<_> = new.iter().filter_map(|&id| best(&found.survivors, id)).collect();
    let shown = |&id: &u32| {
        let (hashes, survivor) =
            (map.shard(ShardId(id)).map(HashRange::of_shard), best(&found.survivors, id));
        report::shard(&wire::LostShard { id, hashes, survivor, ..Default::default() })
    };
    let mut preview = Revival::default();
    "preview".clone_into(&mut preview.state);
    preview.nodes = nodes.to_vec();
    preview.waits = lack_of_room(map.wire(), &observed, &chosen);
    preview.shards = shards.iter().map(shown).collect();
    Ok(preview)
}
