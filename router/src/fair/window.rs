//! Keeps a heavy client's queue in the router, where a light client can pass it. Nodes serve in order of arrival.
//!
//! The window is on only while a light client sends requests beside a load. It then forwards a limited weight of
//! requests at a time, and parks the rest. While it is off, a request costs a few atomic operations and no lock.
//!
//! Suppose that an import has 2,000 writes in flight, and the cluster serves 5,000 a second. Another client's
//! request would wait 400 ms behind them. With 200 forwarded and 1,800 parked, that request waits 40 ms. The
//! import loses some throughput, because Raft's batches are smaller.
//!
//! The window covers only this router. A flood through another router or from a direct client still queues at
//! the nodes.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{Client, Holdings};
use queue::Queue;
pub use queue::Turn;

mod queue;
mod size;
#[cfg(test)]
mod tests;

/// Less weight in flight than this turns the window on for nobody.
pub const LOAD_MIN: usize = 64;
/// A request for many documents weighs this many times as much.
pub const MANY_FACTOR: usize = 8;
/// A client is light while it has at most this fraction of the average client's weight in flight.
const AVERAGE_PARTS: usize = 4;
/// How long the window stays on after a light client's request, so that its next one finds no queue. Scheduled jobs
/// and probes often come once a minute.
const LINGER: Duration = Duration::from_secs(150);
const SWEEP_EVERY: Duration = Duration::from_millis(10);

/// The window of one router.
pub struct InFlightWindow {
    is_enabled: bool,
    created: Instant,
    /// Counted from `created`.
    on_until_ms: AtomicU64,
    /// The weight that is forwarded or parked, also while the window is off: by client, and in all.
    holdings: Holdings,
    total: AtomicUsize,
    /// How many clients hold any.
    clients: AtomicUsize,
    last_number: AtomicU64,
    queue: Mutex<Queue>,
    has_parked: Notify,
}

impl InFlightWindow {
    /// A zero `delay_max` keeps it off.
    pub fn new(delay_max: Duration, parked_max: usize) -> Self {
        Self {
            is_enabled: !delay_max.is_zero(),
            created: Instant::now(),
            on_until_ms: 0.into(),
            holdings: Holdings::default(),
            total: 0.into(),
            clients: 0.into(),
            last_number: 0.into(),
            queue: Mutex::new(Queue::new(delay_max, parked_max)),
            has_parked: Notify::new(),
        }
    }

    /// A ticket for one request, which has not entered yet.
    pub fn ticket(&self, client: Client) -> Ticket<'_> {
        Ticket { window: self, client, weight: 0.into(), number: 0.into() }
    }

    pub fn parked(&self) -> usize {
        self.queue.lock().parked()
    }

    /// The weight that it forwards at a time, while it is on.
    pub fn size(&self) -> Option<usize> {
        self.is_on().then(|| self.queue.lock().size())
    }

    /// Keeps parked requests moving while no forwarded one ends. Never returns.
    pub async fn run(&self) {
        loop {
            self.has_parked.notified().await;
            let mut is_needed = true;
            while is_needed {
                is_needed = self.sweep();
                tokio::time::sleep(SWEEP_EVERY).await;
            }
        }
    }

    /// Returns whether requests are still parked.
    fn sweep(&self) -> bool {
        let mut queue = self.queue.lock();
        if self.is_on() {
            queue.discount_stuck(Instant::now());
        } else {
            queue.forward_all(Instant::now());
        }
        queue.parked() > 0
    }

    fn is_on(&self) -> bool {
        let until_ms = self.on_until_ms.load(Relaxed);
        until_ms > 0 && self.created.elapsed() < Duration::from_millis(until_ms)
    }
}

/// One request's part in the window. Dropping it leaves, whether the request is parked or forwarded.
pub struct Ticket<'a> {
    window: &'a InFlightWindow,
    client: Client,
    /// 0 while it is outside.
    weight: AtomicUsize,
    /// Its position in line, which it keeps if it enters again. 0 until it meets a window that is on.
    number: AtomicU64,
}

impl Ticket<'_> {
    /// Returns what to wait for, unless the request may be forwarded at once. One without weight stays outside.
    pub fn enter(&self, weight: usize) -> Option<Turn> {
        let window = self.window;
        if !window.is_enabled || weight == 0 {
            return None;
        }
        self.weight.store(weight, Relaxed);
        let own = window.holdings.add(self.client, weight);
        let total = window.total.fetch_add(weight, Relaxed);
        let clients =
            if own == 0 { window.clients.fetch_add(1, Relaxed) + 1 } else { window.clients.load(Relaxed) };
        let is_light = clients > 1 && own.saturating_mul(clients * AVERAGE_PARTS) <= total;
        if is_light && total >= LOAD_MIN {
            window.on_until_ms.store((window.created.elapsed() + LINGER).as_millis() as u64, Relaxed);
        } else if !window.is_on() {
            return None;
        }
        if self.number.load(Relaxed) == 0 {
            self.number.store(window.last_number.fetch_add(1, Relaxed) + 1, Relaxed);
        }
        let number = self.number.load(Relaxed);
        let turn = window.queue.lock().add(number, self.client, weight, is_light, Instant::now())?;
        window.has_parked.notify_one();
        Some(turn)
    }

    /// Stops waiting for its turn. The request still counts as its client's load.
    pub fn stop_waiting(&self) {
        self.remove(false);
    }

    /// Frees its place, and returns the weight that it had. Only the latency of a served request sizes the window.
    pub fn leave(&self, is_served: bool) -> usize {
        let (window, weight) = (self.window, self.weight.swap(0, Relaxed));
        if weight > 0 {
            window.total.fetch_sub(weight, Relaxed);
            if window.holdings.subtract(self.client, weight) == weight {
                window.clients.fetch_sub(1, Relaxed);
            }
            self.remove(is_served);
        }
        weight
    }

    fn remove(&self, is_served: bool) {
        let number = self.number.load(Relaxed);
        if number > 0 {
            self.window.queue.lock().remove(number, is_served, Instant::now());
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.leave(false);
    }
}
