//! A leader's part in building and dropping indexes.

mod claiming;

use std::sync::Arc;

use borough_net::exchange::confirm::SHARDS_AT_ONCE_MAX;
use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::ShardId;
use borough_proto::cluster::format::Feature;
use borough_proto::wire::index_task::Task;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, Fault, IndexState, OpStatus};
use borough_state::index::{Index, next_backfill, violations};
use borough_state::txn;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};

use super::participant::contended;
use super::{Host, background_deadline, propose_task, scan, write};

/// The usual number of documents in one step. Writes to the shard wait while it is applied.
pub const STEP_DOCUMENTS: usize = 250;
/// Small tasks that are proposed together, so that they share a flush of the log.
const TASKS_AT_ONCE_MAX: usize = 256;

async fn propose_all(host: &impl Host, tasks: Vec<Task>) -> Result<(), Fault> {
    for tasks in tasks.chunks(TASKS_AT_ONCE_MAX) {
        let proposals: Vec<_> = tasks.iter().map(|task| propose_task(host, task.clone())).collect();
        join_all(proposals).await.into_iter().try_for_each(|result| result.map(drop))?;
    }
    Ok(())
}

/// Makes the shard's definitions match the map.
///
/// # Errors
/// When this replica no longer leads.
pub async fn sync_definitions(host: &impl Host) -> Result<(), Fault> {
    let (map, indexes) = (host.map(), host.machine().indexes.load_full());
    let counted = std::mem::take(&mut *host.machine().counted.lock());
    let mut missing = host.machine().index_work(&map).missing.clone();
    missing.extend(counted.into_iter().map(Index::counter).filter(|info| indexes.lacks(info)));
    // Writes wait for revisions, so those must not queue behind a definition that a full disk refuses.
    let (revised, others): (Vec<_>, Vec<_>) = missing.into_iter().partition(|info| info.revision > 0);
    for infos in [revised, others] {
        propose_all(host, infos.into_iter().map(Task::Define).collect()).await?;
    }
    drop_unused(host).await
}

/// Drops the deleted indexes that no other shard relies on. They refuse no write from then on.
///
/// # Errors
/// When this replica no longer leads.
pub(crate) async fn drop_unused(host: &impl Host) -> Result<(), Fault> {
    let (map, indexes) = (host.map(), host.machine().indexes.load_full());
    // A reference that a restore has replaced goes only after its successor is defined.
    let is_awaited = |info: &wire::IndexInfo| {
        map.revised_references().any(|new| new.is_named_like(info) && indexes.lacks(new))
    };
    // Another shard may answer lookups from its claims until it has closed the index, so writes must keep taking them.
    let is_unused = |info: &wire::IndexInfo| {
        !is_awaited(info) && !info.global && (!info.unique || !map.is_closing(info.id))
    };
    let work = host.machine().index_work(&map);
    let deleted = work
        .unfinished
        .iter()
        .filter(|index| !index.dropped && map.is_deleted(index.info.id) && is_unused(&index.info));
    let drops: Vec<_> = deleted.map(|index| Task::Drop(index.info.id)).collect();
    propose_all(host, drops).await
}

/// Takes the shard's builds to the rounds that the map has. Returns whether there was one to take.
///
/// # Errors
/// When this replica no longer leads.
pub(crate) async fn sync_rounds(host: &impl Host) -> Result<bool, Fault> {
    let map = host.map();
    let work = host.machine().index_work(&map);
    let next = |index: &Arc<Index>| {
        let info = map.index(index.info.id).filter(|info| info.round > 0)?;
        let ready = info.state() == IndexState::Ready;
        let has_settled = index.info.awaits_prepares && !has_older_prepares(host, index);
        let next = wire::IndexRound { index: info.id, round: info.round.max(index.info.round), ready };
        (ready || has_settled || info.round > index.info.round).then_some(next)
    };
    let open =
        work.unfinished.iter().filter(|index| !index.dropped && index.info.state() != IndexState::Ready);
    let rounds: Vec<_> = open.filter_map(next).map(Task::Round).collect();
    let is_any = !rounds.is_empty();
    propose_all(host, rounds).await.map(|()| is_any)
}

/// Drops a deleted global index here, once no shard serves its global rows. Before that, a router and a node that both
/// have an old map could answer a query without the documents that this shard writes.
///
/// # Errors
/// When a shard does not answer.
pub(crate) async fn drop_global(host: &impl Host, index: u32) -> Result<(), Fault> {
    let units = vec![txn::step_unit(wire::Txn::default(), wire::step::Kind::CloseIndex(index))];
    let (map, steps) = (host.map(), wire::Steps { units, ..Default::default() });
    let close = |shard: &wire::ShardInfo| host.send(ShardId(shard.id), steps.clone(), background_deadline());
    for shards in map.shards().chunks(SHARDS_AT_ONCE_MAX) {
        let closing: Vec<_> = shards.iter().map(close).collect();
        if try_join_all(closing)
            .await?
            .iter()
            .flat_map(|(reply, _)| &reply.units)
            .any(wire::UnitReply::is_blocked)
        {
            return Err(contended());
        }
    }
    propose_task(host, Task::Drop(index)).await.map(drop)
}

/// Takes one step in building or dropping an index. Returns whether there was one to take.
///
/// # Errors
/// When a shard does not answer.
pub async fn step(host: &impl Host, index: &Arc<Index>, documents_max: usize) -> Result<bool, Fault> {
    if index.dropped {
        return propose_task(host, Task::Drop(index.info.id)).await.map(|_| true);
    }
    if index.built || is_paused(host, index) || has_older_prepares(host, index) {
        return Ok(false);
    }
    let has_claims = index.info.unique || (index.info.global && !defect::has(Defect::BuildSkipsGlobalRows));
    // The documents in its `duplicates` have yet to take their claims.
    let unfinished = if !host.map().has(Feature::BulkBackfill) {
        let scanned = Arc::clone(index);
        let (step, documents) =
            scan(host, move |storage| next_backfill(&storage.space, &scanned, documents_max)).await?;
        Some(wire::Backfill { duplicates: if has_claims { documents } else { Vec::new() }, ..step })
    } else if has_claims {
        Box::pin(claiming::step(host, index, documents_max)).await?
    } else {
        Some(index.next_step(documents_max))
    };
    if let Some(mut step) = unfinished {
        let unclaimed = std::mem::take(&mut step.duplicates);
        for documents in unclaimed.chunks(STEP_DOCUMENTS) {
            let taken = Box::pin(reindex(host, index, documents.to_vec(), OpStatus::Taken)).await?;
            step.duplicates.extend(taken);
        }
        propose_task(host, Task::Backfill(step)).await?;
    }
    crash::reached("backfill-step");
    Ok(true)
}

/// Builds those of the `defined` indexes whose collections have no documents in this shard. Returns whether there was one.
///
/// This is an ordinary last step: writes that arrive meanwhile follow the definition in the log, and so maintain the index.
///
/// # Errors
/// When this replica no longer leads.
pub(crate) async fn build_empty(host: &impl Host, defined: &[wire::IndexInfo]) -> Result<bool, Fault> {
    let (indexes, mut built) = (host.machine().indexes.load_full(), false);
    let is_due = |index: &&Arc<Index>| {
        !index.built && index.cursor.is_empty() && !is_paused(host, index) && !has_older_prepares(host, index)
    };
    for defined in defined.chunks(TASKS_AT_ONCE_MAX) {
        let own = defined.iter().filter_map(|info| indexes.get(info.collection, info.id));
        let due: Vec<_> = own.filter(is_due).cloned().collect();
        let steps = scan(host, move |storage| {
            let mut steps = Vec::new();
            for index in due {
                let (step, documents) = next_backfill(&storage.space, &index, 1)?;
                steps.extend(documents.is_empty().then_some(Task::Backfill(step)));
            }
            Ok(steps)
        });
        let steps = steps.await?;
        built |= !steps.is_empty();
        propose_all(host, steps).await?;
    }
    Ok(built)
}

/// A reference that is already enforced reads its documents even so, because deletions of its targets wait for that.
fn is_paused(host: &impl Host, index: &Index) -> bool {
    host.map().index(index.info.id).is_some_and(|info| {
        info.state() == IndexState::Paused && (!info.enforce_at_once || info.awaits_targets)
    })
}

/// A transaction that was prepared before the index existed may still write a value that is invalid or unclaimed.
fn has_older_prepares(host: &impl Host, index: &Index) -> bool {
    !defect::has(Defect::BuildSkipsReserved)
        && host.machine().locks.table().prepared.values().any(|prepared| prepared.entry < index.defined_at)
}

/// Checks some violations after the key `after` again. Returns where to continue, and whether any was repaired.
///
/// # Errors
/// When a shard does not answer.
pub async fn recheck(host: &impl Host, index: &Index, after: Bytes) -> Result<(Bytes, bool), Fault> {
    let id = index.info.id;
    if index.violations == 0 || is_paused(host, index) {
        return Ok((after, false));
    }
    let listed = scan(host, move |storage| violations(&storage.space, id, &after, STEP_DOCUMENTS)).await?;
    let documents: Vec<_> = listed.into_iter().map(|(key, _)| key).collect();
    let next = documents.get(STEP_DOCUMENTS - 1).cloned().unwrap_or_default();
    let documents = reindex(host, index, documents, OpStatus::Checked).await?;
    let repaired = !documents.is_empty();
    if repaired {
        propose_task(host, Task::Repaired(wire::Repaired { index: id, documents })).await?;
    }
    Ok((next, repaired))
}

/// Validates and claims the documents' current values. Returns the documents whose result is `wanted`.
pub(crate) async fn reindex(
    host: &impl Host,
    index: &Index,
    documents: Vec<Bytes>,
    wanted: OpStatus,
) -> Result<Vec<Bytes>, Fault> {
    if documents.is_empty() {
        return Ok(documents);
    }
    let unit = |key: &Bytes| {
        let wire::DocumentKey { collection, id, sort } = borough_state::parse_key(key).unwrap_or_default();
        let op = wire::Op {
            collection,
            id,
            sort,
            action: Some(Action::Reindex(index.info.id)),
            ..Default::default()
        };
        wire::Unit { ops: vec![op], ..Default::default() }
    };
    let command = wire::Command { units: documents.iter().map(unit).collect(), ..Default::default() };
    let (reply, _) = write(host, command, background_deadline()).await?;
    if reply.units.iter().any(wire::UnitReply::is_blocked) {
        return Err(contended());
    }
    let results = documents.into_iter().zip(reply.units);
    Ok(results
        .filter_map(|(key, reply)| reply.ops.iter().all(|op| op.status() == wanted).then_some(key))
        .collect())
}
