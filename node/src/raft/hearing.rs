//! Detects that a leader has lost contact with its quorum (check quorum).
//!
//! A leader that can send but not receive cannot commit anything, yet it keeps its followers from electing
//! another. It therefore stops sending after an election timeout without replies. The idea is from section
//! 6.2 of Ongaro's dissertation on Raft, where such a leader steps down.

/// A silent leader sends one probing heartbeat after every this many timeouts. If all replicas were
/// partitioned from each other and no other leader was elected, the probe restores contact.
const SILENCES: u32 = 4;

/// Counts a leader's unanswered heartbeats. It does not measure time, because a paused process sends none.
#[derive(Debug)]
pub struct Hearing<Time> {
    /// The send time of the last messages that a quorum acknowledged.
    acknowledged: Option<Time>,
    unanswered: u32,
}

impl<Time> Default for Hearing<Time> {
    fn default() -> Self {
        Self { acknowledged: None, unanswered: 0 }
    }
}

impl<Time: PartialEq> Hearing<Time> {
    /// Clears the count. Called when this replica is not the leader or is the only voter.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    /// Call when a heartbeat is due. Returns whether to stay silent until the next one. `acknowledged` is the
    /// send time of the last messages that a quorum acknowledged, and `limit` is how many heartbeats may go
    /// unanswered.
    pub fn is_deaf(&mut self, acknowledged: Option<Time>, limit: u32) -> bool {
        if acknowledged != self.acknowledged {
            *self = Self { acknowledged, unanswered: 0 };
            return false;
        }
        self.unanswered = self.unanswered.saturating_add(1);
        let limit = limit.max(1);
        self.has_lost_quorum(limit) && !self.unanswered.is_multiple_of(limit.saturating_mul(SILENCES))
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
    fn who_is_answered_is_never_silent() {
        let mut hearing = Hearing::default();
        for beat in 0..100 {
            // Each answer takes up to three heartbeats.
            assert!(!hearing.is_deaf(Some(beat / 3), 4), "at {beat}");
        }
    }

    #[test]
    fn who_is_not_answered_falls_silent_and_asks_now_and_then() {
        for acknowledged in [None, Some(7)] {
            let mut hearing = Hearing::default();
            let silent: Vec<bool> = (0..40).map(|_| hearing.is_deaf(acknowledged, 4)).collect();
            let begins = silent.iter().position(|silent| *silent).unwrap();
            assert!((4..=5).contains(&begins), "{silent:?}");
            let sent: Vec<usize> = (begins..40).filter(|beat| !silent[*beat]).collect();
            assert!(sent.len() >= 2 && sent.windows(2).all(|two| two[1] - two[0] == 16), "{sent:?}");
            // A reply, even to a probing heartbeat, ends the silence.
            assert!(!hearing.is_deaf(Some(8), 4));
            assert!(!hearing.is_deaf(Some(8), 4));
        }
    }

    #[test]
    fn the_quorum_stays_lost_until_it_answers() {
        let mut hearing = Hearing::default();
        for beat in 1..40 {
            hearing.is_deaf(None, 4);
            assert_eq!(hearing.has_lost_quorum(4), beat > 4);
        }
        hearing.is_deaf(Some(1), 4);
        assert!(!hearing.has_lost_quorum(4));
    }

    #[test]
    fn a_leader_begins_anew() {
        let mut hearing = Hearing::<u64>::default();
        let silent = (0..10).filter(|_| hearing.is_deaf(None, 4)).count();
        assert!(silent > 0);
        hearing.reset();
        assert!(!hearing.is_deaf(None, 4));
    }
}
