//! Conversions in the catalog and on the meta leader, with made-up reports.

use std::time::Duration;

use borough_proto::cluster::format;
use borough_proto::health::diagnostics::IdempotencyKeys;
use borough_proto::wire::Control::{Cancel, Pause, Resume};
use borough_proto::wire::StorageEngine::{Fjall, Sled};

use super::*;
use crate::catalog::apply;
use crate::progress::status;

const GIB: u64 = 1 << 30;

struct Cluster {
    catalog: wire::Catalog,
    observed: Observed,
}

impl Cluster {
    /// Three nodes on sled at data format 3, each with replicas of 1 and 2 GiB.
    fn new() -> Self {
        let observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        let mut cluster = Self { catalog: wire::Catalog::default(), observed };
        let node = Some(join(1));
        cluster.apply(Change::Init(wire::InitCatalog { node, format: format::V3, ..Default::default() }));
        for node in 2..=3 {
            cluster.apply(Change::Join(join(node)));
        }
        (1..=3).for_each(|node| cluster.report(node, Sled, 100 * GIB, None));
        cluster
    }

    fn apply(&mut self, change: Change) -> wire::CatalogReply {
        apply(&mut self.catalog, wire::CatalogCommand { change: Some(change) })
    }

    fn map(&self) -> &wire::ClusterMap {
        self.catalog.map.as_ref().unwrap()
    }

    fn report(&mut self, node: u64, engine: StorageEngine, free: u64, done: Option<u64>) {
        let replica = |bytes| wire::ReplicaReport { bytes, engine: engine.into(), ..Default::default() };
        self.observed.report(wire::NodeReport {
            node,
            replicas: vec![replica(GIB), replica(2 * GIB)],
            disk_free_bytes: free,
            disk_reserve_bytes: GIB,
            conversion: done.map(|operation| wire::ConversionReport {
                operation,
                done: true,
                ..Default::default()
            }),
            ..Default::default()
        });
    }

    fn set(&mut self, engine: StorageEngine) -> wire::CatalogReply {
        let set = command(self.map(), &self.observed, engine.into(), 1);
        self.apply(Change::SetEngine(set))
    }

    fn control(&mut self, operation: u64, control: wire::Control) {
        let reply = self
            .apply(Change::ControlOperation(wire::ControlOperation { operation, control: control.into() }));
        assert_eq!(reply.refused, "");
    }

    /// Takes all steps that are due, and returns the node that has the assignment.
    fn assigned(&mut self) -> Option<u64> {
        while let Some(change) = next(&self.catalog, self.map(), &self.observed, 2) {
            assert!(self.apply(change).changed);
        }
        self.map().converting.map(|converting| converting.node)
    }

    fn status(&self) -> OperationStatus {
        status(&self.catalog, self.catalog.operations.last().unwrap(), &self.observed, true)
    }
}

fn join(node: u64) -> wire::JoinRequest {
    wire::JoinRequest {
        incarnation: node.to_string(),
        version: "0.4.0+f4.run".to_owned(),
        ..Default::default()
    }
}

#[tokio::test(start_paused = true)]
async fn it_starts_only_if_every_node_is_up_and_has_room() {
    let mut cluster = Cluster::new();
    let mut refusal = |from, to, free| {
        cluster.report(2, from, free, None);
        obstacle(cluster.map(), &cluster.observed, to).filter(|why| why.starts_with("node 2"))
    };
    assert!(
        refusal(Sled, Fjall, 5 * GIB)
            .unwrap()
            .contains("needs 5.06 GiB of free disk space, but has 5.00 GiB")
    );
    assert!(refusal(Fjall, Sled, 10 * GIB).unwrap().contains("needs 10.56 GiB"));
    assert_eq!([refusal(Sled, Fjall, 6 * GIB), refusal(Fjall, Sled, 11 * GIB)], [None, None]);
    assert_eq!(refusal(Fjall, Fjall, 0), None, "it has nothing to convert");
    cluster.observed.lose(NodeId(3));
    assert!(obstacle(cluster.map(), &cluster.observed, Fjall).unwrap().contains("is not up"));
}

#[tokio::test(start_paused = true)]
async fn idempotency_keys_count_for_the_room_and_the_progress() {
    let mut cluster = Cluster::new();
    let keys = IdempotencyKeys { bytes: 4 * GIB, ..Default::default() };
    let diagnostics = NodeDiagnostics { idempotency: Some(keys), ..Default::default() };
    let replica = |meta, engine: StorageEngine| wire::ReplicaReport {
        meta,
        engine: engine.into(),
        ..Default::default()
    };
    cluster.observed.report(wire::NodeReport {
        node: 2,
        replicas: vec![replica(true, Sled), replica(false, Sled), replica(false, Fjall)],
        disk_free_bytes: 4 * GIB,
        diagnostics: serde_json::to_string(&diagnostics).unwrap(),
        ..Default::default()
    });
    let refusal = obstacle(cluster.map(), &cluster.observed, Fjall).unwrap();
    assert!(refusal.starts_with("node 2") && refusal.contains("needs 4.06 GiB"), "{refusal}");
    assert_eq!(node_bytes(&cluster.observed, 2, Fjall), NodeBytes { converted: 2 * GIB, total: 4 * GIB });
}

#[tokio::test(start_paused = true)]
async fn nodes_take_turns_also_if_they_fail_or_join_meanwhile() {
    let mut cluster = Cluster::new();
    let id = cluster.set(Fjall).operation;
    assert_eq!((cluster.map().format, cluster.map().engine()), (format::V4, Fjall));
    assert_eq!(cluster.set(Fjall).operation, id);
    assert!(cluster.set(Sled).refused.contains("cancel it"));
    assert_eq!(cluster.assigned(), Some(1));

    cluster.observed.lose(NodeId(1));
    assert_eq!((cluster.assigned(), cluster.status().waits.as_deref()), (Some(1), Some("node 1 is silent")));
    cluster.report(1, Fjall, GIB, Some(id + 1));
    assert_eq!(cluster.assigned(), Some(1), "that report is of another operation");
    cluster.observed.lose(NodeId(2));
    cluster.report(1, Fjall, GIB, Some(id));
    assert_eq!((cluster.assigned(), cluster.status().waits), (Some(3), None));
    cluster.report(3, Fjall, GIB, Some(id));
    assert_eq!((cluster.assigned(), cluster.status().waits.as_deref()), (None, Some("node 2 is silent")));
    let shown = cluster.status();
    assert_eq!((shown.moves_done, shown.moves_total, shown.bytes_done), (2, 3, 6 * GIB));

    cluster.apply(Change::RemoveNode(wire::RemoveNode { node: 2 }));
    let end = next(&cluster.catalog, cluster.map(), &cluster.observed, 2).unwrap();
    cluster.apply(Change::Join(join(4)));
    assert!(!cluster.apply(end).changed);
    cluster.report(4, Fjall, GIB, Some(id));
    assert_eq!(cluster.assigned(), None);
    let shown = cluster.status();
    assert_eq!((&*shown.kind, &*shown.state, shown.moves_done, shown.moves_total), ("engine", "done", 3, 3));
}

#[tokio::test(start_paused = true)]
async fn a_pause_ends_the_assignment_and_cancelling_restores_the_engine() {
    let mut cluster = Cluster::new();
    let id = cluster.set(Fjall).operation;
    assert_eq!(cluster.assigned(), Some(1));
    let epoch = cluster.map().epoch;
    cluster.control(id, Pause);
    assert_eq!((cluster.assigned(), cluster.map().epoch), (None, epoch + 1));
    cluster.control(id, Resume);
    assert_eq!(cluster.assigned(), Some(1));
    cluster.control(id, Cancel);
    assert_eq!((cluster.assigned(), cluster.map().engine()), (None, Sled));
    assert_eq!(cluster.set(Sled).operation, id + 1);
    cluster.apply(Change::EndOperation(wire::EndOperation { operation: id, ..Default::default() }));
    assert_eq!(cluster.catalog.operations[0].state(), OperationState::Cancelled);
    assert_eq!((cluster.assigned(), cluster.map().engine()), (Some(1), Sled));
}

#[tokio::test(start_paused = true)]
async fn cancelling_leaves_an_engine_for_new_nodes_also_in_a_cluster_that_had_recorded_none() {
    for (from, to) in [(Sled, Fjall), (Fjall, Sled)] {
        let mut cluster = Cluster::new();
        (1..=3).for_each(|node| cluster.report(node, from, 100 * GIB, None));
        assert_eq!(cluster.map().engine(), StorageEngine::Unspecified);
        // By the second attempt, some replicas use the other engine.
        for _attempt in 0..2 {
            let id = cluster.set(to).operation;
            cluster.apply(Change::Join(join(4)));
            cluster.report(4, to, 100 * GIB, None);
            cluster.control(id, Cancel);
            assert_eq!(cluster.map().engine(), from);
        }
    }
}
