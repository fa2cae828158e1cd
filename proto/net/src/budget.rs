//! A token bucket that limits extra attempts to a fraction of all requests.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The balance counts hundredths of an attempt.
const ATTEMPT: u64 = 100;
/// The bucket starts full, with enough for a burst of 100 attempts.
const BALANCE_MAX: u64 = 100 * ATTEMPT;

/// Allows extra attempts for a percentage of requests, plus ten per second.
#[derive(Debug)]
pub struct AttemptBudget {
    percent: u64,
    balance: AtomicU64,
    created: Instant,
    refilled_ms: AtomicU64,
}

impl AttemptBudget {
    /// The budget for retries of requests that were refused for load: a tenth of the requests.
    pub fn for_retries(now: Instant) -> Self {
        Self::new(10, now)
    }

    pub fn new(percent: u64, now: Instant) -> Self {
        Self { percent, balance: BALANCE_MAX.into(), created: now, refilled_ms: 0.into() }
    }

    /// Counts a request. While the bucket is full, this writes no shared memory.
    pub fn deposit(&self) {
        self.add(self.percent);
    }

    /// Pays for one attempt, if the balance allows it.
    pub fn withdraw(&self, now: Instant) -> bool {
        let ms = now.saturating_duration_since(self.created).as_millis() as u64;
        self.add(ms.saturating_sub(self.refilled_ms.fetch_max(ms, Relaxed)));
        self.balance.try_update(Relaxed, Relaxed, |balance| balance.checked_sub(ATTEMPT)).is_ok()
    }

    /// Returns the price of a retry that was served, because the server evidently had room for it.
    pub fn refund(&self) {
        self.add(ATTEMPT);
    }

    fn add(&self, amount: u64) {
        let raised = |balance| (balance < BALANCE_MAX).then(|| BALANCE_MAX.min(balance + amount));
        let _full = self.balance.try_update(Relaxed, Relaxed, raised);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn attempts_come_from_the_reserve_from_requests_and_from_time() {
        let now = Instant::now();
        let budget = AttemptBudget::for_retries(now);
        let drain = |at| (0..1000).filter(|_| budget.withdraw(at)).count();
        assert_eq!(drain(now), 100);
        (0..500).for_each(|_| budget.deposit());
        assert_eq!(drain(now), 50);
        budget.refund();
        assert_eq!(drain(now), 1);
        assert_eq!(drain(now + Duration::from_secs(2)), 20);
        assert_eq!(drain(now + Duration::from_secs(3600)), 100);
    }
}
