//! Which plan a query in a URL gets, and how the others are refused.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{IndexDefinition, IndexField};
use borough_proto::wire::IndexState;

use super::*;

/// Has indexes on `tenant, price` and on `sku`, and then `more`.
fn map(more: Option<IndexDefinition>) -> ClusterMap {
    let by_price = IndexDefinition::new([IndexField::string("tenant"), IndexField::number("price")]);
    let all = [by_price, IndexDefinition::new([IndexField::string("sku")])].into_iter().chain(more);
    let ready = |(id, index): (u32, IndexDefinition)| wire::IndexInfo {
        id,
        state: IndexState::Ready.into(),
        ..index.into()
    };
    let indexes = (1..).zip(all).map(ready).collect();
    ClusterMap::try_from(wire::ClusterMap { indexes, ..Default::default() }).unwrap()
}

/// Plans a query string without escapes. The collection is sorted if the query mentions an id.
fn plan(map: &ClusterMap, partition: Option<&str>, query: &str) -> Result<Selection, Problem> {
    let (mut filter, mut order_by, mut token, mut equal) = ("", "", None, Vec::new());
    for (name, value) in query.split('&').filter_map(|pair| pair.split_once('=')) {
        match name {
            "filter" => filter = value,
            "orderBy" => order_by = value,
            "pageToken" => token = Some(value),
            _ => equal.push((name.to_owned(), value.to_owned())),
        }
    }
    let sort_key = partition.is_some() || query.contains("id=");
    let collection = wire::CollectionInfo { sort_key, ..Default::default() };
    UrlQuery { filter, order_by, equal: &equal, page_size: None, page_token: token }.plan(
        map,
        &collection,
        partition,
    )
}

fn as_query(map: &ClusterMap, query: &str) -> Selection {
    plan(map, None, query).unwrap_or_else(|problem| panic!("{query}: {}", problem.detail))
}

#[test]
fn a_url_gets_the_plan_of_the_same_posted_query() {
    let (map, collection) = (map(None), wire::CollectionInfo::default());
    for (filter, order_by) in [
        (r#"tenant="acme" AND price>3"#, "price desc"),
        (r#"tenant IN ("a", "b")"#, ""),
        (r#"tenant="acme" AND color="red""#, ""),
        (r#"tenant="acme" AND price!=3"#, "price desc"),
        (r#"tenant="acme""#, "color"),
        (r#"tenant="acme" OR sku LIKE "a%""#, ""),
        (r#"tenant>"a" AND price>1"#, ""),
        (r#"id IN ("a", "b")"#, ""),
    ] {
        let request = serde_json::from_value(json!({"filter": filter, "orderBy": order_by})).unwrap();
        let posted = Search::new(request).unwrap().plan(&map, &collection, None).unwrap();
        let listed = as_query(&map, &format!("filter={filter}&orderBy={order_by}"));
        assert_eq!((listed.explain(), listed.token(b"rank")), (posted.explain(), posted.token(b"rank")));
        assert!(UrlQuery { filter, ..Default::default() }.plan_count(&map, &collection).is_ok(), "{filter}");
    }
}

#[test]
fn the_nodes_test_the_parameters_that_the_chosen_index_does_not_serve() {
    let selection = as_query(&map(None), r#"filter=a=1 OR b=2&tenant=7&price=5&sku=" OR "#);
    let expected = r#"(a=1 OR b=2) AND "tenant" = "7" AND "price" = 5 AND "sku" = "\" OR ""#;
    assert_eq!(selection.select.filter, expected);
}

#[test]
fn a_named_partition_is_preferred_to_an_index_for_a_part_of_the_filter() {
    let map = map(None);
    // `:query` would read the index on `sku`, which has the rows of all partitions.
    let named = as_query(&map, "id=acme&sku=a");
    assert_eq!(named.partition.as_deref(), Some("acme"));
    assert_eq!(named.select.filter, r#""id" = "acme" AND "sku" = "a""#);
    let next = as_query(&map, &format!("id=acme&sku=a&pageToken={}", named.token(b"rank")));
    assert_eq!((next.partition.as_deref(), next.after.as_deref()), (Some("acme"), Some(&b"rank"[..])));
}

#[test]
fn a_parameter_may_name_a_field_in_the_where_of_an_index() {
    let open = IndexDefinition::new([IndexField::string("owner")]).only_where(r#"state="open""#);
    assert_eq!(as_query(&map(Some(open)), "owner=b&state=open").scan.index, 3);
}

#[test]
fn a_token_fits_only_its_query() {
    let map = map(None);
    let token = as_query(&map, "tenant=a&orderBy=price").token(b"rank");
    for (query, fits) in [
        (r#"filter="tenant"="a"&orderBy=tenant desc, price ASC"#, true),
        ("tenant=a&orderBy=price desc", false),
        ("tenant=b&orderBy=price", false),
    ] {
        assert_eq!(plan(&map, None, &format!("{query}&pageToken={token}")).is_ok(), fits, "{query}");
    }
}

#[test]
fn a_range_continues_from_the_token_of_release_0_7() {
    let map = map(None);
    // The text "a" is 05 62 00, null is 01, and the number 0 is 04 01.
    for (query, reverse, start, end) in [
        ("tenant=a", false, &b"\x05b\0"[..], &b"\x05b\x01"[..]),
        ("tenant=a&orderBy=price desc", true, b"\x05b\0", b"\x05b\x01"),
        ("tenant=a&filter=price>0", false, b"\x05b\0\x04\x02", b"\x05b\x01"),
        ("tenant=a&filter=price<0", false, b"\x05b\0\x02", b"\x05b\0\x04\x01"),
    ] {
        let position = &b"\x05b\0rank"[..];
        let seed = xxh3_64_with_seed(end, xxh3_64_with_seed(start, 2 + u64::from(reverse)));
        let checksum = xxh3_64_with_seed(position, seed).to_be_bytes();
        let token = URL_SAFE_NO_PAD.encode([position, &checksum[..]].concat());
        let next = as_query(&map, &format!("{query}&pageToken={token}"));
        assert_eq!(next.after.as_deref(), Some(&b"rank"[..]), "{query}");
        let other = plan(&map, None, &format!("tenant=a&filter=price>7&pageToken={token}")).unwrap_err();
        assert_eq!(ProblemType::of(&other), Some(ProblemType::BadPageToken), "{query}");
    }
}

#[test]
fn such_a_token_also_continues_an_index_on_the_sort_key() {
    let index = json!({"fields": [{"field": "state"}, {"field": "sort"}], "scope": "partition"});
    let map = map(Some(serde_json::from_value(index).unwrap()));
    let at = |rest: &[u8]| [&row::partition_prefix("acme")[..], rest].concat();
    let seed = xxh3_64_with_seed(&at(b"\x05b\x01"), xxh3_64_with_seed(&at(b"\x05b\0"), 3 << 1));
    let mut token = at(b"\x05b\0rank");
    token.extend(xxh3_64_with_seed(&token, seed).to_be_bytes());
    let query = format!("state=a&orderBy=sort&pageToken={}", URL_SAFE_NO_PAD.encode(token));
    let next = plan(&map, Some("acme"), &query).unwrap();
    assert_eq!((next.scan.index, next.after.as_deref()), (3, Some(&b"rank"[..])));
}

#[test]
fn a_new_index_does_not_disturb_paging() {
    let query = r#"filter=tenant="acme" AND color="red""#;
    let token = as_query(&map(None), query).token(b"rank");
    let later = map(Some(IndexDefinition::new([IndexField::string("tenant"), IndexField::string("color")])));
    assert_eq!(as_query(&later, query).scan.index, 3);
    let continued = as_query(&later, &format!("{query}&pageToken={token}"));
    assert_eq!((continued.scan.index, continued.after.as_deref()), (1, Some(&b"rank"[..])));
    let foreign = plan(&later, None, &format!("tenant=acme&pageToken={token}")).unwrap_err();
    assert_eq!(ProblemType::of(&foreign), Some(ProblemType::BadPageToken));
}

#[test]
fn a_time_in_quotes_is_no_mistyped_value() {
    let at = serde_json::from_value(json!({"fields": [{"field": "at", "type": "timestamp"}]})).unwrap();
    assert_eq!(as_query(&map(Some(at)), r#"filter=at>"2026-01-10T00:00:00Z"&orderBy=price"#).scan.index, 3);
}

#[test]
fn a_refusal_names_an_unfit_index() {
    let tags = json!({"fields": [{"field": "tags", "array": true}]});
    let open = json!({"fields": [{"field": "owner"}], "where": r#"state="open""#});
    let (mistyped, partial) = ((ProblemType::BadParameter, "tags:VALUE"), (ProblemType::NoIndex, "state"));
    for (index, query, (kind, advice)) in [
        (&tags, r#"filter=tags>"x"&orderBy=price"#, mistyped),
        (&tags, "tags=x", mistyped),
        (&tags, "tenant=a&tags=x", mistyped),
        (&open, r#"filter=owner>"a" AND rank>1"#, partial),
        (&open, "owner=b&state=closed", partial),
    ] {
        let map = map(Some(serde_json::from_value(index.clone()).unwrap()));
        let problem = plan(&map, None, query).unwrap_err();
        assert_eq!(ProblemType::of(&problem), Some(kind), "{query}: {}", problem.detail);
        assert!(problem.detail.contains(advice), "{query}: {}", problem.detail);
    }
}

#[test]
fn a_url_never_scans_and_refuses_stray_parameters() {
    let (no_index, bad) = (ProblemType::NoIndex, ProblemType::BadParameter);
    for (partition, query, kind, advice) in [
        (None, "filter=price>1", no_index, "needs an index on (price)"),
        (None, "filter=a IN (1, 2)", no_index, "needs an index on (a)"),
        (None, r#"filter=sku="a" OR b=1"#, no_index, "branch of OR that needs an index on (b)"),
        (None, "filter=a!=1", no_index, r#":query with "scan": true"#),
        (None, "orderBy=a, b desc", no_index, "needs an index on (a, b)"),
        (None, "filter=sku IN (1 2)", bad, "a comma or )"),
        (None, "filter=a=1) OR (b=2&tenant=a", bad, "at character 4"),
        (None, "tenat=a", bad, "unknown parameter"),
        (None, "tenant=a&limit=3", bad, "use pageSize"),
        (None, "tenant=a&page_size=3", bad, "unknown parameter"),
        (None, "tenant=a&page=2", bad, "page: unknown parameter"),
        (None, "id=a&color=red", bad, "color: unknown parameter"),
        (None, r#"filter=sku IN ("a", "b")&color=red"#, bad, "color: unknown parameter"),
        (None, "tenant=a&price=x", bad, "price: does not have the type"),
        (None, "filter=sku=7", bad, "string"),
        (Some("acme"), "filter=a=1", no_index, r#""scope":"partition""#),
        (Some("acme"), "filter=a!=1", no_index, "{id}:query"),
    ] {
        let problem = plan(&map(None), partition, query).unwrap_err();
        assert_eq!((ProblemType::of(&problem), problem.can_scan), (Some(kind), false), "{query}");
        assert!(problem.detail.contains(advice), "{query}: {}", problem.detail);
    }
}

#[test]
fn an_order_falls_back_on_a_sort_of_all_documents_unless_an_index_keeps_nulls() {
    let older = map(None);
    for query in ["orderBy=sku", "orderBy=tenant desc, price desc"] {
        let first = as_query(&older, query);
        let sorted = first.sorted_instead.as_deref().unwrap();
        assert!(first.omission.is_some() && sorted.scans() && sorted.sorts(), "{query}");
        let advice = sorted.advice.as_deref().unwrap();
        assert!(advice.contains("!= null") && advice.contains("cluster upgrade"), "{advice}");
        for chosen in [&first, sorted] {
            let next = as_query(&older, &format!("{query}&pageToken={}", chosen.token(b"rank")));
            assert_eq!((next.explain(), next.after.as_deref()), (chosen.explain(), Some(&b"rank"[..])));
            assert!(next.omission.is_none(), "{query}");
        }
    }

    let mut renewed = map(Some(IndexDefinition::new([IndexField::string("sku")]))).wire().clone();
    renewed.indexes[2].keeps_nulls = true;
    let renewed = ClusterMap::try_from(renewed).unwrap();
    let first = as_query(&renewed, "orderBy=sku");
    assert!(first.scan.index == 3 && first.scan.start.is_empty() && first.omission.is_none());
    assert_eq!(as_query(&renewed, &format!("orderBy=sku&pageToken={}", first.token(b"rank"))).scan.index, 3);
}
