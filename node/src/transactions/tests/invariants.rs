//! What must be true of the stored state after each entry, and at rest.

use std::sync::Arc;

use anyhow::{Result, ensure};
use borough_proto::wire;
use borough_query::index::row::{claim_owner, claims_of};
use borough_state::index::Index;
use borough_state::index::audit::Audit;
use borough_state::stored_key;
use borough_state::tests::dump;

use super::cluster::{Cluster, Leader, SHARDS, Shard};
use super::oracle::Oracle;
use super::workload::{EMAIL_INDEX, key};
use crate::transactions::Host;

fn is_being_written(leader: &Leader, key: &wire::DocumentKey) -> bool {
    leader.machine().locks.table().conflicts(&stored_key(key), false)
}

fn ready_index(leader: &Leader) -> Option<Arc<Index>> {
    let indexes = leader.machine().indexes.load();
    indexes
        .get(1, EMAIL_INDEX)
        .filter(|index| indexes.is_built(1, EMAIL_INDEX) && index.violations == 0)
        .cloned()
}

/// Each unlocked document is the oracle's, and has the claim on its email.
pub fn after_entry(leader: &Leader, oracle: &mut Oracle) -> Result<()> {
    let (cluster, time_ms) = (&leader.cluster, leader.machine().header().time_ms);
    for key in oracle.ids.iter().filter(|id| cluster.shard_of(id) == leader.shard).map(|id| key(id)) {
        if is_being_written(leader, &key) {
            continue;
        }
        let (stored, expected) =
            (borough_state::read(&leader.storage().space, &key, time_ms)?, oracle.live(&key.id));
        ensure!(
            stored.as_ref().map(|found| found.version) == expected.map(|found| found.version),
            "{} is {stored:?}, not {expected:?}",
            key.id
        );
        if let Some(claim) = ready_index(leader)
            .zip(stored)
            .and_then(|(index, found)| claims_of(&index.info, (&found).into()).pop())
        {
            let holder = cluster.leader(cluster.shard_of(&claim.id));
            let owner = holder.replica.stored(&claim).and_then(|claim| claim_owner(&claim.body));
            ensure!(
                owner.as_ref() == Some(&key) || is_being_written(&holder, &claim),
                "{} lacks its claim",
                key.id
            );
        }
    }
    if !oracle.unique && (0..SHARDS).all(|shard| ready_index(&cluster.leader(shard)).is_some()) {
        oracle.unique = true;
        oracle.ids.clone().iter().try_for_each(|id| oracle.check_unique(id))?;
    }
    Ok(())
}

/// Rows and counts match the documents. The follower, which applies the log in other batches, has the same bytes.
pub fn replicas(cluster: &Cluster) -> Result<()> {
    for shard in &cluster.shards {
        let Shard { log, leader, follower, .. } = &mut *shard.lock();
        follower.catch_up(log);
        let records = dump(&leader.storage.space);
        ensure!(records == dump(&follower.storage.space), "the same log gave different bytes");
        let mut audit = Audit::new(leader.machine.indexes.load_full());
        records.iter().try_for_each(|record| audit.add(record))?;
        ensure!(audit.differences().is_empty(), "{:?}", audit.differences());
    }
    Ok(())
}

/// With all documents deleted, nothing may remain of transactions or unique values.
pub fn nothing_left(cluster: &Arc<Cluster>) -> Result<()> {
    for leader in (0..SHARDS).map(|shard| cluster.leader(shard)) {
        let locks = &leader.machine().locks;
        ensure!(!locks.in_use() && locks.running.lock().is_empty(), "locks remain: {:?}", *locks.table());
        let left = dump(&leader.storage().space).into_iter().find(|(key, _)| b"Idgktvwx".contains(&key[0]));
        ensure!(left.is_none(), "a record remains: {left:?}");
    }
    Ok(())
}
