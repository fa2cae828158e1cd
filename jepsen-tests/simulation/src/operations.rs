//! Once the faults stop, each operation must end or have a condition that explains it.
//!
//! A condition excuses an operation only while its cause can last. Random faults leave no such cause, so there
//! everything must end.

use borough_proto::health::conditions::{Condition, Kind};
use borough_proto::rest::http_api::{ClusterDetails, OperationStatus};

fn open(status: &ClusterDetails) -> impl Iterator<Item = &OperationStatus> {
    status.base.operations.iter().filter(|operation| operation.ended_ms.is_none())
}

fn describe(OperationStatus { kind, id, state, waits, .. }: &OperationStatus) -> String {
    format!("{kind} {id} has not ended ({})", waits.as_ref().unwrap_or(state))
}

/// Describes something that is under way, or still due: a failed split is no open operation, but must start again.
pub fn unfinished(status: &ClusterDetails) -> Option<String> {
    let waiting =
        status.conditions.iter().flatten().filter(|condition| condition.is(Kind::OPERATION_WAITING));
    let due = status.growth.iter().map(ToString::to_string).chain(waiting.map(|it| it.message.clone()));
    open(status).map(describe).chain(due).next()
}

/// Describes an operation that has not ended, and that no condition names.
pub fn unexplained(status: &ClusterDetails) -> Option<String> {
    let is_explained = |operation: &OperationStatus| {
        let index = status.index_builds.get(&operation.id);
        let names = |condition: &Condition| {
            condition.subject == format!("operation {}", operation.id)
                || condition.is(Kind::INDEX_BLOCKED)
                    && index.is_some_and(|it| condition.subject.ends_with(it))
        };
        status.conditions.iter().flatten().any(names)
    };
    let operation = open(status).find(|operation| !is_explained(operation))?;
    Some(format!("{}, and no condition explains it: {:?}", describe(operation), status.conditions))
}
