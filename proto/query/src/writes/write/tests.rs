use borough_proto::data::idempotency::{CLAIM, RANDOM_PREFIX};
use borough_proto::wire::OpStatus;
use xxhash_rust::xxh3::xxh3_64;

use super::batch::Batch;
use super::create::Create;
use super::transaction::{Transaction, resolve_ids};
use super::*;

fn map() -> ClusterMap {
    let users = CollectionInfo { id: 1, name: "users".to_owned(), ..Default::default() };
    let posts = CollectionInfo { id: 2, name: "posts".to_owned(), sort_key: true, ..Default::default() };
    let shards = vec![wire::ShardInfo { last: u64::MAX, ..Default::default() }];
    ClusterMap::try_from(wire::ClusterMap { collections: vec![users, posts], shards, ..Default::default() })
        .unwrap()
}

fn transaction(ops: &str, partition: Option<&str>, key: Option<&Key>) -> Result<Transaction, Problem> {
    let mut parsed: Vec<_> = serde_json::from_str(ops).unwrap();
    resolve_ids(&mut parsed, partition)?;
    Transaction::new(&map(), parsed, partition, key.map(|key| (key, ops.as_bytes())))
}

/// Release 0.2 stored these fingerprints. A retry that got others would be refused after an upgrade or a restore.
#[test]
fn fingerprints_cover_the_released_bytes() {
    fn released(parts: &[&[u8]]) -> u64 {
        xxh3_64(
            &parts
                .iter()
                .flat_map(|part| [&(part.len() as u64).to_le_bytes()[..], part].concat())
                .collect::<Vec<_>>(),
        )
    }
    let of = |used: Option<wire::Idempotency>| used.map(|used| (used.position, used.fingerprint)).unwrap();
    let (map, key, ttl) = (map(), Key::new("k".to_owned(), 0), 5000_u64.to_le_bytes());
    let (users, posts) = (collection(&map, "users").unwrap(), collection(&map, "posts").unwrap());
    let (document, add) = (Bytes::from("{ }"), r#"{"add":{"n":1}}"#);
    for (change, method, text) in [
        (Change::Put(document.clone()), "PUT", "{ }"),
        (Change::Patch(document.clone()), "PATCH", "{ }"),
        (Change::add(serde_json::from_str(add).unwrap()), "POST", add),
        (Change::Delete, "DELETE", ""),
    ] {
        let write = Write::new("a".to_owned(), Some("s".to_owned()), change).unwrap();
        let unit = Write { ttl_ms: Some(5000), ..write }.into_unit(posts, Some(&key)).unwrap();
        let expected = released(&[method.as_bytes(), b"posts", b"a", b"s", &ttl, text.as_bytes()]);
        assert_eq!(of(unit.idempotency), (position_of(&["posts", "a", "s"]), expected), "{method}");
    }

    let create = Create::new(users, &document, None, || "new".to_owned()).unwrap();
    let (unit, claim) = create.unit(Some(5000), Some(&key)).unwrap();
    let expected = released(&[b"POST", b"users", &ttl, b"{ }"]);
    assert_eq!(claim.as_ref().unwrap().note.as_deref(), Some(&b"new"[..]));
    assert_eq!((of(unit.idempotency), of(claim)), ((0, expected), (CLAIM, expected)));

    let writes = r#"[{"delete":{"id":""}},{"add":{"id":"a","add":{"n":1},"ttl":"5s"}}]"#;
    let mut batch = Batch::new(&map, users, serde_json::from_str(writes).unwrap(), Some((&key, b"body")));
    let expected = released(&[b"POST", b"batchWrite", b"add", b"users", b"a", b"", &ttl, add.as_bytes()]);
    assert_eq!(of(batch.parts.pop_first().unwrap().1.1.remove(0).idempotency), (1, expected));
    assert_eq!(of(batch.claim), (CLAIM, released(&[b"POST", b"batchWrite", b"users", b"body"])));

    let ops = r#"[{"collection":"users","id":"a","delete":true}]"#;
    let (sent, expected) = (
        transaction(ops, None, Some(&key)).unwrap(),
        released(&[b"POST", b"transact", b"a", ops.as_bytes()]),
    );
    assert!(sent.claim.as_ref().unwrap().only_deletes);
    assert_eq!((of(sent.unit.idempotency), of(sent.claim)), ((0, expected), (CLAIM, expected)));
}

#[test]
fn the_operation_that_failed_is_named_not_those_it_aborted() {
    let reply = |status: OpStatus| wire::OpReply { status: status.into(), version: 5, ..Default::default() };
    let delete = r#"{"collection":"posts","sort":"s","delete":true}"#;
    let sent = || transaction(&format!("[{delete},{delete},{delete}]"), Some("a"), None).unwrap();
    for (status, code, detail) in [
        (OpStatus::PreconditionFailed, 412, "the precondition"),
        (OpStatus::Exists, 412, "posts/a/s already exists;"),
        (OpStatus::NotFound, 412, "there is no document posts/a/s;"),
        (OpStatus::KeyReused, 422, "the Idempotency-Key"),
        (OpStatus::InvalidMerge, 422, "the patch"),
    ] {
        let replies = [reply(OpStatus::Aborted), reply(status), reply(OpStatus::Aborted)];
        let problem = sent().conclude(&map(), &replies).unwrap_err().problem;
        assert_eq!((problem.status, problem.op), (code, Some(1)), "{status:?}");
        assert!(problem.detail.starts_with(detail), "{}", problem.detail);
    }
    assert_eq!(sent().conclude(&map(), &[OpStatus::Deleted; 3].map(reply)).unwrap().len(), 3);
}

#[test]
fn an_operation_does_exactly_one_thing() {
    let op = |json: &str| transaction(&format!("[{json}]"), Some("a"), None);
    assert!(op(r#"{"collection":"users","delete":true}"#).is_ok());
    assert!(op(r#"{"collection":"users","put":{},"ttl":"5s"}"#).is_ok());
    for json in [
        r#"{"collection":"users"}"#,
        r#"{"collection":"users","delete":true,"check":true}"#,
        r#"{"collection":"users","put":{},"patch":{}}"#,
        r#"{"collection":"users","check":true}"#,
        r#"{"collection":"users","delete":true,"ttl":"5s"}"#,
        r#"{"collection":"users","put":{"id":"b"}}"#,
        r#"{"collection":"users","put":{},"sort":"s"}"#,
        r#"{"collection":"posts","put":{}}"#,
        r#"{"collection":"users","put":{},"ifMatch":"5"}"#,
        r#"{"collection":"users","put":{},"ifMatch":"\"5\"","ifAbsent":true}"#,
    ] {
        assert_eq!(op(json).unwrap_err().status, 400, "{json}");
    }
    assert_eq!(op(r#"{"collection":"other","put":{}}"#).unwrap_err().status, 404);
}

#[test]
fn a_random_key_is_claimed_only_for_an_id_that_the_body_lacks() {
    let (map, key) = (map(), Key::new(format!("{RANDOM_PREFIX}1"), 0).stored_as("digest".to_owned()));
    let users = collection(&map, "users").unwrap();
    let sent = transaction(r#"[{"collection":"users","id":"a","delete":true}]"#, None, Some(&key)).unwrap();
    assert_eq!((sent.unit.idempotency.unwrap().key.as_str(), sent.claim), ("digest", None));
    let writes = serde_json::from_str(r#"[{"delete":{"id":"a"}}]"#).unwrap();
    let mut batch = Batch::new(&map, users, writes, Some((&key, b"body")));
    assert!(batch.claim.is_none() && batch.parts.pop_first().unwrap().1.1[0].idempotency.is_some());
    for (document, claimed) in [(r#"{"id":"a"}"#, false), ("{}", true)] {
        let document = Bytes::from(document);
        let create = Create::new(users, &document, None, || "new".to_owned()).unwrap();
        let (unit, claim) = create.unit(None, Some(&key)).unwrap();
        assert_eq!((unit.idempotency.is_some(), claim.is_some()), (true, claimed));
    }
}

#[test]
fn only_a_random_key_chooses_the_shard_of_a_generated_id() {
    const UUID: &str = "019b7c2e-5d1a-7c3e-8f00-1234fffffffe";
    let joined = |key: &str, document: &'static str, own| {
        let info = |(id, (first, last))| wire::ShardInfo { id, first, last, ..Default::default() };
        let shards = (0..).zip(borough_proto::cluster::key::ranges(64)).map(info).collect();
        let map = ClusterMap::try_from(wire::ClusterMap { shards, ..map().wire().clone() }).unwrap();
        let (document, stored) = (Bytes::from(document), Key::new(key.to_owned(), 0));
        let users = collection(&map, "users").unwrap();
        let create = Create::new(users, &document, own, || UUID.to_owned()).unwrap();
        let (unit, _) = create.unit(None, Some(&stored)).unwrap();
        let (id, unit) = create.with_claim(&map, &unit, Some(&stored))?;
        assert_eq!(shard_of(&map, &id).unwrap(), shard_of(&map, key).unwrap());
        assert_eq!((id.len(), &id[..28], &unit.ops[0].id), (36, &UUID[..28], &id));
        assert_eq!(unit.idempotency.unwrap().note, Some(Bytes::from(id.clone())));
        Some(id)
    };
    let random = format!("{RANDOM_PREFIX}1");
    assert!(joined(&random, "{}", None).is_some());
    assert_eq!(joined("ada@example.com", "{}", None), None);
    assert_eq!(joined(&random, "{}", Some(UUID)), None);
    assert_eq!(joined(&random, r#"{"id":"0123456789"}"#, None), None);
}
