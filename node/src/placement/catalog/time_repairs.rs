//! Time repairs in the catalog. One runs at a time, and never beside a split or merge, whose targets would inherit a part of it.

use borough_proto::wire::{self, OperationKind};

use super::operations::{self, is_open};
use super::refuse;

/// Backup jobs renew their leases every few seconds, so one that lasts longer was counted from a wrong time.
pub(crate) const LEASE_MS_MAX: u64 = 3_600_000;

/// The repair that is running or paused.
pub(crate) fn current(catalog: &wire::Catalog) -> Option<&wire::Operation> {
    catalog.operations.iter().find(|operation| operation.kind() == OperationKind::Time && is_open(operation))
}

/// Starts the operation, and drops the catalog's own future times. The meta leader sees to those of purges by itself.
pub(super) fn start(catalog: &mut wire::Catalog, start: wire::StartTimeRepair) -> wire::CatalogReply {
    let wire::StartTimeRepair { stamp_ms, ttl_max_ms } = start;
    let Some(map) = &catalog.map else { return refuse("the cluster is not initialised") };
    if let Some(running) = current(catalog) {
        return wire::CatalogReply { operation: running.id, ..Default::default() };
    }
    if let Some(id) = map.running_reshard().map(|running| running.operation) {
        return refuse(format!("operation {id} is splitting or merging shards; wait for it or cancel it"));
    }
    catalog.backup_leases.retain(|_, lease| lease.expires_ms <= stamp_ms.saturating_add(LEASE_MS_MAX));
    catalog.last_backup.take_if(|last| last.time_ms > stamp_ms);
    let kind = OperationKind::Time.into();
    operations::add(catalog, wire::Operation { kind, ttl_max_ms, started_ms: stamp_ms, ..Default::default() })
}
