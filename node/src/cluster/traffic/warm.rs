//! Warms the cache of a shard's next leader with the keys that were read most, even if that cache is full.
//!
//! The transfer of leadership does not wait for this, and a failure only leaves the cache cold.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::{Space as _, StoreError};
use borough_proto::{NodeId, ShardId, wire};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Traffic;
use crate::base::blocking;
use crate::base::cache::Cache;
use crate::raft::{Group, Peers};

const KEYS_MAX: usize = 10_000;
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// A transfer is requested repeatedly until it has happened, but the keys are sent once.
const RESEND_AFTER: Duration = Duration::from_secs(5);

/// Makes `group` send its most read keys to the target of each leadership transfer.
pub fn send_before_transfers(group: &Group, shard: ShardId, traffic: &Arc<Traffic>, peers: &Arc<Peers>) {
    let (traffic, peers) = (Arc::clone(traffic), Arc::clone(peers));
    let last_sent = Mutex::new(None::<(NodeId, Instant)>);
    let _ = group.before_transfer.set(Box::new(move |to| {
        let last = last_sent.lock().replace((to, Instant::now()));
        if last.is_none_or(|(node, at)| node != to || at.elapsed() > RESEND_AFTER) {
            peers.tasks().spawn(send(Arc::clone(&traffic), Arc::clone(&peers), shard.get(), to));
        }
    }));
}

async fn send(traffic: Arc<Traffic>, peers: Arc<Peers>, shard: u32, to: NodeId) {
    let keys = blocking::run(move || traffic.hot_keys.most_read(shard, KEYS_MAX)).await.unwrap_or_default();
    if !keys.is_empty()
        && let Ok(mut client) = peers.traffic_client(to)
    {
        let sent = tokio::time::timeout(SEND_TIMEOUT, client.warm(wire::WarmRequest { shard, keys })).await;
        tracing::debug!(
            shard,
            node = to.get(),
            ok = matches!(sent, Ok(Ok(_))),
            "sent hot keys to the next leader"
        );
    }
}

/// Loads `keys` into the cache for as long as `proceed` accepts the bytes loaded so far. Blocks.
///
/// # Errors
/// When the engine cannot be read.
pub fn load(
    cache: &Cache,
    group: &Group,
    keys: &[wire::DocumentKey],
    proceed: impl Fn(u64) -> bool,
) -> Result<(), StoreError> {
    let warmed = metrics::counter!("borough_cache_warmed_total");
    let (generation, mut bytes) = (group.state.space(), 0);
    for key in keys.iter().take(KEYS_MAX) {
        if !proceed(bytes) {
            break;
        }
        let stored = borough_state::document_key(key.collection, &key.id, key.sort.as_deref());
        let read = || generation.space.get(&stored);
        if let Some(loaded) = cache.preload(generation.space.instance(), stored.clone(), read)? {
            bytes += loaded;
            warmed.increment(1);
        }
    }
    Ok(())
}
