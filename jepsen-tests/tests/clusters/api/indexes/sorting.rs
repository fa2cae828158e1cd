//! Queries whose order or `OR` no single index serves.

use anyhow::{Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::search::{expected, pages, query};
use super::{load, members};

fn field(items: &[Value], name: &str) -> Vec<Value> {
    items.iter().map(|item| item["document"][name].clone()).collect()
}

pub async fn articles(http: &Http) -> Result<()> {
    let overlapping = r#"author = "A1" OR tags:"t2" OR score >= 2"#;
    for (filter, order_by, scan, index) in [
        ("draft != true", "score, time desc", true, json!(null)),
        (r#"author LIKE "A%" AND draft = false"#, "score desc, time", false, json!("byAuthor")),
        (r#"tags:"t2" OR tags:"t3""#, "author desc, time", false, json!("byTag")),
        (overlapping, "time desc", false, json!(null)),
        (overlapping, "", false, json!(null)),
    ] {
        let all = expected(filter, if order_by.is_empty() { "time" } else { order_by })?;
        for skip in [0, 5, 2000] {
            let mut body = json!({"filter": filter, "orderBy": order_by, "scan": scan, "pageSize": 7, "skip": skip,
                "fields": ["time"]});
            let mut times = field(&pages(http, "articles", body.clone()).await?, "time");
            check_eq!(times.len(), all.len().saturating_sub(skip), "{body}");
            if order_by.is_empty() {
                times.sort_by_key(Value::as_u64);
            }
            ensure!((order_by.is_empty() && skip > 0) || all.ends_with(&times), "{body}: {times:?}");
            (body["totalSize"], body["explain"]) = (json!(true), json!(true));
            let page = query(http, "articles", &body).await?;
            let plan = &page["plan"];
            check_eq!(page["totalSize"], all.len(), "{body}");
            check_eq!(
                (plan["sorted"] == true, plan["scanned"] == true),
                (!order_by.is_empty(), scan),
                "{body}"
            );
            check_eq!(plan["index"], index, "{body}");
        }
    }
    for (filter, order_by, times, rows_read) in [
        (r#"id IN ("3", "1", "2", "none") AND draft != true"#, "", json!([14, 21]), 3),
        (r#"id IN ("3", "1", "2")"#, "time", json!([7, 14, 21]), 3),
        (r#"id = "2" AND author = "A2""#, "time desc", json!([14]), 1),
        (r#"id = "2" OR (author = "a2" AND time = 14) OR id = "3""#, "", json!([14, 21]), 3),
    ] {
        let mut body = json!({"filter": filter, "orderBy": order_by, "explain": true});
        check_eq!(query(http, "articles", &body).await?["plan"]["rowsRead"], rows_read, "{filter}");
        body["pageSize"] = json!(1);
        let mut found = field(&pages(http, "articles", body).await?, "time");
        found.sort_by_key(Value::as_u64);
        check_eq!(json!(found), times, "{filter}");
    }
    in_any_order(http, overlapping).await?;
    let by_key = r#"/v1/articles:count?filter=id IN ("3", "1", "2", "none") AND draft != true"#;
    let counted: Value = http.get(by_key).expect(200).await?.json()?;
    check_eq!(counted["count"], 2);
    Ok(())
}

/// Each page reads only its own rows, as writes to all matches need.
async fn in_any_order(http: &Http, filter: &str) -> Result<()> {
    let mut body = json!({"filter": filter, "pageSize": 7, "fields": ["time"], "explain": true});
    let (mut times, mut rows_read) = (Vec::new(), 0);
    loop {
        let request = http.post("/v1/articles:query", &body).header("Prefer", "any-order");
        let page: Value = request.expect(200).await?.json()?;
        times.extend(field(page["items"].as_array().map_or(&[][..], Vec::as_slice), "time"));
        rows_read += page["plan"]["rowsRead"].as_u64().unwrap_or_default();
        let Some(token) = page.get("nextPageToken") else { break };
        body["pageToken"] = token.clone();
    }
    // A node may read somewhat more than its share of a page.
    ensure!(rows_read <= 2 * times.len() as u64, "{rows_read} rows for {} matches", times.len());
    times.sort_by_key(Value::as_u64);
    times.dedup();
    check_eq!(times, expected(filter, "time")?);
    Ok(())
}

/// A partial index is read only for a filter that has its condition, and a new index changes no order.
pub async fn partial_and_new_indexes(http: &Http) -> Result<()> {
    http.create_collection("chores", &json!({})).await?;
    let chore = |n: u64| json!({"n": n, "room": "hall", "done": n >= 4});
    load(http, "chores", (0..6).map(chore)).await?;
    let open = json!({"fields": [{"field": "room"}], "where": "done = false"});
    indexes::create(http, "chores", "open", &open).await?;
    check_eq!(super::read(http, r#"/v1/chores:count?filter=room="hall" AND done=false"#, "count").await?, 4);
    let detail = http.get("/v1/chores?room=hall").refused(ProblemType::NoIndex).await?.detail.clone();
    ensure!(detail.contains("done = false"), "{detail}");

    let mut body = json!({"filter": r#"room = "hall" AND done = false"#, "orderBy": "n desc", "pageSize": 1});
    body["pageToken"] = query(http, "chores", &body).await?["nextPageToken"].clone();
    let ordered = json!({"fields": [{"field": "room"}, {"field": "n", "type": "number"}]});
    indexes::create(http, "chores", "byRoom", &ordered).await?;
    check_eq!(field(&pages(http, "chores", body).await?, "n"), [2, 1, 0]);
    Ok(())
}

/// A filter of 64 fields counts each document 64 times.
pub async fn large_documents(http: &Http) -> Result<()> {
    http.create_collection("essays", &json!({})).await?;
    for n in 0..24 {
        let document = json!({"own": format!("{n:02}{}", "x".repeat(5000)), "same": "x".repeat(1_000_000)});
        http.put(&format!("/v1/essays/{n}"), &document).expect(201).await?;
    }
    // Long values sort by all of their bytes, and a page can end wherever their first ones differ.
    let mut body =
        json!({"filter": r#"id IN ("1", "2", "3")"#, "orderBy": "own desc", "pageSize": 2, "fields": []});
    check_eq!(members(&json!({"items": pages(http, "essays", body.clone()).await?}), "id"), ["3", "2", "1"]);
    body["orderBy"] = json!("same, own");
    http.post("/v1/essays:query", &body).refused(ProblemType::QueryTooCostly).await?;
    body["pageSize"] = json!(3);
    check_eq!(members(&query(http, "essays", &body).await?, "id"), ["1", "2", "3"]);

    // A page ends before values that start alike, so one user's documents do not end the listing.
    for id in ["alike1", "alike2"] {
        http.put(&format!("/v1/essays/{id}"), &json!({"own": "02".repeat(3000) + id})).expect(201).await?;
    }
    let body = json!({"filter": r#"id IN ("1", "alike1", "alike2", "3")"#, "orderBy": "own", "pageSize": 2, "fields": []});
    check_eq!(
        members(&json!({"items": pages(http, "essays", body).await?}), "id"),
        ["1", "alike1", "alike2", "3"]
    );

    let others: Vec<_> = (1..64).map(|n| format!("f{n} != 1")).collect();
    let filter = format!("own != null AND {}", others.join(" AND "));
    let body = json!({"filter": filter, "orderBy": "own", "scan": true, "fields": []});
    let detail =
        http.post("/v1/essays:query", &body).refused(ProblemType::QueryTooCostly).await?.detail.clone();
    ensure!(detail.contains("needs an index on (own)"), "{detail}");
    Ok(())
}
