//! `:aggregate`, and the shapes of the queries that scan.

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::{AGGREGATE_VALUE_BYTES_MAX, GROUPS_MAX};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::load;
use crate::commands::transfer::borough;

async fn items(http: &Http, path: &str, body: &Value) -> Result<Value> {
    Ok(http.post(&format!("/v1/{path}:aggregate"), body).expect(200).await?.json()?["items"].take())
}

/// Compares groups of the 60 articles with a model. Many of them have two matching tags.
pub async fn of_articles(http: &Http) -> Result<()> {
    let group = |draft: bool| {
        let matches = |n: &u64| (n.is_multiple_of(2) || n.is_multiple_of(3)) && (n % 5 == 1) == draft;
        let times: Vec<u64> = (0..60_u64).filter(matches).map(|n| n * 7 % 61).collect();
        let (sum, last) = (times.iter().sum::<u64>(), times.iter().max());
        json!({"group": {"draft": draft}, "values": {"last": last, "n": times.len(), "sum": sum}})
    };
    let select = json!({"n": {"count": true}, "sum": {"sum": "time"}, "last": {"max": "time"}});
    for scan in [false, true] {
        let body = json!({"filter": r#"tags:"t2" OR tags:"t3""#, "groupBy": ["draft"], "select": select, "scan": scan});
        check_eq!(items(http, "articles", &body).await?, json!([group(false), group(true)]), "{body}");
    }
    let mut nothing = json!({"filter": r#"author = "nobody""#, "select": select});
    let empty = json!([{"group": {}, "values": {"last": null, "n": 0, "sum": null}}]);
    check_eq!(items(http, "articles", &nothing).await?, empty);
    nothing["groupBy"] = json!(["draft"]);
    check_eq!(items(http, "articles", &nothing).await?, json!([]));
    Ok(())
}

/// A large value has its group, and a document with too many groups is named.
async fn one_document(http: &Http) -> Result<()> {
    http.create_collection("labelled", &json!({})).await?;
    let large = "x".repeat(AGGREGATE_VALUE_BYTES_MAX);
    load(http, "labelled", [json!({"tags": ["a"]}), json!({"tags": ["a", large]})]).await?;
    let by_tag = json!({"groupBy": [".tags[]"], "select": {"n": {"count": true}}});
    let group = |tag: &str, n: u64| json!({"group": {".tags[]": tag}, "values": {"n": n}});
    check_eq!(items(http, "labelled", &by_tag).await?, json!([group("a", 2), group(&large, 1)]));

    http.put("/v1/labelled/wide", &json!({"tags": Vec::from_iter(0..GROUPS_MAX)})).expect(201).await?;
    let problem = http.post("/v1/labelled:aggregate", &by_tag).refused(ProblemType::QueryTooCostly).await?;
    ensure!(problem.detail.contains(r#"document "wide""#), "{}", problem.detail);
    Ok(())
}

pub async fn run(http: &Http) -> Result<()> {
    of_articles(http).await?;
    one_document(http).await?;
    let unindexed = json!({"filter": "draft = true", "groupBy": ["score"]});
    http.post("/v1/articles:aggregate", &unindexed).refused(ProblemType::NoIndex).await?;
    let printed =
        borough(http, "aggregate articles --filter id=\"3\" --select count --select t=min:time", "", 0);
    check_eq!(printed.await?.out, "{\"group\":{},\"values\":{\"count\":1,\"t\":21}}\n");
    best_products(http).await?;
    in_partition(http).await?;
    limits_and_shapes(http).await
}

/// The best product of the collection is not the best of most shards.
async fn best_products(http: &Http) -> Result<()> {
    http.create_collection("baskets", &json!({})).await?;
    let basket = |n: u64| json!({"lines": [{"sku": "all", "qty": 1}, {"sku": n, "qty": n}]});
    load(http, "baskets", (0..40).map(basket)).await?;
    let command =
        "aggregate baskets --group-by .lines[].sku --select sold=sum:.lines[].qty --limit 2 --order-by";
    let group = |sku: &str, sold: u64| {
        format!("{{\"group\":{{\".lines[].sku\":{sku}}},\"values\":{{\"sold\":{sold}}}}}\n")
    };
    for order in ["sold", ".lines[].sku"] {
        check_eq!(
            borough(http, &format!("{command} {order}"), "", 0).await?.out,
            group("0", 0) + &group("1", 1)
        );
    }
    let select = json!({"sold": {"sum": ".lines[].qty"}});
    let body = json!({"groupBy": [".lines[].sku"], "select": select, "orderBy": "sold desc", "limit": 2});
    let best = |sku: Value, sold: u64| json!({"group": {".lines[].sku": sku}, "values": {"sold": sold}});
    check_eq!(items(http, "baskets", &body).await?, json!([best(json!("all"), 40), best(json!(39), 39)]));
    Ok(())
}

async fn in_partition(http: &Http) -> Result<()> {
    http.create_collection("receipts", &json!({"sortKey": true})).await?;
    for (key, total) in [("a/1", 0.1), ("a/2", 0.2), ("b/1", 5.0)] {
        http.put(&format!("/v1/receipts/{key}"), &json!({"total": total})).expect(201).await?;
    }
    let body = json!({"select": {"last": {"max": "sort"}, "sum": {"sum": "total"}}});
    check_eq!(items(http, "receipts/a", &body).await?[0]["values"], json!({"last": "2", "sum": 0.3}));

    for key in ["a/3", "c/1"] {
        http.put(&format!("/v1/receipts/{key}"), &json!({"total": "n/a"})).expect(201).await?;
    }
    check_eq!(items(http, "receipts/a", &body).await?[0]["skipped"], json!({"sum": 1}));
    let printed = borough(http, "aggregate receipts --select t=sum:total", "", 0).await?;
    let printed = printed.says("warning: t skipped 2 values that are not numbers")?;
    check_eq!(printed.out, "{\"group\":{},\"values\":{\"t\":5.3},\"skipped\":{\"t\":2}}\n");

    http.put("/v1/receipts/b/2", &json!({"total": "9.99"})).expect(201).await?;
    let mut mean = json!({"select": {"mean": {"avg": "total"}}});
    let detail =
        http.post("/v1/receipts/b:aggregate", &mean).refused(ProblemType::BadParameter).await?.detail.clone();
    ensure!(detail.contains(r#"document "b"/"2""#) && detail.contains("total IS NUMBER"), "{detail}");
    borough(http, "aggregate receipts --select sum:total", "", 1).await?.says("total IS NUMBER")?;
    mean["filter"] = json!("total IS NUMBER");
    check_eq!(items(http, "receipts/b", &mean).await?[0]["values"], json!({"mean": 5}));
    Ok(())
}

async fn limits_and_shapes(http: &Http) -> Result<()> {
    http.create_collection("ticks", &json!({})).await?;
    load(http, "ticks", (0..=GROUPS_MAX).map(|n| json!({"n": n}))).await?;
    let from = |first: u64| json!({"filter": format!("n >= {first}"), "groupBy": ["n"], "scan": true});
    let groups = items(http, "ticks", &from(1)).await?;
    check_eq!(groups.as_array().map(Vec::len), Some(GROUPS_MAX));
    check_eq!(groups[GROUPS_MAX - 1]["group"], json!({"n": GROUPS_MAX}));
    http.post("/v1/ticks:aggregate", &from(0)).refused(ProblemType::QueryTooCostly).await?;
    let last = json!({"groupBy": ["n"], "orderBy": "n desc", "limit": 1});
    check_eq!(items(http, "ticks", &last).await?, json!([{"group": {"n": GROUPS_MAX}, "values": {}}]));
    let private = json!({"filter": r#".seen["ada"] = "secret""#, "scan": true});
    http.post("/v1/ticks:query", &private).expect(200).await?;

    let listed = http.get("/admin/v1/query-shapes").expect(200).await?.json()?;
    let shapes = listed["items"].as_array().context("no items")?;
    let find =
        |text: &str| shapes.iter().find(|shape| shape["shape"] == text).with_context(|| listed.to_string());
    let grouped = find("n >= ? GROUP BY n")?;
    check_eq!((&grouped["collection"], &grouped["requests"]), (&json!("ticks"), &json!(2)));
    ensure!(grouped["rowsRead"].as_u64() > Some(2 * GROUPS_MAX as u64), "{grouped}");
    ensure!(grouped["advice"].as_str().is_some_and(|advice| advice.contains("index on (n)")), "{grouped}");
    check_eq!(find(".seen[?] = ?")?["advice"], Value::Null);
    // Later cases back up and check every collection.
    http.delete("/admin/v1/collections/ticks").expect(204).await.map(drop)
}
