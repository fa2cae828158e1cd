//! Planned ranges against a direct evaluation of the filter.

use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::http_api::{IndexDefinition, IndexField};

fn plan(filter: &str, order_by: &str) -> Result<Plan, Problem> {
    let collection = wire::CollectionInfo { id: 1, name: "items".to_owned(), ..Default::default() };
    let fields = IndexDefinition::new([IndexField::number("a"), IndexField::number("b")]).unique();
    let index = wire::IndexInfo { id: 2, collection: 1, state: IndexState::Ready.into(), ..fields.into() };
    let map = ClusterMap::try_from(wire::ClusterMap { indexes: vec![index], ..Default::default() }).unwrap();
    let criteria = Criteria::parse(filter, order_by, &[]);
    let criteria = criteria.map_err(|invalid| Problem::invalid(ProblemType::BadParameter, invalid))?;
    Plan::new(&map, &collection, None, &criteria)
}

fn holds(field: Option<i32>, operator: &str, value: Option<i32>) -> bool {
    match field.cmp(&value) {
        std::cmp::Ordering::Equal => operator.contains('='),
        std::cmp::Ordering::Less => operator.contains('<') && field.is_some(),
        std::cmp::Ordering::Greater => operator.contains('>'),
    }
}

proptest! {
    #[test]
    fn the_range_holds_exactly_the_matching_rows(terms in prop::collection::vec(
        (prop::sample::select(&["a", "b"]), prop::sample::select(&["=", "=", "=", "<", "<=", ">", ">="]), prop::option::weighted(0.9, -2..3)),
        1..5,
    )) {
        let filter: Vec<_> = terms.iter().map(|(field, operator, value)| format!("{field}{operator}{}", json!(value))).collect();
        let planned = plan(&filter.join(" AND "), "");
        prop_assume!(planned.is_ok());
        let planned = planned.unwrap();
        let values = || (-3..4).map(Some).chain([None]);
        for (a, b) in values().flat_map(|a| values().map(move |b| (a, b))) {
            let body = json!({"a": a, "b": b}).to_string();
            let source = row::Source { id: "x", sort: None, flags: 0, body: body.as_bytes() };
            let expected = terms.iter().all(|&(field, operator, value)| holds(if field == "a" { a } else { b }, operator, value));
            for hash in [0, u8::MAX] {
                let position = row::row(&planned.index, source).unwrap().map(|row| [row.values, vec![hash; 8]].concat());
                prop_assert_eq!(position.is_some_and(|at| planned.start <= at && at < planned.end), expected, "{}", body);
            }
            if planned.claim.is_some() && !planned.is_empty() {
                prop_assert_eq!(row::claim_of(&planned.index, source) == planned.claim, expected);
            }
        }
    }
}

#[test]
fn errors_name_the_cause() {
    for (filter, order_by, cause) in [
        ("a = 1 OR a = 2", "", "OR and NOT are not supported) at character 7"),
        ("a != 1", "", "expected one of ="),
        ("a = 'x'", "", "double quotes"),
        ("a = 1 AND", "", "a field name at character 10, found the end"),
        ("a = \"1\"", "", "must be compared with a number"),
        ("a = null", "", "other than null"),
        ("a > 1 AND b > 1", "", "only one field"),
        ("a > 1", "b", "must start with \"a\""),
        ("", "a, b desc", "same direction"),
        ("", "a down", "asc, desc"),
        ("c = true", "b", r#"{"fields":[{"field":"c","type":"boolean"},{"field":"b","type":"number"}]}"#),
    ] {
        let problem = plan(filter, order_by).unwrap_err();
        assert!(problem.detail.contains(cause), "{filter} / {order_by}: {}", problem.detail);
    }
}

#[test]
fn a_token_fits_only_its_query() {
    let first = plan("a = 1", "b").unwrap();
    let token = first.token(&first.start);
    assert!(plan("\"a\"=1.0", "a desc, b ASC").unwrap().resume(&token).is_ok());
    assert!(plan("a = 1", "b desc").unwrap().resume(&token).is_err());
    assert!(plan("a = 2", "b").unwrap().resume(&token).is_err());
}
