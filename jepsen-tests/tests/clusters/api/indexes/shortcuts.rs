//! Queries that read few rows, and still give exactly what a scan gives.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::search::{pages, query};

pub async fn run(http: &Http) -> Result<()> {
    fill(http).await?;
    let search = |text: &str| format!("WORDS(text) MATCH {}", json!(text));
    let in_two = format!(r#"id IN ("a", "b") AND {}"#, search("rare"));
    compare(http, "remarks", &in_two, "", 200).await?;
    let fields = json!([{"field": "text", "type": "words"}]);
    indexes::create(http, "remarks", "own", &json!({"fields": fields, "scope": "partition"})).await?;
    compare(http, "remarks", &in_two, "n", 8).await?;
    compare(http, "remarks/a", &search("log"), "MATCH desc", 12).await?;
    http.delete("/admin/v1/collections/remarks/indexes/own").expect(204).await?;

    indexes::create(http, "remarks", "all", &json!({"fields": fields})).await?;
    // The filter also finds an item that stores one of the ids.
    http.put("/v1/remarks/z/1", &json!({"id": "b", "text": "rare"})).expect(201).await?;
    for (path, filter, order_by, rows_max) in [
        ("remarks", in_two.as_str(), "", 9),
        ("remarks", &in_two, "MATCH desc", 18),
        ("remarks", &search("log"), "MATCH desc", 48),
        ("remarks/a", &search("log"), "MATCH desc", 12),
        ("remarks/a", &search("lo"), "MATCH desc", 12),
        ("remarks/a", &search("rar"), "", 4),
        ("remarks/a", &search("rare lo"), "sort desc", 4),
        // This prefix has too many words to look up.
        ("remarks/a", &search("w"), "", 100),
        ("remarks/a", "topic = 7", "", 5),
        ("remarks/a", r#"topic = "7""#, "", 5),
        ("remarks/a", "topic IN (1, 2.0, 3)", "n desc", 15),
        ("remarks/a", "topic IN (1, null)", "", 100),
        ("remarks", r#"id = "a" AND also:"3""#, "sort desc", 10),
    ] {
        compare(http, path, filter, order_by, rows_max).await?;
    }
    for collection in ["remarks", "topics"] {
        http.delete(&format!("/admin/v1/collections/{collection}")).expect(204).await?;
    }
    Ok(())
}

/// Three partitions, with 100 remarks on 20 topics each.
async fn fill(http: &Http) -> Result<()> {
    for (collection, count) in [("topics", 20), ("remarks", 100)] {
        http.create_collection(collection, &json!({"sortKey": true})).await?;
        for id in ["a", "b", "c"] {
            let put = |n: u32| {
                let common = if n.is_multiple_of(3) { "login" } else { "log" };
                let rare = if n.is_multiple_of(25) { "rare" } else { "" };
                let also = [n % 20, n / 5].map(|topic| topic.to_string());
                let document =
                    json!({"n": n, "text": format!("{common} {rare} w{n}"), "topic": n % 20, "also": also});
                json!({"put": {"id": id, "sort": n.to_string(), "document": document}})
            };
            let writes: Vec<_> = (0..count).map(put).collect();
            http.post(&format!("/v1/{collection}:batchWrite"), &json!({"writes": writes}))
                .expect(200)
                .await?;
        }
    }
    for field in ["topic", "also"] {
        let path = format!("/admin/v1/collections/remarks/references/{field}");
        http.put(&path, &json!({"field": field, "to": "topics", "onDelete": "restrict"})).send().await?;
        until(Duration::from_secs(60), "the reference", || async {
            check_eq!(http.get(&path).expect(200).await?.json()?["state"], "enforced");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// `rows_max` is for the first page.
async fn compare(http: &Http, path: &str, filter: &str, order_by: &str, rows_max: u64) -> Result<()> {
    let body =
        json!({"filter": filter, "orderBy": order_by, "pageSize": 10, "explain": true, "strict": false});
    let rows = query(http, path, &body).await?["plan"]["rowsRead"].as_u64().context("no plan")?;
    ensure!(rows <= rows_max, "{path}: {body} has read {rows} rows");
    // A total keeps the scan from ending early.
    let scan = json!({"filter": filter, "orderBy": order_by, "pageSize": 1000, "scan": true, "totalSize": true, "strict": false});
    let expected: Vec<Value> = pages(http, path, scan).await?;
    check_eq!(pages(http, path, body.clone()).await?, expected, "{path}: {body}");
    Ok(())
}
