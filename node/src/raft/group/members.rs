//! Membership changes and leadership transfers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_proto::cluster::membership::{CAUGHT_UP_LAG_MAX, LAG_TARGET, Wait};
use borough_proto::{NodeId, ReplicaId};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::VoteRequest;
use tokio::time::Instant;

use super::Group;
use super::messages::TAKE_OVER_MAX;
use crate::raft::types::{Member, TypeConfig, Vote, log_id};

/// How many bytes a learner may lag behind and still become a voter. Writes have to wait for a lagging voter if the quorum needs it.
const CAUGHT_UP_BYTES_MAX: u64 = 4 << 20;
/// A disk must be this many times as fast as another to be the better place for a leader.
const FASTER_BY: u32 = 4;
/// The prefix of messages which say that a new replica is still catching up.
const CATCHING_UP: &str = "catching up: ";

/// A transfer of leadership. For the rest of its term, Raft refuses writes and sends no heartbeats.
#[derive(Debug, Clone, Copy)]
pub(super) struct Transfer {
    term: u64,
    to: ReplicaId,
    started: Instant,
    is_abandoned: bool,
}

fn unapplied(replica: ReplicaId) -> String {
    format!("{CATCHING_UP}replica {replica} has not applied the log yet")
}

impl Group {
    /// Changes the membership to exactly `voters`, with no learners. It adds learners, waits for them to
    /// catch up, and swaps the voters, by joint consensus unless the old and new quorums all overlap. A departing
    /// leader transfers leadership first.
    /// Idempotent: each call performs the next step. `Ok` means that this membership is committed and applied
    /// here, and that this replica led the group when it was called.
    ///
    /// # Errors
    /// A description of what the change is still waiting for.
    pub(crate) async fn reconfigure(&self, voters: &BTreeMap<ReplicaId, NodeId>) -> Result<(), Wait> {
        let _one_at_a_time = self.reconfiguring.lock().await;
        // Confirm leadership first. A partitioned leader's log may hold a membership that its successor has
        // changed or never had.
        self.read_index().await.map_err(|error| error.to_string())?;
        let view = self.view();
        if !view.is_leader {
            return Err("this replica does not lead".into());
        }
        // Otherwise two leaders could continue from one joint membership in different ways.
        if self.applied().is_none_or(|(term, _)| term != view.term) {
            return Err("the new leader has not committed an entry yet".into());
        }
        let wanted: BTreeSet<u64> = voters.keys().map(|replica| replica.get()).collect();
        let current: BTreeSet<u64> = view.voters.iter().map(|replica| replica.get()).collect();
        let learners: BTreeSet<u64> = view.learners.iter().map(|replica| replica.get()).collect();
        if current == wanted && !view.joint {
            // A membership takes effect once it is in the log, but a leader without it can be elected until
            // it commits.
            if !view.committed {
                return Err("the new members are not committed yet".into());
            }
            // Applying the entries before it may still meet damage (I17).
            let changed_at = *self.raft.metrics().borrow_watched().membership_config.log_id();
            if changed_at.is_some_and(|id| self.state.applied() < id.index) {
                return Err("the new members are not applied yet".into());
            }
            // Remove the learners of cancelled moves.
            return if learners.is_empty() {
                Ok(())
            } else {
                Ok(self.change(ChangeMembers::RemoveNodes(learners)).await?)
            };
        }
        for (replica, &node) in voters {
            if !current.contains(&replica.get()) && !learners.contains(&replica.get()) {
                // Do not block: the blocking form has no timeout and does not prove that the learner has
                // caught up.
                self.raft
                    .add_learner(replica.get(), Member { node }, false)
                    .await
                    .map_err(|error| format!("add learner {replica}: {error}"))?;
                crash::reached("learner-added");
            }
        }
        if let Some(reason) = self.not_caught_up(&wanted, &current) {
            return Err(Wait { reason, catching_up: true });
        }
        if !wanted.contains(&self.replica.get()) {
            let successor =
                self.best_follower_of(|voter, _| wanted.contains(&voter) && current.contains(&voter));
            let Some(successor) = successor else {
                // Only new replicas will remain. Make them voters first, so that one of them can take over.
                let both: BTreeSet<u64> = wanted.into_iter().chain([self.replica.get()]).collect();
                if both == current && !view.joint {
                    return Err("none of the replicas that would remain can lead".into());
                }
                self.change(ChangeMembers::ReplaceAllVoters(both)).await?;
                return Err("the new replica votes, the old one is still to go".into());
            };
            // A successor that lags would hand the leadership back.
            if self.state.followers.keeps_up(successor) == Some(false) {
                return Err(Wait { reason: unapplied(successor), catching_up: true });
            }
            self.transfer_leader(successor).await?;
            crash::reached("leadership-handed-over");
            return Err(format!("the leadership moves to replica {successor} first").into());
        }
        Ok(self.change(ChangeMembers::ReplaceAllVoters(wanted)).await?)
    }

    /// Purges the first entry of a long log that was never purged, so that new replicas get a snapshot. Otherwise they
    /// would get the log, and vote as soon as they had it. But a few megabytes of entries can take an hour to apply, if
    /// each of them patches a large document.
    ///
    /// # Errors
    /// A message if the group has stopped.
    pub(crate) async fn prefer_snapshots(&self) -> Result<(), String> {
        let log = self.state.log();
        let is_long = log.state().purged.is_none() && self.state.applied() > CAUGHT_UP_LAG_MAX;
        let Some(first) = log.first_index().filter(|_| is_long) else { return Ok(()) };
        self.flush().await?;
        self.raft.trigger().purge_log(first).await.map_err(|error| error.to_string())
    }

    /// Makes [`Self::reconfigure`] wait until the result is dropped.
    #[cfg(test)]
    pub(crate) async fn hold_changes(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.reconfiguring.lock().await
    }

    /// Whether the group has no other voter, according to this replica's log.
    pub(crate) fn is_only_voter(&self) -> bool {
        self.view().voters == [self.replica]
    }

    async fn change(&self, change: ChangeMembers<u64, Member>) -> Result<(), String> {
        let changing = self.raft.change_membership(change, false).await;
        changing.map(|_| ()).map_err(|error| format!("change membership: {error}"))
    }

    fn not_caught_up(&self, wanted: &BTreeSet<u64>, current: &BTreeSet<u64>) -> Option<String> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let replication = metrics.replication.as_ref()?;
        wanted.difference(current).find_map(|replica| {
            let matching = replication.get(replica).and_then(|matching| matching.as_ref()).map(|id| id.index);
            match matching {
                Some(index) if self.is_caught_up(*replica, index, last) => None,
                Some(index) => Some(format!("{CATCHING_UP}replica r{replica} is at entry {index} of {last}")),
                None => Some(format!("{CATCHING_UP}replica r{replica} is being sent its data")),
            }
        })
    }

    /// Whether a new replica that has the log up to `index` may become a voter. Writes may then have to wait
    /// for the rest, so the rest must be small and must not include throttled entries.
    fn is_caught_up(&self, replica: u64, index: u64, last: u64) -> bool {
        self.state.owed(replica).is_none_or(|owed| index >= owed)
            && index + CAUGHT_UP_LAG_MAX >= last
            && self.state.log().bytes_behind(index) <= CAUGHT_UP_BYTES_MAX
    }

    /// Asks `to` to take over the leadership, so that writes resume without an election timeout.
    ///
    /// # Errors
    /// A message if the group has stopped.
    pub async fn transfer_leader(&self, to: ReplicaId) -> Result<(), String> {
        let view = self.view();
        if !view.is_leader || to == self.replica {
            return Ok(());
        }
        {
            let mut transfer = self.transfer.lock();
            let first = Transfer { term: view.term, to, started: Instant::now(), is_abandoned: false };
            // Asking again must not put off the end.
            let earlier = transfer.filter(|earlier| earlier.term == view.term);
            *transfer = Some(Transfer { to, ..earlier.unwrap_or(first) });
        }
        let members = self.raft.metrics().borrow_watched().membership_config.clone();
        if let (Some(notify), Some(target)) =
            (self.before_transfer.get(), members.membership().get_node(&to.get()))
        {
            notify(target.node);
        }
        self.raft.trigger().transfer_leader(to.get()).await.map_err(|error| error.to_string())
    }

    pub(super) fn is_transferring(&self, term: u64) -> bool {
        self.transfer.lock().is_some_and(|transfer| transfer.term == term)
    }

    /// Ends the term of a transfer that has taken longer than `election_timeout`. Raft does that only on its own election
    /// timer, which is off. A leader never campaigns, although it may be the only voter that has the whole log.
    ///
    /// Raft has no call for stepping down, so this casts the vote that the successor should have asked for. That
    /// elects nobody: the successor still has to ask, and its log is compared then. If this replica has voted in
    /// that term already, nothing happens.
    pub(super) fn step_down_if_overdue(&self, election_timeout: Duration) {
        let limit = self.extend_wait(election_timeout.max(TAKE_OVER_MAX), 3);
        let mut transfer = self.transfer.lock();
        let Some(transfer) = transfer.as_mut() else { return };
        if transfer.is_abandoned || transfer.started.elapsed() < limit {
            return;
        }
        transfer.is_abandoned = true;
        tracing::warn!(group = %self.group, to = %transfer.to, "leadership transfer timed out; stepping down");
        let next = transfer.term.saturating_add(1);
        let request = VoteRequest::<TypeConfig> {
            vote: Vote::new(next, transfer.to.get()),
            last_log_id: Some(log_id(next, 0)),
            leadership_transfer_from: Some(Vote::new_committed(transfer.term, self.replica.get())),
        };
        let (raft, group) = (self.raft.clone(), self.group);
        // The vote takes an fsync, for which the other groups' heartbeats must not wait.
        self.peers.tasks().spawn(async move {
            if let Err(error) = raft.vote(request).await {
                tracing::debug!(%group, %error, "failed to step down");
            }
        });
    }

    /// [`Self::transfer_leader`] for an optional transfer. The target must have nearly all of the log,
    /// because writes wait until it leads.
    ///
    /// # Errors
    /// A message if the target is damaged or still catching up, or the group has stopped.
    pub async fn hand_over(&self, to: ReplicaId) -> Result<(), String> {
        if self.state.is_damaged(to) {
            return Err(format!("replica {to} is damaged"));
        }
        if self.state.followers.keeps_up(to) == Some(false) {
            return Err(unapplied(to));
        }
        match self.not_caught_up(&BTreeSet::from([to.get()]), &BTreeSet::new()) {
            Some(reason) => Err(reason),
            None => self.transfer_leader(to).await,
        }
    }

    /// Passes on a leadership that this replica has won with a long backlog, which it would have to apply before it served
    /// anything. An election goes to the longest log, however little of it is applied.
    pub(super) async fn hand_over_if_lagging(&self) {
        let (view, lag) = (|| self.view(), self.lag());
        // The margin keeps two replicas with about the same lag from handing over to each other.
        if lag <= 2 * LAG_TARGET || self.state.log().term_of(self.state.applied() + 1) >= Some(view().term) {
            return;
        }
        let successor = self.best_follower().filter(|&to| self.state.followers.keeps_up(to) == Some(true));
        if let Some(to) = successor.filter(|_| !self.is_transferring(view().term))
            && self.hand_over(to).await.is_ok()
        {
            tracing::info!(group = %self.group, %to, ?lag, "handing over to a replica that has applied more of the log");
        }
    }

    /// Passes the leadership from a slow disk to a much faster one. Among equally slow disks it stays where it is.
    pub(super) async fn hand_over_if_disk_is_slow(&self) {
        let (disk, followers) = (self.state.log().disk_speed(), &self.state.followers);
        // A new leader may have taken over to remove the faster replica. Its first commit takes up to two flushes.
        if !disk.is_slow || self.led_for() < Some(disk.delay * 4) || self.reconfiguring.try_lock().is_err() {
            return;
        }
        let is_faster =
            |to| followers.keeps_up(to) == Some(true) && followers.disk_delay(to) * FASTER_BY < disk.delay;
        // A follower whose disk is full looks fast, because it stores nothing.
        let applied = self.state.applied();
        let successor =
            self.best_follower_of(|voter, matched| matched >= applied && is_faster(ReplicaId(voter)));
        if let Some(to) = successor.filter(|_| !self.is_transferring(self.view().term))
            && self.hand_over(to).await.is_ok()
        {
            tracing::warn!(group = %self.group, %to, delay = ?disk.delay, "handing over to a replica with a faster disk");
        }
    }

    /// The best next leader among the other intact voters: one that keeps up, with the longest log, and then the fastest disk.
    pub fn best_follower(&self) -> Option<ReplicaId> {
        self.best_follower_of(|_, _| true)
    }

    /// A voter that has the whole log, an intact one if possible. Otherwise it is chosen at random, so that witnesses
    /// do not hand over in a circle.
    pub(crate) fn any_current_follower(&self) -> Option<ReplicaId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let matched = |voter: &u64| replication.get(voter).copied().flatten().map(|id| id.index);
        let voters = metrics.membership_config.membership().voter_ids();
        let current =
            voters.filter(|voter| *voter != self.replica.get() && matched(voter) == metrics.last_log_index);
        current.map(ReplicaId).min_by_key(|&voter| (self.state.is_damaged(voter), rand::random::<u32>()))
    }

    /// `may_lead` gets each voter, and the last index that it has acknowledged.
    fn best_follower_of(&self, may_lead: impl Fn(u64, u64) -> bool) -> Option<ReplicaId> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let voters = metrics.membership_config.membership().voter_ids();
        voters
            .filter(|&voter| voter != self.replica.get() && !self.state.is_damaged(ReplicaId(voter)))
            .filter_map(|voter| Some((replication.get(&voter)?.as_ref()?.index, ReplicaId(voter))))
            .filter(|&(index, voter)| may_lead(voter.get(), index))
            .max_by_key(|&(index, voter)| {
                let followers = &self.state.followers;
                (followers.keeps_up(voter) == Some(true), index, Reverse(followers.disk_delay(voter)), voter)
            })
            .map(|(_, voter)| voter)
    }
}
