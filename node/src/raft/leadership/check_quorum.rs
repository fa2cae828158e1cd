//! Detects that a leader has lost contact with its quorum (check quorum).
//!
//! A leader that can send but not receive cannot commit anything, yet it keeps its followers from electing
//! another. It therefore stops sending after an election timeout without replies. The idea is from section
//! 6.2 of Ongaro's dissertation on Raft, where such a leader steps down.

/// A silent leader sends one probing heartbeat after every this many timeouts. If all replicas were
/// partitioned from each other and no other leader was elected, the probe restores contact.
const PROBE_EVERY_TIMEOUTS: u32 = 4;

/// Counts a leader's unanswered heartbeats. It does not measure time, because a paused process sends none.
#[derive(Debug)]
pub struct CheckQuorum<Time> {
    /// The send time of the last messages that a quorum acknowledged.
    acknowledged: Option<Time>,
    unanswered: u32,
}

impl<Time> Default for CheckQuorum<Time> {
    fn default() -> Self {
        Self { acknowledged: None, unanswered: 0 }
    }
}

impl<Time: PartialEq> CheckQuorum<Time> {
    /// Clears the count. Called when this replica is not the leader or is the only voter.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Call when a heartbeat is due. Returns whether to stay silent until the next one. `acknowledged` is the
    /// send time of the last messages that a quorum acknowledged, and `limit` is how many heartbeats may go
    /// unanswered.
    pub fn suspends_heartbeat(&mut self, acknowledged: Option<Time>, limit: u32) -> bool {
        if acknowledged != self.acknowledged {
            *self = Self { acknowledged, unanswered: 0 };
            return false;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        let limit = limit.max(1);
        self.has_lost_quorum(limit)
            && !self.unanswered.is_multiple_of(limit.saturating_mul(PROBE_EVERY_TIMEOUTS))
    }

    /// Whether more than `limit` heartbeats are unanswered. Stays true during the occasional probing heartbeat.
    pub fn has_lost_quorum(&self, limit: u32) -> bool {
        self.unanswered > limit.max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_with_a_quorum_keeps_sending() {
        let mut check_quorum = CheckQuorum::default();
        for beat in 0..100 {
            // Each answer takes up to three heartbeats.
            assert!(!check_quorum.suspends_heartbeat(Some(beat / 3), 4), "at {beat}");
        }
    }

    #[test]
    fn a_leader_without_a_quorum_sends_only_probes() {
        for acknowledged in [None, Some(7)] {
            let mut check_quorum = CheckQuorum::default();
            let silent: Vec<bool> =
                (0..40).map(|_| check_quorum.suspends_heartbeat(acknowledged, 4)).collect();
            let begins = silent.iter().position(|silent| *silent).unwrap();
            assert!((4..=5).contains(&begins), "{silent:?}");
            let sent: Vec<usize> = (begins..40).filter(|beat| !silent[*beat]).collect();
            assert!(sent.len() >= 2 && sent.windows(2).all(|two| two[1] - two[0] == 16), "{sent:?}");
            // A reply, even to a probing heartbeat, ends the silence.
            assert!(!check_quorum.suspends_heartbeat(Some(8), 4));
            assert!(!check_quorum.suspends_heartbeat(Some(8), 4));
        }
    }

    #[test]
    fn the_quorum_stays_lost_until_it_answers() {
        let mut check_quorum = CheckQuorum::default();
        for beat in 1..40 {
            check_quorum.suspends_heartbeat(None, 4);
            assert_eq!(check_quorum.has_lost_quorum(4), beat > 4);
        }
        check_quorum.suspends_heartbeat(Some(1), 4);
        assert!(!check_quorum.has_lost_quorum(4));
    }

    #[test]
    fn a_reset_clears_the_count() {
        let mut check_quorum = CheckQuorum::<u64>::default();
        let silent = (0..10).filter(|_| check_quorum.suspends_heartbeat(None, 4)).count();
        assert!(silent > 0);
        check_quorum.reset();
        assert!(!check_quorum.suspends_heartbeat(None, 4));
    }
}
