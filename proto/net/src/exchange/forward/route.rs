//! Which node to ask next. Pure: it decides from the map, the hints and what was tried, and sends nothing.

use borough_proto::cluster::cluster_map::ClusterMap;
use borough_proto::cluster::id::{NodeId, ShardId};
use borough_proto::wire;

use crate::exchange::topology::Topology;

/// What one request has tried in this round. A round ends when no replica is left.
#[derive(Debug)]
pub(super) struct Route<'a> {
    /// Any replica may answer, not only the leader.
    anyone: bool,
    /// While any replica may answer, those in this zone are asked first.
    zone: Option<&'a str>,
    /// The node in this process, which is asked even before those.
    own: Option<NodeId>,
    /// Named by the last fault.
    hint: Option<NodeId>,
    failed: Vec<NodeId>,
    /// Hints followed in a row.
    redirects: u32,
}

/// Hints followed at once; after that replicas disagree about the leader and need a moment.
const REDIRECTS_MAX: u32 = 2;

impl<'a> Route<'a> {
    pub(super) fn new(anyone: bool) -> Self {
        Self { anyone, zone: None, own: None, hint: None, failed: Vec::new(), redirects: 0 }
    }

    pub(super) fn near(self, zone: Option<&'a str>) -> Self {
        Self { zone, ..self }
    }

    pub(super) fn beside(self, own: Option<NodeId>) -> Self {
        Self { own, ..self }
    }

    pub(super) fn anyone(&self) -> bool {
        self.anyone
    }

    /// The next node, and the shard's epoch to name. `load` is how busy a node is, `None` when it cannot be called.
    /// `None` ends the round: all replicas may be tried again after a pause.
    pub(super) fn next(
        &mut self,
        topology: &Topology,
        shard: ShardId,
        load: impl Fn(NodeId) -> Option<usize>,
    ) -> Option<(NodeId, u64)> {
        let map = topology.map();
        // A shard that was replaced meanwhile forwards the request.
        let info = map.shard(shard).or_else(|| Some(map.replaced(shard)?.1))?;
        let picked = self.pick(topology, info, load);
        if picked.is_none() {
            self.failed.clear();
            self.redirects = 0;
        }
        picked.map(|node| (node, info.epoch))
    }

    fn pick(
        &mut self,
        topology: &Topology,
        info: &wire::ShardInfo,
        load: impl Fn(NodeId) -> Option<usize>,
    ) -> Option<NodeId> {
        if let Some(hint) = self.hint.take().filter(|hint| !self.failed.contains(hint)) {
            return Some(hint);
        }
        let leader = || topology.leader(ShardId(info.id)).filter(|leader| !self.failed.contains(leader));
        if !self.anyone
            && let Some(leader) = leader()
        {
            return Some(leader);
        }
        if self.anyone {
            if let Some(own) = own_replica(info, self.own, &load).filter(|own| !self.failed.contains(own)) {
                return Some(own);
            }
            let mut local = local_replicas(topology.map(), info, self.zone, &load);
            local.retain(|node| !self.failed.contains(node));
            if !local.is_empty() {
                return less_busy(&local, load);
            }
        }
        let untried = |role| {
            let replicas = info.replicas.iter().filter(move |replica| replica.role() == role);
            replicas.map(|replica| NodeId(replica.node)).filter(|node| !self.failed.contains(node))
        };
        let voters: Vec<NodeId> = untried(wire::ReplicaRole::Voter).collect();
        if self.anyone {
            if !voters.is_empty() {
                return less_busy(&voters, load);
            }
            if let Some(leader) = leader() {
                return Some(leader);
            }
        }
        // One on its way out may still lead.
        any_of(&voters).or_else(|| untried(wire::ReplicaRole::Leaving).next())
    }

    /// `node` could not answer: not again in this round.
    pub(super) fn fail(&mut self, node: NodeId) {
        if !self.failed.contains(&node) {
            self.failed.push(node);
        }
    }

    /// Asks `node` first.
    pub(super) fn prefer(&mut self, node: Option<NodeId>) {
        self.hint = node;
    }

    /// Only the leader will do from now on.
    pub(super) fn leader_only(&mut self) {
        self.anyone = false;
    }

    /// `from` named `leader`. Answers whether to go there at once.
    pub(super) fn redirect(&mut self, from: NodeId, leader: NodeId) -> bool {
        self.anyone = false;
        self.redirects += 1;
        let follow = leader != from && !self.failed.contains(&leader) && self.redirects <= REDIRECTS_MAX;
        if follow {
            self.hint = Some(leader);
        } else {
            self.failed.clear();
            self.redirects = 0;
        }
        follow
    }
}

/// `own`, the node in this process, if it votes in the shard and can be called.
pub(super) fn own_replica(
    info: &wire::ShardInfo,
    own: Option<NodeId>,
    load: impl Fn(NodeId) -> Option<usize>,
) -> Option<NodeId> {
    let own = own?;
    let replica = info.replicas.iter().find(|replica| replica.node == own.get())?;
    (replica.role() != wire::ReplicaRole::Learner && load(own).is_some()).then_some(own)
}

/// The nodes in `zone` that vote in the shard and can be called. A leaving replica votes until its move ends.
pub(super) fn local_replicas(
    map: &ClusterMap,
    info: &wire::ShardInfo,
    zone: Option<&str>,
    load: impl Fn(NodeId) -> Option<usize>,
) -> Vec<NodeId> {
    let Some(zone) = zone else { return Vec::new() };
    let voters = info.replicas.iter().filter(|replica| replica.role() != wire::ReplicaRole::Learner);
    let is_local = |&node: &NodeId| map.node(node).is_some_and(|node| node.zone == zone);
    voters.map(|replica| NodeId(replica.node)).filter(is_local).filter(|&node| load(node).is_some()).collect()
}

fn any_of(nodes: &[NodeId]) -> Option<NodeId> {
    if nodes.is_empty() {
        return None;
    }
    nodes.get(rand::random_range(0..nodes.len())).copied()
}

/// The less busy of two taken at random: nearly as even as the least busy of all, without a stampede to it.
fn less_busy(nodes: &[NodeId], load: impl Fn(NodeId) -> Option<usize>) -> Option<NodeId> {
    let first = any_of(nodes)?;
    let others: Vec<NodeId> = nodes.iter().copied().filter(|&node| node != first).collect();
    let Some(second) = any_of(&others) else { return Some(first) };
    let busy = |node| load(node).unwrap_or(usize::MAX);
    Some(if busy(second) < busy(first) { second } else { first })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Node `n` is in zone `zn`.
    fn topology(voters: &[u64]) -> Topology {
        let replica = |&node| wire::ReplicaInfo { id: node, node, role: wire::ReplicaRole::Voter.into() };
        let replicas = voters.iter().map(replica).collect();
        let node = |&id| wire::NodeInfo { id, zone: format!("z{id}"), ..Default::default() };
        let map = wire::ClusterMap {
            epoch: 1,
            nodes: voters.iter().map(node).collect(),
            shards: vec![wire::ShardInfo { id: 0, first: 0, last: u64::MAX, epoch: 9, replicas }],
            ..Default::default()
        };
        Topology::new(Arc::new(ClusterMap::try_from(map).unwrap()), &Topology::default())
    }

    const SHARD: ShardId = ShardId(0);

    #[test]
    fn the_leader_is_asked_first_and_every_replica_once_a_round() {
        let topology = topology(&[1, 2, 3]);
        topology.set_leader(SHARD, NodeId(2));
        let mut route = Route::new(false);
        let mut asked = Vec::new();
        while let Some((node, epoch)) = route.next(&topology, SHARD, |_| None) {
            assert_eq!(epoch, 9);
            asked.push(node);
            route.fail(node);
        }
        assert_eq!(asked[0], NodeId(2));
        asked.sort_unstable();
        assert_eq!(asked, [NodeId(1), NodeId(2), NodeId(3)]);
        assert_eq!(route.next(&topology, SHARD, |_| None).unwrap().0, NodeId(2), "a new round");
    }

    #[test]
    fn hints_are_followed_but_not_in_circles() {
        let topology = topology(&[1, 2]);
        let mut route = Route::new(false);
        assert!(route.redirect(NodeId(1), NodeId(2)));
        assert_eq!(route.next(&topology, SHARD, |_| None).unwrap().0, NodeId(2));
        assert!(route.redirect(NodeId(2), NodeId(1)));
        assert!(!route.redirect(NodeId(1), NodeId(2)), "a pause first");
        route.fail(NodeId(1));
        assert!(!route.redirect(NodeId(2), NodeId(1)), "it just failed");
    }

    #[test]
    fn reads_that_anyone_may_answer_go_to_the_less_busy() {
        let topology = topology(&[1, 2]);
        topology.set_leader(SHARD, NodeId(1));
        for _ in 0..20 {
            let mut route = Route::new(true);
            let load = |node| if node == NodeId(1) { Some(5) } else { Some(1) };
            assert_eq!(route.next(&topology, SHARD, load).unwrap().0, NodeId(2));
            route.leader_only();
            assert_eq!(route.next(&topology, SHARD, load).unwrap().0, NodeId(1));
        }
    }

    #[test]
    fn the_local_replica_is_asked_first_unless_it_is_dead_or_too_stale() {
        let topology = topology(&[1, 2, 3]);
        topology.set_leader(SHARD, NodeId(1));
        let local = NodeId(2);
        let near = |anyone| Route::new(anyone).near(Some("z2"));
        let busy = |node| Some(if node == local { 100 } else { 0 });
        for _ in 0..20 {
            let mut route = near(true);
            assert_eq!(route.next(&topology, SHARD, busy).unwrap().0, local);
            route.fail(local);
            assert_ne!(route.next(&topology, SHARD, busy).unwrap().0, local, "it failed");
            let dead = |node| (node != local).then_some(0);
            assert_ne!(near(true).next(&topology, SHARD, dead).unwrap().0, local, "it cannot be called");
        }
        let mut too_stale = near(true);
        too_stale.leader_only();
        for mut route in [too_stale, near(false)] {
            assert_eq!(route.next(&topology, SHARD, busy).unwrap().0, NodeId(1));
        }
    }

    #[test]
    fn the_node_in_this_process_is_asked_before_its_zone_if_it_has_a_replica() {
        let topology = topology(&[1, 2, 3]);
        topology.set_leader(SHARD, NodeId(1));
        let route = |anyone, own| Route::new(anyone).near(Some("z2")).beside(Some(NodeId(own)));
        let next = |route: &mut Route<'_>| route.next(&topology, SHARD, |_| Some(0)).unwrap().0.get();
        let mut stale = route(true, 3);
        assert_eq!(next(&mut stale), 3);
        stale.fail(NodeId(3));
        assert_eq!(next(&mut stale), 2, "it failed");
        assert_eq!(next(&mut route(true, 4)), 2, "it has no replica");
        assert_eq!(next(&mut route(false, 3)), 1, "only the leader may answer");
    }

    #[test]
    fn a_zone_without_nodes_leaves_the_choice_to_the_load() {
        let topology = topology(&[1, 2]);
        for idle in [NodeId(1), NodeId(2)] {
            let load = |node| Some(usize::from(node != idle));
            assert_eq!(Route::new(true).near(Some("z9")).next(&topology, SHARD, load).unwrap().0, idle);
        }
    }

    #[test]
    fn a_map_without_replicas_names_nobody() {
        assert!(Route::new(false).next(&topology(&[]), SHARD, |_| None).is_none());
        assert!(Route::new(true).next(&Topology::default(), SHARD, |_| None).is_none());
    }
}
