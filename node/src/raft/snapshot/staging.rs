//! Writes the chunks of a snapshot into its staged space.
//!
//! For an engine with tables, it holds the latest records in memory, sorted, and writes the lower half as a compressed
//! table. The scan's records arrive in key order, and overwritten values ahead of it, so those wait in the upper half
//! until the scan has passed them. The tables then do not overlap, and need no compaction. If more values arrive early
//! than fit, or a peer sends any other order, tables overlap and the engine merges them.
//!
//! Held records are acknowledged although they are not written. A crash discards the whole staged space anyway.

use std::collections::BTreeMap;
use std::sync::Arc;

use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{Batch, Sorted, Space, StoreError};
use bytes::Bytes;
use tokio::task::{JoinError, JoinHandle};

use super::compression::Payload;
use super::decode_pairs;
use crate::base::blocking;

/// The size of the batches for an engine without tables.
const BATCH_BYTES: usize = 32 << 10;
/// What a held record takes in memory besides its bytes.
const RECORD_BYTES: usize = 128;
/// Far above any real key. fjall panics at 64 KiB, with its own prefix (I10).
const KEY_BYTES_MAX: usize = 60 << 10;

/// After any of these, the space may lack records that were acknowledged.
#[derive(Debug, thiserror::Error)]
pub(in crate::raft) enum StageError {
    #[error("malformed chunk")]
    Malformed,
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Task(#[from] JoinError),
}

pub(in crate::raft) struct Staging {
    space: Arc<dyn Space>,
    writes_tables: bool,
    held: Held,
    /// One table is written while the records of the next arrive.
    writing: Option<JoinHandle<Result<(), StoreError>>>,
}

/// The records that are in no table yet.
#[derive(Default)]
struct Held {
    records: BTreeMap<Bytes, Bytes>,
    bytes: usize,
}

impl Staging {
    pub fn new(space: Arc<dyn Space>, writes_tables: bool) -> Self {
        Self { space, writes_tables, held: Held::default(), writing: None }
    }

    /// Takes a chunk, and returns its size without compression. It holds about `held_bytes_max` in memory, and half as
    /// much again while a table is written.
    pub async fn add(&mut self, payload: Payload, held_bytes_max: usize) -> Result<usize, StageError> {
        let (space, writes_tables) = (Arc::clone(&self.space), self.writes_tables);
        let mut held = std::mem::take(&mut self.held);
        let work = move || {
            let plain = payload.into_plain().ok_or(StageError::Malformed)?;
            let plain_bytes = plain.len();
            let fits = |batch: &Batch| batch.changes.iter().all(|(key, _)| key.len() <= KEY_BYTES_MAX);
            let batch = decode_pairs(plain).filter(fits).ok_or(StageError::Malformed)?;
            if writes_tables {
                held.add(batch);
            } else {
                apply(&*space, batch)?;
            }
            Ok::<_, StageError>((held, plain_bytes))
        };
        let (held, plain_bytes) = blocking::run(work).await??;
        self.held = held;
        if self.held.bytes > held_bytes_max {
            self.start_table(held_bytes_max / 2).await?;
        }
        Ok(plain_bytes)
    }

    /// Writes all that it holds. More chunks may follow.
    pub async fn finish(&mut self) -> Result<(), StageError> {
        if !self.held.records.is_empty() {
            self.start_table(0).await?;
        }
        self.wait_for_table().await
    }

    pub async fn wait_for_table(&mut self) -> Result<(), StageError> {
        if let Some(writing) = self.writing.take() {
            writing.await??;
        }
        Ok(())
    }

    /// Starts writing the lowest records, so that at most `keep_bytes` stay.
    async fn start_table(&mut self, keep_bytes: usize) -> Result<(), StageError> {
        self.wait_for_table().await?;
        let mut held = std::mem::take(&mut self.held);
        let (table, held) = blocking::run(move || (held.take_lowest(keep_bytes), held)).await?;
        self.held = held;
        let space = Arc::clone(&self.space);
        let write = move || space.ingest(table).map(|()| crash::reached("snapshot-table-written"));
        self.writing = Some(blocking::spawn(write));
        Ok(())
    }
}

impl Held {
    fn add(&mut self, batch: Batch) {
        for (key, value) in batch.changes {
            if defect::has(Defect::TrustKeyOrder) && self.records.keys().next_back() > Some(&key) {
                continue;
            }
            // Copies, because one slice would keep its whole chunk in memory.
            let value = Bytes::copy_from_slice(&value.unwrap_or_default());
            self.bytes += record_bytes(&key, &value);
            if let Some(replaced) = self.records.insert(Bytes::copy_from_slice(&key), value) {
                self.bytes -= record_bytes(&key, &replaced);
            }
        }
    }

    fn take_lowest(&mut self, keep_bytes: usize) -> Sorted {
        let mut table = Sorted::default();
        while self.bytes > keep_bytes
            && let Some((key, value)) = self.records.pop_first()
        {
            self.bytes -= record_bytes(&key, &value);
            let pushed = table.push(key, value);
            assert!(pushed.is_ok(), "a map's keys were out of order");
        }
        table
    }
}

fn record_bytes(key: &[u8], value: &[u8]) -> usize {
    RECORD_BYTES + key.len() + value.len()
}

/// A chunk need not be atomic, because the space is not read before it is installed.
fn apply(space: &dyn Space, chunk: Batch) -> Result<(), StoreError> {
    chunk.split(BATCH_BYTES).try_for_each(|batch| space.apply_and_drain(batch))
}
