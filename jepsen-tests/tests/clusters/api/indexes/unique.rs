//! Unique constraints on a ready index.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::HEAL_LIMIT;
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{indexed, load, members, read, unique_email, walk};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("a unique value has one owner and is freed at once", constraint(http)).await;
    cases.finish()
}

async fn constraint(http: &Http) -> Result<()> {
    indexed(http, "members", &unique_email()).await?;
    sign_up(http).await.context("sign-up")?;
    race(http).await.context("race")?;
    swap(http).await.context("swap")?;
    release(http).await.context("release")
}

async fn owners(http: &Http, email: &str) -> Result<Vec<Value>> {
    walk(http, &format!("/v1/members?email={email}"), "id").await
}

async fn sign_up(http: &Http) -> Result<()> {
    for _ in 0..2 {
        http.post("/v1/members", &json!({"id": "secret", "email": "Ada@x.org"}))
            .key("sign-up")
            .expect(201)
            .await?;
    }
    let refused = http.post("/v1/members", &json!({"email": "ada@X.org"})).send().await?;
    check_eq!(refused.refused_as(&[ProblemType::UniqueViolation])?.field.as_deref(), Some("email"));
    check_eq!(refused.json()?["index"], "main");
    ensure!(!refused.json()?.to_string().contains("secret") && refused.header("etag").is_none(), "{refused}");
    check_eq!(owners(http, "ADA@x.org").await?, ["secret"]);
    check_eq!(read(http, "/v1/members:count?email=ada@x.org", "count").await?, 1);
    load(http, "members", [json!({}), json!({}), json!({"email": null}), json!({"email": null})]).await?;
    let long = "x".repeat(1024);
    let writes = ["0", "1"].map(|id| json!({"patch": {"id": id, "merge": {"email": long}}}));
    let reply = http.post("/v1/members:batchWrite", &json!({"writes": writes})).expect(200).await?.json()?;
    check_eq!(
        members(&reply, "problem").iter().filter(|problem| problem["index"] == "main").count(),
        1,
        "{reply}"
    );
    check_eq!(owners(http, &long).await?.len(), 1);
    Ok(())
}

async fn race(http: &Http) -> Result<()> {
    let answers =
        try_join_all((0..12).map(|_| http.post("/v1/members", &json!({"email": "race"})).send())).await?;
    let count = |status| answers.iter().filter(|answer| answer.status == status).count();
    check_eq!((count(201), count(409)), (1, 11));
    Ok(())
}

async fn swap(http: &Http) -> Result<()> {
    // Several pairs, so that documents and claims meet in different combinations of shards.
    for pair in 0..8 {
        let (left, right) = (format!("left{pair}"), format!("right{pair}"));
        let put = |id: &str, email: &str| json!({"collection": "members", "id": id, "put": {"email": email}});
        let assign = |first: &str, second: &str| {
            http.post("/v1:transact", &json!({"ops": [put(&left, first), put(&right, second)]}))
        };
        assign(&left, &right).expect(200).await?;
        assign(&right, &left).expect(200).await?;
        assign("same", "same").refused(ProblemType::UniqueViolation).await?;
        check_eq!(assign("same", "race").refused(ProblemType::UniqueViolation).await?.op, Some(1));
        check_eq!(owners(http, &left).await?, [right.as_str()]);
        check_eq!(owners(http, &right).await?, [left.as_str()]);
        check_eq!(owners(http, "same").await?.len(), 0);
    }
    Ok(())
}

async fn release(http: &Http) -> Result<()> {
    let take = |id: &str| http.put(&format!("/v1/members/{id}"), &json!({"email": "reused"})).expect(201);
    take("deleted").await?;
    http.delete("/v1/members/deleted").expect(204).await?;
    check_eq!(owners(http, "reused").await?.len(), 0);
    take("changed").await?;
    http.patch("/v1/members/changed", &json!({"email": "other"})).expect(200).await?;
    let before = read(http, "/v1/members:count", "count").await?;
    take("expired?ttl=0.2s").await?;
    until(HEAL_LIMIT, "expiry", || http.get("/v1/members/expired").expect(404)).await?;
    check_eq!(read(http, "/v1/members:count", "count").await?, before);
    check_eq!(walk(http, "/v1/members?filter=email>\"re\" AND email<\"rf\"", "id").await?.len(), 0);
    take("last").await?;
    check_eq!(owners(http, "reused").await?, ["last"]);
    Ok(())
}
