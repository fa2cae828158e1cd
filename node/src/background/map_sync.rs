//! Keeps the cluster map current, and the local replicas in line with it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::exchange::fence::{Headers, check_sender};
use borough_proto::{ClusterMap, NodeId, wire};
use rand::seq::SliceRandom;
use tokio::time::Instant;

use crate::identity::DataDirError;
use crate::map;
use crate::node::Node;

const RETRY: Duration = Duration::from_millis(200);
const CALL_MAX: Duration = Duration::from_secs(5);
/// A map stream that says nothing for this long is given up; the other side speaks every five seconds.
const WATCH_SILENCE_MAX: Duration = Duration::from_secs(15);
/// Another node is asked for the map after this long: what one follows may itself follow one that hears nothing new.
const FOLLOW_MAX: Duration = Duration::from_secs(5);

/// Opens and removes replicas whenever the map changes, and keeps the map for the next start.
pub async fn apply(node: Arc<Node>) {
    let mut maps = node.map.watch();
    let mut failed = false;
    // What is kept already need not be written again, which a full disk would not allow.
    let mut kept = map::load(&node.dir).map_or(0, |map| map.epoch());
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        if map.epoch() > 0 && node.identity.get().is_some() {
            // First kept, then acted on: after a restart the node must not know an older map than its replicas do.
            let result = match store_if_changed(&node, &map, &mut kept) {
                Ok(()) => node.reconcile(&map).await,
                Err(error) => Err(format!("failed to store the cluster map: {error}")),
            };
            failed = result.is_err();
            match result {
                Ok(()) => node.ready.store(true, Ordering::Relaxed),
                Err(error) => tracing::error!(%error, "failed to apply the cluster map; retrying"),
            }
        }
        tokio::select! {
            changed = maps.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if failed || (map.epoch() > 0 && node.identity.get().is_none()) => {}
            () = node.stop.cancelled() => return,
        }
    }
}

fn store_if_changed(node: &Node, map: &ClusterMap, kept: &mut u64) -> Result<(), DataDirError> {
    if map.epoch() != *kept {
        map::store(&node.dir, map)?;
        *kept = map.epoch();
    }
    Ok(())
}

/// Waits until the map says that this node was removed from the cluster, and until that is kept for the next start.
pub async fn removed(node: &Node) {
    let mut maps = node.map.watch();
    let gone = |map: &Arc<ClusterMap>| {
        map.node(node.node_id()).is_some_and(|info| info.state() == wire::NodeState::Removed)
    };
    if maps.wait_for(gone).await.is_err() {
        std::future::pending().await
    }
    let deadline = Instant::now() + CALL_MAX;
    while Instant::now() < deadline && !map::load(&node.dir).is_some_and(|map| gone(&Arc::new(map))) {
        tokio::time::sleep(RETRY).await;
    }
}

/// Keeps the map current from other nodes. Members of the meta group have it first hand, but one that was taken out of the group
/// hears nothing more there, not even that. Two such nodes may have chosen each other, and would tell each other for ever
/// that nothing has changed: nobody is followed for long, and whoever is known to have a newer map comes first.
pub async fn watch(node: Arc<Node>) {
    let mut told = node.newer_map.subscribe();
    loop {
        tokio::select! {
            () = node.stop.cancelled() => return,
            () = tokio::time::sleep(RETRY) => {}
        }
        if node.identity.get().is_none() {
            continue;
        }
        let map = node.map.get();
        let newer = node.newer_map.send_replace(None);
        // The meta group's members know first; any other node will do.
        let mut members: Vec<u64> =
            map.meta().iter().flat_map(|meta| &meta.replicas).map(|replica| replica.node).collect();
        members.retain(|&member| member != node.node_id().get());
        members.shuffle(&mut rand::rng());
        let members = newer.into_iter().chain(members.into_iter().map(NodeId));
        let addresses = members.filter_map(|member| node.peers.address(member).ok());
        let addresses = addresses.chain(node.config.join.iter().cloned());
        // The seeds may name this node too.
        let own = node.advertised.get().map(|own| own.addr.clone());
        for address in addresses.filter(|address| Some(address) != own.as_ref()).collect::<Vec<_>>() {
            // Every report repeats the name. On a slow link, starting again each time would never fetch a map.
            let is_another = |named: &Option<NodeId>| {
                named.is_some_and(|named| node.peers.address(named).is_ok_and(|other| other != address))
            };
            tokio::select! {
                () = node.stop.cancelled() => return,
                () = follow(&node, &address) => {}
                () = tokio::time::sleep(FOLLOW_MAX) => {}
                () = async { drop(told.wait_for(is_another).await) } => break,
            }
        }
    }
}

async fn follow(node: &Arc<Node>, address: &str) {
    let Ok(mut client) = node.peers.cluster_client(address) else { return };
    let Some(identity) = node.identity.get() else { return };
    let held = node.map.get();
    let request = wire::WatchRequest {
        epoch: held.epoch(),
        cluster_id: identity.cluster_id.clone(),
        format: borough_proto::format::CURRENT,
    };
    let request = node.addresses.signed(Headers::to_cluster(&identity.cluster_id)).request(request);
    let Ok(Ok(updates)) = tokio::time::timeout(CALL_MAX, client.watch(request)).await else { return };
    if let Err(status) = check_sender(updates.metadata(), &held) {
        tracing::debug!(%address, reason = status.message(), "ignoring the cluster map of this address");
        return;
    }
    let mut updates = updates.into_inner();
    // What the sender of this stream holds; the node's own map may be newer from elsewhere.
    let mut theirs = ClusterMap::default();
    while let Ok(Ok(Some(update))) = tokio::time::timeout(WATCH_SILENCE_MAX, updates.message()).await {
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
