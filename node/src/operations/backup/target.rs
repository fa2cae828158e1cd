//! Checks the steps of a restore and proposes them to a shard that this node leads.

use borough_net::exchange::backup::{FILL_ENDED, INSTALL_BYTES_MAX};
use borough_node_storage::fault::crash;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_state::documents::install::{FLOOR_MAX, is_installable, replace_future_stamps};
use borough_state::txn::step_unit;
use prost::Message;
use tokio::time::Instant;

use crate::base::clock::now_ms;
use crate::base::fault::planted;
use crate::shard::sweep::deleted_collections;
use crate::transactions::subscriptions::Subscription;
use crate::transactions::{Host, Leader};

fn invalid(detail: &str) -> Fault {
    Fault::new(FaultCode::Invalid, detail)
}

fn restore(leader: &Leader, id: u64) -> Result<wire::Restore, Fault> {
    let found = leader.map().wire().restores.iter().find(|restore| restore.id == id).cloned();
    found.ok_or_else(|| invalid("the restore has ended, or its collections were deleted"))
}

/// The restore's subscriptions, which the shard must know before it gets their events and documents.
async fn subscriptions<'a>(
    leader: &'a Leader,
    restore: &wire::Restore,
    deadline: Instant,
) -> Result<Vec<Subscription<'a>>, Fault> {
    let (map, mut all) = (leader.map(), Vec::new());
    for &id in &restore.subscriptions {
        let Some(info) = map.subscription_by_id(id) else { continue };
        let subscription = Subscription { node: leader.node(), leader, id, deadline };
        subscription.define(info).await?;
        all.push(subscription);
    }
    Ok(all)
}

/// Closes the collections that the restore has replaced, by which the shard recognises the keys of undone writes.
async fn close_replaced(leader: &Leader, restore: &wire::Restore, deadline: Instant) -> Result<(), Fault> {
    if !restore.undoes_keys {
        return Ok(());
    }
    let (deleted, indexes) = (deleted_collections(&leader.map()), leader.machine().indexes.load_full());
    let mut ids =
        Vec::from_iter(deleted.into_iter().map(|ids| wire::IdRange { start: ids.start, end: ids.end }));
    ids.retain(|ids| {
        !indexes.closed().ranges.iter().any(|closed| closed.start <= ids.start && ids.end <= closed.end)
    });
    if !ids.is_empty() {
        let close = Kind::CloseDeleted(wire::CloseDeleted { ids, ..Default::default() });
        let mut command =
            wire::Command { units: vec![step_unit(wire::Txn::default(), close)], ..Default::default() };
        leader.propose(&mut command, deadline).await?;
    }
    Ok(())
}

/// # Errors
/// `Invalid` for records that do not belong here, or why the entry was not applied.
pub async fn install(leader: &Leader, mut install: wire::Install, deadline: Instant) -> Result<(), Fault> {
    let (restore, map) = (restore(leader, install.fill)?, leader.map());
    if !(1..FILL_ENDED).contains(&install.step) || install.encoded_len() > INSTALL_BYTES_MAX {
        return Err(invalid("a batch of the restore is too large or has an invalid step"));
    }
    let belongs = |record: &wire::CopyRecord| {
        let here =
            || map.shard_of_hash(*record.hashes().start()).is_some_and(|info| info.id == leader.id().get());
        let is_restored = match &record.backlog {
            Some(change) => {
                change.events.iter().all(|event| restore.subscriptions.contains(&event.subscription))
            }
            None if record.claim => {
                restore.standby.is_some()
                    && map.index(record.collection).is_some_and(|info| info.has_claims())
            }
            None => restore.collections.contains(&record.collection),
        };
        record.idempotency.is_some() || (is_restored && here())
    };
    if !install.records.iter().all(|record| is_installable(record) && belongs(record)) {
        return Err(invalid("a record is malformed, or belongs to another shard or collection"));
    }
    subscriptions(leader, &restore, deadline).await?;
    Box::pin(close_replaced(leader, &restore, deadline)).await?;
    let now_ms = now_ms();
    install.records.iter_mut().for_each(|record| replace_future_stamps(record, now_ms));
    let mut command = wire::Command { install: Some(Box::new(install)), ..Default::default() };
    leader.propose(&mut command, deadline).await?;
    crash::reached("page-installed");
    if let Some(mut late) = planted::late_batch(leader.id().get(), command) {
        leader.propose(&mut late, deadline).await?;
    }
    Ok(())
}

/// # Errors
/// `Invalid` for a floor that would harm the shard, or why the entry was not applied.
pub async fn raise(leader: &Leader, raise: wire::Raise, deadline: Instant) -> Result<(), Fault> {
    let restore = restore(leader, raise.fill)?;
    if raise.floor > FLOOR_MAX {
        return Err(invalid("the backup's versions are out of range"));
    }
    Box::pin(close_replaced(leader, &restore, deadline)).await?;
    let known_repair = Some(leader.shard.machine.header().repair);
    // A backup from a cluster whose clock was ahead must not expire the documents of other collections.
    let raise = wire::Raise { time_ms: raise.time_ms.min(leader.now_ms()), ..raise };
    let mut command = wire::Command { raise: Some(Box::new(raise)), known_repair, ..Default::default() };
    leader.propose(&mut command, deadline).await?;
    crash::reached("versions-raised");
    for subscription in subscriptions(leader, &restore, deadline).await? {
        subscription.resume_expiry().await?;
    }
    Ok(())
}
