//! A node that forwards a linearizable read vouches for its leaders, which saves them the confirmation (I19).

use std::iter;

use borough_proto::cluster::run::Run;
use borough_proto::wire::data_request::Op;
use borough_proto::{ClusterMap, GroupId, NodeId, ShardId, wire};

use super::is_linearizable;
use crate::base::fault::planted;
use crate::node::Node;

/// Replaces the vouches of a request that is about to be sent. Call it for each attempt.
pub(crate) fn attach(node: &Node, request: &mut wire::DataRequest) {
    request.vouches.clear();
    let (freshness, others) = match &request.op {
        Some(Op::Read(read)) => (read.freshness, [].as_slice()),
        Some(Op::Scan(scan)) => (scan.freshness, [].as_slice()),
        Some(Op::IndexScan(scan)) => (scan.freshness, scan.others.as_slice()),
        Some(Op::Write(_) | Op::Steps(_) | Op::Subscription(_)) | None => return,
    };
    let vouches = iter::once((request.shard, freshness))
        .chain(others.iter().map(|other| (other.shard, other.freshness)))
        .filter(|&(_, freshness)| is_linearizable(freshness))
        .filter_map(|(shard, _)| node.groups.group(GroupId::from(ShardId(shard)))?.vouch());
    let run = node.membership.lineage.current().nonce();
    request.vouches.extend(vouches.map(|vouch| wire::Leadership { run, ..planted::old_vouch(vouch) }));
}

/// Keeps a vouch only if its process is the one that `map` records for the voter's node. A copy of the directory, or
/// a process that another has replaced, has outdated votes and may not know it (I11).
pub(super) fn keep_admitted(map: &ClusterMap, requests: &mut [wire::DataRequest]) {
    let admitted = |vouch: &wire::Leadership| {
        let shard = map.shard(GroupId(vouch.group).shard()?)?;
        let voter = shard.replicas.iter().find(|replica| replica.id == vouch.voter)?;
        Run::recorded(map, NodeId(voter.node)).map(Run::nonce)
    };
    for request in requests {
        request.vouches.retain(|vouch| admitted(vouch) == Some(vouch.run));
    }
}

/// Removes the vouches of a sender that is no node.
pub(super) fn discard(mut message: wire::DataRequests) -> wire::DataRequests {
    message.requests.iter_mut().for_each(|request| request.vouches.clear());
    message
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::run::Lineage;

    use super::*;

    #[test]
    fn only_the_admitted_process_of_the_voters_node_vouches() {
        let replaced = Lineage::starting_at(1);
        let [admitted, copy] = [(); 2].map(|()| replaced.clone().next(None).current());
        let (replaced, other) = (replaced.current(), Lineage::starting_at(2).current());
        let versions = [format!("0.4.0+f4.{admitted}"), format!("0.4.0+f4.{other}"), "0.1.0".to_owned()];
        let node = |(id, version)| wire::NodeInfo { id, version, ..Default::default() };
        let voter = |node| wire::ReplicaInfo { id: 10 + node, node, role: wire::ReplicaRole::Voter.into() };
        let shard =
            wire::ShardInfo { last: u64::MAX, replicas: (1..=3).map(voter).collect(), ..Default::default() };
        let nodes = (1..).zip(versions).map(node).collect();
        let map = wire::ClusterMap { epoch: 1, nodes, shards: vec![shard], ..Default::default() };
        let map = ClusterMap::try_from(map).unwrap();
        let counts = |shard, voter, run| {
            let group = GroupId::from(ShardId(shard)).get();
            let vouches = vec![wire::Leadership { group, voter, run, ..Default::default() }];
            let mut requests = [wire::DataRequest { vouches, ..Default::default() }];
            keep_admitted(&map, &mut requests);
            !requests[0].vouches.is_empty()
        };
        assert!(counts(0, 11, admitted.nonce()) && counts(0, 12, other.nonce()));
        for (what, run) in [("a copy", copy), ("a replaced process", replaced), ("another node", other)] {
            assert!(!counts(0, 11, run.nonce()), "{what}");
        }
        assert!(!counts(0, 13, 0), "a node without a recorded run");
        assert!(!counts(0, 14, admitted.nonce()), "an unknown voter");
        assert!(!counts(1, 11, admitted.nonce()), "an unknown shard");
    }
}
