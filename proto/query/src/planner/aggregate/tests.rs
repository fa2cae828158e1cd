//! Sums against integers, and results however the documents are divided among nodes.

use borough_proto::data::decimal::Decimal;
use borough_proto::data::document::DOCUMENT_ADD_ID;
use borough_proto::rest::http_api::{IndexDefinition, IndexField};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::index::row::Source;

fn sum_of<T: AsRef<str>>(numbers: &[T]) -> Option<sum::Sum> {
    let mut total = sum::Sum::default();
    numbers.iter().try_for_each(|number| total.add(number.as_ref()))?;
    Some(total)
}

#[test]
fn sums_are_exact_and_means_are_rounded_once() {
    let results = |numbers: &[&str]| {
        let total = sum_of(numbers).unwrap();
        [total.total(), total.mean()].map(|result| result.unwrap().to_string())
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
    assert_eq!(sum::Sum::default().mean(), None);
}

proptest! {
    #[test]
    fn sums_match_scaled_integers(terms in prop::collection::vec(any::<i64>(), 1..20), scale in -30..30) {
        let numbers: Vec<_> = terms.iter().map(|term| format!("{term}e{scale}")).collect();
        let (first, rest) = numbers.split_at(1);
        let mut total = sum_of(first).unwrap();
        total.merge(&sum::Sum::from(&wire::PartialValue::from(&sum_of(rest).unwrap())));
        let expected: i128 = terms.iter().copied().map(i128::from).sum();
        prop_assert_eq!(total.total(), Decimal::parse(&format!("{expected}e{scale}")));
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
    groups.into_reply()
}

/// The items as JSON, which must be the same for every division among two nodes.
fn items(request: Value, documents: &[&str]) -> Vec<String> {
    let plan = plan(request).unwrap();
    let mut results = (0..=documents.len()).map(|at| {
        let mut groups = Groups::new(plan.request.clone());
        for part in [&documents[at..], &documents[..at]] {
            reply(&plan, part).groups.iter().for_each(|group| groups.merge(group));
        }
        let mut ranking = Ranking::new(&plan, &groups);
        (0..groups.count()).for_each(|group| ranking.offer(group));
        let items = ranking
            .finish()
            .into_iter()
            .map(|group| serde_json::to_string(&plan.item(&groups, group)).unwrap());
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

/// Each item's fields and then its values, both in the order of their names, as in `"a" 2 null`.
fn rows(request: Value, documents: &[&str]) -> Vec<String> {
    let row = |json: String| {
        let item: AggregateItem = serde_json::from_str(&json).unwrap();
        Vec::from_iter(item.group.values().chain(item.values.values()).map(|json| json.get())).join(" ")
    };
    items(request, documents).into_iter().map(row).collect()
}

#[test]
fn a_value_in_an_array_belongs_to_the_group_of_its_own_element() {
    let documents = [
        r#"{"fee":1,"lines":[{"sku":"a","qty":1},{"sku":"b","qty":2,"parts":[1,2]},{"qty":4,"sku":"a"}]}"#,
        r#"{"fee":2,"lines":[{"sku":"b","qty":8,"parts":[2,2]},{"qty":16},{"sku":"c"},null],"tags":["x","y"]}"#,
        r#"{"fee":4,"lines":{"sku":"a","qty":32}}"#,
    ];
    let grouped = |by: &[&str], select: Value| rows(json!({"groupBy": by, "select": select}), &documents);
    let (sku, qty) = (".lines[].sku", ".lines[].qty");
    assert_eq!(
        grouped(&[], json!({"a": {"sum": qty}, "b": {"avg": qty}, "c": {"max": sku}, "d": {"count": true}})),
        [r#"31 6.2 "c" 3"#]
    );
    assert_eq!(
        grouped(
            &[sku],
            json!({"a": {"sum": qty}, "b": {"min": qty}, "c": {"sum": "fee"}, "d": {"count": true}})
        ),
        ["null 16 16 6 2", r#""a" 5 1 1 1"#, r#""b" 10 2 3 2"#, r#""c" null null 2 1"#]
    );
    // The arrays are nested in either way, or have nothing to do with each other.
    let parts = ".lines[].parts[]";
    assert_eq!(
        grouped(&[sku], json!({"a": {"sum": parts}})),
        ["null null", r#""a" null"#, r#""b" 7"#, r#""c" null"#]
    );
    assert_eq!(grouped(&[parts], json!({"a": {"sum": qty}})), ["null 21", "1 2", "2 10"]);
    assert_eq!(grouped(&[parts], json!({"a": {"sum": parts}})), ["null null", "1 1", "2 6"]);
    assert_eq!(grouped(&[".tags[]"], json!({"a": {"sum": qty}})), ["null 7", r#""x" 24"#, r#""y" 24"#]);
}

#[test]
fn a_long_order_is_added_up_by_its_lines() {
    let lines = Vec::from_iter((0..20_000).map(|line| json!({"sku": line % 1000, "qty": 1})));
    let select = json!({"all": {"sum": ".lines[].qty"}, "most": {"max": ".lines[].qty"}});
    let request = json!({"groupBy": [".lines[].sku"], "select": select, "limit": 2});
    assert_eq!(rows(request, &[json!({"lines": lines}).to_string().as_str()]), ["0 20 1", "1 20 1"]);
}

#[test]
fn groups_follow_the_order_and_end_at_the_limit() {
    let documents = [
        r#"{"k":"a","j":10,"n":9}"#,
        r#"{"k":"b","j":9,"n":4}"#,
        r#"{"k":"b","j":9,"n":6}"#,
        r#"{"k":"c","j":10,"n":-0.5}"#,
        r#"{"k":"d","j":[1]}"#,
        r#"{"k":"e","n":1e30}"#,
    ];
    let select =
        json!({"count": {"count": true}, "sum": {"sum": "n"}, "mean": {"avg": "n"}, "a b": {"max": "n"}});
    for (order_by, limit, expected) in [
        ("", 2, "ab"),
        ("sum", 9, "dcabe"),
        ("sum desc", 3, "eba"),
        ("mean desc", 9, "eabcd"),
        ("count desc", 3, "bac"),
        (r#""a b" desc"#, 9, "eabcd"),
        (".k desc", 2, "ed"),
        ("j desc, sum", 9, "dcabe"),
        ("j, k desc", 4, "ebca"),
    ] {
        let request = json!({"groupBy": ["k", "j"], "select": select, "orderBy": order_by, "limit": limit});
        let name = |json: &String| {
            serde_json::from_str::<AggregateItem>(json).unwrap().group["k"].get().replace('"', "")
        };
        assert_eq!(String::from_iter(items(request, &documents).iter().map(name)), expected, "{order_by}");
    }
}

#[test]
fn a_group_without_a_value_does_not_hide_that_others_compare_numbers_as_text() {
    let plan = plan(json!({"groupBy": ["k"], "select": {"least": {"min": "price"}}})).unwrap();
    let mut groups = Groups::new(plan.request.clone());
    reply(&plan, &[r#"{"k":1}"#, r#"{"k":2,"price":"9.50"}"#])
        .groups
        .iter()
        .for_each(|group| groups.merge(group));
    assert_eq!(plan.numbers_as_text(&groups, &[0, 1]).len(), 1);
}

#[test]
fn many_groups_take_little_memory() {
    let request = json!({"groupBy": ["k"], "select": {"s": {"sum": "n"}}, "orderBy": "s desc", "limit": 10});
    let plan = plan(request).unwrap();
    let mut groups = Groups::new(plan.request.clone());
    for number in 0..200_000_u64 {
        let (key, amount) = (format!(r#""product-{number}""#), (number * 7919 % 200_000).to_string());
        let found = [path::Found::Value(&key), path::Found::Value(&amount)];
        groups.add(Source { id: "d", sort: None, flags: 0, body: b"{}" }, &found);
    }
    // The smallest router has more than twice as much for one request.
    assert!(groups.allocated_bytes() < 36 << 20, "{}", groups.allocated_bytes());
    let mut ranking = Ranking::new(&plan, &groups);
    (0..groups.count()).for_each(|group| ranking.offer(group));
    let sums = ranking.finish().into_iter().map(|group| plan.item(&groups, group).values["s"].to_string());
    assert_eq!(Vec::from_iter(sums), Vec::from_iter((199_990..200_000).rev().map(|sum| sum.to_string())));
}

#[test]
fn a_sum_over_an_array_waits_for_the_upgrade_of_every_node() {
    let node = wire::NodeInfo { id: 1, version: "0.7.0+f7.0".to_owned(), ..Default::default() };
    let map = ClusterMap::try_from(wire::ClusterMap { nodes: vec![node], ..Default::default() }).unwrap();
    let refusal = |field: &str| {
        let request = json!({"select": {"s": {"sum": field}}, "orderBy": "s", "limit": 1});
        let aggregate = Aggregate::new(serde_json::from_value(request).unwrap()).unwrap();
        aggregate
            .plan(&map, &wire::CollectionInfo::default(), None)
            .err()
            .and_then(|problem| ProblemType::of(&problem))
    };
    assert_eq!([refusal("n"), refusal(".a[].n")], [None, Some(ProblemType::OutdatedNode)]);
}

#[test]
fn the_groups_of_one_document_are_bounded() {
    let plan = plan(json!({"groupBy": [".tags[]"], "select": {"m": {"max": "text"}}})).unwrap();
    assert!(Groups::checked(&plan.request).unwrap().passes() > 0);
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
        let mut found = reply(&plan(json!({"groupBy": group_by})).unwrap(), &documents);
        found.groups.sort_by(|one, other| one.key.cmp(&other.key));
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
    let refusal = groups.into_reply().refusal.unwrap();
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
        (json!({"select": {"n": {"sum": ".a[.b"}}}), "select.n"),
        (json!({"groupBy": ["a"], "orderBy": "b"}), "orderBy"),
        (json!({"groupBy": ["a"], "orderBy": "a down"}), "orderBy"),
        (json!({"groupBy": ["a"], "limit": 0}), "limit"),
        (json!({"groupBy": ["a"], "limit": GROUPS_MAX + 1}), "limit"),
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
