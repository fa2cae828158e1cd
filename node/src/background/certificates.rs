//! Keeps the register of certificates current, stored, and equal to those of the other members.
//!
//! Once a second the node records its own certificate, exchanges the whole register with one other member, and stores it
//! if it has changed. This is anti-entropy gossip, so a failed exchange needs no retry.

use std::sync::Arc;
use std::time::Duration;

use borough_net::metrics::recorder;
use borough_net::tls::Certificate;
use borough_proto::{NodeId, wire};
use tokio::time::{Instant, timeout};

use super::ticker;
use crate::base::{blocking, clock};
use crate::cluster::certificates::{FILE, caller_roles, decode};
use crate::node::{Membership, Node, health};

const EVERY: Duration = Duration::from_secs(1);
const EXCHANGE_MAX: Duration = Duration::from_secs(2);
/// A register that no member has confirmed for this long may hold a key that was replaced.
const UNHEARD_MAX: Duration = Duration::from_secs(10);

/// This task runs on a node with TLS, and never ends.
pub(crate) async fn run(node: Arc<Node>) {
    let mut stored = node.disk.dir.read(FILE).ok().flatten().unwrap_or_default();
    merge(&node, decode(&stored));
    let mut ticks = ticker(EVERY);
    let mut turn: usize = 0;
    let mut has_warned = false;
    loop {
        ticks.tick().await;
        if node.map.get().epoch() == 0 {
            continue;
        }
        update(&node);
        Box::pin(exchange(&node, turn)).await;
        turn = turn.wrapping_add(1);
        let bytes = node.membership.certificates.lock().encode();
        if bytes == stored {
            continue;
        }
        let writer = Arc::clone(&node);
        match blocking::run(move || writer.disk.dir.write(FILE, &bytes).map(|()| bytes)).await {
            Ok(Ok(bytes)) => {
                stored = bytes;
                has_warned = false;
            }
            // The register works from memory, so a full disk stops no renewal.
            Ok(Err(error)) if !has_warned => {
                tracing::warn!(%error, "cannot store the known certificates; retrying");
                has_warned = true;
            }
            Ok(Err(_)) | Err(_) => {}
        }
    }
}

/// The cluster's time, if this node also knows of the latest removals, revocations and changes of keys.
pub(crate) fn agreed_ms(node: &Node) -> Option<u64> {
    let heard_at = node.membership.certificates.lock().heard_at;
    let is_in_touch = heard_at.is_some_and(|at| at.elapsed() < UNHEARD_MAX)
        && node.is_admitted()
        && !health::is_cut_off(node);
    node.clock.confirmed_ms().filter(|_| is_in_touch)
}

pub(crate) fn merge(node: &Node, known: wire::KnownCertificates) {
    let (map, agreed_ms) = (node.map.get(), agreed_ms(node));
    node.membership.certificates.lock().merge(known, &map, agreed_ms);
}

/// Takes `renewal` if a CA of this node has signed it for a known certificate.
pub(crate) fn offer(membership: &Membership, renewal: &Certificate) {
    if let Some(tls) = &membership.tls {
        membership.certificates.lock().offer(renewal, tls.current().cas());
    }
}

fn update(node: &Node) {
    let map = node.map.get();
    let agreed_ms = agreed_ms(node);
    let now_ms = clock::now_ms();
    // Until it is admitted, this process may be a copy (I11).
    let loaded = node.membership.tls.as_ref().filter(|_| node.is_admitted()).map(|tls| tls.current());
    let takes_renewals = recorder::exposure().takes_renewals;
    let mut register = node.membership.certificates.lock();
    if let Some(own) = loaded.as_ref().and_then(|loaded| loaded.certificate()) {
        register.note_own(node.node_id(), own, takes_renewals);
    }
    register.note_connections(now_ms);
    register.prune(&map, agreed_ms);
    let cas = loaded.as_ref().map(|loaded| loaded.cas()).unwrap_or_default();
    let firsts = caller_roles().map(|role| (role, register.first_to_expire(role, cas, now_ms)));
    drop(register);
    for (role, first) in firsts {
        recorder::note_caller_certificate(role, first);
    }
}

/// Exchanges registers with the member whose `turn` it is.
async fn exchange(node: &Node, turn: usize) {
    if let Some(peer) = peer(node, turn) {
        let Ok(mut client) = node.peers.certificates_client(peer) else { return };
        let own = node.membership.certificates.lock().to_wire();
        let Ok(Ok(theirs)) = timeout(EXCHANGE_MAX, client.exchange(own)).await else { return };
        merge(node, theirs.into_inner());
    }
    node.membership.certificates.lock().heard_at = Some(Instant::now());
}

/// Each node starts with the member after itself, so that they do not all call the same one.
fn peer(node: &Node, turn: usize) -> Option<NodeId> {
    let (map, own) = (node.map.get(), node.node_id().get());
    let members = map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed);
    let mut peers: Vec<u64> = members.map(|info| info.id).filter(|&id| id != own).collect();
    peers.sort_by_key(|id| id.wrapping_sub(own));
    peers.get(turn.checked_rem(peers.len())?).copied().map(NodeId)
}
