use borough_proto::ClusterMap;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{IndexDefinition, IndexField, QueryRequest};
use borough_proto::wire::{self, IndexState};

use crate::index::{conflict, definition};
use crate::planner::search::{Search, Selection, UrlQuery, has_terms_of};

const SEARCH: &str = r#"WORDS(body) MATCH "cafe log""#;

fn text() -> IndexDefinition {
    IndexDefinition::new([IndexField::words("subject"), IndexField::words("body")])
}

/// The indexes have the ids 1, 2 and so on.
fn map(definitions: Vec<IndexDefinition>, state: IndexState) -> ClusterMap {
    let index = |(id, definition): (u32, IndexDefinition)| wire::IndexInfo {
        id,
        state: state.into(),
        ..definition.into()
    };
    let indexes = (1..).zip(definitions).map(index).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap()
}

fn plan(map: &ClusterMap, filter: &str, order_by: &str) -> Result<Selection, Problem> {
    let (filter, order_by) = (Some(filter.to_owned()), Some(order_by.to_owned()));
    let request = QueryRequest { filter, order_by, ..Default::default() };
    Search::new(request)?.plan(map, &wire::CollectionInfo::default(), None)
}

#[test]
fn a_word_index_serves_only_the_searches_that_it_covers() {
    let subject = IndexDefinition::new([IndexField::string("subject").ignore_case()]);
    let partial = IndexDefinition::new([IndexField::number("n")]).only_where("n > 0");
    assert!(conflict::between(("text", &text()), ("subject", &subject)).is_empty());
    let map = map(vec![text(), subject, partial], IndexState::Ready);
    for (filter, order_by, indexes) in [
        (SEARCH.to_owned(), "", vec![1]),
        (format!(r#"{SEARCH} AND subject = "A""#), "MATCH desc, n", vec![1]),
        (format!(r#"{SEARCH} OR subject = "A""#), "", vec![1, 2]),
        (format!(r#"NOT {SEARCH} AND subject = "A""#), "", vec![2]),
        (r#"WORDS(body, other) MATCH "x" AND n = 1"#.to_owned(), "", vec![3]),
        (r#"subject = "A" AND body != "x""#.to_owned(), "", vec![2]),
    ] {
        let selection = plan(&map, &filter, order_by).unwrap();
        let read: Vec<_> = selection.sources().iter().map(|source| source.scan.index).collect();
        assert_eq!(read, indexes, "{filter}");
        assert_eq!(selection.select.ignore_case == ["subject"], filter.contains("subject"), "{filter}");
    }
    let by_body = IndexDefinition::new([IndexField::string("body")]);
    assert_eq!(plan(&map, r#"body = "x""#, "").unwrap_err().suggested_index, Some(by_body));
}

#[test]
fn match_is_an_order_only_beside_a_search() {
    let map = map(vec![text()], IndexState::Ready);
    for (filter, order_by, by_match) in [
        (SEARCH, "MATCH desc", true),
        (SEARCH, r#""MATCH" desc"#, true),
        (SEARCH, ".MATCH desc", false),
        (SEARCH, "match desc", false),
        (r#"id = "a""#, "MATCH desc", false),
    ] {
        let selection = plan(&map, filter, order_by).unwrap();
        assert_eq!(selection.sort.unwrap().keys[0].by_match, by_match, "{filter}, {order_by}");
    }
}

#[test]
fn a_search_without_its_index_names_it() {
    let (none, wanted) =
        (map(Vec::new(), IndexState::Ready), IndexDefinition::new([IndexField::words("body")]));
    let problem = plan(&none, SEARCH, "MATCH desc").unwrap_err();
    assert!(problem.detail.contains(r#"{"fields":[{"field":"body","type":"words"}]}"#), "{}", problem.detail);
    assert_eq!((problem.can_scan, &problem.suggested_index), (true, &Some(wanted)));
    let building = plan(&map(vec![text()], IndexState::Building), SEARCH, "").unwrap_err();
    assert_eq!(ProblemType::of(&building), Some(ProblemType::IndexBuilding));
    let partial = map(vec![text().only_where("open = true")], IndexState::Ready);
    assert!(plan(&partial, SEARCH, "").unwrap_err().detail.contains("is partial"));
    assert!(plan(&partial, &format!("open = true AND {SEARCH}"), "").is_ok());
}

#[test]
fn a_url_takes_a_search_that_an_index_serves() {
    let url = |map: &ClusterMap, filter: &str, order_by: &str| {
        UrlQuery { filter, order_by, ..Default::default() }.plan(map, &wire::CollectionInfo::default(), None)
    };
    let (ready, none) = (map(vec![text()], IndexState::Ready), map(Vec::new(), IndexState::Ready));
    let selection = url(&ready, SEARCH, "").unwrap();
    // Counting the rows of its ranges would count words.
    assert!(selection.index.as_ref().unwrap().has_words() && selection.ranges().is_none());
    let building = url(&map(vec![text()], IndexState::Building), SEARCH, "").unwrap_err();
    assert_eq!(ProblemType::of(&building), Some(ProblemType::IndexBuilding));
    assert!(
        url(&ready, SEARCH, "MATCH desc").is_ok() && url(&ready, &format!("n = 1 AND {SEARCH}"), "").is_ok()
    );
    assert!(url(&none, SEARCH, "").unwrap_err().detail.contains(r#""type":"words""#));
    assert!(url(&ready, &format!("NOT {SEARCH}"), "").unwrap_err().needs_query);
}

#[test]
fn bad_definitions_name_their_member() {
    let map = wire::ClusterMap { collections: vec![wire::CollectionInfo::default()], ..Default::default() };
    for (wanted, member) in [
        (text(), None),
        (IndexDefinition::new([IndexField::words(".items[].name")]), None),
        (text().unique(), Some("unique")),
        (text().global(), Some("scope")),
        (text().only_where(SEARCH), Some("where")),
        (IndexDefinition::new([IndexField::string("a"), IndexField::words("b")]), Some("fields[1].type")),
        (IndexDefinition::new([IndexField::words("a").array()]), Some("fields[0]")),
    ] {
        let index = wire::IndexInfo { name: "text".to_owned(), ..wanted.into() };
        assert_eq!(definition::validate(&index, &map).err().map(|invalid| invalid.field).as_deref(), member);
    }
}

#[test]
fn an_index_keeps_its_tokenizer_until_its_rebuild_and_its_tokens_beyond() {
    let old = map(vec![text()], IndexState::Ready).wire().indexes[0].clone();
    let new =
        wire::IndexInfo { id: 2, replaces: 1, tokenizer: wire::Tokenizer::Format7.into(), ..old.clone() };
    let building = wire::IndexInfo { state: IndexState::Building.into(), ..new.clone() };
    let maps = [vec![old, building], vec![new.clone()]].map(|indexes| {
        ClusterMap::try_from(wire::ClusterMap {
            format: borough_proto::cluster::format::V7,
            indexes,
            ..Default::default()
        })
        .unwrap()
    });
    let [before, after] = maps.each_ref().map(|map| plan(map, r#"WORDS(body) MATCH "it's""#, "").unwrap());
    assert_eq!((before.scan.index, before.select.tokenizer()), (1, wire::Tokenizer::Format6));
    assert_eq!((after.scan.index, after.select.tokenizer()), (2, wire::Tokenizer::Format7));
    assert_eq!(before.token(b"rank"), after.token(b"rank"));
    assert!(has_terms_of(&before.select, &new));
    assert!(!has_terms_of(&plan(&maps[0], r#"WORDS(body) MATCH "ёлка""#, "").unwrap().select, &new));
}

#[test]
fn a_sorted_search_in_a_named_partition_falls_back_on_the_whole_index() {
    let index = map(vec![text()], IndexState::Ready).wire().indexes[0].clone();
    let indexes = vec![wire::IndexInfo { tokenizer: wire::Tokenizer::Format7.into(), ..index }];
    let map = ClusterMap::try_from(wire::ClusterMap {
        format: borough_proto::cluster::format::V7,
        indexes,
        ..Default::default()
    });
    let filter = Some(r#"id = "a" AND WORDS(body) MATCH "inv""#.to_owned());
    let request = QueryRequest { filter, order_by: Some("n".to_owned()), ..Default::default() };
    let sorted = wire::CollectionInfo { sort_key: true, ..Default::default() };
    let selection = Search::new(request).unwrap().plan(&map.unwrap(), &sorted, None).unwrap();
    assert!(selection.select.shortcut.is_some());
    assert_eq!(selection.sorted_instead.map(|other| other.scan.index), Some(1));
}
