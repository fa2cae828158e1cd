//! Raises the catalog's data format when a command first needs it.

use borough_proto::wire::catalog_command::Change;
use borough_proto::{format, wire};

use super::refuse;

// A log entry must raise the format alike in every build (I5).
const _: () = assert!(format::CURRENT == 2, "give each command the format that it needs");

/// Whether nodes of format 1 would misread the command or what follows from it.
fn needs_current_format(change: &Change) -> bool {
    match change {
        Change::SetChanges(set) => set.images.is_some(),
        Change::RaiseFormat(_)
        | Change::Backup(_)
        | Change::Reshard(_)
        | Change::Security(_)
        | Change::Subscription(_) => true,
        Change::Index(change) => !change.delete,
        _ => false,
    }
}

/// Whether applying `command` raises the format of `map`.
pub fn is_raised_by(map: &wire::ClusterMap, command: &wire::CatalogCommand) -> bool {
    map.format < format::CURRENT && command.change.as_ref().is_some_and(needs_current_format)
}

/// The reply to `command` if a node is too old for it.
pub fn refusal(map: &wire::ClusterMap, command: &wire::CatalogCommand) -> Option<wire::CatalogReply> {
    let reason = format::check_nodes(map).err().filter(|_| is_raised_by(map, command))?;
    Some(wire::CatalogReply { outdated_node: true, ..refuse(reason) })
}

/// Raises the format if `command` needs that, or returns its refusal.
pub(super) fn raise(
    map: &mut wire::ClusterMap,
    command: &wire::CatalogCommand,
) -> Option<wire::CatalogReply> {
    let refusal = refusal(map, command);
    if refusal.is_none() && is_raised_by(map, command) {
        map.format = format::CURRENT;
        map.epoch += 1;
    }
    refusal
}
