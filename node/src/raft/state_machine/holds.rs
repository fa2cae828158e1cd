//! Keeps a leader's log for a replica that is sent a snapshot, and then for as long as that replica is catching up.
//!
//! The log of a long transfer takes long to replay. If it were purged meanwhile, the copy would start again for ever.

use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_proto::ReplicaId;
use tokio::time::Instant;

use super::ReplicaState;

/// How long the log is kept for a replica that has installed a snapshot, but is not catching up.
const CATCH_UP_GRACE: Duration = Duration::from_secs(10);

pub(super) struct Hold {
    /// The index of Raft's snapshot, after which entries must be kept.
    index: u64,
    /// Set once the snapshot is installed.
    until: Option<Instant>,
    receiver: Receiver,
}

/// How far a follower has come in the leader's log.
#[derive(Debug, Clone, Copy)]
pub(in crate::raft) struct Progress {
    /// The last index that the follower has.
    pub matched: u64,
    /// The last index that the leader has.
    pub last: u64,
}

/// The replica that a hold is for, as it was when it last made progress.
struct Receiver {
    replica: u64,
    matched: u64,
    lag: u64,
}

impl Receiver {
    /// Whether it has got further in the throttled entries up to `owed`, or lags less than before.
    /// Both must end, so a replica that is slower than the writes cannot fill the leader's disk.
    fn advances(&mut self, Progress { matched, last }: Progress, owed: u64) -> bool {
        let lag = last.saturating_sub(matched);
        let advances = lag < self.lag || self.matched < matched.min(owed);
        if advances {
            self.matched = matched;
            self.lag = lag;
        }
        advances
    }
}

impl ReplicaState {
    /// Keeps the log after `index` until [`Self::release_log`], while a snapshot at that index is sent.
    /// Otherwise the log could be purged during the transfer, and each following snapshot would be outdated
    /// on arrival too.
    /// After the transfer, the hold lasts while the replica `to` is catching up.
    pub fn hold_log(&self, index: u64, to: ReplicaId) -> u64 {
        let hold = self.next_hold.fetch_add(1, Ordering::Relaxed);
        let receiver = Receiver { replica: to.get(), matched: 0, lag: u64::MAX };
        self.held.lock().insert(hold, Hold { index, until: None, receiver });
        hold
    }

    /// Ends the transfer that took `hold`. If the snapshot was `installed`, the log is kept a little longer
    /// so that the receiver can catch up.
    pub fn release_log(&self, hold: u64, installed: bool) {
        let mut held = self.held.lock();
        if !installed {
            held.remove(&hold);
        } else if let Some(hold) = held.get_mut(&hold) {
            hold.until = Some(Instant::now() + CATCH_UP_GRACE);
        }
    }

    /// Extends the holds of the replicas that are catching up.
    pub(in crate::raft) fn renew_holds(&self, progress_of: impl Fn(u64) -> Option<Progress>) {
        for Hold { until, receiver, .. } in self.held.lock().values_mut() {
            if let Some(until) = until
                && let Some(progress) = progress_of(receiver.replica)
            {
                let owed = self.owed(receiver.replica).unwrap_or(0);
                if receiver.advances(progress, owed) {
                    *until = Instant::now() + CATCH_UP_GRACE;
                }
            }
        }
    }

    /// Releases all holds on the log, even those of running transfers.
    pub fn release_all(&self) {
        self.held.lock().clear();
    }

    /// The last index that snapshot transfers allow to be purged.
    pub fn purgeable(&self) -> u64 {
        let mut held = self.held.lock();
        held.retain(|_, hold| hold.until.is_none_or(|until| Instant::now() < until));
        held.values().map(|hold| hold.index).min().unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn the_log_is_kept_for_as_long_as_the_receiver_of_a_snapshot_catches_up() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (state, to) = (&alone.shard.group.state, ReplicaId(2));
        state.release_log(state.hold_log(7, to), true);
        state.owes(to, 1000);
        // It falls behind while it is throttled, then gains on the writes, and at last is slower than they are.
        for (matched, last) in
            [(10, 1000), (500, 2000), (1000, 3000), (2500, 4000), (4000, 5000), (4500, 6000)]
        {
            let progress = Progress { matched, last };
            state.renew_holds(|_| Some(progress));
            assert_eq!(state.purgeable(), 7, "{progress:?}");
            tokio::time::advance(CATCH_UP_GRACE * 3 / 4).await;
        }
        assert_eq!(state.purgeable(), u64::MAX);
        alone.end().await;
    }
}
