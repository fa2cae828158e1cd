//! Idempotency keys and conditions of admin changes.

use anyhow::{Context as _, Result};
use borough_proto::rest::error::ProblemType as P;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::http::{Http, Method};
use serde_json::json;

pub async fn run(cases: &mut Cases, http: &Http) {
    cases.run("a repeated change of a collection undoes no later one", collections(http)).await;
    cases.run("indexes and references have conditions and keys", definitions(http)).await;
    cases.run("tokens have conditions and keys", tokens(http)).await;
    cases.run("operations have conditions and keys", operations(http)).await;
}

async fn collections(http: &Http) -> Result<()> {
    let path = "/admin/v1/collections/repeated-once";
    let create = || http.put(path, &json!({})).header("if-none-match", "*").key("k");
    http.delete(path).key("early").refused(P::CollectionNotFound).await?;
    create().expect(201).await?;
    create().expect(201).await?;
    http.delete(path).key("early").refused(P::CollectionNotFound).await?;
    let etag = http.get(path).expect(200).await?.etag()?;
    let options = json!({"maxBytes": 5000, "changes": {"images": "after"}});
    let patch = || http.patch(path, &options).header("if-match", &etag).key("k");
    patch().expect(200).await?;
    let cleared = http.patch(path, &json!({"maxBytes": null, "changes": null})).expect(200).await?.json()?;
    patch().expect(200).await?;
    check_eq!(http.get(path).expect(200).await?.json()?, cleared);

    let delete = || http.delete(path).key("k");
    delete().expect(204).await?;
    delete().expect(204).await?;
    http.put(path, &json!({})).expect(201).await?;
    delete().expect(204).await?;
    http.delete(path).expect(204).await.map(drop)
}

async fn definitions(http: &Http) -> Result<()> {
    let collection = "/admin/v1/collections/defined";
    http.put(collection, &json!({})).expect(201).await?;
    for (kind, definition) in [
        ("indexes", json!({"fields": [{"field": "n"}]})),
        ("references", json!({"field": "by", "to": "users"})),
    ] {
        let path = &format!("{collection}/{kind}/one");
        let create = || http.put(path, &definition).header("if-none-match", "*");
        create().key("k").expect(202).await?;
        // A reference that exists by now answers as after a change in place.
        create().key("k").expect(if kind == "indexes" { 202 } else { 200 }).await?;
        create().key("other").refused(P::PreconditionFailed).await?;
        let etag = http.get(path).expect(200).await?.etag()?;
        http.get(path).header("if-none-match", &etag).expect(304).await?;
        let delete = || http.delete(path).header("if-match", &etag);
        delete().key("k").expect(204).await?;
        delete().key("k").expect(204).await?;
        delete().refused(P::NotFound).await?;
        create().expect(202).await?;
        delete().refused(P::PreconditionFailed).await?;
        delete().key("k").expect(204).await?;
        http.delete(path).expect(204).await?;
    }
    http.delete(collection).expect(204).await.map(drop)
}

async fn tokens(http: &Http) -> Result<()> {
    let create = || http.post("/admin/v1/tokens", &json!({"name": "keyed", "rights": ["read"]}));
    let first = create().key("k").expect(201).await?.json()?;
    let path = &format!("/admin/v1/tokens/keyed?expect={}", first["created"].as_str().context("no time")?);
    http.delete(path).key("k").expect(204).await?;
    http.delete(path).key("k").expect(204).await?;
    create().key("k").refused(P::Conflict).await?;
    create().expect(201).await?;
    http.delete(path).refused(P::PreconditionFailed).await?;
    http.delete(path).key("k").expect(204).await?;
    http.delete("/admin/v1/tokens/keyed").expect(204).await.map(drop)
}

async fn operations(http: &Http) -> Result<()> {
    let post = |path: &str| http.call(Method::POST, &format!("/admin/v1/{path}"));
    for path in ["rebalances?expect=1,2", "nodes/1:drain?expect=1,2,3,4", "nodes/1:remove?expect="] {
        post(path).refused(P::PreconditionFailed).await?;
    }
    let fewer = http.post("/admin/v1/cluster:setReplicas?expect=5", &json!({"replicas": 1}));
    fewer.refused(P::PreconditionFailed).await?;
    let rebalance = async || post("rebalances?expect=1,2,3").key("k").expect(202).await?.json();
    let id = rebalance().await?["id"].clone();
    check_eq!(rebalance().await?["id"], id);
    let id = id.as_str().context("no id")?;
    post(&format!("operations/{id}:cancel?expect=paused")).refused(P::PreconditionFailed).await.map(drop)
}
