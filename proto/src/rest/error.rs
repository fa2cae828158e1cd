//! Errors of the contract and what a caller may do about them.
//!
//! Retryability is decided from these codes, never from a gRPC status or an HTTP phrase.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::cluster::id::NodeId;
use crate::wire;

mod problem;

pub use problem::{Problem, ProblemMembers, ProblemType};

/// Whether a write took effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Outcome {
    /// Nothing was changed, and nothing will be.
    NotApplied,
    Applied,
    /// It may or may not take effect; a retry with the same idempotency key finds out.
    Unknown,
}

impl From<wire::Outcome> for Outcome {
    fn from(outcome: wire::Outcome) -> Self {
        match outcome {
            wire::Outcome::NotApplied => Self::NotApplied,
            wire::Outcome::Applied => Self::Applied,
            // An outcome this build does not know must not be taken for a failure.
            wire::Outcome::Unknown | wire::Outcome::Unspecified => Self::Unknown,
        }
    }
}

/// What a router or direct client does about a [`wire::Fault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryAdvice {
    /// Send the same request, under the same session and sequence, to this node.
    At(NodeId),
    /// Send it again to whichever replica comes next, after the pause.
    After(Duration),
    /// Fetch the cluster map first.
    RefreshMap,
    /// The same request gets the same answer: tell the caller.
    Never,
}

/// Pause between attempts while a shard elects a leader.
const ELECTION_PAUSE: Duration = Duration::from_millis(25);

impl wire::Fault {
    /// A fault with the outcome that its code implies.
    pub fn new(code: wire::FaultCode, detail: impl Into<String>) -> Self {
        use wire::FaultCode as Code;
        let outcome = match code {
            Code::OutcomeUnknown | Code::DeadlineExceeded | Code::Internal | Code::Unspecified => {
                wire::Outcome::Unknown
            }
            Code::NotLeader
            | Code::WrongEpoch
            | Code::Busy
            | Code::NotFresh
            | Code::UnknownCollection
            | Code::DiskFull
            | Code::Restoring
            | Code::ChangesFull
            | Code::Invalid
            | Code::OutdatedNode
            | Code::Contended
            | Code::Sealed
            | Code::ShuttingDown => wire::Outcome::NotApplied,
        };
        Self {
            code: code.into(),
            detail: detail.into(),
            outcome: outcome.into(),
            leader_node: 0,
            retry_after_ms: 0,
            needs_bytes: 0,
        }
    }

    /// The same fault with another outcome, where the code alone does not tell.
    #[must_use]
    pub fn with_outcome(mut self, outcome: wire::Outcome) -> Self {
        self.outcome = outcome.into();
        self
    }

    /// This node does not lead; `leader` probably does.
    pub fn not_leader(leader: Option<NodeId>) -> Self {
        let mut fault = Self::new(wire::FaultCode::NotLeader, "this node does not lead the shard");
        fault.leader_node = leader.map_or(0, NodeId::get);
        fault
    }

    /// What to do next. Resending under the same session is always safe; `Never` is for what cannot change.
    pub fn retry(&self) -> RetryAdvice {
        use wire::FaultCode as Code;
        let pause = Duration::from_millis(u64::from(self.retry_after_ms));
        match self.code() {
            Code::NotLeader if self.leader_node != 0 => RetryAdvice::At(NodeId(self.leader_node)),
            Code::NotLeader | Code::NotFresh | Code::ShuttingDown | Code::OutcomeUnknown => {
                RetryAdvice::After(pause.max(ELECTION_PAUSE))
            }
            Code::WrongEpoch | Code::UnknownCollection | Code::Sealed => RetryAdvice::RefreshMap,
            Code::Busy => RetryAdvice::After(pause.max(Duration::from_millis(10))),
            Code::DeadlineExceeded
            | Code::DiskFull
            | Code::Restoring
            | Code::ChangesFull
            | Code::Invalid
            | Code::OutdatedNode
            | Code::Contended
            | Code::Internal
            | Code::Unspecified => RetryAdvice::Never,
        }
    }

    /// The reply would exceed the caller's credit.
    pub fn needs_credit(bytes: usize) -> Self {
        let fault =
            Self::new(wire::FaultCode::Busy, "the reply needs more memory than the router has reserved");
        Self { needs_bytes: bytes as u64, ..fault }
    }
}

impl wire::Op {
    /// Whether the operation is part of a locked read.
    pub fn returns_document(&self) -> bool {
        matches!(self.action, Some(wire::op::Action::Check(check)) if check.return_bytes_max > 0)
    }

    /// Whether a missing document skips the operation.
    pub fn if_exists(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.if_exists)
    }

    /// Whether a transaction's operation has `return`.
    pub fn has_return(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.returns)
    }

    /// Whether its reply leaves out the document that it produces.
    pub fn omits_document(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.omits_document)
    }

    /// Whether it is a patch, an add or an update whose reply has the resulting document.
    pub fn shows_edited_document(&self) -> bool {
        use wire::op::Action;
        matches!(self.action, Some(Action::Merge(_) | Action::Add(_) | Action::Update(_)))
            && !self.omits_document()
    }

    /// Whether it deletes a partition.
    pub fn deletes_all(&self) -> bool {
        matches!(self.action, Some(wire::op::Action::DeleteAll(_)))
    }

    /// Its options, if it deletes one document in steps.
    pub fn in_steps(&self) -> Option<&wire::InSteps> {
        self.options.as_ref()?.in_steps.as_ref()
    }

    /// Its mark, if a restore makes it.
    pub fn restored(&self) -> Option<&wire::Restored> {
        self.options.as_ref()?.restored.as_deref()
    }

    /// Whether it is one step of a deletion, whose documents apply chooses.
    pub fn is_stepwise(&self) -> bool {
        self.deletes_all() || self.in_steps().is_some()
    }

    /// The collections that it may change or read.
    pub fn collections(&self) -> impl Iterator<Item = u32> + Clone {
        let (first, second): (&[u32], &[u32]) = match &self.action {
            Some(wire::op::Action::DeleteAll(all)) => (all.collections.as_slice(), all.protected.as_slice()),
            _ => (std::slice::from_ref(&self.collection), &[]),
        };
        first.iter().chain(second).copied()
    }

    /// Whether it removes the expiry time that a patch, an add or an update would keep.
    pub fn clears_expiry(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.no_expiry)
    }

    /// Whether it may store a document, to which rules apply.
    pub fn stores(&self) -> bool {
        use wire::op::Action;
        match self.action {
            Some(Action::Put(_) | Action::Merge(_) | Action::Add(_) | Action::Update(_)) => true,
            Some(Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_) | Action::Reindex(_)) | None => {
                false
            }
        }
    }
}

impl wire::CommandReply {
    /// Leaves out the documents that patches, adds and updates produced, unless the caller asked for them.
    pub fn omit_merged_documents(&mut self) {
        let replies = self.units.iter_mut().flat_map(|unit| &mut unit.ops);
        let produced = |op: &&mut wire::OpReply| op.status() != wire::OpStatus::Checked && !op.returned;
        replies.filter(produced).for_each(|op| op.document = bytes::Bytes::new());
    }
}

impl wire::OpReply {
    /// Whether the operation was applied.
    pub fn succeeded(&self) -> bool {
        use wire::OpStatus::{Checked, Created, Deleted, Merged, Replaced, Skipped};
        matches!(self.status(), Created | Replaced | Merged | Deleted | Checked | Skipped)
    }
}

impl wire::UnitReply {
    /// Leaves out the keys that refusals name. In a stored response, they would outlast an erasure.
    pub fn omit_culprits(&mut self) {
        self.ops.iter_mut().for_each(|op| op.culprit = None);
    }

    /// Whether the unit has no outcome yet and may be proposed again.
    pub fn is_blocked(&self) -> bool {
        self.ops.first().is_some_and(|op| op.status() == wire::OpStatus::Blocked)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outcome_of_a_newer_build_is_unknown_not_failed() {
        assert_eq!(Outcome::from(wire::Outcome::Unspecified), Outcome::Unknown);
        let fault = wire::Fault { code: 999, ..Default::default() };
        assert_eq!(fault.retry(), RetryAdvice::Never);
    }

    #[test]
    fn a_hint_is_followed() {
        assert_eq!(wire::Fault::not_leader(Some(NodeId(3))).retry(), RetryAdvice::At(NodeId(3)));
        assert!(matches!(wire::Fault::not_leader(None).retry(), RetryAdvice::After(_)));
    }
}
