//! Reads of a caller that has a zone. Node `n` is in zone `zn`.

use super::*;
use crate::exchange::pool::Caller;

const STALE: wire::Freshness = wire::Freshness { max_stale_ms: Some(1000), min_index: None };
const LOCAL: NodeId = NodeId(2);

/// Three nodes, of which the first leads and the second is local and does `act`.
async fn cluster(act: fn() -> Act) -> Cluster {
    let script = move |node, _: &wire::DataRequest| if node == LOCAL.get() { act() } else { read_reply() };
    let cluster = Cluster::called_by(Caller::Client, Duration::from_secs(60), 3, script).await;
    cluster.forwarder.prefer_zone("z2");
    cluster.forwarder.watch().topology().set_leader(SHARD, NodeId(1));
    cluster
}

#[tokio::test]
async fn batches_and_merged_scans_stay_in_the_zone() {
    let cluster = cluster(read_reply).await;
    let forwarder = &cluster.forwarder;
    let session = wire::Freshness { max_stale_ms: None, min_index: Some(1) };
    let shards = [(SHARD, Some(STALE)), (SHARD, Some(session)), (SHARD, None)];
    for _ in 0..20 {
        let ended = forwarder.read_many(&shards, |_| read().keys, within(60_000)).await;
        let nodes: Vec<NodeId> = ended.into_iter().map(|answer| answer.unwrap().node).collect();
        assert_eq!(nodes, [LOCAL, LOCAL, NodeId(1)]);
        let others_are_asked = |node: NodeId| node != LOCAL;
        assert_eq!(forwarder.node_for(SHARD, Some(&STALE), others_are_asked).unwrap().0, LOCAL);
        assert_eq!(forwarder.likely_node(Some("id"), true), Some(LOCAL));
    }
}

#[tokio::test]
async fn a_read_leaves_the_zone_if_its_replica_is_silent_or_too_stale() {
    let acts: [fn() -> Act; 2] = [|| Act::Silence, || fault(Fault::new(FaultCode::NotFresh, "behind"))];
    for act in acts {
        let cluster = cluster(act).await;
        let stale = wire::Read { freshness: Some(STALE), ..read() };
        assert_ne!(cluster.forwarder.read(SHARD, stale, within(20_000)).await.unwrap().node, LOCAL);
    }
}
