//! Compares claims with their owners, and deletes stale ones.
//!
//! The document is authoritative. A claim whose owner has released the value blocks nobody, because the next writer
//! takes it over. Deleting it only saves space.

use std::collections::BTreeMap;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::{self, Claim, Fault, FaultCode};
use borough_proto::{ClusterMap, ShardId};
use borough_query::index::row::{claim_owner, claims_of};
use futures::future::try_join_all;
use tokio::time::Instant;

use super::participant::contended;
use super::{Host, background_deadline, propose_task, scan, shard_of};

/// Documents that are read at once. Each may have a megabyte.
pub(super) const READS_MAX: usize = 64;
/// Claims that one cleanup checks.
const CLEANED_MAX: usize = 512;

/// Whether a document's claims may belong to another shard than its own.
pub(crate) fn has_remote_claims(map: &ClusterMap, info: &wire::IndexInfo) -> bool {
    map.shards().len() > 1 && (info.global || (info.unique && !info.partition_scope))
}

/// The version of the claim's owner, if it has the value now.
pub(super) async fn holder_version(
    host: &impl Host,
    claim: &Claim,
    deadline: Instant,
) -> Result<Option<u64>, Fault> {
    let (map, Some(key), Some(owner)) = (host.map(), &claim.key, &claim.owner) else { return Ok(None) };
    // The claim's shard still answers lookups with it, and reports no conflict once it has closed the index.
    if map.is_closing(key.collection) {
        return Err(Fault::new(FaultCode::Contended, "a unique index is being deleted"));
    }
    if map.is_deleted(key.collection) || defect::has(Defect::ClaimWithoutOwnerCheck) {
        return Ok(None);
    }
    let unknown = || Fault::new(FaultCode::Busy, "this node has not received the index definition yet");
    let index = map.index(key.collection).ok_or_else(unknown)?;
    let document = host.read(owner.clone(), deadline).await?;
    Ok(document
        .filter(|document| claims_of(index, document.into()).contains(key))
        .map(|document| document.version))
}

/// For each claim, whether its owner has the value now.
pub(super) async fn are_held(
    host: &impl Host,
    claims: &[Claim],
    deadline: Instant,
) -> Result<Vec<bool>, Fault> {
    let mut held = Vec::with_capacity(claims.len());
    for claims in claims.chunks(READS_MAX) {
        let reads: Vec<_> = claims.iter().map(|claim| holder_version(host, claim, deadline)).collect();
        held.extend(try_join_all(reads).await?.iter().map(Option::is_some));
    }
    Ok(held)
}

/// The claim under `key`, with its version in `replaces`.
pub(crate) async fn read(host: &impl Host, key: wire::DocumentKey) -> Result<Option<Claim>, Fault> {
    let stored = host.read(key.clone(), background_deadline()).await?;
    Ok(stored.map(|stored| Claim {
        key: Some(key),
        owner: claim_owner(&stored.body),
        replaces: stored.version,
    }))
}

/// Deletes those of `claims` whose owners do not have their values. Each has its version in `replaces`.
pub(crate) async fn delete_stale(host: &impl Host, claims: Vec<Claim>) -> Result<(), Fault> {
    let held = are_held(host, &claims, background_deadline()).await?;
    let (map, mut deletes) = (host.map(), BTreeMap::<ShardId, Vec<wire::Unit>>::new());
    for (claim, held) in claims.into_iter().zip(held) {
        let Some(wire::DocumentKey { collection, id, sort }) = claim.key.filter(|_| !held) else { continue };
        let units = deletes.entry(shard_of(&map, &id)).or_default();
        // An owner that regains the value rewrites the claim.
        let precondition = Some(wire::Precondition { if_match: vec![claim.replaces], ..Default::default() });
        let action = Some(wire::op::Action::Delete(wire::Delete {}));
        let ops = vec![wire::Op { collection, id, sort, action, precondition, ..Default::default() }];
        units.push(wire::Unit { ops, ..Default::default() });
    }
    let writes: Vec<_> = deletes
        .into_iter()
        .map(|(shard, units)| host.write_to(shard, units, background_deadline()))
        .collect();
    if try_join_all(writes).await?.iter().flat_map(|reply| &reply.units).any(wire::UnitReply::is_blocked) {
        return Err(contended());
    }
    Ok(())
}

/// Deletes some claims on values that documents of this shard have released. Returns whether there are more.
///
/// # Errors
/// When a shard does not answer. The claims stay queued.
pub async fn clean(host: &impl Host, index: u32, applied: u64) -> Result<bool, Fault> {
    let released =
        scan(host, move |storage| borough_state::index::released_claims(&storage.space, index, CLEANED_MAX))
            .await?;
    if released.is_empty() {
        return Ok(false);
    }
    let reads: Vec<_> =
        released.iter().filter_map(|key| Some(read(host, borough_state::parse_key(key)?))).collect();
    let claims: Vec<Claim> = try_join_all(reads).await?.into_iter().flatten().collect();
    delete_stale(host, claims).await?;
    let more = released.len() == CLEANED_MAX;
    propose_task(host, Task::ClaimsCleaned(wire::ClaimsCleaned { claims: released, checked_at: applied }))
        .await?;
    Ok(more)
}
