//! Lets commit notices travel with the next append.
//!
//! After each commit, Raft sends every follower an empty append with the new commit index. With their replies, those are
//! a third of a lone write's messages. A follower needs them promptly only while it serves reads, so each of its replies
//! says whether they may wait. When a read arrives after such a reply, the follower asks its leader for a read index,
//! which releases the waiting notice.
//!
//! Entries are never delayed, and to Raft a delayed notice is only a slow message.
//!
//! A follower may therefore not know that the last entries of its log are committed. If that follower is the
//! only survivor of its group, only `borough recover` returns those writes. Delaying the notices of all
//! followers would make reads with a session token wait, and gains nothing under saturated writes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::raft::types::TypeConfig;

/// How long a notice waits for an append.
const DELAY_MAX: Duration = Duration::from_millis(50);
/// How long after a read a follower still wants notices at once.
const READS_EXPECTED_FOR: Duration = Duration::from_secs(10);

type Append = AppendEntriesRequest<TypeConfig>;

/// A replica's part in delaying notices, as follower and as leader.
#[derive(Debug, Default)]
pub(crate) struct Notices {
    wanted_until: Mutex<Option<Instant>>,
    released: watch::Sender<()>,
}

impl Notices {
    /// As follower, records a read that lasts up to `wait`. Returns whether notices could wait until now.
    pub(crate) fn want(&self, wait: Duration) -> bool {
        let (now, mut until) = (Instant::now(), self.wanted_until.lock());
        let could_wait = until.is_none_or(|until| until <= now);
        *until = (*until).max(Some(now + wait + READS_EXPECTED_FOR));
        could_wait
    }

    /// As follower, whether no read needs notices at once.
    pub(crate) fn may_wait(&self) -> bool {
        self.wanted_until.lock().is_none_or(|until| until <= Instant::now())
    }

    /// As leader, sends each follower its waiting notice, or else its next one at once. A reply that allows a delay
    /// may still be on its way.
    pub(crate) fn release(&self) {
        self.released.send_replace(());
    }

    /// As leader, returns `appends` without the notices that a later append replaces in time. `may_wait` is read after
    /// the reply to the previous append.
    pub(crate) fn combine<S: Stream<Item = Append> + Unpin>(
        &self,
        appends: S,
        may_wait: Arc<AtomicBool>,
    ) -> impl Stream<Item = Append> + use<S> {
        let state = (appends.fuse(), self.released.subscribe(), may_wait);
        futures::stream::unfold(state, |(mut appends, mut released, may_wait)| async move {
            let mut append = appends.next().await?;
            if append.entries.is_empty() && may_wait.load(Ordering::Relaxed) {
                let mut due = pin!(tokio::time::sleep(DELAY_MAX));
                while append.entries.is_empty() {
                    tokio::select! {
                        biased;
                        _ = released.changed() => break,
                        next = appends.next() => match next {
                            Some(next) => append = next,
                            None => break,
                        },
                        () = &mut due => break,
                    }
                }
            }
            Some((append, (appends, released, may_wait)))
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::channel::mpsc;

    use super::*;
    use crate::raft::types::{Entry, Vote, log_id};

    fn append(entries: usize, commit: u64) -> Append {
        let entry = |_| Entry { log_id: log_id(1, commit + 1), payload: openraft::EntryPayload::Blank };
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: (0..entries).map(entry).collect(),
            leader_commit: Some(log_id(1, commit)),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_notice_waits_only_while_it_may_and_until_something_replaces_or_releases_it() {
        let (notices, may_wait) = (Notices::default(), Arc::new(AtomicBool::new(false)));
        let (raft, appends) = mpsc::unbounded();
        let mut sent = pin!(notices.combine(appends, Arc::clone(&may_wait)));
        // Returns the commit index that is sent, and its delay.
        let mut offer = async |offered: &[(usize, u64)]| {
            let start = Instant::now();
            for &(entries, commit) in offered {
                raft.unbounded_send(append(entries, commit)).unwrap();
            }
            (sent.next().await.unwrap().leader_commit.unwrap().index, start.elapsed())
        };
        assert_eq!(offer(&[(0, 1)]).await, (1, Duration::ZERO));
        may_wait.store(true, Ordering::Relaxed);
        assert_eq!(offer(&[(1, 2)]).await, (2, Duration::ZERO));
        assert_eq!(offer(&[(0, 3), (1, 4)]).await, (4, Duration::ZERO));
        assert_eq!(offer(&[(0, 5), (0, 6)]).await, (6, DELAY_MAX));
        notices.release();
        assert_eq!(offer(&[(0, 7)]).await, (7, Duration::ZERO));
        let release_later = async {
            tokio::time::sleep(DELAY_MAX / 2).await;
            notices.release();
        };
        assert_eq!(tokio::join!(offer(&[(0, 8)]), release_later).0, (8, DELAY_MAX / 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_wants_notices_during_a_read_and_for_a_while_after() {
        let (notices, poll) = (Notices::default(), Duration::from_secs(30));
        assert!(notices.may_wait() && notices.want(poll));
        assert!(!notices.want(Duration::ZERO), "the leader is told once");
        tokio::time::advance(poll).await;
        assert!(!notices.may_wait());
        tokio::time::advance(READS_EXPECTED_FOR).await;
        assert!(notices.may_wait() && notices.want(Duration::ZERO));
    }
}
