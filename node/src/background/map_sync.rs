//! Keeps the cluster map current, and the local replicas in line with it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::fence::{Headers, check_sender};
use borough_node_storage::identity::DataDirError;
use borough_proto::{ClusterMap, NodeId, wire};
use rand::seq::SliceRandom;
use tokio::time::Instant;

use crate::cluster::map;
use crate::node::{Disk, Node};

const RETRY: Duration = Duration::from_millis(200);
const CALL_MAX: Duration = Duration::from_secs(5);
/// A map stream that says nothing for this long is given up; the other side speaks every five seconds.
const WATCH_SILENCE_MAX: Duration = Duration::from_secs(15);
/// Another node is asked for the map after this long: what one follows may itself follow one that hears nothing new.
const FOLLOW_MAX: Duration = Duration::from_secs(5);
/// How long the meta leader's reply to a report shows that the map is current. Reports come several times as often.
const CONFIRMED_FOR: Duration = Duration::from_secs(2);

/// Opens and removes replicas whenever the map changes, and keeps the map for the next start.
pub async fn apply(node: Arc<Node>) {
    let mut maps = node.map.watch();
    let mut failed = false;
    // What is kept already need not be written again, which a full disk would not allow.
    let mut kept = map::load(&node.disk.dir).map_or(0, |map| map.epoch());
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        if map.epoch() > 0 && node.membership.identity.get().is_some() {
            // First kept, then acted on: after a restart the node must not know an older map than its replicas do.
            let result = match store_if_changed(&node.disk, &map, &mut kept) {
                Ok(()) => node.reconcile(&map).await,
                Err(error) => Err(format!("failed to store the cluster map: {error}")),
            };
            let had_failed = std::mem::replace(&mut failed, result.is_err());
            match result {
                Ok(()) => node.membership.ready.store(true, Ordering::Relaxed),
                // The log may be on the same disk.
                Err(_) if had_failed && node.disk.full.load(Ordering::Relaxed) => {}
                Err(error) => tracing::error!(%error, "failed to apply the cluster map; retrying"),
            }
        }
        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if failed || (map.epoch() > 0 && node.membership.identity.get().is_none()) => {}
            () = node.stop.cancelled() => return,
        }
    }
}

fn store_if_changed(disk: &Disk, map: &ClusterMap, kept: &mut u64) -> Result<(), DataDirError> {
    if map.epoch() != *kept {
        map::store(&disk.dir, map)?;
        *kept = map.epoch();
    }
    Ok(())
}

/// Waits until the map says that this node was removed from the cluster, and until that is kept for the next start.
pub async fn removed(node: &Node) {
    let mut maps = node.map.watch();
    let gone = |map: &Arc<ClusterMap>| {
        // A lost node does not stop gracefully, and its directory is worth keeping.
        map.node(node.node_id()).is_some_and(|info| info.state() == wire::NodeState::Removed && !info.lost)
    };
    if maps.wait_for(gone).await.is_err() {
        std::future::pending().await
    }
    let deadline = Instant::now() + CALL_MAX;
    while Instant::now() < deadline && !map::load(&node.disk.dir).is_some_and(|map| gone(&Arc::new(map))) {
        tokio::time::sleep(RETRY).await;
    }
}

/// Keeps the map current by following another node.
///
/// Members of the meta group have the map first hand, but a node that was removed from that group is never told so. Two
/// such nodes could follow each other and never see a change. A node therefore stays with its source only while the
/// meta leader confirms the map, and prefers any node that is known to have a newer one.
pub async fn watch(node: Arc<Node>) {
    let mut told = node.membership.newer_map.subscribe();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(RETRY) => {}
        }
        if node.membership.identity.get().is_none() {
            continue;
        }
        let newer = node.membership.newer_map.send_replace(None);
        // The meta group's members know first; any other node will do.
        let mut members = other_members(&node);
        members.shuffle(&mut rand::rng());
        let members = newer.into_iter().chain(members);
        let addresses = members.filter_map(|member| node.peers.address(member).ok());
        let addresses = addresses.chain(node.config.join.iter().cloned());
        // The seeds may name this node too.
        let own = node.membership.advertised.get().map(|own| own.addr.clone());
        for address in addresses.filter(|address| Some(address) != own.as_ref()).collect::<Vec<_>>() {
            // Every report repeats the name. On a slow link, starting again each time would never fetch a map.
            let is_another = |named: &Option<NodeId>| {
                named.is_some_and(|named| node.peers.address(named).is_ok_and(|other| other != address))
            };
            tokio::select! {
                () = node.stop.cancelled() => return,
                () = follow(&node, &address) => {}
                () = time_to_leave(&node, &address) => {}
                () = async { drop(told.wait_for(is_another).await) } => break,
            }
        }
    }
}

/// The other nodes of the meta group.
fn other_members(node: &Node) -> Vec<NodeId> {
    let map = node.map.get();
    let members = map.meta().into_iter().flat_map(|meta| &meta.replicas).map(|replica| NodeId(replica.node));
    members.filter(|&member| member != node.node_id()).collect()
}

/// Returns once another node may be a better source than `address`. Switching is costly, because a new stream sends its
/// first change as a whole map.
async fn time_to_leave(node: &Node, address: &str) {
    loop {
        tokio::time::sleep(FOLLOW_MAX).await;
        let is_confirmed =
            node.membership.map_confirmed.lock().is_some_and(|at| at.elapsed() < CONFIRMED_FOR);
        let members = other_members(node);
        let is_source = |&member: &NodeId| node.peers.address(member).is_ok_and(|own| own == address);
        if !(is_confirmed && (members.is_empty() || members.iter().any(is_source))) {
            return;
        }
    }
}

async fn follow(node: &Arc<Node>, address: &str) {
    let Ok(mut client) = node.peers.cluster_client(address) else { return };
    let Some(identity) = node.membership.identity.get() else { return };
    let request = wire::WatchRequest {
        epoch: node.map.get().epoch(),
        cluster_id: identity.cluster_id.clone(),
        format: borough_proto::cluster::format::CURRENT,
    };
    let request =
        node.membership.addresses.signed(Headers::to_cluster(&identity.cluster_id)).request(request);
    let Ok(Ok(updates)) = tokio::time::timeout(CALL_MAX, client.watch(request)).await else { return };
    let (sender, mut updates, _) = updates.into_parts();
    // What the sender of this stream holds; the node's own map may be newer from elsewhere.
    let mut theirs = ClusterMap::default();
    while let Ok(Ok(Some(update))) = tokio::time::timeout(WATCH_SILENCE_MAX, updates.message()).await {
        // Check at every update, because a later map may record another process in the sender's place.
        if let Err(status) = check_sender(&sender, &node.map.get()) {
            tracing::debug!(%address, reason = status.message(), "ignoring the cluster map of this address");
            return;
        }
        if update.full.is_none() && update.epoch == theirs.epoch() {
            continue;
        }
        match theirs.updated(update) {
            Ok(map) => theirs = map,
            Err(error) => {
                tracing::debug!(%address, %error, "restarting the cluster map watch");
                return;
            }
        }
        node.map.offer(Arc::new(theirs.clone()));
    }
}

#[cfg(test)]
mod tests {
    use borough_node_storage::identity::Identity;
    use borough_proto::{GroupId, ReplicaId};
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::background::report;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_member_is_followed_for_as_long_as_the_meta_leader_confirms_the_map() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let node = &alone.node;
        node.open(GroupId::META, ReplicaId(2), Some(NodeId(1)), 1).await.unwrap();
        node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(1) }).unwrap();
        while !node.meta().unwrap().view().is_leader {
            sleep(Duration::from_millis(10)).await;
        }
        let address = |id: u64| format!("127.0.0.1:{id}");
        let info = |id| wire::NodeInfo { id, addr: address(id), ..Default::default() };
        let voter = |id| wire::ReplicaInfo { id, node: id, role: wire::ReplicaRole::Voter.into() };
        let meta = Some(wire::ShardInfo { replicas: (1..=2).map(voter).collect(), ..Default::default() });
        let nodes = (1..=3).map(info).collect();
        let map =
            wire::ClusterMap { cluster_id: "c".to_owned(), epoch: 1, nodes, meta, ..Default::default() };
        assert!(node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));

        let is_left = async |source: u64, time: Duration| {
            timeout(time, time_to_leave(node, &address(source))).await.is_ok()
        };
        tokio::select! {
            () = Box::pin(report::run(Arc::clone(node))) => unreachable!(),
            () = async {
                assert!(!is_left(2, FOLLOW_MAX * 10).await);
                assert!(is_left(3, FOLLOW_MAX + RETRY).await, "it is not in the meta group");
            } => {}
        }
        assert!(is_left(2, FOLLOW_MAX + RETRY).await, "no report has been answered");
        alone.end().await;
    }
}
