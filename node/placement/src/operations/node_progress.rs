//! The progress of an operation in which every node has a task: a purge or a conversion. Each node counts as one move.

use borough_proto::rest::http_api::{MoveStatus, OperationStatus};
use borough_proto::{NodeId, wire};

use crate::catalog::operations::is_open;
use crate::observe::Observed;

/// How far a node has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeStep {
    /// The node has no task yet.
    Planned,
    /// The node has its task.
    Working,
    /// The catalog has recorded that the node has finished.
    Done,
    /// The operation ended before the node had finished.
    Cancelled,
}

impl NodeStep {
    /// Why `node` cannot make progress at this step. `reported` is the reason in its report, which may be empty.
    pub fn waits(self, observed: &Observed, node: u64, reported: Option<&String>) -> Option<String> {
        match self {
            Self::Done | Self::Cancelled => None,
            Self::Planned | Self::Working if observed.is_up(NodeId(node)) => {
                reported.filter(|why| !why.is_empty()).map(|why| format!("node {node}: {why}"))
            }
            Self::Planned | Self::Working => Some(format!("node {node} is silent")),
        }
    }
}

/// What operators see of one node.
pub(super) struct NodeProgress {
    pub node: u64,
    pub step: NodeStep,
    pub bytes: u64,
    pub bytes_done: u64,
    pub waits: Option<String>,
}

impl NodeProgress {
    fn into_move(self) -> MoveStatus {
        let step = match self.step {
            NodeStep::Planned => "planned",
            NodeStep::Working => "copying",
            NodeStep::Done => "done",
            NodeStep::Cancelled => "cancelled",
        };
        let (node, step) = (Some(self.node), step.to_owned());
        MoveStatus { shard: None, from: node, to: node, bytes: self.bytes, step, waits: self.waits }
    }
}

/// Fills in the total of moves and the bytes, and the list of moves if the caller has asked for it.
pub(super) fn add_up(nodes: Vec<NodeProgress>, operation: &wire::Operation, status: &mut OperationStatus) {
    status.moves_total = nodes.len() as u64;
    if is_open(operation) {
        status.bytes_done = nodes.iter().map(|node| node.bytes_done).sum();
        status.bytes_total = nodes.iter().map(|node| node.bytes).sum();
    } else {
        status.bytes_done = operation.bytes;
        status.bytes_total = operation.bytes;
    }
    if let Some(moves) = &mut status.moves {
        *moves = nodes.into_iter().map(NodeProgress::into_move).collect();
    }
}
