//! The conditions that the meta leader raises, from the catalog and the nodes' reports. The status, `borough doctor`,
//! the console, the events and `borough_cluster_conditions` all show this one list.
//!
//! Each subject has a file with a pure function of [`Facts`], listed in [`RULES`]. Its kinds are in
//! `proto/src/health/conditions.rs`.

use std::cmp::Reverse;

use borough_placement::observe::Observed;
use borough_placement::operations::{builds, conversion, purge, reshard};
use borough_placement::{stalls, status};
use borough_proto::health::conditions::{self, Condition};
use borough_proto::health::diagnostics::NodeDiagnostics;
use borough_proto::rest::http_api::{ClusterDetails, ClusterStatus, StandbyInfo, format_time};
use borough_proto::{NodeId, ShardId, wire};

use crate::base::clock::now_ms;
use crate::base::config::Config;
use crate::node::Node;

mod backups;
mod certificates;
mod copies;
mod damage;
mod disks;
mod erasure;
mod followers;
mod indexes;
mod jobs;
#[cfg(test)]
mod large_tests;
mod nodes;
mod quotas;
mod restores;
mod revival;
mod shards;
mod standby;
mod survival;
mod time;
pub(crate) mod tokens;
mod zones;

pub(super) use indexes::Definitions;

/// More would not be read, and the event log must have room for all of them (I8).
const CONDITIONS_MAX: usize = 200;

const RULES: &[fn(&Facts<'_>) -> Vec<Condition>] = &[
    |facts| {
        let names = builds::names(facts.catalog, &facts.status.operations);
        let found = conditions::of_status(facts.status, &names, facts.map.meta.as_ref(), facts.now_ms);
        revival::name_in(facts, found)
    },
    certificates::conditions,
    copies::conditions,
    damage::conditions,
    disks::conditions,
    erasure::conditions,
    followers::conditions,
    indexes::conditions,
    indexes::suspect_paths,
    jobs::conditions,
    jobs::held_back,
    jobs::at_risk,
    nodes::conditions,
    nodes::starting,
    nodes::unreachable,
    |facts| stalls::conditions(facts.catalog, facts.observed, &facts.status.operations),
    quotas::conditions,
    shards::conditions,
    shards::lacks_room,
    time::conditions,
    tokens::conditions,
    zones::conditions,
    backups::conditions,
    restores::conditions,
    standby::conditions,
];

/// Everything that a rule may depend on.
struct Facts<'a> {
    catalog: &'a wire::Catalog,
    map: &'a wire::ClusterMap,
    definitions: &'a Definitions,
    observed: &'a Observed,
    status: &'a ClusterStatus,
    /// The meta leader's settings.
    config: &'a Config,
    now_ms: u64,
}

impl Facts<'_> {
    /// The latest reports of the members that are up. A silent node's report may no longer be true.
    fn reports(&self) -> impl Iterator<Item = &wire::NodeReport> {
        let members = self.map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed);
        let up = members.map(|info| NodeId(info.id)).filter(|&id| self.observed.is_up(id));
        up.filter_map(|id| self.observed.latest(id))
    }

    /// The cluster's engine. One from an older release has not recorded it, so its replicas tell.
    fn engine(&self) -> Option<wire::StorageEngine> {
        match self.map.engine() {
            wire::StorageEngine::Unspecified => conversion::engine_in_use(self.map, self.observed),
            engine => Some(engine),
        }
    }
}

/// The status document with its conditions. Only the meta leader has the reports for it.
pub(crate) fn status(node: &Node, catalog: &wire::Catalog) -> ClusterDetails {
    document(catalog, &node.control.observed.lock(), &node.config, now_ms())
}

/// [`status()`] for a periodic caller, which keeps `definitions`. It lacks `format4_definitions`.
pub(super) fn repeated_status(
    node: &Node,
    catalog: &wire::Catalog,
    definitions: &mut Definitions,
) -> ClusterDetails {
    assemble(catalog, definitions, &node.control.observed.lock(), &node.config, now_ms())
}

/// The status document with its conditions, as a pure function.
pub fn document(
    catalog: &wire::Catalog,
    observed: &Observed,
    config: &Config,
    now_ms: u64,
) -> ClusterDetails {
    let mut details = assemble(catalog, &mut Definitions::default(), observed, config, now_ms);
    details.format4_definitions = catalog.map.iter().flat_map(|map| map.format4_definitions()).collect();
    details
}

fn assemble(
    catalog: &wire::Catalog,
    definitions: &mut Definitions,
    observed: &Observed,
    config: &Config,
    now_ms: u64,
) -> ClusterDetails {
    let mut details = ClusterDetails::default();
    details.base = status::document(catalog, observed);
    details.index_builds = builds::names(catalog, &details.base.operations);
    details.backup = catalog.last_backup.as_ref().map(Into::into);
    details.erased_through = purge::erased_through_ms(catalog, now_ms).map(format_time);
    let starting = details.base.nodes.iter().filter(|node| node.state == "starting");
    details.starting = starting.filter_map(|node| observed.starting(NodeId(node.id)).cloned()).collect();
    let mut raised = Vec::new();
    if let Some(map) = &catalog.map {
        details.standby = StandbyInfo::of(map, now_ms);
        details.started_small = map.started_small();
        let splits = reshard::is_automatic(map, config.placement.auto_split);
        details.split_bytes = Some(if splits { config.placement.split_bytes } else { 0 });
        details.first_split_bytes = config.placement.first_split_bytes;
        let other_bytes =
            |info: &wire::ShardInfo| (info.id.to_string(), observed.other_bytes(ShardId(info.id)));
        details.other_bytes = map.shards.iter().map(other_bytes).filter(|(_, bytes)| *bytes > 0).collect();
        definitions.follow(map);
        let facts = Facts { catalog, map, definitions, observed, status: &details.base, config, now_ms };
        details.engine = facts.engine().map(|engine| engine.name().to_owned());
        let reported =
            facts.reports().map(|report| serde_json::from_str::<NodeDiagnostics>(&report.diagnostics));
        details.routers = reported.filter_map(|node| node.ok()?.router).collect();
        raised.extend(RULES.iter().flat_map(|rule| rule(&facts)));
        let survival = survival::assess(map, observed, &raised);
        details.spare_nodes = Some(survival.spare_nodes as u64);
        details.survives = Some(survival.sentence);
    }
    raised.sort_by_key(|found| Reverse(found.severity));
    raised.truncate(CONDITIONS_MAX);
    details.conditions = Some(raised);
    details
}
