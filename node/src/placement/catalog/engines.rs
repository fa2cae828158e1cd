//! Changes of the storage engine. The map has the new engine from the start, and names the node that is converting.

use borough_proto::wire::{self, NodeState, OperationKind, OperationState, StorageEngine};

use super::{changed, operations, refuse};

/// The change that is running or paused.
pub(crate) fn current(catalog: &wire::Catalog) -> Option<(&wire::Operation, &wire::Conversion)> {
    let mut active = catalog.operations.iter().filter(|operation| is_active(operation));
    active.find_map(|operation| Some((operation, operation.conversion.as_ref()?)))
}

fn is_active(operation: &wire::Operation) -> bool {
    matches!(operation.state(), OperationState::Running | OperationState::Paused)
}

/// The nodes that have yet to convert, including those that have joined meanwhile.
pub(crate) fn left<'a>(
    map: &'a wire::ClusterMap,
    conversion: &'a wire::Conversion,
) -> impl Iterator<Item = &'a wire::NodeInfo> {
    let members = map.nodes.iter().filter(|node| node.state() != NodeState::Removed);
    members.filter(|node| !conversion.converted.contains(&node.id))
}

pub(super) fn set(catalog: &mut wire::Catalog, set: wire::SetEngine) -> wire::CatalogReply {
    let Some(recorded) = catalog.map.as_ref().map(|map| map.engine) else {
        return refuse("the cluster is not initialised");
    };
    if set.engine() == StorageEngine::Unspecified {
        return refuse("engine: must be sled or fjall");
    }
    match current(catalog) {
        Some((running, conversion)) if conversion.engine == set.engine => {
            return wire::CatalogReply { operation: running.id, ..Default::default() };
        }
        Some((running, conversion)) => {
            return refuse(format!(
                "operation {} is converting the cluster to {}; wait for it or cancel it",
                running.id,
                conversion.engine().name()
            ));
        }
        None => {}
    }
    // Cancelling must leave an engine in the map. Without one, nodes pass on their own, which may be the new one by then.
    let previous = if recorded == i32::from(StorageEngine::Unspecified) { set.in_use } else { recorded };
    set_engine(catalog, set.engine);
    let conversion = Some(wire::Conversion { engine: set.engine, previous, ..Default::default() });
    let (kind, started_ms) = (OperationKind::Engine.into(), set.stamp_ms);
    operations::add(catalog, wire::Operation { kind, conversion, started_ms, ..Default::default() })
}

pub(super) fn set_engine(catalog: &mut wire::Catalog, engine: i32) {
    if let Some(map) = catalog.map.as_mut().filter(|map| map.engine != engine) {
        map.engine = engine;
        map.epoch += 1;
    }
}

pub(super) fn convert_node(catalog: &mut wire::Catalog, step: wire::ConvertNode) -> wire::CatalogReply {
    let operation = catalog.operations.iter_mut().find(|it| it.id == step.operation && is_active(it));
    let conversion = operation.and_then(|operation| operation.conversion.as_mut());
    match conversion.filter(|conversion| !conversion.converted.contains(&step.node)) {
        Some(conversion) if step.done => {
            conversion.converted.push(step.node);
            conversion.node = 0;
        }
        Some(conversion) => conversion.node = step.node,
        None => return wire::CatalogReply::default(),
    }
    changed()
}

/// Shows the turn in the map while its operation runs.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let turn = current(catalog)
        .filter(|(operation, conversion)| {
            operation.state() == OperationState::Running && conversion.node != 0
        })
        .map(|(operation, conversion)| wire::ConversionTurn {
            operation: operation.id,
            node: conversion.node,
        });
    if let Some(map) = catalog.map.as_mut().filter(|map| map.converting != turn) {
        map.converting = turn;
        map.epoch += 1;
    }
}
