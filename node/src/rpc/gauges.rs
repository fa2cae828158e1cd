//! The node's `/metrics` page. Gauges are computed when it is requested.

use std::sync::atomic::Ordering::Relaxed;

use borough_net::metrics::{Process, recorder};
use borough_node_storage::store::Engine as _;
use borough_placement::catalog::operations::is_open;
use borough_proto::ClusterMap;
use borough_proto::health::conditions::{Kind, first_token_expiry_ms};
use borough_proto::rest::http_api::{OperationStatus, StartProgress};
use borough_proto::text::age::seconds_since;
use borough_proto::wire::MoveStep;
use borough_state::subscriptions::oldest_ms;
use metrics::{counter, gauge};

use crate::base::clock;
use crate::control::conditions;
use crate::node::{Node, health};

/// Blocks while it measures the engine's files.
pub fn page(node: &Node) -> String {
    start(None);
    cluster(node);
    replicas(node);
    storage(node);
    subscriptions(node);
    limits(node);
    recorder::page(Process::Node, &node.map.get(), || node.admission.traffic.shedding.publish())
}

/// The page of a node that is opening its data directory.
pub(super) fn start_page(progress: Option<&StartProgress>) -> String {
    start(progress);
    recorder::page(Process::Node, &ClusterMap::default(), || ())
}

fn start(progress: Option<&StartProgress>) {
    gauge!("borough_starting").set(u8::from(progress.is_some()));
    let ratio = progress
        .map_or(1.0, |progress| progress.done as f64 / progress.total.max(progress.done).max(1) as f64);
    gauge!("borough_start_progress_ratio").set(ratio);
    gauge!("borough_start_stalled_seconds")
        .set(progress.map_or(0.0, |progress| progress.stalled_ms as f64 / 1e3));
}

/// Only the meta leader knows the cluster's state. The other nodes report zeros.
fn cluster(node: &Node) {
    let leads = health::leads_meta(node);
    gauge!("borough_meta_leader").set(u8::from(leads));
    let catalog = node.control.catalog.shared();
    let details = if leads { conditions::status(node, &catalog) } else { Default::default() };
    let (status, raised) = (details.base, details.conditions.unwrap_or_default());
    for &kind in Kind::ALL {
        let count = raised.iter().filter(|found| found.is(kind)).count();
        // Without a quorum there is no leader to report it.
        let cut_off = kind == Kind::NO_QUORUM && health::is_cut_off(node);
        gauge!("borough_cluster_conditions", "kind" => kind.name).set(count.max(cut_off.into()) as f64);
    }
    for label in ["healthy", "moving", "under_replicated", "unavailable"] {
        let state = label.replace('_', "");
        let count = status.shards.iter().filter(|shard| shard.state.eq_ignore_ascii_case(&state)).count();
        gauge!("borough_cluster_shards", "state" => label).set(count as f64);
    }
    for state in ["up", "starting", "suspect", "down", "draining"] {
        let count = status.nodes.iter().filter(|node| node.state == state).count();
        gauge!("borough_cluster_nodes", "state" => state).set(count as f64);
    }
    for (state, step) in [("waiting", MoveStep::Pending), ("copying", MoveStep::Copying)] {
        let open = catalog.operations.iter().filter(|operation| leads && is_open(operation));
        let count = open.flat_map(|operation| &operation.moves).filter(|item| item.step() == step).count();
        gauge!("borough_cluster_moves", "state" => state).set(count as f64);
    }
    let usage = catalog
        .map
        .iter()
        .filter(|_| leads)
        .flat_map(|map| crate::node::quotas::usage(map, &node.control.observed.lock()));
    let fullest = usage.map(|(_, max_bytes, bytes)| bytes as f64 / max_bytes as f64).fold(0.0, f64::max);
    gauge!("borough_cluster_quota_used_ratio").set(fullest);
    let backup = catalog.last_backup.as_ref().filter(|_| leads);
    let age = |time_ms| seconds_since(time_ms, clock::now_ms()).unwrap_or(f64::INFINITY);
    gauge!("borough_cluster_backup_age_seconds").set(backup.map_or(0.0, |backup| age(backup.time_ms)));
    let erased_ms = borough_placement::operations::purge::erased_through_ms(&catalog, clock::now_ms())
        .filter(|_| leads)
        .unwrap_or(0);
    gauge!("borough_erased_through_timestamp_seconds").set(erased_ms as f64 / 1e3);
    // The page needs no token, so it names none.
    let expiry_ms = first_token_expiry_ms(&node.map.get().security().tokens, clock::now_ms());
    gauge!("borough_cluster_token_expiry_timestamp_seconds")
        .set(expiry_ms.filter(|_| leads).unwrap_or(0) as f64 / 1e3);
    gauge!("borough_cluster_standby").set(u8::from(details.standby.is_some()));
    let lag =
        details.standby.map_or(0.0, |standby| standby.lag_seconds.unwrap_or_else(|| age(standby.time_ms)));
    gauge!("borough_cluster_standby_lag_seconds").set(lag);
    for (kind, age_ms) in operation_ages_ms(&status.operations, clock::now_ms()) {
        gauge!("borough_cluster_operation_age_seconds", "kind" => kind).set(age_ms as f64 / 1e3);
    }
}

/// The age of the oldest unfinished operation of each kind.
fn operation_ages_ms(operations: &[OperationStatus], now_ms: u64) -> [(&'static str, u64); 10] {
    ["rebalance", "drain", "repair", "split", "merge", "index", "replicas", "engine", "purge", "time"].map(
        |kind| {
            // These go through all the data, which may take days without being stuck. They count only while they wait.
            let may_take_days = matches!(kind, "index" | "replicas" | "engine" | "purge");
            let open = operations.iter().filter(|item| item.kind == kind && item.ended_ms.is_none());
            let counted = open.filter(|item| !may_take_days || item.waits.is_some());
            (kind, counted.map(|item| now_ms.saturating_sub(item.started_ms)).max().unwrap_or(0))
        },
    )
}

fn replicas(node: &Node) {
    let groups = node.groups.all();
    gauge!("borough_replicas").set(groups.len() as f64);
    gauge!("borough_leaders").set(groups.iter().filter(|group| group.is_leader()).count() as f64);
    let leaderless = health::leaderless(node).iter().filter_map(|group| group.shard()).count();
    gauge!("borough_replicas_leaderless").set(leaderless as f64);
    gauge!("borough_replicas_damaged").set(node.disk.registry.damaged().len() as f64);
    let behind = crate::node::readiness::voters_behind(node).len();
    gauge!("borough_replicas_behind").set((behind + health::rebuilding(node)) as f64);
    gauge!("borough_snapshot_rate_share").set(node.admission.pacer.share());
    let shards = node.shards.load();
    let led = node.led_shards().into_iter().map(|shard| shard.machine.header());
    let (documents, bytes) =
        led.fold((0, 0), |sum, header| (sum.0 + header.documents, sum.1 + header.document_bytes));
    gauge!("borough_documents").set(documents as f64);
    gauge!("borough_document_bytes").set(bytes as f64);
    let changes = shards
        .values()
        .map(|shard| shard.machine.header().changes_bytes + shard.machine.rules.load().reserved_bytes());
    gauge!("borough_changes_bytes").set(changes.sum::<u64>() as f64);
}

fn subscriptions(node: &Node) {
    let (mut events, mut missing, mut waiting, mut age_ms) = (0, 0, 0, 0);
    for shard in node.led_shards() {
        let queues = shard.machine.queues.borrow().clone();
        for queue in queues.all().filter(|queue| !queue.removed) {
            (events, missing) = (events + queue.events, missing + queue.missing);
            waiting += queue.waiting;
            if queue.events > 0
                && let Ok(Some(oldest_ms)) = oldest_ms(&shard.group.state.space().space, queue)
            {
                age_ms = age_ms.max(clock::now_ms().saturating_sub(oldest_ms));
            }
        }
    }
    gauge!("borough_subscription_backlog_events").set(events as f64);
    gauge!("borough_subscription_backlog_age_seconds").set(age_ms as f64 / 1e3);
    gauge!("borough_subscription_waiting_jobs").set(waiting as f64);
    gauge!("borough_subscription_missing_events").set(missing as f64);
}

fn storage(node: &Node) {
    gauge!("borough_cache_bytes").set(node.cache.bytes() as f64);
    gauge!("borough_cache_entries").set(node.cache.entries() as f64);
    counter!("borough_cache_hits_total").absolute(node.cache.hits());
    counter!("borough_cache_misses_total").absolute(node.cache.misses());
    counter!("borough_log_written_bytes_total").absolute(node.disk.wal.stats().bytes_written);
    gauge!("borough_log_disk_bytes").set(node.disk.wal.disk_bytes() as f64);
    gauge!("borough_disk_free_bytes").set(node.disk.free_bytes.load(Relaxed) as f64);
    gauge!("borough_disk_full").set(u8::from(node.disk.full.load(Relaxed)));
    if let Ok(bytes) = node.disk.engine.disk_bytes() {
        gauge!("borough_engine_disk_bytes").set(bytes as f64);
    }
}

fn limits(node: &Node) {
    let (limits, proposed) = (&node.config.limits, node.admission.proposed_bytes.load(Relaxed));
    gauge!("borough_proposed_bytes").set(proposed as f64);
    let budgets = || std::iter::once(&node.admission.memory).chain(&node.admission.router_memory);
    let reserved: usize = budgets().map(|budget| budget.reserved().memory).sum();
    let budget: usize = budgets().map(|budget| budget.max().memory).sum();
    gauge!("borough_memory_reserved_bytes").set(reserved as f64);
    gauge!("borough_memory_budget_bytes").set(budget as f64);
    let requests = limits.requests_max.saturating_sub(node.admission.requests.available_permits());
    let changes = node
        .shards
        .load()
        .values()
        .map(|it| it.machine.header().changes_bytes / it.machine.limit_factor())
        .max();
    let keys = crate::transactions::idempotency::report(node);
    gauge!("borough_idempotency_window_seconds").set(keys.window_seconds as f64);
    gauge!("borough_idempotency_bytes").set(keys.bytes as f64);
    for (limit, used, max) in [
        ("idempotency", keys.bytes, keys.bytes_max.max(1)),
        ("changes_held", changes.unwrap_or(0), limits.changes().held_bytes_max),
        ("requests", requests as u64, limits.requests_max as u64),
        ("proposed_bytes", proposed, limits.proposed_bytes_max),
        ("engine_buffer", node.disk.engine.held_bytes(), limits.engine_buffer_bytes_max),
    ] {
        gauge!("borough_limit_used_ratio", "limit" => limit).set(used as f64 / max as f64);
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::wire::OperationKind;

    use super::*;

    #[test]
    fn every_kind_of_operation_has_an_age_while_it_waits() {
        let age_ms = |kind: &str, waits: Option<&str>, ended_ms: Option<u64>| {
            let (kind, waits) = (kind.to_owned(), waits.map(str::to_owned));
            let operations = [OperationStatus { kind, waits, started_ms: 1, ended_ms, ..Default::default() }];
            operation_ages_ms(&operations, 8).iter().map(|(_, age_ms)| age_ms).sum::<u64>()
        };
        let kinds = (1..2000).filter_map(|number: i32| OperationKind::try_from(number).ok());
        for kind in kinds.map(|kind| format!("{kind:?}").to_lowercase()) {
            assert_eq!(age_ms(&kind, Some("it is paused"), None), 7, "{kind}");
            assert_eq!(age_ms(&kind, Some("it has failed"), Some(2)), 0, "{kind}");
        }
        let advancing = ["drain", "index", "replicas", "engine"].map(|kind| age_ms(kind, None, None));
        assert_eq!(advancing, [7, 0, 0, 0]);
    }
}
