//! Backfill steps that end by their limits, and the claims that they and plain writes take in their own shard.

use borough_proto::cluster::format::V8;
use borough_proto::wire::index_task::Task;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{HashRange, OpStatus, Txn};
use borough_query::index::row::claim_owner;

use super::*;
use crate::index::audit::Audit;
use crate::index::{Indexes, released_claims, violations};
use crate::tests::{Shard, command, delete, dump, put, ttl, unit};
use crate::txn::step_unit;

const INDEX: u32 = 2;
const ALL: HashRange = HashRange { first: 0, last: u64::MAX };
const HALF: HashRange = HashRange { first: 0, last: u64::MAX / 2 };
const TXN: Txn = Txn { nonce: 1, expires_ms: 1000 };

fn user(id: &str, email: &str) -> wire::Op {
    put(id, &format!(r#"{{"email":"{email}"}}"#))
}

fn users(count: usize) -> Vec<wire::Op> {
    (0..count).map(|number| user(&format!("u{number}"), &format!("e{number}"))).collect()
}

fn unique() -> wire::IndexInfo {
    let fields = vec![wire::IndexField { path: "email".into(), ..Default::default() }];
    wire::IndexInfo { id: INDEX, collection: 1, fields, unique: true, round: 1, ..Default::default() }
}

/// Applies the task after the units, in a shard with these hashes. Returns the step that is left to the leader.
fn run_in(shard: &mut Shard, own: HashRange, units: Vec<wire::Unit>, task: Task) -> Option<wire::Backfill> {
    let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
    let reply =
        shard.apply(wire::Command { index_task, format: V8, own_hashes: Some(own), ..command(0, units) });
    reply.units.into_iter().find_map(|reply| reply.step?.unfinished).map(|step| *step)
}

fn run(shard: &mut Shard, task: Task) -> Option<wire::Backfill> {
    run_in(shard, ALL, Vec::new(), task)
}

/// A shard whose documents are older than the index.
fn defined(info: wire::IndexInfo, documents: Vec<wire::Op>) -> Shard {
    let mut shard = Shard::default();
    shard.apply(wire::Command { format: V8, ..command(0, vec![unit(documents)]) });
    run(&mut shard, Task::Define(info));
    shard
}

fn index(shard: &Shard) -> Index {
    Index::clone(Indexes::load(&shard.view).unwrap().get(1, INDEX).unwrap())
}

fn with_claims(step: wire::Backfill, prepared: &[wire::Claim]) -> Task {
    let stored = |key: &Option<wire::DocumentKey>| keys::stored_key(key.as_ref().unwrap());
    let listed =
        |one: &wire::Claim| wire::PreparedClaim { claim: stored(&one.key), document: stored(&one.owner) };
    let claims = wire::BackfillClaims { prepared: prepared.iter().map(listed).collect() };
    Task::Backfill(wire::Backfill { claims: Some(Box::new(claims)), ..step })
}

/// The next step of a cluster's only shard.
fn step_alone(shard: &mut Shard, limit: usize) -> Option<wire::Backfill> {
    let task = with_claims(index(shard).next_step(limit), &[]);
    run(shard, task)
}

fn commit() -> Vec<wire::Unit> {
    let participants = vec![wire::Participant { shard: 1, entry: 1 }];
    vec![step_unit(TXN, Kind::Commit(wire::Commit { participants, ..Default::default() }))]
}

/// The claims that the documents need, once the rows are seen to match them.
fn audited(shard: &Shard) -> Vec<wire::ValueChange> {
    assert!(index(shard).built);
    let mut audit = Audit::new(Indexes::load(&shard.view).unwrap().into());
    dump(&shard.view).iter().for_each(|record| audit.add(record).unwrap());
    assert!(audit.differences().is_empty(), "{:?}", audit.differences());
    audit.claims
}

fn has(shard: &Shard, needed: &wire::ValueChange) -> bool {
    let stored = crate::read(&shard.view, needed.claim.as_ref().unwrap(), 0).unwrap();
    stored.and_then(|claim| claim_owner(&claim.body)) == needed.owner
}

#[test]
fn a_step_that_ends_by_its_limits_equals_one_whose_end_the_leader_has_found() {
    let large = |id: &str| put(id, &format!(r#"{{"email":"{id}","text":"{}"}}"#, "x".repeat(800_000)));
    let reference = Some(wire::Reference { target: 9, on_delete: 1, ..Default::default() });
    let plain = wire::IndexInfo { unique: false, ..unique() };
    let counter = wire::IndexInfo { fields: Vec::new(), ..plain.clone() };
    for info in [plain.clone(), counter, wire::IndexInfo { reference, ..plain }] {
        let small = [users(20), vec![put("misfit", r#"{"email":true}"#)]].concat();
        for (documents, steps) in [(small, 3), (["a", "b", "c", "d"].map(large).to_vec(), 2)] {
            let [mut new, mut old] = [(); 2].map(|()| defined(info.clone(), documents.clone()));
            for _ in 0..steps {
                assert!(!index(&new).built);
                let (limited, found) = (index(&new).next_step(7), next_backfill(&old.view, &index(&old), 7));
                // The second one is a repeat, which changes nothing.
                for step in [limited.clone(), limited] {
                    run(&mut new, Task::Backfill(step));
                }
                run(&mut old, Task::Backfill(found.unwrap().0));
                assert!(dump(&new.view) == dump(&old.view), "{info:?}");
            }
            audited(&new);
        }
    }
}

#[test]
fn a_step_sees_the_earlier_entries_of_its_batch_and_the_last_of_equal_names() {
    let twice = put("twice", r#"{"email":"first","n":1,"email":"last"}"#);
    let mut shard = defined(unique(), [users(5), vec![twice]].concat());
    let task = Some(with_claims(index(&shard).next_step(99), &[]));
    let index_task = Some(Box::new(wire::IndexTask { task }));
    let step = wire::Command { index_task, own_hashes: Some(ALL), ..Default::default() };
    let entries = [(10, command(0, vec![unit(vec![delete("u0")])])), (11, step)];
    crate::tests::apply_next(&shard.view, &|batch| shard.view.write(batch), &mut shard.memory, &entries);
    let needed = audited(&shard);
    assert!(needed.len() == 5 && needed.iter().all(|needed| has(&shard, needed)));
}

#[test]
fn a_step_writes_its_own_shards_claims() {
    let partitioned = wire::IndexInfo { partition_scope: true, ..unique() };
    for (info, count) in
        [(unique(), 20), (partitioned, 20), (wire::IndexInfo { global: true, ..unique() }, 40)]
    {
        let mut shard = defined(info, [users(20), vec![put("without", "{}")]].concat());
        for _ in 0..3 {
            assert_eq!(step_alone(&mut shard, 7), None);
        }
        let needed = audited(&shard);
        assert_eq!((needed.len(), shard.header().documents), (count, 21));
        assert!(needed.iter().all(|needed| has(&shard, needed)));
    }
}

#[test]
fn a_step_passes_no_document_whose_value_another_has_claimed() {
    for limit in [1, 2] {
        let mut shard = defined(unique(), vec![user("a", "same"), user("b", "same")]);
        let (_, documents) = next_backfill(&shard.view, &index(&shard), 2).unwrap();
        let unfinished = (0..2).find_map(|_| step_alone(&mut shard, limit)).unwrap();
        assert_eq!(unfinished.duplicates, documents[1..]);
        assert_eq!((index(&shard).built, index(&shard).violations), (false, 0));
        run(&mut shard, Task::Backfill(unfinished));
        audited(&shard);
        assert_eq!(violations(&shard.view, INDEX, &[], 9).unwrap(), [(documents[1].clone(), true)]);
    }
}

#[test]
fn a_claim_that_a_transaction_has_locked_is_not_taken() {
    let mut shard = defined(unique(), vec![user("a", "same")]);
    let nowhere = HashRange { first: 1, last: 0 };
    let (_, mut claims) = next_remote_claims(&shard.view, &index(&shard), 9, nowhere).unwrap();
    let key = claims[0].key.clone().unwrap();
    claims[0].owner = Some(wire::DocumentKey { collection: 1, id: "elsewhere".into(), sort: None });
    let mut prepare = step_unit(TXN, Kind::Prepare(1));
    prepare.step.as_mut().unwrap().claims = claims;
    shard.apply(command(0, vec![prepare]));
    assert_eq!(step_alone(&mut shard, 9).unwrap().duplicates, [keys::document_key(1, "a", None)]);
    assert_eq!(write(&mut shard, Some(ALL), vec![vec![user("b", "same")]]), [OpStatus::Blocked]);
    assert_eq!(crate::read(&shard.view, &key, 0).unwrap(), None);
    shard.apply(command(0, vec![step_unit(TXN, Kind::Resolve(wire::Resolve::default()))]));
    assert_eq!(step_alone(&mut shard, 9), None);
    assert!(has(&shard, &audited(&shard)[0]));
}

#[test]
fn an_expired_document_that_a_transaction_keeps_has_its_claim() {
    let mut shard = defined(unique(), vec![ttl(user("a", "kept"), 10)]);
    shard.apply(command(
        5,
        vec![wire::Unit { ops: vec![user("a", "kept")], ..step_unit(TXN, Kind::Prepare(1)) }],
    ));
    let resolve = wire::Resolve { commit: true, entry: shard.index };
    shard.apply(command(20, Vec::new()));
    assert_eq!(step_alone(&mut shard, 9), None);
    shard.apply(command(20, vec![step_unit(TXN, Kind::Resolve(resolve))]));
    assert!(shard.read("a", 20).is_some() && has(&shard, &audited(&shard)[0]));
}

#[test]
fn the_claims_of_other_shards_count_only_if_the_entry_commits_them() {
    for is_late in [false, true] {
        let mut shard = defined(unique(), users(20));
        let (step, remote) = next_remote_claims(&shard.view, &index(&shard), 99, HALF).unwrap();
        assert!((2..20).contains(&remote.len()));
        shard.apply(command(TXN.expires_ms + u64::from(is_late), Vec::new()));
        let unfinished = run_in(&mut shard, HALF, commit(), with_claims(step, &remote[1..])).unwrap();
        let lacking = &remote[..if is_late { remote.len() } else { 1 }];
        let owners = lacking.iter().map(|claim| keys::stored_key(claim.owner.as_ref().unwrap()));
        assert_eq!(unfinished.duplicates, Vec::from_iter(owners));
        assert!(!index(&shard).built);
    }
}

#[test]
fn a_committed_claim_that_no_document_needs_is_queued_for_cleanup() {
    let mut shard = defined(unique(), users(20));
    let (step, remote) = next_remote_claims(&shard.view, &index(&shard), 99, HALF).unwrap();
    shard.op(0, delete(&remote[0].owner.as_ref().unwrap().id));
    let claims = released_claims(&shard.view, INDEX, 9).unwrap();
    let cleaned = wire::ClaimsCleaned { claims: claims.clone(), checked_at: shard.index };
    run(&mut shard, Task::ClaimsCleaned(cleaned));
    assert!(released_claims(&shard.view, INDEX, 9).unwrap().is_empty());

    assert_eq!(run_in(&mut shard, HALF, commit(), with_claims(step, &remote)), None);
    assert_eq!((claims.len(), released_claims(&shard.view, INDEX, 9).unwrap()), (1, claims));
    assert_eq!(audited(&shard).iter().filter(|needed| has(&shard, needed)).count(), 20 - remote.len());
}

#[test]
fn the_journal_of_a_split_has_the_claims_of_a_step() {
    let mut shard = defined(unique(), users(5));
    let task = Some(wire::reshard_task::Task::Begin(u64::MAX));
    shard.apply(wire::Command {
        reshard_task: Some(Box::new(wire::ReshardTask { id: 7, task })),
        ..Default::default()
    });
    step_alone(&mut shard, 9);
    let journal = dump(&shard.view).into_iter().filter(|(key, _)| key[0] == keys::JOURNAL);
    let claims = audited(&shard).into_iter().map(|needed| keys::stored_key(&needed.claim.unwrap()));
    let claims = BTreeSet::from_iter(claims);
    assert_eq!((claims.len(), BTreeSet::from_iter(journal.map(|(_, key)| key))), (5, claims));
}

/// The status of each unit's first operation.
fn write(shard: &mut Shard, own_hashes: Option<HashRange>, units: Vec<Vec<wire::Op>>) -> Vec<OpStatus> {
    let reply =
        shard.apply(wire::Command { own_hashes, ..command(0, units.into_iter().map(unit).collect()) });
    reply.units.iter().map(|reply| reply.ops[0].status()).collect()
}

fn built(documents: Vec<wire::Op>) -> Shard {
    let mut shard = defined(unique(), documents);
    assert_eq!(step_alone(&mut shard, 99), None);
    shard
}

#[test]
fn a_plain_write_takes_only_the_claims_of_its_entrys_hashes() {
    for (own, counts) in [(None, 0..1), (Some(HALF), 1..20), (Some(ALL), 20..21)] {
        let mut shard = built(vec![put("without", "{}")]);
        let statuses = users(20).into_iter().flat_map(|op| write(&mut shard, own, vec![vec![op]]));
        let created = statuses.filter(|status| *status == OpStatus::Created).count();
        let needed = audited(&shard);
        assert!(counts.contains(&created) && needed.len() == created, "{created} of {own:?}");
        assert!(needed.iter().all(|needed| has(&shard, needed)));
    }
}

#[test]
fn a_plain_write_leaves_a_conflict_to_the_leader_and_is_not_overtaken() {
    use OpStatus::{Blocked, Created, Deleted};
    let mut shard = built(vec![user("a", "old"), user("b", "stale")]);
    assert_eq!(write(&mut shard, Some(ALL), vec![vec![delete("b")]]), [Deleted]);
    let before = dump(&shard.view);
    for refused in
        [vec![user("c", "old")], vec![user("c", "stale")], vec![user("c", "new"), user("d", "new")]]
    {
        assert_eq!(write(&mut shard, Some(ALL), vec![refused, vec![user("e", "free")]]), [Blocked; 2]);
        assert!(dump(&shard.view) == before);
    }
    let units =
        vec![vec![user("b", "stale")], vec![user("c", "new")], vec![user("d", "new")], vec![put("e", "{}")]];
    assert_eq!(write(&mut shard, Some(ALL), units), [Created, Created, Blocked, Created]);
    assert!(audited(&shard).iter().all(|needed| has(&shard, needed)));
}

#[test]
fn the_claims_of_a_plain_put_are_read_ahead() {
    let mut shard = built(vec![put("without", "{}")]);
    let entry = wire::Command { own_hashes: Some(ALL), ..command(0, vec![unit(users(1))]) };
    let read = crate::keys_read_by(
        prost::Message::encode_to_vec(&entry).into(),
        &Indexes::load(&shard.view).unwrap(),
    );
    shard.apply(entry);
    let claim = keys::stored_key(audited(&shard)[0].claim.as_ref().unwrap());
    assert_eq!(read, [keys::document_key(1, "u0", None), claim]);
}
