//! The documents that `get` has read with `max_stale`. "Client cache" in `docs/internals/protocols.md`
//! explains the rules.
//!
//! A client has one token, so the keys need none.

#[cfg(test)]
mod tests;

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use lru::LruCache;
use serde_json::value::RawValue;

use super::Key;
use crate::document::RawDoc;

const WRITES_MAX: usize = 10_000;
const ENTRY_BYTES: usize = 512;
/// Routers take this long, or longer, for any age.
const LAG_MAX: Duration = Duration::from_secs(4_294_968);

/// What a write may have changed.
#[derive(Debug, Hash)]
pub(crate) enum Scope<'a> {
    /// A collection, an id and a sort key.
    Document(&'a str, &'a str, Option<&'a str>),
    /// The documents of this id in all collections.
    Partition(&'a str),
}

impl<'a> Scope<'a> {
    pub fn of(key: &'a Key) -> Self {
        Self::Document(&key.collection, &key.id, key.sort.as_deref())
    }

    /// A deletion can cascade to any document with its id.
    pub fn widened_if(self, deletes: bool) -> Self {
        match self {
            Self::Document(_, id, _) if deletes => Self::Partition(id),
            Self::Document(..) | Self::Partition(_) => self,
        }
    }
}

/// Both clocks, because the monotonic one may stop while the machine sleeps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moment {
    steady: Instant,
    wall: SystemTime,
}

impl Moment {
    pub fn now() -> Self {
        Self { steady: Instant::now(), wall: SystemTime::now() }
    }

    fn since(self, earlier: Self) -> Duration {
        let wall = self.wall.duration_since(earlier.wall).unwrap_or_default();
        self.steady.saturating_duration_since(earlier.steady).max(wall)
    }
}

#[derive(Debug)]
pub(crate) enum Lookup {
    Hit(RawDoc),
    Miss(Miss),
}

/// A read that must ask the cluster.
#[derive(Debug)]
pub(crate) struct Miss {
    /// The copy to revalidate.
    pub old: Option<RawDoc>,
    /// How stale the replica may be, in whole seconds. Zero needs a linearizable read.
    pub lag: Duration,
    sent: Moment,
}

/// The response to a miss.
#[derive(Debug)]
pub(crate) struct Found {
    pub document: RawDoc,
    /// The router's clock, rounded down to seconds.
    pub date: Option<SystemTime>,
}

struct Entry {
    document: RawDoc,
    bytes: usize,
    sent: Moment,
    lag: Duration,
    /// The time from `sent` in which the document cannot expire.
    lifetime: Duration,
}

struct State {
    entries: LruCache<Key, Entry>,
    bytes: usize,
    /// When the latest writes ended, by the hash of their scope.
    writes: LruCache<u64, Instant>,
    /// No other write ended after this.
    forgotten: Option<Instant>,
}

pub(crate) struct Cache {
    bytes_max: usize,
    entries_max: usize,
    hasher: RandomState,
    state: Mutex<State>,
}

impl fmt::Debug for Cache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("bytes_max", &self.bytes_max).finish_non_exhaustive()
    }
}

impl Cache {
    pub fn new(bytes_max: usize, entries_max: usize) -> Self {
        let state = State {
            entries: LruCache::unbounded(),
            bytes: 0,
            writes: LruCache::unbounded(),
            forgotten: None,
        };
        Self { bytes_max, entries_max, hasher: RandomState::new(), state: Mutex::new(state) }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Nothing in here panics halfway, so a poisoned value is whole.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn look_up(&self, key: &Key, bound: Duration, now: Moment) -> Lookup {
        let scopes = [Scope::of(key), Scope::Partition(&key.id)].map(|scope| self.hasher.hash_one(scope));
        let mut state = self.state();
        let remembered = scopes.iter().filter_map(|scope| state.writes.peek(scope)).copied().max();
        let written = remembered.max(state.forgotten);
        let since_write = |at: Moment| {
            written.map_or(Duration::MAX, |written| at.steady.saturating_duration_since(written))
        };
        let lag = Duration::from_secs((bound / 2).min(since_write(now)).min(LAG_MAX).as_secs());
        let Some(entry) = state.entries.peek(key) else {
            return Lookup::Miss(Miss { old: None, lag, sent: now });
        };
        let (age, document) = (now.since(entry.sent), entry.document.clone());
        if age.saturating_add(entry.lag) < bound
            && age < entry.lifetime
            && since_write(entry.sent) > entry.lag
        {
            state.entries.promote(key);
            return Lookup::Hit(document);
        }
        Lookup::Miss(Miss { old: Some(document), lag, sent: now })
    }

    pub fn store(&self, key: &Key, miss: &Miss, found: Option<&Found>) {
        let entry = found.and_then(|found| self.entry(key, miss, found));
        let mut state = self.state();
        if let Some(old) = state.entries.pop(key) {
            state.bytes -= old.bytes;
        }
        if let Some(entry) = entry {
            state.bytes += entry.bytes;
            state.entries.put(key.clone(), entry);
        }
        while state.bytes > self.bytes_max || state.entries.len() > self.entries_max {
            let Some((_, oldest)) = state.entries.pop_lru() else { break };
            state.bytes -= oldest.bytes;
        }
    }

    fn entry(&self, key: &Key, miss: &Miss, found: &Found) -> Option<Entry> {
        let RawDoc { json, etag, expires, .. } = &found.document;
        let bytes = ENTRY_BYTES + json.len() + 2 * (key.id.len() + key.sort.as_ref().map_or(0, String::len));
        // Revalidation would keep a damaged body for as long as its version lasts.
        if bytes > self.bytes_max || serde_json::from_slice::<&RawValue>(json).is_err() {
            return None;
        }
        // This machine's clock may be behind the cluster's.
        let now = found.date.map_or(miss.sent.wall, |date| miss.sent.wall.max(date + Duration::from_secs(1)));
        let lifetime =
            expires.map_or(Duration::MAX, |expires| expires.duration_since(now).unwrap_or_default());
        // The body may be a part of a much larger buffer.
        let json = Bytes::copy_from_slice(json);
        let document = RawDoc { json, etag: etag.clone(), expires: *expires, cache_hit: Some(true) };
        Some(Entry { document, bytes, sent: miss.sent, lag: miss.lag, lifetime })
    }

    /// Hold the result until the write has ended.
    pub fn writing<'a>(&self, scopes: impl IntoIterator<Item = Scope<'a>>) -> Writing<'_> {
        let scopes = scopes.into_iter().map(|scope| self.hasher.hash_one(scope)).collect();
        Writing { cache: self, scopes: Some(scopes) }
    }

    /// The same for a write that may change any document.
    pub fn writing_any(&self) -> Writing<'_> {
        Writing { cache: self, scopes: None }
    }
}

/// A write in flight. Dropping it records the write's end, so a cancelled call counts too.
#[must_use]
pub(crate) struct Writing<'a> {
    cache: &'a Cache,
    /// `None` stands for any document.
    scopes: Option<Vec<u64>>,
}

impl Writing<'_> {
    /// The write has changed nothing but documents of this id.
    pub fn narrow(&mut self, id: Option<&str>) {
        self.scopes =
            Some(id.map(|id| self.cache.hasher.hash_one(Scope::Partition(id))).into_iter().collect());
    }
}

impl Drop for Writing<'_> {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        let now = Instant::now();
        let Some(scopes) = self.scopes.take() else {
            state.forgotten = Some(now);
            return;
        };
        for scope in scopes {
            state.writes.put(scope, now);
        }
        while state.writes.len() > WRITES_MAX {
            let oldest = state.writes.pop_lru().map(|(_, ended)| ended);
            state.forgotten = state.forgotten.max(oldest);
        }
    }
}
