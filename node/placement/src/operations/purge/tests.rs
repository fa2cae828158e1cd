//! Purges in the catalog and on the meta leader, with made-up reports.

use borough_proto::cluster::format;
use borough_proto::wire::Control::{Cancel, Pause, Resume};

use super::*;
use crate::catalog::apply;
use crate::progress::status;

struct Cluster {
    catalog: wire::Catalog,
    observed: Observed,
}

impl Cluster {
    /// Three nodes at data format 3. The first has the only shard.
    fn new() -> Self {
        let observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        let mut cluster = Self { catalog: wire::Catalog::default(), observed };
        let join = |node: u64| wire::JoinRequest {
            incarnation: node.to_string(),
            version: "0.4.0+f4.run".to_owned(),
            ..Default::default()
        };
        let node = Some(join(1));
        cluster.apply(Change::Init(wire::InitCatalog { node, format: format::V3, ..Default::default() }));
        for node in 2..=3 {
            cluster.apply(Change::Join(join(node)));
        }
        (1..=3).for_each(|node| cluster.report(node, wire::PurgeReport::default()));
        cluster
    }

    fn apply(&mut self, change: Change) -> wire::CatalogReply {
        apply(&mut self.catalog, wire::CatalogCommand { change: Some(change) })
    }

    fn map(&self) -> &wire::ClusterMap {
        self.catalog.map.as_ref().unwrap()
    }

    fn purging(&self) -> wire::Purging {
        self.map().purging.clone().unwrap()
    }

    fn report(&mut self, node: u64, purge: wire::PurgeReport) {
        self.observed.report(wire::NodeReport { node, purge: Some(purge), ..Default::default() });
    }

    /// Takes all steps that are due.
    fn advance(&mut self, now_ms: u64) {
        while let Some(change) = next(&self.catalog, self.map(), &self.observed, Duration::ZERO, now_ms).pop()
        {
            assert!(self.apply(change).changed);
        }
    }

    fn settle(&mut self) {
        let operation = self.purging().operation;
        self.report(1, wire::PurgeReport { operation, settled: vec![0], ..Default::default() });
        self.advance(0);
    }

    fn finish(&mut self, nodes: &[u64], now_ms: u64) {
        let wire::Purging { operation, left, .. } = self.purging();
        for node in nodes {
            self.report(
                *node,
                wire::PurgeReport { operation, finished_task: left[node], ..Default::default() },
            );
        }
        self.advance(now_ms);
    }

    fn control(&mut self, operation: u64, control: wire::Control) {
        let control = wire::ControlOperation { operation, control: control.into() };
        assert_eq!(self.apply(Change::ControlOperation(control)).refused, "");
    }

    fn end(&mut self, operation: u64) -> bool {
        let end = wire::EndOperation { operation, stamp_ms: 1000, ..Default::default() };
        self.apply(Change::EndOperation(end)).changed
    }

    fn status(&self, id: u64) -> OperationStatus {
        let operation = self.catalog.operations.iter().find(|operation| operation.id == id).unwrap();
        status(&self.catalog, operation, &self.observed, true)
    }
}

#[tokio::test(start_paused = true)]
async fn an_absent_node_holds_it_back_until_it_has_finished_or_is_removed() {
    for is_removed in [false, true] {
        let mut cluster = Cluster::new();
        let id = cluster.apply(Change::StartPurge(100)).operation;
        assert_eq!(cluster.map().format, format::V4);
        cluster.advance(200);
        assert!(!cluster.purging().settled && !cluster.end(id), "no shard has settled");
        cluster.settle();
        cluster.observed.lose(NodeId(3));
        cluster.finish(&[1, 2], 200);
        let held = cluster.status(id);
        assert_eq!((held.kind.as_str(), held.moves_done, held.moves_total), ("purge", 2, 3));
        assert_eq!(held.waits.as_deref(), Some("node 3 is silent"));
        assert!(!cluster.end(id) && cluster.catalog.erased_through_ms == 0);
        if is_removed {
            cluster.apply(Change::RemoveNode(wire::RemoveNode { node: 3 }));
            cluster.advance(200);
        } else {
            cluster.finish(&[3], 200);
        }
        let done = cluster.status(id);
        assert_eq!((done.state.as_str(), cluster.catalog.erased_through_ms), ("done", 100));
        assert_eq!(done.waits.is_some_and(|note| note.starts_with("node 3 was removed")), is_removed);
        assert_eq!(cluster.map().purging, None);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_replica_outdates_what_its_node_has_finished() {
    let mut cluster = Cluster::new();
    let id = cluster.apply(Change::StartPurge(100)).operation;
    cluster.settle();
    let task = cluster.purging().left[&2];
    cluster.finish(&[1, 2], 200);
    let moves = vec![wire::Move { group: 1, to: 2, ..Default::default() }];
    let repair =
        wire::StartOperation { kind: wire::OperationKind::Repair.into(), moves, ..Default::default() };
    let operation = cluster.apply(Change::StartOperation(repair)).operation;
    assert!(cluster.apply(Change::BeginMove(wire::BeginMove { operation, r#move: 0, epoch: 1 })).changed);
    assert!(!cluster.apply(Change::NodePurged(wire::NodePurged { operation: id, node: 2, task })).changed);
    cluster.finish(&[3], 200);
    assert_eq!(Vec::from_iter(cluster.purging().left.into_keys()), [2]);
    cluster.finish(&[2], 200);
    assert_eq!((cluster.status(id).moves_done, cluster.catalog.erased_through_ms), (3, 100));
}

#[tokio::test(start_paused = true)]
async fn requests_during_a_purge_share_the_next_one_and_a_cancelled_one_proves_nothing() {
    let mut cluster = Cluster::new();
    let ids = [100, 110, 120].map(|stamp_ms| cluster.apply(Change::StartPurge(stamp_ms)).operation);
    assert_eq!(ids, [1, 2, 2]);
    assert_eq!(cluster.status(2).waits.as_deref(), Some("it begins after operation 1"));
    assert!(!cluster.apply(Change::PurgeSettled(2)).changed && !cluster.end(2));
    cluster.settle();
    cluster.control(1, Pause);
    assert_eq!(cluster.map().purging, None);
    cluster.control(1, Resume);
    assert_eq!((cluster.purging().through_ms, cluster.purging().left.len()), (100, 3));
    cluster.control(1, Cancel);
    assert!(cluster.end(1));
    assert_eq!((cluster.status(1).state.as_str(), cluster.catalog.erased_through_ms), ("cancelled", 0));
    cluster.settle();
    cluster.finish(&[1, 2, 3], 200);
    assert_eq!(cluster.catalog.erased_through_ms, 120);
}

#[tokio::test(start_paused = true)]
async fn the_erased_time_falls_only_if_it_is_in_the_future() {
    let mut cluster = Cluster::new();
    for (started_ms, ended_ms, expected) in
        [(100, 200, 100), (90, 200, 100), (900, 950, 900), (300, 310, 300)]
    {
        cluster.apply(Change::StartPurge(started_ms));
        cluster.settle();
        cluster.finish(&[1, 2, 3], ended_ms);
        assert_eq!(cluster.catalog.erased_through_ms, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_period_counts_from_the_last_request() {
    let mut cluster = Cluster::new();
    let is_due = |cluster: &Cluster, now_ms| {
        let steps = next(&cluster.catalog, cluster.map(), &cluster.observed, Duration::from_secs(1), now_ms);
        steps == [Change::StartPurge(now_ms)]
    };
    assert!(is_due(&cluster, 5000));
    cluster.apply(Change::StartPurge(5000));
    assert!(!is_due(&cluster, 9000), "one is running");
    cluster.control(1, Cancel);
    assert_eq!([5999, 6000].map(|now_ms| is_due(&cluster, now_ms)), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_future_time_is_never_believed_and_its_purge_is_repeated() {
    let (mut cluster, now_ms, wrong_ms) = (Cluster::new(), 1000, 900_000);
    let take_steps = |cluster: &mut Cluster| {
        let steps = next(&cluster.catalog, cluster.map(), &cluster.observed, Duration::ZERO, now_ms);
        steps.into_iter().map(|step| cluster.apply(step)).count()
    };
    cluster.apply(Change::StartPurge(wrong_ms));
    cluster.apply(Change::PurgeSettled(1));
    cluster.finish(&[1, 2, 3], wrong_ms);
    assert_eq!([wrong_ms, now_ms].map(|at| erased_through_ms(&cluster.catalog, at)), [Some(wrong_ms), None]);
    assert_eq!((take_steps(&mut cluster), cluster.purging().through_ms), (1, now_ms));
    cluster.control(2, Cancel);
    assert_eq!(take_steps(&mut cluster), 0, "the operator has the last word");
    // The clock is ahead again, or has caught up.
    cluster.apply(Change::StartPurge(2 * wrong_ms));
    assert_eq!(erased_through_ms(&cluster.catalog, 2 * wrong_ms), None);
    assert_eq!((take_steps(&mut cluster), cluster.purging().operation), (2, 4));
    cluster.settle();
    cluster.finish(&[1, 2, 3], now_ms + 10);
    assert_eq!(erased_through_ms(&cluster.catalog, now_ms + 10), Some(now_ms));
}
