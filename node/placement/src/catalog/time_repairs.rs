//! Time repairs in the catalog. One runs at a time, and never beside a split or merge, whose targets would inherit a part of it.

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{self, OperationKind};

use super::operations::{self, is_open};
use super::refuse;

/// Backup jobs renew their leases every few seconds, so one that lasts longer was counted from a wrong time.
pub(crate) const LEASE_MS_MAX: u64 = 3_600_000;

/// The repair that is running or paused.
pub fn current(catalog: &wire::Catalog) -> Option<&wire::Operation> {
    catalog.operations.iter().find(|operation| operation.kind() == OperationKind::Time && is_open(operation))
}

/// Starts the operation, and corrects the catalog's own future times. The meta leader sees to those of purges by itself.
pub(super) fn start(catalog: &mut wire::Catalog, start: wire::StartTimeRepair) -> wire::CatalogReply {
    let wire::StartTimeRepair { stamp_ms, ttl_max_ms } = start;
    if let Some(running) = current(catalog) {
        return wire::CatalogReply { operation: running.id, ..Default::default() };
    }
    let Some(map) = &mut catalog.map else { return refuse("the cluster is not initialised") };
    if let Some(id) = map.running_reshard().map(|running| running.operation) {
        return refuse(format!("operation {id} is splitting or merging shards; wait for it or cancel it"));
    }
    if map.has(Feature::TokenTimeRepair) {
        restart_tokens(map, stamp_ms);
    }
    catalog.backup_leases.retain(|_, lease| lease.expires_ms <= stamp_ms.saturating_add(LEASE_MS_MAX));
    catalog.last_backup.take_if(|last| last.time_ms > stamp_ms);
    catalog.lost_moments.retain(|lost| lost.until_ms <= stamp_ms);
    let kind = OperationKind::Time.into();
    operations::add(catalog, wire::Operation { kind, ttl_max_ms, started_ms: stamp_ms, ..Default::default() })
}

/// Nobody knows when a token with a future date was really created. Revoking it would lock its user out, so its lifetime
/// starts again now.
fn restart_tokens(map: &mut wire::ClusterMap, stamp_ms: u64) {
    let mut is_changed = false;
    for token in map.security.iter_mut().flat_map(|security| &mut security.tokens) {
        let ahead_ms = token.created_ms.saturating_sub(stamp_ms);
        if let Some(expires_ms) = token.expires_ms.filter(|_| ahead_ms > 0) {
            token.created_ms = stamp_ms;
            token.expires_ms = Some(expires_ms.saturating_sub(ahead_ms));
            is_changed = true;
        }
    }
    map.epoch += u64::from(is_changed);
}
