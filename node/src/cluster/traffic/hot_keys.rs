//! Counts a sample of the requests by key. Rarely used keys are evicted, so memory is bounded.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use borough_proto::health::diagnostics::HOT_KEYS_MAX;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::{self, DocumentKey};
use parking_lot::Mutex;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tokio::time::Instant;

/// One request in this many is counted.
const SAMPLE: u32 = 16;
/// Rates cover the current period and the one before.
const PERIOD_SECONDS: u64 = 10;
/// An id with fewer samples is not hot, even in a shard that is otherwise idle.
const DOMINANT_SAMPLES_MIN: u64 = 50;
const BYTES_MAX: u64 = 8 << 20;
const ENTRY_BYTES: usize = 160;

#[derive(Clone, Copy, Default)]
struct Count {
    reads: u32,
    writes: u32,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    shard: u32,
    period: u64,
    current: Count,
    previous: Count,
    /// Reads since the key was first counted.
    reads: u32,
}

impl Usage {
    fn at(self, period: u64) -> Self {
        match period.saturating_sub(self.period) {
            0 => self,
            1 => Self { period, current: Count::default(), previous: self.current, ..self },
            _ => Self { period, current: Count::default(), previous: Count::default(), ..self },
        }
    }

    fn recent(self) -> Count {
        Count {
            reads: self.current.reads + self.previous.reads,
            writes: self.current.writes + self.previous.writes,
        }
    }
}

#[derive(Clone)]
struct KeyBytes;

impl Weighter<DocumentKey, Usage> for KeyBytes {
    fn weight(&self, key: &DocumentKey, _: &Usage) -> u64 {
        (ENTRY_BYTES + key.id.len() + key.sort.as_ref().map_or(0, String::len)) as u64
    }
}

pub struct HotKeys {
    started: Instant,
    usage: Mutex<Cache<DocumentKey, Usage, KeyBytes>>,
}

impl Default for HotKeys {
    fn default() -> Self {
        let usage = Cache::with_weighter(BYTES_MAX, KeyBytes);
        Self { started: Instant::now(), usage: Mutex::new(usage) }
    }
}

impl HotKeys {
    /// Counts the keys of `request` if it falls into the sample.
    pub fn sample(&self, request: &wire::DataRequest, now: Instant) {
        if !rand::random::<u32>().is_multiple_of(SAMPLE) {
            return;
        }
        match &request.op {
            Some(Op::Read(read)) => {
                read.keys.iter().for_each(|key| self.count(request.shard, key, true, now))
            }
            Some(Op::Write(write)) => {
                let units = write.command.iter().flat_map(|command| &command.units);
                for op in units
                    .flat_map(|unit| &unit.ops)
                    .filter(|op| !matches!(op.action, Some(wire::op::Action::Check(_))) && !op.deletes_all())
                {
                    let key =
                        DocumentKey { collection: op.collection, id: op.id.clone(), sort: op.sort.clone() };
                    self.count(request.shard, &key, false, now);
                }
            }
            _ => {}
        }
    }

    fn count(&self, shard: u32, key: &DocumentKey, read: bool, now: Instant) {
        // Losing a sample is better than making a request wait for a report.
        let Some(mut all) = self.usage.try_lock() else { return };
        let counted = |usage: Usage| {
            let mut usage = usage.at(self.period(now));
            usage.current.reads += u32::from(read);
            usage.current.writes += u32::from(!read);
            Usage { shard, reads: usage.reads.saturating_add(u32::from(read)), ..usage }
        };
        if let Some(mut usage) = all.get_mut(key) {
            *usage = counted(*usage);
            return;
        }
        all.insert(key.clone(), counted(Usage::default()));
    }

    fn period(&self, now: Instant) -> u64 {
        (now - self.started).as_secs() / PERIOD_SECONDS
    }

    /// The `limit` keys with the highest score above zero. Ties go by key, to keep the simulation deterministic.
    fn top(&self, limit: usize, now: Instant, score: impl Fn(Usage) -> u32) -> Vec<(DocumentKey, Usage)> {
        let (all, period) = (self.usage.lock(), self.period(now));
        let current = all.iter().map(|(key, usage)| (key, usage.at(period)));
        let mut ranked: Vec<_> = current.filter(|(_, usage)| score(*usage) > 0).collect();
        ranked.sort_unstable_by_key(|&(key, usage)| (Reverse(score(usage)), key));
        ranked.into_iter().take(limit).map(|(key, usage)| (key.clone(), usage)).collect()
    }

    /// The keys with the most recent requests.
    pub fn hottest(&self, now: Instant) -> Vec<wire::KeyRate> {
        let since = self.period(now).saturating_sub(1) * PERIOD_SECONDS;
        let scale = f64::from(SAMPLE) / ((now - self.started).as_secs_f64() - since as f64).max(1.0);
        let rate = |(key, usage): (DocumentKey, Usage)| wire::KeyRate {
            key: Some(key),
            reads_per_second: f64::from(usage.recent().reads) * scale,
            writes_per_second: f64::from(usage.recent().writes) * scale,
        };
        let top = self.top(HOT_KEYS_MAX, now, |usage| usage.recent().reads + usage.recent().writes);
        top.into_iter().map(rate).collect()
    }

    /// The id that has had more than half of the recent requests of `shard`, if there were enough to tell.
    pub fn dominant_id(&self, shard: u32, now: Instant) -> Option<String> {
        let (all, period) = (self.usage.lock(), self.period(now));
        let mut by_id = BTreeMap::<&str, u64>::new();
        for (key, usage) in all.iter().filter(|(_, usage)| usage.shard == shard) {
            let Count { reads, writes } = usage.at(period).recent();
            *by_id.entry(&key.id).or_default() += u64::from(reads + writes);
        }
        let least = DOMINANT_SAMPLES_MIN.max(by_id.values().sum::<u64>() / 2);
        by_id.into_iter().find(|&(_, samples)| samples > least).map(|(id, _)| id.to_owned())
    }

    /// The most read keys of `shard`.
    pub fn most_read(&self, shard: u32, limit: usize) -> Vec<DocumentKey> {
        let top = self.top(limit, self.started, |usage| if usage.shard == shard { usage.reads } else { 0 });
        top.into_iter().map(|(key, _)| key).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_hot_key_survives_many_cold_ones_and_cools_down() {
        let keys = HotKeys::default();
        let key = |id: String| DocumentKey { collection: 1, id, sort: None };
        let (hot, at) = (key("hot".into()), |seconds| keys.started + Duration::from_secs(seconds));
        for n in 0..60_000 {
            keys.count(1, &key(n.to_string()), false, at(1));
            if n % 100 == 0 {
                keys.count(2, &hot, true, at(1));
            }
        }
        assert!(keys.usage.lock().len() < 60_000);
        let hottest = keys.hottest(at(16));
        assert_eq!(
            (hottest.len(), hottest[0].key.as_ref(), hottest[0].reads_per_second),
            (64, Some(&hot), 600.0)
        );
        assert_eq!(keys.hottest(at(20)), []);
        assert_eq!((keys.most_read(1, 10), keys.most_read(2, 10)), (vec![], vec![hot]));
    }
}
