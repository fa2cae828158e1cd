//! Index fields of type `timestamp`, and the conditions of data format 4 in writes.

use anyhow::{Context as _, Result};
use borough_proto::problem::ProblemKind;
use jepsen_tests::http::Http;
use jepsen_tests::{check_eq, indexes};
use serde_json::json;

pub async fn run(http: &Http) -> Result<()> {
    http.create_collection("talks", &json!({})).await?;
    // Their instants are in the order of the ids, and their texts are not.
    for (id, at) in [("a", "1969-12-31"), ("b", "2026-03-01T09:30+01:00"), ("c", "2026-03-01 08:45Z")] {
        http.put(&format!("/v1/talks/{id}"), &json!({"room": "r", "at": at, "days": [at]}))
            .expect(201)
            .await?;
    }
    let latest = json!({"field": "at", "type": "timestamp", "descending": true});
    for (name, definition) in [
        ("byRoom", json!({"fields": [{"field": "room"}, latest], "scope": "global"})),
        ("byTime", json!({"fields": [{"field": "at", "type": "timestamp"}], "unique": true})),
        ("byDay", json!({"fields": [{"field": "days", "type": "timestamp", "array": true}]})),
    ] {
        indexes::create(http, "talks", name, &definition).await?;
    }
    for (filter, order_by, expected) in [
        (r#"at < TIMESTAMP "2026-03-01T08:45:00Z""#, "at", "ab"),
        (r#"room = "r" AND at > TIMESTAMP "1970-01-01""#, "at desc", "cb"),
        (r#"at = TIMESTAMP "2026-03-01T08:30:00Z""#, "", "b"),
        (r#"days:TIMESTAMP "2026-03-01T09:45+01""#, "", "c"),
    ] {
        let query = json!({"filter": filter, "orderBy": order_by});
        let page = http.post("/v1/talks:query", &query).expect(200).await?.json()?;
        let items = page["items"].as_array().context("no items")?;
        let ids: String = items.iter().filter_map(|item| item["id"].as_str()).collect();
        check_eq!(ids, expected, "{query}");
    }
    for (at, refusal) in
        [("2026-03-01T08:30:00Z", ProblemKind::UNIQUE_VIOLATION), ("soon", ProblemKind::INDEX_VALUE)]
    {
        http.put("/v1/talks/d", &json!({"at": at})).refused(refusal).await?;
    }
    let update = json!({"merge": {"room": "s"}, "if": r#"room ILIKE "R%" AND at IS TIMESTAMP"#});
    http.post("/v1/talks/b:update", &update).expect(200).await?;
    http.post("/v1/talks/b:update", &update).expect(412).await?;
    check_eq!(http.get("/v1/talks/b").expect(200).await?.json()?["at"], "2026-03-01T09:30+01:00");
    Ok(())
}
