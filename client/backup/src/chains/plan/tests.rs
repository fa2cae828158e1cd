//! The definitions of cuts and moments, on chains in a real directory.

use std::sync::Mutex;

use borough_proto::data::positions::Positions;
use borough_proto::wire::{self, BacklogChange, ChangeOrigin, CopyRecord, QueuedEvent};

use super::{Plan, Point, Purpose, Side};
use crate::chains::chain::head_file;
use crate::format::data::Builder;
use crate::format::{Change, Collection, Cut, Head, Lineage, Subscription};
use crate::{Chain, Event, Storage};

/// Cut N is taken at N times this.
const EVERY_MS: u64 = 100_000;

fn collection(id: u32, name: &str, indexes: &[&str]) -> Collection {
    let index =
        |name: &&str| wire::IndexInfo { collection: id, name: (*name).to_owned(), ..Default::default() };
    let map = wire::ClusterMap { indexes: indexes.iter().map(index).collect(), ..Default::default() };
    Collection::new(&wire::CollectionInfo { id, name: name.to_owned(), ..Default::default() }, &map)
}

fn subscription(id: u64, collection: &Collection) -> Subscription {
    let (name, revision) = (format!("s{id}"), id);
    let info = wire::SubscriptionInfo { id, revision, name, collection: collection.id, ..Default::default() };
    let map = wire::ClusterMap { collections: vec![collection.info()], ..Default::default() };
    Subscription::new(&info, &map, 0)
}

/// Its epoch is its time.
fn at(time_ms: u64) -> Change {
    Change { epoch: time_ms, time_ms, ..Change::default() }
}

fn write(collection: u32, stamp_ms: u64) -> CopyRecord {
    let origin = Some(Box::new(ChangeOrigin { stamp_ms, ..Default::default() }));
    CopyRecord { collection, id: "a".to_owned(), version: stamp_ms, origin, ..Default::default() }
}

fn event(subscription: u64, stamp_ms: u64, seek: u64) -> CopyRecord {
    let events = vec![QueuedEvent { subscription, event: 1 }];
    let origin = Some(Box::new(ChangeOrigin { stamp_ms, seek, position: stamp_ms, ..Default::default() }));
    let backlog = Some(Box::new(BacklogChange { events, ..Default::default() }));
    CopyRecord { backlog, origin, ..Default::default() }
}

/// As in `users(email) s7 -copy`.
fn shown(cut: &Cut) -> String {
    let collections = cut.collections.iter().map(|one| {
        let indexes = Vec::from_iter(one.indexes.iter().map(|index| index.name.as_str()));
        format!("{}({})", one.name, indexes.join(","))
    });
    let subscriptions = cut.subscriptions.iter().flatten().map(|one| one.name.clone());
    let left_out = cut.restoring.iter().map(|name| format!("-{name}"));
    Vec::from_iter(collections.chain(subscriptions).chain(left_out)).join(" ")
}

struct Backup {
    _dir: tempfile::TempDir,
    storage: Storage,
    chain: Chain,
    /// With all its definitions.
    last: Cut,
}

impl Backup {
    async fn new(collections: Vec<Collection>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let storage = Storage::directory(dir.path()).unwrap();
        let chain = Chain { name: Chain::new_name(1), cuts: 1..1, head: Ok(Head::default()) };
        storage.write_json(&head_file(&chain.name), &Head::default()).await.unwrap();
        let last = Cut { collections, subscriptions: Some(Vec::new()), ..Cut::default() };
        let mut backup = Self { _dir: dir, storage, chain, last };
        backup.add(Vec::new(), &[], false).await;
        backup
    }

    /// Returns the size of the cut's file.
    async fn add(&mut self, changes: Vec<Change>, records: &[CopyRecord], keeps_history: bool) -> u64 {
        let (number, storage) = (self.chain.cuts.end, &self.storage);
        let mut cut = Cut {
            chain: self.chain.name.clone(),
            number,
            time_ms: number * EVERY_MS,
            after: self.last.positions.clone(),
            positions: Positions::uniform(number),
            lineage: Some(Lineage { epoch: number * EVERY_MS, ..Lineage::default() }),
            ..Cut::default()
        };
        cut.set_definitions(self.last.clone());
        cut.replay(&changes);
        if let Some(last) = self.chain.last() {
            let (previous, checksum) = self.chain.cut(storage, last).await.unwrap();
            if keeps_history {
                cut.add_history(previous.epoch().unwrap(), changes, previous.next_base(&checksum));
            }
            cut.previous = Some(checksum);
        }
        let mut file = Builder::default();
        file.extend(records).unwrap();
        let stem = format!("{}/changes/{number}", cut.chain);
        storage.write_records(&stem, file, &mut cut.changes).await.unwrap();
        storage.write_cut(&cut, &Head::default()).await.unwrap();
        (self.last, self.chain.cuts.end) = (cut, number + 1);
        storage.size(&self.chain.cut_file(number)).await.unwrap().unwrap()
    }

    async fn plan(&self, time_ms: u64) -> Plan {
        Plan::at(&self.storage, Point::Moment(time_ms), u64::MAX / 2, None).await.unwrap()
    }

    async fn settled(
        &self,
        time_ms: u64,
        side: Option<Side>,
        purpose: Purpose,
        only: Option<&str>,
    ) -> String {
        let mut plan = self.plan(time_ms).await;
        let result = plan.settle(side, purpose, |name| only.is_none_or(|only| only == name), &drop);
        result.map_or_else(|error| error.to_string(), |()| shown(&plan.cut))
    }

    async fn definitions(&self, time_ms: u64) -> String {
        self.settled(time_ms, None, Purpose::Restore, None).await
    }
}

#[tokio::test]
async fn a_moment_has_the_definitions_of_its_time() {
    let mut backup = Backup::new(vec![collection(1, "users", &[])]).await;
    let brief = collection(2, "brief", &[]);
    let changes = vec![
        Change { collections: vec![collection(1, "users", &["email"])], ..at(110_000) },
        Change { created: vec![2], collections: vec![brief.clone()], ..at(120_000) },
        Change { subscriptions: vec![subscription(7, &brief)], ..at(130_000) },
        Change { deleted: [(2, "brief".to_owned())].into(), deleted_subscriptions: vec![7], ..at(140_000) },
        Change {
            deleted: [(1, "users".to_owned())].into(),
            restored: vec!["users".to_owned()],
            ..at(150_000)
        },
        Change { collections: vec![collection(4, "users", &["name"])], ..at(160_000) },
    ];
    // The shard's clock is behind.
    backup.add(changes, &[write(2, 119_000), event(7, 129_000, 0)], true).await;
    for (time_ms, expected) in [
        (109_999, "users()"),
        (110_000, "users(email)"),
        (118_999, "users(email)"),
        (119_000, "users(email) brief()"),
        (129_000, "users(email) brief() s7"),
        (140_000, "users(email)"),
        (170_000, "-users"),
    ] {
        assert_eq!(backup.definitions(time_ms).await, expected, "at {time_ms}");
    }
}

#[tokio::test]
async fn a_seek_counts_whole() {
    let mut backup = Backup::new(vec![collection(1, "users", &[])]).await;
    let records = [event(7, 119_000, 120_000), event(7, 125_000, 120_000), event(7, 126_000, 0)];
    backup.add(vec![at(120_000), at(130_000)], &records, true).await;
    for (time_ms, expected) in [(118_000, 0), (119_000, 2), (121_000, 2), (126_000, 3)] {
        let plan = backup.plan(time_ms).await;
        assert_eq!(
            plan.read(&backup.storage, &plan.changes[0]).await.unwrap().len(),
            expected,
            "at {time_ms}"
        );
    }
}

#[tokio::test]
async fn an_increment_stores_only_the_changes_and_any_cut_can_be_read_alone() {
    let many = (1..=50).map(|id| collection(id, &format!("c{id}"), &["a"]));
    let mut backup = Backup::new(many.collect()).await;
    let mut large = Vec::new();
    for number in 2..=220 {
        let collections = vec![collection(1, "c1", &[&format!("i{number}")])];
        let change = (number % 2 == 0).then(|| Change { collections, ..at(number * EVERY_MS) });
        let bytes = backup.add(Vec::from_iter(change), &[], true).await;
        large.extend((bytes > 2000).then_some(number));
        if number % 20 < 2 {
            let plan = Plan::of_cuts(&backup.storage, &backup.chain, number..=number, true).await.unwrap();
            assert_eq!(shown(&plan.cut), shown(&backup.last));
        }
    }
    assert_eq!(large, [201]);
    let plan = Plan::at(&backup.storage, Point::Latest, 0, None).await.unwrap();
    assert_eq!((shown(&plan.cut), plan.cut.collections.len()), (shown(&backup.last), 50));

    let base = backup.chain.cut_file(201);
    backup.storage.delete(&base).await.unwrap();
    let plan = Plan::of_cuts(&backup.storage, &backup.chain, 220..=220, true).await.unwrap();
    assert_eq!(Vec::from_iter(plan.damage.into_iter().map(|damage| damage.file)), [base]);
}

#[tokio::test]
async fn without_a_history_or_right_clocks_the_operator_chooses_a_side() {
    for (keeps_history, time_ms) in [(false, 110_000), (true, 900_000), (true, 0)] {
        let old = [(1, "users"), (2, "same"), (3, "gone"), (4, "swapped")];
        let mut backup = Backup::new(old.map(|(id, name)| collection(id, name, &[])).into()).await;
        let users = collection(1, "users", &["email"]);
        let change = Change {
            created: vec![5, 6, 7],
            subscriptions: vec![subscription(9, &users)],
            collections: vec![
                users,
                collection(5, "swapped", &["b"]),
                collection(6, "new", &[]),
                collection(7, "empty", &[]),
            ],
            deleted: [(3, "gone".to_owned()), (4, "swapped".to_owned())].into(),
            ..at(time_ms)
        };
        backup.add(vec![change], &[write(6, 120_000), write(5, 160_000)], keeps_history).await;

        let refusal = backup.definitions(150_000).await;
        for part in [
            "nothing was changed",
            "index email of users was created",
            "subscription s9 of users was created",
            "collection gone was deleted",
            "collection swapped was replaced",
            "collection new was created",
            "--definitions later",
        ] {
            assert!(refusal.contains(part) && !refusal.contains("same"), "{refusal}");
        }
        let earlier = "users() same() gone() swapped() new()";
        let later = "users(email) same() swapped(b) new() empty() s9";
        assert_eq!(backup.settled(150_000, None, Purpose::Restore, Some("same")).await, earlier);
        assert_eq!(backup.settled(150_000, Some(Side::Earlier), Purpose::Restore, None).await, earlier);
        assert_eq!(backup.settled(150_000, Some(Side::Later), Purpose::Restore, None).await, later);

        let refusal = backup.settled(150_000, None, Purpose::InPlace, None).await;
        assert!(refusal.contains("swapped was replaced") && !refusal.contains("email"), "{refusal}");
        assert!(backup.settled(170_000, None, Purpose::InPlace, None).await.contains("swapped(b)"));
    }
}

#[tokio::test]
async fn what_the_changes_show_but_neither_cut_has_is_not_restored() {
    let (jobs, users) = (collection(1, "jobs", &[]), collection(2, "users", &[]));
    let mut backup = Backup::new(vec![jobs, users.clone(), collection(3, "gone", &[])]).await;
    backup.add(vec![Change { subscriptions: vec![subscription(8, &users)], ..at(0) }], &[], false).await;
    let queued = |subscription, collection| {
        let mut record = event(subscription, 220_000, 0);
        record.backlog.as_mut().unwrap().record =
            Some(wire::ChangeRecord { collection, ..Default::default() });
        record
    };
    let deletion = Change { deleted: [(3, "gone".to_owned())].into(), ..at(0) };
    let records = [queued(7, 1), queued(8, 2), event(7, 221_000, 0), write(4, 230_000)];
    backup.add(vec![deletion], &records, false).await;
    for (time_ms, purpose, only, expected) in [
        (210_000, Purpose::Restore, None, ""),
        (250_000, Purpose::Restore, None, "collection subscription"),
        (250_000, Purpose::Restore, Some("jobs"), "subscription"),
        (250_000, Purpose::Restore, Some("users"), ""),
        (250_000, Purpose::Restore, Some("gone"), "collection"),
        (250_000, Purpose::Restore, Some("brief"), "collection"),
        (250_000, Purpose::RestoreUnsubscribed, Some("jobs"), ""),
        (250_000, Purpose::InPlace, None, ""),
    ] {
        for side in [Side::Earlier, Side::Later] {
            let kinds = Mutex::new(Vec::new());
            let observer = |event| {
                if let Event::NotRestored(one) = event {
                    kinds.lock().unwrap().push(one.kind);
                }
            };
            let is_chosen = |name: &str| only.is_none_or(|only| only == name);
            backup.plan(time_ms).await.settle(Some(side), purpose, is_chosen, &observer).unwrap();
            assert_eq!(kinds.into_inner().unwrap().join(" "), expected, "{only:?} at {time_ms}");
        }
        let unsettled = backup.settled(time_ms, None, purpose, only).await;
        assert_eq!(unsettled.contains("neither backup has"), !expected.is_empty(), "{unsettled}");
    }
}
