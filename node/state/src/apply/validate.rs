//! Validates the commands of routers and clients before they are proposed.
//!
//! A valid command is well formed, but can still fail when it is applied, for example on a precondition.

use std::collections::BTreeSet;

use borough_proto::data::document::{flags, inspect};
use borough_proto::data::work::{BUDGET_DEFAULT, Work};
use borough_proto::wire::op::Action;
use borough_proto::{limits, wire};
use borough_query::index::global;
use borough_query::writes::update;

/// Most units in one command.
pub const UNITS_MAX: usize = 1024;
/// Most operations in one unit.
pub const OPS_MAX: usize = limits::TRANSACTION_OPS_MAX;

/// Checks a command that was received, before the leader stamps and proposes it. Sweeps are the leader's own and
/// do not come here.
///
/// # Errors
/// A sentence that names what is wrong.
pub fn validate(command: &wire::Command) -> Result<(), String> {
    if command.install.is_some() || command.raise.is_some() {
        return Err("only a restore can install records".to_owned());
    }
    if command.sweep.is_some() || command.change_task.is_some() || command.reshard_task.is_some() {
        return Err("only the shard's leader can propose a sweep".to_owned());
    }
    if command.index_task.is_some()
        || command.measure
        || command.own_hashes.is_some()
        || command.subscription_task.is_some()
        || !command.forget.is_empty()
        || command.units.iter().any(|unit| unit.step.is_some())
    {
        return Err("only nodes can propose index tasks and transaction steps".to_owned());
    }
    if command.units.is_empty() || command.units.len() > UNITS_MAX {
        return Err(format!("a command must have 1 to {UNITS_MAX} units, not {}", command.units.len()));
    }
    if let Some(session) = &command.session
        && session.acknowledged >= session.sequence
    {
        return Err(format!(
            "sequence {} of the session is already acknowledged, up to {}",
            session.sequence, session.acknowledged
        ));
    }
    if command.units.iter().flat_map(|unit| &unit.ops).any(wire::Op::returns_document) {
        validate_locked_read(&command.units)?;
    }
    let mut ops = command.units.iter().flat_map(|unit| &unit.ops);
    if ops.clone().any(wire::Op::is_stepwise) && ops.clone().count() > 1 {
        return Err("deleting a partition, or in steps, must be the only operation of its command".to_owned());
    }
    if command.units.len() > 1 && ops.any(wire::Op::has_return) {
        return Err("only a command of one unit can return documents".to_owned());
    }
    if command.units.len() > 1 && command.units.iter().any(|unit| unit.ops.len() > limits::BATCH_ITEMS_MAX) {
        return Err(format!("a unit of more than {} operations must be alone", limits::BATCH_ITEMS_MAX));
    }
    let claims =
        |unit: &wire::Unit| unit.idempotency.as_ref().filter(|key| key.with_claim).map(|key| key.position);
    if let Some(position) = command.units.iter().find_map(claims)
        && (position != 0 || command.units.iter().map(|unit| unit.ops.len()).sum::<usize>() > 1)
    {
        return Err(
            "a write that claims its key must be the only operation of its command, at position 0".to_owned()
        );
    }
    let (mut payload_bytes, parsing) = (0_usize, Work::up_to(BUDGET_DEFAULT));
    for (number, unit) in command.units.iter().enumerate() {
        validate_unit(unit, &parsing).map_err(|reason| format!("unit {number}: {reason}"))?;
        payload_bytes += unit.ops.iter().map(payload).sum::<usize>();
    }
    at_most("total size of the command's documents", payload_bytes, limits::BATCH_BYTES_MAX)
}

/// A locked read is not deduplicated, so it must change nothing.
fn validate_locked_read(units: &[wire::Unit]) -> Result<(), String> {
    let mut bytes = 0_usize;
    for unit in units {
        for op in &unit.ops {
            let (Some(Action::Check(check)), None) = (&op.action, &unit.idempotency) else {
                return Err("a locked read cannot have writes or an idempotency key".to_owned());
            };
            bytes = bytes.saturating_add(check.return_bytes_max as usize);
        }
    }
    at_most("size of the locked read", bytes, limits::LOCKED_READ_BYTES_MAX)
}

fn payload(op: &wire::Op) -> usize {
    match &op.action {
        Some(Action::Put(put)) => put.document.len(),
        Some(Action::Merge(merge)) => merge.patch.len(),
        Some(Action::Update(changes)) => update::payload_bytes(changes),
        Some(
            Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_) | Action::Add(_) | Action::Reindex(_),
        )
        | None => 0,
    }
}

fn validate_unit(unit: &wire::Unit, parsing: &Work) -> Result<(), String> {
    if unit.ops.is_empty() || unit.ops.len() > OPS_MAX {
        return Err(format!("a unit must have 1 to {OPS_MAX} operations, not {}", unit.ops.len()));
    }
    if let Some(idempotency) = &unit.idempotency {
        not_empty("idempotency key", &idempotency.key)?;
        at_most("idempotency key", idempotency.key.len(), limits::IDEMPOTENCY_KEY_BYTES_MAX)?;
        let note_bytes = idempotency.note.as_ref().map_or(0, |note| note.len());
        at_most("note of the idempotency key", note_bytes, limits::IDEMPOTENCY_NOTE_BYTES_MAX)?;
    }
    if unit.filter.is_some() && !unit.ops.iter().all(suits_filter) {
        return Err("a write by filter can only update or delete, and has no other conditions".to_owned());
    }
    unit.ops.iter().enumerate().try_for_each(|(number, op)| {
        let previous = number.checked_sub(1).and_then(|number| unit.ops.get(number));
        validate_op(op, previous, parsing).map_err(|reason| format!("operation {number}: {reason}"))
    })
}

fn suits_filter(op: &wire::Op) -> bool {
    let has_condition = op.options.as_ref().is_some_and(|options| options.condition.is_some());
    let changes = match &op.action {
        Some(Action::Update(changes)) => changes.create.is_none(),
        Some(Action::Delete(_)) => !op.is_stepwise(),
        _ => false,
    };
    changes && !has_condition && !op.has_return()
}

fn validate_op(op: &wire::Op, previous: Option<&wire::Op>, parsing: &Work) -> Result<(), String> {
    not_empty("id", &op.id)?;
    at_most("id", op.id.len(), limits::ID_BYTES_MAX)?;
    if let Some(sort) = &op.sort {
        not_empty("sort key", sort)?;
        // Leaders delete stale global rows with ordinary writes.
        let may_be_row = matches!(op.action, Some(Action::Delete(_))) && op.id.starts_with(global::ID_MARK);
        at_most(
            "sort key",
            sort.len(),
            if may_be_row { global::ROW_SORT_BYTES_MAX } else { limits::SORT_BYTES_MAX },
        )?;
    }
    if let Some(precondition) = &op.precondition {
        let versions = precondition.if_match.len() + precondition.if_none_match.len();
        if versions > limits::BATCH_ITEMS_MAX {
            return Err(format!(
                "a precondition can list at most {} versions, not {versions}",
                limits::BATCH_ITEMS_MAX
            ));
        }
    }
    validate_ttl(op.ttl_ms.filter(|_| op.expires_ms.is_none()))?;
    // Parsing megabytes of conditions could outlast each of the sender's attempts. The sender has checked them too, and
    // apply takes a malformed one for false.
    let condition = op.options.as_ref().and_then(|options| options.condition.as_ref());
    if let Some(condition) = condition.filter(|condition| parsing.parse(condition)) {
        update::condition(condition).map_err(|problem| problem.detail.clone())?;
    }
    match &op.action {
        Some(Action::Put(put)) => validate_put(op, put),
        Some(Action::Update(changes)) => {
            validate_ttl(changes.create_ttl_ms)?;
            changes.create.as_ref().map_or(Ok(()), |put| validate_put(op, put))?;
            // A write by filter repeats its update.
            if previous.is_some_and(|previous| previous.action == op.action) {
                return Ok(());
            }
            update::validate(changes).map_err(|problem| problem.detail.clone())
        }
        Some(Action::DeleteAll(_)) => {
            let (count, distinct) = (op.collections().count(), BTreeSet::from_iter(op.collections()).len());
            if count > distinct { Err("a collection is listed twice".to_owned()) } else { Ok(()) }
        }
        // Whether a patch applies depends on the document, so apply decides that.
        Some(Action::Merge(merge)) => at_most("patch", merge.patch.len(), limits::DOCUMENT_BYTES_MAX),
        Some(Action::Delete(_) | Action::Check(_)) => Ok(()),
        Some(Action::Add(add)) => {
            borough_query::writes::add::validate(add).map_err(|invalid| invalid.to_string())
        }
        Some(Action::Reindex(_)) | None => Err("missing or unsupported action".to_owned()),
    }
}

fn validate_ttl(ttl_ms: Option<u64>) -> Result<(), String> {
    let max = limits::TTL_MAX.as_millis();
    match ttl_ms.filter(|&ttl_ms| ttl_ms == 0 || u128::from(ttl_ms) > max) {
        Some(ttl_ms) => Err(format!("the TTL must be 1 to {max} ms, not {ttl_ms}")),
        None => Ok(()),
    }
}

fn validate_put(op: &wire::Op, put: &wire::Put) -> Result<(), String> {
    let inspected = inspect(&put.document).map_err(|error| error.to_string())?;
    let expected = flags(&inspected, &op.id, op.sort.as_deref()).map_err(|error| error.to_string())?;
    if put.flags != expected {
        return Err(format!("the document's flags are {}, not {expected}", put.flags));
    }
    Ok(())
}

fn not_empty(what: &str, text: &str) -> Result<(), String> {
    if text.is_empty() { Err(format!("the {what} is empty")) } else { Ok(()) }
}

fn at_most(what: &str, bytes: usize, max: usize) -> Result<(), String> {
    if bytes > max { Err(format!("{what}: {bytes} bytes; the limit is {max}")) } else { Ok(()) }
}
