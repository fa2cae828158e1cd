use std::time::Duration;

use borough_proto::cluster::format::{V7, V8};
use borough_proto::limits::{CLUSTER_CONDITIONS_BYTES_MAX, COLLECTIONS_MAX};
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, IndexState};

use crate::observe::Observed;
use crate::operations::builds;

fn record(catalog: &mut wire::Catalog, change: Change) -> wire::CatalogReply {
    crate::catalog::apply(catalog, wire::CatalogCommand { change: Some(change) })
}

fn batch(changes: &[Change]) -> Change {
    Change::Batch(wire::CatalogBatch::all_of(changes.to_vec()).remove(0))
}

/// It has the collection `users` (1).
fn cluster(format: u32) -> wire::Catalog {
    let mut catalog = wire::Catalog::default();
    record(&mut catalog, Change::Init(wire::InitCatalog { shards: 1, format, ..Default::default() }));
    catalog
}

fn put(name: &str) -> Change {
    let collection = Some(wire::CollectionInfo { name: name.to_owned(), ..Default::default() });
    Change::PutCollection(wire::PutCollectionRequest { collection, kept: None })
}

fn index(collection: u32, name: &str, edit: impl Fn(&mut wire::IndexChange, &mut wire::IndexInfo)) -> Change {
    let fields = vec![wire::IndexField { path: name.to_owned(), ..Default::default() }];
    let mut info = wire::IndexInfo { collection, name: name.to_owned(), fields, ..Default::default() };
    let mut change = wire::IndexChange::default();
    edit(&mut change, &mut info);
    Change::Index(wire::IndexChange { index: Some(info), ..change })
}

fn plain(collection: u32, name: &str) -> Change {
    index(collection, name, |_, _| {})
}

#[test]
fn a_batch_has_the_effect_of_its_commands_up_to_the_first_refusal() {
    let accepted = [
        put("posts"),
        plain(2, "a"),
        index(1, "b", |_, info| info.unique = true),
        plain(2, "a"),
        Change::SetChanges(wire::SetChanges { collection: 2, images: Some(wire::Images::After.into()) }),
        plain(2, "c"),
        Change::IndexRound(wire::IndexRound { index: 3, round: 2, ready: false }),
        plain(1, "d"),
    ];
    let mut singly = cluster(V8);
    for change in &accepted {
        assert_eq!(record(&mut singly, change.clone()).refused, "");
    }
    for (refused, text) in [
        (index(2, "a", |_, info| info.unique = true), "index a exists with another definition"),
        (plain(9, "a"), "does not exist"),
        (put("No"), "not a valid collection name"),
        (Change::Confirmed(1), "cannot have this command"),
        (batch(&accepted), "cannot have this command"),
    ] {
        let mut catalog = cluster(V8);
        let reply = record(&mut catalog, batch(&[&accepted[..], &[refused, put("later")]].concat()));
        assert!(reply.refused.contains(text), "{reply:?}");
        assert_eq!((reply.accepted as usize, &catalog), (accepted.len(), &singly));
    }

    record(&mut singly, batch(&[index(1, "b", |change, _| change.delete = true)]));
    assert_eq!(singly.map.unwrap().unconfirmed.len(), 1, "shards must confirm that the claims are gone");
    let mut older = cluster(V7);
    assert!(record(&mut older, batch(&accepted)).refused.contains("cluster upgrade"));
    assert_eq!(older, cluster(V7));
}

#[test]
fn the_conditions_of_other_collections_count_in_a_batch() {
    let mut catalog = cluster(V8);
    record(&mut catalog, batch(&[put("posts"), plain(1, "a")]));
    catalog.map.as_mut().unwrap().indexes[0].condition = " ".repeat(CLUSTER_CONDITIONS_BYTES_MAX - 7);
    let partial = |name| index(2, name, |_, info| info.condition = "x = 1".to_owned());
    let reply = record(&mut catalog, batch(&[partial("a"), plain(2, "b"), partial("c")]));
    assert!(reply.accepted == 2 && reply.refused.contains("at most"), "{reply:?}");
}

#[test]
fn the_most_collections_are_defined_and_built_in_few_changes() {
    let (mut catalog, mut count) = (cluster(V8), 0);
    let mut record_all = |catalog: &mut wire::Catalog, changes: Vec<Change>| {
        for batch in wire::CatalogBatch::all_of(changes) {
            assert_eq!(record(catalog, Change::Batch(batch)).refused, "");
            count += 1;
        }
    };
    record_all(&mut catalog, (1..COLLECTIONS_MAX).map(|number| put(&format!("c{number}"))).collect());
    record_all(&mut catalog, (1..=COLLECTIONS_MAX as u32).map(|id| plain(id, "a")).collect());
    let mut observed = Observed::new(Duration::from_secs(600), Duration::from_secs(900));
    for _round in 1..=2 {
        let map = catalog.map.clone().unwrap();
        let built = |info: &wire::IndexInfo| wire::IndexProgress {
            index: info.id,
            built: true,
            round: info.round,
            ..Default::default()
        };
        let indexes = map.indexes.iter().rev().map(built).collect();
        let replicas = vec![wire::ReplicaReport { replica: 1, leader: true, indexes, ..Default::default() }];
        observed.report(wire::NodeReport { node: 1, replicas, ..Default::default() });
        let shown = crate::status::document(&catalog, &observed).operations;
        assert_eq!((shown.len(), builds::names(&catalog, &shown).len()), (100, 300), "the status is bounded");
        let due = builds::changes(&catalog, &map, &observed);
        record_all(&mut catalog, due);
    }
    let indexes = catalog.map.unwrap().indexes;
    let ready = indexes.iter().filter(|index| index.state() == IndexState::Ready).count();
    assert_eq!((ready, count), (COLLECTIONS_MAX, 8));
}
