//! Bad input gets a problem that names the field and the limit, and changes nothing.

use anyhow::{Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::http::{Call, Http};
use serde_json::json;

use super::{indexed, members, unique_email, walk};

pub async fn run(http: &Http) -> Result<()> {
    let mut cases = Cases::new();
    cases.run("bad input changes nothing", nothing_changes(http)).await;
    cases.finish()
}

async fn nothing_changes(http: &Http) -> Result<()> {
    indexed(http, "strict", &unique_email()).await?;
    let etag = http.put("/v1/strict/a", &json!({"email": "a"})).expect(201).await?.etag()?;
    queries(http).await?;
    definitions(http).await?;
    writes(http).await?;
    transactions(http).await?;
    check_eq!(http.get("/v1/strict/a").expect(200).await?.etag()?, etag);
    check_eq!(walk(http, "/v1/strict?", "id").await?, ["a"]);
    check_eq!(
        members(&http.get("/admin/v1/collections/strict/indexes").expect(200).await?.json()?, "name"),
        ["main"]
    );
    Ok(())
}

async fn names(call: Call<'_>, kind: ProblemType, field: &str, limit: Option<u64>) -> Result<()> {
    let problem = call.refused(kind).await?;
    check_eq!((problem.field.as_deref(), problem.limit), (Some(field), limit), "{}", problem.detail);
    Ok(())
}

async fn queries(http: &Http) -> Result<()> {
    for (query, field, limit) in [
        ("emial=a", "emial", None),
        ("email=a&email=b", "email", None),
        ("email=a&limit=3", "limit", None),
        ("email=a&page=2", "page", None),
        ("filter=email=7", "filter", None),
        ("filter=email=a", "filter", None),
        (&format!("filter=email=\"{}\"", "x".repeat(4096)), "filter", Some(4096)),
        (&format!("filter={}", ["a=1"; 65].join(" AND ")), "filter", Some(64)),
        ("a=1&b=1&c=1&d=1&e=1", "a", None),
    ] {
        for path in ["/v1/strict", "/v1/strict:count"] {
            names(http.get(&format!("{path}?{query}")), ProblemType::BadParameter, field, limit).await?;
        }
    }
    names(http.get("/v1/strict?filter=email=null"), ProblemType::NoIndex, "filter", None).await?;
    let detail = http.get("/v1/strict?filter=age>7").refused(ProblemType::NoIndex).await?.detail.clone();
    ensure!(
        detail.ends_with(r#"strict/indexes/byAge {"fields":[{"field":"age","type":"number"}]}"#),
        "{detail}"
    );
    ensure!(detail.contains("guessed types"), "{detail}");
    let detail = http.get("/v1/strict?limit=3").refused(ProblemType::BadParameter).await?.detail.clone();
    ensure!(detail.contains("pageSize"), "{detail}");
    Ok(())
}

async fn definitions(http: &Http) -> Result<()> {
    let put = |body| http.put("/admin/v1/collections/strict/indexes/other", &body);
    let field = json!({"field": "a"});
    names(put(json!({"fields": [field], "uniq": true})), ProblemType::MalformedJson, "uniq", None).await?;
    names(
        put(json!({"fields": [{"field": "a", "type": "date"}]})),
        ProblemType::MalformedJson,
        "fields[0].type",
        None,
    )
    .await?;
    names(put(json!({"fields": vec![&field; 5]})), ProblemType::BadRequest, "fields", Some(4)).await?;
    names(put(json!({"fields": [field], "scope": "partition"})), ProblemType::BadRequest, "scope", None).await
}

async fn writes(http: &Http) -> Result<()> {
    for email in [json!(7), json!(["a"]), json!("x".repeat(1025))] {
        names(
            http.put("/v1/strict/a", &json!({"email": email})),
            ProblemType::IndexValue,
            "email",
            Some(1024),
        )
        .await?;
    }
    for (body, field, limit) in [
        (json!({"add": {}}), "add", Some(16)),
        (json!({"add": {"n": "1"}}), "add.n", Some(40)),
        (json!({"add": {"n": 1e50}}), "add.n", Some(40)),
        (json!({"add": {"n": 1}, "atLeast": {"m": 0}}), "atLeast.m", None),
    ] {
        names(http.post("/v1/strict/a:add", &body), ProblemType::BadRequest, field, limit).await?;
    }
    names(http.post("/v1/strict/a:add", &json!({"add": {"id": 1}})), ProblemType::BadId, "id", None).await
}

async fn transactions(http: &Http) -> Result<()> {
    let put = |id: usize| json!({"collection": "strict", "id": id.to_string(), "put": {}});
    let second = |op| http.post("/v1:transact", &json!({"ops": [put(0), op]}));
    let many: Vec<_> = (0..1001).map(put).collect();
    names(http.post("/v1:transact", &json!({"ops": many})), ProblemType::BadRequest, "ops", Some(1000))
        .await?;
    names(second(put(0)), ProblemType::BadRequest, "ops[1]", Some(1)).await?;
    names(second(put(1)).header("if-match", "*"), ProblemType::BadRequest, "if-match", None).await?;
    for (op, kind, field) in [
        (json!({"collection": "strict", "put": {}}), ProblemType::MalformedJson, "ops[1].id"),
        (json!({"collection": "strict", "id": 1, "put": {}}), ProblemType::MalformedJson, "ops[1].id"),
        (json!({"collection": "strict", "id": "a", "set": {}}), ProblemType::MalformedJson, "ops[1].set"),
        (json!({"collection": "strict", "id": "a", "get": true}), ProblemType::BadRequest, "ops[0]"),
    ] {
        names(second(op), kind, field, None).await?;
    }
    names(
        second(json!({"collection": "strict", "id": "a", "put": {"email": 1}})),
        ProblemType::IndexValue,
        "email",
        Some(1024),
    )
    .await
}
