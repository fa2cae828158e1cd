//! Applies many commands as one change, so that the catalog is reconciled, stored and published once for all of them.

use borough_proto::cluster::format::Feature;
use borough_proto::limits::DEFINITIONS_AT_ONCE_MAX;
use borough_proto::wire;
use borough_proto::wire::catalog_command::Change;

use super::indexes::{self, ByCollection};
use super::{changes, format, operations, put_or_patch_collection, refusal, refuse};

#[cfg(test)]
mod tests;

/// Stops at the first refusal. The commands before it stay applied.
pub(super) fn apply(catalog: &mut wire::Catalog, batch: wire::CatalogBatch) -> wire::CatalogReply {
    if !catalog.map.as_ref().is_some_and(|map| map.has(Feature::CatalogBatches)) {
        return refuse(
            "changing many definitions at once needs a newer data format; run `borough cluster upgrade`",
        );
    }
    if batch.commands.len() > DEFINITIONS_AT_ONCE_MAX {
        return refuse(format!("a batch can have at most {DEFINITIONS_AT_ONCE_MAX} commands"));
    }
    let (mut all, mut aside) = (wire::CatalogReply::default(), ByCollection::default());
    for command in batch.commands {
        let reply = apply_one(catalog, &mut aside, command);
        if !reply.refused.is_empty() {
            all = wire::CatalogReply { accepted: all.accepted, changed: all.changed, ..reply };
            break;
        }
        all.accepted += 1;
        all.changed |= reply.changed;
    }
    aside.put_back(catalog);
    all
}

fn apply_one(
    catalog: &mut wire::Catalog,
    aside: &mut ByCollection,
    command: wire::CatalogCommand,
) -> wire::CatalogReply {
    if catalog.map.as_ref().is_some_and(|map| format::is_raised_by(map, &command)) {
        return refuse("a command in a batch cannot raise the data format");
    }
    if let Some(refused) = refusal(catalog, command.change.as_ref()) {
        return refused;
    }
    if !matches!(command.change, Some(Change::Index(_))) {
        aside.put_back(catalog);
    }
    match command.change {
        Some(Change::Index(change)) => aside.change(catalog, change),
        Some(Change::PutCollection(put)) => put_or_patch_collection(catalog, put),
        Some(Change::SetChanges(set)) => changes::set(catalog, set),
        Some(Change::IndexRound(next)) => indexes::next_round(catalog, &next),
        Some(Change::EndOperation(end)) => operations::end(catalog, &end),
        _ => refuse("a batch cannot have this command"),
    }
}
