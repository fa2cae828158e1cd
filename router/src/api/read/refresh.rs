//! `?refreshAhead`: picks the one reader that should renew a document that is about to expire.
//!
//! The shard's leader decides. A router asks it once for each version of a document.

use std::hash::{Hash as _, Hasher as _};
use std::time::Duration;

use borough_net::exchange::Answer;
use borough_net::exchange::cluster_time::now_ms;
use borough_proto::{NodeId, wire};
use tokio::time::{Instant, timeout_at};
use xxhash_rust::xxh3::Xxh3;

use crate::api::call::Call;

/// The read has its document already, so it does not wait long for this.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The fingerprint of this version of `document`, if it expires within `ahead_ms`.
pub fn due(collection: u32, document: &wire::Document, ahead_ms: u64) -> Option<u64> {
    (document.expires_ms?.saturating_sub(now_ms()) <= ahead_ms).then(|| {
        let mut hash = Xxh3::new();
        hash.update(&collection.to_le_bytes());
        hash.update(&document.version.to_le_bytes());
        (&document.id, document.sort.as_deref().unwrap_or_default()).hash(&mut hash);
        hash.finish()
    })
}

/// Whether this reader is the one.
pub async fn claim(call: &Call<'_>, read: &Answer<wire::ReadReply>, fingerprint: u64) -> bool {
    if !call.app.refreshes.insert(fingerprint) {
        return false;
    }
    let claim = wire::RefreshClaim { shard: read.shard.get(), fingerprint };
    let deadline = call.deadline.min(Instant::now() + CLAIM_TIMEOUT);
    let granted = timeout_at(deadline, ask_leader(call, read.node, claim)).await.ok().flatten();
    // If the leader cannot be asked, one refresh per router is better than an expired document.
    granted.unwrap_or(true)
}

async fn ask_leader(call: &Call<'_>, mut node: NodeId, claim: wire::RefreshClaim) -> Option<bool> {
    for _ in 0..2 {
        let reply =
            call.app.forwarder.pool().traffic_client(node)?.claim_refresh(claim).await.ok()?.into_inner();
        if reply.leader_node == node.get() {
            return Some(reply.granted);
        }
        node = NodeId(reply.leader_node);
    }
    None
}
