//! What the nodes and the meta leader agree on while nodes join and replicas change.

use std::time::Duration;

/// A replica cannot take over once it needs longer than this to apply what its group has committed.
pub const LAG_MAX: Duration = Duration::from_secs(5);
/// Callers slow down while every follower needs longer than this, and such a follower is the last choice as leader.
pub const LAG_TARGET: Duration = Duration::from_millis(1500);
/// How many entries a learner may lag behind and still become a voter.
pub const CAUGHT_UP_LAG_MAX: u64 = 256;

/// What a change of members or of the leader is still waiting for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wait {
    pub reason: String,
    /// A new replica is catching up. That is progress, not a failure.
    pub catching_up: bool,
}

impl From<String> for Wait {
    fn from(reason: String) -> Self {
        Self { reason, catching_up: false }
    }
}

impl From<&str> for Wait {
    fn from(reason: &str) -> Self {
        reason.to_owned().into()
    }
}

/// The invitation that an incarnation was made for, if any. An incarnation identifies one data directory.
pub fn invitation_of(incarnation: &str) -> Option<&str> {
    incarnation.split_once('/').map(|(invitation, _)| invitation)
}
