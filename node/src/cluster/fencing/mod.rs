//! One identity, one process (I11): detects copied and outdated data directories, and finds nodes that moved.
//!
//! `runs` stores the directory's lineage, `seeds` its `join` list, `probe` asks addresses who they are, `survey` draws conclusions from
//! the answers, and `addresses` remembers where peers were found. The meta leader's part is `control::admission`.
//!
//! Fencing cannot detect these cases, each of which can lose acknowledged writes:
//!
//! - A node is restored from a snapshot taken since its last start, and its shards' leaders have changed
//!   since. The node then looks like a lagging follower.
//! - Most nodes are restored to an earlier time, so that no node remembers the later writes.
//! - A running virtual machine is cloned together with its memory.
//! - A copy starts while the original runs and reaches some peers, but neither the copy nor the meta leader.
//! - A volume without file locking is mounted twice while the first process is unreachable.
//!
//! While the only leader that could expose an outdated copy is silent, the copy looks exactly like the node restarting
//! beside a dead peer. That node must vote and acknowledge entries, or the others might have no quorum, so the copy does
//! too, even before it is admitted. If the leader then returns, each directory lacks something that the other has
//! acknowledged. Accepting either could lose writes, so both are refused, and the refusal says how to replace the node.
//!
//! A copy of most nodes that starts while the live cluster is stopped counts as a move, and the remaining
//! live nodes may join it.

pub(crate) mod addresses;
pub(crate) mod probe;
pub mod runs;
pub(crate) mod seeds;
pub(crate) mod survey;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::wal::Wal;
use borough_proto::{ReplicaId, wire};

use crate::base::registry::{Registry, Standing};

/// Why a process must not act as the node that its data directory names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "node {node} of this cluster is already running at {addr}, so this directory is a copy or a volume \
         that is mounted twice. To add a node, start it with an empty directory. To move node {node}, stop \
         it first. To copy data to a test cluster, use `borough export --all` and `borough import --all`"
    )]
    AlreadyRunning { node: u64, addr: String },
    #[error(
        "this directory is an outdated copy: node {node} has run from another one since it was made. {REPLACE}"
    )]
    Superseded { node: u64 },
    #[error(
        "this directory is an outdated copy: it lacks writes that this node acknowledged. It was restored \
         from a snapshot, or the disk lost synced data. {REPLACE}"
    )]
    LostWrites,
    #[error(
        "the node belongs to cluster {own}, but the addresses in the setting `join` belong to cluster {other}. \
         Correct that setting, or start with an empty directory to join that cluster"
    )]
    OtherCluster { own: String, other: String },
    #[error(
        "this directory's cluster is already running at {addr}, but this node has a new address and new \
         `join` addresses that do not lead there, so it looks like a copy for a second cluster. Run copies \
         on an isolated network. If you are moving this node, add {addr} to the setting `join`, as in \
         --set join={addr}"
    )]
    SecondCluster { addr: String },
    #[error(
        "this node was removed from the cluster by `borough cluster revive`. Its directory may hold writes that \
         the cluster has lost, which `borough recover` can read. To use the machine again, join with an empty \
         directory"
    )]
    GivenUp,
}

/// The node's original directory can get this too, once a copy has run in its place. An empty directory alone would make
/// `borough serve` create a second cluster.
const REPLACE: &str = "If the node has another directory that the cluster accepts, start it from that. Otherwise \
                       replace the node, even if this is its original directory: check that `borough cluster \
                       status` shows no unavailable shard, move the data directory aside, and join with an empty \
                       one. With `borough serve`, that takes `borough invite ADDRESS --out FILE` where the CA's \
                       key is, and then here `borough serve --join FILE`. Finally, run `borough cluster remove ID \
                       --wait` with the old node's id. If you are restoring the whole cluster from snapshots, \
                       start it once with --take-identity instead";

/// False only under the planted defect that the chaos harness must catch.
pub fn is_enabled() -> bool {
    !defect::has(Defect::CopyWins)
}

/// Whether the log lacks an entry that it acknowledged to a leader. Acknowledged entries are synced (I1), and
/// only a leader of a later term may truncate them.
pub fn lacks(wal: &Wal, registry: &Registry, acknowledged: &wire::Acknowledged) -> bool {
    let replica = ReplicaId(acknowledged.replica);
    match registry.standing(replica) {
        Standing::Removed => false,
        // It never votes again.
        _ if registry.is_damaged(replica) && !wal.groups().contains(&replica) => false,
        Standing::New => true,
        Standing::Held { .. } => wal.group(replica).is_ok_and(|log| {
            // The vote is read last: it is saved before the truncation that it allows.
            let (last, state) = (log.last(), log.state());
            let last = last.into_iter().chain(state.purged).map(|(_, index)| index).max();
            last < Some(acknowledged.index) && state.vote.is_none_or(|vote| vote.term <= acknowledged.term)
        }),
    }
}
