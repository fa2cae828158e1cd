//! Bounds the memory that a port's connections hold before they have shown credentials (I8).
//!
//! Each such connection has a [`Seat`] in its port's [`Lobby`], and is charged for the buffers that its traffic can
//! fill. Usually it soon shows credentials and is **admitted**, which frees its seat. When the lobby is full, the
//! connection that has held the most memory for the longest without progress is **evicted**, which closes it.
//!
//! A new connection evicts only one whose grace period is over, and otherwise waits. A burst of callers with
//! credentials therefore queues in the kernel's backlog. Nothing prolongs a grace period, so the backlog always moves.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hyper::Response;
use hyper::body::Body;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::LogThrottle;

mod metered;

pub use metered::Metered;

/// The least that a connection is charged. It covers an ordinary TLS handshake.
const SEAT_BYTES: usize = 12 << 10;
/// The task and the TLS session of a connection.
const FIXED_BYTES: usize = 8 << 10;
/// What a connection must [hold](Seat::hold) once hyper serves it: its state and its empty buffers.
pub const HTTP_BYTES: usize = 20 << 10;
/// Besides what it must [hold](Seat::hold), an ordinary connection is charged no more before it shows credentials.
const ORDINARY_BYTES: usize = 32 << 10;
/// hyper and TLS hold no more input than this. The memory budget covers the bodies of requests.
const INPUT_BYTES_MAX: usize = 512 << 10;
/// The records that TLS holds for a peer that does not read, and what [`limit_unsent`] leaves in the kernel.
const STALLED_BYTES: usize = 144 << 10;
/// A lobby with fewer connections grants the grace period of this many.
const GRACE_TURNS_MIN: u32 = 500;
/// Counts as part of every wait, so that size decides among connections that have just made progress.
const WAIT_MIN: Duration = Duration::from_millis(100);
/// New connections wait while this many closed ones have not let go of their sockets.
const LEAVING_MAX: usize = 32;

/// The size of a [`Lobby`].
#[derive(Debug, Clone, Copy)]
pub struct Bound {
    pub bytes: usize,
    pub connections: usize,
    /// A full lobby takes at least one new connection in this time, on average. The grace period is this for each
    /// connection in it.
    pub turn: Duration,
}

/// The bytes of [`Bound::SMALL`], and the least that a router allows.
pub const LOBBY_BYTES_MIN: usize = 32 << 20;
/// The connections of [`Bound::SMALL`]. A node needs its open files for its data.
const SMALL_CONNECTIONS_MAX: usize = 512;

impl Bound {
    /// For a port with few callers. Their timeouts are short, so a full backlog passes within a second.
    pub const SMALL: Self =
        Self { bytes: LOBBY_BYTES_MIN, connections: SMALL_CONNECTIONS_MAX, turn: Duration::from_micros(200) };
}

/// The connections of one port that have shown no credentials. One task lets them in.
#[derive(Clone)]
pub struct Lobby(Arc<Shared>);

struct Shared {
    port: &'static str,
    bound: Bound,
    state: Mutex<State>,
    /// A connection has left.
    left: Notify,
}

#[derive(Default)]
struct State {
    next_id: u64,
    /// In the order of their arrival.
    guests: BTreeMap<u64, Guest>,
    bytes: usize,
    /// The charges of evicted connections, until their tasks have ended.
    leaving: BTreeMap<u64, usize>,
    log: LogThrottle,
}

/// The lobby's record of one connection.
struct Guest {
    arrived: Instant,
    /// When the peer last took something, or a response became ready.
    progressed: Instant,
    usage: Usage,
    eviction: CancellationToken,
}

/// What a connection holds, in bytes. Buffers do not shrink, so their peaks count.
#[derive(Default)]
struct Usage {
    /// The bytes received since the last response.
    input: usize,
    input_peak: usize,
    /// The status lines and headers of the responses since the last flush.
    heads: usize,
    heads_peak: usize,
    bodies: usize,
    is_stalled: bool,
    streams_peak: usize,
    other: usize,
}

impl Usage {
    fn charge(&self) -> usize {
        // A buffer grows by doubling.
        let buffers = 2 * (self.input_peak.min(INPUT_BYTES_MAX) + self.heads_peak);
        let stalled = if self.is_stalled { STALLED_BYTES } else { 0 };
        (FIXED_BYTES + buffers + self.bodies + stalled + self.streams_peak + self.other).max(SEAT_BYTES)
    }
}

impl State {
    /// Of the connections that arrived at least `age_min` ago, the one to close first.
    fn costliest(&self, age_min: Duration) -> Option<u64> {
        let now = Instant::now();
        let old = self.guests.iter().take_while(|(_, guest)| now - guest.arrived >= age_min);
        let cost =
            |guest: &Guest| (now - guest.progressed + WAIT_MIN).as_micros() * guest.usage.charge() as u128;
        old.min_by_key(|(_, guest)| std::cmp::Reverse(cost(guest))).map(|(&id, _)| id)
    }

    fn remove(&mut self, id: u64) -> Option<Guest> {
        let guest = self.guests.remove(&id)?;
        self.bytes -= guest.usage.charge();
        Some(guest)
    }
}

impl Shared {
    fn evict(&self, state: &mut State, id: u64) {
        let Some(guest) = state.remove(id) else { return };
        state.leaving.insert(id, guest.usage.charge());
        guest.eviction.cancel();
        if let Some(connections) = state.log.record() {
            warn!(port = self.port, connections, "closed connections without credentials to make room");
        }
    }

    /// Evicts a connection whose grace period is over, or else returns how long that may take.
    fn evict_old(&self, state: &mut State) -> Result<(), Duration> {
        let turns = u32::try_from(state.guests.len()).unwrap_or(u32::MAX);
        let grace = self.bound.turn * turns.max(GRACE_TURNS_MIN);
        let Some(id) = state.costliest(grace) else {
            let oldest = state.guests.values().next();
            return Err(grace.saturating_sub(oldest.map_or(grace, |guest| guest.arrived.elapsed())));
        };
        self.evict(state, id);
        Ok(())
    }

    /// Changes what connection `id` holds, and evicts connections until the bound holds again.
    fn update(&self, id: u64, change: impl FnOnce(&mut Guest)) {
        let state = &mut *self.state.lock();
        let Some(guest) = state.guests.get_mut(&id) else { return };
        let before = guest.usage.charge();
        change(guest);
        state.bytes = state.bytes - before + guest.usage.charge();
        let is_large = guest.usage.charge() - guest.usage.other > ORDINARY_BYTES;
        while state.bytes > self.bound.bytes {
            // Other connections free their memory only when their tasks run, but this one is running. An ordinary one
            // adds little meanwhile, and may be about to show credentials.
            let is_behind = state.leaving.values().sum::<usize>() > self.bound.bytes / 4;
            let own = (is_behind && is_large && state.guests.contains_key(&id)).then_some(id);
            let Some(victim) = own.or_else(|| state.costliest(Duration::ZERO)) else { break };
            self.evict(state, victim);
        }
    }
}

impl Lobby {
    /// `port` names it in the log.
    pub fn new(port: &'static str, bound: Bound) -> Self {
        Self(Arc::new(Shared { port, bound, state: Mutex::default(), left: Notify::new() }))
    }

    /// A seat for a new connection, once there is room.
    pub async fn enter(&self) -> Seat {
        let Shared { bound, state, left, .. } = &*self.0;
        // An eighth stays free, so that the connections of a burst can send their requests without evicting each other.
        let bytes_max = bound.bytes - bound.bytes / 8;
        loop {
            let wait = {
                let state = &mut *state.lock();
                if state.leaving.len() >= LEAVING_MAX {
                    Duration::MAX
                } else if state.guests.len() < bound.connections && state.bytes + SEAT_BYTES <= bytes_max {
                    return self.seat(state);
                } else if let Err(wait) = self.0.evict_old(state) {
                    wait
                } else {
                    continue;
                }
            };
            let _due = tokio::time::timeout(wait, left.notified()).await;
        }
    }

    fn seat(&self, state: &mut State) -> Seat {
        let (id, now, eviction) = (state.next_id, Instant::now(), CancellationToken::new());
        let guest =
            Guest { arrived: now, progressed: now, usage: Usage::default(), eviction: eviction.clone() };
        state.next_id += 1;
        state.bytes += guest.usage.charge();
        state.guests.insert(id, guest);
        Seat(Arc::new(Occupied {
            lobby: Arc::clone(&self.0),
            id,
            eviction,
            is_admitted: AtomicBool::new(false),
        }))
    }

    /// Closes a connection, for a port that has too many. Returns whether it did. It waits for the end of a grace period
    /// only while the lobby has `crowd_min` connections, because waiting for a few would hold up the backlog.
    pub async fn make_way(&self, crowd_min: usize) -> bool {
        loop {
            let wait = {
                let state = &mut *self.0.state.lock();
                match self.0.evict_old(state) {
                    Ok(()) => return true,
                    Err(_) if state.guests.len() < crowd_min.max(1) => return false,
                    Err(wait) => wait,
                }
            };
            let _due = tokio::time::timeout(wait, self.0.left.notified()).await;
        }
    }
}

/// Turns a limit on the kernel's queue of unsent bytes on or off. Without it, a peer that stops reading leaves megabytes
/// there, which count towards a container's memory.
pub fn limit_unsent(tcp: &TcpStream, is_limited: bool) {
    // Zero stands for the system's default. It fails only on a dead connection.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(if is_limited { 16 << 10 } else { 0 });
    #[cfg(not(target_os = "linux"))]
    let _ = (tcp, is_limited);
}

pub(super) fn body_bytes(response: &Response<impl Body>) -> usize {
    u32::try_from(response.body().size_hint().lower()).unwrap_or(u32::MAX) as usize
}

/// In the extensions of a response whose body is shared with others, and so is not charged.
#[derive(Clone, Copy)]
pub struct SharedBody;

/// A connection's part of a [`Lobby`], until it is admitted or the last clone is dropped.
#[derive(Clone)]
pub struct Seat(Arc<Occupied>);

struct Occupied {
    lobby: Arc<Shared>,
    id: u64,
    eviction: CancellationToken,
    is_admitted: AtomicBool,
}

impl Seat {
    /// The peer has shown credentials, or needs none. Its connection is no longer charged or evicted.
    pub fn admit(&self) {
        let Occupied { lobby, id, is_admitted, .. } = &*self.0;
        if !self.is_admitted() && lobby.state.lock().remove(*id).is_some() {
            is_admitted.store(true, Ordering::Relaxed);
            lobby.left.notify_one();
        }
    }

    pub fn is_admitted(&self) -> bool {
        self.0.is_admitted.load(Ordering::Relaxed)
    }

    /// Runs `serving`, unless the connection is evicted first.
    pub async fn unless_evicted<F: Future>(&self, serving: F) -> Option<F::Output> {
        self.0.eviction.run_until_cancelled(serving).await
    }

    /// Charges `bytes` for the rest of the connection's life, when the server begins to serve it. The wait until then was
    /// not the peer's fault.
    pub fn hold(&self, bytes: usize) {
        self.update(|guest| {
            guest.usage.other += bytes;
            guest.progressed = Instant::now();
        });
    }

    /// Raises the charge for the connection's HTTP/2 streams to `bytes`.
    pub(super) fn hold_for_streams(&self, bytes: usize) {
        let bytes = self.fitting(bytes);
        self.update(|guest| guest.usage.streams_peak = guest.usage.streams_peak.max(bytes));
    }

    /// Caps a charge at half of the lobby, so that even the largest response can be sent.
    fn fitting(&self, bytes: usize) -> usize {
        bytes.min(self.0.lobby.bound.bytes / 2)
    }

    /// Charges `response` until it is flushed, but not a body that `is_reserved` elsewhere.
    pub fn respond(&self, response: &Response<impl Body>, is_reserved: bool) {
        self.update(|guest| {
            let usage = &mut guest.usage;
            let fields = response.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
            // The rest is the status line, the date and the punctuation.
            usage.heads += fields.sum::<usize>() + 256;
            usage.heads_peak = usage.heads_peak.max(usage.heads);
            if !is_reserved && response.extensions().get::<SharedBody>().is_none() {
                usage.bodies += self.fitting(body_bytes(response));
            }
            usage.input = 0;
            guest.progressed = Instant::now();
        });
    }

    fn update(&self, change: impl FnOnce(&mut Guest)) {
        if !self.is_admitted() {
            self.0.lobby.update(self.0.id, change);
        }
    }
}

impl Drop for Occupied {
    fn drop(&mut self) {
        if !*self.is_admitted.get_mut() {
            let mut state = self.lobby.state.lock();
            state.remove(self.id);
            state.leaving.remove(&self.id);
            self.lobby.left.notify_one();
        }
    }
}

#[cfg(test)]
mod tests;
