//! Serves reads, listings and queries within the memory of their replies.
//!
//! The size of a reply is not known before it is read. So each read here takes a limit in bytes, and says whether that
//! limit has cut it short. [`RequestMemory::fill`] then repeats it with more memory. A page that ends at the limit which the caller
//! has asked for is complete, and is not repeated.

use std::sync::Arc;
use std::time::Duration;

use borough_net::load::memory::{DOCUMENT_REPLY_BYTES, PAGE_EXCESS_BYTES, expected_of_query, page_bytes};
use borough_proto::ClusterMap;
use borough_proto::limits::PAGE_SIZE_DEFAULT;
use borough_proto::wire::data_reply::Result as Answer;
use borough_proto::wire::{self, Fault, FaultCode};
use borough_query::planner::search::has_terms_of;
use borough_state::index::Selector;
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::room::{Attempt, Cut, RequestMemory};
use super::{barrier, merge, read_failed, read_time, with_deadline};
use crate::node::Node;
use crate::raft::Shortcuts;
use crate::shard::{Moment, Shard, Wait, holders_of};

/// How long a read that may skip locked keys waits for them. Nearly all transactions end sooner.
const LOCK_PATIENCE: Duration = Duration::from_millis(20);

/// The index of the last log entry that a read includes.
type LogIndex = u64;
/// A moment, and what the barrier before it has returned.
type AtMoment = (Arc<Moment>, Wait);

/// What every read needs before it may begin.
pub(super) struct Reading<'a> {
    pub map: &'a ClusterMap,
    pub shard: &'a Shard,
    pub shortcuts: Shortcuts<'a>,
    pub deadline: Instant,
}

pub(super) fn bytes_of(items: &[wire::ReadItem]) -> usize {
    items.iter().map(wire::ReadItem::encoded_len).sum()
}

/// The items for the keys of `read`, after its barrier.
pub(super) async fn documents(
    shard: &Shard,
    read: &wire::Read,
    wait: Wait,
    room: &mut RequestMemory<'_>,
    deadline: Instant,
) -> Result<(Vec<wire::ReadItem>, LogIndex), Fault> {
    let locks = &shard.machine.locks;
    let holders = |keys| locks.holders(|table| holders_of(table, keys));
    let may_skip = read.skips_locked && matches!(wait, Wait::ForOutcomes(_)) && locks.in_use();
    if !may_skip || Box::pin(timeout(LOCK_PATIENCE, locks.resolved(&holders(&read.keys), true))).await.is_ok()
    {
        return all_documents(shard, &read.keys, wait, room, deadline).await;
    }
    let item = |key| {
        let locked = holders(std::slice::from_ref(key)).iter().any(|&(_, writes)| writes);
        wire::ReadItem { locked, ..Default::default() }
    };
    let mut items = Vec::from_iter(read.keys.iter().map(item));
    let free = read.keys.iter().zip(&items).filter(|(_, item)| !item.locked).map(|(key, _)| key.clone());
    let free = Vec::from_iter(free);
    let (found, log_index) = all_documents(shard, &free, wait, room, deadline).await?;
    items.iter_mut().filter(|item| !item.locked).zip(found).for_each(|(item, found)| *item = found);
    Ok((items, log_index))
}

async fn all_documents(
    shard: &Shard,
    keys: &[wire::DocumentKey],
    wait: Wait,
    room: &mut RequestMemory<'_>,
    deadline: Instant,
) -> Result<(Vec<wire::ReadItem>, LogIndex), Fault> {
    let read = |limit| async move {
        let reading = shard.read(keys, read_time(shard), wait, limit);
        let (items, log_index) = with_deadline(deadline, reading).await?.map_err(read_failed)?;
        let cut = (items.len() < keys.len()).then_some(Cut { items: items.len(), wanted: keys.len() });
        Ok(Attempt { bytes: bytes_of(&items), result: (items, log_index), cut })
    };
    room.fill(keys.len() * DOCUMENT_REPLY_BYTES, deadline, read).await
}

/// The `limit_bytes` of a page within `limit`, if that is lower than what was `asked` for.
fn lowered(asked: u32, limit: usize) -> Option<u32> {
    u32::try_from(limit).ok().filter(|_| limit < page_bytes(asked))
}

fn page_size(limit: u32) -> usize {
    (if limit == 0 { PAGE_SIZE_DEFAULT } else { limit }) as usize
}

impl Reading<'_> {
    async fn barrier(&self, freshness: Option<wire::Freshness>) -> Result<Wait, Fault> {
        barrier(self.map, self.shard, freshness, self.shortcuts, self.deadline).await
    }

    pub async fn read(
        &self,
        read: wire::Read,
        room: &mut RequestMemory<'_>,
    ) -> Result<(Answer, LogIndex), Fault> {
        let wait = self.barrier(read.freshness).await?;
        let (items, log_index) = documents(self.shard, &read, wait, room, self.deadline).await?;
        Ok((Answer::Read(wire::ReadReply { items }), log_index))
    }

    pub async fn scan(
        &self,
        scan: wire::Scan,
        room: &mut RequestMemory<'_>,
    ) -> Result<(Answer, LogIndex), Fault> {
        let &Self { shard, deadline, .. } = self;
        let scan = &scan;
        let wait = self.barrier(scan.freshness).await?;
        let read = |limit| async move {
            let lowered = lowered(scan.limit_bytes, limit);
            let within = wire::Scan { limit_bytes: lowered.unwrap_or(scan.limit_bytes), ..scan.clone() };
            let scanning = shard.scan(within, read_time(shard), wait);
            let (items, more, log_index) = with_deadline(deadline, scanning).await?.map_err(read_failed)?;
            let cut = Cut { items: items.len(), wanted: page_size(scan.limit) };
            let reply = wire::ScanReply { items, more };
            let bytes = reply.encoded_len();
            let cut = (lowered.is_some() && more && bytes > limit).then_some(cut);
            Ok(Attempt { result: (Answer::Scan(reply), log_index), bytes, cut })
        };
        room.fill(page_bytes(scan.limit_bytes) + PAGE_EXCESS_BYTES, deadline, read).await
    }

    pub async fn index_scan(
        &self,
        node: &Node,
        mut scan: wire::IndexScan,
        room: &mut RequestMemory<'_>,
    ) -> Result<(Answer, LogIndex), Fault> {
        let &Self { map, shard, deadline, .. } = self;
        if let Some(select) = &mut scan.select {
            select.shortcut.take_if(|shortcut| {
                !shard.machine.indexes.load().has_all_rows(scan.collection, shortcut.index)
            });
        }
        if scan.index != 0
            && let Some(index) = map.index_or_successor(scan.index)
        {
            let is_replaced = std::mem::replace(&mut scan.index, index.id) != index.id;
            if scan.select.as_ref().is_some_and(|select| !has_terms_of(select, index)) {
                let detail = format!(
                    "index {} splits these words differently from data format 7; try again, or upgrade this router or client",
                    index.name
                );
                // A query that was planned just before the rebuild ended succeeds when it is repeated.
                let code = if is_replaced { FaultCode::UnknownCollection } else { FaultCode::OutdatedNode };
                return Err(Fault::new(code, detail));
            }
        }
        let at = match scan.moment.take() {
            Some(wanted) => {
                scan.others.clear();
                Some(Box::pin(self.moment(node, &wanted, &scan, room.caller)).await?)
            }
            None => None,
        };
        let (mut reply, log_index) = if scan.select.is_none() && (scan.index == 0 || scan.count) {
            let wait = self.barrier_unless(at.as_ref(), scan.freshness).await?;
            let moment = at.as_ref().map(|(moment, _)| moment);
            let counting = shard.index_scan(&scan, read_time(shard), wait, moment);
            with_deadline(deadline, counting).await?.map_err(read_failed)?
        } else {
            let expected = expected_of_query(&scan);
            let others = std::mem::take(&mut scan.others);
            let select = |limit| self.select(node, scan.clone(), others.clone(), at.as_ref(), limit);
            room.fill(expected, deadline, select).await?
        };
        if let Some(keeping) = at.and_then(|(moment, _)| moment.sign(&mut reply)) {
            node.tasks.spawn(node.stop.clone().run_until_cancelled_owned(keeping));
        }
        Ok((Answer::IndexScan(reply), log_index))
    }

    /// Passes the barrier, and then finds or takes the moment.
    async fn moment(
        &self,
        node: &Node,
        wanted: &wire::Moment,
        scan: &wire::IndexScan,
        caller: u64,
    ) -> Result<AtMoment, Fault> {
        let wait = self.barrier(scan.freshness).await?;
        let reservation = || node.admission.memory.reservation(caller);
        let taking = self.shard.moment(wanted, scan, read_time(self.shard), wait, reservation);
        Ok((with_deadline(self.deadline, taking).await?.map_err(read_failed)?, wait))
    }

    /// A read `at` a moment has passed it already.
    async fn barrier_unless(
        &self,
        at: Option<&AtMoment>,
        freshness: Option<wire::Freshness>,
    ) -> Result<Wait, Fault> {
        match at {
            Some(&(_, wait)) => Ok(wait),
            None => self.barrier(freshness).await,
        }
    }

    /// One attempt at a query, within `limit` bytes.
    async fn select(
        &self,
        node: &Node,
        mut scan: wire::IndexScan,
        others: Vec<wire::OtherShard>,
        at: Option<&AtMoment>,
        limit: usize,
    ) -> Result<Attempt<(wire::IndexScanReply, LogIndex)>, Fault> {
        let &Self { map, shard, shortcuts, deadline } = self;
        let lowered = lowered(scan.limit_bytes, limit);
        scan.limit_bytes = lowered.unwrap_or(scan.limit_bytes);
        let sort = scan.select.as_ref().and_then(|select| select.sort.as_ref());
        let wanted = page_size(sort.map_or(scan.limit, |sort| sort.limit));
        let sort_before = sort.map(|sort| sort.before.clone().unwrap_or_default());
        let freshness = scan.freshness;
        let rows_max = scan.select.as_ref().map_or(0, |select| select.rows_max);
        let bytes_max = scan.select.as_ref().map_or(0, |select| select.bytes_max);
        let selector = Arc::new(match scan.select.take() {
            Some(select) => Selector::new(scan, *select)
                .map_err(|invalid| Fault::new(FaultCode::Invalid, invalid.to_string()))?,
            None => Selector::of_range(scan),
        });
        // Together, so that their confirmations share a message.
        let members = async { Ok(merge::members(node, map, &selector, others, shortcuts, deadline).await) };
        let (wait, members) = futures::future::try_join(self.barrier_unless(at, freshness), members).await?;
        let moment = at.map(|(moment, _)| moment);
        let selecting = shard.select_with(&selector, read_time(shard), wait, moment, &members);
        // The rounds of a moment are long. On a node that has become busy, each attempt at one would time out.
        let hurrying = async {
            if at.is_some() {
                tokio::time::sleep(deadline.saturating_duration_since(Instant::now()) / 2).await;
                selector.hurry();
            }
            std::future::pending::<()>().await;
        };
        let (reply, log_index) = tokio::select! {
            biased;
            selected = with_deadline(deadline, selecting) => selected?.map_err(read_failed)?,
            () = hurrying => unreachable!("hurrying never ends"),
        };
        let items = reply.items.len();
        let bytes = reply.encoded_len();
        let is_short = match sort_before {
            // A sort drops rows until it is within its limit.
            Some(before) => reply.cut != before && items < wanted,
            // Groups take more memory than their reply. Rounds that are this short could make an aggregate too slow.
            None if reply.groups.is_some() => {
                reply.resume.is_some()
                    && limit < PAGE_EXCESS_BYTES / 2
                    && reply.rows_read < rows_max.into()
                    && reply.bytes_read < bytes_max.into()
            }
            None => bytes > limit && (reply.more || reply.resume.is_some()),
        };
        let cut = (lowered.is_some() && is_short).then_some(Cut { items, wanted });
        Ok(Attempt { result: (reply, log_index), bytes, cut })
    }
}
