//! Index fields of type `timestamp`, the conditions of data format 4 in writes, and misspelled comparisons.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::http::Http;
use serde_json::json;

use super::paths::Verdict::{Refused, Right, Warned};
use super::paths::judged;

pub async fn run(http: &Http) -> Result<()> {
    http.create_collection("talks", &json!({})).await?;
    // Their instants are in the order of the ids, and their texts are not.
    for (id, at) in
        [("a", "1969-12-31"), ("b", "2026-03-01T09:30+01:00"), ("c", "2026-03-01 05:45:00 -0300 -03")]
    {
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
        (r#"at > "2026-03-01T08:40Z" OR days:"1969-12-31T00:00Z""#, "at", "ac"),
    ] {
        let query = json!({"filter": filter, "orderBy": order_by});
        let page = http.post("/v1/talks:query", &query).expect(200).await?.json()?;
        let items = page["items"].as_array().context("no items")?;
        let ids: String = items.iter().filter_map(|item| item["id"].as_str()).collect();
        check_eq!(ids, expected, "{query}");
    }
    check_eq!(
        http.get("/v1/talks:count?room=r&filter=at%3E%222026-03-01T08:40Z%22").expect(200).await?.json()?["count"],
        1
    );
    for (at, refusal) in
        [("2026-03-01T08:30:00Z", ProblemType::UniqueViolation), ("soon", ProblemType::IndexValue)]
    {
        http.put("/v1/talks/d", &json!({"at": at})).refused(refusal).await?;
    }
    let update = json!({"merge": {"room": "s"}, "if": r#"room ILIKE "R%" AND at IS TIMESTAMP"#});
    http.post("/v1/talks/b:update", &update).expect(200).await?;
    http.post("/v1/talks/b:update", &update).expect(412).await?;
    check_eq!(http.get("/v1/talks/b").expect(200).await?.json()?["at"], "2026-03-01T09:30+01:00");
    misspelled(http).await
}

async fn misspelled(http: &Http) -> Result<()> {
    for (id, code) in [("e", json!(7)), ("f", json!("8"))] {
        let talk = json!({"room": "12", "seats": 20, "title": "Rust", "full": true, "code": code});
        http.put(&format!("/v1/talks/{id}"), &talk).expect(201).await?;
    }
    for (filter, scan, verdict) in [
        (r#"seats > "18""#, true, Refused("write 18 without quotes")),
        (r#"room = "12" AND seats IN ("20")"#, false, Refused("write the value as 20")),
        (r#"room = "12" AND seats NOT IN ("20")"#, false, Warned("write the value as 20")),
        ("full = 1", true, Refused("write the value as true")),
        (r#"full = "true""#, true, Refused("write the value as true")),
        (r#"full > "false""#, true, Refused("write false without quotes")),
        (r#"title LIKE "R*""#, true, Refused(r#""R%""#)),
        (r#"title LIKE "^R""#, true, Refused(r#""R%""#)),
        ("room = 13", false, Refused(r#"write the value as "13""#)),
        (r#"seats > TIMESTAMP "2026-03-01""#, true, Refused("compare it with a number")),
        // Their results are right.
        (r#"seats = "21""#, true, Right),
        (r#"seats > "true""#, true, Right),
        (r#"code = "7""#, true, Right),
        (r#""title" ILIKE "*""#, true, Right),
        (r#"seats > "18" AND seats IS STRING"#, true, Right),
        (r#"title LIKE "R\\*""#, true, Right),
    ] {
        let query = json!({"filter": filter, "scan": scan, "fields": []});
        let count = json!({"filter": filter, "scan": scan, "select": {"n": {"count": true}}});
        for (path, body) in [("/v1/talks:query", query), ("/v1/talks:aggregate", count)] {
            judged(http, path, &body, verdict).await?;
        }
    }
    for (measure, advice) in [(json!({"count": "*"}), "must be true"), (json!({"sum": 1}), "must be a field")]
    {
        let body = json!({"select": {"n": measure}});
        let reply = http.post("/v1/talks:aggregate", &body).expect(400).await?.json()?;
        ensure!(reply.to_string().contains(advice), "{reply}");
    }
    let in_json = json!({"filter": {"seats": {"$gt": 5}}});
    let reply = http.post("/v1/talks:query", &in_json).expect(400).await?.json()?;
    ensure!(reply.to_string().contains("age > 18"), "{reply}");
    Ok(())
}
