use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::extract::{RawQuery, State};
use axum::routing::get;
use axum::{Json, Router};
use borough_proto::cluster::replicas::ReplicaReport;
use borough_proto::rest::http_api::ShardStatus;
use tokio::net::TcpListener;
use tokio_util::task::TaskTracker;

use super::*;
use crate::cli::Target;

fn hash(index: u64, text: &str) -> ContentHash {
    ContentHash { hash: text.to_owned(), applied_index: index, applied_term: 1, ..ContentHash::default() }
}

fn judged(answers: Vec<(u64, Result<ContentHash>)>) -> Verdict {
    judge(answers, &mut BTreeMap::new())
}

#[test]
fn only_hashes_of_one_index_are_compared() {
    assert_eq!(judged(vec![(1, Ok(hash(5, "a"))), (2, Ok(hash(5, "a")))]), Verdict::Same);
    assert_eq!(judged(vec![(1, Ok(hash(5, "a"))), (2, Ok(hash(5, "b")))]), Verdict::Different);
    assert!(matches!(judged(vec![(1, Ok(hash(5, "a"))), (2, Ok(hash(6, "b")))]), Verdict::NotCompared(_)));
    let third = vec![(1, Ok(hash(5, "a"))), (2, Ok(hash(6, "b"))), (3, Ok(hash(5, "b")))];
    assert_eq!(judged(third), Verdict::Different, "two of them stand at one index");
    let away = vec![(1, Ok(hash(5, "a"))), (2, Ok(hash(5, "a"))), (3, Err(anyhow::anyhow!("away")))];
    assert!(matches!(judged(away), Verdict::NotCompared(reason) if reason.contains("node 3: away")));
}

#[test]
fn another_term_at_the_same_index_is_a_difference() {
    let other = ContentHash { applied_term: 2, ..hash(5, "a") };
    assert_eq!(judged(vec![(1, Ok(hash(5, "a"))), (2, Ok(other))]), Verdict::Different);
}

#[test]
fn a_node_that_listens_everywhere_is_asked_where_it_is() {
    let node = |addr: &str, admin: &str| NodeStatus {
        addr: addr.to_owned(),
        admin_addr: admin.to_owned(),
        ..NodeStatus::default()
    };
    assert_eq!(admin_address(&node("a:7070", "10.0.0.1:7071")).unwrap(), "10.0.0.1:7071");
    assert_eq!(admin_address(&node("a:7070", "0.0.0.0:7071")).unwrap(), "a:7071");
    assert_eq!(admin_address(&node("[fd00::1]:7070", "[::]:7071")).unwrap(), "[fd00::1]:7071");
    assert!(admin_address(&node("a:7070", "")).is_err());
}

/// What a node answers, one after the other; the last again and again.
type Script = Arc<Mutex<Vec<ContentHash>>>;

async fn replicas_page(State((node, script)): State<(u64, Script)>) -> Json<ReplicaList> {
    let mut script = script.lock().unwrap();
    let content = if script.len() > 1 { script.remove(0) } else { script[0].clone() };
    let report = ReplicaReport {
        shard: Some(4),
        role: Role::Voter,
        content: Some(content),
        ..ReplicaReport::default()
    };
    Json(ReplicaList { node, replicas: vec![report] })
}

pub(super) async fn serve(app: Router, tasks: &TaskTracker) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tasks.spawn(async move { axum::serve(listener, app).await });
    address
}

/// Runs the command against nodes that answer so; the first answer of each tells where its replicas stand.
async fn checked(scripts: Vec<Vec<ContentHash>>, wait_seconds: u64) -> Result<()> {
    let tasks = TaskTracker::new();
    let mut status = ClusterStatus {
        shards: vec![ShardStatus { id: 4, ..ShardStatus::default() }],
        ..ClusterStatus::default()
    };
    for (number, script) in (1..).zip(scripts) {
        let state: Script = Arc::new(Mutex::new(script));
        let node = Router::new().route("/debug/replicas", get(replicas_page)).with_state((number, state));
        let admin_addr = serve(node, &tasks).await;
        status.nodes.push(NodeStatus {
            id: number,
            admin_addr,
            state: "up".to_owned(),
            ..NodeStatus::default()
        });
    }
    check_cluster(status, wait_seconds).await
}

async fn check_cluster(status: ClusterStatus, wait_seconds: u64) -> Result<()> {
    check_changing(status.clone(), status, wait_seconds).await
}

/// The router tells the status `first` once, and `later` from then on.
async fn check_changing(first: ClusterStatus, later: ClusterStatus, wait_seconds: u64) -> Result<()> {
    let (tasks, first) = (TaskTracker::new(), Arc::new(Mutex::new(Some(first))));
    let status = move || async move { Json(first.lock().unwrap().take().unwrap_or(later)) };
    let router = Router::new()
        .route("/admin/v1/cluster", get(status))
        .layer(axum::middleware::map_response(crate::testing::as_router));
    let target =
        Target { router: vec![format!("http://{}", serve(router, &tasks).await)], token: None, ca: None };
    let (found, silent) = survey(&CheckArgs { target, wait_seconds, indexes: false }).await?;
    conclude(&found, &silent)
}

#[tokio::test]
async fn replicas_are_asked_again_until_they_stand_at_one_index() {
    let (one, other) = (vec![hash(5, "a"), hash(5, "a"), hash(6, "b")], vec![hash(6, "b")]);
    checked(vec![one, other], 60).await.unwrap();
}

#[tokio::test]
async fn a_difference_and_a_replica_that_never_gets_there_fail_the_command() {
    let error =
        checked(vec![vec![hash(5, "a")], vec![hash(5, "a")], vec![hash(5, "b")]], 0).await.unwrap_err();
    assert!(error.to_string().contains("replicas differ in shards: 4"), "{error}");
    let error = checked(vec![vec![hash(5, "a")], vec![hash(6, "a")]], 0).await.unwrap_err();
    assert!(error.to_string().contains("not compared: 4"), "{error}");
    let error = checked(vec![], 0).await.unwrap_err();
    assert!(error.to_string().contains("not compared: 4"), "{error}");
}

/// A node with 100 shards, all at applied index `id`, that hangs after `responses` requests.
async fn node_with_many_shards(id: u64, responses: usize) -> NodeStatus {
    let requests = Arc::new(AtomicUsize::new(0));
    let page = move || async move {
        if requests.fetch_add(1, Ordering::Relaxed) >= responses {
            std::future::pending::<()>().await;
        }
        let voter =
            ReplicaReport { role: Role::Voter, content: Some(hash(id, "a")), ..ReplicaReport::default() };
        let replicas = (0..100).map(|shard| ReplicaReport { shard: Some(shard), ..voter.clone() }).collect();
        Json(ReplicaList { node: id, replicas })
    };
    let admin_addr = serve(Router::new().route("/debug/replicas", get(page)), &TaskTracker::new()).await;
    NodeStatus { id, admin_addr, ..NodeStatus::default() }
}

#[tokio::test]
async fn a_lagging_or_hung_node_is_not_awaited_once_per_shard() {
    for responses in [usize::MAX, 1] {
        let nodes =
            vec![node_with_many_shards(1, usize::MAX).await, node_with_many_shards(2, responses).await];
        let check =
            check_cluster(ClusterStatus { nodes, replication_factor: 2, ..ClusterStatus::default() }, 1);
        // One second for each shard would exceed this.
        let error = timeout(Duration::from_secs(99), check).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("not compared: 0, 1, 2"), "{error}");
    }
}

#[tokio::test]
async fn a_node_is_not_compared_with_itself() {
    let first = node_with_many_shards(1, usize::MAX).await;
    let nodes = vec![NodeStatus { id: 2, ..first.clone() }, first];
    let error = check_cluster(ClusterStatus { nodes, ..ClusterStatus::default() }, 0).await.unwrap_err();
    assert!(error.to_string().contains("leads to node 1"), "{error}");
}

#[tokio::test]
async fn admin_ports_that_cannot_be_reached_are_named() {
    let port = borough_launch::local_cluster::Port::pick().unwrap();
    let nodes = vec![NodeStatus { id: 1, admin_addr: port.addr(), ..NodeStatus::default() }];
    let status = ClusterStatus { nodes, shards: vec![ShardStatus::default()], ..ClusterStatus::default() };
    let error = check_cluster(status, 0).await.unwrap_err().to_string();
    assert!(error.contains(&format!("node 1: cannot reach its admin port {}", port.addr())), "{error}");
    assert!(error.contains("shards not compared: 0") && error.contains("hint: "), "{error}");
}

/// A node that lists the voters `first` once, and from then on has only `later`. Each is a shard and a replica.
async fn changing_node(id: u64, first: &'static [(u32, u64)], later: &'static [(u32, u64)]) -> NodeStatus {
    let requests = Arc::new(AtomicUsize::new(0));
    let page = move |RawQuery(query): RawQuery| async move {
        let held = if requests.fetch_add(1, Ordering::Relaxed) == 0 { first } else { later };
        let is_wanted =
            |replica: u64| query.as_ref().is_none_or(|query| query.ends_with(&format!("replica={replica}")));
        let voter = |&(shard, replica): &(u32, u64)| ReplicaReport {
            shard: Some(shard),
            replica,
            role: Role::Voter,
            content: Some(hash(5, "a")),
            ..ReplicaReport::default()
        };
        Json(ReplicaList {
            node: id,
            replicas: held.iter().filter(|it| is_wanted(it.1)).map(voter).collect(),
        })
    };
    let admin_addr = serve(Router::new().route("/debug/replicas", get(page)), &TaskTracker::new()).await;
    NodeStatus { id, admin_addr, ..NodeStatus::default() }
}

#[tokio::test]
async fn replicas_and_shards_that_are_replaced_meanwhile_are_followed() {
    let check = async |later: [&'static [(u32, u64)]; 2], shards: &[u32], wait_seconds| {
        let nodes =
            vec![changing_node(1, &[(4, 11)], later[0]).await, changing_node(2, &[(4, 57)], later[1]).await];
        let status = |shards: &[u32]| ClusterStatus {
            nodes: nodes.clone(),
            shards: shards.iter().map(|&id| ShardStatus { id, ..ShardStatus::default() }).collect(),
            replication_factor: 2,
            ..ClusterStatus::default()
        };
        check_changing(status(&[4]), status(shards), wait_seconds).await
    };
    check([&[(4, 11)], &[(4, 58)]], &[4], 60).await.unwrap();
    check([&[(5, 60), (6, 61)], &[(5, 62), (6, 63)]], &[5, 6], 60).await.unwrap();
    let error = check([&[(4, 11)], &[]], &[4], 1).await.unwrap_err();
    assert!(error.to_string().contains("not compared: 4"), "it has no replacement yet: {error}");
}
