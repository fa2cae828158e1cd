//! What the answers to a round of probes mean for this node. Pure: no network and no clock.

use std::collections::{BTreeMap, BTreeSet};

use borough_node_storage::identity::Identity;
use borough_proto::cluster::run::{Lineage, Run};
use borough_proto::{ClusterMap, NodeId, wire};

use super::Refusal;
use super::probe::{Answers, peers_of};

/// The conclusions from one round.
#[derive(Debug, Default)]
pub struct Survey {
    /// Nodes of this cluster that accept this process, and where they answered.
    pub found: BTreeMap<NodeId, String>,
    /// Addresses that they suggest for other nodes.
    pub hints: BTreeSet<String>,
    /// Log positions that this node has acknowledged to them.
    pub acknowledged: Vec<wire::Acknowledged>,
    /// Addresses that belong to other clusters, with the cluster id.
    pub foreign: BTreeMap<String, String>,
    /// Nodes whose map records a run of this node that this directory does not descend from.
    rejecting: BTreeSet<NodeId>,
    /// A member says that a revival has removed this node.
    pub(crate) is_lost: bool,
    /// Where another process answered as this node.
    twin: Option<String>,
    node: u64,
    peers: usize,
}

impl Survey {
    pub fn new(identity: &Identity, lineage: &Lineage, map: &ClusterMap, answers: &Answers) -> Self {
        let own = identity.node;
        let mut survey = Self { node: own.get(), peers: peers_of(map, own).count(), ..Self::default() };
        for (addr, answer) in answers.iter().filter(|(_, answer)| !answer.cluster_id.is_empty()) {
            if answer.cluster_id != identity.cluster_id {
                survey.foreign.insert(addr.clone(), answer.cluster_id.clone());
                continue;
            }
            let recorded =
                map.nodes().iter().filter(|info| info.addr == *addr).map(|info| NodeId(info.id)).max();
            let Some(reply) = &answer.probe else {
                // A version without fencing is taken to be the node that the map has at its address.
                match recorded {
                    Some(node) if node == own => survey.twin = Some(addr.clone()),
                    Some(node) => drop(survey.found.insert(node, addr.clone())),
                    None => {}
                }
                continue;
            };
            let node = NodeId(reply.node);
            let Ok(theirs) = reply.runs.parse::<Lineage>() else { continue };
            // A process that is itself an outdated copy has no say.
            if theirs.current() == lineage.current() || !theirs.descends_from(Run::recorded(map, node)) {
                continue;
            }
            survey.is_lost |= reply.lost;
            if node == own {
                // A twin anywhere else has no better claim than this process; the meta leader picks one.
                if recorded == Some(own) || Some(theirs.current()) == Run::recorded(map, own) {
                    survey.twin = Some(addr.clone());
                }
            } else if !lineage.descends_from(reply.recorded_run.parse().ok()) {
                survey.rejecting.insert(node);
            } else {
                if recorded == Some(node) || !survey.found.contains_key(&node) {
                    survey.found.insert(node, addr.clone());
                }
                survey.hints.extend(reply.hints.iter().cloned());
                survey.acknowledged.extend(&reply.acknowledged);
            }
        }
        survey
    }

    /// Why a process that has not been admitted yet must exit. `seeds` excludes its own address.
    pub fn refusal_at_start(&self, identity: &Identity, seeds: &[String]) -> Option<Refusal> {
        if let Some(addr) = &self.twin {
            return Some(Refusal::AlreadyRunning { node: self.node, addr: addr.clone() });
        }
        // On a tie the meta leader decides.
        if self.rejecting.len() > self.found.len() {
            return Some(Refusal::Superseded { node: self.node });
        }
        // A single foreign seed may be an address that was reused.
        let other = self.foreign.get(seeds.first()?)?;
        (self.found.is_empty() && seeds.iter().all(|seed| self.foreign.contains_key(seed)))
            .then(|| Refusal::OtherCluster { own: identity.cluster_id.clone(), other: other.clone() })
    }

    /// For a node with a new address and new `seeds`: refuses it if peers still run at their recorded addresses
    /// and no seed leads to them. A copy whose original is stopped would otherwise join the live cluster.
    pub fn refusal_to_move(&self, map: &ClusterMap, answers: &Answers, seeds: &[String]) -> Option<Refusal> {
        let stayed = || {
            self.found.iter().filter(|(node, addr)| map.node(**node).is_some_and(|info| info.addr == **addr))
        };
        let runs = |addr: &String| Some(answers.get(addr)?.probe.as_ref().map(|reply| &reply.runs));
        let leads_there = |seed: &String| stayed().any(|(_, addr)| runs(addr) == runs(seed));
        let (_, addr) = stayed().next()?;
        (!seeds.iter().any(leads_there)).then(|| Refusal::SecondCluster { addr: addr.clone() })
    }

    /// Why an admitted process must exit. It takes most of its peers: a node of a copied cluster at a reused
    /// address must not stop a live one.
    pub fn refusal_once_admitted(&self) -> Option<Refusal> {
        (self.rejecting.len() > self.peers / 2).then_some(Refusal::Superseded { node: self.node })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 of three, whose map has node N at address `nN` with run `2-N`.
    fn survey(answers: &[(&str, wire::InitReply)]) -> Survey {
        let nodes = (1..=3).map(|id| wire::NodeInfo {
            id,
            addr: format!("n{id}"),
            version: format!("0.1.0+2-{id}"),
            ..Default::default()
        });
        let replicas =
            (1..=3).map(|id| wire::ReplicaInfo { id, node: id, role: wire::ReplicaRole::Voter.into() });
        let map = wire::ClusterMap {
            cluster_id: "c".to_owned(),
            epoch: 1,
            nodes: nodes.collect(),
            meta: Some(wire::ShardInfo { replicas: replicas.collect(), ..Default::default() }),
            ..Default::default()
        };
        let answers = answers.iter().map(|(addr, reply)| ((*addr).to_owned(), reply.clone())).collect();
        Survey::new(&identity(), &"2-1,3-a".parse().unwrap(), &map.try_into().unwrap(), &answers)
    }

    fn identity() -> Identity {
        Identity { cluster_id: "c".to_owned(), node: NodeId(1) }
    }

    fn unfenced(cluster: &str) -> wire::InitReply {
        wire::InitReply { cluster_id: cluster.to_owned(), ..Default::default() }
    }

    fn node(node: u64, runs: &str, recorded_run: &str) -> wire::InitReply {
        let probe = wire::ProbeReply {
            node,
            runs: runs.to_owned(),
            recorded_run: recorded_run.to_owned(),
            ..Default::default()
        };
        wire::InitReply { probe: Some(probe), ..unfenced("c") }
    }

    #[test]
    fn a_starting_node_exits_only_on_evidence() {
        let twin = Some(Refusal::AlreadyRunning { node: 1, addr: "n1".to_owned() });
        let other = Some(Refusal::OtherCluster { own: "c".to_owned(), other: "d".to_owned() });
        for (case, answers, refusal) in [
            ("silence", vec![], None),
            ("itself", vec![("n1", node(1, "2-1,3-a", "2-1"))], None),
            ("twin", vec![("n1", node(1, "2-1", "2-1"))], twin.clone()),
            ("a copy that starts at the same time", vec![("x", node(1, "2-1,3-b", "2-1"))], None),
            ("twin without fencing", vec![("n1", unfenced("c"))], twin),
            ("superseded", vec![("n2", node(2, "2-2", "3-b"))], Some(Refusal::Superseded { node: 1 })),
            ("tie", vec![("n2", node(2, "2-2", "3-b")), ("n3", node(3, "2-3", "2-1"))], None),
            ("rejected by a copy", vec![("n2", node(2, "1-2,2-f", "2-e"))], None),
            ("one reused seed", vec![("n2", unfenced("d"))], None),
            ("wrong seeds", vec![("n2", unfenced("d")), ("n3", unfenced("d"))], other),
        ] {
            let seeds = ["n2".to_owned(), "n3".to_owned()];
            assert_eq!(survey(&answers).refusal_at_start(&identity(), &seeds), refusal, "{case}");
        }
    }

    #[test]
    fn an_admitted_node_yields_only_to_most_of_its_peers() {
        let answers =
            [("x", node(1, "2-1,3-b", "3-b")), ("n2", node(2, "2-2", "3-b")), ("n3", node(3, "2-3", "3-b"))];
        assert_eq!(survey(&answers[..2]).refusal_once_admitted(), None);
        assert_eq!(survey(&answers).refusal_once_admitted(), Some(Refusal::Superseded { node: 1 }));
    }

    #[test]
    fn moved_peers_are_found_and_recorded_addresses_win() {
        let answers = [
            ("a", node(2, "2-2,3-c", "2-1")),
            ("n2", node(2, "2-2", "2-1")),
            ("z", node(3, "2-3,3-d", "2-1")),
        ];
        assert_eq!(survey(&answers).found.into_values().collect::<Vec<_>>(), ["n2", "z"]);
    }
}
