//! Tells which keys an entry will read, so that a replica can load them before it applies the entry.

use std::collections::BTreeSet;

use borough_proto::wire;
use borough_proto::wire::op::Action;
use borough_query::index::row::{Source, claims_of};
use bytes::Bytes;
use prost::Message;

use crate::dedup::positions;
use crate::documents::operation::is_well_formed;
use crate::index::Indexes;
use crate::keys;

/// The fields of a [`wire::Command`] that name keys.
#[derive(Message)]
struct Outline {
    #[prost(message, repeated, tag = "3")]
    units: Vec<UnitOutline>,
    #[prost(message, optional, tag = "70")]
    install: Option<wire::Install>,
    #[prost(message, optional, tag = "2650")]
    own_hashes: Option<wire::HashRange>,
}

/// A [`wire::Unit`] whose operations stay encoded. Decoded together, their lists can take over 100 MiB (I8).
#[derive(Message)]
struct UnitOutline {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    ops: Vec<Bytes>,
    #[prost(message, optional, tag = "2")]
    idempotency: Option<wire::Idempotency>,
    #[prost(message, optional, tag = "3")]
    step: Option<wire::Step>,
}

/// The keys of the documents, idempotency records, claims and targets that an encoded `command` names. Keys that apply
/// finds only through stored data, such as those of a cascade, are not included.
pub fn keys_read_by(command: Bytes, indexes: &Indexes) -> Vec<Bytes> {
    let command = Outline::decode(command).unwrap_or_default();
    let document = |collection: u32, id: &str, sort: Option<&str>| {
        is_well_formed(id, sort).then(|| keys::document_key(collection, id, sort))
    };
    let mut found = Vec::new();
    for unit in &command.units {
        if let Some(key) = &unit.idempotency {
            found.extend(positions(key).map(|position| keys::idempotency(&key.key, position)));
        }
        let mut targets = BTreeSet::new();
        for op in unit.ops.iter().filter_map(|op| wire::Op::decode(op.clone()).ok()) {
            found.extend(document(op.collection, &op.id, op.sort.as_deref()));
            if let (Some(Action::Put(put)), Some(_)) = (&op.action, command.own_hashes) {
                let source =
                    Source { id: &op.id, sort: op.sort.as_deref(), flags: put.flags, body: &put.document };
                let with_claims = indexes.of(op.collection).filter(|index| index.info.has_claims());
                let claims = with_claims.flat_map(|index| claims_of(&index.info, source));
                found.extend(claims.flat_map(|key| keys_of_claim(&key, indexes)));
            }
            targets.extend(indexes.targets_of(&[op]));
        }
        let claims = unit.step.iter().flat_map(|step| &step.claims).filter_map(|claim| claim.key.as_ref());
        found.extend(claims.flat_map(|key| keys_of_claim(key, indexes)));
        found.extend(targets);
    }
    for copy in command.install.iter().flat_map(|install| &install.records) {
        found.extend(match &copy.idempotency {
            Some(record) => Some(record.key.clone()),
            None => document(copy.collection, &copy.id, copy.sort.as_deref()),
        });
    }
    found
}

fn keys_of_claim(claim: &wire::DocumentKey, indexes: &Indexes) -> impl Iterator<Item = Bytes> + use<> {
    let own = is_well_formed(&claim.id, claim.sort.as_deref()).then(|| keys::stored_key(claim));
    own.into_iter().chain(indexes.claim_row_key(claim))
}

#[cfg(test)]
mod tests {
    use borough_proto::data::idempotency::CLAIM;

    use super::*;
    use crate::tests::{command, delete, put, unit};

    #[test]
    fn an_entry_reads_its_documents_its_idempotency_records_and_its_claims() {
        let idempotency = wire::Idempotency { key: "k".to_owned(), with_claim: true, ..Default::default() };
        let key = Some(wire::DocumentKey { collection: 9, id: "value".to_owned(), sort: None });
        let step =
            wire::Step { claims: vec![wire::Claim { key, ..Default::default() }], ..Default::default() };
        let (idempotency, step) = (Some(idempotency), Some(Box::new(step)));
        let first = wire::Unit { idempotency, step, ..unit(vec![put("a", "{}")]) };
        let entry = command(0, vec![first, unit(vec![delete("b")])]);
        let found = keys_read_by(entry.encode_to_vec().into(), &Indexes::default());
        let [a, value, b] =
            [(1, "a"), (9, "value"), (1, "b")].map(|(of, id)| keys::document_key(of, id, None));
        assert_eq!(found, [keys::idempotency("k", CLAIM), keys::idempotency("k", 0), a, value, b]);
    }

    #[test]
    fn an_entry_reads_the_documents_that_it_installs() {
        let copy = wire::CopyRecord { collection: 1, id: "a".to_owned(), ..Default::default() };
        let install = wire::Install { records: vec![copy], ..Default::default() };
        let entry = wire::Command { install: Some(Box::new(install)), ..Default::default() };
        let found = keys_read_by(entry.encode_to_vec().into(), &Indexes::default());
        assert_eq!(found, [keys::document_key(1, "a", None)]);
    }
}
