//! Retries after restores, for records with and without their collections.

use borough_proto::cluster::format::{V7, V8};
use borough_proto::data::idempotency::written_collections;
use borough_proto::wire::{self, OpStatus};
use borough_query::writes::write::status::{COLLECTION_RECREATED, UNDONE_IN_PART};

use crate::documents::copy::Selection;
use crate::tests::{Shard, check, close, command, given, put, unit};

#[derive(Debug, PartialEq)]
enum Retry {
    Applied,
    Replayed,
    Refused(u32),
}

/// A shard with two collections, whose ids change as restores replace them.
struct World {
    shard: Shard,
    format: u32,
    now_ms: u64,
    ids: [u32; 2],
    next_id: u32,
}

struct Backup {
    ids: [u32; 2],
    records: Vec<wire::CopyRecord>,
}

impl World {
    fn new(format: u32) -> Self {
        Self { shard: Shard::default(), format, now_ms: 0, ids: [1, 2], next_id: 3 }
    }

    fn apply(&mut self, command: wire::Command) -> wire::CommandReply {
        self.now_ms += 1;
        self.shard.apply(wire::Command { stamp_ms: self.now_ms, format: self.format, ..command })
    }

    fn send(&mut self, key: wire::Idempotency, ops: Vec<wire::Op>) -> Retry {
        let idempotency = Some(wire::Idempotency { collections: written_collections(&ops), ..key });
        let reply = self.apply(command(0, vec![wire::Unit { idempotency, ..unit(ops) }])).units.remove(0);
        match reply.ops[0].status() {
            OpStatus::KeyReused => Retry::Refused(reply.ops[0].field),
            _ if reply.replayed => Retry::Replayed,
            _ => Retry::Applied,
        }
    }

    /// Writes to the collections at these `places`.
    fn write(&mut self, name: &str, places: &[usize]) -> Retry {
        let ops =
            places.iter().map(|&place| wire::Op { collection: self.ids[place], ..put(name, "{}") }).collect();
        self.send(key(name), ops)
    }

    fn back_up(&self) -> Backup {
        let all = Selection {
            collections: Vec::new(),
            hashes: 0..=u64::MAX,
            shard: 0..=u64::MAX,
            bytes_max: 1 << 20,
        };
        Backup { ids: self.ids, records: all.page(&self.shard.view, &bytes::Bytes::new()).unwrap().0 }
    }

    /// Deletes a collection and creates it again.
    fn replace(&mut self, place: usize) -> u32 {
        self.apply(close(self.ids[place], self.ids[place] + 1));
        (self.ids[place], self.next_id) = (self.next_id, self.next_id + 1);
        self.ids[place]
    }

    fn restore(&mut self, backup: &Backup, places: &[usize]) {
        let fill = self.next_id.into();
        self.next_id += 1;
        let collection_ids = places.iter().map(|&place| (backup.ids[place], self.replace(place))).collect();
        let records = backup.records.clone();
        let install = wire::Install { fill, slice: 0, step: 1, records, collection_ids, is_own_backup: true };
        self.apply(wire::Command { install: Some(Box::new(install)), ..Default::default() });
        let raise = wire::Raise { fill, undoes_keys: true, ..Default::default() };
        self.apply(wire::Command { raise: Some(Box::new(raise)), ..Default::default() });
    }
}

fn key(name: &str) -> wire::Idempotency {
    wire::Idempotency { key: name.to_owned(), incarnations: 7, ..Default::default() }
}

#[test]
fn a_key_is_undone_as_far_as_its_write() {
    for format in [V7, V8] {
        let mut world = World::new(format);
        world.write("saved", &[0, 1]);
        let backup = world.back_up();
        for (name, places) in [("first", &[0][..]), ("second", &[1]), ("both", &[0, 1])] {
            assert_eq!(world.write(name, places), Retry::Applied);
        }
        world.format = V8;
        world.restore(&backup, &[0]);
        assert_eq!(world.write("saved", &[0, 1]), Retry::Replayed);
        assert_eq!(world.write("second", &[1]), Retry::Replayed);
        assert_eq!(world.write("both", &[0, 1]), Retry::Refused(UNDONE_IN_PART));
        assert_eq!(
            [world.write("first", &[0]), world.write("first", &[0])],
            [Retry::Applied, Retry::Replayed]
        );
        world.restore(&backup, &[1]);
        assert_eq!(
            [world.write("saved", &[0, 1]), world.write("first", &[0])],
            [Retry::Replayed, Retry::Replayed]
        );
        assert_eq!(
            [world.write("second", &[1]), world.write("both", &[0, 1])],
            [Retry::Applied, Retry::Applied]
        );
        assert_eq!(world.shard.header().idempotency_records, 4);
    }
}

#[test]
fn a_restore_that_undoes_another_brings_its_keys_back() {
    for format in [V7, V8] {
        let mut world = World::new(format);
        let empty = world.back_up();
        for name in ["retried", "idle", "lingering"] {
            world.write(name, &[0, 1]);
        }
        let written = world.back_up();
        world.format = V8;
        world.restore(&empty, &[0, 1]);
        let undone = world.back_up();
        assert_eq!(world.write("retried", &[0, 1]), Retry::Applied);
        world.write("later", &[0]);
        world.restore(&written, &[0, 1]);
        assert_eq!(
            [world.write("retried", &[0, 1]), world.write("idle", &[0, 1])],
            [Retry::Replayed, Retry::Replayed]
        );
        assert_eq!(world.write("later", &[0]), Retry::Applied);
        // This backup has the record, but not its write.
        world.restore(&undone, &[0, 1]);
        assert_eq!(world.write("lingering", &[0, 1]), Retry::Applied);
    }
}

#[test]
fn checks_and_refusals_leave_no_part_of_a_write() {
    let mut world = World::new(V8);
    let backup = world.back_up();
    let send_both = |world: &mut World| {
        let [first, second] = world.ids;
        let write = wire::Op { collection: first, ..put("a", "{}") };
        let checked = given(wire::Op { collection: second, ..check("a") }, |given| given.if_absent = true);
        let refused =
            given(wire::Op { collection: second, ..put("a", "{}") }, |given| given.if_present = true);
        [
            world.send(key("checked"), vec![write.clone(), checked]),
            world.send(key("refused"), vec![write, refused]),
        ]
    };
    send_both(&mut world);
    world.restore(&backup, &[1]);
    assert_eq!(send_both(&mut world), [Retry::Replayed, Retry::Applied]);
    world.restore(&backup, &[0]);
    assert_eq!(send_both(&mut world), [Retry::Applied, Retry::Applied]);
}

#[test]
fn only_a_restore_frees_a_key_for_another_request() {
    let mut world = World::new(V8);
    let backup = world.back_up();
    let send = |world: &mut World, fingerprint, incarnations| {
        let op = wire::Op { collection: world.ids[0], ..put("a", "{}") };
        world.send(wire::Idempotency { fingerprint, incarnations, ..key("k") }, vec![op])
    };
    send(&mut world, 1, 7);
    world.restore(&backup, &[0]);
    assert_eq!([send(&mut world, 2, 7), send(&mut world, 1, 7)], [Retry::Applied, Retry::Refused(0)]);
    world.replace(0);
    assert_eq!(send(&mut world, 2, 8), Retry::Refused(COLLECTION_RECREATED));
}

#[test]
fn format_7_stores_nothing_that_its_replicas_would_drop() {
    let mut source = World::new(V8);
    source.write("k", &[0]);
    let mut world = World::new(V7);
    world.restore(&source.back_up(), &[0, 1]);
    let stored = world.back_up().records.remove(0).idempotency.unwrap().value;
    let record = super::KeyRecord::read(stored).unwrap();
    assert!(record.collections.is_empty() && record.restored_in.is_empty());
    assert_eq!((world.shard.header().first_restore, world.write("k", &[0])), (0, Retry::Replayed));
}
