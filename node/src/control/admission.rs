//! The meta leader's decision whether a process may register as a node (I11).
//!
//! It is taken before the command enters the log, so that catalog replicas of all versions apply the same (I5).

use std::sync::Arc;
use std::time::Duration;

use borough_placement::catalog::unconfirmed::too_early;
use borough_proto::cluster::format;
use borough_proto::cluster::membership::invitation_of;
use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::{NodeId, wire};

use crate::cluster::fencing::{self, Refusal, probe};
use crate::node::{Control, Node};
use crate::raft::{Group, Reply, proposal};

/// Every live node has reported to a new meta leader after this long.
pub const REPORTS_DUE: Duration = Duration::from_secs(1);

/// The refusal of a join or a watch.
pub(crate) const TOO_OLD: &str =
    "this process is older than release 0.7, and cannot work with this cluster; upgrade it";

enum Decision {
    Admit,
    /// The recorded process may still be alive.
    Retry,
    Refuse(Refusal),
}

/// Registers the process or refuses it. `None` means that it should ask again.
pub async fn register(
    node: &Arc<Node>,
    meta: Arc<Group>,
    mut join: wire::JoinRequest,
) -> Option<wire::CatalogReply> {
    meta.read_index().await.ok()?;
    let is_recent = format::supported_by(&join.version) >= format::OLDEST;
    let Some(lineage) = join.runs.parse::<Lineage>().ok().filter(|_| is_recent) else {
        return Some(wire::CatalogReply { refused: TOO_OLD.to_owned(), ..Default::default() });
    };
    if has_unused_invitation(&node.control, &join) {
        let answer = probe::ask(&node.peers, &join.addr, &wire::Probe::default()).await;
        if answer.and_then(|answer| answer.probe).is_none_or(|reply| reply.runs != join.runs) {
            return Some(too_early(format!(
                "the cluster cannot reach this machine at {}; check that address, and open its port in the firewall",
                join.addr
            )));
        }
    }
    join.runs.clear();
    let record = record_of(&node.control, &join);
    if let Some(record) = record.as_ref().filter(|_| fencing::is_enabled()) {
        match decide(node, &meta, record, &join, lineage).await {
            Decision::Admit => {}
            Decision::Retry => return None,
            Decision::Refuse(refusal) => {
                tracing::warn!(
                    node = record.id,
                    addr = join.addr,
                    "refused a process that runs from a copied data directory"
                );
                return Some(wire::CatalogReply { refused: refusal.to_string(), ..Default::default() });
            }
        }
    }
    let one_at_a_time = Arc::clone(&node.control.admitting).lock_owned().await;
    if record_of(&node.control, &join) != record {
        return None;
    }
    // In a task of its own, so that the lock is held until the entry is applied even if the caller gives up.
    let proposing = node.tasks.spawn(async move {
        let command = wire::CatalogCommand { change: Some(wire::catalog_command::Change::Join(join)) };
        let result = meta.propose(proposal(&command)).await;
        drop(one_at_a_time);
        result
    });
    match proposing.await.ok()?.ok()?.1 {
        Reply::Catalog(reply) => Some(reply),
        Reply::None | Reply::Shard(_) | Reply::Undecodable => None,
    }
}

/// Only invited nodes are sure to listen before they join. The catalog answers those whose invitation it knows.
fn has_unused_invitation(control: &Control, join: &wire::JoinRequest) -> bool {
    let invitation = invitation_of(&join.incarnation);
    invitation.is_some()
        && control.catalog.catalog().incarnations.keys().all(|known| invitation_of(known) != invitation)
}

/// The catalog's record of the member that `join` would replace.
fn record_of(control: &Control, join: &wire::JoinRequest) -> Option<wire::NodeInfo> {
    let catalog = control.catalog.catalog();
    let id = *catalog.incarnations.get(&join.incarnation)?;
    catalog.map?.nodes.into_iter().find(|info| info.id == id && info.state() != wire::NodeState::Removed)
}

async fn decide(
    node: &Node,
    meta: &Group,
    record: &wire::NodeInfo,
    join: &wire::JoinRequest,
    lineage: Lineage,
) -> Decision {
    let (_, recorded) = Run::split_version(&record.version);
    let (_, joining) = Run::split_version(&join.version);
    if joining == recorded {
        return Decision::Admit;
    }
    if !lineage.descends_from(recorded) {
        return Decision::Refuse(Refusal::Superseded { node: record.id });
    }
    let answer = probe::ask(&node.peers, &record.addr, &wire::Probe::default()).await;
    if let Some(answer) = answer.filter(|answer| answer.cluster_id == node.map.get().cluster_id()) {
        // The original wins even if it has just restarted and is not admitted yet.
        let holds = match answer.probe {
            None => recorded.is_none(),
            Some(reply) => reply.runs.parse::<Lineage>().is_ok_and(|theirs| {
                let run = Some(theirs.current());
                run == recorded
                    || (reply.node == record.id && run != joining && theirs.descends_from(recorded))
            }),
        };
        if holds {
            return Decision::Refuse(Refusal::AlreadyRunning { node: record.id, addr: record.addr.clone() });
        }
    }
    if join.addr == record.addr {
        return Decision::Admit;
    }
    // The node has moved, or the recorded process is alive behind a broken link. Its reports tell which.
    let id = NodeId(record.id);
    let (term, map) = (meta.view().term, node.control.catalog.map());
    let mut observed = node.control.observed.lock();
    observed.lead(term).tick(&map);
    let reporting = observed.is_up(id)
        && observed.latest(id).is_some_and(|report| !report.leaving && report.version != join.version);
    if reporting || observed.listens_for() < REPORTS_DUE { Decision::Retry } else { Decision::Admit }
}
