//! The life of catalog tokens, and what the audit log says about it.

use anyhow::{Context as _, Result};
use borough_proto::rest::error::ProblemType;
use serde_json::{Value, json};

use super::{Shell, bearer, becomes, one_node, process, router_with};

#[tokio::test]
async fn tokens_work_on_every_router_until_they_expire_or_are_revoked() -> Result<()> {
    let mut cluster = one_node().await?;
    let second = router_with(&cluster, "").await?;
    let (http, anybody) = (cluster.http(), Shell::of(&second));
    let ops = anybody.ok("token create ops --right read,admin").await?;
    let shop =
        anybody.ok("token create shop --right read --right write --collection users --ttl 90d").await?;
    assert!(ops.starts_with("bo_") && ops.len() == 43 && ops != shop);
    anybody.exits("auth status", 0, "not required").await?;
    for shell in [&anybody, &anybody.with("BOROUGH_TOKEN", &shop)] {
        shell.exits("auth require", 1, "lock you out").await?;
    }
    let admin = anybody.with("BOROUGH_TOKEN", &ops);
    anybody.with("BOROUGH_TOKEN", "wrong").exits("auth status", 0, "caller:  anonymous").await?;
    let order = async || {
        let post = second.http.post("/v1/users", &json!({})).header("authorization", &bearer(&shop));
        anyhow::Ok(post.header("idempotency-key", "k").expect(201).await?.need("etag")?.to_owned())
    };
    let first = order().await?;
    admin.ok("auth require").await?;
    becomes(&http, "wrong", 401).await?;
    assert_eq!(order().await?, first, "a retry across the switch is applied once");
    anybody.with("BOROUGH_TOKEN", &shop).exits("auth status", 0, "read, write on users").await?;
    admin.exits("token create shop --right read", 1, "already exists").await?;
    admin.exits("cluster secure", 1, "accepts connections without TLS").await?;
    let listed = admin.ok("token list").await?;
    assert!(
        listed.lines().count() == 2 && listed.contains("\"expires\"") && !listed.contains("bo_"),
        "{listed}"
    );
    let brief = admin.ok("token create brief --right read --ttl 1s").await?;

    let write = || http.put("/v1/users/1", &json!({})).header("authorization", &bearer(&shop));
    write().expect(201).await?;
    let load = tokio::time::timeout(super::LIMIT, async {
        while write().send().await?.status == 200 {}
        write().expect(401).await
    });
    let (revoked, refused) = tokio::join!(admin.ok("token revoke shop"), load);
    revoked.and(refused?)?;
    admin.exits("token revoke shop", 1, "no such token").await?;
    becomes(&second.http, &brief, 401).await?;
    anybody.with("BOROUGH_TOKEN", &brief).exits("list users", 1, "expired").await?;
    check_audit_log(&process(&second)?.stderr())?;

    // A running router needs no node to check a token. A new one must not assume that none is required.
    cluster.node_mut(1)?.kill()?;
    admin.exits("auth status", 0, "ops (catalog)").await?;
    cluster.router.kill()?;
    cluster.router.launch().await?;
    http.get("/admin/v1/whoami").header("borough-timeout-ms", "50").expect(503).await?;
    let early = http.get("/v1/users/1").header("borough-timeout-ms", "60000").expect(401);
    tokio::try_join!(early, cluster.node_mut(1)?.launch())?;
    becomes(&http, &ops, 200).await?;
    becomes(&http, &shop, 401).await
}

fn check_audit_log(log: &str) -> Result<()> {
    let mut events = Vec::new();
    for line in log.lines().filter(|line| line.contains(r#""target":"audit""#)) {
        let line: Value = serde_json::from_str(line)?;
        line.get("request_id").and(line.get("peer")).context(line.clone())?;
        let fields = ["actor", "action", "object", "outcome", "status"]
            .map(|name| line.get(name).map(Value::to_string));
        events.push(fields.map(Option::unwrap_or_default).join(" ").replace('"', ""));
    }
    for expected in [
        "anonymous POST /admin/v1/tokens/ops applied 201",
        "catalog:ops POST /admin/v1/auth:require applied 204",
        "catalog:ops POST /admin/v1/tokens not-applied 409",
        "catalog:ops DELETE /admin/v1/tokens/shop applied 204",
        "anonymous GET /v1/users refused 401",
    ] {
        assert_eq!(events.iter().filter(|event| *event == expected).count(), 1, "{expected}: {events:#?}");
    }
    Ok(())
}

#[tokio::test]
async fn an_invalid_token_request_names_its_field() -> Result<()> {
    let cluster = one_node().await?;
    let http = cluster.http();
    for (field, value) in [
        ("name", json!("")),
        ("name", json!("a/b")),
        ("name", json!("a".repeat(65))),
        ("rights", json!([])),
        ("rights", json!(["read", "root"])),
        ("rights", json!(["admin"])),
        ("rights", json!(["monitor"])),
        ("rights", json!(["backup"])),
        ("rights", json!(["read", "schema"])),
        ("collections", json!([])),
        ("collections", json!(["Users"])),
        ("collections", json!(vec!["users"; 65])),
        ("partition", json!("")),
        ("ttl", json!("0s")),
        ("ttl", json!("90")),
        ("ttl", json!("18446744073709551615d")),
    ] {
        let mut request = json!({"name": "app", "rights": ["read"], "collections": ["users"]});
        request[field] = value;
        let problem = http.post("/admin/v1/tokens", &request).refused(ProblemType::BadRequest).await?;
        assert_eq!(problem.field.as_deref(), Some(field), "{request}");
    }
    let misspelt = json!({"name": "app", "rights": ["read"], "collection": ["users"]});
    http.post("/admin/v1/tokens", &misspelt).expect(400).await?;
    assert_eq!(Shell::of(&cluster.router).ok("token list").await?, "");
    Ok(())
}
