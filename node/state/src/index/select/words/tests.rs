//! Searches in one shard, through a word index and by a scan.

use std::sync::Arc;

use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::data::work::BUDGET_DEFAULT;
use borough_proto::limits::{DOCUMENT_BYTES_MAX, INDEXED_WORDS_MAX};
use borough_proto::rest::http_api::{IndexDefinition, IndexField, QueryRequest};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::{self, IndexState, OpStatus};
use borough_query::planner::search::Search;
use proptest::prelude::*;
use serde_json::json;

use crate::index::audit::Audit;
use crate::index::{Indexes, Merge, Selector, is_row};
use crate::tests::{Shard, budgeted, delete, dump, put, unit};

fn index() -> wire::IndexInfo {
    let definition = IndexDefinition::new([IndexField::words("a"), IndexField::words("b")]);
    let tokenizer = wire::Tokenizer::Format7.into();
    wire::IndexInfo { tokenizer, id: 2, collection: 1, state: IndexState::Ready.into(), ..definition.into() }
}

fn build(shard: &mut Shard) {
    for task in [Task::Define(index()), Task::Backfill(wire::Backfill { index: 2, ..Default::default() })] {
        let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
        shard.apply(wire::Command { index_task, ..Default::default() });
    }
}

fn built() -> Shard {
    let mut shard = Shard::default();
    build(&mut shard);
    shard
}

struct Found {
    ids: Vec<String>,
    rows_read: u64,
}

/// Reads in small pages and short chunks.
fn search(shard: &Shard, fields: &str, text: &str, scan: bool) -> Found {
    let map = ClusterMap::try_from(wire::ClusterMap {
        format: format::V7,
        indexes: vec![index()],
        ..Default::default()
    })
    .unwrap();
    let mut request = QueryRequest::default();
    (request.filter, request.scan) = (Some(format!("WORDS({fields}) MATCH {}", json!(text))), Some(scan));
    let collection = wire::CollectionInfo { id: 1, ..Default::default() };
    let plan = Search::new(request).unwrap().plan(&map, &collection, None).unwrap();
    assert_eq!(plan.scans(), scan);
    let (mut found, mut after) = (Found { ids: Vec::new(), rows_read: 0 }, None);
    loop {
        let page = wire::IndexScan { limit: 3, limit_bytes: 1 << 20, ..plan.scan.clone() };
        let select = wire::Select { after, rows_max: 5, bytes_max: u32::MAX, ..plan.select.clone() };
        let mut merge = Merge::new(Arc::new(Selector::new(page, select).unwrap()), [0]);
        while !merge.advance(&[&shard.view], |steps| steps < 4).unwrap() {}
        found.rows_read += merge.reply.rows_read;
        found.ids.extend(merge.reply.items.iter().map(|item| item.document.as_ref().unwrap().id.clone()));
        after = merge.reply.resume.clone();
        if after.is_none() {
            found.ids.sort_unstable();
            return found;
        }
    }
}

fn rows(shard: &Shard) -> usize {
    dump(&shard.view).iter().filter(|(key, _)| is_row(key)).count()
}

fn text(words_max: usize) -> impl Strategy<Value = String> {
    let word = "[abÁ]{1,2}|c[a-h]{2}|[東京都]{1,4}|x{31}[aéя]{0,2}|[.]|[ab]['\u{ad}][ab]|[ກຂ]{1,3}|1";
    prop::collection::vec(word, 0..=words_max).prop_map(|words| words.join(" "))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_index_finds_what_a_scan_finds(
        writes in prop::collection::vec((0..30_u8, text(12), text(4), 0..8_u8), 20..60),
        built_at in 0..20_usize,
        texts in prop::collection::vec(text(3), 12),
    ) {
        let mut shard = Shard::default();
        for (number, (id, a, b, kind)) in writes.into_iter().enumerate() {
            if number == built_at {
                build(&mut shard);
            }
            let (id, body) = (id.to_string(), json!({"a": a, "b": [b, 1]}).to_string());
            shard.op(0, if kind == 0 { delete(&id) } else { put(&id, &body) });
        }
        let mut audit = Audit::new(Arc::new(Indexes::load(&shard.view).unwrap()));
        dump(&shard.view).iter().for_each(|entry| audit.add(entry).unwrap());
        prop_assert!(audit.differences().is_empty());
        for text in texts.iter().map(String::as_str).chain(["c", "a c", "東"]) {
            for fields in ["a, b", "b"] {
                let [indexed, scanned] = [false, true].map(|scan| search(&shard, fields, text, scan).ids);
                prop_assert_eq!(indexed, scanned, "{} in {}", text, fields);
            }
        }
    }
}

#[test]
fn a_search_reads_the_rows_of_its_rarest_word() {
    let mut shard = built();
    for number in 0..400 {
        let rare = if number % 40 == 0 { "ox" } else { "" };
        shard.op(0, put(&number.to_string(), &json!({"a": format!("everywhere {rare}")}).to_string()));
    }
    for text in ["o", "ox everywhere", "everywhere ox", "everywhere o"] {
        let Found { ids, rows_read } = search(&shard, "a", text, false);
        assert!(ids.len() == 10 && rows_read < 20, "{text}: {ids:?} from {rows_read} rows");
    }
}

#[test]
fn long_text_is_neither_refused_nor_missed() {
    let mut shard = built();
    let many: Vec<_> = (0..INDEXED_WORDS_MAX).map(|number| format!("w{number}")).collect();
    for (text, status, expected) in [
        (many.join(" ") + " w7", OpStatus::Created, INDEXED_WORDS_MAX),
        (many.join(" ") + " more", OpStatus::Replaced, 1),
        ("a ".repeat(DOCUMENT_BYTES_MAX / 2 - 10) + "w7", OpStatus::Replaced, 1),
        ("w7 w7".to_owned(), OpStatus::Replaced, 1),
    ] {
        let mut op = put("long", &json!({"a": text}).to_string());
        if status == OpStatus::Replaced {
            op.options.get_or_insert_default().condition = Some(r#"WORDS(a) MATCH "w7""#.to_owned());
        }
        let command = budgeted(Some(BUDGET_DEFAULT), &[], vec![unit(vec![op])]);
        let reply = shard.apply(wire::Command { format: format::V6, ..command });
        assert_eq!((reply.units[0].ops[0].status(), rows(&shard)), (status, expected));
        assert_eq!(search(&shard, "a", "w7 w", false).ids, ["long"]);
    }
}

#[test]
fn the_budget_counts_only_the_rows_that_change() {
    let mut shard = built();
    let many: Vec<_> = (0..4000).map(|number| format!("w{number}")).collect();
    let mut write = |budget: u64, last: &str| {
        let op = put("one", &json!({"a": many.join(" "), "b": last}).to_string());
        shard.apply(budgeted(Some(budget), &[], vec![unit(vec![op])])).units[0].ops[0].status()
    };
    assert_eq!(write(1_000_000, "x"), OpStatus::TooMuchWork);
    assert_eq!(write(BUDGET_DEFAULT, "x"), OpStatus::Created);
    assert_eq!(write(1_000_000, "y"), OpStatus::Replaced);
}
