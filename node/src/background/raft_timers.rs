//! The timers that all Raft groups of a node share.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::ticker;
use crate::node::Node;

/// After this long without a meta leader, shards of a node at its recorded address elect without admission.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);
const LEADER_CHECK_EVERY: Duration = Duration::from_millis(50);
/// Between candidates of one group, so that the first has won before the second asks.
const ELECTION_RANK_PAUSE: Duration = Duration::from_millis(120);
/// How old a follower's proof of its freshness gets while all is well: reads that may be this stale need no round.
const PROOF_EVERY: Duration = Duration::from_secs(1);

/// Raft's clock, one for all groups: heartbeats of those led here, elections where a leader has fallen silent.
pub async fn heartbeat_and_elect(node: Arc<Node>) {
    let raft = &node.config.raft;
    let (started, mut admitted) = (Instant::now(), false);
    // As many as there are in an election timeout, and one for the answer.
    let answers_due = raft.election_timeout_max.div_duration_f64(raft.heartbeat).ceil() as u32 + 1;
    let mut heartbeats = tokio::time::interval(raft.heartbeat);
    let mut checks = tokio::time::interval(LEADER_CHECK_EVERY);
    for timer in [&mut heartbeats, &mut checks] {
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    }
    loop {
        tokio::select! {
            biased;
            () = node.stop.cancelled() => return,
            _ = heartbeats.tick() => {
                let voters = node.groups.voters();
                if let Some(any) = voters.first() {
                    any.state.log().probe_disk();
                }
                for group in voters.into_iter().filter(|group| group.is_leader()) {
                    group.heartbeat(answers_due).await;
                }
            }
            _ = checks.tick() => {
                if !node.membership.leaving.load(Ordering::Relaxed) {
                    let disk_full = node.disk.full.load(Ordering::Relaxed);
                    admitted = admitted
                        || node.is_admitted()
                        || (started.elapsed() >= ADMISSION_WAIT && !node.has_moved());
                    // A copy must not elect itself (I11). The meta group is exempt: admission needs its leader.
                    let groups = node.groups.voters().into_iter();
                    for group in groups.filter(|group| admitted || group.group.shard().is_none()) {
                        group.elect_if_silent(raft.election_timeout_max, ELECTION_RANK_PAUSE, disk_full).await;
                    }
                }
            }
        }
    }
}

/// Keeps followers able to say how stale they are, without a round and after the quorum is gone too.
pub async fn refresh_freshness(node: Arc<Node>) {
    let mut ticks = ticker(PROOF_EVERY);
    loop {
        tokio::select! {
            _ = ticks.tick() => {}
            () = node.stop.cancelled() => return,
        }
        // Without a quorum nothing else would write it, and after a crash stale reads would lack the last writes.
        for group in node.groups.all().iter().filter(|group| group.is_leaderless(PROOF_EVERY)) {
            group.state.log().write_committed();
        }
        let deadline = Instant::now() + PROOF_EVERY;
        let followers =
            node.groups.all().into_iter().filter(|group| group.group.shard().is_some() && !group.is_leader());
        futures::future::join_all(followers.map(|group| async move {
            // Without a leader there is nothing to ask; a read that needs more says so itself.
            let _ = group.refresh_proof(deadline).await;
        }))
        .await;
    }
}
