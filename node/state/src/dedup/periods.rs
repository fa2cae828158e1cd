//! Keys that start with the time, as the clients make them. Their records already lie in the order of their age.
//!
//! From format 8 on, the records of one **period**, about four seconds of key time, share one entry of the age index. It
//! holds the key at which a sweep continues. A sender's clock is not trusted: a record joins its period only if its stamp
//! is near it, and the entry is as young as the latest stamp that could be. Other records have entries of their own.

use std::ops::Bound;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::data::idempotency::RANDOM_PREFIX;
use bytes::Bytes;

use super::KeyRecord;
use super::retention::KEYS_READ;
use crate::{Apply, View, damaged, keys};

// All replicas must agree on these (I5).
/// A key's time has twelve hexadecimal digits, of which the first nine name its period.
const PERIOD_MS: u64 = 1 << 12;
/// How far a stamp may lie outside the period.
const SKEW_MS: u64 = 15_000;
/// Where the time starts in a record's key.
const TIME_AT: usize = 1 + RANDOM_PREFIX.len();
/// The length of a period's key in the age index. Those of single records are longer.
const ENTRY_BYTES: usize = 1 + 8 + 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Period {
    start_ms: u64,
    /// Whether its keys have a hyphen after eight digits, as a UUID does.
    has_hyphen: bool,
}

impl Period {
    /// The period that the record key `key` names, or starts with.
    pub fn of(key: &[u8]) -> Option<Self> {
        let (high, rest) = key.get(1..)?.strip_prefix(RANDOM_PREFIX.as_bytes())?.split_first_chunk::<8>()?;
        let has_hyphen = rest.first() == Some(&b'-');
        let mut digits = high.iter().chain([rest.get(usize::from(has_hyphen))?]);
        let number = digits.try_fold(0, |number, &digit| {
            let value = char::from(digit).to_digit(16).filter(|_| !digit.is_ascii_uppercase())?;
            Some(number << 4 | u64::from(value))
        })?;
        Some(Self { start_ms: number * PERIOD_MS, has_hyphen })
    }

    pub fn is_near(self, time_ms: u64) -> bool {
        (self.start_ms.saturating_sub(SKEW_MS)..=self.last_stamp_ms()).contains(&time_ms)
            || defect::has(Defect::ExpireByKeyTime)
    }

    fn last_stamp_ms(self) -> u64 {
        self.start_ms + PERIOD_MS + SKEW_MS
    }

    /// The start that `key`, which is of this period, shares with the others.
    pub fn prefix(self, key: &Bytes) -> Bytes {
        key.slice(..TIME_AT + 9 + usize::from(self.has_hyphen))
    }

    /// Its key in the age index.
    pub fn entry(self) -> Bytes {
        [&[keys::IDEMPOTENCY_AGE][..], &self.last_stamp_ms().to_be_bytes(), &[self.has_hyphen.into()]]
            .concat()
            .into()
    }
}

/// Whether a key of the age index belongs to a period.
pub(crate) fn is_period(age: &[u8]) -> bool {
    age.len() == ENTRY_BYTES
}

/// The keys of all records that may be in a period and have a stamp after `time_ms`, among others.
pub(crate) fn stamped_after(time_ms: u64) -> KeyRange {
    let prefix = [&[keys::IDEMPOTENCY], RANDOM_PREFIX.as_bytes()].concat();
    let digits = format!("{:08x}", time_ms.saturating_sub(PERIOD_MS + SKEW_MS) >> 16);
    (Bound::Included([&prefix, digits.as_bytes()].concat().into()), keys::after_prefix(&prefix))
}

impl<V: View + ?Sized> Apply<'_, V> {
    /// Drops the records of the period with this `entry`, from the key `cursor` on, for as long as `goes` accepts their
    /// stamps and `budget` lasts. Returns whether none is left.
    pub(super) fn drop_period(
        &mut self,
        entry: Bytes,
        cursor: Bytes,
        budget: &mut usize,
        goes: impl Fn(&mut Self, u64) -> bool,
    ) -> Result<bool, StoreError> {
        let period =
            Period::of(&cursor).ok_or_else(|| damaged("idempotency age index", &"a period has no time"))?;
        let (to, mut from) = (keys::after_prefix(&period.prefix(&cursor)), Bound::Included(cursor));
        loop {
            let read = |key, value: Bytes| {
                let (cost, record) = (1 + value.len() / 1024, KeyRecord::read(value)?);
                Ok((key, cost, record.in_period.then_some(record.stamp_ms)))
            };
            let records = self.overlay.first((from, to.clone()), KEYS_READ, read)?;
            let Some((last, ..)) = records.last() else {
                self.overlay.remove(entry);
                return Ok(true);
            };
            from = Bound::Excluded(last.clone());
            for (key, cost, stamp_ms) in records {
                if *budget == 0 || stamp_ms.is_some_and(|stamp_ms| !goes(self, stamp_ms)) {
                    self.overlay.put(entry, key);
                    return Ok(false);
                }
                *budget = budget.saturating_sub(cost);
                if stamp_ms.is_some() {
                    self.remove_key(entry.clone(), key)?;
                }
            }
        }
    }

    /// Gives a record of a period the shard's time, if its stamp is later.
    pub(crate) fn restamp_in_period(&mut self, key: Bytes, value: Bytes) -> Result<usize, StoreError> {
        let record = KeyRecord::read(value)?;
        let is_future = record.in_period && record.stamp_ms > self.header.time_ms;
        if is_future { self.restamp_key(record.age(), key) } else { Ok(0) }
    }
}
