//! The rights of a deletion: it needs `write` wherever the cascades and unsets of references can reach.
//!
//! They stay within the deleted document's id. References that are still being checked count too, because they can become
//! enforced before the deletion arrives.

use borough_proto::wire::op::Action;
use borough_proto::{ClusterMap, CollectionId, wire};
use borough_query::index::definition::cascades_of;

use crate::api::call::Call;
use crate::auth::Right;
use crate::http::refusal::Refusal;

/// Checks the deletions of `unit`, and records that in it for the leader, which may know other references than `map`.
/// `locate` gets the position of the operation that is refused.
///
/// # Errors
/// 403.
pub(super) fn authorize(
    call: &Call<'_>,
    map: &ClusterMap,
    unit: &mut wire::Unit,
    locate: impl Fn(Refusal, usize) -> Refusal,
) -> Result<(), Refusal> {
    let deletes = |op: &wire::Op| matches!(op.action, Some(Action::Delete(_) | Action::DeleteAll(_)));
    // The leader compares all of a unit's deletions with the list, or none.
    if unit.ops.iter().all(|op| !deletes(op) || call.caller.writes_everywhere(&op.id)) {
        return Ok(());
    }
    for (position, op) in unit.ops.iter().enumerate().filter(|(_, op)| deletes(op)) {
        let checked = unit.checked_cascades.get_or_insert_default();
        // A deletion by filter in a whole collection has no id.
        let id = (!op.id.is_empty()).then_some(op.id.as_str());
        for info in cascades_of(op.collection, |id| map.references_to(id)) {
            let Some(source) = map.collection_by_id(CollectionId(info.collection)) else { continue };
            call.may_access_all(Right::Write, &source.name, id).map_err(|refusal| {
                let why = format!("this deletion can write there, through {}", info.label(map.wire()));
                let instead =
                    "this deletion needs the right \"write\" on every collection that its cascades can reach";
                locate(refusal.detail(&why).naming(&source.name, instead), position)
            })?;
            if !checked.collections.contains(&source.id) {
                checked.collections.push(source.id);
            }
        }
    }
    Ok(())
}
