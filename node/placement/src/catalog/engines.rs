//! The catalog's record of a conversion, the operation that changes the cluster's storage engine.
//!
//! The map has the new engine from the start, so that nodes which join meanwhile use it. The conversion is *assigned*
//! to one node at a time, and the map names that node. `placement::conversion` decides the steps that are applied here.

use borough_proto::wire::{self, NodeState, OperationKind, OperationState, StorageEngine};

use super::operations::{self, is_active};
use super::{changed, refuse};

/// The value of [`wire::Conversion::node`] while the conversion is assigned to no node.
const UNASSIGNED: u64 = 0;

/// A conversion that is running or paused. There is at most one.
pub struct ActiveConversion<'a> {
    pub operation: &'a wire::Operation,
    pub conversion: &'a wire::Conversion,
}

pub fn active_conversion(catalog: &wire::Catalog) -> Option<ActiveConversion<'_>> {
    let mut active = catalog.operations.iter().filter(|operation| is_active(operation));
    active.find_map(|operation| {
        Some(ActiveConversion { operation, conversion: operation.conversion.as_ref()? })
    })
}

/// The active conversion, unless it is paused.
pub(crate) fn running_conversion(catalog: &wire::Catalog) -> Option<ActiveConversion<'_>> {
    active_conversion(catalog).filter(|active| active.operation.state() == OperationState::Running)
}

/// The nodes that have yet to convert, including those that have joined meanwhile.
pub(crate) fn unconverted_nodes<'a>(
    map: &'a wire::ClusterMap,
    conversion: &'a wire::Conversion,
) -> impl Iterator<Item = &'a wire::NodeInfo> {
    let members = map.nodes.iter().filter(|node| node.state() != NodeState::Removed);
    members.filter(|node| !conversion.converted.contains(&node.id))
}

/// Whether `operation` is an active conversion that some node has yet to finish.
pub(super) fn has_unconverted_nodes(catalog: &wire::Catalog, operation: u64) -> bool {
    let active = catalog.find_operation(operation).filter(|operation| is_active(operation));
    let both = catalog.map.as_ref().zip(active.and_then(|active| active.conversion.as_ref()));
    both.is_some_and(|(map, conversion)| unconverted_nodes(map, conversion).next().is_some())
}

/// Starts a conversion. A repeated request is answered with the operation that the first one started.
pub(super) fn start_conversion(catalog: &mut wire::Catalog, set: wire::SetEngine) -> wire::CatalogReply {
    let Some(recorded) = catalog.map.as_ref().map(|map| map.engine) else {
        return refuse("the cluster is not initialised");
    };
    if set.engine() == StorageEngine::Unspecified {
        return refuse("engine: must be sled or fjall");
    }
    if let Some(ActiveConversion { operation, conversion }) = active_conversion(catalog) {
        if conversion.engine == set.engine {
            return wire::CatalogReply { operation: operation.id, ..Default::default() };
        }
        return refuse(format!(
            "operation {} is converting the cluster to {}; wait for it or cancel it",
            operation.id,
            conversion.engine().name()
        ));
    }
    // Cancelling restores `previous`, which must name an engine. If the map named none, a joining node would get the
    // engine of the node that it joins through, and that node may have been converted by then.
    let previous = if recorded == i32::from(StorageEngine::Unspecified) { set.in_use } else { recorded };
    set_engine(catalog, set.engine);
    let operation = wire::Operation {
        kind: OperationKind::Engine.into(),
        conversion: Some(wire::Conversion { engine: set.engine, previous, ..Default::default() }),
        started_ms: set.stamp_ms,
        ..Default::default()
    };
    operations::add(catalog, operation)
}

pub(super) fn set_engine(catalog: &mut wire::Catalog, engine: i32) {
    if let Some(map) = catalog.map.as_mut().filter(|map| map.engine != engine) {
        map.engine = engine;
        map.epoch += 1;
    }
}

/// Assigns the conversion to a node, or records that a node is done. A step that comes too late changes nothing.
pub(super) fn convert_node(catalog: &mut wire::Catalog, step: wire::ConvertNode) -> wire::CatalogReply {
    let operation = catalog.operations.iter_mut().find(|it| it.id == step.operation && is_active(it));
    let Some(conversion) = operation.and_then(|operation| operation.conversion.as_mut()) else {
        return wire::CatalogReply::default();
    };
    if conversion.converted.contains(&step.node) {
        return wire::CatalogReply::default();
    }
    if step.done {
        conversion.converted.push(step.node);
        conversion.node = UNASSIGNED;
    } else {
        conversion.node = step.node;
    }
    changed()
}

/// Copies the assignment to the map, where nodes see it. A paused conversion shows none, which stops its node.
pub(super) fn reconcile(catalog: &mut wire::Catalog) {
    let assigned = running_conversion(catalog).filter(|running| running.conversion.node != UNASSIGNED);
    let assignment = assigned.map(|running| wire::ConversionTurn {
        operation: running.operation.id,
        node: running.conversion.node,
    });
    if let Some(map) = catalog.map.as_mut().filter(|map| map.converting != assignment) {
        map.converting = assignment;
        map.epoch += 1;
    }
}
