//! Changes of the replication factor. The map has the new factor from the start, and an operation gets the moves.

use borough_proto::limits::REPLICAS_MAX;
use borough_proto::wire::{self, NodeState, OperationKind};

use super::{operations, refuse};

/// The change that is running or paused.
pub fn current(catalog: &wire::Catalog) -> Option<&wire::Operation> {
    catalog
        .operations
        .iter()
        .find(|operation| operation.kind() == OperationKind::Replicas && operations::is_active(operation))
}

pub(super) fn set(catalog: &mut wire::Catalog, set: wire::SetReplicas) -> wire::CatalogReply {
    let Some(map) = &catalog.map else { return refuse("the cluster is not initialised") };
    let (previous_replicas, replicas) = (map.replication_factor, set.replicas);
    if !(1..=REPLICAS_MAX).contains(&replicas) {
        return refuse(format!("replicas: must be 1 to {REPLICAS_MAX}"));
    }
    match current(catalog) {
        Some(running) if previous_replicas == replicas => {
            return wire::CatalogReply { operation: running.id, ..Default::default() };
        }
        Some(running) => {
            return refuse(format!(
                "operation {} is changing the replica count to {previous_replicas}; wait for it or cancel it",
                running.id
            ));
        }
        None => {}
    }
    let members = map.nodes.iter().filter(|node| node.state() == NodeState::Member).count();
    if members < replicas as usize {
        return refuse(format!(
            "{replicas} replicas need {replicas} nodes that are not draining, but the cluster has {members}; add nodes first"
        ));
    }
    set_factor(catalog, replicas);
    let (kind, started_ms) = (OperationKind::Replicas.into(), set.stamp_ms);
    operations::add(catalog, wire::Operation { kind, previous_replicas, started_ms, ..Default::default() })
}

pub(super) fn set_factor(catalog: &mut wire::Catalog, replicas: u32) {
    if let Some(map) = catalog.map.as_mut().filter(|map| map.replication_factor != replicas) {
        map.replication_factor = replicas;
        map.epoch += 1;
    }
}
