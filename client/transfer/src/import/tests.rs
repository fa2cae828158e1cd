use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use axum::extract::{Path as UrlPath, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json as Body, Router};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{
    BatchItem, BatchOp, BatchReply, BatchWriteRequest, ClusterStatus, Collection, CollectionOptions, Object,
    Page,
};

use super::read::tests::{findings, windows};
use super::rows::Document;
use super::*;

#[test]
fn a_request_meets_few_shards_and_none_is_too_large() {
    let text: String = (0..3200).map(|id| format!("{{\"id\":\"user-{id}\"}}\n")).collect();
    let window = windows(text, "").remove(0);
    let requests = requests::split(window.documents, 100);
    assert_eq!(requests.len(), 32);
    // Of 32 equal parts of the space.
    let shards = |request: &Vec<Document>| {
        let shard = |document: &Document| borough_proto::cluster::key::hash_id(&document.item.id) >> 59;
        request.iter().map(shard).collect::<std::collections::BTreeSet<_>>().len()
    };
    let met: usize = requests.iter().map(shards).sum();
    assert!(met <= 64, "{met} entries of logs; in the file's order there are about 30 for each request");
    let mut lines: Vec<_> = requests.iter().flatten().map(|document| document.place.line).collect();
    lines.sort_unstable();
    assert!(lines.into_iter().eq(1..=3200), "each once");
    let large: String =
        (0..12).map(|id| format!("{{\"id\":{id},\"x\":\"{}\"}}\n", "x".repeat(900_000))).collect();
    let window = windows(large, "").remove(0);
    let sizes: Vec<_> = requests::split(window.documents, 100).iter().map(Vec::len).collect();
    assert_eq!(sizes, [4, 4, 4]);
}

#[test]
fn what_is_on_its_way_is_for_many_shards_and_comes_to_each_in_order() {
    let text: String = (0..20_000).map(|id| format!("{{\"id\":\"user-{id}\"}}\n")).collect();
    let window = windows(text, "").remove(0);
    let requests = requests::side_by_side(requests::split(window.documents, 100));
    assert_eq!(requests.iter().map(Vec::len).sum::<usize>(), 20_000);
    let hash = |document: &Document| borough_proto::cluster::key::hash_id(&document.item.id);
    let first: Vec<_> = requests.iter().map(|request| hash(&request[0])).collect();
    // Eight shards of one size: what travels together, 32 requests, is for all of them.
    for together in first.as_chunks::<32>().0 {
        let shards: std::collections::BTreeSet<_> = together.iter().map(|hash| hash >> 61).collect();
        assert_eq!(shards.len(), 8, "{together:?}");
    }
    let mut last = std::collections::BTreeMap::new();
    // A 32nd of the space may be the end of one stretch and the beginning of the next: a step back at most.
    let back = first.iter().filter(|&&hash| last.insert(hash >> 59, hash) > Some(hash)).count();
    assert!(back <= 32, "{back} of {}", first.len());
}

#[test]
fn a_gap_in_the_finished_rows_is_never_skipped() {
    let mut done = progress::RowSet::default();
    (0..300).rev().filter(|&row| row != 130).for_each(|row| done.insert(row));
    assert_eq!((0..302).filter(|&row| !done.contains(row)).collect::<Vec<_>>(), [130, 300, 301]);
}

/// A router that keeps documents in memory and fails as it is told.
#[derive(Debug, Default)]
struct Scripted {
    collections: BTreeMap<String, bool>,
    documents: BTreeMap<(String, Option<String>), String>,
    /// Of that many items to come, every other one is refused for load.
    refusals: u32,
    /// Requests that are answered with 503 as a whole.
    outages: u32,
    /// Requests until the caller's token is not good any more.
    welcome: Option<u32>,
    /// This id is refused for good.
    hated: Option<String>,
    items: u64,
}

type Shared = State<Arc<Mutex<Scripted>>>;

fn problem(kind: ProblemType) -> Response {
    (StatusCode::from_u16(kind.status()).unwrap(), Body(Problem::new(kind, "as scripted"))).into_response()
}

fn collection(name: String, sort_key: bool) -> Body<Collection> {
    let mut collection = Collection::default();
    (collection.name, collection.sort_key) = (name, sort_key);
    Body(collection)
}

async fn get_collection(State(script): Shared, UrlPath(name): UrlPath<String>) -> Response {
    match script.lock().unwrap().collections.get(&name) {
        Some(&sort_key) => collection(name, sort_key).into_response(),
        None => problem(ProblemType::CollectionNotFound),
    }
}

async fn put_collection(
    State(script): Shared,
    UrlPath(name): UrlPath<String>,
    Body(options): Body<CollectionOptions>,
) -> Response {
    script.lock().unwrap().collections.insert(name.clone(), options.sort_key);
    (StatusCode::CREATED, collection(name, options.sort_key)).into_response()
}

async fn batch_write(State(script): Shared, Body(request): Body<BatchWriteRequest>) -> Response {
    let mut script = script.lock().unwrap();
    if script.outages > 0 {
        script.outages -= 1;
        return problem(ProblemType::Unavailable);
    }
    match &mut script.welcome {
        Some(0) => return problem(ProblemType::Unauthorized),
        Some(left) => *left -= 1,
        None => {}
    }
    let mut reply = BatchReply::default();
    for write in request.writes {
        let BatchOp::Put(Object(put)) = write else { panic!("only puts are expected") };
        script.items += 1;
        let kind = if script.hated.as_ref() == Some(&put.id) {
            Some(ProblemType::InvalidMerge)
        } else if script.refusals > 0 {
            script.refusals -= 1;
            (script.refusals % 2 == 0).then_some(ProblemType::Overloaded)
        } else {
            None
        };
        if kind.is_none() {
            script.documents.insert((put.id.clone(), put.sort.clone()), put.document.get().to_owned());
        }
        reply.items.push(BatchItem {
            id: put.id,
            sort: put.sort,
            status: kind.map_or(201, ProblemType::status),
            etag: Some("\"1\"".to_owned()),
            problem: kind.map(|kind| Problem::new(kind, "as scripted")),
            ..Default::default()
        });
    }
    Body(reply).into_response()
}

/// One document at most.
async fn list(State(script): Shared) -> Response {
    let script = script.lock().unwrap();
    let first = script.documents.values().next().cloned();
    let items = first.into_iter().map(|json| serde_json::value::RawValue::from_string(json).unwrap());
    Body(Page { items: items.collect(), next_page_token: None, warnings: Vec::new() }).into_response()
}

async fn serve(script: Scripted) -> (Arc<Mutex<Scripted>>, String, TaskTracker) {
    let script = Arc::new(Mutex::new(script));
    let app = Router::new()
        .route("/admin/v1/cluster", get(|| async { Body(ClusterStatus::default()) }))
        .route("/admin/v1/collections/{name}", get(get_collection).put(put_collection))
        .route("/v1/{call}", post(batch_write).get(list))
        // As a router from before indexes answers.
        .fallback(|| async { problem(ProblemType::NotFound) })
        .layer(axum::middleware::map_response(crate::testing::as_router))
        .with_state(Arc::clone(&script));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let tasks = TaskTracker::new();
    tasks.spawn(async move { axum::serve(listener, app).await });
    (script, url, tasks)
}

async fn run(args: ImportArgs) -> Result<()> {
    super::run(args, CancellationToken::new()).await
}

fn arguments(url: &str, file: PathBuf) -> ImportArgs {
    let flags = "--id userId --sort id --batch 10 --concurrency 4";
    read::tests::arguments(&format!("posts {} {flags} --router {url}", file.display()))
}

fn posts(dir: &std::path::Path, count: u64) -> (PathBuf, Vec<String>) {
    let lines: Vec<_> =
        (0..count).map(|n| format!("{{\"userId\": {}, \"id\":{n}, \"n\":{n}.50}}", n % 7)).collect();
    let path = dir.join("posts.ndjson");
    std::fs::write(&path, lines.join("\n")).unwrap();
    (path, lines)
}

#[tokio::test]
async fn every_document_arrives_although_the_cluster_refuses_for_load() {
    let dir = tempfile::tempdir().unwrap();
    let (file, lines) = posts(dir.path(), 205);
    let (script, url, _tasks) = serve(Scripted { refusals: 100, outages: 3, ..Scripted::default() }).await;
    run(arguments(&url, file.clone())).await.unwrap();
    let script = script.lock().unwrap();
    assert_eq!(script.collections.get("posts"), Some(&true), "created, with a sort key");
    let mut stored: Vec<_> = script.documents.values().cloned().collect();
    let mut sent = lines;
    stored.sort();
    sent.sort();
    assert_eq!(stored, sent);
    assert!(!progress::path_of(&file).exists());
}

#[tokio::test]
async fn a_refused_document_is_reported_and_the_others_are_written() {
    let dir = tempfile::tempdir().unwrap();
    let (file, _) = posts(dir.path(), 70);
    let (script, url, _tasks) = serve(Scripted { hated: Some("3".to_owned()), ..Scripted::default() }).await;
    let error = run(arguments(&url, file)).await.unwrap_err();
    assert!(error.to_string().contains("10 rows"), "{error:#}");
    assert_eq!(script.lock().unwrap().documents.len(), 60);
}

/// Runs an import of 100 rows that fails after five requests, applies `change`, and runs it again.
async fn resumed(
    hated: Option<&str>,
    change: impl FnOnce(&mut Scripted, &mut ImportArgs),
) -> (Scripted, Result<()>) {
    let dir = tempfile::tempdir().unwrap();
    let (file, _) = posts(dir.path(), 100);
    let hated = hated.map(str::to_owned);
    let (script, url, _tasks) = serve(Scripted { welcome: Some(5), hated, ..Scripted::default() }).await;
    let mut args = arguments(&url, file);
    let error = run(args.clone()).await.unwrap_err();
    assert!(error.to_string().contains("run the same command to resume"), "{error:#}");
    script.lock().unwrap().welcome = None;
    change(&mut script.lock().unwrap(), &mut args);
    let result = run(args).await;
    (std::mem::take(&mut script.lock().unwrap()), result)
}

#[tokio::test]
async fn a_resumed_import_sends_only_unfinished_rows_and_keeps_its_counts() {
    let (script, result) = resumed(Some("3"), |_, _| {}).await;
    assert_eq!((script.items, script.documents.len()), (100, 86));
    assert_eq!(result.unwrap_err().to_string(), "14 rows could not be imported");
}

#[tokio::test]
async fn an_emptied_collection_or_other_options_start_the_import_over() {
    let (script, result) = resumed(None, |script, _| script.documents.clear()).await;
    assert_eq!((script.documents.len(), result.is_ok()), (100, true));
    let (script, _) = resumed(None, |script, _| *script = Scripted::default()).await;
    assert_eq!(script.documents.len(), 100);
    let (script, _) = resumed(None, |script, args| (script.items, args.if_absent) = (0, true)).await;
    assert_eq!(script.items, 100);
}

#[tokio::test]
async fn a_collection_of_the_other_kind_and_a_missing_one_are_refused_before_anything_is_sent() {
    let dir = tempfile::tempdir().unwrap();
    let (file, _) = posts(dir.path(), 10);
    let (script, url, _tasks) = serve(Scripted::default()).await;
    let mut args = arguments(&url, file.clone());
    args.no_create = true;
    let error = run(args.clone()).await.unwrap_err();
    assert!(error.to_string().contains("no such collection"), "{error:#}");
    script.lock().unwrap().collections.insert("posts".to_owned(), false);
    let error = run(arguments(&url, file.clone())).await.unwrap_err();
    assert!(error.to_string().contains("--sort"), "{error:#}");
    script.lock().unwrap().collections.insert("posts".to_owned(), true);
    (args.id, args.sort) = ("id".to_owned(), None);
    let error = run(args).await.unwrap_err();
    assert!(error.to_string().contains("--sort"), "{error:#}");
    assert_eq!(script.lock().unwrap().items, 0);
}

/// Imports `text` into the collection `c`.
async fn import(url: &str, text: &str, flags: &str) -> Result<()> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("input");
    std::fs::write(&file, text).unwrap();
    run(read::tests::arguments(&format!("c {} {flags} --router {url}", file.display()))).await
}

#[tokio::test]
async fn empty_input_creates_the_collection() {
    let (script, url, _tasks) = serve(Scripted::default()).await;
    import(&url, "", "--sort at").await.unwrap();
    assert_eq!(script.lock().unwrap().collections.get("c"), Some(&true));
}

#[tokio::test]
async fn a_sorted_export_without_its_flag_creates_no_collection() {
    let items = "{\"id\":1,\"sort\":\"a\"}\n{\"id\":1,\"sort\":\"b\"}\n";
    let (script, url, _tasks) = serve(Scripted::default()).await;
    let error = import(&url, items, "").await.unwrap_err().to_string();
    assert!(error.contains("--sort sort"), "{error}");
    assert!(script.lock().unwrap().collections.is_empty());
    import(&url, items, "--sort sort").await.unwrap();
}

#[tokio::test]
async fn a_dry_run_finds_different_rows_with_one_key() {
    let (_, url, _tasks) = serve(Scripted::default()).await;
    let rows = "id,n\n1,a\n1,a\n1,b\n2,b";
    assert_eq!(import(&url, rows, "--dry-run").await.unwrap_err().to_string(), "1 row could not be imported");
    import(&url, rows, "--dry-run --replace").await.unwrap();
}

#[test]
fn a_renamed_collection_still_refers_to_itself_and_to_other_targets() {
    let export = r#"{"boroughExport":{"version":1,"all":false}}
{"collection":{"name":"a","options":{},"references":{"own":{"field":"f","to":"a"},"other":{"field":"g","to":"b","onDelete":"cascade"}}}}
{"end":{"collections":1,"documents":0}}
"#;
    let error = findings(export, &read::tests::arguments("c -")).0.result.unwrap_err().to_string();
    assert!(error.contains("--enforce-references"), "{error}");
    let found = findings(export, &read::tests::arguments("c - --enforce-references")).0;
    found.result.unwrap();
    let (collection, references) = &found.references[0];
    assert_eq!([collection, &references["own"].to, &references["other"].to], ["c", "c", "b"]);
}
