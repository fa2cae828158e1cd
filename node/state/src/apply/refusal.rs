//! Why an operation, a unit or a whole entry is not applied. A refusal travels as an error, but is a normal outcome.

use borough_node_storage::store::StoreError;
use borough_proto::wire;

use crate::keys;

/// Why a unit is rolled back.
#[derive(Debug)]
pub(crate) enum Refusal {
    /// The unit's current operation fails with this reply, and the others are aborted.
    Operation(Box<wire::OpReply>),
    /// The unit has no outcome yet, and its sender tries it again.
    Blocked,
}

impl Refusal {
    /// Names the document under `key` as the cause.
    pub fn blaming(mut self, key: &[u8]) -> Self {
        if let Self::Operation(reply) = &mut self {
            reply.culprit = keys::parse_key(key).map(Box::new);
        }
        self
    }
}

/// Why apply does not go on: a refusal, which becomes a reply, or a storage error, which ends the batch.
#[derive(Debug)]
pub(crate) enum Stop<Why = Refusal> {
    Refused(Why),
    Store(StoreError),
}

/// Blocks the unit if it `must_wait`.
pub(crate) fn blocked_if(must_wait: bool) -> Result<(), Refusal> {
    if must_wait { Err(Refusal::Blocked) } else { Ok(()) }
}

impl<Why> From<StoreError> for Stop<Why> {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl From<Refusal> for Stop {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<wire::OpReply> for Refusal {
    fn from(reply: wire::OpReply) -> Self {
        Self::Operation(Box::new(reply))
    }
}

impl From<wire::OpReply> for Stop {
    fn from(reply: wire::OpReply) -> Self {
        Self::Refused(reply.into())
    }
}
