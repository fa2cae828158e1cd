//! Backups of a subscription under random work, and what a restore does to its shard.

use borough_proto::cluster::format::Feature;
use borough_proto::data::positions::{HashRange, Positions};

use super::*;
use crate::changes::{Query, Rules, read_page};

const RESTORED: u32 = 9;

impl World {
    /// Returns the position after which changes are recorded.
    pub(super) fn start_backup(&mut self) -> u64 {
        let action = wire::hold_change::Action::Create.into();
        let hold = wire::HoldChange { action, ttl_ms: u64::MAX, record_all: true, ..Default::default() };
        self.change(wire::ChangeTask { hold: Some(hold), ..Default::default() });
        self.position()
    }

    pub(super) fn position(&self) -> u64 {
        self.shard.header().end_of(self.shard.index)
    }

    pub(super) fn backlog_changes(&self, after: u64, through: u64) -> Vec<wire::BacklogChange> {
        self.recorded(after, through).iter().filter_map(|record| backup::change_of(record).unwrap()).collect()
    }

    fn recorded(&self, after: u64, through: u64) -> Vec<wire::ChangeRecord> {
        let query = Query {
            range: HashRange::ALL,
            filter: wire::ChangeFilter { all: true, ..Default::default() },
            after: Positions::uniform(after),
            through: Positions::uniform(through),
            limit: usize::MAX,
            limit_bytes: usize::MAX,
        };
        let rules = Rules::load(&self.shard.view, &self.shard.header()).unwrap();
        read_page(&self.shard.view, &rules, &query, self.position()).unwrap().records
    }

    /// A shard in which the subscription is being restored, on the collection [`RESTORED`].
    pub(super) fn restoring() -> Self {
        let mut world = Self { format: format::V3, ..Self::new() };
        let settings = wire::ChangeSettings { version: 2, collections: [(1, 1), (RESTORED, 1)].into() };
        world.change(wire::ChangeTask { settings: Some(settings), ..Default::default() });
        let info = world.queue().info.clone();
        world.run(Task::Define(wire::SubscriptionInfo {
            revision: ID + 1,
            collection: RESTORED,
            restoring: true,
            ..info
        }));
        world
    }

    pub(super) fn install(&mut self, records: Vec<wire::CopyRecord>) {
        let install =
            wire::Install { fill: 1, slice: 0, step: self.shard.index, records, ..Default::default() };
        self.apply(wire::Command { install: Some(Box::new(install)), ..Default::default() });
    }

    pub(super) fn sweep(&mut self) {
        let sweep = wire::Sweep { expire_max: 5000, ..Default::default() };
        self.apply(wire::Command { sweep: Some(sweep), ..Default::default() });
    }

    /// The records of the events that a pull gets.
    fn pulled(&mut self) -> Vec<(u64, wire::ChangeRecord)> {
        let leases = self.run(Task::Pull(pull(1000))).leases;
        assert!(leases.iter().all(|lease| lease.attempt == 1));
        leases.iter().map(|lease| lease.event).zip(records(&self.shard.view, ID, &leases).unwrap()).collect()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_restore_has_exactly_the_backlog_of_the_cut(
        steps in prop::array::uniform3(prop::collection::vec((0..100_u8, any::<u8>()), 0..80)),
    ) {
        let [before, during, after] = steps;
        let mut world = World { format: format::V3, ..World::new() };
        let settings = wire::ChangeSettings { version: 2, collections: [(1, wire::Images::Both.into())].into() };
        world.change(wire::ChangeTask { settings: Some(settings), ..Default::default() });
        before.into_iter().for_each(|(kind, n)| world.step(kind, n));
        let (start, mut during) = (world.start_backup(), during.into_iter());
        let (mut copied, mut cursor) = (Vec::new(), Some(Bytes::from_static(backup::FIRST_CURSOR)));
        while let Some(from) = cursor {
            let page;
            (page, cursor) = backup::page(&world.shard.view, &(0..=u64::MAX), from, 200).unwrap();
            copied.extend(page);
            during.by_ref().take(5).for_each(|(kind, n)| world.step(kind, n));
        }
        during.for_each(|(kind, n)| world.step(kind, n));
        let (cut, expected) = (world.position(), world.pending.clone());
        after.into_iter().for_each(|(kind, n)| world.step(kind, n));
        copied.extend(world.backlog_changes(start, cut));

        let mut target = World::restoring();
        // Changes of another collection have the positions of restored events.
        (0..40).for_each(|n| target.write(vec![put(["a", "b", "c"][n % 3], "{}")]));
        for change in copied {
            target.install(vec![wire::CopyRecord { backlog: Some(Box::new(change)), ..Default::default() }]);
        }
        let restored = |pending: &Pending| {
            (pending.event, wire::ChangeRecord { collection: RESTORED, queued: Vec::new(), ..pending.record.clone() })
        };
        prop_assert_eq!(target.pulled(), expected.iter().map(restored).collect::<Vec<_>>());
        let queue = target.queue();
        prop_assert_eq!(Queues::load(&target.shard.view).unwrap().bytes_max(&queue, 0), queue.bytes);
        target.pending = expected;
        target.check();
        target.remove();
    }
}

#[test]
fn only_the_changes_of_a_seek_name_it() {
    for format in [Feature::DefinitionHistory.format_before(), Feature::DefinitionHistory.format()] {
        let mut world = World { format, ..World::new() };
        world.write(vec![put("a", "{}")]);
        let start = world.start_backup();
        let mut expected = Vec::new();
        for time_ms in [u64::MAX, 0] {
            world.seek(Some(time_ms), false);
            expected.push(if Feature::DefinitionHistory.is_in(format) {
                world.queue().info.seek_revision
            } else {
                0
            });
        }
        world.write(vec![put("b", "{}")]);
        expected.push(0);
        let records = world.recorded(start, world.position());
        assert_eq!(Vec::from_iter(records.iter().map(|record| record.seek)), expected);
    }
}

fn document(id: &str, version: u64, expires_ms: u64) -> wire::CopyRecord {
    let (id, body) = (id.to_owned(), "{}".into());
    wire::CopyRecord {
        collection: RESTORED,
        id,
        version,
        expires_ms: Some(expires_ms),
        body,
        ..Default::default()
    }
}

#[test]
fn restored_documents_expire_once_and_only_in_their_last_version() {
    let mut world = World { now_ms: 100, ..World::restoring() };
    let many = (0..WINDOW).map(|n| document(&n.to_string(), 1, 50));
    world.install(many.chain(["extended", "deleted"].map(|id| document(id, 1, 10))).collect());
    world.apply(command(0, vec![unit(vec![ttl(put("unrelated", "{}"), 0)])]));
    world.sweep();
    assert_eq!((world.queue().events, world.shard.header().documents), (0, WINDOW as u64 + 2));

    world.install(vec![
        document("extended", 2, 500),
        wire::CopyRecord { removed: true, ..document("deleted", 2, 0) },
    ]);
    while world.queue().defers_expiry() {
        world.run(Task::ResumeExpiry(true));
    }
    world.sweep();
    assert_eq!((world.queue().events, world.shard.header().documents), (WINDOW as u64, 1));
    assert!(world.pulled().iter().all(|(_, record)| record.kind() == wire::ChangeKind::Expired));
}

#[test]
fn documents_expire_if_their_subscription_is_deleted_during_the_restore() {
    let mut world = World { now_ms: 100, ..World::restoring() };
    world.install(vec![document("a", 1, 10)]);
    world.sweep();
    while Queues::load(&world.shard.view).unwrap().get(ID).is_some() {
        world.run(Task::Remove(true));
    }
    world.sweep();
    assert_eq!(world.shard.header().documents, 0);
    world.remove();
}

#[test]
fn malformed_events_are_not_installed() {
    let mut world = World { format: format::V3, ..World::new() };
    let start = world.start_backup();
    world.write(vec![put("a", "{}")]);
    let good = world.backlog_changes(start, world.position()).remove(0);
    let record = good.record.clone().unwrap();
    assert!(backup::is_well_formed(&good));
    for bad in [
        wire::ChangeRecord { id: "b".to_owned(), ..record.clone() },
        wire::ChangeRecord { position: record.position + 1, ..record.clone() },
        wire::ChangeRecord { after: Some("[]".into()), ..record.clone() },
        wire::ChangeRecord { kind: wire::ChangeKind::Key.into(), ..record },
    ] {
        assert!(!backup::is_well_formed(&wire::BacklogChange { record: Some(bad), ..good.clone() }));
    }
}
