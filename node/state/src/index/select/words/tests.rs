//! Searches in one shard, through a word index and by a scan.

use std::sync::Arc;

use borough_proto::ClusterMap;
use borough_proto::cluster::format;
use borough_proto::data::work::BUDGET_DEFAULT;
use borough_proto::limits::{DOCUMENT_BYTES_MAX, INDEXED_WORDS_MAX};
use borough_proto::rest::http_api::{IndexDefinition, IndexField, QueryRequest};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::{self, IndexState, OpStatus};
use borough_query::planner::search::{Best, Search, Selection};
use bytes::Bytes;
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

fn build(shard: &mut Shard, lists_fields: bool) {
    let index = wire::IndexInfo { lists_fields, ..index() };
    for task in [Task::Define(index), Task::Backfill(wire::Backfill { index: 2, ..Default::default() })] {
        let index_task = Some(Box::new(wire::IndexTask { task: Some(task) }));
        shard.apply(wire::Command { index_task, ..Default::default() });
    }
}

fn built() -> Shard {
    let mut shard = Shard::default();
    build(&mut shard, true);
    shard
}

struct Found {
    ids: Vec<String>,
    rows_read: u64,
}

fn matching(fields: &str, text: &str) -> String {
    format!("WORDS({fields}) MATCH {}", json!(text))
}

fn plan(filter: &str, order_by: &str, scan: bool) -> Selection {
    let map = ClusterMap::try_from(wire::ClusterMap {
        format: format::V7,
        indexes: vec![index()],
        ..Default::default()
    })
    .unwrap();
    let mut request = QueryRequest::default();
    (request.filter, request.scan) = (Some(filter.to_owned()), Some(scan));
    request.order_by = Some(order_by.to_owned());
    let collection = wire::CollectionInfo { id: 1, ..Default::default() };
    let plan = Search::new(request).unwrap().plan(&map, &collection, None).unwrap();
    assert_eq!(plan.scans(), scan);
    plan
}

/// Reads in short chunks.
fn reply(shard: &Shard, scan: wire::IndexScan, select: wire::Select) -> wire::IndexScanReply {
    let mut merge = Merge::new(Arc::new(Selector::new(scan, select).unwrap()), [0]);
    while !merge.advance(&[&shard.view], &Indexes::default(), |steps| steps < 4).unwrap() {}
    merge.reply
}

#[derive(Default)]
struct Page {
    ranks: Vec<Bytes>,
    count: u64,
    bytes_read: u64,
}

/// The first three matches after a rank, in the stages that a router would ask for.
fn sorted_page(shard: &Shard, plan: &Selection, after: Option<&Bytes>, counts: bool) -> Page {
    let mut sort = wire::Sort { after: after.cloned(), limit: 3, counts, ..plan.sort.clone().unwrap() };
    let (mut best, mut page) = (Best::new(sort.limit, 1 << 20), Page::default());
    for stage in plan.stages(&sort) {
        if !stage.may_precede(best.cut.as_deref()) {
            break;
        }
        (sort.score_max, sort.before) = (stage.score_max, best.cut.clone());
        let scan = wire::IndexScan { limit_bytes: 1 << 20, ..stage.selection.scan.clone() };
        let mut select = stage.selection.select.clone();
        (select.sort, select.rows_max, select.bytes_max) = (Some(sort.clone()), u32::MAX, u32::MAX);
        let reply = reply(shard, scan, select);
        page.count += reply.count;
        page.bytes_read += reply.bytes_read;
        best.merge(reply);
    }
    Page { ranks: best.rows.into_keys().collect(), ..page }
}

/// The ranks of all matches, and their total.
fn ranks(shard: &Shard, plan: &Selection) -> (Vec<Bytes>, u64) {
    let (mut all, counted) = (Vec::new(), sorted_page(shard, plan, None, true));
    loop {
        let page = sorted_page(shard, plan, all.last(), false);
        if page.ranks.is_empty() {
            assert!(all.starts_with(&counted.ranks));
            return (all, counted.count);
        }
        all.extend(page.ranks);
    }
}

/// Reads in small pages.
fn search(shard: &Shard, fields: &str, text: &str, scan: bool) -> Found {
    let plan = plan(&matching(fields, text), "", scan);
    let (mut found, mut after) = (Found { ids: Vec::new(), rows_read: 0 }, None);
    loop {
        let page = wire::IndexScan { limit: 3, limit_bytes: 1 << 20, ..plan.scan.clone() };
        let select = wire::Select { after, rows_max: 5, bytes_max: u32::MAX, ..plan.select.clone() };
        let reply = reply(shard, page, select);
        found.rows_read += reply.rows_read;
        found.ids.extend(reply.items.iter().map(|item| item.document.as_ref().unwrap().id.clone()));
        after = reply.resume.clone();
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

const CONDITIONS: [&str; 6] = [
    "",
    "",
    "AND n > 3",
    r#"AND WORDS(a) MATCH "b""#,
    r#"AND NOT WORDS(b) MATCH "a""#,
    r#"AND (n > 3 OR WORDS(a) MATCH "b")"#,
];
const ORDERS: [&str; 5] = ["MATCH desc", "MATCH desc", "MATCH", "MATCH desc, n", "n desc"];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_index_finds_what_a_scan_finds(
        writes in prop::collection::vec((0..30_u8, text(12), text(4), 0..8_u8), 20..60),
        built_at in 0..20_usize,
        lists_fields in prop::bool::weighted(0.8),
        texts in prop::collection::vec(text(3), 12),
        more in prop::sample::select(&CONDITIONS[..]),
        order_by in prop::sample::select(&ORDERS[..]),
    ) {
        let mut shard = Shard::default();
        for (number, (id, a, b, kind)) in writes.into_iter().enumerate() {
            if number == built_at {
                build(&mut shard, lists_fields);
            }
            let (id, body) = (id.to_string(), json!({"a": a, "b": [b, 1], "n": kind}).to_string());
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
            let filter = format!("{} {more}", matching(if text.len() % 3 == 0 { "b" } else { "b, a" }, text));
            let [indexed, scanned] = [false, true].map(|scan| ranks(&shard, &plan(&filter, order_by, scan)));
            prop_assert_eq!(indexed, scanned, "{} by {}", filter, order_by);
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
fn a_ranked_search_reads_few_of_its_matches() {
    let mut shard = built();
    for number in 0..600_u32 {
        let word = |word: &'static str, every: u32| if number.is_multiple_of(every) { word } else { "" };
        let body = json!({"a": word("red", 7), "b": format!("{} {}", word("red", 2), word("cart", 3))});
        shard.op(0, put(&number.to_string(), &format!("{:100}", body.to_string())));
    }
    for (text, matches) in [("red cart", 114), ("red car", 114), ("cart", 200)] {
        let plan = plan(&matching("a, b", text), "MATCH desc", false);
        let first = sorted_page(&shard, &plan, None, true);
        let later = sorted_page(&shard, &plan, ranks(&shard, &plan).0.get(80), false);
        assert_eq!((first.count, later.ranks.len()), (matches, 3), "{text}");
        for page in [first, later] {
            assert!(page.bytes_read < 2000, "{text}: {}", page.bytes_read);
        }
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
