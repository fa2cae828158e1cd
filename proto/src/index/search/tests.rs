//! Which queries are refused, and with what advice.

use super::*;
use crate::http_api::{IndexDefinition, IndexField};
use crate::update::check_conditions;

fn map(state: IndexState) -> ClusterMap {
    let fields = [IndexField::string("tags").array(), IndexField::string("board"), IndexField::number("-up")];
    let index =
        |(id, field)| wire::IndexInfo { id, state: state.into(), ..IndexDefinition::new([field]).into() };
    let indexes = (1..).zip(fields).map(index).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap()
}

fn posted(map: &ClusterMap, filter: &str, order_by: &str, scan: bool) -> Result<Selection, FullProblem> {
    let (filter, order_by) = (Some(filter.to_owned()), Some(order_by.to_owned()));
    let request = QueryRequest { filter, order_by, scan: Some(scan), ..Default::default() };
    Search::new(request)?.plan(map, &wire::CollectionInfo::default(), None)
}

fn in_url(filter: &str, order_by: &str) -> Result<UrlPlan, FullProblem> {
    UrlPlan::new(&map(IndexState::Ready), &wire::CollectionInfo::default(), None, (filter, order_by, &[]))
}

#[test]
fn an_indexed_array_is_never_compared_with_a_value() {
    let (ready, building) = (map(IndexState::Ready), map(IndexState::Building));
    let wrong = r#"tags NOT IN ("kim"); tags != "kim"; tags = "kim"; NOT tags > "a"; tags:"a" AND tags != "b"
        (a = 1 OR tags IN (null, "kim"))"#;
    let right = r#"NOT tags:"kim"; tags != null; tags IN (null); tags NOT IN (); (tags = "a" OR tags:"a"); other != 1"#;
    for (conditions, is_refused) in [(wrong, true), (right, false)] {
        for condition in conditions.split([';', '\n']) {
            let mut op = wire::Op::default();
            op.options.get_or_insert_default().condition = Some(condition.to_owned());
            for refusal in [
                posted(&ready, &format!(r#"board = "x" AND {condition}"#), "", false).err(),
                posted(&ready, condition, "", true).err(),
                check_conditions(&ready, std::slice::from_ref(&op)).err(),
            ] {
                let explained =
                    refusal.map(|problem| (problem.status, problem.detail.contains("tags:VALUE")));
                assert_eq!(explained, is_refused.then_some((400, true)), "{condition}");
            }
            assert!(posted(&building, condition, "", true).is_ok(), "{condition}");
        }
    }
}

#[test]
fn a_likely_mistake_gets_a_hint_instead_of_an_index() {
    let map = map(IndexState::Ready);
    for (filter, order_by, hint) in [
        ("", "-created", r#""created desc""#),
        ("", "+created", r#""created asc""#),
        ("", "a.b:DESC", r#""a.b desc""#),
        (r#"board = "x""#, "likes, created.desc", r#""created desc""#),
        ("", "likes desc, -created", r#""created desc""#),
        (r#"board:"x""#, "", "board = VALUE"),
    ] {
        for problem in
            [posted(&map, filter, order_by, false).unwrap_err(), in_url(filter, order_by).unwrap_err()]
        {
            assert!(problem.detail.contains(hint) && !problem.detail.contains("PUT"), "{}", problem.detail);
        }
    }
    assert!(posted(&map, "", "-up", false).is_ok() && in_url("", "-up").is_ok());
}

#[test]
fn a_url_gets_the_error_of_the_planner_that_understood_more() {
    for (filter, order_by, cause) in [
        ("board IN (1 2)", "", "a comma or )"),
        ("board = 1 XOR", "", "OR and NOT are not supported"),
        ("", "a, b desc", "same direction; mixing them needs an index on (a, b)"),
    ] {
        let problem = in_url(filter, order_by).unwrap_err();
        assert!(problem.detail.contains(cause), "{}", problem.detail);
    }
}
