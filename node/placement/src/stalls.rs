//! The health conditions for operations that wait, and for splits and merges that cannot start.
//!
//! Brief waits are normal, so the meta leader notes how long each has lasted. A new leader starts to count again.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::health::conditions::{Condition, Kind, without_ids};
use borough_proto::rest::http_api::OperationStatus;
use borough_proto::wire;
use tokio::time::Instant;

use crate::catalog::purges;
use crate::observe::Observed;
use crate::operations::builds;
use crate::operations::reshard::queue::Held;

/// A wait is a condition once it has lasted this long.
pub const WAIT_MAX: Duration = Duration::from_secs(30);

/// A purge waits for a split, and then for `placement.keep-replaced`. This covers that setting's default.
const PURGE_WAIT_MAX: Duration = Duration::from_secs(180);

/// Since when operations have waited.
#[derive(Debug, Clone, Default)]
pub struct Stalls {
    /// By the id of each open operation.
    operations: BTreeMap<String, Watched>,
    /// When a move or a split last made progress.
    copied_at: Option<Instant>,
    /// By shard, the splits and merges that cannot start, and since when.
    held: BTreeMap<u32, (Instant, Held)>,
}

#[derive(Debug, Clone)]
struct Watched {
    /// The moves and bytes that are done.
    done: (u64, u64),
    /// When it last made progress, or had no reason to wait.
    since: Instant,
}

fn is_reshard(operation: &OperationStatus) -> bool {
    matches!(operation.kind.as_str(), "split" | "merge")
}

/// These take turns with each other, and with splits.
fn has_moves(operation: &OperationStatus) -> bool {
    matches!(operation.kind.as_str(), "rebalance" | "drain" | "repair" | "replicas")
}

impl Stalls {
    /// Notes the current status of the operations.
    pub fn note_operations(&mut self, operations: &[OperationStatus]) {
        let (before, now) = (std::mem::take(&mut self.operations), Instant::now());
        for operation in operations.iter().filter(|operation| operation.ended_ms.is_none()) {
            // The figures of a split change with every write, also while it is stuck.
            let done =
                if is_reshard(operation) { (0, 0) } else { (operation.moves_done, operation.bytes_done) };
            let waiting =
                before.get(&operation.id).filter(|old| operation.waits.is_some() && old.done == done);
            if waiting.is_none() && (has_moves(operation) || is_reshard(operation)) {
                self.copied_at = Some(now);
            }
            let since = waiting.map_or(now, |old| old.since);
            self.operations.insert(operation.id.clone(), Watched { done, since });
        }
    }

    /// Notes all shards whose split or merge is due and cannot start.
    pub fn note_held(&mut self, held: BTreeMap<u32, Held>) {
        let since = |shard| self.held.get(&shard).map_or_else(Instant::now, |(since, _)| *since);
        self.held = held.into_iter().map(|(shard, why)| (shard, (since(shard), why))).collect();
    }

    fn is_stalled(&self, operation: &OperationStatus) -> bool {
        let is_purge = operation.kind == "purge";
        let patience = if is_purge { PURGE_WAIT_MAX } else { WAIT_MAX };
        let is_in_line = (has_moves(operation) || is_purge)
            && operation.state != "paused"
            && self.copied_at.is_some_and(|at| at.elapsed() < patience);
        !is_in_line && self.operations.get(&operation.id).is_some_and(|own| own.since.elapsed() >= WAIT_MAX)
    }

    /// One condition for all shards, which names a failed one if there is any.
    fn of_held(&self) -> Option<Condition> {
        let all =
            self.held.iter().filter(|(_, (since, why))| why.failed.is_some() || since.elapsed() >= WAIT_MAX);
        let (shard, (_, why)) = all.clone().min_by_key(|(_, (_, why))| why.failed.is_none())?;
        let failed = why.failed.as_ref().map(|failed| format!("; {failed}")).unwrap_or_default();
        let others = match all.count() - 1 {
            0 => String::new(),
            count => format!(" (and of {count} more)"),
        };
        let message =
            format!("the split or merge of shard {shard}{others} is due, but waits: {}{failed}", why.reason);
        Some(Kind::OPERATION_WAITING.warning("cluster", message, &why.remedy))
    }
}

/// The conditions for `operations`, which are those of `catalog`, and for the splits and merges that are due.
pub fn conditions(
    catalog: &wire::Catalog,
    observed: &Observed,
    operations: &[OperationStatus],
) -> Vec<Condition> {
    let Some(map) = &catalog.map else { return Vec::new() };
    let waiting = |operation: &OperationStatus| {
        let OperationStatus { id, kind, state, .. } = operation;
        let reason = operation.waits.as_deref().filter(|_| operation.ended_ms.is_none())?;
        let number: u64 = id.parse().ok()?;
        let loses_ground =
            state == "running" && observed.copy_lag(number).is_some_and(|lag| lag.stalled >= WAIT_MAX);
        if !loses_ground && !observed.stalls.is_stalled(operation) {
            return None;
        }
        // Purges run in turn, so the first explains the others.
        if kind == "purge" && purges::current(catalog).is_some_and(|(first, _)| first.id < number) {
            return None;
        }
        let index = catalog
            .find_operation(number)
            .filter(|_| kind == "index")
            .and_then(|build| map.find_index(build.index));
        // `index_blocked` has the remedy for that.
        if index.is_some_and(|index| builds::blocking(map, observed, index.id) > 0) {
            return None;
        }
        let first = match state.as_str() {
            "paused" if index.is_some() && !map.restores.is_empty() => "let the restore finish".to_owned(),
            "paused" => format!("run `borough cluster resume {id}`"),
            _ if loses_ground && observed.waiting(number, 0).is_none() => {
                "write less to its shards for a while, above all to large documents".to_owned()
            }
            _ => "start any node that is down, and give space to any that is full".to_owned(),
        };
        let remedy = match kind.as_str() {
            "repair" | "time" => first,
            _ => format!("{first}, or run `borough cluster cancel {id}`"),
        };
        // Events store the message, so ids in it would outlive their documents.
        let message = format!("{kind} {id} makes no progress: {}", without_ids(reason));
        Some(Kind::OPERATION_WAITING.warning(format!("operation {id}"), message, remedy))
    };
    operations.iter().filter_map(waiting).chain(observed.stalls.of_held()).collect()
}
