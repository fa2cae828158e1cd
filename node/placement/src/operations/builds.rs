//! The progress of index builds, derived from the shard leaders' reports.

use std::collections::BTreeMap;

use borough_proto::ShardId;
use borough_proto::health::conditions::{DOCUMENT_NEEDS_REPAIR, DOCUMENTS_NEED_REPAIR};
use borough_proto::rest::http_api::OperationStatus;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, IndexProgress, OperationState};
use borough_query::index::census::Census;

use crate::catalog::indexes::{self, is_open_build};
use crate::observe::Observed;

/// The most documents that an operation lists as needing repair.
const NAMED_MAX: usize = 100;
/// The newest operations whose builds the status names, for the list of operations.
const NEWEST_NAMED_MAX: usize = 200;

fn is_complete(progress: &IndexProgress) -> bool {
    progress.built && progress.violations == 0
}

/// [`Observed`] keeps them sorted.
fn progress_in(replica: &wire::ReplicaReport, index: u32) -> Option<&IndexProgress> {
    replica.indexes.get(replica.indexes.binary_search_by_key(&index, |progress| progress.index).ok()?)
}

/// The newest report of each shard that has one.
fn reports<'o>(map: &wire::ClusterMap, observed: &'o Observed, index: u32) -> Vec<&'o IndexProgress> {
    let newest = |shard: &wire::ShardInfo| {
        let reported = observed
            .replicas(ShardId(shard.id))
            .filter_map(|(_, replica)| Some((replica.applied_index, progress_in(replica, index)?)));
        reported.max_by_key(|(applied, _)| *applied).map(|(_, progress)| progress)
    };
    map.shards.iter().filter_map(newest).collect()
}

/// The change that starts to rebuild a word index, if one is due.
pub fn rebuild(map: &wire::ClusterMap, stamp_ms: u64) -> Option<Change> {
    let index = Some(indexes::next_rebuild(map)?);
    Some(Change::Index(wire::IndexChange { index, stamp_ms, ..Default::default() }))
}

/// The changes that end the builds which are complete or cancelled, and take others to their next rounds.
pub fn changes(catalog: &wire::Catalog, map: &wire::ClusterMap, observed: &Observed) -> Vec<Change> {
    let all_led = map.shards.iter().all(|shard| observed.leader(ShardId(shard.id)).is_some());
    let change = |build: &wire::Operation| next(map, build, &reports(map, observed, build.index), all_led);
    catalog.operations.iter().filter(|operation| is_open_build(operation)).filter_map(change).collect()
}

/// See `node/state/src/index/misfits.rs` for the rounds. Writes wait in an even one, so it lasts only while the build can end.
fn next(
    map: &wire::ClusterMap,
    build: &wire::Operation,
    reports: &[&IndexProgress],
    all_led: bool,
) -> Option<Change> {
    let round = map.find_index(build.index).map_or(0, |index| index.round);
    let may_end = build.state() == OperationState::Running && map.reshard_holding_builds().is_none();
    let confirmed = reports.iter().filter(|shard| is_complete(shard) && shard.round == round).count();
    let is_confirmed = may_end && confirmed == map.shards.len();
    if build.state() == OperationState::Cancelling || (is_confirmed && round.is_multiple_of(2)) {
        let bytes = reports.iter().map(|shard| shard.bytes_done).sum();
        return Some(Change::EndOperation(wire::EndOperation {
            operation: build.id,
            stamp_ms: 0,
            bytes,
            round,
        }));
    }
    let is_over = match round {
        // It began below data format 4.
        0 => true,
        _ if round.is_multiple_of(2) => !(may_end && all_led && reports.iter().copied().all(is_complete)),
        _ => is_confirmed && all_led,
    };
    let next = wire::IndexRound { index: build.index, round: round.saturating_add(1), ready: false };
    is_over.then_some(Change::IndexRound(next))
}

/// The number of documents that keep an index from becoming ready.
pub fn blocking(map: &wire::ClusterMap, observed: &Observed, index: u32) -> u64 {
    reports(map, observed, index).iter().map(|shard| shard.violations).sum()
}

/// The keys of some documents that do not fit an index or a reference.
pub fn misfits<'o>(map: &wire::ClusterMap, observed: &'o Observed, index: u32) -> Vec<&'o String> {
    reports(map, observed, index).into_iter().flat_map(|shard| &shard.bad_values).collect()
}

/// The right types for an index, if the documents contradict its own.
pub fn objection(map: &wire::ClusterMap, observed: &Observed, index: &wire::IndexInfo) -> Option<String> {
    objection_in(map, index, &reports(map, observed, index.id))
}

/// One shard may have nothing but a stray value, so it waits for the samples of all.
fn objection_in(
    map: &wire::ClusterMap,
    index: &wire::IndexInfo,
    reports: &[&IndexProgress],
) -> Option<String> {
    let (mut census, sampled) =
        (Census::new(index), reports.iter().filter(|shard| !shard.stored_types.is_empty()));
    let shards = sampled.map(|shard| census.merge(&shard.stored_types)).count();
    census.objection().filter(|_| shards == map.shards.len())
}

/// The builds among the `shown` operations and the newest ones.
fn to_name<'c>(
    catalog: &'c wire::Catalog,
    shown: &[OperationStatus],
) -> impl Iterator<Item = &'c wire::Operation> {
    let shown = shown.iter().filter_map(|status| catalog.find_operation(status.id.parse().ok()?));
    let all = shown.chain(catalog.operations.iter().rev().take(NEWEST_NAMED_MAX));
    all.filter(|operation| operation.kind() == wire::OperationKind::Index)
}

/// By operation id, the names that builds have recorded. They never change.
pub fn recorded_names(catalog: &wire::Catalog, shown: &[OperationStatus]) -> BTreeMap<String, String> {
    let named = to_name(catalog, shown).filter(|build| !build.index_name.is_empty());
    named.map(|build| (build.id.to_string(), build.index_name.clone())).collect()
}

/// Also names the builds from before format 5, while their indexes exist.
pub fn names(catalog: &wire::Catalog, shown: &[OperationStatus]) -> BTreeMap<String, String> {
    let from_map = |build: &wire::Operation| {
        let map = catalog.map.as_ref()?;
        Some((build.id.to_string(), indexes::name(map, map.find_index(build.index)?)?))
    };
    let unnamed = to_name(catalog, shown).filter(|build| build.index_name.is_empty());
    unnamed.filter_map(from_map).chain(recorded_names(catalog, shown)).collect()
}

/// Fills in the progress of a build, counting shards as moves.
pub(crate) fn describe(
    map: &wire::ClusterMap,
    build: &wire::Operation,
    observed: &Observed,
    status: &mut OperationStatus,
) {
    status.moves_total = map.shards.len() as u64;
    (status.bytes_done, status.bytes_total) = (build.bytes, build.bytes);
    if build.state() == OperationState::Done {
        status.moves_done = status.moves_total;
    } else if let Some(index) = map.find_index(build.index) {
        let reports = reports(map, observed, index.id);
        status.moves_done = reports.iter().filter(|shard| is_complete(shard)).count() as u64;
        status.bytes_done = reports.iter().map(|shard| shard.bytes_done).sum();
        status.bytes_total = reports.iter().map(|shard| shard.bytes_total).sum();
        status.waits = status.waits.take().or_else(|| violations(map, index, &reports));
        status.waits = status.waits.take().or_else(|| obstacle(map, observed, index.id));
    }
}

/// What keeps a build from ending although no document is at fault.
fn obstacle(map: &wire::ClusterMap, observed: &Observed, index: u32) -> Option<String> {
    let of_shard = |info: &wire::ShardInfo| {
        let shard = ShardId(info.id);
        let Some((leader, report)) = observed.leading(shard.into()) else {
            return observed.is_leaderless(shard).then(|| format!("shard {} has no leader", info.id));
        };
        let is_built = progress_in(report, index).is_some_and(|progress| progress.built);
        (!is_built && observed.is_full(leader)).then(|| format!("the disk of node {} is full", leader.get()))
    };
    map.shards.iter().find_map(of_shard).or_else(|| {
        let id = map.reshard_holding_builds()?.operation;
        Some(format!("it ends after operation {id}, a split or merge that began below data format 7"))
    })
}

fn violations(map: &wire::ClusterMap, index: &wire::IndexInfo, reports: &[&IndexProgress]) -> Option<String> {
    let collection = &map.find_collection(index.collection)?.name;
    let fields = index.fields.iter().map(|field| field.path.as_str()).collect::<Vec<_>>().join(", ");
    // `conditions::without_ids` hides what follows these words.
    let mut text = match reports.iter().map(|shard| shard.violations).sum::<u64>() {
        0 => return None,
        1 => format!("1 {DOCUMENT_NEEDS_REPAIR}"),
        count => format!("{count} {DOCUMENTS_NEED_REPAIR}"),
    };
    if let Some(objection) = objection_in(map, index, reports) {
        text = format!("{objection}; delete the index and create it again, or else {text}");
    }
    let mut name = |what: &str, keys: fn(&IndexProgress) -> &Vec<String>| {
        let mut names: Vec<_> = reports
            .iter()
            .flat_map(|shard| keys(shard))
            .take(NAMED_MAX)
            .map(|key| format!("{collection}/{key}"))
            .collect();
        names.sort();
        if !names.is_empty() {
            text = format!("{text}; {what} {fields}: {}", names.join(", "));
        }
    };
    let misfits = match index.reference {
        Some(_) => {
            let to = index.shown_reference(map).to;
            let hidden = if index.has_nested_reference() { ", or whose keys an array hides" } else { "" };
            format!("orphans, whose target in {to} is missing or has a TTL{hidden}, for the field")
        }
        None => "wrong type or size of".to_owned(),
    };
    name("duplicate", |shard| &shard.duplicates);
    name(&misfits, |shard| &shard.bad_values);
    if reports.iter().any(|shard| !shard.duplicates.is_empty()) {
        text += "; one more document has each duplicate value, and it may be the newer one";
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::format;

    use super::*;
    use crate::catalog::apply;

    /// A cluster with two shards that builds an index.
    fn building(format: u32) -> wire::Catalog {
        let mut catalog = wire::Catalog::default();
        let fields = vec![wire::IndexField { path: "name".into(), ..Default::default() }];
        let index =
            Some(wire::IndexInfo { collection: 1, name: "main".into(), fields, ..Default::default() });
        for change in [
            Change::Init(wire::InitCatalog { shards: 2, format, ..Default::default() }),
            Change::Index(wire::IndexChange { index, ..Default::default() }),
        ] {
            record(&mut catalog, Some(change));
        }
        catalog
    }

    /// Returns the index's round, and whether it is ready.
    fn record(catalog: &mut wire::Catalog, change: Option<Change>) -> (u32, bool) {
        if change.is_some() {
            assert_eq!(apply(catalog, wire::CatalogCommand { change }).refused, "");
        }
        let index = catalog.map.as_ref().unwrap().indexes.first();
        index.map_or((0, false), |index| (index.round, index.state() == wire::IndexState::Ready))
    }

    /// `shards` has each one's round and violations.
    fn decide(catalog: &wire::Catalog, shards: [(u32, u64); 2], all_led: bool) -> Option<Change> {
        let [one, other] = shards.map(|(round, violations)| IndexProgress {
            built: true,
            round,
            violations,
            ..Default::default()
        });
        next(catalog.map.as_ref().unwrap(), catalog.operations.last().unwrap(), &[&one, &other], all_led)
    }

    #[test]
    fn an_index_is_ready_once_all_shards_confirm_the_same_even_round() {
        let catalog = &mut building(format::V4);
        for (shards, all_led, expected) in [
            ([(1, 0), (1, 1)], true, (1, false)),
            ([(1, 0), (1, 0)], false, (1, false)),
            ([(1, 0), (1, 0)], true, (2, false)),
            ([(2, 0), (1, 0)], true, (2, false)),
            ([(2, 0), (2, 1)], true, (3, false)),
            ([(3, 0), (3, 0)], true, (4, false)),
            ([(4, 0), (2, 0)], true, (4, false)),
            ([(4, 0), (3, 0)], false, (5, false)),
            ([(5, 0), (5, 0)], true, (6, false)),
            ([(6, 0), (6, 0)], true, (6, true)),
        ] {
            let change = decide(catalog, shards, all_led);
            assert_eq!(record(catalog, change), expected, "{shards:?}");
        }
    }

    #[test]
    fn a_word_index_serves_until_its_rebuild_is_ready() {
        let catalog = &mut building(format::V6);
        catalog.map.as_mut().unwrap().indexes[0].fields[0].set_kind(wire::FieldKind::Words);
        let first_id = catalog.map.as_ref().unwrap().indexes[0].id;
        let finish = |catalog: &mut wire::Catalog| {
            for round in [1, 2] {
                let change = decide(catalog, [(round, 0); 2], true);
                record(catalog, change);
            }
        };
        let due = |catalog: &wire::Catalog| rebuild(catalog.map.as_ref().unwrap(), 0);
        let listed = |catalog: &wire::Catalog| -> Vec<_> {
            let indexes = catalog.map.iter().flat_map(|map| &map.indexes);
            indexes.map(|index| (index.tokenizer(), index.is_hidden())).collect()
        };
        finish(catalog);
        assert_eq!(due(catalog), None);
        catalog.map.as_mut().unwrap().format = format::V7;
        let start = due(catalog);
        for _ in 0..2 {
            record(catalog, start.clone());
            assert_eq!(
                listed(catalog),
                [(wire::Tokenizer::Format6, false), (wire::Tokenizer::Format7, true)]
            );
        }

        let deleted = &mut catalog.clone();
        let index = deleted.map.as_ref().unwrap().indexes.first().cloned();
        record(deleted, Some(Change::Index(wire::IndexChange { index, delete: true, ..Default::default() })));
        record(deleted, start);
        assert_eq!(listed(deleted), []);

        finish(catalog);
        assert_eq!((listed(catalog), due(catalog)), (vec![(wire::Tokenizer::Format7, false)], None));

        let rows = |catalog: &wire::Catalog| -> Vec<_> {
            let indexes = catalog.map.iter().flat_map(|map| &map.indexes);
            indexes.map(|index| (index.first_id(), index.lists_fields)).collect()
        };
        catalog.map.as_mut().unwrap().format = format::V8;
        let start = due(catalog);
        record(catalog, start);
        assert_eq!(rows(catalog), [(first_id, false), (first_id, true)]);
        finish(catalog);
        assert_eq!((rows(catalog), due(catalog)), (vec![(first_id, true)], None));
    }

    #[test]
    fn a_build_is_named_at_any_format_and_records_its_name_from_format_5() {
        for format in [format::V4, format::V5] {
            let catalog = &mut building(format);
            let id = catalog.operations.last().unwrap().id.to_string();
            let named = BTreeMap::from([(id, "users/main".to_owned())]);
            assert_eq!(names(catalog, &[]), named);
            let index = catalog.map.as_ref().unwrap().indexes.first().cloned();
            record(catalog, Some(Change::Index(wire::IndexChange { index, delete: true, stamp_ms: 0 })));
            assert_eq!(names(catalog, &[]), if format == format::V5 { named } else { BTreeMap::new() });
        }
    }

    #[test]
    fn a_check_is_named_as_a_reference_and_lists_its_orphans() {
        let mut map = building(format::V6).map.unwrap();
        let reference = Some(wire::Reference { target: 1, ..Default::default() });
        let info = wire::IndexInfo { reference, ..map.indexes.remove(0) };
        let shard = IndexProgress { violations: 1, bad_values: vec!["ada".into()], ..Default::default() };
        let text = violations(&map, &info, &[&shard]).unwrap();
        assert_eq!(
            text,
            "1 document needs repair; orphans, whose target in users is missing or has a TTL, for the field name: users/ada"
        );
        assert_eq!(borough_proto::health::conditions::without_ids(&text), "1 document needs repair");
        assert_eq!(borough_proto::health::conditions::documents_to_repair(&text), Some(1));
        let operation = OperationStatus { id: "1".into(), kind: "index".into(), ..Default::default() };
        let names = BTreeMap::from([("1".to_owned(), indexes::name(&map, &info).unwrap())]);
        assert_eq!(operation.title(&names), "reference users/main");
    }

    #[test]
    fn the_right_type_comes_before_the_documents_if_most_of_all_shards_have_it() {
        let map = building(format::V8).map.unwrap();
        let shard = |name: &str, documents, violations| {
            let (mut census, body) = (Census::new(&map.indexes[0]), format!(r#"{{"name":{name}}}"#));
            let source =
                borough_query::index::row::Source { id: "a", sort: None, flags: 0, body: body.as_bytes() };
            (0..documents).for_each(|_| census.add(source));
            IndexProgress { violations, stored_types: census.counts(), ..Default::default() }
        };
        for (strings, start) in
            [(2, r#""name" is a number in the documents"#), (3, "3 documents need repair")]
        {
            let reports = [&shard("7", 3, 3), &shard(r#""ada""#, strings, 0)];
            let text = violations(&map, &map.indexes[0], &reports).unwrap();
            assert!(borough_proto::health::conditions::without_ids(&text).starts_with(start), "{text}");
            assert_eq!(borough_proto::health::conditions::documents_to_repair(&text), Some(3));
        }
    }

    #[test]
    fn of_a_new_round_and_the_end_only_the_first_counts() {
        let mut catalog = building(format::V4);
        let hold = decide(&catalog, [(1, 0); 2], true);
        record(&mut catalog, hold);
        let (end, release) = (decide(&catalog, [(2, 0); 2], true), decide(&catalog, [(1, 0); 2], false));
        for (changes, expected) in [([&end, &release], (2, true)), ([&release, &end], (3, false))] {
            let catalog = &mut catalog.clone();
            assert_eq!(changes.map(|change| record(catalog, change.clone())), [expected; 2]);
        }
    }

    #[test]
    fn a_build_from_before_format_4_takes_its_first_round() {
        let mut catalog = building(format::V3);
        catalog.map.as_mut().unwrap().format = format::V7;
        let end = decide(&catalog, [(0, 0); 2], true);
        assert_eq!(record(&mut catalog.clone(), end), (0, true));
        let change = decide(&catalog, [(0, 0), (0, 1)], true);
        assert_eq!(record(&mut catalog, change), (1, false));
    }
}
