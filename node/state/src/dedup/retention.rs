//! Keeps a shard's idempotency records within their limit (I8).
//!
//! Without a minimum age the oldest records are evicted. With one, room is made in this order: stored documents down to
//! a small allowance, records past the minimum age, and the remaining documents. If that is not enough, the leader
//! refuses new keys of the callers that hold the most.
//!
//! Evicting recent keys instead would let one caller make another caller's retry apply twice.

use std::ops::Bound;
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_proto::cluster::format::Feature;
use borough_proto::data::idempotency::only_delete;
use borough_proto::{limits, wire};

use super::periods::is_period;
use super::{positions, usage};
use crate::maintenance::expire::{SWEPT_BYTES_MAX, before};
use crate::{Apply, Header, View, damaged, keys};

/// The most age entries, records of periods and documents that one sweep drops, each. All replicas must agree on it (I5).
const KEYS_MAX: usize = 10_000;
/// How many records a sweep reads at a time.
pub(super) const KEYS_READ: usize = 100;
/// The newest documents keep this fraction of the limit while there are old records to evict, because most retries
/// come within seconds.
const BODIES_PARTS: u64 = 16;
/// A sweep frees this much more than it must, so that the next write does not need another.
const SLACK_BYTES_MAX: u64 = 256 << 10;
/// Sweeps leave records a little past the minimum age even when they need the room.
const SWEEP_LAG: Duration = Duration::from_secs(10);

/// How many of a shard's idempotency records are kept, and for how long.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyLimits {
    pub bytes_max: u64,
    /// Older records are removed.
    pub retention: Duration,
    /// Younger records stay, even above `bytes_max`. Needs format 3.
    pub age_min: Option<Duration>,
}

impl KeyLimits {
    /// Evicts the oldest records above `bytes_max`.
    pub fn evicting(bytes_max: u64) -> Self {
        Self { bytes_max, retention: limits::IDEMPOTENCY_RETENTION, age_min: None }
    }

    /// Keeps every record for the guaranteed hour.
    pub fn protecting(bytes_max: u64) -> Self {
        Self { age_min: Some(limits::IDEMPOTENCY_RETENTION_MIN), ..Self::evicting(bytes_max) }
    }

    /// Fills in the part of `sweep` that concerns the records. Returns whether that would remove something.
    pub(crate) fn plan<V: View + ?Sized>(
        &self,
        view: &V,
        header: &Header,
        now_ms: u64,
        sweep: &mut wire::Sweep,
    ) -> Result<bool, StoreError> {
        let oldest_ms = oldest_ms(view)?.unwrap_or(u64::MAX);
        let mut can_shrink = true;
        (sweep.keys_before_ms, sweep.keys_bytes_max) = (before(now_ms, self.retention), self.bytes_max);
        let too_large = header.idempotency_bytes > self.bytes_max;
        if let Some(age_min) = self.age_min {
            // Rounded to whole seconds, so that each record that reaches the age does not cause a sweep of its own.
            let keep_from_ms = before(now_ms, age_min) / 1000 * 1000;
            (sweep.keys_keep_from_ms, sweep.bodies_bytes_min) =
                (Some(keep_from_ms), self.bytes_max / BODIES_PARTS);
            sweep.keys_bytes_max -= if too_large { SLACK_BYTES_MAX.min(self.bytes_max / 64) } else { 0 };
            can_shrink = header.idempotency_body_bytes > 0 || oldest_ms < keep_from_ms;
        }
        Ok((too_large && can_shrink) || oldest_ms < sweep.keys_before_ms)
    }

    /// The most bytes that a caller may hold, if sweeps cannot make room. It is the max-min fair share: all callers
    /// would fit if none held more.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn fair_share<V: View + ?Sized>(
        &self,
        view: &V,
        header: &Header,
        now_ms: u64,
    ) -> Result<Option<u64>, StoreError> {
        let Some(age_min) = self.age_min else { return Ok(None) };
        let evictable_before = before(now_ms.max(header.time_ms), age_min.saturating_add(SWEEP_LAG));
        if header.idempotency_bytes.saturating_sub(header.idempotency_body_bytes) <= self.bytes_max
            || oldest_ms(view)?.is_some_and(|oldest_ms| oldest_ms < evictable_before)
        {
            return Ok(None);
        }
        let counters = view.scan(keys::prefixed(&[keys::IDEMPOTENCY_CALLER]), false);
        let mut used =
            counters.map(|entry| Ok(usage(Some(entry?.1)))).collect::<Result<Vec<_>, StoreError>>()?;
        used.sort_unstable();
        let mut room = self.bytes_max;
        for (callers, bytes) in (1..=used.len() as u64).rev().zip(used) {
            if bytes > room / callers {
                return Ok(Some(room / callers));
            }
            room -= bytes;
        }
        Ok(None)
    }
}

/// Whether `unit` would add a key for a caller that holds more than `share`. Repeats and deletions never do.
///
/// # Errors
/// [`StoreError`] of the engine.
pub fn exceeds_share<V: View + ?Sized>(view: &V, unit: &wire::Unit, share: u64) -> Result<bool, StoreError> {
    let Some(key) = unit.idempotency.as_ref().filter(|key| !key.only_deletes) else { return Ok(false) };
    let mut records =
        positions(key).filter_map(|position| view.get(&keys::idempotency(&key.key, position)).transpose());
    Ok(!only_delete(unit.ops.iter())
        && usage(view.get(&keys::idempotency_caller(key.caller))?) > share
        && records.next().transpose()?.is_none())
}

fn oldest_ms<V: View + ?Sized>(view: &V) -> Result<Option<u64>, StoreError> {
    let oldest = view.scan(keys::prefixed(&[keys::IDEMPOTENCY_AGE]), false).next();
    oldest.map(|entry| stamp_of(&entry?.0)).transpose()
}

fn stamp_of(age: &[u8]) -> Result<u64, StoreError> {
    keys::parse_idempotency_age(age)
        .ok_or_else(|| damaged("idempotency age index", &"an entry has no timestamp"))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Drops old records and documents. Each step runs only if the one before it has done all that it could.
    pub(crate) fn sweep_keys(&mut self, sweep: &wire::Sweep) -> Result<(), StoreError> {
        let (before_ms, bytes_max) = (sweep.keys_before_ms, sweep.keys_bytes_max);
        let Some(keep_from_ms) = sweep.keys_keep_from_ms else {
            return self.drop_keys(before_ms, bytes_max, u64::MAX).map(drop);
        };
        let evict_before_ms =
            if self.drop_bodies(bytes_max, sweep.bodies_bytes_min)? { keep_from_ms } else { 0 };
        if self.drop_keys(before_ms, bytes_max, evict_before_ms)? && evict_before_ms == keep_from_ms {
            self.drop_bodies(bytes_max, 0)?;
        }
        Ok(())
    }

    /// Drops the records from before `before_ms`, and those from before `evict_before_ms` while there are more than
    /// `bytes_max`. Returns whether it finished.
    fn drop_keys(
        &mut self,
        before_ms: u64,
        bytes_max: u64,
        evict_before_ms: u64,
    ) -> Result<bool, StoreError> {
        // Most sweeps drop few records, so read a few at a time. Each read starts after the records already dropped.
        let (mut from, to) = keys::prefixed(&[keys::IDEMPOTENCY_AGE]);
        let mut budget = KEYS_MAX;
        for _ in 0..KEYS_MAX / KEYS_READ {
            let oldest = self.overlay.first((from, to.clone()), KEYS_READ, |age, key| Ok((age, key)))?;
            let Some((last, _)) = oldest.last() else { return Ok(true) };
            from = Bound::Excluded(last.clone());
            for (age, key) in oldest {
                let age_ms = stamp_of(&age)?;
                let is_due = |apply: &Self| {
                    age_ms < before_ms
                        || (apply.header.idempotency_bytes > bytes_max && age_ms < evict_before_ms)
                };
                let goes = |apply: &mut Self, stamp_ms| {
                    is_due(apply).then(|| apply.count_dropped(stamp_ms, age_ms < before_ms)).is_some()
                };
                if !is_due(self) {
                    return Ok(true);
                } else if !is_period(&age) {
                    self.count_dropped(age_ms, age_ms < before_ms);
                    self.remove_key(age, key)?;
                } else if !self.drop_period(age, key, &mut budget, goes)? {
                    return Ok(budget > 0);
                }
            }
        }
        Ok(false)
    }

    fn count_dropped(&mut self, stamp_ms: u64, is_old: bool) {
        if is_old {
            self.batch.swept.keys_aged += 1;
            return;
        }
        self.batch.swept.keys_evicted += 1;
        if self.header.has(Feature::ProtectedKeys) {
            self.header.keys_evicted_ms = self.header.keys_evicted_ms.max(stamp_ms);
        }
    }

    /// Drops the oldest documents while the records have more than `bytes_max` and the documents more than `bytes_min`.
    /// Returns whether it finished.
    fn drop_bodies(&mut self, bytes_max: u64, bytes_min: u64) -> Result<bool, StoreError> {
        let done = |header: &Header| {
            header.idempotency_bytes <= bytes_max || header.idempotency_body_bytes <= bytes_min
        };
        let (mut from, to) = keys::prefixed(&[keys::IDEMPOTENCY_BODY]);
        let stop_at = self.header.idempotency_body_bytes.saturating_sub(SWEPT_BYTES_MAX as u64);
        for _ in 0..KEYS_MAX / KEYS_READ {
            if done(&self.header) {
                break;
            }
            let oldest = self.overlay.first((from, to.clone()), KEYS_READ, |entry, _| Ok(entry))?;
            let Some(last) = oldest.last() else { return Ok(true) };
            from = Bound::Excluded(last.clone());
            for entry in oldest {
                if done(&self.header) || self.header.idempotency_body_bytes <= stop_at {
                    return Ok(done(&self.header));
                }
                let age = keys::with_prefix(keys::IDEMPOTENCY_AGE, &entry);
                let key = self.overlay.get(&age)?;
                let key =
                    key.ok_or_else(|| damaged("index of idempotency bodies", &"an entry has no record"))?;
                let mut record = self.remove_key(age, key.clone())?;
                record.drop_body();
                self.store_key(key, record)?;
                self.batch.bodies_dropped += 1;
            }
        }
        Ok(done(&self.header))
    }
}
