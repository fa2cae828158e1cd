//! HTTP semantics (RFC 9110) that proxies and generic clients rely on, and hints for common mistakes.

use anyhow::{Context as _, ensure};
use borough_proto::rest::error::ProblemType as P;
use futures::future::try_join_all;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::http::{Http, Method};
use serde_json::json;

const JSON: &str = "application/json";

pub async fn run(cases: &mut Cases, http: &Http) {
    cases.run("preconditions on collections are evaluated", collection_preconditions(http)).await;
    cases.run("a collection's ETag follows its options and its life", collection_versions(http)).await;
    cases.run("preconditions on POST are rejected", post_preconditions(http)).await;
    cases.run("missing documents, weak tags and non-ASCII tags", entity_tags(http)).await;
    cases.run("writes return the document's path", locations(http)).await;
    cases.run("content headers and unknown methods", content_headers(http)).await;
    cases.run("errors name the likely mistake", hints(http)).await;
    cases.run("every request body in OpenAPI has a working example", examples(http)).await;
}

async fn collection_versions(http: &Http) -> anyhow::Result<()> {
    let path = "/admin/v1/collections/versioned";
    let read = async || http.get(path).expect(200).await?.etag();
    http.put(path, &json!({})).expect(201).await?;
    let first = read().await?;
    http.get(path).header("if-none-match", &first).expect(304).await?;
    let patch = || http.patch(path, &json!({"maxBytes": 5000})).header("if-match", &first);
    patch().expect(200).await?;
    patch().refused(P::PreconditionFailed).await?;
    http.delete(path).header("if-match", &read().await?).expect(204).await?;
    http.put(path, &json!({})).expect(201).await?;
    http.delete(path).header("if-match", &first).refused(P::PreconditionFailed).await?;
    Ok(())
}

async fn collection_preconditions(http: &Http) -> anyhow::Result<()> {
    let path = "/admin/v1/collections/conditional";
    let put = |header, value| http.put(path, &json!({"defaultTtl": "60s"})).header(header, value);
    put("if-match", "*").refused(P::PreconditionFailed).await?;
    http.delete(path).header("if-match", "\"1\"").refused(P::CollectionNotFound).await?;
    let create = |_| http.put(path, &json!({})).header("if-none-match", "*").send();
    let mut statuses: Vec<_> =
        try_join_all((0..4).map(create)).await?.iter().map(|reply| reply.status).collect();
    statuses.sort_unstable();
    check_eq!(statuses, [201, 412, 412, 412]);
    for (header, value) in [("if-match", "\"1\""), ("if-none-match", "*")] {
        put(header, value).refused(P::PreconditionFailed).await?;
        http.delete(path).header(header, value).refused(P::PreconditionFailed).await?;
    }
    check_eq!(http.get(path).expect(200).await?.json()?["defaultTtl"], json!(null));
    for path in [path, "/v1/conditional"] {
        http.get(path).header("if-match", "\"1\"").refused(P::PreconditionFailed).await?;
        http.get(path).header("if-none-match", "*").expect(304).await?;
        http.get(path).header("if-match", "*").header("if-none-match", "\"1\"").expect(200).await?;
    }
    put("if-match", "*").expect(200).await?;
    http.delete(path).header("if-match", "*").expect(204).await?;
    Ok(())
}

async fn post_preconditions(http: &Http) -> anyhow::Result<()> {
    for (path, body) in [
        ("/v1/partitions/guarded:transact", json!({"ops": [{"collection": "users", "put": {}}]})),
        ("/v1/users:batchWrite", json!({"writes": [{"put": {"id": "guarded", "document": {}}}]})),
    ] {
        for (header, field) in [("if-match", "ifMatch"), ("if-none-match", "ifAbsent")] {
            let problem = http.post(path, &body).header(header, "*").refused(P::BadRequest).await?;
            ensure!(problem.detail.contains(field), "{problem:?}");
        }
    }
    check_eq!(http.document("/v1/users/guarded").await?, None);
    for path in [
        "/v1/users:batchGet",
        "/admin/v1/rebalances",
        "/admin/v1/nodes/1:drain",
        "/admin/v1/operations/1:pause",
    ] {
        let problem =
            http.call(Method::POST, path).header("if-match", "\"1\"").refused(P::BadRequest).await?;
        check_eq!(problem.field.as_deref(), Some("if-match"), "{path}");
    }
    Ok(())
}

async fn entity_tags(http: &Http) -> anyhow::Result<()> {
    let path = "/v1/users/entity-tags";
    http.get(path).header("if-match", "\"1\"").refused(P::DocumentNotFound).await?;
    let etag = http.put(path, &json!({})).expect(201).await?.etag()?;
    for call in [http.get(path), http.put(path, &json!({})), http.delete(path)] {
        let problem = call.header("if-match", &format!("W/{etag}")).refused(P::PreconditionFailed).await?;
        ensure!(problem.detail.contains("weak") && problem.detail.contains("proxy"), "{problem:?}");
    }
    http.get(path).header("if-none-match", "\"é\"").expect(200).await?;
    http.get(path).header("if-none-match", &format!("\"é\", {etag}")).expect(304).await?;
    http.delete(path).header("if-match", "\"é\"").refused(P::PreconditionFailed).await?;
    Ok(())
}

async fn locations(http: &Http) -> anyhow::Result<()> {
    http.create_collection("located", &json!({"sortKey": true})).await?;
    let path = "/v1/located/a%2Fb/2026-12-21T19:32:35Z";
    for call in [http.put(path, &json!({})), http.patch(path, &json!({"a": 1}))] {
        let written = call.send().await?;
        let read = http.get(written.need("content-location")?).expect(200).await?;
        check_eq!((read.etag()?, &read.body), (written.etag()?, &written.body));
        check_eq!(read.json()?["sort"], json!("2026-12-21T19:32:35Z"));
    }
    for key in [json!({"id": "..", "sort": "a"}), json!({"id": "a", "sort": "."})] {
        let created = http.post("/v1/located", &key).expect(201).await?;
        check_eq!(created.header("location").or(created.header("content-location")), None);
    }
    Ok(())
}

async fn content_headers(http: &Http) -> anyhow::Result<()> {
    let path = "/v1/users/content-headers";
    let put = |kind: &str| http.call(Method::PUT, path).body(kind, "{}");
    put(JSON).header("content-range", "bytes 0-1/9").refused(P::BadHeader).await?;
    put("application/json; charset=utf8").expect(201).await?;
    put("application/json;charset=ISO-8859-1").header("content-encoding", "Identity").expect(200).await?;
    let wrong_type = put("text/plain").expect(415).await?;
    check_eq!((wrong_type.header("accept"), wrong_type.header("accept-encoding")), (Some(JSON), None));
    let codings = [("content-encoding", "identity"), ("content-encoding", "gzip")];
    let compressed = put(JSON).headers(&codings).expect(415).await?;
    check_eq!(compressed.need("accept-encoding")?, "identity");
    let patch = http.call(Method::PATCH, path).body("application/json-patch+json", "[]").expect(415).await?;
    check_eq!(patch.need("accept-patch")?, "application/merge-patch+json, application/json");
    http.call(Method::from_bytes(b"FOO")?, path).refused(P::MethodNotAllowed).await?;
    http.call(Method::OPTIONS, path).refused(P::MethodNotAllowed).await?;
    Ok(())
}

async fn hints(http: &Http) -> anyhow::Result<()> {
    for (path, hint) in [
        ("/v1/nums/1", "`borough collection create nums`"),
        ("/v1/Users/1", "not a valid collection name"),
        ("/users/1", "did you mean /v1/users/1?"),
        ("/admin/cluster", "did you mean /admin/v1/cluster?"),
        ("/v1/users/a/b", "%2F"),
    ] {
        let problem = http.get(path).send().await?.problem(404)?;
        ensure!(problem.detail.contains(hint), "{problem:?}");
    }
    for (body, cause) in [
        (&b"\xef\xbb\xbf{}"[..], "byte order mark"),
        (b"\xff\xfe{\0}\0", "UTF-16"),
        (b"{\0}\0", "UTF-16"),
        (b"\x1f\x8b\x08", "gzip"),
    ] {
        for path in ["/v1/users", "/v1/users:batchWrite"] {
            let problem = http.call(Method::POST, path).body(JSON, body).refused(P::MalformedJson).await?;
            ensure!(problem.detail.contains(cause), "{path}: {problem:?}");
        }
    }
    Ok(())
}

async fn examples(http: &Http) -> anyhow::Result<()> {
    http.create_collection("examples", &json!({})).await?;
    http.put("/v1/users/example", &json!({})).expect(201).await?;
    for account in ["/v1/users/1", "/v1/users/2"] {
        http.put(account, &json!({"balance": 10})).send().await?;
    }
    let api = http.get("/openapi.json").expect(200).await?.json()?;
    let mut sent = 0;
    // The PUTs create what the other examples change, starting with the collection `orders`.
    for method in [Method::PUT, Method::PATCH, Method::POST] {
        for (path, item) in api["paths"].as_object().context("paths")? {
            let collection = if path.contains("{sort}") { "orders" } else { "examples" };
            // The example subscription `mailer` follows `users`.
            let leases = [":pull", ":acknowledge", ":extendLease"].iter().any(|verb| path.ends_with(verb));
            let collection = if leases { "users" } else { collection };
            let name = if path.contains("/subscriptions/") { "mailer" } else { "orders" };
            let path = path.replace("{collection}", collection).replace("{name}", name);
            // Later examples need the documents of `example`.
            let id = if path.ends_with(":deleteAll") { "erased" } else { "example" };
            let path = path.replace("{id}", id).replace("{sort}", "a").replace("{index}", "byEmail");
            let path = path.replace("{reference}", "customer");
            // A healthy cluster has nothing to repair.
            let path = path.replace(":repairTime", ":repairTime?validateOnly=true");
            let bodies = item[method.as_str().to_lowercase()]["requestBody"]["content"].as_object();
            for (kind, body) in bodies.into_iter().flatten() {
                if let Some(subscription) = path.strip_suffix(":redrive") {
                    http.create_collection("failed-examples", &json!({"sortKey": true})).await?;
                    let options = json!({"collection": "users", "deadLetters": "failed-examples"});
                    http.put(subscription, &options).expect(200).await?;
                }
                let reply =
                    http.call(method.clone(), &path).body(kind, body["example"].to_string()).send().await?;
                // Nor has it lost a node.
                if path.ends_with(":revive") {
                    ensure!(reply.status == 409, "{reply}");
                    continue;
                }
                ensure!(matches!(reply.status, 200..=202), "{reply}");
                let failed_item = reply.json()?.to_string().contains("\"problem\"");
                ensure!(!failed_item || path.ends_with(":batchGet"), "{reply}");
                sent += 1;
            }
        }
    }
    ensure!(sent >= 15, "only {sent} examples");
    Ok(())
}
