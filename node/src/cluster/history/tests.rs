use borough_node_storage::store::snapshot::VersionedSpace;
use borough_node_storage::store::{Batch, Engine as _, MemoryEngine, SpaceId};
use borough_placement::catalog;
use borough_proto::ReplicaId;
use borough_proto::cluster::format::CURRENT;
use borough_proto::wire::backup_change::Action;
use borough_proto::wire::catalog_command::Change;

use super::*;

struct Meta {
    catalog: wire::Catalog,
    history: History,
    space: VersionedSpace,
}

impl Meta {
    fn new(format: u32) -> Self {
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let (catalog, history) = Default::default();
        let mut meta = Self { catalog, history, space: VersionedSpace::new(space) };
        let node = Some(wire::JoinRequest { version: format!("9.9.9+f{CURRENT}.run"), ..Default::default() });
        meta.apply(Change::Init(wire::InitCatalog { node, format, ..Default::default() }));
        meta
    }

    /// Returns the new epoch. The entry is stamped with ten times the old one.
    fn apply(&mut self, change: Change) -> u64 {
        let stamp_ms = 10 * self.catalog.map.as_ref().map_or(0, |map| map.epoch);
        let command = wire::CatalogCommand { change: Some(change) };
        let entry = [command.encode_to_vec(), wire::CatalogStamp { stamp_ms }.encode_to_vec()].concat();
        let reply = catalog::apply(&mut self.catalog, wire::CatalogCommand::decode(&entry[..]).unwrap());
        assert_eq!(reply.refused, "");
        self.history.follow(&self.catalog, &entry.into());
        self.save();
        reply.epoch
    }

    /// A replica may restart after any entry.
    fn save(&mut self) {
        self.space.apply(Batch { changes: self.history.take_unsaved().into_iter().collect() }).unwrap();
        let loaded = History::load(&self.space, &self.catalog).unwrap();
        assert_eq!((&loaded.changes, loaded.bytes), (&self.history.changes, self.history.bytes));
        self.history = loaded;
    }

    fn backup(&mut self, name: &str, keep_ms: u64, action: Action) -> u64 {
        let (name, action) = (name.to_owned(), Some(action));
        self.apply(Change::Backup(wire::BackupChange { name, keep_ms, action, ..Default::default() }))
    }

    fn start(&mut self, chain: &str) -> u64 {
        self.backup(chain, 1, Action::StartChain(true))
    }

    fn store(&mut self, chain: &str, epoch: u64) {
        let last = wire::LastBackup { chain: chain.to_owned(), cut: 1, time_ms: 1, epoch };
        self.backup(chain, 1, Action::RenewChain(last));
    }

    fn end(&mut self, chain: &str) {
        self.backup(chain, 0, Action::RenewChain(wire::LastBackup::default()));
    }

    fn create(&mut self, name: &str) -> u64 {
        let collection = Some(wire::CollectionInfo { name: name.to_owned(), ..Default::default() });
        self.apply(Change::PutCollection(wire::PutCollectionRequest { collection, kept: None }))
    }

    fn count(&self, after: u64) -> Option<usize> {
        self.history.between(after, u64::MAX).map(|changes| changes.len())
    }
}

#[test]
fn a_change_has_its_time_and_only_the_definitions_that_it_touched() {
    let mut meta = Meta::new(CURRENT);
    meta.create("before");
    let start = meta.start("a");
    meta.create("brief");
    let info = wire::SubscriptionInfo { collection: 3, ..Default::default() };
    let action = Some(wire::subscription_change::Action::Put(info));
    meta.apply(Change::Subscription(wire::SubscriptionChange { name: "jobs".to_owned(), action }));
    let delete = wire::DeleteCollectionRequest { name: "brief".to_owned() };
    let deleted_at = meta.apply(Change::DeleteCollection(delete));
    let collections = vec![wire::CollectionInfo { name: "copy".to_owned(), ..Default::default() }];
    meta.backup("r", 0, Action::BeginRestore(wire::BeginRestore { collections, ..Default::default() }));

    let changes = meta.history.between(start, u64::MAX).unwrap();
    let [created, subscribed, deleted, restored] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!((created.stamp_ms, &created.created, &created.changed), (10 * start, &vec![3], &vec![3]));
    assert_eq!(created.definitions.as_ref().unwrap().collections.len(), 1);
    let definitions = subscribed.definitions.as_ref().unwrap();
    assert!(subscribed.created.is_empty() && definitions.changes.as_ref().unwrap().collections.len() == 1);
    assert_eq!(deleted.deleted_subscriptions, [definitions.subscriptions[0].id]);
    assert_eq!((deleted.deleted[&3].as_str(), &deleted.definitions), ("brief", &None));
    assert!(restored.restored == ["copy"] && restored.created.is_empty());
    assert_eq!(meta.history.between(start, deleted_at).unwrap().len(), 3);
    assert_eq!(meta.count(start - 1), None);
}

#[test]
fn changes_stay_until_every_chain_has_stored_them() {
    let mut meta = Meta::new(CURRENT);
    let start = meta.start("old");
    let first = meta.create("one");
    meta.start("new");
    meta.end("old");
    meta.start("other");
    let second = meta.create("two");
    meta.store("new", second);
    assert_eq!((meta.count(start), meta.history.held("new").unwrap().share), (Some(2), 0.0));
    meta.store("other", first);
    assert_eq!((meta.count(start), meta.count(first)), (None, Some(1)));
    // As a worker of release 0.7 does.
    meta.store("other", 0);
    assert_eq!((meta.count(first), meta.count(second)), (None, Some(0)));
    meta.create("three");
    meta.end("new");
    meta.end("other");
    assert_eq!(meta.space.scan((Bound::Unbounded, Bound::Unbounded), false).count(), 0);
}

#[test]
fn older_formats_store_nothing() {
    let mut meta = Meta::new(Feature::DefinitionHistory.format_before());
    let start = meta.start("a");
    meta.create("one");
    assert_eq!((meta.count(start), meta.space.get(HOLDS_KEY).unwrap()), (None, None));
}

#[test]
fn a_full_history_drops_its_oldest_changes_and_says_so() {
    let mut meta = Meta::new(CURRENT);
    let start = meta.start("a");
    for (letter, is_lost) in [("a", false), ("b", false), ("c", true)] {
        let map = meta.catalog.map.as_mut().unwrap();
        (map.collections[0].name, map.epoch) = (letter.repeat(BYTES_MAX * 2 / 5), map.epoch + 1);
        meta.history.follow(&meta.catalog, &Bytes::new());
        meta.save();
        let held = meta.history.held("a").unwrap();
        assert_eq!((held.is_lost, meta.count(start).is_none()), (is_lost, is_lost));
        assert!((0.4..=1.0).contains(&held.share), "{held:?}");
    }
    assert_eq!(meta.count(start + 1), Some(2));
    meta.store("a", start + 3);
    assert_eq!(meta.history.held("a"), Some(Held { share: 0.0, is_lost: false }));
}
