//! Fills the cache's free room with the documents of the node's replicas, and frees the room of replicas that have left.
//!
//! Each opening of a space gets one pass, and writes keep it warm from then on. A failure only leaves the cache cold.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::store::snapshot::Instance;
use borough_proto::ShardId;
use tokio::time::Instant;

use super::ticker;
use crate::base::cache::CacheRoom;
use crate::node::Node;
use crate::shard::{Pass, Shard};

const CHECK_EVERY: Duration = Duration::from_millis(500);

/// Each space's pass, or `None` once that has ended.
type Passes = HashMap<Instance, Option<Pass>>;

pub(crate) async fn run(node: Arc<Node>) {
    let warming = async {
        let (mut ticks, mut passes) = (ticker(CHECK_EVERY), Passes::new());
        loop {
            ticks.tick().await;
            while node.membership.ready.load(Ordering::Relaxed) {
                if !step(&node, &mut passes).await {
                    break;
                }
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(warming)).await;
}

/// The replicas that are read or will be, which those of replaced shards are not.
fn in_use(node: &Node) -> HashMap<Instance, ShardId> {
    let (map, shards) = (node.map.get(), node.shards.load());
    let is_target = |id: ShardId| map.is_target(id);
    let listed = shards.iter().filter(|&(&id, _)| map.shard(id).is_some() || is_target(id));
    listed.map(|(&id, shard)| (shard.group.state.space().space.instance(), id)).collect()
}

fn can_warm(shard: &Shard) -> bool {
    !shard.machine.header().is_closed() && !shard.group.state.is_damaged(shard.group.replica)
}

/// Returns whether there may be more to do.
async fn step(node: &Node, passes: &mut Passes) -> bool {
    let (spaces, known) = (in_use(node), passes.len());
    passes.retain(|space, _| spaces.contains_key(space));
    let has_lost_one = passes.len() < known;
    for &space in spaces.keys() {
        passes.entry(space).or_insert_with(|| Some(Pass::default()));
    }
    if has_lost_one {
        sweep(node).await;
        return true;
    }
    match node.cache.room() {
        CacheRoom::Full => return false,
        CacheRoom::Regained => passes.values_mut().for_each(|pass| *pass = Some(Pass::default())),
        CacheRoom::Left => {}
    }
    let due = spaces.into_iter().filter_map(|(space, id)| {
        let pass = passes.get(&space)?.clone()?;
        Some((space, id, pass, node.shard(id).filter(can_warm)?))
    });
    // Most reads go to leaders, so theirs get the room first.
    let next = due.min_by_key(|(_, id, _, shard)| (!shard.group.is_leader(), *id));
    let Some((space, id, pass, shard)) = next else { return false };
    let (started, now_ms) = (Instant::now(), crate::base::clock::now_ms());
    let Ok(stepped) = crate::base::blocking::run(move || shard.warm(pass, now_ms)).await else {
        return false;
    };
    // The space itself reports damage, and other errors are normal while a replica is removed.
    let stepped = stepped.inspect_err(|error| tracing::debug!(shard = id.get(), %error, "stopped warming"));
    let rest = stepped.ok().flatten();
    if rest.is_some() {
        node.admission.pacer.idle_after_chore(started).await;
    }
    passes.insert(space, rest);
    true
}

async fn sweep(node: &Node) {
    let mut sweep = node.cache.sweep();
    loop {
        // Anew each time, or a replica that has opened meanwhile would lose its entries.
        let (started, spaces) = (Instant::now(), in_use(node).into_keys().collect::<Vec<_>>());
        if !sweep.keep_only(&spaces) {
            return;
        }
        node.admission.pacer.idle_after_chore(started).await;
    }
}
