//! The progress of index builds, derived from the shard leaders' reports.

use borough_proto::ShardId;
use borough_proto::http_api::OperationStatus;
use borough_proto::wire::{self, IndexProgress, OperationState};

use super::catalog::indexes::is_open_build;
use super::observe::Observed;

/// The most documents that an operation lists as needing repair.
const NAMED_MAX: usize = 100;

fn is_complete(progress: &IndexProgress) -> bool {
    progress.built && progress.violations == 0
}

/// The newest report of each shard that has one.
fn reports<'o>(map: &wire::ClusterMap, observed: &'o Observed, index: u32) -> Vec<&'o IndexProgress> {
    let newest = |shard: &wire::ShardInfo| {
        let reported = observed.replicas(ShardId(shard.id)).filter_map(|(_, replica)| {
            Some((replica.applied_index, replica.indexes.iter().find(|progress| progress.index == index)?))
        });
        reported.max_by_key(|(applied, _)| *applied).map(|(_, progress)| progress)
    };
    map.shards.iter().filter_map(newest).collect()
}

/// The builds that are complete or cancelled.
pub fn ended(
    catalog: &wire::Catalog,
    map: &wire::ClusterMap,
    observed: &Observed,
) -> Vec<wire::EndOperation> {
    let end = |build: &wire::Operation| {
        let reports = reports(map, observed, build.index);
        let over = match build.state() {
            OperationState::Running => {
                map.running_reshard().is_none()
                    && reports.iter().filter(|shard| is_complete(shard)).count() == map.shards.len()
            }
            state => state == OperationState::Cancelling,
        };
        let bytes = reports.iter().map(|shard| shard.bytes_done).sum();
        over.then_some(wire::EndOperation { operation: build.id, stamp_ms: 0, bytes })
    };
    catalog.operations.iter().filter(|operation| is_open_build(operation)).filter_map(end).collect()
}

/// Fills in the progress of a build, counting shards as moves.
pub(super) fn describe(
    map: &wire::ClusterMap,
    build: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    status.moves_total = map.shards.len() as u64;
    (status.bytes_done, status.bytes_total) = (build.bytes, build.bytes);
    if build.state() == OperationState::Done {
        status.moves_done = status.moves_total;
    } else if let Some(index) = map.indexes.iter().find(|index| index.id == build.index) {
        let reports = reports(map, observed, index.id);
        status.moves_done = reports.iter().filter(|shard| is_complete(shard)).count() as u64;
        status.bytes_done = reports.iter().map(|shard| shard.bytes_done).sum();
        status.bytes_total = reports.iter().map(|shard| shard.bytes_total).sum();
        status.waits = status.waits.take().or_else(|| violations(map, index, &reports));
        let reshard =
            map.running_reshard().map(|running| format!("it ends after operation {}", running.operation));
        status.waits = status.waits.take().or(reshard);
    }
}

fn violations(map: &wire::ClusterMap, index: &wire::IndexInfo, reports: &[&IndexProgress]) -> Option<String> {
    let collection = &map.collections.iter().find(|info| info.id == index.collection)?.name;
    let fields = index.fields.iter().map(|field| field.path.as_str()).collect::<Vec<_>>().join(", ");
    let mut text = match reports.iter().map(|shard| shard.violations).sum::<u64>() {
        0 => return None,
        1 => "1 document needs repair".to_owned(),
        count => format!("{count} documents need repair"),
    };
    let mut name = |what: &str, keys: fn(&IndexProgress) -> &Vec<String>| {
        let mut names: Vec<_> = reports
            .iter()
            .flat_map(|shard| keys(shard))
            .take(NAMED_MAX)
            .map(|key| format!("{collection}/{key}"))
            .collect();
        names.sort();
        if !names.is_empty() {
            text = format!("{text}; {what} {fields}: {}", names.join(", "));
        }
    };
    name("duplicate", |shard| &shard.duplicates);
    name("wrong type or size of", |shard| &shard.bad_values);
    if reports.iter().any(|shard| !shard.duplicates.is_empty()) {
        text += "; one more document has each duplicate value, and it may be the newer one";
    }
    Some(text)
}
