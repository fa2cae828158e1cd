//! Which replicas a node waits for, and for how long, on a paused clock.

use borough_node_storage::identity::Identity;
use borough_proto::{ClusterMap, GroupId, NodeId};

use super::*;
use crate::background::report;
use crate::shard::tests::Alone;

/// The node leads this replica's group.
const LED: ReplicaId = ReplicaId(1);
/// Nobody leads this replica's group, and it has no data.
const EMPTY: ReplicaId = ReplicaId(2);
const UNOPENED: ReplicaId = ReplicaId(3);
const MOMENT: Duration = Duration::from_millis(1);

async fn node() -> Alone {
    let alone =
        Alone::on(Arc::new(borough_node_storage::store::MemoryEngine::new()), Duration::ZERO, |config| {
            config.raft.down_after = Duration::from_secs(60);
        })
        .await;
    alone.node.membership.identity.set(Identity { cluster_id: "c".to_owned(), node: NodeId(1) }).unwrap();
    alone.node.open(GroupId(2), EMPTY, None, 1).await.unwrap();
    // The node's timers do not run here.
    alone.shard.group.elect_if_silent(Duration::MAX, Duration::ZERO, false).await;
    alone
}

/// Gives the node a newer map, in which it has only this replica.
fn assign(node: &Node, replica: ReplicaId, role: ReplicaRole, is_admitted: bool) {
    let replica = wire::ReplicaInfo { id: replica.get(), node: 1, role: role.into() };
    let shard = wire::ShardInfo { id: 0, first: 0, last: u64::MAX, epoch: 1, replicas: vec![replica] };
    let version = if is_admitted { node.membership.version() } else { String::new() };
    let nodes = vec![wire::NodeInfo { id: 1, version, ..Default::default() }];
    let map = wire::ClusterMap {
        epoch: node.map.get().epoch() + 1,
        shards: vec![shard],
        nodes,
        ..Default::default()
    };
    assert!(node.map.offer(Arc::new(ClusterMap::try_from(map).unwrap())));
    assert_eq!(node.is_admitted(), is_admitted);
}

/// Runs `work` while the node sends its reports.
async fn reporting<T>(node: &Arc<Node>, work: impl Future<Output = T>) -> T {
    tokio::select! {
        () = Box::pin(report::run(Arc::clone(node))) => unreachable!(),
        result = work => result,
    }
}

/// The whole minutes until the node is ready, or 5 if it is not ready by then.
async fn minutes(node: &Arc<Node>, meanwhile: impl Future<Output = ()>) -> u64 {
    let (began, limit) = (Instant::now(), Duration::from_secs(300));
    node.membership.has_caught_up.store(false, Ordering::Relaxed);
    node.reports.told_caught_up.store(false, Ordering::Relaxed);
    let both = async {
        tokio::join!(catch_up(Arc::clone(node)), meanwhile);
        tokio::time::sleep(MOMENT).await;
    };
    let is_ready = reporting(node, tokio::time::timeout(limit, Box::pin(both))).await.is_ok();
    assert_eq!(obstacle(node).is_none(), is_ready);
    began.elapsed().as_secs() / 60
}

#[tokio::test(start_paused = true)]
async fn the_meta_leader_knows_that_a_ready_node_has_caught_up() {
    let alone = node().await;
    let node = &alone.node;
    node.open(GroupId::META, ReplicaId(4), Some(NodeId(1)), 1).await.unwrap();
    while !node.meta().unwrap().view().is_leader {
        tokio::time::sleep(MOMENT).await;
    }
    assign(node, LED, ReplicaRole::Voter, true);
    let seems_behind = || node.control.observed.lock().latest(NodeId(1)).unwrap().catching_up;
    reporting(node, async {
        tokio::time::sleep(MOMENT).await;
        assert!(seems_behind());
        catch_up(Arc::clone(node)).await;
        assert!(obstacle(node).is_some() || !seems_behind(), "`borough doctor` would report an error");
        tokio::time::sleep(MOMENT).await;
        assert_eq!((obstacle(node), seems_behind()), (None, false));
    })
    .await;
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_voter_without_a_leader_is_waited_for_until_its_nodes_count_as_down() {
    let alone = node().await;
    for (replica, role, expected) in [
        (LED, ReplicaRole::Voter, 0),
        (EMPTY, ReplicaRole::Learner, 0),
        (EMPTY, ReplicaRole::Voter, 1),
        (UNOPENED, ReplicaRole::Voter, 1),
    ] {
        assign(&alone.node, replica, role, true);
        assert_eq!(minutes(&alone.node, async {}).await, expected, "{replica} as {role:?}");
        assert_eq!(voters_behind(&alone.node).len() as u64, expected, "{replica} as {role:?}");
    }
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn an_empty_voter_of_a_split_that_the_node_missed_is_waited_for_while_it_has_a_leader() {
    // A leader that has lost its quorum sends a heartbeat only every five seconds.
    for (heartbeat_seconds, expected) in [(1, 5), (5, 1)] {
        let alone = node().await;
        assign(&alone.node, LED, ReplicaRole::Voter, false);
        let meanwhile = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            assign(&alone.node, EMPTY, ReplicaRole::Voter, true);
            let empty = alone.node.groups.replica(EMPTY).unwrap();
            let heartbeat = wire::AppendRequest {
                vote: Some(wire::Vote { term: 1, voted_for: 9, committed: true }),
                commit: Some(wire::LogId { term: 1, index: 100 }),
                ..Default::default()
            };
            let body = Some(wire::raft_frame::Body::Append(heartbeat));
            while obstacle(&alone.node).is_some() {
                empty.handle(wire::RaftFrame { body: body.clone(), ..Default::default() }).await;
                tokio::time::sleep(Duration::from_secs(heartbeat_seconds)).await;
            }
        };
        assert_eq!(minutes(&alone.node, meanwhile).await, expected);
        assert!(obstacle(&alone.node).is_none_or(|why| why.starts_with(CATCHING_UP)));
        alone.end().await;
    }
}
