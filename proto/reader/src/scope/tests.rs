//! Which plans stay within a caller's ids.

use borough_proto::rest::http_api::{IndexDefinition, IndexField};
use borough_query::planner::search::Search;
use serde_json::json;

use super::*;

fn notes() -> wire::CollectionInfo {
    wire::CollectionInfo { id: 1, name: "notes".to_owned(), sort_key: true, ..Default::default() }
}

/// `n` has an index of each scope.
fn map() -> ClusterMap {
    let index = |(id, partition_scope)| wire::IndexInfo {
        id,
        collection: 1,
        partition_scope,
        state: wire::IndexState::Ready.into(),
        ..IndexDefinition::new([IndexField::number("n")]).into()
    };
    let indexes = [(2, false), (3, true)].map(index).into();
    ClusterMap::try_from(wire::ClusterMap { collections: vec![notes()], indexes, ..Default::default() })
        .unwrap()
}

/// Every form of request that reads `partition`, or else the collection.
fn scans(map: &ClusterMap, partition: Option<&str>) -> Vec<wire::IndexScan> {
    let mut scans = Vec::new();
    for request in [json!({"scan": true}), json!({"filter": "n > 1"}), json!({"filter": "n IN (1, 2)"})] {
        let search = Search::new(serde_json::from_value(request).unwrap()).unwrap();
        let selection = search.plan(map, &notes(), partition).unwrap();
        if let Some(ranges) = selection.ranges() {
            scans.push(wire::IndexScan { index: selection.scan.index, ranges, ..Default::default() });
        }
        scans.push(wire::IndexScan { select: Some(Box::new(selection.select)), ..selection.scan });
    }
    scans.push(wire::IndexScan { size: true, partition: partition.map(str::to_owned), ..Default::default() });
    scans
}

#[test]
fn only_the_scans_of_a_readable_partition_pass() {
    let map = map();
    for (partition, passes) in
        [(Some("ann"), true), (Some("anna"), false), (Some("bob"), false), (None, false)]
    {
        for scan in scans(&map, partition) {
            assert_eq!(stays_within(&map, &scan, &["eve", "ann"]), passes, "{partition:?}: {scan:?}");
            assert!(!stays_within(&map, &scan, &[]), "{scan:?}");
        }
    }
}

#[test]
fn a_scan_that_only_starts_in_the_partition_does_not_pass() {
    let (map, prefix) = (map(), partition_prefix("ann"));
    let until = |end: Vec<u8>| wire::IndexScan {
        index: 3,
        ranges: vec![wire::PositionRange { start: prefix.clone().into(), end: end.into() }],
        ..Default::default()
    };
    let inside = until(after(&prefix));
    assert!(stays_within(&map, &inside, &["ann"]));
    for scan in [
        until(Vec::new()),
        until(after(&after(&prefix))),
        wire::IndexScan { ranges: Vec::new(), ..inside.clone() },
        wire::IndexScan { select: Some(Box::default()), ..inside.clone() },
        wire::IndexScan { index: 0, count: true, ..inside.clone() },
        wire::IndexScan { index: 2, ..inside.clone() },
    ] {
        assert!(!stays_within(&map, &scan, &["ann"]), "{scan:?}");
    }
}
