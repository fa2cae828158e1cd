//! Reads pages and changes for a backup from a shard that this node leads.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use borough_node_storage::fault::crash;
use borough_node_storage::store::StoreError;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire::{self, ChangeKind, Fault, FaultCode};
use borough_state::View as _;
use borough_state::changes::Query;
use borough_state::documents::copy::{self, Selection};
use borough_state::documents::install;
use borough_state::subscriptions::backup as backlogs;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::chain_lost;
use crate::raft::Generation;
use crate::transactions::subscriptions::Subscription;
use crate::transactions::{Host, Leader, scan, unreadable};

/// A reply ends with the record that passes this.
const PAGE_BYTES: u32 = 1 << 20;
/// The size of a reply for a full backup while callers' requests are slowed down.
const SHORT_PAGE_BYTES: usize = 256 << 10;

/// Reads linearizably. Also returns the position that was applied before the read.
pub(crate) async fn read<T: Send + 'static>(
    leader: &Leader,
    read: impl FnOnce(&Generation) -> Result<T, StoreError> + Send + 'static,
) -> Result<(T, u64), Fault> {
    let (group, generation) = (&leader.shard.group, leader.storage().number);
    let deposed = || Fault::not_leader(group.leader_node());
    let applied = group.read_index().await.map_err(|_| deposed())?;
    let position = leader.machine().header().end_of(applied);
    let result = scan(leader, read).await;
    confirm_intact(leader, generation).await?;
    Ok((result?, position))
}

/// A scan may have ended early if its replica was removed or replaced meanwhile.
async fn confirm_intact(leader: &Leader, generation: u64) -> Result<(), Fault> {
    let intact = leader.shard.group.read_index().await.is_ok() && leader.storage().number == generation;
    if intact { Ok(()) } else { Err(Fault::not_leader(None)) }
}

/// A collection that is newer than this node's map is newer than the chain, so its documents come as changes.
fn selection(leader: &Leader, hashes: RangeInclusive<u64>) -> Selection {
    let map = leader.map();
    let ids = map.wire().collections.iter().map(|info| info.id);
    let mut collections: Vec<_> = ids.filter(|&id| map.restore_of(id).is_none()).collect();
    collections.sort_unstable();
    let shard = map.shard(leader.id()).map_or(hashes.clone(), |info| info.first..=info.last);
    Selection { collections, hashes, shard, bytes_max: PAGE_BYTES as usize }
}

/// A shard hears of the end of a restore a little after the catalog. Until then, pages leave out the restored backlogs,
/// and no change record would make up for that.
async fn open_restored_backlogs(leader: &Leader, deadline: Instant) -> Result<(), Fault> {
    let map = leader.map();
    for info in map.wire().subscriptions.iter().filter(|info| !info.restoring) {
        if leader.machine().queues.borrow().get(info.id).is_some_and(|queue| queue.info.restoring) {
            Subscription { node: leader.node(), leader, id: info.id, deadline }.define(info).await?;
        }
    }
    Ok(())
}

/// # Errors
/// When this replica no longer leads or cannot be read.
pub async fn page(
    leader: &Leader,
    hashes: RangeInclusive<u64>,
    page: wire::ReadPage,
    deadline: Instant,
) -> Result<wire::BackupReply, Fault> {
    if backlogs::is_cursor(&page.cursor) {
        Box::pin(open_restored_backlogs(leader, deadline)).await?;
    }
    let (mut selection, now_ms) = (selection(leader, hashes), leader.now_ms());
    if leader.node().admission.pacer.share() < 1.0 {
        selection.bytes_max = SHORT_PAGE_BYTES;
    }
    selection.collections.retain(|id| page.collections.is_empty() || page.collections.contains(id));
    let origin = hash_id(leader.map().cluster_id());
    let reading = read(leader, move |storage| {
        if backlogs::is_cursor(&page.cursor) {
            let (events, next) =
                backlogs::page(&storage.space, &selection.hashes, page.cursor, selection.bytes_max)?;
            return Ok((events.into_iter().map(|change| copy_of_backlog(change, origin)).collect(), next));
        }
        let Some(collection) = page.probe else {
            let (records, next) = selection.page(&storage.space, &page.cursor)?;
            return Ok((records, next.or(page.backlogs.then(|| Bytes::from_static(backlogs::FIRST_CURSOR)))));
        };
        let first = borough_state::page(
            &storage.space,
            &wire::Scan { collection, limit: 1, ..Default::default() },
            now_ms,
        )?;
        Ok((first.items.into_iter().map(|item| copy::document(collection, item)).collect(), None))
    });
    let ((records, cursor), number) = reading.await?;
    // The shards that replace this one may have newer records by now.
    if leader.machine().header().is_closed() {
        return Err(Fault::new(FaultCode::NotFresh, "the shard is being replaced"));
    }
    let (more, cursor) = (cursor.is_some(), cursor.unwrap_or_default());
    Ok(wire::BackupReply { records, more, cursor, number, ..Default::default() })
}

/// # Errors
/// As [`page`], or `Invalid` positions.
pub async fn changes(
    leader: &Leader,
    hashes: RangeInclusive<u64>,
    read: wire::ReadChain,
    deadline: Instant,
) -> Result<wire::BackupReply, Fault> {
    let wire::ReadChain { chain, after, through, resume, backlogs: wants_backlogs, erasures } = read;
    if erasures {
        return recorded_erasures(leader, hashes, resume).await;
    }
    if !leader.map().wire().backup_chains.contains_key(&chain) {
        return Ok(chain_lost());
    }
    let range = wire::HashRange { first: *hashes.start(), last: *hashes.end() };
    let filter = Some(wire::ChangeFilter { all: true, ..Default::default() });
    let read =
        wire::ReadChanges { filter, after, through, limit: u32::MAX, limit_bytes: PAGE_BYTES, wait_ms: 0 };
    let mut query =
        Query::new(range, read).map_err(|error| Fault::new(FaultCode::Invalid, error.to_string()))?;
    query.after.advance(range, resume);
    let range = leader.shard.narrow(&mut query);
    let (end, generation) = (query.through.highest(range), leader.storage().number);
    let cut = query.through.lowest(range);
    // The service has limited the number of reads already.
    let page = leader.shard.poll_changes(query, Default::default(), &Semaphore::new(1), deadline).await;
    confirm_intact(leader, generation).await?;
    crash::reached("changes-read");
    let page = page.map_err(|error| Fault::new(FaultCode::NotFresh, error.to_string()))?;
    let Some(page) = page.ok().filter(|page| page.more || page.position >= end) else {
        return Ok(chain_lost());
    };
    let (selection, origin) = (selection(leader, hashes), hash_id(leader.map().cluster_id()));
    let overtaken = page.records.iter().any(|change| change.erased_at > cut);
    let mut records = Vec::new();
    // The units with several changes. The last one may continue on the next page.
    let unfinished = page.records.last().filter(|last| !last.ends_unit);
    let later = page.records.iter().filter(|change| change.position != change.unit);
    let shared: HashSet<u64> = later.chain(unfinished).map(|change| change.unit).collect();
    for change in page.records {
        let unit = if shared.contains(&change.unit) { change.unit } else { 0 };
        let made = wire::ChangeOrigin { unit, ..origin_of(&change, range) };
        if wants_backlogs {
            let backlog = backlogs::change_of(&change).map_err(|error| unreadable(&error))?;
            records.extend(backlog.map(|backlog| with_origin(copy_of_backlog(backlog, origin), made)));
        }
        if change.kind() != ChangeKind::Backlog {
            records.push(with_origin(copy_of(&selection, change), made));
        }
    }
    Ok(wire::BackupReply {
        records,
        more: page.more,
        number: page.position,
        last: Some(range.last),
        overtaken,
        ..Default::default()
    })
}

/// The erasures among the next change records `after` a position, whoever had those recorded.
async fn recorded_erasures(
    leader: &Leader,
    hashes: RangeInclusive<u64>,
    after: u64,
) -> Result<wire::BackupReply, Fault> {
    let range = wire::HashRange { first: *hashes.start(), last: *hashes.end() };
    let (selection, after) =
        (selection(leader, hashes), after.max(leader.machine().header().changes_trimmed));
    let reading = read(leader, move |storage| {
        let (mut reply, mut bytes) = (wire::BackupReply::default(), 0);
        for change in borough_state::changes::scan(&storage.space, after, install::FLOOR_MAX) {
            let change = change?;
            // Records can share a position, which the next read would skip.
            reply.more = bytes > PAGE_BYTES as usize && change.position > reply.number;
            if reply.more {
                break;
            }
            (reply.number, bytes) = (change.position, bytes + change.encoded_len());
            if change.kind() == ChangeKind::Erasure && range.contains(change.id_hash()) {
                let made = origin_of(&change, range);
                reply.records.push(with_origin(copy_of(&selection, change), made));
            }
        }
        Ok(reply)
    });
    Ok(reading.await?.0)
}

/// When and in which transaction `change` was made. A restore to a point in time needs both.
fn origin_of(change: &wire::ChangeRecord, shard: wire::HashRange) -> wire::ChangeOrigin {
    // A write keeps the position of its prepare as its version. A removal does not, but it follows what it removes.
    let version = if change.kind().is_removal() { change.before_version } else { change.version };
    let depends_on = version | borough_state::SLOT_MAX as u64;
    let part = |transaction| wire::TransactionPart { transaction, shard: Some(shard), depends_on };
    wire::ChangeOrigin {
        stamp_ms: change.stamp_ms,
        position: change.position,
        part: change.transaction.map(part),
        erased: change.kind() == ChangeKind::Erased,
        is_erasure: change.kind() == ChangeKind::Erasure,
        unit: 0,
        seek: change.seek,
    }
}

fn with_origin(record: wire::CopyRecord, mut origin: wire::ChangeOrigin) -> wire::CopyRecord {
    if origin.position == record.version {
        origin.position = 0;
    }
    wire::CopyRecord { origin: Some(Box::new(origin)), ..record }
}

fn copy_of(selection: &Selection, change: wire::ChangeRecord) -> wire::CopyRecord {
    let kind = change.kind();
    let wire::ChangeRecord { collection, id, sort, version, expires_ms, flags, after, key, .. } = change;
    let (body, removed) = (after.unwrap_or_default(), kind.is_removal());
    if kind == ChangeKind::Key {
        return selection.idempotency(key, body);
    }
    let (collection, body) = if kind == ChangeKind::Erasure { (0, key) } else { (collection, body) };
    wire::CopyRecord { collection, id, sort, version, expires_ms, flags, body, removed, ..Default::default() }
}

/// `origin` stands for this cluster, so that the events keep their ids in another.
pub(crate) fn copy_of_backlog(mut change: wire::BacklogChange, origin: u64) -> wire::CopyRecord {
    if let Some(record) = &mut change.record {
        record.origin.get_or_insert(origin);
    }
    wire::CopyRecord { backlog: Some(Box::new(change)), ..Default::default() }
}

/// How far a restore has come here.
///
/// # Errors
/// As [`page`].
pub async fn progress(leader: &Leader, slice: wire::Install) -> Result<wire::BackupReply, Fault> {
    let (number, _) =
        read(leader, move |storage| install::progress(&slice, |key| storage.space.get(key))).await?;
    Ok(wire::BackupReply { number, ..Default::default() })
}

/// How far this shard has built an index.
///
/// # Errors
/// As [`page`].
pub(crate) async fn index_progress(leader: &Leader, id: u32) -> Result<wire::BackupReply, Fault> {
    let index = leader.machine().indexes.load().by_id(id).cloned();
    let Some((index, shard)) = index.zip(leader.map().shard(leader.id()).cloned()) else {
        return Ok(wire::BackupReply::default());
    };
    let (progress, _) =
        read(leader, move |storage| borough_state::index::progress(&storage.space, &index, &shard)).await?;
    Ok(wire::BackupReply { index_progress: Some(progress), ..Default::default() })
}
