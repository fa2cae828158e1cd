//! Index builds over existing data: repair, pause, cancel and deletion.

use anyhow::{Context, Result, ensure};
use borough_proto::health::conditions::of_status;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::ClusterDetails;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{index_path, load, read, unique_email, wait_for, walk};
use crate::commands::cli_usage::terminal::shows;

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("a build lists violations, pauses, and finishes after repair", repair(http)).await;
    cases.run("cancelling a build removes the index", cancel(http)).await;
    cases.finish()
}

/// Starts a build that meets a duplicate and a wrong type. Returns the path of its operation.
async fn blocked_build(http: &Http, collection: &str) -> Result<String> {
    http.create_collection(collection, &json!({})).await?;
    load(http, collection, (0..50).map(|n| json!({"email": format!("user{n}")}))).await?;
    for (id, email) in [("twin1", json!("same")), ("twin2", json!("SAME")), ("typo", json!(7))] {
        http.put(&format!("/v1/{collection}/{id}"), &json!({"email": email})).expect(201).await?;
    }
    let operation =
        http.put(&index_path(collection), &unique_email()).expect(202).await?.need("location")?.to_owned();
    wait_for(http, &operation, "waits", "twin").await?;
    check_eq!(wait_for(http, &operation, "waits", "typo").await?["kind"], "index");
    Ok(operation)
}

async fn repair(http: &Http) -> Result<()> {
    let (operation, index) = (blocked_build(http, "legacy").await?, index_path("legacy"));
    http.get("/v1/legacy?email=user1").refused(ProblemType::IndexBuilding).await?;
    http.put(&index, &unique_email()).expect(200).await?;
    http.put(&index, &json!({"fields": [{"field": "email"}]})).refused(ProblemType::Conflict).await?;
    http.post(&format!("{operation}:pause"), &json!({})).expect(200).await?;
    http.patch("/v1/legacy/typo", &json!({"unrelated": 1})).expect(200).await?;
    http.patch("/v1/legacy/typo", &json!({"email": "seven"})).expect(200).await?;
    http.delete("/v1/legacy/twin1").expect(204).await?;
    check_eq!(read(http, &operation, "state").await?, "paused");
    check_eq!(read(http, &index, "state").await?, "building");
    http.post(&format!("{operation}:resume"), &json!({})).expect(200).await?;
    let done = wait_for(http, &operation, "state", "done").await?;
    check_eq!([&done["movesDone"], &done["movesTotal"]], [4, 4]);
    check_eq!(walk(http, "/v1/legacy?email=same", "id").await?, ["twin2"]);
    check_eq!(walk(http, "/v1/legacy?orderBy=email", "id").await?.len(), 52);
    http.post("/v1/legacy", &json!({"email": "user7"})).refused(ProblemType::UniqueViolation).await?;
    http.delete(&index).expect(204).await?;
    is_gone(http, "legacy").await
}

async fn cancel(http: &Http) -> Result<()> {
    let operation = blocked_build(http, "abandoned").await?;
    crate::commands::transfer::borough(http, "export abandoned --full", "", 0).await?.says("is not ready")?;
    let id = operation.rsplit('/').next().context("no id")?;
    let named = format!("operation {id} (index abandoned/main)");
    shows(http.base(), "cluster status", &named).await?;
    let status: ClusterDetails =
        serde_json::from_slice(&http.get("/admin/v1/cluster").expect(200).await?.body)?;
    let much_later = of_status(&status.base, &status.index_builds, None, u64::MAX);
    let stuck = format!("index {id} (abandoned/main) has not finished");
    ensure!(much_later.iter().any(|found| found.message.starts_with(&stuck)), "{much_later:?}");
    until(HEAL_LIMIT, "an event that names the index", || async {
        let events = http.get("/admin/v1/events").expect(200).await?;
        ensure!(String::from_utf8_lossy(&events.body).contains(&format!("{named} started")), "{events}");
        Ok(())
    })
    .await?;
    let piped = crate::commands::transfer::borough(http, &format!("cluster pause {id}"), "", 0).await?.out;
    ensure!(piped.starts_with(&format!("operation {id} (index) paused")), "{piped}");
    shows(http.base(), &format!("cluster cancel {id}"), &named).await?;
    wait_for(http, &operation, "state", "cancelled").await?;
    is_gone(http, "abandoned").await
}

async fn is_gone(http: &Http, collection: &str) -> Result<()> {
    http.get(&index_path(collection)).refused(ProblemType::NotFound).await?;
    http.get(&format!("/v1/{collection}?orderBy=email")).refused(ProblemType::NoIndex).await?;
    let duplicate = || http.post(&format!("/v1/{collection}"), &json!({"email": "user7"})).expect(201);
    until(HEAL_LIMIT, "the constraint to end", duplicate).await.map(drop)
}
