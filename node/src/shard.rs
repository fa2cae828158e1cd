//! A shard's documents on this node: the machine that Raft applies to, and the reads over it.
//!
//! Writes the engine, then the cache, then lets the applied index move (I7). Knows no network.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use borough_proto::{ReplicaId, wire};
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;

use crate::cache::Cache;
use crate::defect::{self, Defect};
use crate::raft::{Group, Machine, ReadError, Reply};
use crate::state::{self, Header, Page, Sessions, Visibility};
use crate::store::snapshot::VersionedSpace;
use crate::store::{Space, StoreError};

pub mod sweep;
#[cfg(test)]
pub mod tests;

/// The state machine of one shard replica.
pub struct ShardMachine {
    replica: ReplicaId,
    cache: Arc<Cache>,
    header: Mutex<Header>,
    /// As the last batch has left them. Of the space that was loaded last.
    sessions: Mutex<Sessions>,
    pub reads: AtomicU64,
    pub writes: AtomicU64,
}

impl ShardMachine {
    pub fn new(replica: ReplicaId, cache: Arc<Cache>) -> Arc<Self> {
        Arc::new(Self {
            replica,
            cache,
            header: Mutex::default(),
            sessions: Mutex::default(),
            reads: AtomicU64::new(0),
            writes: AtomicU64::new(0),
        })
    }

    /// Counters and time of the shard as applied here.
    pub fn header(&self) -> Header {
        *self.header.lock()
    }
}

impl Machine for ShardMachine {
    fn load(&self, space: &VersionedSpace) -> Result<(), StoreError> {
        *self.sessions.lock() = Sessions::default();
        *self.header.lock() = state::load_header(space)?;
        Ok(())
    }

    fn apply(
        &self,
        space: &VersionedSpace,
        commands: &[(u64, Bytes)],
        position: (Bytes, Bytes),
    ) -> Result<Vec<Reply>, StoreError> {
        let before = self.header();
        // Whatever fails from here on, nothing of it is taken for what the space holds.
        let sessions = std::mem::take(&mut *self.sessions.lock());
        let mut apply = state::resume(space, before, sessions);
        let mut replies = Vec::with_capacity(commands.len());
        for (index, bytes) in commands {
            replies.push(match wire::Command::decode(bytes.clone()) {
                Ok(command) => Reply::Shard(apply.apply(*index, &command)?),
                // The same bytes on every replica: all of them skip it alike (I5).
                Err(error) => {
                    tracing::error!(replica = %self.replica, index, %error, "log entry is not a command");
                    Reply::Undecodable
                }
            });
        }
        let mut applied = apply.finish();
        let (key, value) = position;
        applied.batch.changes.push((key, Some(value)));
        space.apply(applied.batch)?;
        *self.sessions.lock() = applied.sessions;
        self.writes.fetch_add(commands.len() as u64, Ordering::Relaxed);
        for (key, record) in applied.touched {
            if defect::has(Defect::StaleCache) {
                continue;
            }
            self.cache.update(space.instance(), key, record);
        }
        // Behind the documents: whoever has seen the shard's time reads what was written until then.
        *self.header.lock() = applied.header;
        if applied.swept.documents > 0 {
            metrics::counter!("borough_swept_documents_total").increment(applied.swept.documents);
        }
        if applied.swept.keys_evicted > 0 {
            metrics::counter!("borough_idempotency_evicted_total").increment(applied.swept.keys_evicted);
        }
        Ok(replies)
    }
}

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
}

/// Whose word decides that a document has expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clock {
    /// The leader's, made the shard's own by a log entry before anybody acts on it, so that what was
    /// once seen expired stays so under every later leader.
    Leader,
    /// This replica's, for reads that may be stale.
    Local,
}

fn stored_key(key: &wire::DocumentKey) -> Bytes {
    state::document_key(key.collection, &key.id, key.sort.as_deref())
}

/// How far a read came without waiting.
pub enum ReadNow {
    /// To the end, with the log index included.
    Done(Vec<wire::ReadItem>, u64),
    /// All but [`Shard::settle`]: a batch is being applied.
    Found(Vec<wire::ReadItem>),
    /// Another reader loads one of the documents, or one has expired that the shard's time has not passed: [`Shard::read`].
    Waits,
}

/// What a read has come to.
struct Found {
    items: Vec<wire::ReadItem>,
    now_ms: u64,
    hidden: Hidden,
}

/// What a reader leaves out because it has expired.
struct Hidden {
    /// The shard's time before anything was read.
    time_ms: u64,
    /// Of the documents left out; 0 when there is none.
    newest_deadline: u64,
}

impl Hidden {
    /// Whether the shard's own time had come to all those deadlines: no write has found the documents there since.
    fn for_good(&self) -> bool {
        self.newest_deadline <= self.time_ms
    }
}

impl Found {
    fn new(keys: usize, now_ms: u64, machine: &ShardMachine) -> Self {
        let hidden = Hidden { time_ms: machine.header().time_ms, newest_deadline: 0 };
        Self { items: Vec::with_capacity(keys), now_ms, hidden }
    }

    /// What the cache answered under `stored`.
    fn add(&mut self, stored: &Bytes, (record, cache_hit): (Option<Bytes>, bool)) -> Result<(), StoreError> {
        let document = match &record {
            Some(record) => Some(state::decode_document(stored, record)?),
            None => None,
        };
        let document =
            document.filter(|document| match state::visibility(document.expires_ms, self.now_ms) {
                Visibility::Visible => true,
                Visibility::Expired => {
                    let deadline = document.expires_ms.unwrap_or(0);
                    self.hidden.newest_deadline = self.hidden.newest_deadline.max(deadline);
                    false
                }
            });
        self.items.push(wire::ReadItem { document, cache_hit });
        Ok(())
    }
}

impl Shard {
    /// Reads documents after the caller's barrier: each with whether the cache answered, and the log index included.
    ///
    /// # Errors
    /// [`ShardReadError`].
    pub async fn read(
        &self,
        keys: &[wire::DocumentKey],
        now_ms: u64,
        clock: Clock,
    ) -> Result<(Vec<wire::ReadItem>, u64), ShardReadError> {
        let mut found = self.find(keys, now_ms).await?;
        if self.has_hidden_early(&found.hidden, now_ms, clock).await? {
            found = self.find(keys, now_ms).await?;
        }
        Ok(self.settle(found.items).await)
    }

    async fn find(&self, keys: &[wire::DocumentKey], now_ms: u64) -> Result<Found, StoreError> {
        let mut found = Found::new(keys.len(), now_ms, &self.machine);
        let space = self.group.state.space();
        let instance = space.space.instance();
        for key in keys {
            let stored = stored_key(key);
            let load = || space.space.get(&stored);
            let record = self.machine.cache.get_or_load(instance, stored.clone(), load).await?;
            found.add(&stored, record)?;
        }
        Ok(found)
    }

    /// [`read`](Self::read) by the leader's clock, as far as nothing has to be waited for.
    ///
    /// # Errors
    /// [`StoreError`] of the engine.
    pub fn read_now(&self, keys: &[wire::DocumentKey], now_ms: u64) -> Result<ReadNow, StoreError> {
        let mut found = Found::new(keys.len(), now_ms, &self.machine);
        let space = self.group.state.space();
        let instance = space.space.instance();
        for key in keys {
            let stored = stored_key(key);
            let load = || space.space.get(&stored);
            let record = self.machine.cache.get_or_load_now(instance, stored.clone(), load)?;
            let Some(record) = record else { return Ok(ReadNow::Waits) };
            found.add(&stored, record)?;
        }
        if !found.hidden.for_good() {
            return Ok(ReadNow::Waits);
        }
        let Some(index) = self.group.state.settled() else { return Ok(ReadNow::Found(found.items)) };
        self.machine.reads.fetch_add(found.items.len() as u64, Ordering::Relaxed);
        Ok(ReadNow::Done(found.items, index))
    }

    /// Waits until every later read will see what `items` are of; with them, the log index included.
    pub async fn settle(&self, items: Vec<wire::ReadItem>) -> (Vec<wire::ReadItem>, u64) {
        self.machine.reads.fetch_add(items.len() as u64, Ordering::Relaxed);
        (items, self.group.state.settle().await)
    }

    /// Scans a page after the caller's barrier; also whether there is more, and the log index included.
    ///
    /// # Errors
    /// [`ShardReadError`].
    pub async fn scan(
        &self,
        scan: wire::Scan,
        now_ms: u64,
        clock: Clock,
    ) -> Result<(Vec<wire::Document>, bool, u64), ShardReadError> {
        let scan = Arc::new(scan);
        let (mut page, hidden) = self.page(&scan, now_ms).await?;
        if self.has_hidden_early(&hidden, now_ms, clock).await? {
            (page, _) = self.page(&scan, now_ms).await?;
        }
        self.machine.reads.fetch_add(page.items.len() as u64, Ordering::Relaxed);
        Ok((page.items, page.more, self.group.state.settle().await))
    }

    async fn page(&self, scan: &Arc<wire::Scan>, now_ms: u64) -> Result<(Page, Hidden), ShardReadError> {
        let time_ms = self.machine.header().time_ms;
        let (space, scan) = (self.group.state.space(), Arc::clone(scan));
        // A page is up to a thousand documents: not on a thread that serves others.
        let scanning = crate::blocking::spawn(move || state::page(&space.space, &scan, now_ms)).await;
        let page = scanning.map_err(|error| ShardReadError::Time(error.to_string()))??;
        let hidden = Hidden { time_ms, newest_deadline: page.newest_deadline };
        Ok((page, hidden))
    }

    /// Whether the leader's clock alone has hidden something, which must then be read again: the shard's time has come to that
    /// moment now, but a write that stands in the log before it may have renewed the document.
    async fn has_hidden_early(
        &self,
        hidden: &Hidden,
        now_ms: u64,
        clock: Clock,
    ) -> Result<bool, ShardReadError> {
        if clock == Clock::Local || hidden.for_good() {
            return Ok(false);
        }
        let tick = wire::Command { stamp_ms: now_ms, ..Default::default() };
        let proposed = Box::pin(self.group.propose(crate::raft::proposal(&tick))).await;
        proposed.map_err(|error| ShardReadError::Time(error.to_string()))?;
        Ok(true)
    }
}
