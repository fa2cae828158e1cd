//! Tells which keys an entry will read, so that a replica can load them before it applies the entry.

use borough_proto::wire;
use bytes::Bytes;

use crate::documents::operation::is_well_formed;
use crate::index::Indexes;
use crate::{CLAIM, keys};

/// The documents, idempotency records, claims and targets that `command` names. What apply finds only through stored
/// data, such as the documents of a cascade, is missing.
#[doc(hidden)]
pub fn keys_read_by(command: &wire::Command, indexes: &Indexes) -> Vec<Bytes> {
    let document = |collection: u32, id: &str, sort: Option<&str>| {
        is_well_formed(id, sort).then(|| keys::document_key(collection, id, sort))
    };
    let mut found = Vec::new();
    for unit in &command.units {
        if let Some(key) = &unit.idempotency {
            let positions = key.with_claim.then_some(CLAIM).into_iter().chain([key.position]);
            found.extend(positions.map(|position| keys::idempotency(&key.key, position)));
        }
        found.extend(unit.ops.iter().filter_map(|op| document(op.collection, &op.id, op.sort.as_deref())));
        let claims = unit.step.iter().flat_map(|step| &step.claims).filter_map(|claim| claim.key.as_ref());
        found.extend(claims.filter_map(|key| document(key.collection, &key.id, key.sort.as_deref())));
        found.extend(indexes.targets_of(&unit.ops));
    }
    for copy in command.install.iter().flat_map(|install| &install.records) {
        found.extend(match &copy.idempotency {
            Some(record) => Some(record.key.clone()),
            None => document(copy.collection, &copy.id, copy.sort.as_deref()),
        });
    }
    found
}
