//! Sums against integers, and results however the documents are divided among nodes.

use borough_proto::data::decimal::Decimal;
use borough_proto::data::document::DOCUMENT_ADD_ID;
use borough_proto::rest::http_api::{IndexDefinition, IndexField};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::index::row::Source;

fn sum_of<T: AsRef<str>>(numbers: &[T]) -> Option<wire::PartialValue> {
    let mut total = wire::PartialValue::default();
    numbers.iter().try_for_each(|number| sum::add(&mut total, number.as_ref()))?;
    Some(total)
}

#[test]
fn sums_are_exact_and_means_are_rounded_once() {
    let results = |numbers: &[&str]| {
        let total = sum_of(numbers).unwrap();
        [sum::total(&total).unwrap(), sum::mean(&total).unwrap()]
    };
    assert_eq!(results(&["0.1", "0.2"]), ["0.3", "0.15"]);
    assert_eq!(results(&["9007199254740993", "1E+0"]), ["9007199254740994", "4503599627370497"]);
    assert_eq!(results(&["-1.50", "15e-1", "-0", "0e99999999999"]), ["0", "0"]);
    assert_eq!(results(&["1e300", "-2", "-1e300"]), ["-2".to_owned(), format!("-0.{}7", "6".repeat(39))]);
    let nines = format!("0.{}", "9".repeat(41));
    assert_eq!(results(&[nines.as_str()]), [nines.as_str(), "1"]);
    assert!(sum_of(&["1.7976931348623157e308", "4.9406564584124654e-324"]).is_some());
    for number in ["1e400", "1e-401", "1e99999999999"] {
        assert!(sum_of(&[number]).is_none(), "{number}");
    }
    assert_eq!(sum::mean(&wire::PartialValue::default()), None);
}

proptest! {
    #[test]
    fn sums_match_scaled_integers(terms in prop::collection::vec(any::<i64>(), 1..20), scale in -30..30) {
        let numbers: Vec<_> = terms.iter().map(|term| format!("{term}e{scale}")).collect();
        let (first, rest) = numbers.split_at(1);
        let mut total = sum_of(first).unwrap();
        sum::merge(&mut total, &sum_of(rest).unwrap());
        let expected: i128 = terms.iter().copied().map(i128::from).sum();
        prop_assert_eq!(sum::total(&total), Decimal::parse(&format!("{expected}e{scale}")).map(|sum| sum.to_string()));
    }
}

fn plan(request: Value) -> Result<AggregatePlan, Problem> {
    let definition = IndexDefinition::new([IndexField::timestamp("at")]);
    let index = wire::IndexInfo { id: 1, state: wire::IndexState::Ready.into(), ..definition.into() };
    let map = ClusterMap::try_from(wire::ClusterMap { indexes: vec![index], ..Default::default() }).unwrap();
    Aggregate::new(serde_json::from_value(request).unwrap())?.plan(
        &map,
        &wire::CollectionInfo::default(),
        None,
    )
}

/// What a node replies for these documents, whose id is `d`.
fn reply(plan: &AggregatePlan, documents: &[&str]) -> wire::AggregateGroups {
    let mut groups = Groups::new(plan.request.clone());
    let paths = groups.paths();
    for document in documents {
        let body = document.as_bytes();
        let found: Vec<_> = paths.iter().map(|field| path::find(body, field)).collect();
        groups.add(Source { id: "d", sort: None, flags: DOCUMENT_ADD_ID, body }, &found);
    }
    groups.take()
}

/// The items as JSON, which must be the same for every division among two nodes.
fn items(request: Value, documents: &[&str]) -> Vec<String> {
    let plan = plan(request).unwrap();
    let mut results = (0..=documents.len()).map(|at| {
        let mut groups = Groups::new(plan.request.clone());
        for part in [&documents[at..], &documents[..at]] {
            reply(&plan, part).groups.into_iter().for_each(|group| groups.merge(group));
        }
        let items =
            groups.take().groups.into_iter().map(|group| serde_json::to_string(&plan.item(group)).unwrap());
        items.collect::<Vec<_>>()
    });
    let first = results.next().unwrap();
    results.for_each(|other| assert_eq!(other, first));
    first
}

#[test]
fn groups_ascend_and_equal_values_share_one() {
    let values = [
        r#"{"b":1,"a":[2]}"#,
        r#"{"a":[2.0], "b":1}"#,
        "[2]",
        "[1]",
        r#""a""#,
        "10",
        "1.0",
        "1",
        "true",
        "null",
    ];
    let documents: Vec<_> = values.iter().map(|value| format!(r#"{{"k":{value}}}"#)).collect();
    let documents: Vec<_> = documents.iter().map(String::as_str).chain(["{}"]).collect();
    let expected = [
        ("null", 2),
        ("true", 1),
        ("1", 2),
        ("10", 1),
        (r#""a""#, 1),
        ("[1]", 1),
        ("[2]", 1),
        (values[1], 2),
    ];
    assert_eq!(
        items(json!({"groupBy": ["k"], "select": {"n": {"count": true}}}), &documents),
        expected.map(|(value, count)| format!(r#"{{"group":{{"k":{value}}},"values":{{"n":{count}}}}}"#))
    );
}

#[test]
fn a_document_counts_once_for_each_distinct_element() {
    let documents = [
        r#"{"n":1,"tags":["b","a","b",null]}"#,
        r#"{"n":2,"tags":["a",1.0,1]}"#,
        r#"{"n":4,"tags":[]}"#,
        r#"{"n":8,"tags":"a"}"#,
        r#"{"n":16}"#,
    ];
    let expected = [("null", 3, 28), ("1", 1, 2), (r#""a""#, 2, 3), (r#""b""#, 1, 1)];
    assert_eq!(
        items(
            json!({"groupBy": [".tags[]"], "select": {"n": {"count": true}, "s": {"sum": "n"}}}),
            &documents
        ),
        expected
            .map(|(tag, n, s)| format!(r#"{{"group":{{".tags[]":{tag}}},"values":{{"n":{n},"s":{s}}}}}"#))
    );
    assert_eq!(
        items(json!({"groupBy": ["k", ".i[].sku"]}), &[r#"{"k":1,"i":[{"sku":"y"},{},{"sku":"x"}]}"#]),
        ["x", "y"].map(|sku| format!(r#"{{"group":{{".i[].sku":"{sku}","k":1}},"values":{{}}}}"#))
    );
}

#[test]
fn the_groups_of_one_document_are_bounded() {
    let plan = plan(json!({"groupBy": [".tags[]"], "select": {"m": {"max": "text"}}})).unwrap();
    assert!(Groups::checked(&plan.request).unwrap().has_elements());
    let is_refused = |tags: Vec<usize>, text_bytes: usize| {
        let document = json!({"tags": tags, "text": "x".repeat(text_bytes)}).to_string();
        reply(&plan, &[document.as_str()]).refusal.is_some()
    };
    assert!(!is_refused((0..1000).collect(), 1));
    assert!(!is_refused(vec![7; 10_000], 10_000));
    assert!(is_refused((0..1000).collect(), 10_000));
    assert!(is_refused((0..10_000).collect(), 1));
}

#[test]
fn a_large_value_has_its_group() {
    let large = "x".repeat(900_000);
    let documents =
        [json!({"k": "a", "tags": ["a", large]}), json!({"k": large, "tags": ["a"]}), json!({"k": [large]})]
            .map(|document| document.to_string());
    let documents = documents.each_ref().map(String::as_str);
    for (group_by, counts) in [
        (json!(["k"]), vec![1, 1, 1]),
        (json!([".tags[]"]), vec![1, 2, 1]),
        (json!(["k", ".tags[]"]), vec![1, 1, 1, 1]),
    ] {
        let found = reply(&plan(json!({"groupBy": group_by})).unwrap(), &documents);
        assert_eq!(found.refusal, None, "{group_by}");
        assert_eq!(found.groups.iter().map(|group| group.count).collect::<Vec<_>>(), counts, "{group_by}");
    }
    assert!(reply(&plan(json!({"groupBy": ["k", ".k[0]"]})).unwrap(), &documents).refusal.is_some());
}

#[test]
fn sums_and_means_refuse_a_number_written_as_text() {
    let numbers = ["1250.50", "-3", "+.5", "007", "1E3", " 12 ", "1.250,50 €", "-$1,000", "5%"];
    let others = ["", "n/a", "-", "NaN", "inf", "2026-03-01", "12 apples", "v1"];
    for function in ["sum", "avg"] {
        let plan = plan(json!({"select": {"s": {function: "n"}}})).unwrap();
        for text in numbers.into_iter().chain(others) {
            let found = reply(&plan, &[r#"{"n":1}"#, json!({"n": text}).to_string().as_str()]);
            let is_explained = found
                .refusal
                .map(|detail| detail.starts_with(r#"document "d""#) && detail.contains(" n IS NUMBER"));
            assert_eq!(is_explained, numbers.contains(&text).then_some(true), "{text}");
            assert_eq!(found.is_mistyped, numbers.contains(&text), "{text}");
        }
    }
}

#[test]
fn a_refusal_names_the_item_of_a_partition() {
    let mut groups = Groups::new(plan(json!({"groupBy": [".tags[]"]})).unwrap().request);
    let document = json!({"tags": Vec::from_iter(0..20_000)}).to_string();
    let body = document.as_bytes();
    let source = Source { id: "acme", sort: Some("7"), flags: DOCUMENT_ADD_ID, body };
    groups.add(source, &[path::find(body, ".tags[]")]);
    let refusal = groups.take().refusal.unwrap();
    assert!(refusal.starts_with(r#"document "acme"/"7" has"#), "{refusal}");
}

#[test]
fn values_skip_what_they_cannot_use_and_times_compare_as_instants() {
    let documents = [
        r#"{"n":1, "at":"2026-03-01T09:00:00+02:00"}"#,
        r#"{"n":2.5, "at":"2026-03-01T08:00:00Z"}"#,
        r#"{"n":"x", "at":null}"#,
        "{}",
    ];
    let select = json!({
        "a": {"sum": "n"}, "b": {"avg": ".n"}, "c": {"min": "n"}, "d": {"max": "n"}, "e": {"min": "at"},
        "f": {"sum": "at"}, "g": {"max": "absent"}, "h": {"max": "id"},
    });
    let values =
        r#""a":3.5,"b":1.75,"c":1,"d":"x","e":"2026-03-01T09:00:00+02:00","f":null,"g":null,"h":"d""#;
    assert_eq!(
        items(json!({"select": select}), &documents),
        [format!(r#"{{"group":{{}},"values":{{{values}}},"skipped":{{"a":1,"b":1,"f":2}}}}"#)]
    );
}

#[test]
fn each_group_counts_the_values_that_its_sums_skip() {
    let documents = [
        r#"{"k":1,"n":"n/a"}"#,
        r#"{"k":2,"n":null}"#,
        r#"{"k":1,"n":true}"#,
        r#"{"k":1,"n":-4}"#,
        r#"{"k":2}"#,
        r#"{"k":1,"n":[1]}"#,
        r#"{"k":2,"n":5}"#,
        r#"{"k":1,"n":{}}"#,
    ];
    assert_eq!(
        items(json!({"groupBy": ["k"], "select": {"s": {"sum": "n"}}}), &documents),
        [r#"{"group":{"k":1},"values":{"s":-4},"skipped":{"s":4}}"#, r#"{"group":{"k":2},"values":{"s":5}}"#]
    );
}

#[test]
fn what_is_malformed_or_too_large_is_refused() {
    for (request, field) in [
        (json!({}), "select"),
        (json!({"select": {"n": {}}}), "select.n"),
        (json!({"select": {"n": {"count": false}}}), "select.n"),
        (json!({"select": {"n": {"count": true, "sum": "a"}}}), "select.n"),
        (json!({"select": {"n": {"sum": ".a[].b"}}}), "select.n"),
        (json!({"groupBy": vec!["a"; GROUP_FIELDS_MAX + 1]}), "groupBy"),
        (json!({"groupBy": [".a[]", ".b[]"]}), "groupBy"),
        (json!({"groupBy": ["a"], "filter": "a ="}), "filter"),
    ] {
        assert_eq!(plan(request).unwrap_err().field.as_deref(), Some(field));
    }
    let plan = plan(json!({"select": {"a": {"sum": "a"}, "b": {"max": "b"}}})).unwrap();
    let long = json!({"b": "x".repeat(borough_proto::limits::AGGREGATE_VALUE_BYTES_MAX)}).to_string();
    for document in [r#"{"a":1e400}"#, long.as_str()] {
        assert!(reply(&plan, &[document]).refusal.unwrap().contains(r#"document "d""#));
    }
}
