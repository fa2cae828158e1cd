//! Asserts the order of one replica's log positions (I2), so that a bug stops the node at its cause.
//!
//! The log storage and the state machine report each change here. Reporting starts when Raft takes over the
//! replica, because openraft's storage test suite breaks these rules on purpose. Damaged files are refused
//! before that, and malformed messages in `validate`.

use std::sync::OnceLock;

use borough_proto::ReplicaId;
use parking_lot::Mutex;

use super::types::{LogId, Vote, parts};

/// One replica's checks.
#[derive(Default)]
pub(super) struct Invariants(OnceLock<Mutex<Positions>>);

/// The state of a replica as far as it has been reported. An index is 0 until there is one.
#[derive(Debug)]
pub(super) struct Positions {
    pub replica: ReplicaId,
    pub vote: Option<Vote>,
    pub purged: u64,
    /// The engine is durable up to this index.
    pub flushed: u64,
    pub applied: Option<u64>,
    pub committed: u64,
    /// The end of the log, or of a snapshot that goes beyond it.
    pub last: Option<LogId>,
}

impl Invariants {
    /// Starts checking from the recovered state.
    pub fn start(&self, positions: Positions) {
        let replica = positions.replica;
        assert!(self.0.set(Mutex::new(positions)).is_ok(), "{replica} was given to Raft twice");
    }

    /// Records a change.
    ///
    /// # Panics
    /// If the change breaks an invariant.
    pub fn check(&self, change: impl FnOnce(&mut Positions)) {
        let Some(positions) = self.0.get() else { return };
        let mut at = positions.lock();
        change(&mut at);
        let last = at.last.map_or(0, |last| last.index);
        let order = [at.purged, at.flushed, at.applied.unwrap_or(0), at.committed, last];
        assert!(order.is_sorted(), "expected purged <= flushed <= applied <= committed <= last: {at:?}");
    }
}

impl Positions {
    pub fn save_vote(&mut self, vote: Vote) {
        // Votes for two candidates in one term are unordered, so this also refuses a second vote.
        assert!(Some(vote) >= self.vote, "vote {vote} does not follow the saved one: {self:?}");
        self.vote = Some(vote);
    }

    pub fn append(&mut self, entry: LogId) {
        let (term, index) = parts(&entry);
        let (term_min, next) = self.last.as_ref().map(parts).map_or((0, 0), |(term, last)| (term, last + 1));
        let term_max = self.vote.map_or(0, |vote| vote.leader_id.term);
        assert!(index == next, "entry {index} does not follow the last one: {self:?}");
        assert!((term_min..=term_max).contains(&term), "entry {index} cannot have term {term}: {self:?}");
        self.last = Some(entry);
    }

    pub fn truncate_after(&mut self, last: Option<LogId>) {
        self.last = self.last.min(last);
    }

    pub fn commit(&mut self, index: u64) {
        assert!(index >= self.committed, "the commit index goes back to {index}: {self:?}");
        self.committed = index;
    }

    pub fn apply(&mut self, index: u64) {
        let next = self.applied.map_or(0, |applied| applied + 1);
        assert!(index == next, "entry {index} is applied out of order: {self:?}");
        self.applied = Some(index);
    }

    pub fn flush(&mut self, index: u64) {
        self.flushed = self.flushed.max(index);
    }

    pub fn purge(&mut self, index: u64) {
        self.purged = self.purged.max(index);
    }

    pub fn install_snapshot(&mut self, last: Option<LogId>) {
        let index = last.map(|last| last.index);
        assert!(index >= self.applied, "a snapshot at {index:?} is behind the replica: {self:?}");
        self.applied = index;
        self.flushed = index.unwrap_or(0);
        self.committed = self.committed.max(self.flushed);
        self.last = self.last.max(last);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use super::*;
    use crate::raft::types::log_id;

    /// The message with which `change` stops a replica whose positions are 10, 20, 30, 40 and 50.
    fn violation(change: fn(&mut Positions)) -> Option<String> {
        let invariants = Invariants::default();
        invariants.start(Positions {
            replica: ReplicaId(1),
            vote: Some(Vote::new_committed(3, 2)),
            purged: 10,
            flushed: 20,
            applied: Some(30),
            committed: 40,
            last: Some(log_id(2, 50)),
        });
        let panic = catch_unwind(AssertUnwindSafe(|| invariants.check(change))).err()?;
        Some(*panic.downcast().unwrap())
    }

    #[test]
    fn each_position_may_reach_the_next() {
        let changes: [fn(&mut Positions); 8] = [
            |at| at.save_vote(Vote::new(4, 1)),
            |at| at.append(log_id(3, 51)),
            |at| at.truncate_after(Some(log_id(2, 40))),
            |at| at.commit(50),
            |at| (31..=40).for_each(|index| at.apply(index)),
            |at| at.flush(30),
            |at| at.purge(20),
            |at| {
                at.install_snapshot(Some(log_id(3, 90)));
                at.purge(90);
                at.append(log_id(3, 91));
            },
        ];
        for change in changes {
            assert_eq!(violation(change), None);
        }
    }

    #[test]
    fn each_violation_is_reported_with_its_values() {
        let stops = |expected: &str, change| {
            let message = violation(change).expect(expected);
            assert!(message.contains(expected), "{message}");
        };
        stops("saved one", |at| at.save_vote(Vote::new_committed(2, 2)));
        stops("saved one", |at| at.save_vote(Vote::new(3, 1)));
        stops("saved one", |at| at.save_vote(Vote::new(3, 2)));
        stops("entry 52 does not follow", |at| at.append(log_id(2, 52)));
        stops("cannot have term 1", |at| at.append(log_id(1, 51)));
        stops("cannot have term 4", |at| at.append(log_id(4, 51)));
        stops("index: 39", |at| at.truncate_after(Some(log_id(2, 39))));
        stops("goes back to 39", |at| at.commit(39));
        stops("committed: 51", |at| at.commit(51));
        stops("entry 30 is applied out of order", |at| at.apply(30));
        stops("entry 32 is applied out of order", |at| at.apply(32));
        stops("applied: Some(41)", |at| (31..=41).for_each(|index| at.apply(index)));
        stops("flushed: 31", |at| at.flush(31));
        stops("purged: 21", |at| at.purge(21));
        stops("is behind", |at| at.install_snapshot(Some(log_id(2, 29))));
    }
}
