//! The meta leader's view of stored times: which lie in the future, whether they can be repaired, and how far that has come.

use borough_proto::health::conditions::text;
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::rest::http_api::{OperationStatus, TIME_AHEAD_MS_MAX, TimeRepairPlan};
use borough_proto::wire::{self, NodeState};
use borough_proto::{NodeId, ShardId};

use crate::catalog::operations::is_open;
use crate::catalog::time_repairs::{LEASE_MS_MAX, current};
use crate::observe::Observed;

/// The report of the replica that has applied the most.
fn newest(observed: &Observed, shard: u32) -> Option<&wire::ReplicaReport> {
    observed.replicas(ShardId(shard)).map(|(_, replica)| replica).max_by_key(|replica| replica.applied_index)
}

/// The latest creation time of a token whose expiry a repair can correct, or 0.
pub fn newest_token_ms(map: &wire::ClusterMap) -> u64 {
    let tokens = map.security.iter().flat_map(|security| &security.tokens);
    let expiring = tokens.filter(|token| token.expires_ms.is_some());
    expiring.map(|token| token.created_ms).max().unwrap_or(0)
}

/// What a repair would find.
pub fn plan(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
    now_ms: u64,
) -> TimeRepairPlan {
    let ahead = |time_ms: u64| Some(time_ms.saturating_sub(now_ms)).filter(|&ms| ms > TIME_AHEAD_MS_MAX);
    let shards: Vec<_> = map
        .shards
        .iter()
        .filter_map(|info| Some((info.id, ahead(newest(observed, info.id)?.time_ms)?)))
        .collect();
    let leases = catalog.backup_leases.values().map(|lease| lease.expires_ms.saturating_sub(LEASE_MS_MAX));
    let in_catalog = leases.chain([newest_token_ms(map)]).filter_map(ahead);
    let mut plan = TimeRepairPlan::default();
    plan.time_ms = now_ms;
    plan.ahead_ms = shards.iter().map(|&(_, ms)| ms).chain(in_catalog).max().unwrap_or(0);
    plan.repairs_tokens = true;
    plan.shards = shards.into_iter().map(|(id, _)| id).collect();
    plan.operation = current(catalog).map(|operation| operation.id.to_string());
    plan
}

/// Why `now_ms` cannot be trusted for a repair. A clock that is still ahead would undo it.
pub fn obstacle(map: &wire::ClusterMap, observed: &Observed, router_ms: u64, now_ms: u64) -> Option<String> {
    let differs = |time_ms: u64| Some(time_ms.abs_diff(now_ms)).filter(|&ms| ms > TIME_AHEAD_MS_MAX);
    let of_node = |report: &wire::NodeReport| {
        let found: NodeDiagnostics = serde_json::from_str(&report.diagnostics).unwrap_or_default();
        let ignored = found.ignored_clock_offset_seconds.map(i64::unsigned_abs);
        Some((format!("node {}", report.node), ignored.or(differs(report.time_ms).map(|ms| ms / 1000))?))
    };
    let members =
        map.nodes.iter().filter(|info| info.state() != NodeState::Removed).map(|info| NodeId(info.id));
    let mut reports = members.filter(|&id| observed.is_up(id)).filter_map(|id| observed.latest(id));
    let (name, seconds) =
        reports.find_map(of_node).or_else(|| Some(("the router".to_owned(), differs(router_ms)? / 1000)))?;
    Some(format!(
        "the clock of {name} differs from the cluster's time by {}; correct the clocks, and allow the nodes a minute to follow",
        text::duration(seconds)
    ))
}

/// The shards that have not finished the repair `operation`.
pub fn left(map: &wire::ClusterMap, observed: &Observed, operation: u64) -> Vec<u32> {
    let is_done = |id: u32| newest(observed, id).is_some_and(|replica| replica.repaired >= operation);
    map.shards.iter().map(|info| info.id).filter(|&id| !is_done(id)).collect()
}

/// Fills in the progress of a repair, counting shards as moves.
pub(crate) fn describe(
    map: &wire::ClusterMap,
    operation: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    let left = if is_open(operation) { left(map, observed, operation.id) } else { Vec::new() };
    status.moves_total = map.shards.len() as u64;
    status.moves_done = status.moves_total - left.len() as u64;
    let leaderless = left.into_iter().find(|&id| observed.is_leaderless(ShardId(id)));
    status.waits = status.waits.take().or(leaderless.map(|id| format!("shard {id} has no leader")));
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wire::catalog_command::Change;

    use super::*;
    use crate::catalog::apply;

    const NOW: u64 = 1_800_000_000_000;
    const DAY: u64 = 86_400_000;

    fn run(catalog: &mut wire::Catalog, change: Change) -> wire::CatalogReply {
        apply(catalog, wire::CatalogCommand { change: Some(change) })
    }

    /// One node with two shards, at data format 4.
    fn cluster() -> (wire::Catalog, wire::ClusterMap) {
        let mut catalog = wire::Catalog::default();
        let node = Some(wire::JoinRequest { version: "0.5.0+f5.run".to_owned(), ..Default::default() });
        run(
            &mut catalog,
            Change::Init(wire::InitCatalog { node, shards: 2, format: 4, ..Default::default() }),
        );
        let map = catalog.map.clone().unwrap();
        (catalog, map)
    }

    /// The second shard is a day ahead.
    fn observed(time_ms: u64, diagnostics: &NodeDiagnostics) -> Observed {
        let replica =
            |shard, time_ms, repaired| wire::ReplicaReport { shard, time_ms, repaired, ..Default::default() };
        let replicas = vec![replica(0, NOW + 1000, 1), replica(1, NOW + DAY, 0)];
        let diagnostics = serde_json::to_string(diagnostics).unwrap();
        let mut observed = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        observed.report(wire::NodeReport { node: 1, time_ms, replicas, diagnostics, ..Default::default() });
        observed
    }

    #[tokio::test(start_paused = true)]
    async fn future_times_are_found_and_repaired_only_by_clocks_that_agree() {
        let ((catalog, map), mut node) = (cluster(), NodeDiagnostics::default());
        let right = observed(NOW, &node);
        let found = plan(&catalog, &map, &right, NOW);
        assert_eq!((found.ahead_ms, found.shards, left(&map, &right, 1)), (DAY, vec![1], vec![1]));
        assert_eq!(plan(&catalog, &map, &right, NOW + DAY).ahead_ms, 0);
        assert_eq!(obstacle(&map, &right, NOW, NOW), None);
        assert!(obstacle(&map, &right, NOW - DAY, NOW).unwrap().contains("the router"));
        assert!(obstacle(&map, &observed(NOW + DAY, &node), NOW, NOW).unwrap().contains("node 1"));
        node.ignored_clock_offset_seconds = Some(-600);
        assert!(obstacle(&map, &observed(NOW, &node), NOW, NOW).unwrap().contains("10 minutes"));
    }

    #[test]
    fn tokens_from_the_future_start_their_lifetime_again_if_the_format_allows_it() {
        let token = |created_ms: u64, life_ms: Option<u64>| wire::TokenInfo {
            created_ms,
            expires_ms: life_ms.map(|life_ms| created_ms + life_ms),
            ..Default::default()
        };
        let tokens = |brief_ms| {
            vec![token(brief_ms, Some(3000)), token(NOW - DAY, Some(90 * DAY)), token(NOW + 9 * DAY, None)]
        };
        let silent = Observed::new(Duration::from_secs(3), Duration::from_secs(60));
        let feature = borough_proto::cluster::format::Feature::TokenTimeRepair;
        for (format, ahead_ms) in [(feature.format_before(), 0), (feature.format(), DAY)] {
            let (mut catalog, mut map) = cluster();
            map.format = format;
            map.security = Some(wire::Security { tokens: tokens(NOW + DAY), ..Default::default() });
            assert_eq!(plan(&catalog, &map, &silent, NOW).ahead_ms, DAY);
            let epoch = map.epoch;
            catalog.map = Some(map);
            run(
                &mut catalog,
                Change::StartTimeRepair(wire::StartTimeRepair { stamp_ms: NOW, ttl_max_ms: 0 }),
            );
            let map = catalog.map.as_ref().unwrap();
            assert_eq!(map.security.as_ref().unwrap().tokens, tokens(NOW + DAY - ahead_ms));
            assert_eq!((map.format, map.epoch > epoch), (format, ahead_ms > 0), "routers need a new epoch");
            assert_eq!(plan(&catalog, map, &silent, NOW).ahead_ms, DAY - ahead_ms);
        }
    }

    #[test]
    fn a_repair_drops_the_catalogs_future_times_and_excludes_splits() {
        let (mut catalog, _) = cluster();
        let repair = || Change::StartTimeRepair(wire::StartTimeRepair { stamp_ms: NOW, ttl_max_ms: 0 });
        let start = wire::reshard_change::Start { sources: vec![0], nodes: vec![1], ..Default::default() };
        let action = Some(wire::reshard_change::Action::Start(start));
        let split = || Change::Reshard(wire::ReshardChange { action: action.clone(), ..Default::default() });
        let mut splitting = catalog.clone();
        run(&mut splitting, split());
        assert!(run(&mut splitting, repair()).refused.contains("splitting"));

        catalog.last_backup = Some(wire::LastBackup { time_ms: NOW + DAY, ..Default::default() });
        for (name, expires_ms) in [("right", NOW + 15_000), ("wrong", NOW + DAY)] {
            catalog
                .backup_leases
                .insert(name.to_owned(), wire::BackupLease { expires_ms, ..Default::default() });
        }
        assert_eq!([(); 2].map(|()| run(&mut catalog, repair()).operation), [1, 1]);
        assert_eq!(catalog.map.as_ref().unwrap().format, 5);
        assert!(catalog.last_backup.is_none() && catalog.backup_leases.keys().eq(["right"]));
        assert!(run(&mut catalog, split()).refused.contains("repairing"));
        let cancel = wire::ControlOperation { operation: 1, control: wire::Control::Cancel.into() };
        assert!(run(&mut catalog, Change::ControlOperation(cancel)).refused.contains("pause"));

        catalog.chain_expires_ms.insert("chain".to_owned(), NOW + DAY);
        run(&mut catalog, Change::EndOperation(wire::EndOperation { operation: 1, ..Default::default() }));
        assert!(catalog.chain_expires_ms.is_empty(), "the next backup must be a full one");
    }
}
