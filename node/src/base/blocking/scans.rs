//! Keeps queries, counts and sizes that scan from delaying a node's other requests.
//!
//! The system lets a thread use up its time slice, so a short request can wait some milliseconds behind each scan, at
//! each of its hops. Scans therefore run on few threads, and those of queries give way often while other requests arrive.
//! Threads with a low priority would not do: on a busy machine they would hold up apply, whose lock they share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// After another request, more are expected for this long.
const EXPECTED_FOR: Duration = Duration::from_millis(500);

/// What the scans of one node share.
#[derive(Debug)]
pub(crate) struct Scans {
    threads: Arc<Semaphore>,
    /// Counts and sizes have their own threads. A query's turn is far longer than theirs, so behind a few queries a large count
    /// would miss its deadline.
    counting_threads: Arc<Semaphore>,
    /// Turns for the pages of listings, and for the first chunks of counts and sizes. They are limited because each is
    /// read to its end, even if its caller has gone and has released its memory.
    pub pages: Arc<Semaphore>,
    /// Whether another request was answered since a scan last looked.
    answered: AtomicBool,
    expected_until: Mutex<Option<Instant>>,
}

impl Scans {
    /// Allows queries half of the CPUs, and counts the other half.
    pub fn new() -> Arc<Self> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        // A simulation must repeat on every machine.
        let threads = if super::INLINE.get() { 1 } else { (cpus / 2).max(1) };
        Arc::new(Self {
            threads: Arc::new(Semaphore::new(threads)),
            counting_threads: Arc::new(Semaphore::new(threads)),
            pages: Arc::new(Semaphore::new(2 * cpus)),
            answered: AtomicBool::new(false),
            expected_until: Mutex::new(None),
        })
    }

    /// Waits for one of the threads. A scan soon gives it back, so long ones take turns.
    pub async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.threads).acquire_owned().await.ok()
    }

    /// Like [`Self::turn`], for a count or size.
    pub async fn counting_turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.counting_threads).acquire_owned().await.ok()
    }

    /// Notes a read or write of documents.
    pub fn note_other_request(&self) {
        // Reading first keeps the cores from passing the flag around.
        if !self.answered.load(Relaxed) {
            self.answered.store(true, Relaxed);
        }
    }

    /// [`Self::has_company`], asked by a long job.
    pub fn note_job(&self) -> bool {
        let has_company = self.has_company();
        if has_company {
            crate::base::scheduling::note_job();
        }
        has_company
    }

    /// Whether other requests are likely to arrive.
    pub fn has_company(&self) -> bool {
        let (now, mut until) = (Instant::now(), self.expected_until.lock());
        if self.answered.swap(false, Relaxed) {
            *until = Some(now + EXPECTED_FOR);
        }
        until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scans_give_way_only_while_other_requests_arrive() {
        let scans = Scans::new();
        assert!(!scans.has_company());
        scans.note_other_request();
        assert!(scans.has_company());
        tokio::time::advance(EXPECTED_FOR / 2).await;
        assert!(scans.has_company());
        tokio::time::advance(EXPECTED_FOR).await;
        assert!(!scans.has_company());
    }

    #[tokio::test]
    async fn a_scan_waits_while_all_threads_are_taken() {
        let scans = Scans::new();
        let mut turns: Vec<_> = std::iter::from_fn(|| scans.turn().now_or_never()).collect();
        let cpus = std::thread::available_parallelism().unwrap().get();
        assert!(turns.len() == 1 || turns.len() * 2 <= cpus, "{} turns", turns.len());
        turns.pop();
        assert!(scans.turn().await.is_some());
    }
}
