//! `expand` in queries, the Rust client and the command, and aggregates by the elements of an array.

use anyhow::{Context as _, Result, ensure};
use borough_client::Expand;
use borough_proto::limits::{EXPAND_TARGETS_MAX, PAGE_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{Aggregation, ReadKey};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, indexes};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::search::{pages, query};
use crate::commands::transfer::borough;

const MEMOS: usize = 12;
/// So many memos fill a page if their signer is expanded whole.
const MEMOS_OF_PAGE: usize = 9;

#[derive(Debug, PartialEq, serde::Deserialize)]
struct Signer {
    name: String,
}

pub async fn run(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    for collection in ["signers", "memos"] {
        http.create_collection(collection, &json!({})).await?;
    }
    let portrait = "x".repeat(PAGE_BYTES_MAX as usize / MEMOS_OF_PAGE);
    http.put("/v1/signers/ann", &json!({"name": "Ann", "portrait": portrait})).expect(201).await?;
    for n in 0..MEMOS {
        let copies = if n == 0 { json!(["ann", "bob", "ann"]) } else { json!(["bob"]) };
        let memo = json!({"n": n, "back": MEMOS - n, "desk": "a", "by": "ann", "copies": copies});
        http.put(&format!("/v1/memos/{n}"), &memo).expect(201).await?;
    }
    let n = json!({"field": "n", "type": "number"});
    indexes::create(http, "memos", "byN", &json!({"fields": [n]})).await?;
    indexes::create(http, "memos", "byDesk", &json!({"fields": [{"field": "desk"}, n], "scope": "global"}))
        .await?;
    for (name, field) in [("signer", "by"), ("copies", "copies")] {
        let path = format!("/admin/v1/collections/memos/references/{name}");
        let answer = http.put(&path, &json!({"field": field, "to": "signers"})).send().await?;
        ensure!(answer.status < 300, "{}", answer.json()?);
    }
    short_pages(http).await?;
    Box::pin(in_client(cluster)).await?;
    commands(http).await?;
    huge_array(http).await?;
    huge_array_among_long_values(http).await?;
    Box::pin(huge_array_in_batch(cluster)).await
}

/// However the matches are found, pages that their targets fill give the same documents as plain ones.
async fn short_pages(http: &Http) -> Result<()> {
    for mut body in [
        json!({"scan": true}),
        json!({"filter": "n >= 0", "orderBy": "n desc", "skip": 1}),
        json!({"filter": "desk = \"a\"", "orderBy": "n"}),
        json!({"scan": true, "orderBy": "back"}),
    ] {
        body["fields"] = json!(["n"]);
        let plain = pages(http, "memos", body.clone()).await?;
        body["expand"] = json!({"signer": true});
        let first = query(http, "memos", &body).await?;
        let mut items = first["items"].as_array().context("no items")?.clone();
        check_eq!(items.len(), MEMOS_OF_PAGE, "{body}");
        body["pageToken"] = first["nextPageToken"].clone();
        items.extend(pages(http, "memos", body.clone()).await?);
        for item in &mut items {
            let expanded =
                item.as_object_mut().and_then(|item| item.remove("expanded")).context("not expanded")?;
            check_eq!(expanded["signer"]["name"], "Ann");
        }
        check_eq!(items, plain, "{body}");
    }
    Ok(())
}

async fn in_client(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let (name, ann) = (|| Expand::only(["name"]), || Some(Signer { name: "Ann".to_owned() }));
    for client in [http.rust_client().build()?, http.rust_client().direct(cluster.seeds()).build()?] {
        let memos = client.collection::<Value>("memos");
        let memo = memos.get("0").expand("copies", name()).await?.context("no memo")?;
        check_eq!(memo.expanded::<Vec<Option<Signer>>>("copies")?, Some(vec![ann(), None, ann()]));
        ensure!(memo.expanded::<Signer>("signer").is_err(), "a reference that was not expanded looks null");

        let search = memos.search().equals("n", 3).fields::<Value>(["n"]).expand("signer", name());
        let found = search.first().await?.context("no match")?;
        check_eq!((&found.value, found.expanded::<Signer>("signer")?), (&json!({"n": 3}), ann()));

        let keys = ["none", "1"].map(|id| ReadKey::new("memos", id).fields(["n"]).expand("signer", name()));
        let last = client.batch_get::<Value>(keys).await?.pop().context("no items")??.context("no memo")?;
        check_eq!((&last.value, last.expanded::<Signer>("signer")?), (&json!({"n": 1}), ann()));

        let groups = memos.search().scan().aggregate(&[".copies[]"], &[("n", Aggregation::count())]).await?;
        let group = |id: &str, n: usize| json!({"group": {".copies[]": id}, "values": {"n": n}});
        check_eq!(json!(groups), json!([group("ann", 1), group("bob", MEMOS)]));
    }
    Ok(())
}

async fn commands(http: &Http) -> Result<()> {
    for command in ["get memos 1", "query memos --filter n=1"] {
        let printed = borough(http, &format!("{command} --expand copies,signer.name"), "", 0).await?;
        let item: Value = serde_json::from_str(&printed.out)?;
        check_eq!(item["expanded"], json!({"copies": [null], "signer": {"name": "Ann"}}), "{command}");
    }
    let printed = borough(http, "aggregate memos --filter n=1 --group-by .copies[]", "", 0).await?;
    check_eq!(printed.out, "{\"group\":{\".copies[]\":\"bob\"},\"values\":{}}\n");
    Ok(())
}

/// A page ends before a document that names more than a response holds, and the refusal of the next names it.
async fn huge_array(http: &Http) -> Result<()> {
    for (id, n, copies) in
        [("many", 3, json!(vec![1; EXPAND_TARGETS_MAX + 1])), ("large", 7, json!(vec!["ann"; 20]))]
    {
        let memo = json!({"n": n, "back": n, "by": "ann", "copies": copies});
        http.put(&format!("/v1/memos/{id}"), &memo).expect(201).await?;
    }
    for (mut body, culprit) in [
        (json!({"filter": "n >= 2", "orderBy": "n"}), "many"),
        (json!({"filter": "back >= 6", "scan": true, "orderBy": "back"}), "large"),
    ] {
        body["expand"] = json!({"copies": true, "signer": ["name"]});
        let mut page = query(http, "memos", &body).await?;
        check_eq!(page["items"][0]["expanded"]["signer"]["name"], "Ann");
        body["pageToken"] = page["nextPageToken"].take();
        let detail =
            http.post("/v1/memos:query", &body).refused(ProblemType::QueryTooCostly).await?.detail.clone();
        ensure!(detail.contains(&format!("{culprit:?}")) && detail.contains("expand fewer"), "{detail}");
    }
    Ok(())
}

/// No page can end between these two documents.
async fn huge_array_among_long_values(http: &Http) -> Result<()> {
    for (id, copies) in [("long1", 1), ("long2", EXPAND_TARGETS_MAX + 1)] {
        let memo = json!({"title": format!("{}{id}", "a".repeat(5000)), "copies": vec![1; copies]});
        http.put(&format!("/v1/memos/{id}"), &memo).expect(201).await?;
    }
    let body =
        json!({"scan": true, "filter": "title != null", "orderBy": "title", "expand": {"copies": true}});
    let detail =
        http.post("/v1/memos:query", &body).refused(ProblemType::QueryTooCostly).await?.detail.clone();
    ensure!(detail.contains("long2"), "{detail}");
    Ok(())
}

/// In a batch, only that document fails.
async fn huge_array_in_batch(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    for client in [http.rust_client().build()?, http.rust_client().direct(cluster.seeds()).build()?] {
        let keys = ["many", "1"].map(|id| ReadKey::new("memos", id).expand("copies", Expand::all()));
        let results = client.batch_get::<Value>(keys).await?;
        let kind = results[0].as_ref().err().and_then(|error| ProblemType::of(error.problem()?));
        check_eq!(kind, Some(ProblemType::QueryTooCostly));
        ensure!(matches!(results[1], Ok(Some(_))), "{:?}", results[1]);
    }
    Ok(())
}
