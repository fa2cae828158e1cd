//! What erasures cover, and what they leave of events and stored responses.

use borough_proto::wire::{self, ChangeKind};
use prost::Message as _;

use super::records::StoredResponse;
use super::*;

const USERS: u32 = 1;
const ORDERS: u32 = 2;

fn record(id: &str, origin: wire::ChangeOrigin) -> CopyRecord {
    CopyRecord { id: id.to_owned(), origin: Some(Box::new(origin)), ..Default::default() }
}

/// The erasures of these ids and scopes, all at time 10.
fn erasures(erased: &[(&str, &'static str)]) -> Erasures {
    let names = [(USERS, "users".to_owned()), (ORDERS, "orders".to_owned())].into();
    let mut erasures = Erasures { names, ..Default::default() };
    for &(id, scope) in erased {
        let origin = wire::ChangeOrigin { stamp_ms: 10, is_erasure: true, ..Default::default() };
        assert_eq!(erasures.add(&CopyRecord { body: scope.into(), ..record(id, origin) }), scope.is_empty());
    }
    erasures
}

#[test]
fn an_erasure_covers_its_collection_or_those_that_its_deletions_show() {
    let mut found = erasures(&[("one", "users"), ("all", "*"), ("old", ""), ("bare", ""), ("replaced", "")]);
    let names = found.names.clone();
    for (id, collection, stamp_ms) in
        [("old", USERS, 9), ("old", ORDERS, 11), ("replaced", 7, 9), ("one", ORDERS, 9)]
    {
        let deletion = record(id, wire::ChangeOrigin { stamp_ms, ..Default::default() });
        found.infer(&CopyRecord { collection, removed: true, ..deletion }, &names);
    }
    let covered = |id| [found.covers("users", id), found.covers_saved(ORDERS, id)];
    assert_eq!(["one", "old"].map(covered), [[true, false]; 2]);
    assert_eq!(["all", "bare", "replaced"].map(covered), [[true, true]; 3]);
    assert_eq!(covered("other"), [false, false]);
}

#[test]
fn only_the_event_of_a_removal_stays_without_its_document() {
    let found = erasures(&[("ada", "users")]);
    let redacted = |collection, kind: ChangeKind| {
        let (id, before) = ("ada".to_owned(), Some("{}".into()));
        let event = wire::ChangeRecord { collection, id, kind: kind.into(), before, ..Default::default() };
        let mut change = wire::BacklogChange { record: Some(event), ..Default::default() };
        found.redact_event(&mut change).then(|| change.record.unwrap().before.is_some())
    };
    assert_eq!(redacted(USERS, ChangeKind::Replaced), None);
    assert_eq!(redacted(USERS, ChangeKind::Deleted), Some(false));
    assert_eq!(redacted(ORDERS, ChangeKind::Replaced), Some(true));
}

#[test]
fn a_stored_response_loses_only_the_erased_documents() {
    let op = |(id, owner_collection): (&str, u32)| wire::OpReply {
        document: "{}".into(),
        owner_hash: if id.is_empty() { 0 } else { hash_id(id) },
        owner_collection,
        ..Default::default()
    };
    let ops = [("ada", USERS), ("ada", 0), ("", 0), ("ada", ORDERS), ("bob", USERS)].map(op).into();
    let stored = StoredResponse { reply: Some(wire::UnitReply { ops, ..Default::default() }), hash: Some(3) };
    let stamp = [8, 77];
    let value = [&stamp[..], &stored.encode_to_vec()].concat().into();
    let mut record = wire::IdempotencyRecord { value, ..Default::default() };
    erasures(&[("ada", "users")]).redact_response(&mut record);
    assert!(record.value.starts_with(&stamp));
    let StoredResponse { reply, hash } = StoredResponse::decode(record.value).unwrap();
    let is_empty = Vec::from_iter(reply.unwrap().ops.iter().map(|op| op.document.is_empty()));
    assert_eq!((is_empty, hash), (vec![true, true, true, false, false], Some(3)));
}
