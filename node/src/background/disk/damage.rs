//! Takes damaged replicas out of service, keeps them voting, and deletes them once they are replaced (I17).

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::{Engine as _, remove_moved_aside};
use borough_proto::ReplicaId;
use tokio::time::Instant;

use crate::background::ticker;
use crate::base::registry::Damaged;
use crate::node::damage::{group_of, is_only_copy};
use crate::node::{Disk, Node};

const CHECK_EVERY: Duration = Duration::from_millis(100);
/// The pause after starting a witness or asking it to hand over, before either is tried again.
const WITNESS_PAUSE: Duration = Duration::from_millis(500);

pub(crate) async fn run(node: Arc<Node>) {
    let mut ticks = ticker(CHECK_EVERY);
    let mut paused_until = HashMap::new();
    let mut may_have_moved_files = true;
    while node.stop.run_until_cancelled(ticks.tick()).await.is_some() {
        set_aside_damaged(&node).await;
        let damaged = node.disk.registry.damaged();
        paused_until.retain(|_, until| Instant::now() < *until);
        for (replica, record) in damaged.iter().filter(|(replica, _)| node.groups.is_set_aside(*replica)) {
            if !paused_until.contains_key(replica) && tend(&node, *replica, record).await {
                paused_until.insert(*replica, Instant::now() + WITNESS_PAUSE);
            }
        }
        if may_have_moved_files && damaged.is_empty() {
            remove_moved_files(&node.disk).await;
        }
        may_have_moved_files = !damaged.is_empty();
    }
}

async fn set_aside_damaged(node: &Node) {
    for (space, error) in node.disk.engine.damaged() {
        let group = node.groups.replica(space.replica);
        if let Some(group) = group.filter(|group| group.state.space().number == space.generation) {
            group.state.damage.set(&error);
        }
    }
    let mut leaving = Vec::new();
    for group in node.groups.all() {
        if let Some(error) = group.state.log().damage() {
            group.state.damage.set(&error);
        }
        if !node.disk.registry.is_damaged(group.replica) {
            let Some(damage) = group.state.damage.get() else { continue };
            node.record_damage(group.replica, damage);
        }
        // The only copy serves what it still can. Every value that it reads is verified. The map may still list a
        // replica that has just left the group.
        let is_needed = is_only_copy(&node.map.get(), group.replica) || group.is_only_voter();
        if group.failure().is_some() || !is_needed {
            leaving.push(node.set_aside(group));
        }
    }
    futures::future::join_all(leaving).await;
}

/// Takes the next step for a replica that is set aside. Returns whether the step needs time to take effect.
async fn tend(node: &Node, replica: ReplicaId, record: &Damaged) -> bool {
    let map = node.map.get();
    let group = group_of(&map, replica).map(|(group, _)| group).filter(|_| !is_only_copy(&map, replica));
    let result = match (group, node.groups.witness(replica)) {
        (Some(group), None) => {
            node.groups.start_witness(group, replica).await.map_err(|error| error.to_string())
        }
        // A witness leads only to pass on entries that the other voters lack.
        (Some(_), Some(witness)) if witness.failure().is_none() => match witness.any_current_follower() {
            Some(follower) => witness.transfer_leader(follower).await,
            None => return false,
        },
        (_, Some(_)) => {
            node.groups.stop_witness(replica).await;
            return false;
        }
        (None, None) => node.delete_if_replaced(replica, record).await,
    };
    if let Err(error) = result {
        tracing::warn!(%replica, %error, "failed to handle a damaged replica; retrying");
    }
    true
}

/// Deletes logs and engines that were moved aside whole.
async fn remove_moved_files(disk: &Disk) {
    let dir = disk.dir.path().to_owned();
    let removing = move || remove_moved_aside(&dir);
    if let Ok(Err(error)) = crate::base::blocking::run(removing).await {
        tracing::warn!(%error, "failed to delete damaged files");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use borough_node_storage::wal::Record;
    use borough_state::tests::put;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_payload_that_the_log_cleaner_drops_is_recorded_as_damage() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let node = &alone.node;
        alone.write(1, vec![put("id", r#"{"v":"MARKED"}"#)]).await;
        let path = node.disk.dir.path().join("log/0000000000000001.seg");
        let at = std::fs::read(&path).unwrap().windows(6).position(|bytes| bytes == b"MARKED").unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().write_all_at(b"X", at as u64).unwrap();
        let busy = node.disk.wal.group(ReplicaId(9)).unwrap();
        for index in 1..=100 {
            let (sender, purged) = tokio::sync::oneshot::channel();
            busy.append(vec![Record { index, term: 1, payload: vec![1; 100_000].into() }], Box::new(drop));
            busy.purge((1, index), Box::new(move |result| drop(sender.send(result))));
            purged.await.unwrap().unwrap();
        }
        assert!(!path.exists(), "the segment was not cleaned");
        set_aside_damaged(node).await;
        assert!(node.disk.registry.is_damaged(ReplicaId(1)));
        alone.end().await;
    }
}
