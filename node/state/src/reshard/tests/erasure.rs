//! The targets hold no document that their sources have lost, because an erasure finds only the sources' copies (I20).

use borough_proto::cluster::format;
use borough_proto::wire::op::Action;
use borough_proto::wire::step_reply::State;

use super::*;
use crate::tests::{merge, op};
use crate::txn::state_of;

type Shards = Vec<(HashRange, Shard)>;

#[derive(Debug, Clone)]
enum Step {
    /// Stores a new secret, and a response with it. Keys are used again, also for other ids.
    Write {
        id: usize,
        collection: u32,
        key: u8,
    },
    DropBodies,
    EvictKeys,
    Erase {
        id: usize,
    },
    Wait,
    Copy,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let write =
        (0..4_usize, 1..3_u32, 0..3_u8).prop_map(|(id, collection, key)| Step::Write { id, collection, key });
    let step = prop_oneof![
        6 => write,
        1 => Just(Step::DropBodies),
        2 => Just(Step::EvictKeys),
        2 => (0..4_usize).prop_map(|id| Step::Erase { id }),
        2 => Just(Step::Wait),
        3 => Just(Step::Copy),
    ];
    prop::collection::vec(step, 1..30)
}

fn secret(id: &str, number: usize) -> String {
    format!("secret-{id}-{number}-")
}

fn holds(shards: &[(HashRange, Shard)], text: &str) -> bool {
    let mut all = shards.iter().flat_map(|(_, shard)| dump(&shard.view));
    all.any(|(_, value)| value.windows(text.len()).any(|part| part == text.as_bytes()))
}

fn keyed(key: u8, op: wire::Op) -> wire::Unit {
    let idempotency = Some(wire::Idempotency { key: key.to_string(), ..Default::default() });
    wire::Unit { idempotency, ..unit(vec![op]) }
}

/// Without `keys_keep_from_ms`, it evicts every key. With 0, it drops only the documents.
fn sweep(shards: &mut [(HashRange, Shard)], keys_keep_from_ms: Option<u64>) {
    let sweep = Some(wire::Sweep { keys_keep_from_ms, ..Default::default() });
    for (_, shard) in shards {
        shard.apply(wire::Command { sweep: sweep.clone(), ..Default::default() });
    }
}

fn erase(shard: &mut Shard, id: &str) {
    let collections = vec![1, 2];
    let all = wire::DeleteAll { collections: collections.clone(), erase: true, ..Default::default() };
    let began = shard.op(0, wire::Op { collection: 0, ..op(id, Action::DeleteAll(Box::new(all))) }).version;
    let erase = wire::Erase { id: id.to_owned(), collections, began, finish: true, ..Default::default() };
    let reply = shard.apply(command(0, vec![step_unit(wire::Txn::default(), Kind::Erase(erase))]));
    assert_eq!(state_of(&reply.units[0]), State::Committed);
}

fn shards(merges: bool, format: u32) -> (Shards, Shards) {
    let (whole, halves) = (&[HashRange::ALL][..], &[LOW, HIGH][..]);
    let (from, to) = if merges { (halves, whole) } else { (whole, halves) };
    let mut sources: Shards =
        from.iter().map(|&hashes| (hashes, in_format(format, source(0, 600)))).collect();
    begin(&mut sources);
    (sources, to.iter().map(|&hashes| (hashes, in_format(format, target()))).collect())
}

fn check_secrets(merges: bool, format: u32, steps: Vec<Step>) -> Result<(), TestCaseError> {
    let (ids, (mut sources, mut targets)) = (two_ids_in_each_half(), shards(merges, format));
    let (mut now_ms, mut secrets) = (1, Vec::new());
    for step in steps {
        match step {
            Step::Write { id, collection, key } => {
                let (id, secret) = (&ids[id], secret(&ids[id], secrets.len()));
                let shard = owner(&mut sources, id);
                shard.op(now_ms, wire::Op { collection, ..put(id, &format!(r#"{{"text":"{secret}"}}"#)) });
                shard.apply(command(now_ms, vec![keyed(key, wire::Op { collection, ..merge(id, "{}") })]));
                secrets.push(secret);
            }
            Step::DropBodies => sweep(&mut sources, Some(0)),
            Step::EvictKeys => sweep(&mut sources, None),
            Step::Erase { id } => {
                erase(owner(&mut sources, &ids[id]), &ids[id]);
                let any_secret = format!("secret-{}-", ids[id]);
                prop_assert!(!holds(&sources, &any_secret));
            }
            Step::Wait => now_ms += 1,
            Step::Copy => {
                for to in &mut targets {
                    sources.iter().for_each(|from| drop(copy(from, to)));
                }
            }
        }
    }
    switch(&mut sources, &mut targets);
    for secret in secrets {
        prop_assert!(!holds(&targets, &secret) || holds(&sources, &secret), "{}", secret);
    }
    Ok(())
}

proptest! {
    #[test]
    fn targets_hold_no_document_that_their_sources_have_lost(merges in any::<bool>(), steps in steps()) {
        check_secrets(merges, format::V7, steps)?;
    }
}

/// Replicas of release 0.6 keep the document, and all replicas must agree (I5).
#[test]
fn from_format_7_a_lost_response_is_erased_in_the_targets() {
    let write = |id| Step::Write { id, collection: 1, key: 0 };
    let losses = [
        vec![Step::EvictKeys],
        vec![Step::DropBodies],
        // The journal then finds the key in use for an id of the same target, or of the other one.
        vec![Step::EvictKeys, write(1)],
        vec![Step::EvictKeys, Step::Wait, write(2)],
    ];
    for loss in losses {
        let steps = [vec![write(0), Step::Copy], loss, vec![Step::Erase { id: 0 }]].concat();
        let is_erased =
            [format::V6, format::V7].map(|format| check_secrets(false, format, steps.clone()).is_ok());
        assert_eq!(is_erased, [false, true], "{steps:?}");
    }
}

#[test]
fn a_target_keeps_the_documents_that_its_source_keeps_and_the_keys_that_it_has_lost() {
    let (mut sources, mut targets) = shards(true, format::V7);
    let [evicted, kept] = [(0, LOW), (1, HIGH)].map(|(key, hashes)| {
        let id = id_in(hashes);
        let request = command(1, vec![keyed(key, merge(&id, "{}"))]);
        write_one(owner(&mut sources, &id), &id, r#"{"a":1}"#);
        owner(&mut sources, &id).apply(request.clone());
        request
    });
    // Each record is copied twice: as a stored one, and for its journal entry.
    sources.iter().for_each(|from| drop(copy(from, &mut targets[0])));
    sweep(&mut sources[..1], None);
    switch(&mut sources, &mut targets);
    let repeats = [evicted, kept].map(|request| {
        let reply = targets[0].1.apply(request).units.remove(0);
        (reply.replayed, !reply.ops[0].document.is_empty())
    });
    assert_eq!(repeats, [(true, false), (true, true)]);
}
