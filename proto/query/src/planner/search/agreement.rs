//! Every plan of a query finds what a scan finds, in the same order, whichever indexes exist and however ids are stored.

use borough_proto::data::document::DOCUMENT_ADD_ID;
use borough_proto::rest::http_api::{Folding, IndexDefinition, IndexField};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use serde_json::json;

use super::*;
use crate::index::definition::define_index;
use crate::planner::search::encode_sort_key;

const TEXTS: [&str; 12] = ["a", "A", "aB", "Ab", "b", "e", "é", "É", "E\u{301}", "\u{212a}", "k", "İ"];
const TIMES: [&str; 3] = ["2026-03-01T09:00+02:00", "2026-03-01T07:00Z", "2026-03-01T08:00Z"];
const IDS: [&str; 4] = ["9", "98", "104", "a"];
const OPERATORS: [&str; 6] = ["=", "=", "=", "!=", "<", ">="];

/// With `as_numbers`, the documents store their ids of digits as numbers.
fn documents(as_numbers: bool) -> Vec<wire::Document> {
    let document = |number: usize| {
        let (id, text) = (92 + number, TEXTS[number % TEXTS.len()]);
        let mut body =
            json!({"s": text, "tags": [text, "b"], "n": number % 2, "at": TIMES[number % TIMES.len()]});
        if as_numbers {
            body["id"] = json!(id);
        }
        let flags = if as_numbers { 0 } else { DOCUMENT_ADD_ID };
        wire::Document { id: id.to_string(), flags, body: body.to_string().into(), ..Default::default() }
    };
    (0..2 * TEXTS.len() + 1).map(document).collect()
}

fn definition() -> impl Strategy<Value = IndexDefinition> {
    let (text, number) = (IndexField::string("s"), IndexField::number("n"));
    let fields = select(vec![
        vec![text.clone()],
        vec![text.clone().descending(), number.clone()],
        vec![number.clone(), text],
        vec![IndexField::string("tags").array(), number.clone()],
        vec![IndexField::string("at")],
        vec![number.clone(), IndexField::string("at")],
        vec![IndexField::timestamp("at")],
        vec![number],
    ]);
    let folding = select(vec![None, Some(Folding::Ascii), Some(Folding::Unicode)]);
    let condition = select(vec![None, None, None, Some("n = 1"), Some(r#"s != "a""#), Some(r#"id < "98""#)]);
    (fields, folding, condition).prop_map(|(mut fields, folding, condition)| {
        for field in &mut fields {
            field.ignore_case = folding.is_some() && matches!(field.field.as_str(), "s" | "tags");
        }
        IndexDefinition { folding, condition: condition.map(str::to_owned), ..IndexDefinition::new(fields) }
    })
}

fn filter() -> impl Strategy<Value = String> {
    let compared = |path: &'static str, values: &[&'static str]| {
        (select(OPERATORS.to_vec()), select(values.to_vec()))
            .prop_map(move |(operator, value)| format!(r#"{path} {operator} "{value}""#))
    };
    let text = || select(TEXTS.to_vec());
    let term = prop_oneof![
        compared("s", &TEXTS),
        compared("at", &TIMES),
        compared("id", &IDS),
        Just("n = 1".to_owned()),
        text().prop_map(|text| format!(r#"tags:"{text}""#)),
        (text(), text()).prop_map(|(one, other)| format!(r#"s IN ("{one}", "{other}")"#)),
        (select(vec!["LIKE", "ILIKE"]), text()).prop_map(|(like, text)| format!(r#"s {like} "{text}%""#)),
    ];
    let terms = prop::collection::vec(term, 1..4);
    (terms, select(vec![" AND ", " AND ", " OR "])).prop_map(|(terms, joint)| terms.join(joint))
}

fn map_of(definitions: Vec<IndexDefinition>) -> ClusterMap {
    let ready = |(id, definition): (u32, IndexDefinition)| wire::IndexInfo {
        id,
        state: IndexState::Ready.into(),
        ..define_index(definition, format::CURRENT)
    };
    let indexes = (1..).zip(definitions).map(ready).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, format: format::CURRENT, ..Default::default() }).unwrap()
}

/// The matches as nodes find them, in the order of the index if that provides it.
fn run<'a>(selection: &Selection, documents: &'a [wire::Document]) -> Vec<&'a wire::Document> {
    let mut found = Vec::new();
    for source in selection.sources() {
        let refinement = Refinement::new(&source.select).unwrap();
        let rank = |document: &wire::Document| match (&source.index, &source.ids) {
            (Some(_), _) => source.rank_of(document),
            (None, ids) => ids.as_ref().is_none_or(|ids| ids.contains(&document.id)).then(Bytes::new),
        };
        let matches = documents.iter().filter(|document| refinement.matches(document));
        found.extend(matches.filter_map(|document| Some((rank(document)?, document))));
    }
    found
        .sort_by(|(one, _), (other, _)| if selection.scan.reverse { other.cmp(one) } else { one.cmp(other) });
    found.into_iter().map(|(_, document)| document).collect()
}

fn ids(documents: &[&wire::Document]) -> Vec<String> {
    let mut ids: Vec<_> = documents.iter().map(|document| document.id.clone()).collect();
    ids.sort_unstable();
    ids
}

#[test]
fn every_plan_has_the_matches_of_a_scan() {
    let (as_text, as_numbers, collection) =
        (documents(false), documents(true), wire::CollectionInfo::default());
    let orders = select(vec!["", "s", "n", "at desc", "s desc, n"]);
    let cases = (prop::collection::vec(definition(), 1..6), filter(), orders);
    let config = Config { cases: 1500, failure_persistence: None, ..Config::default() };
    let mut runner = TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let served = std::cell::Cell::new(0);
    let result = runner.run(&cases, |(definitions, filter, order_by)| {
        let map = map_of(definitions);
        let plan = |order_by: &str, scan: bool| {
            let request = json!({"filter": filter, "orderBy": order_by, "scan": scan});
            Search::new(serde_json::from_value(request).unwrap())?.plan(&map, &collection, None)
        };
        let expected = ids(&run(&plan("", true).unwrap(), &as_text));
        let scan = plan(order_by, true).unwrap();
        let in_url =
            UrlQuery { filter: &filter, order_by, ..Default::default() }.plan(&map, &collection, None);
        let place = |document: &&wire::Document| {
            let mut rank = Vec::new();
            for key in scan.sort.iter().flat_map(|sort| &sort.keys) {
                encode_sort_key(key, (*document).into(), path::find(&document.body, &key.path), &mut rank);
            }
            rank
        };
        for selection in [Ok(scan.clone()), plan(order_by, false), in_url].into_iter().flatten() {
            served.set(served.get() + usize::from(selection.index.is_some()));
            for documents in [&as_text, &as_numbers] {
                let found = run(&selection, documents);
                prop_assert_eq!(&ids(&found), &expected, "{:?}", selection.explain());
                prop_assert!(selection.sort.is_some() || found.iter().map(place).is_sorted());
            }
        }
        Ok(())
    });
    result.unwrap();
    assert!(served.get() > 400, "indexes served only {} queries", served.get());
}

#[test]
fn the_oldest_index_of_a_field_decides_on_its_case() {
    let index = |folding: Option<Folding>| {
        let field = IndexField::string("s");
        IndexDefinition {
            folding,
            ..IndexDefinition::new([if folding.is_some() { field.ignore_case() } else { field }])
        }
    };
    let (ascii, unicode, documents) = (Some(Folding::Ascii), Some(Folding::Unicode), documents(false));
    for (foldings, spellings) in
        [([None, unicode], 2), ([ascii, unicode], 3), ([unicode, ascii], 5), ([unicode, None], 5)]
    {
        let map = map_of(foldings.map(index).to_vec());
        for scan in [false, true] {
            let request =
                serde_json::from_value(json!({"filter": r#"s IN ("é", "Ab")"#, "scan": scan})).unwrap();
            let selection =
                Search::new(request).unwrap().plan(&map, &wire::CollectionInfo::default(), None).unwrap();
            assert_eq!(run(&selection, &documents).len(), 2 * spellings, "{foldings:?}");
        }
    }
}
