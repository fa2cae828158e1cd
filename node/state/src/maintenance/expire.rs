//! Sweeps remove expired documents, old idempotency records and idle sessions.
//!
//! The leader decides when to sweep ([`sweep_due`], which only reads). All replicas then apply the same sweep by
//! the shard's time, never by a clock (I5). One sweep does a bounded amount of work (I8), and leaves the rest to
//! the next.

use std::ops::{Bound, Range};
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::{limits, wire};
use bytes::Bytes;

use crate::apply::{Apply, bytes_u64, subtract};
use crate::changes::Change;
use crate::dedup::retention::KeyLimits;
use crate::dedup::sessions::decode_session;
use crate::documents::record::Record;
use crate::{Header, SLOT_MAX, View, damaged, keys};

/// The most sessions that one sweep drops. All replicas must agree on it (I5).
const SESSIONS_MAX: usize = 256;
/// The most documents that a step of a time repair removes. All replicas must agree on it too.
const REPAIR_DOCUMENTS_MAX: u32 = 1000;
/// The leader limits a sweep to about this many bytes of documents, because writes wait while each replica reads them.
pub(crate) const SWEPT_BYTES_MAX: usize = 8 << 20;

/// When the leader proposes a sweep, and how large a one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SweepLimits {
    /// The most expired documents, and documents of a deleted collection, that one sweep removes. Fewer if they are
    /// large.
    pub expire_max: u32,
    /// The most bytes of idempotency records.
    pub keys_bytes_max: u64,
    /// Older idempotency records are removed.
    pub keys_retention: Duration,
    /// Sessions that are idle for longer are removed.
    pub sessions_retention: Duration,
}

// An expired document takes one slot, and under a backup's hold another for each job that it cancels.
const _: () =
    assert!(SweepLimits::DOCUMENTS_MAX as usize * (1 + limits::COLLECTION_SUBSCRIPTIONS_MAX) <= SLOT_MAX);

impl SweepLimits {
    /// The highest `expire_max` whose changes always fit in one log entry.
    pub const DOCUMENTS_MAX: u32 = 3500;

    pub fn new(keys_bytes_max: u64) -> Self {
        Self {
            expire_max: 1000,
            keys_bytes_max,
            keys_retention: limits::IDEMPOTENCY_RETENTION,
            sessions_retention: limits::SESSION_RETENTION,
        }
    }

    /// These limits, except that sessions and idempotency records are never too old.
    pub fn documents_only(self) -> Self {
        Self { keys_retention: Duration::MAX, sessions_retention: Duration::MAX, ..self }
    }

    /// The limits on idempotency records, which stay for at least `age_min`.
    pub fn keys(&self, age_min: Option<Duration>) -> KeyLimits {
        KeyLimits { bytes_max: self.keys_bytes_max, retention: self.keys_retention, age_min }
    }
}

/// What sweeps removed, for metrics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Swept {
    pub documents: u64,
    /// Idempotency records past their retention.
    pub keys_aged: u64,
    /// Younger idempotency records, evicted to stay within the size limit.
    pub keys_evicted: u64,
    pub sessions: u64,
    /// Change records that were too old or had no reader, that exceeded the size limit, and that did so despite a hold.
    pub changes_aged: u64,
    pub changes_evicted: u64,
    pub changes_held: u64,
}

/// The sweep that the leader should propose at `now_ms`, if there is anything to remove. The `deleted` collections
/// are emptied one at a time. This reads the documents to be removed, and scans the shard's sessions.
/// Idempotency records younger than `keys_age_min` are never evicted, and expired documents stay if `keep_expired`.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged` when an entry cannot be read.
pub fn sweep_due<V: View + ?Sized>(
    view: &V,
    header: &Header,
    now_ms: u64,
    limits: SweepLimits,
    keys_age_min: Option<Duration>,
    keep_expired: bool,
    deleted: &[Range<u32>],
) -> Result<Option<wire::Sweep>, StoreError> {
    let now_ms = now_ms.max(header.time_ms);
    let expired = view.scan(keys::numbered_until(keys::EXPIRY, now_ms), false).map(|entry| {
        let (_, key) = keys::parse_expiry(&entry?.0)
            .ok_or_else(|| damaged("expiry index", &"an entry has no deadline"))?;
        Ok(view.get(&key)?.map_or(0, |record| record.len()))
    });
    let expired = if keep_expired { None } else { sweep_size(expired, limits.expire_max)? };
    let collection = first_with_documents(view, deleted)?;
    let left = match collection {
        Some(id) => {
            let documents = view.scan(keys::prefixed(&keys::collection(id)), false);
            sweep_size(documents.map(|entry| Ok(entry?.1.len())), limits.expire_max)?
        }
        None => None,
    };
    let mut sweep = wire::Sweep {
        expire_max: expired.into_iter().chain(left).min().unwrap_or(limits.expire_max),
        sessions_before_ms: before(now_ms, limits.sessions_retention),
        collections: collection.into_iter().collect(),
        keep_expired,
        ..Default::default()
    };
    let due = limits.keys(keys_age_min).plan(view, header, now_ms, &mut sweep)?
        || expired.is_some()
        || collection.is_some()
        || has_idle_session(view, sweep.sessions_before_ms)?;
    Ok(due.then_some(sweep))
}

/// How many documents one sweep may remove, given their sizes in sweep order. `None` if there are no documents.
fn sweep_size(
    sizes: impl Iterator<Item = Result<usize, StoreError>>,
    limit: u32,
) -> Result<Option<u32>, StoreError> {
    let (mut any, mut bytes) = (None, 0);
    for (count, size) in (1..=limit).zip(sizes) {
        bytes += size?;
        if bytes >= SWEPT_BYTES_MAX {
            return Ok(Some(count));
        }
        any = Some(limit);
    }
    Ok(any)
}

/// The first of the collections `ids` that has documents here.
pub(crate) fn first_with_documents<V: View + ?Sized>(
    view: &V,
    ids: &[Range<u32>],
) -> Result<Option<u32>, StoreError> {
    for ids in ids {
        let bound = |id| keys::collection(id).freeze();
        let range = (Bound::Included(bound(ids.start)), Bound::Excluded(bound(ids.end)));
        if let Some(entry) = view.scan(range, false).next() {
            return collection_of(&entry?.0).map(Some);
        }
    }
    Ok(None)
}

fn collection_of(key: &[u8]) -> Result<u32, StoreError> {
    keys::parse_collection(key).ok_or_else(|| damaged("document key", &"missing collection id"))
}

/// The collections that have documents here, in order. Each costs one short read.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged` when a key cannot be read.
pub fn collections_held<V: View + ?Sized>(view: &V) -> Result<Vec<u32>, StoreError> {
    let (mut from, to) = keys::prefixed(&[keys::DOCUMENT]);
    let mut found = Vec::new();
    while let Some(entry) = view.scan((from, to.clone()), false).next() {
        let id = collection_of(&entry?.0)?;
        found.push(id);
        from = match keys::after_prefix(&keys::collection(id)) {
            Bound::Excluded(next) => Bound::Included(next),
            Bound::Included(_) | Bound::Unbounded => break,
        };
    }
    Ok(found)
}

pub(crate) fn before(now_ms: u64, retention: Duration) -> u64 {
    now_ms.saturating_sub(u64::try_from(retention.as_millis()).unwrap_or(u64::MAX))
}

fn has_idle_session<V: View + ?Sized>(view: &V, before_ms: u64) -> Result<bool, StoreError> {
    for entry in view.scan(keys::prefixed(&[keys::SESSION]), false) {
        if decode_session(entry?.1)?.last_ms < before_ms {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<V: View + ?Sized> Apply<'_, V> {
    pub(crate) fn sweep(&mut self, sweep: &wire::Sweep) -> Result<(), StoreError> {
        if !sweep.keep_expired {
            self.sweep_documents(sweep.expire_max)?;
        }
        for &collection in &sweep.collections {
            // A later leader may not know yet that the collection was deleted.
            self.close_index(collection);
            if self.header.has(Feature::ConfirmedChanges) {
                self.close_deleted(
                    &[wire::IdRange { start: collection, end: collection.saturating_add(1) }],
                    0,
                );
            }
            self.sweep_collection(collection, sweep.expire_max)?;
        }
        self.sweep_keys(sweep)?;
        self.sweep_sessions(sweep.sessions_before_ms)
    }

    /// Removes as many expired documents as a sweep does. Returns whether none is left.
    pub(crate) fn sweep_expired(&mut self) -> Result<bool, StoreError> {
        let range = keys::numbered_until(keys::EXPIRY, self.header.time_ms);
        let sizes = self.overlay.scan(range.clone()).map(|entry| {
            let key = keys::parse_expiry(&entry?.0).map(|(_, key)| key).unwrap_or_default();
            Ok(self.overlay.get(&key)?.map_or(0, |record| record.len()))
        });
        let count = sweep_size(sizes, REPAIR_DOCUMENTS_MAX)?;
        self.sweep_documents(count.unwrap_or(0))?;
        Ok(self.overlay.first(range, 1, |_, _| Ok(()))?.is_empty())
    }

    fn sweep_documents(&mut self, expire_max: u32) -> Result<(), StoreError> {
        let limit = usize::try_from(expire_max).unwrap_or(usize::MAX);
        let range = keys::numbered_until(keys::EXPIRY, self.header.time_ms);
        for entry in self.overlay.first(range, limit, |entry, _| Ok(entry))? {
            let (expires_ms, key) = keys::parse_expiry(&entry)
                .ok_or_else(|| damaged("expiry index", &"an entry has no deadline"))?;
            if self.shard.transactions.conflicts(&key, true) || self.defer_expiry(expires_ms, &key) {
                continue;
            }
            let old = self.stored(&key)?;
            // Writes keep the index exact. Should an entry be stale anyway, it must not remove a live document.
            if let Some(old) = old.filter(|old| old.expires_ms == Some(expires_ms)) {
                let change = Change {
                    kind: wire::ChangeKind::Expired,
                    key: &key,
                    old: Some(&old),
                    new: None,
                    restored: None,
                };
                self.record_change(self.entry.slot, &change);
                self.entry.slot += 1;
                self.replace(key, Some(&old), None)?;
                self.batch.swept.documents += 1;
                self.batch.expired += 1;
            } else {
                self.overlay.remove(entry);
            }
        }
        Ok(())
    }

    /// Removes up to `limit` documents of a deleted collection. Their index rows are removed with the indexes.
    fn sweep_collection(&mut self, collection: u32, limit: u32) -> Result<(), StoreError> {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        // Discard the bodies, because together they may not fit in memory.
        let without_body = |key: Bytes, record: Bytes| {
            let old = Record::decode(&record)?;
            Ok((key, old.body.len(), Record { body: Bytes::new(), ..old }))
        };
        let range = keys::prefixed(&keys::collection(collection));
        for (key, body_bytes, old) in self.overlay.first(range, limit, without_body)? {
            self.remove(key, &old, body_bytes)?;
            self.batch.swept.documents += 1;
        }
        Ok(())
    }

    fn sweep_sessions(&mut self, before_ms: u64) -> Result<(), StoreError> {
        self.shard.sessions.write_back(&mut self.overlay);
        let mut dropped = 0;
        let decoded = |key, value| Ok((key, decode_session(value)?));
        for (key, record) in self.overlay.first(keys::prefixed(&[keys::SESSION]), usize::MAX, decoded)? {
            if record.last_ms >= before_ms {
                continue;
            }
            let id =
                keys::parse_session(&key).ok_or_else(|| damaged("session key", &"missing session id"))?;
            self.shard.sessions.drop_session(&mut self.overlay, id, record)?;
            dropped += 1;
            if dropped == SESSIONS_MAX {
                break;
            }
        }
        self.header.sessions = subtract(self.header.sessions, bytes_u64(dropped));
        self.batch.swept.sessions += bytes_u64(dropped);
        Ok(())
    }
}
