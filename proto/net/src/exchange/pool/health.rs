//! What a caller learns about one node from its calls: overload, silence, latency and faults.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::time::Duration;

use borough_proto::cluster::id::NodeId;
use borough_proto::wire::{self, FaultCode, data_reply};
use metrics::{Counter, Histogram, counter, histogram};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Caller;
use crate::exchange::DataProtocol;
use crate::exchange::mux::{CallError, Mux};

/// A node's request to shed load expires unless a reply repeats it.
const SHED_EXPIRY: Duration = Duration::from_secs(1);
/// The breaker ignores a silence that affects fewer calls.
pub(super) const UNANSWERED_MIN: usize = 20;
/// A queued call may take this multiple of the node's mean latency before the node counts as failed.
const QUEUE_PATIENCE: u32 = 4;
const HEDGE_DELAY_MIN_US: u64 = 2000;
const FAULTS: [&str; 5] = ["busy", "not_leader", "silent", "broken", "other"];

pub(crate) struct Health {
    shed_percent: AtomicU32,
    shed_at: Mutex<Instant>,
    /// The circuit breaker for a node that is connected but does not answer.
    silent: AtomicBool,
    read_p95_us: AtomicU64,
    /// Moving averages of the latency of served reads and writes. Writes can queue while reads stay fast.
    read_mean_us: AtomicU64,
    write_mean_us: AtomicU64,
    pub(super) seconds: Histogram,
    faults: Vec<(&'static str, Counter)>,
}

impl Health {
    pub(super) fn new(node: NodeId, caller: Caller) -> Self {
        let mut health = Self {
            shed_percent: 0.into(),
            shed_at: Mutex::new(Instant::now()),
            silent: false.into(),
            read_p95_us: HEDGE_DELAY_MIN_US.into(),
            read_mean_us: 0.into(),
            write_mean_us: 0.into(),
            seconds: Histogram::noop(),
            faults: Vec::new(),
        };
        if caller == Caller::Router {
            let id = || node.get().to_string();
            health.seconds = histogram!("borough_router_node_call_duration_seconds", "node" => id());
            health.faults.extend(FAULTS.map(|fault| {
                (fault, counter!("borough_router_node_faults_total", "node" => id(), "fault" => fault))
            }));
        }
        health
    }

    /// The node has sent a message or accepted a stream.
    pub(super) fn heard(&self, shed_percent: u32) {
        if shed_percent > 0 {
            *self.shed_at.lock() = Instant::now();
        }
        self.shed_percent.store(shed_percent, Relaxed);
        self.silent.store(false, Relaxed);
    }

    pub(crate) fn shed_percent(&self) -> u32 {
        let percent = self.shed_percent.load(Relaxed);
        if percent > 0 && self.shed_at.lock().elapsed() < SHED_EXPIRY { percent } else { 0 }
    }

    pub(super) fn is_silent(&self) -> bool {
        self.silent.load(Relaxed)
    }

    fn mean_us(&self, write: bool) -> &AtomicU64 {
        if write { &self.write_mean_us } else { &self.read_mean_us }
    }

    pub(super) fn served(&self, write: bool, latency: Duration) {
        let (mean, latency_us) = (self.mean_us(write), latency.as_micros() as u64);
        mean.store((mean.load(Relaxed) * 15 + latency_us) / 16, Relaxed);
    }

    /// How long a call may plausibly wait in the node's queue.
    pub(super) fn queue_patience(&self, write: bool) -> Duration {
        Duration::from_micros(self.mean_us(write).load(Relaxed)) * QUEUE_PATIENCE
    }

    /// Probes a stream that has been silent for `patience`. If the probe gets no reply in that time either,
    /// opens the breaker and fails the waiting calls, so that they try other replicas.
    ///
    /// The probe is an empty request, which a node rejects at once. It tells a silent node from slow
    /// requests, and from a pause of this process. A node that was already slow gets longer.
    pub(super) async fn check_silence(&self, mux: &Mux<DataProtocol>, addr: &str, patience: Duration) {
        let patience = patience.max(self.queue_patience(true).max(self.queue_patience(false)) / 2);
        if mux.backlog() < UNANSWERED_MIN || mux.silence() < patience {
            return;
        }
        let _reply = mux.call(wire::DataRequest::default(), Instant::now() + patience).await;
        if mux.silence() < patience * 2 {
            return;
        }
        if !self.silent.swap(true, Relaxed) {
            tracing::warn!(addr, "node does not respond; using other replicas until it does");
            mux.abandon_calls();
        }
        // A reply may have arrived just before the breaker opened.
        if mux.silence() < patience {
            self.silent.store(false, Relaxed);
        }
    }

    /// About the 95th percentile of the node's read latency.
    pub(crate) fn hedge_delay(&self) -> Duration {
        Duration::from_micros(self.read_p95_us.load(Relaxed))
    }

    /// Moves the estimate 19 steps up or one down, so that it settles where one read in 20 is slower.
    pub(crate) fn read_took(&self, latency: Duration) {
        let old = self.read_p95_us.load(Relaxed);
        let step = old / 1024;
        let new = if latency > Duration::from_micros(old) { old + 19 * step } else { old - step };
        if new >= HEDGE_DELAY_MIN_US {
            self.read_p95_us.store(new, Relaxed);
        }
    }

    pub(crate) fn count_fault(&self, fault: &str) {
        if let Some((_, counter)) = self.faults.iter().find(|(name, _)| *name == fault) {
            counter.increment(1);
        }
    }
}

/// The `fault` label of a call that has no result.
pub(crate) fn fault_of(result: &Result<wire::DataReply, CallError>) -> Option<&'static str> {
    Some(match result {
        Ok(wire::DataReply { result: Some(data_reply::Result::Fault(fault)), .. }) => match fault.code() {
            FaultCode::Busy => "busy",
            FaultCode::NotLeader => "not_leader",
            _ => "other",
        },
        Ok(_) => return None,
        Err(CallError::Full) => "busy",
        Err(CallError::TimedOut { .. }) => "silent",
        Err(CallError::NotSent | CallError::Lost) => "broken",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hedge_delay_follows_the_95th_percentile() {
        let health = Health::new(NodeId(1), Caller::Client);
        (0..10_000).for_each(|n| health.read_took(Duration::from_millis(n * 37 % 100)));
        assert!((90..100).contains(&health.hedge_delay().as_millis()), "{:?}", health.hedge_delay());
        (0..10_000).for_each(|_| health.read_took(Duration::ZERO));
        assert_eq!(health.hedge_delay().as_millis(), 2);
    }
}
