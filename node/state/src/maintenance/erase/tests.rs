//! Erasures of the id "a", whose documents say "secret".

use borough_proto::cluster::format;
use borough_proto::data::positions::HashRange;
use borough_proto::data::subscription::TYPES;
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{ChangeKind, Images, OpStatus};

use super::*;
use crate::changes::{Query, Rules};
use crate::subscriptions::{self, backup};
use crate::tests::{Shard, close, command, delete, dump, merge, op, put, ttl, unit};
use crate::txn::{state_of, step_unit};

const SECRET: &str = r#"{"text":"secret"}"#;
const KEPT: &str = r#"{"text":"kept"}"#;
const QUEUE: u64 = 7;

struct World {
    shard: Shard,
    now_ms: u64,
    format: u32,
    sequence: u64,
}

fn erase_all(scope: u32, collections: &[u32]) -> wire::Op {
    let all = wire::DeleteAll { collections: collections.to_vec(), erase: true, ..Default::default() };
    wire::Op { collection: scope, ..op("a", Action::DeleteAll(Box::new(all))) }
}

fn keyed(key: &str, ops: Vec<wire::Op>) -> wire::Unit {
    let idempotency = Some(wire::Idempotency { key: key.to_owned(), ..Default::default() });
    wire::Unit { idempotency, ..unit(ops) }
}

fn returning(mut op: wire::Op) -> wire::Op {
    op.options.get_or_insert_default().returns = true;
    op
}

impl World {
    /// Collections 1 and 2 record both images, and the first has a subscription.
    fn new(format: u32, bytes_max: u64) -> Self {
        let mut world = Self { shard: Shard::default(), now_ms: 1, format, sequence: 0 };
        let both = i32::from(Images::Both);
        world.change(wire::ChangeTask {
            settings: Some(wire::ChangeSettings { version: 1, collections: [(1, both), (2, both)].into() }),
            limits: Some(wire::ChangeLimits { bytes_max, held_bytes_max: u64::MAX, factor: 0 }),
            ..Default::default()
        });
        world.task(Task::Define(wire::SubscriptionInfo {
            id: QUEUE,
            revision: QUEUE,
            collection: 1,
            kinds: TYPES.map(|(_, kind)| kind.into()).into(),
            ..Default::default()
        }));
        world
    }

    fn apply(&mut self, command: wire::Command) -> wire::CommandReply {
        self.shard.apply(wire::Command { stamp_ms: self.now_ms, format: self.format, ..command })
    }

    fn change(&mut self, task: wire::ChangeTask) {
        self.apply(wire::Command { change_task: Some(Box::new(task)), ..Default::default() });
    }

    fn hold(&mut self) {
        let hold = wire::HoldChange {
            name: "backup".to_owned(),
            action: wire::hold_change::Action::Create.into(),
            ttl_ms: 1_000_000,
            position: 0,
            record_all: true,
        };
        self.change(wire::ChangeTask { hold: Some(hold), ..Default::default() });
    }

    fn task(&mut self, task: Task) -> wire::LeaseOutcome {
        let task = Some(Box::new(wire::SubscriptionTask { subscription: QUEUE, task: Some(task) }));
        let mut reply = self.apply(wire::Command { subscription_task: task, ..Default::default() });
        *reply.units.remove(0).leases.unwrap()
    }

    fn pull(&mut self) -> Vec<wire::Lease> {
        self.task(Task::Pull(wire::Pull { max: 100, bytes_max: u64::MAX, lease_ms: 10 })).leases
    }

    /// In a session that acknowledges nothing.
    fn send(&mut self, unit: wire::Unit) -> wire::UnitReply {
        self.sequence += 1;
        let session = Some(wire::Session { id: 1, sequence: self.sequence, acknowledged: 0 });
        self.apply(wire::Command { session, ..command(0, vec![unit]) }).units.remove(0)
    }

    fn write(&mut self, op: wire::Op) -> wire::OpReply {
        self.send(unit(vec![op])).ops.remove(0)
    }

    fn step(&mut self, erase: &wire::Erase) -> State {
        let step = step_unit(wire::Txn::default(), Kind::Erase(erase.clone()));
        state_of(&self.apply(command(0, vec![step])).units[0])
    }

    /// Deletes the documents, and returns the step that continues.
    fn begin(&mut self, scope: u32, collections: &[u32]) -> wire::Erase {
        let reply = self.write(erase_all(scope, collections));
        assert!(reply.more && reply.version != 0, "{reply:?}");
        let (id, collections) = ("a".to_owned(), collections.to_vec());
        wire::Erase { id, scope, collections, began: reply.version, finish: true, ..Default::default() }
    }

    fn erase(&mut self, scope: u32, collections: &[u32]) {
        let erase = self.begin(scope, collections);
        assert_eq!(self.step(&erase), State::Committed);
    }

    /// The kinds of keys that have `text`.
    fn holding(&self, text: &str) -> String {
        let has = |bytes: &Bytes| bytes.windows(text.len()).any(|part| part == text.as_bytes());
        let found = dump(&self.shard.view).into_iter().filter(|(key, value)| has(key) || has(value));
        let mut kinds: Vec<_> = found.map(|(key, _)| char::from(key[0])).collect();
        kinds.dedup();
        kinds.into_iter().collect()
    }

    /// The records that a feed, or with `all` a backup, reads.
    fn read(&self, all: bool) -> Vec<wire::ChangeRecord> {
        let filter = Some(wire::ChangeFilter { all, ..Default::default() });
        let read = wire::ReadChanges { filter, limit: 1000, limit_bytes: 1 << 20, ..Default::default() };
        let (query, header) = (Query::new(HashRange::ALL, read).unwrap(), self.shard.header());
        let rules = Rules::load(&self.shard.view, &header).unwrap();
        changes::read_page(&self.shard.view, &rules, &query, header.end_of(self.shard.index)).unwrap().records
    }
}

fn kinds(records: &[wire::ChangeRecord], id: &str) -> Vec<ChangeKind> {
    records.iter().filter(|record| record.id == id).map(wire::ChangeRecord::kind).collect()
}

#[test]
fn no_copy_is_left_and_keys_still_prevent_a_second_apply() {
    for (written_at, trimmed) in [(0, false), (format::V3, true), (format::V4, false), (format::V4, true)] {
        let mut world = World::new(written_at, u64::MAX);
        world.write(put("a", SECRET));
        world.write(put("b", KEPT));
        world.send(keyed("first", vec![merge("a", "{}")]));
        world.write(merge("a", &format!(r#"{{"large":"{}"}}"#, "x".repeat(10_000))));
        world.write(delete("a"));
        world.now_ms = 2;
        if trimmed {
            world.change(wire::ChangeTask { trim_before_ms: Some(2), ..Default::default() });
        }
        assert_eq!(world.holding("secret"), if trimmed { "iopq" } else { "ciop" });

        world.format = format::V4;
        world.send(keyed("other", vec![merge("b", "{}")]));
        world.erase(0, &[1, 2]);
        let repeat = world.send(keyed("first", vec![merge("a", "{}")]));
        assert!(repeat.replayed && repeat.ops[0].status() == OpStatus::Merged);
        assert!(!world.send(keyed("other", vec![merge("b", "{}")])).ops[0].document.is_empty());
        assert_eq!((world.holding("secret"), world.shard.read("a", 2)), (String::new(), None));

        let leases = world.pull();
        let events = subscriptions::records(&world.shard.view, QUEUE, &leases).unwrap();
        assert_eq!(kinds(&events, "a"), [ChangeKind::Deleted]);
        assert_eq!(kinds(&events, "b"), [ChangeKind::Created, ChangeKind::Merged]);
    }
}

#[test]
fn its_record_names_the_scope_from_format_8() {
    for (format, name) in [(format::V7, ""), (format::V8, "users")] {
        let mut world = World::new(format, u64::MAX);
        world.hold();
        let erase = wire::Erase { scope_name: "users".to_owned(), ..world.begin(3, &[3]) };
        assert_eq!(world.step(&erase), State::Committed);
        let record = world.read(true).pop().unwrap();
        assert_eq!((record.kind(), &record.key[..]), (ChangeKind::Erasure, name.as_bytes()));
    }
}

#[test]
fn feeds_see_the_deletion_and_backups_see_removals() {
    use ChangeKind::{Deleted, Erased, Erasure, Key};
    let mut world = World::new(format::V4, u64::MAX);
    world.hold();
    world.write(put("a", SECRET));
    world.send(keyed("first", vec![merge("a", "{}")]));
    let leases = world.pull();
    world.erase(0, &[1, 2]);
    assert_eq!(world.holding("secret"), "");
    assert_eq!(kinds(&world.read(false), "a"), [Deleted, Erasure, Erasure]);
    let copied = world.read(true);
    assert_eq!(kinds(&copied, "a"), [Erased, Erased, Key, Deleted, Erasure, Erasure]);
    let mut backlog = copied.iter().filter_map(|record| backup::change_of(record).unwrap());
    assert!(backlog.all(|change| backup::is_well_formed(&change)));
    // The worker that has the events can still acknowledge them.
    assert!(subscriptions::records(&world.shard.view, QUEUE, &leases).unwrap().is_empty());
    let acknowledge = Task::Update(wire::UpdateLeases { leases, ..Default::default() });
    assert_eq!(world.task(acknowledge).accepted, [true, true]);
}

#[test]
fn rewritten_records_say_that_they_are_newer_than_an_earlier_cut() {
    let mut world = World::new(format::V4, u64::MAX);
    let cut = |world: &World| world.shard.header().end_of(world.shard.index);
    world.hold();
    world.write(put("a", SECRET));
    world.write(put("b", KEPT));
    world.send(keyed("first", vec![merge("a", "{}")]));
    let erase = world.begin(0, &[1, 2]);
    let earlier = cut(&world);
    assert_eq!(world.step(&erase), State::Committed);
    let mut records = world.read(true);
    assert!(records.iter().all(|record| record.erased_at <= cut(&world)));
    records.retain(|record| record.erased_at > earlier);
    assert_eq!(kinds(&records, "a"), [ChangeKind::Erased, ChangeKind::Erased, ChangeKind::Key]);
    assert!(kinds(&records, "b").is_empty());
}

#[test]
fn an_erased_write_keeps_the_expiry_that_it_implied() {
    let types = |records: &[wire::ChangeRecord]| {
        Vec::from_iter(records.iter().flat_map(wire::ChangeRecord::events).map(|event| event.kind))
    };
    let expected = [ChangeKind::Expired, ChangeKind::Deleted];
    for trimmed in [false, true] {
        let mut world = World::new(format::V4, u64::MAX);
        if !trimmed {
            world.hold();
        }
        world.write(ttl(put("a", SECRET), 10));
        world.now_ms = 100;
        world.write(put("a", SECRET));
        world.now_ms = 101;
        if trimmed {
            world.change(wire::ChangeTask { trim_before_ms: Some(101), ..Default::default() });
        }
        world.erase(0, &[1, 2]);
        assert_eq!(world.holding("secret"), "");
        if !trimmed {
            assert_eq!(types(&world.read(false)), expected);
            let copied = world.read(true);
            let mut backlog = copied.iter().filter_map(|record| backup::change_of(record).unwrap());
            assert!(backlog.all(|change| backup::is_well_formed(&change)));
        }
        let leases = world.pull();
        assert_eq!(types(&subscriptions::records(&world.shard.view, QUEUE, &leases).unwrap()), expected);
    }
}

#[test]
fn reserves_are_erased() {
    let mut world = World::new(format::V4, 4000);
    world.write(wire::Op { collection: 2, ..put("a", SECRET) });
    for _ in 0..200 {
        world.write(put("b", KEPT));
    }
    assert_eq!(world.holding("secret"), "Kd");
    world.erase(0, &[1, 2]);
    assert_eq!(world.holding("secret"), "");
}

#[test]
fn an_erasure_in_one_collection_leaves_the_others() {
    let mut world = World::new(format::V4, u64::MAX);
    let both = || {
        let other = wire::Op { collection: 2, ..put("a", KEPT) };
        keyed("both", vec![returning(put("a", SECRET)), returning(other)])
    };
    world.send(both());
    world.erase(1, &[1]);
    assert_eq!((world.holding("secret"), world.holding("kept")), (String::new(), "cdip".to_owned()));
    let repeat = world.send(both());
    assert_eq!(Vec::from_iter(repeat.ops.iter().map(|op| op.document.len())), [0, KEPT.len()]);
}

#[test]
fn every_erasure_covers_deleted_collections() {
    for (scope, elsewhere) in [(2, false), (2, true), (0, false), (0, true)] {
        let mut world = World::new(format::V4, u64::MAX);
        let first = || keyed("first", vec![put("b", KEPT), returning(put("a", SECRET))]);
        world.send(first());
        assert!(world.holding("secret").contains('i'));
        // The shard learns of the deletion only with the step.
        let mut entry = close(1, 2);
        let erase = wire::Erase { elsewhere, ..world.begin(scope, &[2]) };
        entry.units.push(step_unit(wire::Txn::default(), Kind::Erase(erase)));
        assert_eq!(state_of(&world.apply(entry).units[1]), State::Committed);
        // The sweep removes the document itself.
        assert!(!world.holding("secret").contains(['i', 'o', 'p']));
        assert!(elsewhere || world.holding("secret") == "d");
    }
}

#[test]
fn an_erasure_waits_for_a_transaction_in_a_deleted_collection() {
    let mut world = World::new(format::V4, u64::MAX);
    let txn = wire::Txn { nonce: 1, expires_ms: u64::MAX };
    let step = |kind, ops| command(0, vec![wire::Unit { ops, ..step_unit(txn, kind) }]);
    world.apply(step(Kind::Prepare(1), vec![put("a", SECRET)]));
    let entry = world.shard.index;
    world.apply(close(1, 2));
    let erase = world.begin(0, &[2]);
    assert_eq!(world.step(&erase), State::Pending);
    world.apply(step(Kind::Resolve(wire::Resolve { commit: true, entry }), Vec::new()));
    assert!(world.holding("secret").contains('c'));
    assert_eq!(world.step(&erase), State::Committed);
    assert_eq!(world.holding("secret"), "d");
}

#[test]
fn an_expiry_in_a_deleted_collection_makes_no_new_copy() {
    let mut world = World::new(format::V4, u64::MAX);
    world.write(ttl(put("a", SECRET), 10));
    world.apply(close(1, 2));
    world.erase(0, &[2]);
    world.now_ms = 100;
    let sweep = Some(wire::Sweep { expire_max: 1, ..Default::default() });
    world.apply(wire::Command { sweep, ..Default::default() });
    assert_eq!(world.holding("secret"), "");
}

#[test]
fn an_erasure_covers_installed_responses_whatever_their_collection_was() {
    let (mut source, mut target) = (World::new(format::V4, u64::MAX), World::new(format::V4, u64::MAX));
    source.send(keyed("first", vec![returning(put("a", SECRET))]));
    let key = keys::idempotency("first", 0);
    let value = source.shard.view.get(&key).unwrap().unwrap();
    let idempotency = Some(wire::IdempotencyRecord { key, value, ..Default::default() });
    let records = vec![wire::CopyRecord { idempotency, ..Default::default() }];
    let install = Some(Box::new(wire::Install { fill: 1, slice: 0, step: 1, records, ..Default::default() }));
    target.apply(wire::Command { install, ..Default::default() });
    assert_eq!(target.holding("secret"), "i");
    target.erase(2, &[2]);
    assert_eq!(target.holding("secret"), "");
}

#[test]
fn a_coordinator_drops_the_documents_of_other_shards() {
    for (written_at, owner_hash) in [(format::V3, 0), (format::V4, hash_id("a"))] {
        let mut world = World::new(written_at, u64::MAX);
        world.hold();
        let theirs = wire::OpReply {
            document: SECRET.into(),
            returned: true,
            owner_hash,
            ..crate::status(OpStatus::Checked)
        };
        let commit = wire::Commit { replies: vec![wire::OpReply::default(), theirs], ..Default::default() };
        let step = step_unit(wire::Txn { nonce: 1, expires_ms: 100 }, Kind::Commit(commit)).step;
        world.send(wire::Unit { step, ..keyed("transaction", vec![put("b", KEPT)]) });
        assert_eq!(world.holding("secret"), "cip");
        world.format = format::V4;
        let (id, collections) = ("a".to_owned(), vec![1]);
        let erase = wire::Erase { id, collections, began: 1, elsewhere: true, ..Default::default() };
        assert_eq!(world.step(&erase), State::Committed);
        assert_eq!(world.holding("secret"), "");
    }
}

#[test]
fn steps_are_bounded_and_continue_while_other_ids_are_written() {
    let mut world = World::new(format::V4, u64::MAX);
    let large = format!(r#"{{"large":"{}"}}"#, "x".repeat(STEP_BYTES / 4));
    for number in 0..10 {
        world.write(put(&number.to_string(), &large));
    }
    world.write(put("a", SECRET));
    let (erase, mut steps) = (world.begin(0, &[1, 2]), 1);
    while world.step(&erase) == State::Pending {
        assert_eq!(world.write(put("a", SECRET)).status(), OpStatus::Blocked);
        world.write(put(&format!("later-{steps}"), &large));
        assert_eq!(world.begin(0, &[1, 2]), erase);
        steps += 1;
        assert!(steps < 10);
    }
    assert!(steps >= 3, "{steps}");
    assert_eq!(world.holding("secret"), "");
    assert_eq!(world.write(put("a", KEPT)).status(), OpStatus::Created);
    assert_eq!(world.step(&erase), State::Aborted);
}

#[test]
fn an_abandoned_erasure_times_out_and_spares_later_writes() {
    let mut world = World::new(format::V4, u64::MAX);
    let erase = world.begin(0, &[1, 2]);
    world.now_ms += IDLE_TIMEOUT_MS;
    assert_eq!(world.write(put("a", KEPT)).status(), OpStatus::Created);
    assert_eq!(world.step(&erase), State::Aborted);
    assert_eq!(kinds(&world.read(false), "a"), [ChangeKind::Created]);
}

#[test]
fn a_copy_of_a_shard_takes_over_an_erased_key() {
    let (mut source, mut target) = (World::new(format::V4, u64::MAX), World::new(format::V4, u64::MAX));
    source.write(put("a", SECRET));
    source.send(keyed("first", vec![merge("a", "{}")]));
    for (step, left) in [(1, "i"), (2, "")] {
        let key = keys::idempotency("first", 0);
        let value = source.shard.view.get(&key).unwrap().unwrap();
        let idempotency = Some(wire::IdempotencyRecord { key, value, ..Default::default() });
        let records = vec![wire::CopyRecord { idempotency, ..Default::default() }];
        let install =
            Some(Box::new(wire::Install { fill: 1, slice: 0, step, records, ..Default::default() }));
        target.apply(wire::Command { install, ..Default::default() });
        assert_eq!(target.holding("secret"), left);
        source.erase(0, &[1, 2]);
    }
}
