//! A shard's documents on this node, and the reads over them. Knows no network.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_node_storage::store::{Space, StoreError};
use borough_proto::{ClusterMap, wire};
use borough_state::index::{ClaimRow, document_or_claim};
use borough_state::reshard::Phase;
use borough_state::txn::Table;
use borough_state::{Visibility, stored_key};
use bytes::Bytes;

use crate::raft::{Group, ReadError};

mod apply_view;
mod backlog_risks;
mod backpressure;
mod changes;
pub(crate) mod checkpoints;
pub(crate) mod cost;
mod index_scan;
pub(crate) mod limits;
pub mod locks;
mod machine;
mod moments;
mod outstanding;
mod peek;
mod row_cache;
pub mod sweep;
#[cfg(test)]
pub mod tests;
pub(crate) mod throttle;
pub(crate) mod unapplied;
mod waiters;
mod warm;

pub(crate) use index_scan::Member;
pub use machine::ShardMachine;
pub(crate) use moments::Moment;
pub(crate) use warm::Pass;

/// A read advances the shard's time no further beyond the node's.
const TICK_AHEAD_MS_MAX: u64 = 1000;

/// A running shard replica.
#[derive(Clone)]
pub struct Shard {
    pub group: Arc<Group>,
    pub machine: Arc<ShardMachine>,
}

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ShardReadError {
    #[error(transparent)]
    Barrier(#[from] ReadError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("failed to advance the shard's time: {0}")]
    Time(String),
    #[error("the read was interrupted: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("the shard is being split or merged")]
    Sealed,
    #[error(
        "too much has changed, or too many counts and aggregates are running, to read the shard at one moment"
    )]
    NoMoment,
}

/// The fault of a request that met a sealed shard.
pub fn sealed() -> wire::Fault {
    wire::Fault::new(wire::FaultCode::Sealed, ShardReadError::Sealed.to_string())
}

/// Why a shard refuses a collection or index that its node's map still has. Another node may have a newer map.
pub(crate) const CLOSED: &str =
    "the collection or index was deleted, and this node's cluster map is out of date";

/// Which clock decides that a document has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clock {
    /// The leader's clock. A log entry first advances the shard's time to it, so that a document that was seen as
    /// expired stays so under every later leader.
    Leader,
    /// This replica's clock, for reads that may be stale.
    Local,
}

/// Whether a read waits for transactions and splits that are in progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    ForOutcomes(Clock),
    /// A read of any age does not wait, because without a quorum the outcome may never come.
    Never,
}

/// The transactions that lock any of `keys`.
pub fn holders_of(table: &Table, keys: &[wire::DocumentKey]) -> Vec<(wire::Txn, bool)> {
    keys.iter().flat_map(|key| table.holders(&stored_key(key))).copied().collect()
}

/// How far a read came without waiting.
pub enum ReadNow {
    /// The read is complete, and includes this log index.
    Done(Vec<wire::ReadItem>, u64),
    /// The read still needs [`Shard::settle`], because a batch is being applied.
    Found(Vec<wire::ReadItem>),
    /// A document is locked, has to be waited for from the engine, or has expired ahead of the shard's time: [`Shard::read`].
    Waits,
}

/// What a read has found so far.
struct Found {
    items: Vec<wire::ReadItem>,
    now_ms: u64,
    /// The newest deadline of the expired documents that were left out, or 0.
    newest_deadline: u64,
    /// The size of the items' documents.
    bytes: usize,
}

impl Found {
    fn new(keys: usize, now_ms: u64) -> Self {
        Self { items: Vec::with_capacity(keys), now_ms, newest_deadline: 0, bytes: 0 }
    }

    /// Adds the cache's answer for the key `stored`.
    fn add(&mut self, stored: &Bytes, (record, cache_hit): (Option<Bytes>, bool)) -> Result<(), StoreError> {
        let document = match &record {
            Some(record) => Some(borough_state::decode_document(stored, record)?),
            None => None,
        };
        let document =
            document.filter(|document| match borough_state::visibility(document.expires_ms, self.now_ms) {
                Visibility::Visible => true,
                Visibility::Expired => {
                    let deadline = document.expires_ms.unwrap_or(0);
                    self.newest_deadline = self.newest_deadline.max(deadline);
                    false
                }
            });
        self.bytes += document.as_ref().map_or(0, |document| document.body.len());
        self.items.push(wire::ReadItem { document, cache_hit, locked: false });
        Ok(())
    }
}

/// Puts into an entry what its leader knows and apply must not look up (I5): the time, and the format and epoch of `map`.
/// A shard takes the cluster's format from its first such entry after an upgrade.
pub(crate) fn stamp(command: &mut wire::Command, map: &ClusterMap, now_ms: u64) {
    command.stamp_ms = now_ms;
    command.format = map.wire().format;
    command.map_epoch = map.epoch();
}

impl Shard {
    /// False while this replica has not applied the end of the split or merge that created its shard.
    pub fn has_its_data(&self, map: &ClusterMap) -> bool {
        !self.group.group.shard().is_some_and(|id| map.was_target(id)) || self.machine.header().is_filled()
    }

    /// Fails if the shard has closed one of these collections, or the index whose claims they are (I18). Called after a
    /// read has settled, because a sweep may have removed what it looked for.
    fn check_open(&self, mut collections: impl Iterator<Item = u32>) -> Result<(), ShardReadError> {
        let indexes = self.machine.indexes.load();
        if collections.any(|id| indexes.closed().contains(id)) {
            return Err(ReadError::NotFresh(CLOSED.to_owned()).into());
        }
        Ok(())
    }

    /// Reads documents after the caller's barrier: each with whether the cache answered, and the log index included.
    /// It leaves out the keys after the document that passes `bytes_max`.
    pub(crate) async fn read(
        &self,
        keys: &[wire::DocumentKey],
        now_ms: u64,
        wait: Wait,
        bytes_max: usize,
    ) -> Result<(Vec<wire::ReadItem>, u64), ShardReadError> {
        let holders = |table: &Table| holders_of(table, keys);
        let items = self.read_committed(now_ms, wait, holders, || self.find(keys, now_ms, bytes_max)).await?;
        self.finish_read(keys, items).await
    }

    /// [`Self::settle`] for the `items` that were found under `keys`, unless the shard has closed their collection.
    pub(crate) async fn finish_read(
        &self,
        keys: &[wire::DocumentKey],
        items: Vec<wire::ReadItem>,
    ) -> Result<(Vec<wire::ReadItem>, u64), ShardReadError> {
        let settled = self.settle(items).await;
        self.check_open(keys.iter().map(|key| key.collection)).map(|()| settled)
    }

    async fn find(
        &self,
        keys: &[wire::DocumentKey],
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<(Vec<wire::ReadItem>, u64), ShardReadError> {
        let mut found = Found::new(keys.len(), now_ms);
        let space = self.group.state.space();
        let instance = space.space.instance();
        for key in keys {
            let stored = stored_key(key);
            let load = async {
                let (space, stored) = (Arc::clone(&space), stored.clone());
                let loaded = self.machine.cache.loads.run(move || space.space.get(&stored)).await;
                Ok::<_, ShardReadError>(loaded??)
            };
            let mut record = self.machine.cache.get_or_load(instance, stored.clone(), load).await?;
            if record.0.is_none() && self.machine.indexes.load().claim_row_key(key).is_some() {
                let (machine, space, stored) =
                    (Arc::clone(&self.machine), Arc::clone(&space), stored.clone());
                let loading = crate::base::blocking::run(move || {
                    let _no_batches = machine.rows.read();
                    document_or_claim(&space.space, &stored)
                });
                record = (loading.await??, false);
            }
            found.add(&stored, record)?;
            if found.bytes > bytes_max {
                break;
            }
        }
        Ok((found.items, found.newest_deadline))
    }

    /// [`read`](Self::read) by the leader's clock, as far as nothing has to be waited for.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn read_now(
        &self,
        keys: &[wire::DocumentKey],
        now_ms: u64,
        bytes_max: usize,
    ) -> Result<ReadNow, StoreError> {
        let header @ borough_state::Header { time_ms, .. } = self.machine.header();
        if header.is_closed() || !self.machine.locks.holders(|table| holders_of(table, keys)).is_empty() {
            return Ok(ReadNow::Waits);
        }
        let mut found = Found::new(keys.len(), now_ms);
        let space = self.group.state.space();
        let instance = space.space.instance();
        for key in keys {
            let stored = stored_key(key);
            let get = |key: &Bytes| {
                self.machine.cache.get_or_load_now(instance, key.clone(), || space.space.get(key))
            };
            let mut record = get(&stored)?;
            if matches!(record, Some((None, _)))
                && let Some(row) = self.machine.indexes.load().claim_row_key(key)
            {
                // A batch between the two lookups could hide a claim that changes hands.
                let Some(_no_batches) = self.machine.rows.try_read() else { return Ok(ReadNow::Waits) };
                record = match get(&row)? {
                    Some((Some(value), is_hit)) if get(&stored)?.is_some_and(|(own, _)| own.is_none()) => {
                        Some((Some(ClaimRow::decode(&row, &value)?.claim_record()), is_hit))
                    }
                    Some((None, _)) => get(&stored)?,
                    Some((Some(_), _)) | None => None,
                };
            }
            let Some(record) = record else { return Ok(ReadNow::Waits) };
            found.add(&stored, record)?;
            if found.bytes > bytes_max {
                break;
            }
        }
        if found.newest_deadline > self.machine.expired_until_ms(time_ms) {
            return Ok(ReadNow::Waits);
        }
        let Some(index) = self.group.state.settled() else { return Ok(ReadNow::Found(found.items)) };
        if self.check_open(keys.iter().map(|key| key.collection)).is_err() {
            return Ok(ReadNow::Waits);
        }
        self.machine.reads.fetch_add(found.items.len() as u64, Ordering::Relaxed);
        Ok(ReadNow::Done(found.items, index))
    }

    /// Waits until every later read will see what `items` are of; with them, the log index included.
    pub async fn settle(&self, items: Vec<wire::ReadItem>) -> (Vec<wire::ReadItem>, u64) {
        self.machine.reads.fetch_add(items.len() as u64, Ordering::Relaxed);
        (items, self.group.state.settle().await)
    }

    /// Scans a page after the caller's barrier; also whether there is more, and the log index included.
    pub(crate) async fn scan(
        &self,
        scan: wire::Scan,
        now_ms: u64,
        wait: Wait,
    ) -> Result<(Vec<wire::Document>, bool, u64), ShardReadError> {
        let scan = Arc::new(scan);
        let holders = |table: &Table| table.holders_in(borough_state::scan_range(&scan));
        let page = self.read_committed(now_ms, wait, holders, || self.page(&scan, now_ms)).await?;
        self.machine.reads.fetch_add(page.items.len() as u64, Ordering::Relaxed);
        let index = self.group.state.settle().await;
        self.check_open(std::iter::once(scan.collection))?;
        Ok((page.items, page.more, index))
    }

    async fn page(
        &self,
        scan: &Arc<wire::Scan>,
        now_ms: u64,
    ) -> Result<(borough_state::Page, u64), ShardReadError> {
        let (space, scan) = (self.group.state.space(), Arc::clone(scan));
        // A page is up to a thousand documents: not on a thread that serves others.
        let turn = Arc::clone(&self.machine.scans.pages).acquire_owned().await;
        let scanning = crate::base::blocking::run(move || {
            let _turn = turn;
            borough_state::page(&space.space, &scan, now_ms)
        })
        .await;
        let page = scanning??;
        if page.more {
            self.machine.scans.note_job();
        }
        let newest_deadline = page.newest_deadline;
        Ok((page, newest_deadline))
    }

    /// [`ShardMachine::read_committed`], advancing the shard's time when that is needed.
    async fn read_committed<T, F>(
        &self,
        now_ms: u64,
        wait: Wait,
        holders: impl Fn(&Table) -> Vec<(wire::Txn, bool)>,
        read: impl Fn() -> F,
    ) -> Result<T, ShardReadError>
    where
        F: Future<Output = Result<(T, u64), ShardReadError>>,
    {
        let clock = match wait {
            Wait::ForOutcomes(clock) => clock,
            Wait::Never if self.machine.header().phase() == Phase::Filling => {
                return Err(ShardReadError::Sealed);
            }
            Wait::Never => return Ok(read().await?.0),
        };
        loop {
            // A seal after this check falls within the read, and leaves the data as it was then (I16).
            if self.machine.header().is_closed() {
                return Err(ShardReadError::Sealed);
            }
            if let Some(result) = self.machine.read_committed(clock, &holders, read()).await? {
                return Ok(result);
            }
            // `now_ms` is the shard's time from before a repair, or that of a clock which has been corrected.
            if now_ms > crate::base::clock::now_ms().saturating_add(TICK_AHEAD_MS_MAX) {
                return Err(ShardReadError::Time("it was set back during the read".to_owned()));
            }
            // Only the leader's clock has hidden a document, which a write in the log may still renew.
            let tick = wire::Command { stamp_ms: now_ms, ..Default::default() };
            let proposed = Box::pin(self.group.propose(crate::raft::proposal(&tick))).await;
            proposed.map_err(|error| ShardReadError::Time(error.to_string()))?;
        }
    }
}
