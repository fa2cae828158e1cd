//! Serves a shard's part of a query or a count.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use borough_proto::wire;

use super::{Clock, Shard, ShardReadError, Wait};
use crate::raft::ReadError;
use crate::state::index::{Cursor, Merge, Selector};
use crate::state::txn::Table;
use crate::{blocking, state};

/// Rows that are read on the calling thread. Most shards have only a few for a query.
const INLINE_ROWS: usize = 32;
/// Rows that are read, with their documents or without, before apply gets a turn.
const PAGE_CHUNK_ROWS: usize = 64;
const COUNT_CHUNK_ROWS: usize = 1024;
/// Likewise, the steps of a selection. A new chunk has to find its place in every range again.
const SELECT_CHUNK_STEPS: u64 = 256;

impl Shard {
    /// Reads or counts rows after the caller's barrier; also returns the log index included.
    ///
    /// # Errors
    /// [`ShardReadError`].
    pub async fn index_scan(
        &self,
        scan: &wire::IndexScan,
        now_ms: u64,
        clock: Clock,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        self.index_scan_with(scan, now_ms, Wait::ForOutcomes(clock)).await
    }

    pub(crate) async fn index_scan_with(
        &self,
        scan: &wire::IndexScan,
        now_ms: u64,
        wait: Wait,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        if scan.index == 0 && !scan.size {
            self.machine.counted.lock().insert(scan.collection);
        }
        let (collection, partition) = (scan.collection, scan.partition.clone().filter(|_| scan.size));
        let range = state::scan_range(&wire::Scan { collection, partition, ..Default::default() });
        let holders = |table: &Table| table.holders_in(range.clone());
        let reply = self.read_committed(now_ms, wait, holders, || self.rows(scan, now_ms)).await?;
        self.machine.reads.fetch_add(reply.items.len() as u64, Ordering::Relaxed);
        Ok((reply, self.group.state.settle().await))
    }

    /// Like [`Self::index_scan_with`], for a scan with a selection.
    pub(crate) async fn select_with(
        &self,
        selector: &Arc<Selector>,
        now_ms: u64,
        wait: Wait,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let range =
            state::scan_range(&wire::Scan { collection: selector.scan.collection, ..Default::default() });
        let holders = |table: &Table| table.holders_in(range.clone());
        let reply = self.read_committed(now_ms, wait, holders, || self.selected(selector, now_ms)).await?;
        self.machine.reads.fetch_add(reply.items.len() as u64, Ordering::Relaxed);
        Ok((reply, self.group.state.settle().await))
    }

    async fn selected(
        &self,
        selector: &Arc<Selector>,
        now_ms: u64,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let mut merge = Merge::new(Arc::clone(selector), now_ms);
        if selector.is_light() && self.advance_merge(&mut merge, INLINE_ROWS as u64)? {
            return Ok((merge.reply, merge.newest_deadline));
        }
        let shard = self.clone();
        let merging = blocking::spawn(move || {
            while !shard.advance_merge(&mut merge, SELECT_CHUNK_STEPS)? {}
            Ok((merge.reply, merge.newest_deadline))
        });
        merging.await.map_err(|error| ReadError::NotFresh(error.to_string()))?
    }

    fn advance_merge(&self, merge: &mut Merge, steps: u64) -> Result<bool, ShardReadError> {
        let _no_batches = self.machine.rows.read();
        if !merge.is_served_by(&self.machine.indexes.load()) {
            return Err(lacks_index());
        }
        Ok(merge.advance(&self.group.state.space().space, steps)?)
    }

    async fn rows(
        &self,
        scan: &wire::IndexScan,
        now_ms: u64,
    ) -> Result<(wire::IndexScanReply, u64), ShardReadError> {
        let mut cursor = Cursor::new(scan.clone(), now_ms);
        // A size reads the documents that have expired, however many they are.
        if !scan.size && self.advance(&mut cursor, INLINE_ROWS)? {
            return Ok((cursor.reply, cursor.newest_deadline));
        }
        let (shard, chunk) = (self.clone(), if scan.count { COUNT_CHUNK_ROWS } else { PAGE_CHUNK_ROWS });
        let scanning = blocking::spawn(move || {
            while !shard.advance(&mut cursor, chunk)? {}
            Ok((cursor.reply, cursor.newest_deadline))
        });
        scanning.await.map_err(|error| ReadError::NotFresh(error.to_string()))?
    }

    fn advance(&self, cursor: &mut Cursor, rows: usize) -> Result<bool, ShardReadError> {
        let _no_batches = self.machine.rows.read();
        let indexes = self.machine.indexes.load();
        if !cursor.is_served_by(&indexes) {
            return Err(lacks_index());
        }
        Ok(cursor.advance(&self.group.state.space().space, &indexes, rows)?)
    }
}

fn lacks_index() -> ShardReadError {
    ReadError::NotFresh("this replica does not have the index".to_owned()).into()
}
