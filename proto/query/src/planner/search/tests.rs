//! Which queries are refused, and with what advice.

use borough_proto::rest::http_api::{IndexDefinition, IndexField};
use serde_json::json;

use super::*;
use crate::index::definition::define_index;
use crate::language::rules::covers;
use crate::planner::checks::observe;
use crate::writes::update::check_conditions;

fn map(state: IndexState) -> ClusterMap {
    let fields = [IndexField::string("tags").array(), IndexField::string("board"), IndexField::number("-up")];
    let index =
        |(id, field)| wire::IndexInfo { id, state: state.into(), ..IndexDefinition::new([field]).into() };
    let indexes = (1..).zip(fields).map(index).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap()
}

fn posted(map: &ClusterMap, filter: &str, order_by: &str, scan: bool) -> Result<Selection, Problem> {
    let (filter, order_by) = (Some(filter.to_owned()), Some(order_by.to_owned()));
    let request = QueryRequest { filter, order_by, scan: Some(scan), ..Default::default() };
    Search::new(request)?.plan(map, &wire::CollectionInfo::default(), None)
}

fn in_url(map: &ClusterMap, filter: &str, order_by: &str) -> Result<Selection, Problem> {
    UrlQuery { filter, order_by, ..Default::default() }.plan(map, &wire::CollectionInfo::default(), None)
}

#[test]
fn comparing_an_indexed_array_with_a_value_stops_a_write_or_a_query() {
    let (ready, building) = (map(IndexState::Ready), map(IndexState::Building));
    let wrong = r#"tags NOT IN ("kim"); tags != "kim"; tags = "kim"; NOT tags > "a"; tags:"a" AND tags != "b"
        (a = 1 OR tags IN (null, "kim"))"#;
    let right = r#"NOT tags:"kim"; tags != null; tags IN (null); tags NOT IN (); (tags = "a" OR tags:"a"); other != 1"#;
    for (conditions, is_refused) in [(wrong, true), (right, false)] {
        for condition in conditions.split([';', '\n']) {
            let mut op = wire::Op::default();
            op.options.get_or_insert_default().condition = Some(condition.to_owned());
            let refusal = check_conditions(&ready, std::slice::from_ref(&op)).err();
            let explained = refusal.map(|problem| (problem.status, problem.detail.contains("tags:VALUE")));
            assert_eq!(explained, is_refused.then_some((400, true)), "{condition}");
            assert!(check_conditions(&building, std::slice::from_ref(&op)).is_ok(), "{condition}");
            let narrowed = posted(&ready, &format!(r#"board = "x" AND {condition}"#), "", false);
            for query in [narrowed, posted(&ready, condition, "", true)] {
                let explained = query.err().map(|problem| problem.detail.contains("tags:VALUE"));
                assert_eq!(explained, is_refused.then_some(true), "{condition}");
            }
            assert!(posted(&building, condition, "", true).is_ok(), "{condition}");
        }
    }
    assert!(posted(&ready, "", "tags", true).unwrap().sorts());
    assert!(posted(&ready, "", "tags", false).unwrap_err().detail.contains("tags:VALUE"));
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
            [posted(&map, filter, order_by, false).unwrap_err(), in_url(&map, filter, order_by).unwrap_err()]
        {
            assert!(problem.detail.contains(hint) && !problem.detail.contains("PUT"), "{}", problem.detail);
            assert!(!problem.can_scan && problem.suggested_index.is_none(), "{}", problem.detail);
        }
    }
    assert!(posted(&map, "", "-up", false).is_ok() && in_url(&map, "", "-up").is_ok());
}

#[test]
fn a_query_that_only_lacks_an_index_says_so_in_members() {
    let map = map(IndexState::Ready);
    let by_age = IndexDefinition::new([IndexField::string("city"), IndexField::number("age")]);
    for (filter, index) in [(r#"city = "Oslo" AND age > 3"#, Some(by_age)), ("NOT age = 3", None)] {
        let problem = posted(&map, filter, "", false).unwrap_err();
        assert_eq!((problem.can_scan, &problem.suggested_index), (true, &index), "{filter}");
        assert!(posted(&map, filter, "", true).is_ok(), "{filter}");
    }
}

/// The indexes have the names `i1`, `i2` and so on.
fn map_of(definitions: &[(IndexField, &str)]) -> ClusterMap {
    let indexes = (1..).zip(definitions).map(|(id, (field, condition))| wire::IndexInfo {
        id,
        name: format!("i{id}"),
        state: IndexState::Ready.into(),
        condition: (*condition).to_owned(),
        ..IndexDefinition::new([field.clone()]).into()
    });
    ClusterMap::try_from(wire::ClusterMap { indexes: indexes.collect(), ..Default::default() }).unwrap()
}

fn varied() -> ClusterMap {
    map_of(&[
        (IndexField::string("name").ignore_case(), ""),
        (IndexField::timestamp("at"), ""),
        (IndexField::string("email").ignore_case(), "gone = null"),
        (IndexField::number("n"), r#"name = "ada""#),
        (IndexField::string("code").descending(), ""),
    ])
}

fn described(map: &ClusterMap, filter: &str, order_by: &str) -> String {
    posted(map, filter, order_by, false).map_or("refused".to_owned(), |selection| {
        let QueryPlan { index, indexes, sorted, scanned, .. } = selection.explain();
        assert!(!scanned, "{filter}");
        let words = index.into_iter().chain(indexes).chain(sorted.then(|| "sorted".to_owned()));
        words.collect::<Vec<_>>().join(" ")
    })
}

#[test]
fn a_partial_index_serves_the_filters_that_imply_its_condition() {
    let map = map_of(&[
        (IndexField::string("email").ignore_case(), r#"email != """#),
        (IndexField::string("phone"), "phone != null"),
        (IndexField::number("n"), r#"status IN ("active", "trial")"#),
        (IndexField::timestamp("at"), r#"at > TIMESTAMP "2026-01-01""#),
        (IndexField::number("m"), r#"email != "root""#),
        (IndexField::string("nick").ignore_case(), r#"nick != """#),
        (IndexField::string("nick"), ""),
    ]);
    for (filter, expected) in [
        (r#"email = "A""#, "i1"),
        (r#"email IN ("a", "")"#, "refused"),
        (r#"email = "a" OR phone LIKE "1%""#, "i1 i2"),
        (r#"email = "" OR phone = "1""#, "refused"),
        (r#"n = 1 AND status = "active""#, "i3"),
        (r#"n = 1 AND status != "gone""#, "refused"),
        (r#"at > "2026-03-01""#, "i4"),
        (r#"at > "2025-03-01""#, "refused"),
        // The filter leaves out "Root", whom the index has.
        (r#"m = 1 AND email != "root" AND email != """#, "refused"),
        (r#"nick = "A""#, "i6"),
        (r#"nick IN ("A", "")"#, "refused"),
    ] {
        assert_eq!(described(&map, filter, ""), expected, "{filter}");
    }
    let parameter = [("email".to_owned(), "a".to_owned())];
    let url = UrlQuery { equal: &parameter, ..Default::default() };
    assert!(url.plan(&map, &wire::CollectionInfo::default(), None).is_ok());
}

#[test]
fn a_field_compares_as_a_time_where_the_filter_or_an_index_says_so() {
    let map = map_of(&[
        (IndexField::string("both"), ""),
        (IndexField::timestamp("both"), ""),
        (IndexField::timestamp("at"), ""),
        (IndexField::string("text"), ""),
        (IndexField::timestamp("due"), "open = true"),
        (IndexField::number("n"), r#"at > "2026-01-01""#),
    ]);
    // The number of times in what the nodes test, and whether they order by instant.
    for (filter, order_by, times, as_time) in [
        (r#"at>"2026-03-01" AND NOT at IN ("2026-03-02", "x") AND x = "2026-03-01""#, "at", 2, true),
        (r#"x > TIMESTAMP "2026-03-01" AND x < "2026-03-02" AND x > "2026""#, "x", 2, true),
        (r#"x IS TIMESTAMP AND x < "2026-03-02""#, "x", 2, true),
        (r#"x < "2026-03-02""#, "x", 0, false),
        (r#"both > "2026-03-01""#, "both", 1, true),
        (r#"due > "2026-03-01""#, "due", 1, true),
        (r#"due > "2026-03-01" AND open = true"#, "due", 1, true),
        (r#"n = 1 AND at > "2026-01-01""#, "n", 1, false),
        (r#"sort = "2026-03-01" AND sort > TIMESTAMP "2026-01-01""#, "n", 1, false),
    ] {
        let Selection { select, sort, .. } = posted(&map, filter, order_by, true).unwrap();
        let found = (select.filter.matches("TIMESTAMP").count(), sort.unwrap().keys[0].as_time);
        assert_eq!(found, (times, as_time), "{}", select.filter);
    }
    for (filter, order_by, expected) in [
        (r#"both > "2026-03-01""#, "both", "i2"),
        (r#"both > TIMESTAMP "2026-03-01""#, "both", "i2"),
        ("", "both", "i2"),
        ("text != null", "text", "i4"),
        ("text IS TIMESTAMP", "text", "i4 sorted"),
        (r#"text > "2026" AND text < TIMESTAMP "2026-03-01""#, "text", "i4 sorted"),
    ] {
        assert_eq!(described(&map, filter, order_by), expected, "{filter} by {order_by}");
    }
}

#[test]
fn each_query_gets_the_cheapest_plan_that_finds_all_matches() {
    let map = varied();
    for (filter, order_by, expected) in [
        (r#"name LIKE "Ad%""#, "name", "i1"),
        (r#"name LIKE "%d%""#, "name", "i1"),
        (r#"name LIKE "%d%""#, "", "refused"),
        (r#"name ILIKE "Ad%""#, "at", "i1 sorted"),
        (r#"code ILIKE "Ad%""#, "", "refused"),
        (r#"at > TIMESTAMP "2026-03-01""#, "at desc", "i2"),
        (r#"at > "2026-03-01""#, "", "i2"),
        (r#"at > "2026-03""#, "", "refused"),
        ("at > 5", "", "refused"),
        (r#"code > TIMESTAMP "2026-03-01""#, "", "refused"),
        (r#"email = "a" AND gone = null"#, "", "i3"),
        (r#"email = "a""#, "", "refused"),
        (r#"email = "a" AND (gone = null OR x = 1)"#, "", "refused"),
        // The filter also matches "Ada", whom the index leaves out.
        (r#"n = 1 AND name = "ada""#, "", "i1"),
        (r#"name = "a" OR id = "b" OR code > "c""#, "", "i1 i5"),
        (r#"name = "a" OR x = 1"#, "", "refused"),
        (r#"id IN ("a", 7)"#, "", ""),
        (r#"id IN ("a", 7)"#, "x", "sorted"),
        ("", "x", "refused"),
    ] {
        assert_eq!(described(&map, filter, order_by), expected, "{filter} by {order_by}");
    }
    let detail = posted(&map, r#"email = "a""#, "", false).unwrap_err().detail.clone();
    assert!(detail.contains("i3 is partial") && detail.contains("gone = null"), "{detail}");
}

#[test]
fn a_mistake_that_a_definition_proves_is_refused_unless_strict_is_false() {
    let index = |field: IndexField| wire::IndexInfo::from(IndexDefinition::new([field]));
    let author = wire::IndexInfo {
        reference: Some(wire::Reference::default()),
        ..index(IndexField::string("author"))
    };
    let partial = IndexDefinition::new([IndexField::number("size")]).only_where("kind = 1").into();
    let fields = [
        IndexField::number("age"),
        IndexField::boolean("on"),
        IndexField::timestamp("at"),
        IndexField::number("ids").array(),
        IndexField::boolean("author.known"),
    ];
    let map = current(fields.map(index).into_iter().chain([author, partial]));
    for (filter, order_by, advice) in [
        (r#"age > "18""#, "", Some("write the value as 18")),
        (r#"age > 1 AND age < "30""#, "", Some("write the value as 30")),
        (r#"age > 1 AND age != "30""#, "", Some("write the value as 30")),
        (r#"age NOT IN ("x")"#, "", Some("compare it with a number")),
        ("on != 1", "", Some("write the value as true")),
        ("at > 1700000000", "", Some("TIMESTAMP")),
        (r#"at > "01/05/2024""#, "", Some("the year first")),
        (r#"ids:"7""#, "", Some("write the value as 7")),
        ("age:7", "", Some("age = VALUE")),
        (r#"kind = 1 AND size = "1""#, "", Some("write the value as 1")),
        ("author.active = true", "", Some("find the targets first")),
        ("author.known = true", "", Some("find the targets first")),
        ("age = 1", "author.name", Some("find the targets first")),
        (r#"size = "1""#, "", None),
        (r#"age = 18 OR age = "18""#, "", None),
        (r#"age > "18" AND age IS STRING"#, "", None),
        (r#"age != null AND at > "2024-01" AND ids:7 AND author = "ada""#, "", None),
    ] {
        let plan = |strict: Option<bool>| {
            planned(
                &map,
                None,
                json!({"filter": filter, "orderBy": order_by, "scan": true, "strict": strict}),
            )
        };
        let details = [
            plan(None).err().map(|problem| problem.detail.clone()),
            plan(Some(false)).unwrap().proven.map(|invalid| invalid.detail),
        ];
        for detail in details {
            assert_eq!(detail.is_some(), advice.is_some(), "{filter}: {detail:?}");
            assert!(detail.unwrap_or_default().contains(advice.unwrap_or_default()), "{filter}");
        }
        if advice.is_some() {
            assert_eq!(in_url(&map, filter, order_by).unwrap_err().status, 400, "{filter}");
        }
    }
}

#[test]
fn a_write_needs_the_fields_that_it_neither_changes_nor_finds_declared() {
    let map = current([IndexDefinition::new([IndexField::string("a")]).only_where("b = null").into()]);
    let filter = r#"a = null AND b = null AND c.d = null AND c.e = null AND f = null AND g.h != 1 AND i = 1 AND id != "x""#;
    let update = QueryRequest {
        filter: Some(filter.to_owned()),
        fields: Some(Vec::new()),
        scan: Some(true),
        strict: Some(true),
        any_order: true,
        changes: [r#".["c"].d"#, "f.x", "g", ""].map(str::to_owned).to_vec(),
        ..Default::default()
    };
    let selection = Search::new(update).unwrap().plan(&map, &wire::CollectionInfo::default(), None).unwrap();
    assert_eq!(selection.guard.unwrap().required, ["c.e"]);
}

#[test]
fn a_query_for_keys_is_doubted_like_any_other() {
    for (filter, expected) in [
        (r#"active = "true""#, true),
        (r#"labels:"x" OR NOT a != 1"#, true),
        ("a.b != null", true),
        ("items[0].qty = 1", true),
        ("_id = null OR _id != null", false),
        (r#".title ILIKE "Ad?" OR .phone ILIKE "%55%""#, false),
    ] {
        let selection =
            planned(&varied(), None, json!({"filter": filter, "fields": [], "scan": true})).unwrap();
        assert_eq!(!selection.select.checks.is_empty() || !selection.doubts.is_empty(), expected, "{filter}");
    }
}

#[test]
fn a_name_is_taken_for_an_expression_sooner_in_a_sum() {
    let (body, work) = (br#"{"price":2,"cost":1}"#, Work::unlimited());
    for (path, expected) in [
        ("price-cost", [true, true]),
        ("price-discount", [false, true]),
        ("COALESCE(tip, 0)", [false, true]),
        ("$price", [true, true]),
        ("price - discount", [true, true]),
        ("weight(kg)", [false, false]),
        ("page-views", [false, false]),
    ] {
        let found = [("orderBy", PathUse::AnyValue), ("select.s", PathUse::Sum)].map(|(member, used)| {
            let mut check = PathCheck::of(path, member, used).unwrap();
            observe(&mut check, &Lookup::new(body, &work), Found::Nothing, &[]);
            check.is_suspect()
        });
        assert_eq!(found, expected, "{path}");
    }
}

#[test]
fn a_plan_says_whether_an_if_could_accept_more() {
    for (filter, is_stricter) in [
        (r#"name = "a" AND name LIKE "a%" AND name != null AND code != "a" AND code > "a""#, false),
        (r#"NOT at < TIMESTAMP "2026-03-01" AND NOT name != "a""#, false),
        (r#"name != "a""#, true),
        (r#"x = 1 OR name NOT IN ("a")"#, true),
        (r#"name > "a""#, true),
        (r#"at < "2026-03-01T00:00:00Z""#, true),
    ] {
        let (filter, yes) = (Some(filter.to_owned()), Some(true));
        let search =
            Search::new(QueryRequest { filter, scan: yes, explain: yes, ..Default::default() }).unwrap();
        let selection = search.plan(&varied(), &wire::CollectionInfo::default(), None).unwrap();
        assert_eq!(selection.explain().stricter_than_if, is_stricter, "{search:?}");
    }
}

#[test]
fn branches_take_turns_and_start_again_if_the_plan_changes() {
    let plan = |map: &ClusterMap, any_order, page_token| {
        let filter = Some(r#"name = "a" OR code > "c""#.to_owned());
        let search =
            Search::new(QueryRequest { filter, page_token, any_order, ..Default::default() }).unwrap();
        search.plan(map, &wire::CollectionInfo::default(), None).unwrap()
    };
    let (map, first_key) = (varied(), row::key_position("a", None));
    let second = plan(&map, true, plan(&map, true, None).next_turn());
    assert_eq!((second.scan.index, second.after.clone(), second.next_turn()), (5, None, None));
    let token = Some(second.token(b"rank"));
    let continued = plan(&map, true, token.clone());
    assert_eq!((continued.scan.index, continued.after), (5, Some(Bytes::from("rank"))));

    let other = map_of(&[(IndexField::string("name"), ""), (IndexField::string("code"), "")]);
    let replanned = plan(&other, true, token.clone());
    assert_eq!((replanned.scan.index, replanned.after), (1, None));
    // As on a router that ignores the preference.
    let by_key = plan(&map, false, token);
    assert!(by_key.sort.is_some() && by_key.after.as_deref() < Some(&first_key[..]));
    assert_eq!(plan(&map, true, Some(by_key.token(&first_key))).after, Some(first_key.into()));
}

#[test]
fn a_scan_compares_and_sorts_as_the_indexes_do() {
    let filter = r#"name != "secret" AND email != "secret" AND x = "secret""#;
    let selection = posted(&varied(), filter, "at, name desc, email", true).unwrap();
    assert_eq!(selection.select.ignore_case, ["name", "email"]);
    let keys = selection.sort.iter().flat_map(|sort| &sort.keys);
    let keys: Vec<_> = keys.map(|key| (key.as_time, key.ignore_case)).collect();
    assert_eq!(keys, [(true, false), (false, true), (false, true)]);
    let advice = selection.advice.unwrap();
    assert!(advice.contains("(x, at, name, email)") && !advice.contains("secret"), "{advice}");
}

#[test]
fn a_prefix_is_a_range_in_either_direction() {
    for path in ["name", "code"] {
        let selection = posted(&varied(), &format!(r#"{path} LIKE "ab%""#), "", false).unwrap();
        for (text, is_read) in [("ab", true), ("abz", true), ("a", false), ("aa", false), ("ac", false)] {
            let document =
                wire::Document { body: format!(r#"{{"{path}":"{text}"}}"#).into(), ..Default::default() };
            assert_eq!(selection.rank_of(&document).is_some(), is_read, "{path} {text}");
        }
    }
}

#[test]
fn ilike_uses_an_index_whatever_its_first_letter() {
    let field = IndexField::string("e").ignore_case();
    let of_ascii = current([IndexDefinition::new([field.clone()]).restored().into()]);
    for map in [of_ascii, map_of(&[(field.clone(), "")]), map_of(&[(field.descending(), "")])] {
        for (pattern, matches) in
            [("sam@x", ["Sam@X", "ſam@x"]), ("kim%", ["KIM", "\u{212a}imi"]), ("é%", ["Émile", "é"])]
        {
            let selection = posted(&map, &format!(r#"e ILIKE "{pattern}""#), "", false).unwrap();
            let is_read = |text: &str| {
                let body = format!(r#"{{"e":"{text}"}}"#).into();
                selection.rank_of(&wire::Document { body, ..Default::default() }).is_some()
            };
            assert!(matches.into_iter().all(is_read) && !is_read("ada") && !is_read("日"), "{pattern}");
        }
    }
    let detail = posted(&map_of(&[]), r#"e ILIKE "a%""#, "", false).unwrap_err().detail.clone();
    assert!(detail.contains(r#""ignoreCase":true"#), "{detail}");
}

#[test]
fn advice_never_names_an_index_that_exists() {
    let index = |(id, name): (u32, &str)| wire::IndexInfo {
        id,
        name: name.to_owned(),
        ..IndexDefinition::new([IndexField::string("other")]).into()
    };
    let indexes = (1..).zip(["byEmail", "byEmail2"]).map(index).collect();
    let map = ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap();
    let filter = r#"email = "a""#;
    for advice in [
        posted(&map, filter, "", false).unwrap_err().detail.clone(),
        posted(&map, filter, "", true).unwrap().advice.unwrap(),
        in_url(&map, filter, "").unwrap_err().detail.clone(),
    ] {
        assert!(advice.contains("/indexes/byEmail3 "), "{advice}");
    }
}

#[test]
fn no_index_is_advised_for_the_order_of_an_array() {
    let (map, filter) = (map_of(&[]), r#"t:"a""#);
    let detail = posted(&map, filter, "t", false).unwrap_err().detail.clone();
    assert!(detail.contains("remove it from orderBy") && !detail.contains("PUT"), "{detail}");
    assert_eq!(posted(&map, filter, "t", true).unwrap().advice, None);
}

#[test]
fn a_count_reads_listed_ids_by_key_and_never_scans() {
    let (map, collection) = (varied(), wire::CollectionInfo::default());
    for (filter, by_key) in [
        (r#"id = "h""#, Some(true)),
        (r#"id IN ("h", 1) AND x != 2"#, Some(true)),
        (r#"id IN ("h", 1) AND name = "a""#, Some(true)),
        (r#"name = "a" AND x != 2"#, Some(false)),
        (r#"id > "h""#, None),
    ] {
        let planned = UrlQuery { filter, ..Default::default() }.plan_count(&map, &collection);
        assert_eq!(planned.ok().map(|selection| selection.ids.is_some()), by_key, "{filter}");
    }
}

/// A cluster in the newest format. The indexes have the names `i1`, `i2` and so on.
fn current(indexes: impl IntoIterator<Item = wire::IndexInfo>) -> ClusterMap {
    let ready = |(id, index): (u32, wire::IndexInfo)| wire::IndexInfo {
        id,
        name: format!("i{id}"),
        state: IndexState::Ready.into(),
        ..index
    };
    let indexes = (1..).zip(indexes).map(ready).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, format: format::CURRENT, ..Default::default() }).unwrap()
}

fn of_partition(field: IndexField, keeps_nulls: bool) -> wire::IndexInfo {
    wire::IndexInfo { keeps_nulls, ..IndexDefinition::new([field]).per_partition().into() }
}

/// In a sorted collection.
fn planned(
    map: &ClusterMap,
    partition: Option<&str>,
    request: serde_json::Value,
) -> Result<Selection, Problem> {
    let collection = wire::CollectionInfo { sort_key: true, ..Default::default() };
    Search::new(serde_json::from_value(request).unwrap())?.plan(map, &collection, partition)
}

#[test]
fn an_index_that_keeps_nulls_orders_a_partition_unless_another_narrows_it() {
    for keeps_nulls in [true, false] {
        let fields = [IndexField::number("at"), IndexField::string("owner")];
        let map = current(fields.map(|field| of_partition(field, keeps_nulls)));
        // The index, and whether its range includes null.
        for (filter, expected) in [
            (r#"status != "closed""#, keeps_nulls.then_some(("i1", true))),
            (r#"status = "open" AND owner = null"#, keeps_nulls.then_some(("i1", true))),
            ("at != null", Some(("i1", false))),
            ("", Some(("i1", keeps_nulls))),
            (r#"owner = "ann""#, Some(("i2", true))),
        ] {
            let selection =
                planned(&map, Some("p"), json!({"filter": filter, "orderBy": "at desc"})).unwrap();
            let found =
                selection.index.as_ref().map(|index| (index.name.as_str(), selection.scan.start.is_empty()));
            assert_eq!(found, expected, "{filter}");
        }
        let whole = planned(&map, Some("p"), json!({"orderBy": "at"})).unwrap();
        assert_eq!([whole.omission.is_some(), whole.sorted_instead.is_some()], [!keeps_nulls; 2]);
        let counted = planned(&map, Some("p"), json!({"orderBy": "at", "totalSize": true})).unwrap();
        assert!(counted.sorted_instead.is_some_and(|sorted| sorted.sorts() && sorted.index.is_none()));
    }
}

#[test]
fn a_filter_on_one_id_reads_that_partition_unless_the_collection_serves_it() {
    let by_owner: wire::IndexInfo = IndexDefinition::new([IndexField::string("owner")]).into();
    let map = current([of_partition(IndexField::string("status"), true), by_owner]);
    for (request, expected) in [
        (json!({"filter": r#"id = "a" AND status = "open""#}), Some((Some("a"), Some("i1")))),
        (json!({"filter": r#"id IN ("a")"#, "orderBy": "n"}), Some((Some("a"), None))),
        (json!({"filter": r#"id = "a" AND owner = "x""#, "end": "b"}), Some((Some("a"), None))),
        (json!({"filter": r#"id = "a" AND owner = "x""#}), Some((None, Some("i2")))),
        (json!({"filter": r#"id = "a""#, "scan": true}), Some((None, None))),
        (json!({"filter": r#"id IN ("a", "b")"#}), None),
        (json!({"filter": "id = 7"}), None),
        (json!({"start": "b", "scan": true}), None),
    ] {
        let selection = planned(&map, None, request.clone()).ok();
        let found = selection.as_ref().map(|selection| {
            (selection.partition.as_deref(), selection.index.as_ref().map(|index| index.name.as_str()))
        });
        assert_eq!(found, expected, "{request}");
    }
}

#[test]
fn an_index_that_is_being_built_refuses_no_lookup_by_id() {
    let index = wire::IndexInfo::from(IndexDefinition::new([IndexField::string("id").ignore_case()]));
    let map = ClusterMap::try_from(wire::ClusterMap { indexes: vec![index], ..Default::default() }).unwrap();
    assert!(posted(&map, r#"id = "a""#, "", false).unwrap().ids.is_some());
    let items = planned(&map, None, json!({"filter": r#"id = "a""#})).unwrap();
    assert_eq!(items.partition.as_deref(), Some("a"));
}

#[test]
fn a_total_falls_back_on_the_index_that_served_it_before() {
    let by_owner = wire::IndexInfo::from(IndexDefinition::new([IndexField::string("owner")]));
    let ordered =
        wire::IndexInfo::from(IndexDefinition::new([IndexField::string("owner"), IndexField::number("at")]));
    for (indexes, expected) in [(vec![by_owner, ordered.clone()], Some(1)), (vec![ordered], None)] {
        let request = json!({"filter": r#"owner = "a""#, "orderBy": "at", "totalSize": true});
        let selection = planned(&current(indexes), None, request).unwrap();
        assert!(!selection.sorts());
        assert_eq!(selection.sorted_instead.map(|sorted| sorted.scan.index), expected);
    }
}

/// As the catalog would add it to a collection of `map`.
fn created(definition: IndexDefinition, sort_key: bool, map: &ClusterMap) -> wire::IndexInfo {
    let collections = vec![wire::CollectionInfo { sort_key, ..Default::default() }];
    let map = wire::ClusterMap { collections, ..map.wire().clone() };
    let index = define_index(definition, map.format);
    wire::IndexInfo { orders_ids: index.may_order_ids(&map), ..index }
}

#[test]
fn a_new_index_orders_ids_unless_another_has_them_as_text() {
    let by_id = || IndexDefinition::new([IndexField::string("id")]);
    let (empty, old) = (current([]), current([wire::IndexInfo::from(by_id())]));
    assert!(created(by_id(), false, &empty).orders_ids);
    assert!(!created(by_id(), true, &empty).orders_ids);
    assert!(!created(by_id(), false, &old).orders_ids);
    assert!(!created(by_id(), false, &map_of(&[])).orders_ids);
    assert!(!posted(&old, "", "id", true).unwrap().sort.unwrap().keys[0].by_id);
}

#[test]
fn an_index_on_id_gives_the_result_of_a_scan() {
    let ids = ["-3", "0", "007", "7", "9", "10", "099", "100", "+1", "0a", "2026-03-01", "5a", "a"];
    let document = |id: &str| wire::Document {
        id: id.to_owned(),
        flags: borough_proto::data::document::DOCUMENT_ADD_ID,
        body: Bytes::from_static(b"{}"),
        ..Default::default()
    };
    let mut filters = vec![r#"id > """#.to_owned(), r#"id >= "10" AND id < "2027""#.to_owned()];
    for id in ids {
        filters.extend(["<", "<=", ">", ">="].map(|operator| format!(r#"id {operator} "{id}""#)));
        filters.push(format!(r#"id LIKE "{id}%""#));
        filters.push(format!(r#"id IN ("9", "10", "0a") AND id > "{id}""#));
    }
    for field in [IndexField::string("id"), IndexField::string("id").descending()] {
        let map = current([created(IndexDefinition::new([field]), false, &current([]))]);
        // The ids in the rows that the nodes read, in that order, each with whether they return it.
        let read = |filter: &str, order_by: &str| -> Vec<(&'static str, bool)> {
            let selection = posted(&map, filter, order_by, false).unwrap();
            let (refinement, gap) =
                (Refinement::new(&selection.select).unwrap(), selection.select.gap.as_deref());
            let mut rows: Vec<_> =
                ids.into_iter().filter_map(|id| Some((selection.rank_of(&document(id))?, id))).collect();
            rows.retain(|(rank, _)| gap.is_none_or(|gap| !(&gap.start..&gap.end).contains(&rank)));
            rows.sort();
            if let Some(sort) = &selection.sort {
                assert!(!sort.keys[0].by_id, "{filter} by {order_by}");
                rows.sort_by_key(|&(_, id)| id);
            }
            if selection.sort.as_ref().map_or(selection.scan.reverse, |sort| sort.keys[0].descending) {
                rows.reverse();
            }
            rows.into_iter().map(|(_, id)| (id, refinement.matches(&document(id)))).collect()
        };
        for filter in &filters {
            for order_by in ["id", "id desc"] {
                let scan = posted(&current([]), filter, order_by, true).unwrap();
                let scanned = Refinement::new(&scan.select).unwrap();
                let mut expected: Vec<_> =
                    ids.into_iter().filter(|id| scanned.matches(&document(id))).collect();
                if !scan.sort.unwrap().keys[0].by_id {
                    expected.sort_unstable();
                }
                if order_by != "id" {
                    expected.reverse();
                }
                let found: Vec<_> = read(filter, order_by)
                    .into_iter()
                    .filter_map(|(id, is_match)| is_match.then_some(id))
                    .collect();
                assert_eq!(found, expected, "{filter} by {order_by}");
            }
        }
        assert_eq!(read(r#"id < "0""#, "id desc"), [("-3", true)]);
        assert_eq!(read(r#"id > "5a""#, "id"), [("a", true)]);
        assert!(!posted(&map, r#"id >= "a" AND id < "b""#, "id", false).unwrap().sorts());
    }
}

#[test]
fn a_partial_index_that_bounds_ids_serves_no_paging_by_id() {
    let definition = IndexDefinition::new([IndexField::number("n")]).only_where(r#"id > "9""#);
    let filter = r#"n = 1 AND id > "9""#;
    let document = row::Source {
        id: "10",
        sort: None,
        flags: borough_proto::data::document::DOCUMENT_ADD_ID,
        body: b"{}",
    };
    for defined_in in [format::V5, format::V6, format::V8] {
        let index = define_index(definition.clone(), defined_in);
        assert!(!covers(&index, document));
        let map = current([index]);
        // An older index lacks the id 95 if that is stored as a number, and the bound is "100".
        assert_eq!(posted(&map, filter, "", false).is_ok(), defined_in == format::V8);
        // Paging would also find "10".
        assert!(posted(&map, filter, "id", false).is_err());
    }
}

#[test]
fn bounds_follow_the_order_of_ids_only_if_all_are_cursors() {
    let (map, year) = (current([]), r#"id >= "2026" AND id < "2027""#);
    for (filter, order_by, is_numeric) in [
        (r#"n > 1 OR id > "204815""#, "n, id", true),
        (r#"id > "1" AND id > "9""#, "id", true),
        (r#"NOT id <= "9""#, "id", true),
        (r#"id > "" AND id < "10""#, "id desc", true),
        (r#"id >= "10""#, "id", false),
        (r#"id <= "9""#, "id desc", false),
        (r#"NOT id < "10""#, "id", false),
        (r#"id >= "1" AND id > "9""#, "id", false),
        (r#"id >= "1""#, "id desc", false),
        (r#"id >= "1" AND id < "9""#, "id desc", false),
        (r#"NOT id > "9""#, "id", false),
        (year, "id", false),
        (year, "n desc, id", false),
    ] {
        let selection = posted(&map, filter, order_by, true).unwrap();
        let bounds = selection.select.id_order() == wire::IdOrder::Numeric;
        let order = selection.sort.unwrap().keys.pop().unwrap().by_id;
        assert_eq!([bounds, order], [is_numeric; 2], "{filter} by {order_by}");
    }
    assert_eq!(posted(&map, r#"id > "9""#, "", true).unwrap().select.id_order(), wire::IdOrder::Text);
    let (filter, order_by) = (Some(r#"id > "2027""#.to_owned()), Some("id".to_owned()));
    let deletion = QueryRequest { filter, order_by, scan: Some(true), deletes: true, ..Default::default() };
    let selection = Search::new(deletion).unwrap().plan(&map, &wire::CollectionInfo::default(), None);
    assert_eq!(selection.unwrap().select.id_order(), wire::IdOrder::Text);
}

#[test]
fn an_index_or_a_numeric_bound_orders_a_partition_by_the_stored_sort() {
    let (plain, indexed) = (current([]), current([of_partition(IndexField::number("sort"), true)]));
    for (filter, is_by_field) in [("", false), ("sort != null", false), ("sort > 4", true)] {
        let plan =
            |map: &ClusterMap| planned(map, Some("p"), json!({"filter": filter, "orderBy": "sort"})).unwrap();
        let (without, with) = (plan(&plain), plan(&indexed));
        assert_eq!([without.sorts(), with.index.is_some()], [is_by_field, true], "{filter}");
        assert_eq!(without.sorted_instead.is_some_and(|other| !other.sorts()), is_by_field, "{filter}");
    }
}

#[test]
fn an_index_on_the_filter_serves_a_partition_by_sort_whenever_it_was_created() {
    let with_sort = |keeps_nulls| {
        let mut index = of_partition(IndexField::string("status"), keeps_nulls);
        index.fields.push(wire::IndexField { path: "sort".to_owned(), ..Default::default() });
        index
    };
    let without_sort = of_partition(IndexField::string("status"), true);
    for index in [without_sort, with_sort(true), with_sort(false)] {
        let query = json!({"filter": "status = \"open\"", "orderBy": "sort desc"});
        let plan = planned(&current([index.clone()]), Some("p"), query).unwrap();
        assert_eq!((plan.index.is_some(), plan.scan.reverse, plan.sorts()), (true, true, false), "{index:?}");
    }
}

#[test]
fn a_write_doubts_a_lone_bound_that_an_id_of_digits_passes_only_as_text() {
    for (filter, id, is_doubted) in [
        (r#"id > "10""#, "2", true),
        (r#"NOT id >= "9""#, "10", true),
        (r#"id > "10""#, "11", false),
        (r#"id > "10""#, "a", false),
        (r#"id >= "2027""#, "20270101", false),
        (r#"id >= "2026" AND id < "2027""#, "20260301", false),
    ] {
        let deletion = QueryRequest {
            filter: Some(filter.to_owned()),
            scan: Some(true),
            deletes: true,
            ..Default::default()
        };
        let selection = Search::new(deletion)
            .unwrap()
            .plan(&current([]), &wire::CollectionInfo::default(), None)
            .unwrap();
        let page = [wire::Document { id: id.to_owned(), ..Default::default() }];
        assert!(selection.guard.is_some());
        assert_eq!(
            selection.key_doubt.and_then(|doubt| doubt.raised_by(&page)).is_some(),
            is_doubted,
            "{filter} on {id}"
        );
    }
}
