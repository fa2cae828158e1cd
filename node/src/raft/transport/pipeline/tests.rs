//! The pipeline against a follower that answers after a fixed round trip.

use std::pin::pin;

use futures::channel::mpsc;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use super::*;
use crate::raft::types::{Entry, Proposal, Vote, log_id};

const ROUND_TRIP: Duration = Duration::from_millis(100);

struct Far {
    spacing: Option<Duration>,
    log: watch::Sender<u64>,
    /// The previous index of the appends that it rejects.
    conflict_at: Option<u64>,
    /// When each append was sent.
    sent: Mutex<Vec<Instant>>,
}

impl Follower for Far {
    async fn send(&self, append: Append) -> Response {
        self.sent.lock().push(Instant::now());
        sleep(ROUND_TRIP).await;
        let last = append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id);
        let conflict = append.prev_log_id.filter(|id| Some(id.index) == self.conflict_at);
        Ok((conflict.map_or(Ok(last), |log_id| Err(AppendError::Conflict { log_id, hint: None })), true))
    }

    fn spacing(&self) -> Option<Duration> {
        self.spacing
    }

    async fn has_entries_after(&self, last: Option<LogId>) {
        self.log.subscribe().wait_for(|&index| index > last.unwrap().index).await.unwrap();
    }
}

fn far(spacing_ms: Option<u64>) -> Far {
    let spacing = spacing_ms.map(Duration::from_millis);
    Far { spacing, log: watch::Sender::new(0), conflict_at: None, sent: Mutex::default() }
}

/// Offers appends at the given milliseconds, each with one entry of so many bytes, or with none for 0.
/// Returns when each was sent, and each reply's time and acknowledged index, or `None` for a conflict.
async fn run(far: Far, offers: &[(u64, usize)]) -> (Vec<u128>, Vec<(u128, Option<u64>)>) {
    let (start, may_wait, (raft, appends)) = (Instant::now(), AtomicBool::new(false), mpsc::unbounded());
    let offering = async {
        let raft = raft;
        for &(ms, bytes) in offers {
            sleep_until(start + Duration::from_millis(ms)).await;
            let previous = *far.log.borrow();
            let payload = EntryPayload::Normal(Proposal(vec![1; bytes].into()));
            let entries =
                Vec::from_iter((bytes > 0).then(|| Entry { log_id: log_id(1, previous + 1), payload }));
            far.log.send_replace(previous + entries.len() as u64);
            let (vote, prev_log_id) = (Vote::new_committed(1, 1), Some(log_id(1, previous)));
            raft.unbounded_send(Append { vote, prev_log_id, entries, leader_commit: None }).unwrap();
        }
    };
    let receiving = async {
        let (mut replies, mut all) = (pin!(replies(&far, appends, &may_wait)), Vec::new());
        while let Some(reply) = replies.next().await {
            let unanswered = far.sent.lock().iter().any(|&at| at.elapsed() < ROUND_TRIP);
            assert!(
                !(unanswered && may_wait.load(Ordering::Relaxed)),
                "a notice is held while a reply is due"
            );
            all.push((start.elapsed().as_millis(), reply.unwrap().ok().map(|id| id.unwrap().index)));
        }
        all
    };
    let ((), replies) = tokio::join!(offering, receiving);
    let sent = far.sent.lock().iter().map(|&at| (at - start).as_millis()).collect();
    (sent, replies)
}

#[tokio::test(start_paused = true)]
async fn entries_overlap_only_on_a_slow_link() {
    let offers = [(0, 1), (2, 1), (40, 1)];
    let pipelined = (vec![0, 10, 40], vec![(100, Some(1)), (110, Some(2)), (140, Some(3))]);
    assert_eq!(run(far(Some(10)), &offers).await, pipelined);
    assert_eq!(run(far(None), &offers).await.0, [0, 100, 200]);
}

#[tokio::test(start_paused = true)]
async fn a_notice_delays_no_write() {
    let (sent, replies) = run(far(Some(10)), &[(0, 1), (50, 0), (101, 1)]).await;
    assert_eq!(sent, [0, 100, 101]);
    assert_eq!(replies, [(100, Some(1)), (200, Some(1)), (201, Some(2))]);
}

#[tokio::test(start_paused = true)]
async fn a_notice_waits_for_new_entries_while_a_reply_is_due() {
    let (sent, replies) = run(far(Some(10)), &[(0, 1), (20, 0), (30, 1)]).await;
    assert_eq!(sent, [0, 30, 30]);
    assert_eq!(replies, [(100, Some(1)), (130, Some(1)), (130, Some(2))]);
}

#[tokio::test(start_paused = true)]
async fn only_a_conflict_that_reordering_cannot_explain_reaches_raft() {
    let offers = [(0, 1), (20, 1), (40, 1)];
    let conflict_at = |index| Far { conflict_at: Some(index), ..far(Some(10)) };
    assert_eq!(run(conflict_at(1), &offers).await.1, [(100, Some(1))]);
    assert_eq!(run(conflict_at(0), &offers).await.1, [(100, None)]);
}

#[tokio::test(start_paused = true)]
async fn the_unanswered_appends_are_bounded() {
    let before_first_reply = async |bytes| {
        let (sent, replies) = run(far(Some(1)), &[(0, bytes); 40]).await;
        assert_eq!(replies.len(), 40);
        sent.into_iter().filter(|&ms| ms < 100).count()
    };
    assert_eq!(before_first_reply(1).await, IN_FLIGHT_MAX);
    assert_eq!(before_first_reply(1 << 20).await, IN_FLIGHT_BYTES_MAX >> 20);
}
