//! Which commands a shard's leader still admits while the disks are full.

use borough_proto::wire::{self, DiskLevel, index_task, op::Action, reshard_task, subscription_task};

/// The fullest level at which `command` is admitted.
pub(super) fn allowed_until(command: &wire::Command) -> DiskLevel {
    // Deleting a collection is the way out of a full disk, and ends only once every shard has closed it.
    // An erasure's step comes after a close, and needs room like any deletion.
    let last = command.units.last().and_then(|unit| unit.step.as_ref());
    if last.is_some_and(|step| matches!(step.kind, Some(wire::step::Kind::CloseDeleted(_)))) {
        return DiskLevel::Exhausted;
    }
    // A backup's hold. Data must get out of a full cluster.
    if command.change_task.as_ref().is_some_and(|task| task.hold.is_some()) {
        return DiskLevel::Exhausted;
    }
    if let Some(task) = &command.index_task {
        return match task.task {
            // A reference's revision is accepted even on a full disk, because closing a deleted collection or index
            // waits for it.
            Some(index_task::Task::Define(wire::IndexInfo { revision: 1.., .. })) => DiskLevel::Exhausted,
            Some(index_task::Task::Drop(_)) => DiskLevel::Low,
            Some(index_task::Task::Backfill(_)) => DiskLevel::Free,
            _ => DiskLevel::Full,
        };
    }
    if let Some(task) = &command.subscription_task {
        return match task.task {
            Some(subscription_task::Task::Remove(_)) => DiskLevel::Low,
            Some(subscription_task::Task::Seek(_)) => DiskLevel::Free,
            // Workers shrink a backlog.
            _ => DiskLevel::Full,
        };
    }
    if let Some(task) = &command.reshard_task {
        let aborts = matches!(task.task, Some(reshard_task::Task::Abort(_)));
        return if aborts { DiskLevel::Low } else { DiskLevel::Free };
    }
    if command.install.is_some() || command.units.iter().any(adds_data) {
        DiskLevel::Free
    } else {
        DiskLevel::Full
    }
}

fn adds_data(unit: &wire::Unit) -> bool {
    unit.step.as_ref().is_some_and(|step| !step.claims.is_empty())
        || unit
            .ops
            .iter()
            .any(|op| !matches!(op.action, Some(Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_))))
}

/// A node that has lost files acts as if its disk were full.
pub(super) const LACKS_FILES: &str =
    "the node has lost files, and accepts no writes until it has restored them; run `borough doctor`";

/// What the caller is told.
pub(super) fn refusal(level: DiskLevel) -> &'static str {
    match level {
        DiskLevel::Free | DiskLevel::Full => {
            "the disk is full, so only reads and deletions are accepted; delete data, grow the volume or add a node"
        }
        DiskLevel::Low => {
            "the disk is full and its reserve is low, so only reads are accepted; delete a collection, grow the volume or add a node"
        }
        DiskLevel::Exhausted => {
            "the disk is full and its reserve is used up, so only reads are accepted; grow the volume"
        }
    }
}
