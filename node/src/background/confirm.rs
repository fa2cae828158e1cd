//! The meta leader has every shard confirm the catalog's latest changes, and then records that (I18).
//!
//! A shard confirms with a log entry that closes all deleted collections and indexes. One that is split or merged
//! afterwards passes that on. One that was replaced before does not confirm, and the next round asks its successors.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::confirm::SHARDS_AT_ONCE_MAX;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::{ClusterMap, ShardId, wire};
use borough_state::txn::{state_of, step_unit};
use futures::future::join_all;
use tokio::time::{Instant, timeout};

use crate::control::meta_leader::propose_local;
use crate::node::Node;
use crate::shard::sweep::deleted_collections;

const POLL: Duration = Duration::from_millis(200);
/// The time of one attempt, for a shard or for the catalog.
const ATTEMPT_MAX: Duration = Duration::from_secs(2);

/// Runs until the node stops.
pub async fn run(node: Arc<Node>) {
    let rounds = async {
        let (mut maps, mut confirmed) = (node.map.watch(), BTreeMap::new());
        loop {
            let map = node.map.get();
            if let Some(epoch) = map.wire().unconfirmed.last().map(|change| change.epoch)
                && node.leads_meta()
                && ask_shards(&node, &map, epoch, &mut confirmed).await
            {
                let command = wire::CatalogCommand { change: Some(Change::Confirmed(epoch)) };
                // The next round tries again.
                let _ = timeout(ATTEMPT_MAX, propose_local(&node, &command)).await;
            }
            // A new leadership does not change the map.
            let _ = timeout(POLL, maps.changed()).await;
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

/// Asks the shards that have not `confirmed` this epoch yet. Returns whether all have now.
async fn ask_shards(node: &Node, map: &ClusterMap, epoch: u64, confirmed: &mut BTreeMap<u32, u64>) -> bool {
    confirmed.retain(|&id, known| *known >= epoch && map.shard(ShardId(id)).is_some());
    let ids =
        deleted_collections(map).into_iter().map(|ids| wire::IdRange { start: ids.start, end: ids.end });
    let rules_epoch =
        if map.wire().collections.iter().any(wire::CollectionInfo::has_rules) { epoch } else { 0 };
    let close = Kind::CloseDeleted(wire::CloseDeleted { ids: ids.collect(), map_epoch: epoch, rules_epoch });
    let steps = wire::Steps { units: vec![step_unit(wire::Txn::default(), close)], ..Default::default() };
    let due: Vec<u32> =
        map.shards().iter().map(|shard| shard.id).filter(|id| !confirmed.contains_key(id)).collect();
    for shards in due.chunks(SHARDS_AT_ONCE_MAX) {
        let deadline = Instant::now() + node.peers.round_trips.extend(ATTEMPT_MAX, 4);
        let calls: Vec<_> =
            shards.iter().map(|&id| node.forwarder().steps(ShardId(id), steps.clone(), deadline)).collect();
        let answers = join_all(calls).await;
        for (&shard, answer) in shards.iter().zip(answers) {
            match answer {
                Ok(answer) if answer.body.units.iter().all(|unit| state_of(unit) == State::Committed) => {
                    confirmed.insert(shard, epoch);
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(%error, "a shard has not confirmed a catalog change; will retry")
                }
            }
        }
    }
    confirmed.len() == map.shards().len()
}
