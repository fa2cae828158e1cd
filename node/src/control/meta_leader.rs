//! Finding the meta leader: what only it can do is done here when this node leads, or forwarded to it.

use std::sync::Arc;
use std::time::Duration;

use borough_net::exchange::fence::FencedChannel;
use borough_net::exchange::leader::{Failure, call_leader, candidates};
use borough_placement::catalog::{format, unconfirmed};
use borough_placement::observe::Observed;
use borough_proto::cluster::format::{Feature, OLDEST};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::cluster_client::ClusterClient;
use borough_proto::{NodeId, wire};
use tokio::time::Instant;

use super::admission;
use super::operate::hear_all;
use crate::node::Node;
use crate::raft::{Group, ProposeError, Reply, stamped_proposal};

/// One member's time to answer.
const CALL_MAX: Duration = Duration::from_secs(2);
/// For a quorum to say that this node leads: well within `CALL_MAX`, with what is done after it.
const CONFIRM_MAX: Duration = Duration::from_millis(500);

/// Who is asked.
pub enum Target {
    Local,
    Remote(Box<ClusterClient<FencedChannel>>),
}

/// What a member of the meta group answered.
pub enum Asked<T> {
    Done(T),
    /// It does not lead; who does, as far as it knows.
    Elsewhere(Option<NodeId>),
}

impl<T> Asked<T> {
    /// From a reply with these two fields.
    pub fn of(not_leader: bool, leader_node: u64, reply: T) -> Self {
        if not_leader {
            Self::Elsewhere((leader_node != 0).then_some(NodeId(leader_node)))
        } else {
            Self::Done(reply)
        }
    }
}

/// Why the meta leader did not answer.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    #[error("the cluster is not initialised: run `borough cluster init`")]
    NoCluster,
    #[error("timed out waiting for the meta leader")]
    NoLeader,
}

/// Asks members of the meta group until the leader answers or `deadline` passes.
pub async fn ask<T, F>(
    node: &Arc<Node>,
    deadline: Instant,
    call: impl Fn(Target) -> F,
) -> Result<T, MetaError>
where
    F: Future<Output = Option<Asked<T>>>,
{
    let attempt = |member| {
        let target = if member == node.node_id() {
            Some(Target::Local)
        } else {
            node.peers.client(member).ok().map(|client| Target::Remote(Box::new(client)))
        };
        let asking = target.map(|target| Box::pin(call(target)));
        async move { asking?.await }
    };
    ask_nodes(node, deadline, attempt).await
}

/// [`ask`], for a call of another service than `Cluster`.
pub(crate) async fn ask_nodes<T, F>(
    node: &Arc<Node>,
    deadline: Instant,
    call: impl Fn(NodeId) -> F,
) -> Result<T, MetaError>
where
    F: Future<Output = Option<Asked<T>>>,
{
    node.map.get().meta().ok_or(MetaError::NoCluster)?;
    let members = |_| candidates(node.map.get().meta(), node.meta().and_then(|group| group.leader_node()));
    let attempt = |member| {
        let asking = call(member);
        let until = deadline.min(Instant::now() + node.peers.round_trips.extend(CALL_MAX, 3));
        async move {
            match tokio::time::timeout_at(until, asking).await? {
                Some(Asked::Done(answer)) => Ok(answer),
                Some(Asked::Elsewhere(leader)) => Err(Failure::Refused(wire::Fault::not_leader(leader))),
                None => Err(Failure::NoReply("the call failed".to_owned())),
            }
        }
    };
    call_leader(deadline, members, attempt).await.map_err(|_| MetaError::NoLeader)
}

/// Puts a command into the catalog, wherever its leader is.
///
/// # Errors
/// [`MetaError`]; the command may then still take effect, and all of them may be sent again.
pub async fn propose(
    node: &Arc<Node>,
    command: wire::CatalogCommand,
    deadline: Instant,
) -> Result<wire::CatalogReply, MetaError> {
    ask(node, deadline, |target| {
        let command = command.clone();
        async move {
            let reply = match target {
                Target::Local => propose_local(node, &command).await,
                Target::Remote(mut client) => client.propose(command).await.ok()?.into_inner(),
            };
            Some(match reply.reply {
                Some(done) if !reply.not_leader => Asked::Done(done),
                _ => Asked::Elsewhere((reply.leader_node != 0).then_some(NodeId(reply.leader_node))),
            })
        }
    })
    .await
}

/// The command for a caller's batch, which may only change definitions.
pub(crate) fn definitions(node: &Node, mut batch: wire::CatalogBatch) -> Result<Change, &'static str> {
    if !node.map.get().has(Feature::CatalogBatches) {
        return Err(
            "changing many definitions at once needs a newer data format; run `borough cluster upgrade`",
        );
    }
    for command in &mut batch.commands {
        match &mut command.change {
            Some(Change::Index(change)) => change.stamp_ms = crate::base::clock::now_ms(),
            Some(Change::PutCollection(_) | Change::SetChanges(_)) => {}
            _ => return Err("the batch has a command that changes no definition"),
        }
    }
    Ok(Change::Batch(batch))
}

/// This node's replica of the catalog if it leads, once a quorum was asked: a leader that was stopped does not know that another
/// was elected, and learns it so. Where no quorum answers what it knows is better than nothing.
pub async fn leading(node: &Node) -> Option<Arc<Group>> {
    let meta = node.meta().filter(|meta| meta.is_leader())?;
    match tokio::time::timeout(meta.extend_wait(CONFIRM_MAX, 1), meta.read_index()).await {
        Ok(Ok(_)) => {}
        Ok(Err(error)) => tracing::debug!(%error, "failed to confirm meta leadership"),
        Err(_) => tracing::debug!("timed out confirming meta leadership"),
    }
    // One that hears nobody still counts as leading; who was told of another leader does not.
    Some(meta).filter(|meta| meta.is_leader())
}

/// Puts a command into the catalog if this node leads it.
pub async fn propose_local(node: &Arc<Node>, command: &wire::CatalogCommand) -> wire::ProposeReply {
    let elsewhere = |leader: Option<NodeId>| wire::ProposeReply {
        reply: None,
        not_leader: true,
        leader_node: leader.map_or(0, NodeId::get),
    };
    let Some(meta) = node.meta() else { return elsewhere(None) };
    if let Some(Change::Join(join)) = &command.change {
        return match admission::register(node, Arc::clone(&meta), join.clone()).await {
            Some(reply) => wire::ProposeReply { reply: Some(reply), ..Default::default() },
            None => elsewhere(meta.leader_node()),
        };
    }
    if meta.is_leader()
        && let Some(refusal) = refuse_format(node, &meta, command).await
    {
        return wire::ProposeReply { reply: Some(refusal), ..Default::default() };
    }
    // Callers repeat a command that comes too early, so it is kept out of the log.
    if let Some(change) = command.change.as_ref().filter(|_| meta.is_leader())
        && let Some(refusal) = unconfirmed::refusal(node.map.get().wire(), change)
    {
        return wire::ProposeReply { reply: Some(refusal), ..Default::default() };
    }
    match meta.propose(stamped_proposal(command, crate::base::clock::now_ms())).await {
        Ok((_, Reply::Catalog(reply))) => wire::ProposeReply { reply: Some(reply), ..Default::default() },
        Ok((_, Reply::None | Reply::Shard(_) | Reply::Undecodable)) | Err(ProposeError::Unknown(_)) => {
            elsewhere(None)
        }
        Err(ProposeError::NotLeader { leader }) => elsewhere(leader),
    }
}

/// The format rises beyond [`OLDEST`] only while every node is up with a version that supports it: a node that is down
/// may be in the middle of a rollback. Below it there is no rollback, so the catalog's own check is enough.
async fn refuse_format(
    node: &Node,
    meta: &Group,
    command: &wire::CatalogCommand,
) -> Option<wire::CatalogReply> {
    let map = node.map.get();
    if map.wire().format < OLDEST || !format::is_raised_by(map.wire(), command) {
        return None;
    }
    hear_all(node, meta.view().term, admission::REPORTS_DUE).await;
    refusal_by_nodes(map.wire(), &node.control.observed.lock(), command)
}

fn refusal_by_nodes(
    map: &wire::ClusterMap,
    observed: &Observed,
    command: &wire::CatalogCommand,
) -> Option<wire::CatalogReply> {
    // A node reports before it has registered, so the catalog may not know yet that it was rolled back.
    let mut reported = map.clone();
    for info in &mut reported.nodes {
        if let Some(report) = observed.latest(NodeId(info.id)) {
            info.version.clone_from(&report.version);
        }
    }
    format::refusal(map, command).or_else(|| format::refusal(&reported, command)).or_else(|| {
        let is_up = |id| observed.is_up(id) && observed.latest(id).is_some_and(|report| !report.leaving);
        let mut members = map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed);
        let down = members.find(|info| !is_up(NodeId(info.id)))?;
        let refused = format!(
            "node {} ({}) is down, so its version cannot be confirmed; start or remove it before the data format can rise",
            down.id, down.addr
        );
        Some(wire::CatalogReply { refused, outdated_node: true, ..Default::default() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rolled_back_node_blocks_the_format_before_it_has_registered() {
        let (new, old) = ("0.8.0+f8.run", "0.7.0+f7.run");
        let nodes = vec![wire::NodeInfo { id: 1, version: new.to_owned(), ..Default::default() }];
        let map = wire::ClusterMap { format: 7, nodes, ..Default::default() };
        let command = wire::CatalogCommand { change: Some(Change::RaiseFormat(8)) };
        let refusal = |version: &str| {
            let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(900));
            observed.report(wire::NodeReport { node: 1, version: version.to_owned(), ..Default::default() });
            refusal_by_nodes(&map, &observed, &command)
        };
        assert_eq!(refusal(new), None);
        let refused = refusal(old).expect("the format rose");
        assert!(refused.outdated_node && refused.refused.contains("too old"), "{refused:?}");
    }
}
