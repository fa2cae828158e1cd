//! Bounds on one log entry: the documents that a sweep removes, and those in an outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::{SweepLimits, begin, outcome_fits, sweep_due};

/// A document of nearly the largest size.
fn large(collection: u32, id: &str) -> wire::Op {
    wire::Op { collection, ..put(id, &format!(r#"{{"x":"{}"}}"#, "x".repeat((1 << 20) - 100))) }
}

/// However uneven documents are, every replica reads a bounded amount for one sweep.
#[test]
fn a_sweep_ends_by_bytes_and_empties_one_collection_at_a_time() {
    const EXPIRED: u64 = 20;
    let mut shard = Shard::default();
    shard.op(1, put("stays", "{}"));
    for n in 0..EXPIRED {
        shard.op(1, ttl(large(1, &format!("expired-{n}")), 1));
        shard.op(1, large(3, &format!("large-{n}")));
    }
    for collection in [2, 5] {
        let small = |n| unit(vec![wire::Op { collection, ..put(&format!("small-{n}"), "{}") }]);
        shard.apply(command(1, (0..1_500).map(small).collect()));
    }
    let limits = SweepLimits::new(u64::MAX).documents_only();
    let mut emptied = Vec::new();
    loop {
        let before = shard.header();
        let Some(sweep) = sweep_due(&shard.view, &before, 10, limits, None, false, &[2..4, 5..6]).unwrap()
        else {
            break;
        };
        assert!(sweep.collections.len() <= 1, "{sweep:?}");
        emptied.extend_from_slice(&sweep.collections);
        shard.apply(wire::Command { sweep: Some(sweep), ..command(10, vec![]) });
        let after = shard.header();
        assert!(after.documents < before.documents);
        let swept = before.document_bytes - after.document_bytes;
        assert!(swept <= 2 * (9 << 20), "{swept} bytes");
        assert!(before.documents - after.documents <= 2 * u64::from(limits.expire_max));
    }
    assert!(emptied.is_sorted() && emptied.contains(&2) && emptied.contains(&3) && emptied.contains(&5));
    assert_eq!(shard.header().documents, 1);
    assert!(shard.read("stays", 10).is_some());
}

/// Copies each value that is read, as an engine does, and counts the live copies.
#[derive(Debug, Default)]
struct Copying {
    view: MemoryView,
    copies: Arc<AtomicUsize>,
    most: AtomicUsize,
}

struct Counted(Bytes, Arc<AtomicUsize>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Copying {
    fn copy(&self, value: Bytes) -> Bytes {
        let copies = self.copies.fetch_add(1, Ordering::Relaxed) + 1;
        self.most.fetch_max(copies, Ordering::Relaxed);
        Bytes::from_owner(Counted(value, Arc::clone(&self.copies)))
    }
}

impl View for Copying {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.view.get(key)?.map(|value| self.copy(value)))
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        Box::new(self.view.scan(range, reverse).map(|entry| {
            let (key, value) = entry?;
            Ok((key, self.copy(value)))
        }))
    }
}

/// An entry is applied again after each restart, so one that exhausts memory would cause a crash loop.
#[test]
fn a_sweep_holds_few_documents_at_once_however_many_it_removes() {
    let mut shard = Shard::default();
    let ops = (0..100).map(|n| put(&format!("{n}"), "{}"));
    let expiring = (100..200).map(|n| ttl(put(&format!("{n}"), "{}"), 1));
    shard.apply(command(1, ops.chain(expiring).map(|op| unit(vec![op])).collect()));
    let header = shard.header();
    let view = Copying { view: shard.view, ..Copying::default() };
    let sweep = wire::Sweep { expire_max: 200, collections: vec![1], ..Default::default() };
    let mut apply = begin(&view, header);
    apply.apply(2, &wire::Command { sweep: Some(sweep), ..command(5, vec![]) }).unwrap();
    assert_eq!(apply.finish().header.documents, 0);
    let most = view.most.load(Ordering::Relaxed);
    assert!(most < 5, "{most} values at once");
}

/// An outcome includes merged documents, so small patches can make it exceed the message size limit.
#[test]
fn an_oversized_outcome_is_detected_before_it_is_proposed() {
    let mut shard = Shard::default();
    shard.op(1, large(1, "large"));
    shard.op(1, put("small", "{}"));
    let fits = |ops: Vec<wire::Op>| {
        let units = ops.into_iter().map(|op| unit(vec![op])).collect();
        outcome_fits(&shard.view, &command(1, units)).unwrap()
    };
    let patches = |id: &str, count: usize| vec![merge(id, "{}"); count];
    assert!(fits(patches("large", 50)));
    assert!(!fits(patches("large", 100)));
    assert!(fits(patches("small", 1_000)));
    assert!(fits(patches("absent", 1_000)));
    assert!(fits([vec![large(1, "large"); 8], patches("small", 100)].concat()));
    // What the command itself writes counts.
    assert!(!fits([vec![large(1, "small")], patches("small", 100)].concat()));
    assert!(fits([vec![put("large", "{}")], patches("large", 100)].concat()));
}

/// Documents may have grown since.
#[test]
fn a_replayed_outcome_always_fits() {
    let session = |sequence| Some(wire::Session { id: 7, sequence, acknowledged: 0 });
    let keyed = |key: &str| {
        let idempotency = wire::Idempotency { key: key.to_owned(), ..Default::default() };
        vec![wire::Unit {
            ops: vec![merge("a", "{}"); 100],
            idempotency: Some(idempotency),
            ..Default::default()
        }]
    };
    let mut shard = Shard::default();
    shard.op(1, put("a", "{}"));
    shard.apply(wire::Command { session: session(1), ..command(1, keyed("first")) });
    shard.op(1, large(1, "a"));
    for (sequence, key, fits) in [(1, "other", true), (2, "first", true), (2, "other", false)] {
        let again = wire::Command { session: session(sequence), ..command(1, keyed(key)) };
        assert_eq!(outcome_fits(&shard.view, &again).unwrap(), fits, "{sequence}, {key}");
    }
}

fn in_session(format: u32, sequence: u64, acknowledged: u64, units: Vec<wire::Unit>) -> wire::Command {
    let session = Some(wire::Session { id: 7, sequence, acknowledged });
    wire::Command { format, session, ..command(1, units) }
}

/// The number of outcomes with a key of their own, and the bytes of all outcomes.
fn outcomes(shard: &Shard) -> (usize, usize) {
    let all = dump(&shard.view);
    let of = |prefixes: &'static [u8]| all.iter().filter(move |(key, _)| prefixes.contains(&key[0]));
    (of(b"o").count(), of(b"op").map(|(_, value)| value.len()).sum())
}

#[test]
fn a_session_keeps_only_the_documents_that_its_caller_gets() {
    let patch = || merge("a", "{}");
    let options = Some(Box::new(wire::OpOptions { returns: true, ..Default::default() }));
    let idempotency = wire::Idempotency { key: "k".to_owned(), omit_documents: true, ..Default::default() };
    for (format, units, documents) in [
        (3, vec![unit(vec![patch()]); 2], 0),
        (3, vec![unit(vec![patch(); 2])], 0),
        (3, vec![wire::Unit { idempotency: Some(idempotency), ..unit(vec![patch()]) }], 0),
        (3, vec![unit(vec![patch()])], 1),
        (3, vec![unit(vec![patch(), wire::Op { options, ..patch() }])], 1),
        // As replicas of earlier releases do.
        (0, vec![unit(vec![patch()]); 2], 2),
    ] {
        let mut shard = Shard::default();
        shard.op(1, put("a", &format!(r#"{{"x":"{}"}}"#, "x".repeat(10_000))));
        let [_, again] = [(); 2].map(|()| shard.apply(in_session(format, 1, 0, units.clone())));
        let replayed = again.units.iter().flat_map(|unit| &unit.ops).filter(|op| !op.document.is_empty());
        assert_eq!((outcomes(&shard).1 / 10_000, replayed.count()), (documents, documents), "{units:?}");
    }
}

#[test]
fn small_documents_stay_in_their_page_while_it_has_room() {
    for (format, unacknowledged, external) in [(3, 8, 0..1), (3, 63, 30..50), (0, 8, 63..64)] {
        let mut shard = Shard::default();
        shard.op(1, put("a", &format!(r#"{{"x":"{}"}}"#, "x".repeat(300))));
        let mut send = |sequence: u64| {
            let units = vec![unit(vec![merge("a", &format!(r#"{{"n":{sequence}}}"#))])];
            shard.apply(in_session(format, sequence, sequence.saturating_sub(unacknowledged), units))
        };
        let first: Vec<_> = (1..64).map(&mut send).collect();
        for sequence in 64 - unacknowledged..64 {
            assert_eq!(send(sequence).units[0].ops, first[sequence as usize - 1].units[0].ops);
        }
        assert!(send(63 - unacknowledged).stale_duplicate);
        let (own_keys, _) = outcomes(&shard);
        assert!(external.contains(&own_keys), "{own_keys} keys at format {format}");
        shard.apply(in_session(format, 64, 63, Vec::new()));
        assert_eq!(outcomes(&shard).0, 0);
    }
}

#[test]
fn a_large_prepare_stores_no_value_beyond_one_document() {
    use borough_proto::cluster::format;
    use borough_proto::wire::step::Kind;

    let txn = wire::Txn { nonce: 1, expires_ms: u64::MAX };
    let step = |format, kind, ops| {
        let unit = wire::Unit { ops, ..crate::txn::step_unit(txn, kind) };
        wire::Command { format, ..command(1, vec![unit]) }
    };
    for (format, largest_mib, commit) in
        [(format::V8, 1, true), (format::V8, 1, false), (format::V7, 3, true)]
    {
        let mut shard = Shard::default();
        let ops = vec![large(1, "a"), large(1, "b"), large(1, "c"), check("absent")];
        shard.apply(step(format, Kind::Prepare(1), ops));
        let largest = dump(&shard.view).iter().map(|(_, value)| value.len()).max().unwrap();
        assert_eq!(largest.div_ceil(1 << 20), largest_mib);

        let entry = crate::txn::Table::load(&shard.view).unwrap().prepared[&txn].entry;
        let resolve = wire::Resolve { entry, commit };
        shard.apply(step(format::V8, Kind::Resolve(resolve), Vec::new()));
        assert_eq!(["a", "b", "c"].map(|id| shard.read(id, 1).is_some()), [commit; 3]);
        assert!(dump(&shard.view).iter().all(|(key, _)| !b"It".contains(&key[0])));
    }
}

#[test]
fn the_reply_to_a_patch_has_no_copy_of_a_large_document() {
    let mut shard = Shard::default();
    shard.op(1, large(1, "a"));
    let reply = shard.op(1, merge("a", r#"{"n":1}"#));
    let stored = shard.view.get(&crate::document_key(1, "a", None)).unwrap().unwrap();
    assert!(stored.as_ptr_range().contains(&reply.document.as_ptr()));
}
