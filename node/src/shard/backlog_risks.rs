//! The backlogs that are idle or filling up, as the leader last found them. Reports must not read the disk for this.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::wire::BacklogRisk;
use borough_state::subscriptions::Queues;
use parking_lot::Mutex;
use tokio::time::Instant;

/// By subscription.
#[derive(Default)]
pub(crate) struct BacklogRisks(Mutex<BTreeMap<u64, Noted>>);

struct Noted {
    risk: BacklogRisk,
    /// When this replica first found the backlog idle.
    found_idle: Option<Instant>,
}

impl BacklogRisks {
    /// Returns for how long the backlog has been reported as idle.
    pub(crate) fn note(&self, subscription: u64, risk: BacklogRisk) -> Duration {
        let mut all = self.0.lock();
        let earlier = all.remove(&subscription).and_then(|noted| noted.found_idle);
        let found_idle = risk.idle_since_ms.map(|_| earlier.unwrap_or_else(Instant::now));
        if risk != BacklogRisk::default() {
            all.insert(subscription, Noted { risk, found_idle });
        }
        found_idle.map_or(Duration::ZERO, |found| found.elapsed())
    }

    /// Also forgets the backlogs that are gone or empty.
    pub(crate) fn report(&self, queues: &Queues) -> BTreeMap<u64, BacklogRisk> {
        let mut all = self.0.lock();
        all.retain(|&subscription, _| queues.get(subscription).is_some_and(|queue| queue.bytes > 0));
        all.iter().map(|(&subscription, noted)| (subscription, noted.risk)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_warning_counts_from_its_first_report_until_a_worker_comes() {
        let (risks, minute) = (BacklogRisks::default(), Duration::from_secs(60));
        let idle = BacklogRisk { idle_since_ms: Some(1), full_percent: 0 };
        let full = BacklogRisk { idle_since_ms: None, full_percent: 50 };
        for (risk, minutes) in [(full, 0), (idle, 0), (idle, 1), (idle, 2), (full, 0), (idle, 0)] {
            assert_eq!(risks.note(7, risk), minute * minutes);
            tokio::time::advance(minute).await;
        }
        assert!(risks.report(&Queues::default()).is_empty());
    }
}
