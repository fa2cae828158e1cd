//! Divides the router's limits among clients: what each one holds, how much it sends, the slots for watches, and
//! the [`window`] in front of the nodes.
//!
//! A client that is alone may use all of a limit. Counts are kept in fixed tables (I8). Two clients that hash to the
//! same row are counted together, until the next start draws another hash.
//!
//! Each router compares only its own clients. Connections, the limits of nodes and the calls of direct
//! clients are not divided, but served in order of arrival.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[cfg(test)]
pub mod tests;
pub mod window;

const ROW_BITS: u32 = 12;
/// A client is light while it holds at most this fraction of a limit.
const LIGHT_PARTS: usize = 16;
/// Light clients together may pass a limit by this fraction of it.
const HEADROOM_PARTS: usize = 8;
/// Clients are compared by what they sent in the last period.
const PERIOD: Duration = Duration::from_millis(250);
/// A client's count falls by at most this fraction per period. One that waits for its queued requests sends nothing, but
/// is not light.
const DECAY_PARTS: u32 = 4;
/// A node's counts are dropped after this long without a request, so that removed nodes are forgotten.
const NODE_IDLE: Duration = Duration::from_secs(60);
/// A client that sends at most this fraction of an equal share is never shed.
const SPARED_PARTS: f64 = 8.0;
/// This many requests in flight are light load, however low `limits.queue-length-min` is.
pub const LIGHT_LOAD_MIN: usize = 8;

/// A token, or an address without one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Client(pub u64);

impl Client {
    fn row(self) -> usize {
        static MULTIPLIER: LazyLock<u64> = LazyLock::new(|| rand::random::<u64>() | 1);
        (self.0.wrapping_mul(*MULTIPLIER) >> (u64::BITS - ROW_BITS)) as usize
    }
}

fn table<T: Default>() -> Box<[T]> {
    std::iter::repeat_with(T::default).take(1 << ROW_BITS).collect()
}

/// A router with so few requests is not the cause of a node's queue.
pub fn is_light_load(in_flight: usize, queue_length_min: usize) -> bool {
    in_flight <= (queue_length_min / 8).max(LIGHT_LOAD_MIN)
}

/// Whether a limit of `max` allows `total`, for a client that has `own` of it.
pub fn allows(max: usize, total: usize, own: impl FnOnce() -> usize) -> bool {
    total <= max || (total - max <= max / HEADROOM_PARTS && own() <= max / LIGHT_PARTS)
}

/// How much of one limit each client holds.
#[derive(Debug)]
pub struct Holdings(Box<[AtomicUsize]>);

impl Default for Holdings {
    fn default() -> Self {
        Self(table())
    }
}

impl Holdings {
    pub fn of(&self, client: Client) -> usize {
        self.0.get(client.row()).map_or(0, |held| held.load(Relaxed))
    }

    /// Returns what the client held before.
    pub fn add(&self, client: Client, amount: usize) -> usize {
        self.0.get(client.row()).map_or(0, |held| held.fetch_add(amount, Relaxed))
    }

    /// Returns what the client held before.
    pub fn subtract(&self, client: Client, amount: usize) -> usize {
        self.0.get(client.row()).map_or(0, |held| held.fetch_sub(amount, Relaxed))
    }

    /// Counts one until the guard is dropped.
    pub fn hold(&self, client: Client) -> Held<'_> {
        self.add(client, 1);
        Held(self, client)
    }
}

/// See [`Holdings::hold`].
pub struct Held<'a>(&'a Holdings, Client);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.subtract(self.1, 1);
    }
}

/// The load that each client offers, including what is refused.
pub struct Offered {
    current: Box<[AtomicU32]>,
    last: ArcSwap<Period>,
    closing: Mutex<()>,
}

struct Period {
    ended: Instant,
    counts: Box<[u32]>,
    /// For each percentage to shed, the most that a client may keep. Empty if nothing was sent.
    caps: Vec<f64>,
    spared: f64,
    total: f64,
}

impl Period {
    /// Max-min fairness: clients below a cap keep all, and the others are cut to it.
    fn new(counts: Box<[u32]>, ended: Instant) -> Self {
        let mut sorted: Vec<f64> =
            counts.iter().filter(|&&count| count > 0).map(|&count| count.into()).collect();
        sorted.sort_by(f64::total_cmp);
        let total: f64 = sorted.iter().sum();
        let cap = |percent: u32| {
            let mut left = total * f64::from(100 - percent) / 100.0;
            for (clients, &count) in (1..=sorted.len()).rev().zip(&sorted) {
                if count * clients as f64 >= left {
                    return Some(left / clients as f64);
                }
                left -= count;
            }
            sorted.last().copied()
        };
        let spared = total / sorted.len().max(1) as f64 / SPARED_PARTS;
        Self { ended, counts, caps: (0..=100).map_while(cap).collect(), spared, total }
    }
}

impl Offered {
    pub fn new(now: Instant) -> Self {
        Self {
            current: table(),
            last: ArcSwap::from_pointee(Period::new(table(), now)),
            closing: Mutex::new(()),
        }
    }

    /// Counts a request that weighs `weight`.
    pub fn record(&self, client: Client, weight: u32, now: Instant) {
        let is_due = || now.saturating_duration_since(self.last.load().ended) >= PERIOD;
        if is_due()
            && let Some(_closing) = self.closing.try_lock()
            && is_due()
        {
            let last = self.last.load_full();
            let close = |(count, &before): (&AtomicU32, &u32)| {
                count.swap(0, Relaxed).max(before - before.div_ceil(DECAY_PARTS))
            };
            let counts = self.current.iter().zip(last.counts.iter()).map(close).collect();
            self.last.store(Arc::new(Period::new(counts, now)));
        }
        if let Some(count) = self.current.get(client.row()) {
            count.fetch_add(weight, Relaxed);
        }
    }

    /// The percentage of this client's requests to refuse, so that `percent` of the whole load is shed.
    pub fn shed_percent(&self, client: Client, percent: u32) -> u32 {
        let (last, row) = (self.last.load(), client.row());
        let Some(cap) = last.caps.get(percent as usize).filter(|_| percent > 0) else { return percent };
        // A client that was alone is not compared with its own past, which may have been quiet.
        if last.counts.get(row).is_some_and(|&count| f64::from(count) >= last.total) {
            return percent;
        }
        let current = self.current.get(row).map(|count| count.load(Relaxed));
        let own = f64::from(last.counts.get(row).copied().max(current).unwrap_or(0));
        if own <= last.spared { 0 } else { (100.0 * (1.0 - cap / own)).round() as u32 }
    }
}

/// The load that each client offers to each node.
#[derive(Default)]
pub struct OfferedToNodes(ArcSwap<HashMap<NodeId, Arc<Offered>>>);

impl OfferedToNodes {
    /// See [`Offered::record`].
    pub fn record(&self, node: NodeId, client: Client, weight: u32, now: Instant) {
        if !self.0.load().contains_key(&node) {
            self.0.rcu(|nodes| {
                let mut nodes = HashMap::clone(nodes);
                nodes.retain(|_, offered| {
                    now.saturating_duration_since(offered.last.load().ended) < NODE_IDLE
                });
                nodes.entry(node).or_insert_with(|| Arc::new(Offered::new(now)));
                nodes
            });
        }
        if let Some(offered) = self.0.load().get(&node) {
            offered.record(client, weight, now);
        }
    }

    /// See [`Offered::shed_percent`].
    pub fn shed_percent(&self, node: NodeId, client: Client, percent: u32) -> u32 {
        self.0.load().get(&node).map_or(percent, |offered| offered.shed_percent(client, percent))
    }
}

/// A number of slots. When all are taken, a client gets one from whoever has at least two more.
pub struct Slots {
    max: usize,
    holders: Mutex<Holders>,
}

#[derive(Default)]
struct Holders {
    taken: usize,
    last_number: u64,
    /// Only the clients that have a slot.
    slots: HashMap<Client, BTreeMap<u64, CancellationToken>>,
    by_count: BTreeSet<(usize, Client)>,
}

impl Holders {
    fn edit<T>(
        &mut self,
        client: Client,
        edit: impl FnOnce(&mut BTreeMap<u64, CancellationToken>) -> T,
    ) -> T {
        let mut own = self.slots.remove(&client).unwrap_or_default();
        self.by_count.remove(&(own.len(), client));
        self.taken -= own.len();
        let result = edit(&mut own);
        self.taken += own.len();
        if !own.is_empty() {
            self.by_count.insert((own.len(), client));
            self.slots.insert(client, own);
        }
        result
    }
}

impl Slots {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, holders: Mutex::default() })
    }

    pub fn max(&self) -> usize {
        self.max
    }

    pub fn taken(&self) -> usize {
        self.holders.lock().taken
    }

    /// A slot that ends with `stop` at the latest, and whether another client had to give it up.
    pub fn take(self: &Arc<Self>, client: Client, stop: &CancellationToken) -> Option<(Slot, bool)> {
        let mut holders = self.holders.lock();
        let is_full = holders.taken >= self.max;
        if is_full {
            let own = holders.slots.get(&client).map_or(0, BTreeMap::len);
            let &(_, heaviest) = holders.by_count.last().filter(|(most, _)| *most >= own + 2)?;
            holders.edit(heaviest, BTreeMap::pop_last)?.1.cancel();
        }
        holders.last_number += 1;
        let (number, ended) = (holders.last_number, stop.child_token());
        holders.edit(client, |own| own.insert(number, ended.clone()));
        Some((Slot { slots: Arc::clone(self), client, number, ended }, is_full))
    }
}

/// Held until it is dropped.
pub struct Slot {
    slots: Arc<Slots>,
    pub client: Client,
    number: u64,
    /// Cancelled when the holder must leave.
    pub ended: CancellationToken,
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.holders.lock().edit(self.client, |own| own.remove(&self.number));
    }
}
