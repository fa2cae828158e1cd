//! Keeps a caller who may write only some ids from storing another in an item's `id`.
//!
//! Listings and queries show an item's own `id` in place of its key, so the item would pass for another user's. An
//! unsorted collection refuses such an `id` from every caller.

use borough_proto::data::document::{DOCUMENT_ADD_ID, KeyField, inspect};
use borough_proto::rest::error::ProblemType;
use borough_proto::wire::op::Action;
use borough_proto::{ClusterMap, CollectionId, wire};
use borough_query::language::path::{Step, steps};

use crate::auth::Caller;
use crate::http::refusal::Refusal;

/// It may parse the documents of `ops`. `locate` gets the position of the operation that is refused.
///
/// # Errors
/// 403.
pub(super) fn authorize(
    caller: Caller<'_>,
    map: &ClusterMap,
    ops: &[wire::Op],
    locate: impl Fn(Refusal, usize) -> Refusal,
) -> Result<(), Refusal> {
    let is_limited = |op: &wire::Op| {
        let info = map.collection_by_id(CollectionId(op.collection));
        info.is_some_and(|info| !caller.writes_every_id(&info.name))
    };
    let is_refused = |op: &wire::Op| op.sort.is_some() && is_limited(op) && !keeps_id(op);
    let Some((position, op)) = ops.iter().enumerate().find(|(_, op)| is_refused(op)) else { return Ok(()) };
    let detail = format!(
        "this token is restricted to id {:?}, so an item's \"id\" must be that or absent; give the field another name",
        op.id
    );
    Err(locate(Refusal::new(ProblemType::Forbidden, detail).field("id"), position))
}

/// Whether `op` leaves the field `id` alone, removes it, or sets it to the item's key.
fn keeps_id(op: &wire::Op) -> bool {
    let stores_own = |json: &[u8], is_patch: bool| {
        inspect(json).is_ok_and(|inspected| match inspected.id {
            KeyField::Absent => true,
            KeyField::Text(id) => id == op.id.as_str(),
            KeyField::Other(found) => is_patch && found == "null",
        })
    };
    let put_keeps = |put: &wire::Put| put.flags & DOCUMENT_ADD_ID != 0 || stores_own(&put.document, false);
    let is_elsewhere = |path: &str| !matches!(steps(path).first(), Some(Step::Member(name)) if name == "id");
    let set_keeps = |field: &wire::SetField| {
        is_elsewhere(&field.path)
            || (steps(&field.path).len() == 1
                && stores_own(format!("{{\"id\":{}}}", field.value).as_bytes(), false))
    };
    match &op.action {
        Some(Action::Put(put)) => put_keeps(put),
        Some(Action::Merge(merge)) => stores_own(&merge.patch, true),
        Some(Action::Add(add)) => add.fields.iter().all(|field| is_elsewhere(&field.path)),
        Some(Action::Update(update)) => {
            (update.merge.is_empty() || stores_own(&update.merge, true))
                && update.create.iter().all(put_keeps)
                && update.add.iter().all(|field| is_elsewhere(&field.path))
                && update.arrays.iter().all(|array| is_elsewhere(&array.path))
                && update.set.iter().all(set_keeps)
        }
        Some(Action::Delete(_) | Action::DeleteAll(_) | Action::Check(_) | Action::Reindex(_)) | None => true,
    }
}
