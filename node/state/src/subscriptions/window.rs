//! Keeps the start of each queue in memory, so that a pull reads no entry that is leased or waits for a retry.
//!
//! A [`Window`] holds every entry of its queue up to some place, and apply tells it of each change. An id is **asleep**
//! while it can give a pull nothing. It wakes at a known time, or when one of its entries changes.
//!
//! None of this is stored. A pull gets the same events however much is loaded or asleep, so replicas with different
//! windows still agree (I5).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use borough_node_storage::store::{KeyRange, StoreError};

use super::{ENTRY, Entry, Queue, key};

const OTHER_WINDOWS_DEFAULT: usize = 15;
/// The fewest entries that a search reads at a time.
pub(super) const SEARCH_STEP: usize = 32;

/// Identifies an entry, and sorts in the order of the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    event: u64,
    hash: u64,
}

/// A [`Place`] that sorts by id first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct IdPlace {
    hash: u64,
    event: u64,
}

/// When the id with this hash wakes. The earliest sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Alarm {
    until_ms: u64,
    hash: u64,
}

/// The windows of a shard.
#[derive(Debug)]
pub(crate) struct Windows {
    by_subscription: BTreeMap<u64, Window>,
    /// Besides the one in use, it keeps entries for this many full windows (I8). An entry takes about 300 bytes.
    others_max: usize,
}

impl Default for Windows {
    fn default() -> Self {
        Self::new(OTHER_WINDOWS_DEFAULT)
    }
}

impl Windows {
    pub(crate) fn new(others_max: usize) -> Self {
        Self { by_subscription: BTreeMap::new(), others_max }
    }

    pub(super) fn of(&mut self, queue: &Queue) -> &mut Window {
        let mut room = queue.window().saturating_mul(self.others_max);
        for (_, other) in self.by_subscription.iter_mut().filter(|(id, _)| **id != queue.info.id) {
            match room.checked_sub(other.loaded()) {
                Some(left) => room = left,
                None => other.unload(),
            }
        }
        let window = self.by_subscription.entry(queue.info.id).or_default();
        // A new definition can change the retry delays, and a seek ends all leases.
        if window.revision != queue.info.revision || window.loaded() > queue.window() {
            *window = Window { revision: queue.info.revision, ..Window::default() };
        }
        window
    }

    pub(super) fn after_store(&mut self, queue: &Queue, entry: &Entry) {
        let Some(window) = self.by_subscription.get_mut(&queue.info.id) else { return };
        if Some(place_of(entry)) <= window.through {
            window.wake(entry.hash);
            window.insert(queue.since_seek(*entry));
            if window.loaded() > queue.window() {
                window.unload();
            }
        }
    }

    pub(super) fn after_removal(&mut self, queue: &Queue, entry: &Entry) {
        if let Some(window) = self.by_subscription.get_mut(&queue.info.id) {
            window.remove(place_of(entry));
        }
    }

    pub(crate) fn is_stalled(&self, subscription: u64) -> bool {
        self.by_subscription.get(&subscription).is_some_and(|window| window.stalled_through.is_some())
    }

    pub(super) fn forget(&mut self, subscription: u64) {
        self.by_subscription.remove(&subscription);
    }
}

/// Why an id is asleep.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sleep {
    /// When the first of its leases, or its retry delay, ends.
    pub until_ms: u64,
    pub leased: u64,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// Of the queue's definition.
    revision: u64,
    /// `entries` has all of the queue's entries up to this place.
    through: Option<Place>,
    entries: BTreeMap<Place, Entry>,
    /// The same entries, grouped by id.
    by_id: BTreeSet<IdPlace>,
    /// How many of them have been leased.
    delivered: u64,
    /// Those whose ids are not asleep.
    awake: BTreeSet<Place>,
    /// By hash.
    asleep: BTreeMap<u64, Sleep>,
    /// One for each id in `asleep`.
    alarms: BTreeSet<Alarm>,
    /// The sum over `asleep`.
    leased: u64,
    /// The entries up to this place have left a pull with nothing, and none of them has been removed since.
    stalled_through: Option<Place>,
}

fn place_of(entry: &Entry) -> Place {
    Place { event: entry.event, hash: entry.hash }
}

fn places_of_id(by_id: &BTreeSet<IdPlace>, hash: u64) -> impl Iterator<Item = Place> {
    let all = IdPlace { hash, event: 0 }..=IdPlace { hash, event: u64::MAX };
    by_id.range(all).map(|&IdPlace { hash, event }| Place { event, hash })
}

impl Window {
    pub fn loaded(&self) -> usize {
        self.entries.len()
    }

    pub fn oldest(&self) -> Option<Entry> {
        self.entries.values().next().copied()
    }

    /// The entries of the ids that are not asleep, in order.
    pub fn awake(&self) -> Vec<Entry> {
        self.awake.iter().filter_map(|place| self.entries.get(place)).copied().collect()
    }

    /// The entries of these ids, in order.
    pub fn entries_of(&self, hashes: &BTreeSet<u64>) -> Vec<Entry> {
        let places: BTreeSet<Place> =
            hashes.iter().flat_map(|&hash| places_of_id(&self.by_id, hash)).collect();
        places.iter().filter_map(|place| self.entries.get(place)).copied().collect()
    }

    /// All sleeps as one.
    pub fn sleep(&self) -> Option<Sleep> {
        self.alarms.first().map(|alarm| Sleep { until_ms: alarm.until_ms, leased: self.leased })
    }

    /// Reads on until it has `count` entries and all that have been leased, but never beyond those that can be leased.
    /// Returns whether there may be more of those. `read` returns the first entries of a range.
    pub fn load(
        &mut self,
        queue: &Queue,
        count: usize,
        read: impl Fn(KeyRange, usize) -> Result<Vec<Entry>, StoreError>,
    ) -> Result<bool, StoreError> {
        loop {
            let room = queue.window().saturating_sub(self.loaded());
            let leases = queue.delivered.saturating_sub(self.delivered) as usize;
            let for_leases = if leases == 0 { 0 } else { leases.max(SEARCH_STEP) };
            let limit = count.saturating_sub(self.loaded()).max(for_leases).min(room);
            if limit == 0 {
                return Ok(room > 0);
            }
            let mut range = queue.range();
            if let Some(Place { event, hash }) = self.through.filter(|through| through.event >= queue.first) {
                range.0 = Bound::Excluded(key(ENTRY, queue.info.id, event, hash));
            }
            let expected = self.loaded() + limit;
            for entry in read(range, limit)? {
                // Any other entry just waits behind the earlier ones of its id.
                if entry.until_ms != 0 || entry.cancelled {
                    self.wake(entry.hash);
                }
                self.insert(entry);
                self.through = Some(place_of(&entry));
            }
            if self.loaded() < expected {
                return Ok(false);
            }
        }
    }

    /// Notes that it is full, and gave a pull nothing.
    pub fn stall(&mut self) {
        self.stalled_through = self.through;
    }

    /// The id must be awake.
    pub fn put_to_sleep(&mut self, hash: u64, sleep: Sleep) {
        for place in places_of_id(&self.by_id, hash) {
            self.awake.remove(&place);
        }
        let earlier = self.asleep.insert(hash, sleep);
        debug_assert!(earlier.is_none(), "the id with the hash {hash} is asleep already: {earlier:?}");
        self.alarms.insert(Alarm { until_ms: sleep.until_ms, hash });
        self.leased += sleep.leased;
    }

    pub fn wake_until(&mut self, now_ms: u64) {
        while let Some(alarm) = self.alarms.first().copied().filter(|alarm| alarm.until_ms <= now_ms) {
            self.wake(alarm.hash);
        }
    }

    fn wake(&mut self, hash: u64) {
        if let Some(sleep) = self.asleep.remove(&hash) {
            self.alarms.remove(&Alarm { until_ms: sleep.until_ms, hash });
            self.leased -= sleep.leased;
            self.awake.extend(places_of_id(&self.by_id, hash));
        }
    }

    fn insert(&mut self, entry: Entry) {
        self.delivered += u64::from(entry.lease != 0);
        if let Some(old) = self.entries.insert(place_of(&entry), entry) {
            self.delivered -= u64::from(old.lease != 0);
        }
        self.by_id.insert(IdPlace { hash: entry.hash, event: entry.event });
        if !self.asleep.contains_key(&entry.hash) {
            self.awake.insert(place_of(&entry));
        }
    }

    fn remove(&mut self, place: Place) {
        self.stalled_through.take_if(|through| place <= *through);
        if let Some(old) = self.entries.remove(&place) {
            self.delivered -= u64::from(old.lease != 0);
            self.by_id.remove(&IdPlace { hash: old.hash, event: old.event });
            self.awake.remove(&place);
            self.wake(old.hash);
        }
    }

    fn unload(&mut self) {
        *self = Self { revision: self.revision, stalled_through: self.stalled_through, ..Self::default() };
    }
}
