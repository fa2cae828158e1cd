//! Slows bulk writes, such as those of an import, while the compactions of the leader's replica are behind.
//!
//! They wait before they are logged. Waiting in apply would delay every write of the shard, and at last Raft's heartbeats.
//! Other writes never wait here. Nor does a bulk write that is short of time, so none fails because of this.

use std::time::Duration;

use borough_proto::limits::BATCH_BYTES_MAX;
use borough_proto::wire;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The [debt](borough_node_storage::store::Space::compaction_debt) at which the limit begins, and the bytes a second that it then allows.
const DEBT_MIN: f64 = 1.5;
const RATE_MAX: f64 = (128_u64 << 20) as f64;
/// The rate halves with each further flushed memtable, so it soon meets what compactions sustain, on any machine.
const DEBT_PER_HALVING: f64 = 0.125;
/// A purge can keep other compactions out for minutes.
const RATE_MIN: f64 = (1_u64 << 20) as f64;
/// The most bytes that unused time is worth. No write needs more.
const CREDIT_BYTES_MAX: f64 = BATCH_BYTES_MAX as f64;
/// A batch is a bulk write from this many items, or this many bytes.
const BULK_ITEMS_MIN: usize = 16;
const BULK_BYTES_MIN: usize = 256 << 10;
/// A write with less time left goes ahead.
const TIME_LEFT_MIN: Duration = Duration::from_secs(5);
/// One attempt's longest wait. The wait for room may follow, and both must end before the sender suspects this node.
const WAIT_MAX: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(20);
/// The permits of [`Throttle::turns`].
pub(crate) const STEP_PERMITS: u32 = 1000;
/// After one of a job's writes, more are expected for this long.
const JOB_EXPECTED_FOR: Duration = Duration::from_secs(1);

/// What the bulk writes of one replica share.
pub(crate) struct Throttle {
    /// A token bucket. It has no queue, so a small batch passes an import's large ones.
    credit: Mutex<Option<Credit>>,
    /// The step of work that they may have in the log beside other requests (`transactions/bulk.rs`).
    pub turns: Semaphore,
    job_until: Mutex<Option<Instant>>,
}

impl Default for Throttle {
    fn default() -> Self {
        let turns = Semaphore::new(STEP_PERMITS as usize);
        Self { credit: Mutex::default(), turns, job_until: Mutex::default() }
    }
}

#[derive(Clone, Copy)]
struct Credit {
    bytes: f64,
    at: Instant,
}

/// The documents that `command` writes as a batch or by a filter.
fn items(command: &wire::Command) -> usize {
    command.units.iter().map(|unit| if unit.filter.is_some() { unit.ops.len() } else { 1 }).sum()
}

/// The size of `command` if it is a bulk write. A step of a transaction is none, because others wait for its locks.
fn bulk_bytes(command: &wire::Command) -> Option<usize> {
    let items = items(command);
    if items < 2 || command.units.iter().any(|unit| unit.step.is_some()) {
        return None;
    }
    Some(command.encoded_len()).filter(|&bytes| items >= BULK_ITEMS_MIN || bytes >= BULK_BYTES_MIN)
}

impl Throttle {
    pub(crate) fn note_job(&self) {
        *self.job_until.lock() = Some(Instant::now() + JOB_EXPECTED_FOR);
    }

    pub(crate) fn has_job(&self) -> bool {
        self.job_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Waits until `command` may be logged. Returns false if it should wait longer than one attempt may.
    pub(crate) async fn admit(
        &self,
        command: &wire::Command,
        debt: impl Fn() -> f64,
        deadline: Instant,
    ) -> bool {
        if items(command) < 2 || debt() < DEBT_MIN {
            return true;
        }
        let Some(bytes) = bulk_bytes(command) else { return true };
        let started = Instant::now();
        while !self.take(bytes, debt()) && Instant::now() + TIME_LEFT_MIN < deadline {
            if started.elapsed() >= WAIT_MAX {
                return false;
            }
            sleep(POLL).await;
        }
        true
    }

    fn take(&self, bytes: usize, debt: f64) -> bool {
        let rate = (RATE_MAX / ((debt - DEBT_MIN) / DEBT_PER_HALVING).exp2()).max(RATE_MIN);
        let mut credit = self.credit.lock();
        let now = Instant::now();
        let earned = |last: Credit| last.bytes + now.saturating_duration_since(last.at).as_secs_f64() * rate;
        let available = credit.map_or(CREDIT_BYTES_MAX, earned).min(CREDIT_BYTES_MAX);
        let needed = (bytes as f64).min(CREDIT_BYTES_MAX);
        let fits = available >= needed;
        *credit = Some(Credit { bytes: if fits { available - needed } else { available }, at: now });
        fits
    }
}

#[cfg(test)]
mod tests {
    use borough_state::tests::{command, put, unit};

    use super::*;

    const LONG: Duration = Duration::from_secs(30);

    /// Of about 1 MiB.
    fn batch(items: usize) -> wire::Command {
        let document = format!(r#"{{"text":"{}"}}"#, "x".repeat((1 << 20) / items));
        command(0, vec![unit(vec![put("id", &document)]); items])
    }

    /// The seconds of a paused clock in which 40 such commands are admitted, one after the other.
    async fn seconds(command: &wire::Command, debt: f64, timeout: Duration) -> u64 {
        let (throttle, started) = (Throttle::default(), Instant::now());
        for _ in 0..40 {
            let deadline = Instant::now() + timeout;
            while !throttle.admit(command, || debt, deadline).await {}
            assert!(Instant::now() < deadline);
        }
        started.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn bulk_writes_slow_down_with_the_debt() {
        for (debt, expected) in [(1.4, 0), (2.0, 4), (2.125, 8), (100.0, 32)] {
            assert_eq!(seconds(&batch(100), debt, LONG).await, expected, "a debt of {debt}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn other_writes_and_those_that_are_short_of_time_never_wait() {
        assert_eq!(seconds(&batch(1), 100.0, LONG).await, 0);
        assert_eq!(seconds(&batch(100), 100.0, TIME_LEFT_MIN).await, 0);
        assert_eq!(bulk_bytes(&command(0, vec![unit(vec![put("id", "{}")]); BULK_ITEMS_MIN - 1])), None);
    }
}
