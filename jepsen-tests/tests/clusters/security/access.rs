//! The access matrix: every operation of `/openapi.json`, sent by every kind of caller.

use anyhow::{Context as _, Result, bail};
use jepsen_tests::cluster::{Cluster, Router};
use jepsen_tests::http::{Call, Http, Method};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::jwt::{hs256, shared_secret_issuer};
use super::{LIMIT, Shell, bearer, one_node, router_with};

const GRANTS: &str = r#"
[[auth.jwt.grants]]
when = { role = "member" }
rights = ["read", "write"]
collections = ["users", "posts"]
own = true
[[auth.jwt.grants]]
when = { role = "editor" }
rights = ["write"]
collections = ["users", "posts"]
[[auth.jwt.grants]]
when = { role = "on-call" }
rights = ["monitor"]
[[auth.anonymous]]
collections = ["products", "reviews"]
watch = true
"#;

/// What an operation needs. `Read` and `Write` are for the id 42.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Need {
    Nothing,
    /// Valid ones or none. The response has only what the caller may read, and here everybody may read something.
    Credentials,
    AnyToken,
    Read,
    ReadAll,
    /// A stored token that reads and writes the whole collection.
    Consume,
    Write,
    /// `Read` and `Write`.
    Both,
    /// `ReadAll` and `WriteAll`.
    BothAll,
    /// `Write` in every collection.
    WriteAll,
    Admin,
    /// `admin` or `monitor`.
    Monitor,
    /// `admin` or `schema`.
    Schema,
    /// `admin`, `monitor` or `schema`.
    Progress,
    /// `admin`, `monitor` or `backup`.
    Status,
}

use Need::{
    Admin, AnyToken, Both, BothAll, Consume, Credentials, Monitor, Nothing, Progress, Read, ReadAll, Schema,
    Status, Write, WriteAll,
};

/// What the operation at `path` below `/admin/v1/` needs.
fn admin_need(method: &str, path: &str) -> Need {
    match (method, path) {
        ("get", "cluster") => Status,
        ("get", "diagnostics" | "findings" | "events" | "operations" | "query-shapes") => Monitor,
        ("get", "operations/{id}" | "subscriptions" | "subscriptions/{name}") => Progress,
        ("get", "collections" | "collections/{name}/indexes" | "collections/{name}/references")
        | ("get" | "put" | "patch", "collections/{name}")
        | ("get" | "put" | "delete", "collections/{name}/indexes/{index}")
        | ("get" | "put" | "delete", "collections/{name}/references/{reference}")
        | ("post", "definitions:batchChange")
        | ("put" | "delete", "subscriptions/{name}") => Schema,
        _ => Admin,
    }
}

/// The requests that exercise an operation, as what each needs and its body. A new operation must be added here.
fn cases(method: &str, path: &str) -> Result<Vec<(Need, Value)>> {
    Ok(vec![match (method, path.strip_prefix("/v1/{collection}").unwrap_or(path)) {
        ("get", "/livez" | "/readyz" | "/metrics" | "/openapi.json" | "/docs") => (Nothing, Value::Null),
        ("get", "/admin/v1/whoami") => (AnyToken, Value::Null),
        _ if path.starts_with("/admin/v1/") => {
            (admin_need(method, path.trim_start_matches("/admin/v1/")), Value::Null)
        }
        ("get", "" | ":count" | ":size" | ":watch") => (ReadAll, Value::Null),
        ("get", "/{id}" | "/{id}:list" | "/{id}:size" | "/{id}/{sort}") => (Read, Value::Null),
        ("put" | "patch" | "delete", "/{id}" | "/{id}/{sort}") => (Write, json!({})),
        ("post", "/{id}:add" | "/{id}/{sort}:add") => (Write, json!({"add": {"n": 1}})),
        ("post", "/{id}:update" | "/{id}/{sort}:update") => {
            return Ok(vec![(Write, json!({})), (Both, json!({"if": "n != 0"}))]);
        }
        ("post", "/{id}:deleteInSteps" | "/{id}/{sort}:deleteInSteps") => (Write, json!({})),
        ("post", ":updateMany") => (BothAll, json!({"scan": true, "update": {}})),
        ("post", "/{id}:updateMany") => (Both, json!({"update": {}})),
        ("post", ":deleteMany") => (BothAll, json!({"scan": true})),
        ("post", "/{id}:deleteMany") => (Both, json!({})),
        ("post", "/{id}:deleteAll") => return Ok(vec![(Write, json!({})), (Write, json!({"erase": true}))]),
        ("post", "/v1/partitions/{id}:deleteAll") => {
            return Ok(vec![(WriteAll, json!({})), (WriteAll, json!({"erase": true}))]);
        }
        ("get", "/v1/partitions/{id}:watch") => (Credentials, Value::Null),
        ("post", "") => (Write, json!({"id": 42})),
        ("post", ":pull") => (Consume, json!({"subscription": "{collection}"})),
        ("post", ":acknowledge") => (Consume, json!({"subscription": "{collection}", "ackIds": []})),
        ("post", ":extendLease") => {
            (Consume, json!({"subscription": "{collection}", "ackIds": [], "lease": "0s"}))
        }
        ("post", ":query") => (ReadAll, json!({"totalSize": true, "explain": true})),
        ("post", "/{id}:query") => (Read, json!({"totalSize": true, "explain": true})),
        ("post", ":aggregate") => (ReadAll, json!({"groupBy": ["n"]})),
        ("post", "/{id}:aggregate") => (Read, json!({"groupBy": ["n"]})),
        ("post", "/v1:batchGet") => (Read, json!({"keys": [{"collection": "{collection}", "id": "42"}]})),
        ("post", ":batchGet") => (Read, json!({"ids": ["42"]})),
        ("post", ":batchWrite") => {
            let put = json!({"writes": [{"put": {"id": "42", "document": {}}}]});
            return Ok(vec![
                (Write, put),
                (Both, json!({"writes": [{"update": {"id": "42", "if": "n != 0"}}]})),
            ]);
        }
        ("post", "/v1/partitions/{id}:transact") => {
            (Write, json!({"ops": [{"collection": "{collection}", "put": {}}]}))
        }
        ("post", "/v1:transact") => {
            let op =
                |kind: &str, value| json!({"ops": [{"collection": "{collection}", "id": "42", kind: value}]});
            let put_with = |option: &str, value| json!({"ops": [{"collection": "{collection}", "id": "42", "put": {}, option: value}]});
            return Ok(vec![
                (Write, op("put", json!({}))),
                (Read, op("get", json!(true))),
                (Both, op("update", json!({"if": "n != 0"}))),
                (Write, put_with("ifExists", json!(true))),
                (Both, put_with("if", json!("n != 0"))),
                (Both, put_with("return", json!(true))),
            ]);
        }
        _ => bail!("{method} {path} has no rule in the access matrix"),
    }])
}

async fn start() -> Result<(Cluster, Router, Shell)> {
    let cluster = one_node().await?;
    for (name, sorted) in [("posts", true), ("products", false), ("reviews", true)] {
        cluster.http().create_collection(name, &json!({"sortKey": sorted})).await?;
    }
    let admin = Shell::of(&cluster.router).ok("token create ops --right admin").await?;
    let router = router_with(&cluster, &(shared_secret_issuer(cluster.dir())? + GRANTS)).await?;
    let shell = Shell::of(&router).with("BOROUGH_TOKEN", admin);
    Ok((cluster, router, shell))
}

/// A name, a token, and what it allows.
type Caller = (&'static str, Option<String>, &'static [Need]);

async fn callers(admin: &Shell) -> Result<Vec<Caller>> {
    let user = |claims| Some(hs256(&claims));
    let token = async |flags: &str| admin.ok(&format!("token create {flags}")).await.map(Some);
    Ok(vec![
        ("absent", None, &[]),
        ("malformed", Some("a b".to_owned()), &[]),
        ("unknown", Some("bo_unknown".to_owned()), &[]),
        ("expired", user(json!({"role": "member", "exp": 1})), &[]),
        ("no grant", user(json!({})), &[AnyToken]),
        ("own", user(json!({"role": "member"})), &[AnyToken, Read, Write]),
        ("other", user(json!({"role": "member", "sub": "4"})), &[AnyToken]),
        ("other editor", user(json!({"role": ["member", "editor"], "sub": "420"})), &[AnyToken, Write]),
        ("reader", token("a --right read").await?, &[AnyToken, Read, ReadAll]),
        (
            "application",
            token("j --right read,write").await?,
            &[AnyToken, Read, ReadAll, Write, WriteAll, Consume],
        ),
        ("writer", token("b --right write").await?, &[AnyToken, Write, WriteAll]),
        ("other collection", token("c --right read,write --collection orders").await?, &[AnyToken]),
        (
            "own partition",
            token("d --right read,write --partition 42").await?,
            &[AnyToken, Read, Write, WriteAll],
        ),
        ("other partition", token("e --right read,write --partition 43").await?, &[AnyToken]),
        ("admin", token("f --right admin").await?, &[AnyToken, Admin, Monitor, Schema, Progress, Status]),
        ("monitor", token("g --right monitor").await?, &[AnyToken, Monitor, Progress, Status]),
        ("on call", user(json!({"role": "on-call"})), &[AnyToken, Monitor, Progress, Status]),
        ("backup", token("h --right backup").await?, &[AnyToken, Status]),
        ("schema", token("i --right schema").await?, &[AnyToken, Schema, Progress]),
    ])
}

/// Replaces the placeholders of `text`, which belongs to the operation at `path`.
fn fill(text: &str, path: &str, [plain, sorted]: [&str; 2]) -> String {
    let text = text.replace("{collection}", if path.contains("{sort}") { sorted } else { plain });
    ["{sort}", "{name}", "{index}", "{reference}"]
        .iter()
        .fold(text.replace("{id}", "42"), |text, name| text.replace(name, "spare"))
}

#[tokio::test]
async fn every_operation_allows_exactly_the_callers_of_its_rule() -> Result<()> {
    let (_cluster, router, admin) = start().await?;
    let callers = callers(&admin).await?;
    for name in ["users", "products"] {
        admin.ok(&format!("subscription create {name} --collection {name}")).await?;
    }
    let public: Caller = ("anonymous", None, &[Read, ReadAll]);
    let description = router.http.get("/openapi.json").expect(200).await?.json()?;
    let mut rows = Vec::new();
    for (path, item) in description["paths"].as_object().context("paths")? {
        for method in item.as_object().context("operations")?.keys() {
            for (need, body) in cases(method, path)? {
                rows.extend((method == "get").then(|| (Method::HEAD, path, need, body.clone())));
                rows.push((method.to_uppercase().parse()?, path, need, body));
            }
        }
    }
    let any_collection = "/v1/-:pull".to_owned();
    rows.push((Method::POST, &any_collection, Consume, json!({"subscription": "{collection}"})));
    assert!(rows.len() > 50, "{rows:?}");
    for (method, path, need, body) in rows {
        let private = callers.iter().map(|caller| (caller, ["users", "posts"]));
        for ((name, token, allowed), collections) in private.chain([(&public, ["products", "reviews"])]) {
            let mut call = router.http.call(method.clone(), &fill(path, path, collections));
            if !body.is_null() {
                call = call.body("application/json", fill(&body.to_string(), path, collections));
            }
            if let Some(token) = token {
                call = call.header("authorization", &bearer(token));
            }
            let answer = call.send().await?;
            let is_valid = token.is_none() || allowed.contains(&AnyToken);
            let expected = match need == Nothing
                || (need == Credentials && is_valid)
                || (need == Both && allowed.contains(&Read) && allowed.contains(&Write))
                || (need == BothAll && allowed.contains(&ReadAll) && allowed.contains(&WriteAll))
                || allowed.contains(&need)
            {
                // Admin requests have no body here, so some are invalid.
                true => {
                    matches!(answer.status, ..400 | 404 | 409)
                        || (path.starts_with("/admin/") && answer.status == 400)
                }
                false => answer.status == if allowed.contains(&AnyToken) { 403 } else { 401 },
            };
            assert!(expected, "{name} needs {need:?}: {answer}");
        }
    }
    Ok(())
}

/// `call`, sent by the user `sub` with these roles.
fn by<'a>(sub: &str, roles: &[&str], call: Call<'a>) -> Call<'a> {
    call.header("authorization", &bearer(&hs256(&json!({"sub": sub, "role": roles}))))
}

#[tokio::test]
async fn a_user_stays_in_their_own_partition() -> Result<()> {
    let (cluster, router, _) = start().await?;
    let (http, own) = (&router.http, |call| by("42", &["member"], call));
    let writes = json!({"writes": [{"put": {"id": "42", "document": {}}}, {"delete": {"id": "43"}}]});
    let refused = own(http.post("/v1/users:batchWrite", &writes)).expect(403).await?.json()?;
    assert_eq!(refused["field"], "writes[1].delete");
    assert_eq!(cluster.http().document("/v1/users/42").await?, None);
    own(http.post("/v1/users:batchGet", &json!({"ids": ["42", "43"]}))).expect(403).await?;
    let listing = own(http.get("/v1/posts")).expect(403).await?;
    assert!(listing.to_string().contains("GET /v1/posts/42"), "{listing}");
    own(http.get("/v1/products")).expect(200).await?;
    for (path, body, location) in
        [("/v1/users", json!({}), "/v1/users/42"), ("/v1/posts", json!({"sort": "a"}), "/v1/posts/42/a")]
    {
        assert_eq!(own(http.post(path, &body)).expect(201).await?.need("location")?, location);
    }
    let ops = ["42", "43"].map(|id| json!({"collection": "users", "id": id, "delete": true}));
    assert_eq!(own(http.post("/v1:transact", &json!({"ops": ops}))).expect(403).await?.json()?["op"], 1);
    own(http.get("/v1/users/42")).expect(200).await?;
    Box::pin(an_item_cannot_name_another_user(&cluster.http(), http)).await?;
    Box::pin(a_deletion_needs_the_rights_of_its_cascades(&cluster.http(), http)).await
}

async fn an_item_cannot_name_another_user(open: &Http, http: &Http) -> Result<()> {
    const ITEM: &str = "/v1/posts/42/a";
    let own = |call| by("42", &["member"], call);
    let update = |body: &Value| http.post(&format!("{ITEM}:update"), body);
    let patch = |body: &Value| http.patch(ITEM, body);
    let (other, mut refused) = (json!({"id": "43"}), Vec::new());
    for document in [&other, &json!({"id": 43}), &json!({"id": ["43"]})] {
        let write = json!({"put": {"id": "42", "sort": "a", "document": document}});
        let op = json!({"collection": "posts", "id": "42", "sort": "a", "put": document});
        let own_op = json!({"collection": "posts", "sort": "a", "put": document});
        refused.extend([
            http.put(ITEM, document),
            patch(document),
            http.post("/v1/posts:batchWrite", &json!({"writes": [write]})),
            http.post("/v1:transact", &json!({"ops": [op]})),
            http.post("/v1/partitions/42:transact", &json!({"ops": [own_op]})),
        ]);
    }
    refused.push(http.post(&format!("{ITEM}:add"), &json!({"add": {"id": 43}})));
    for body in [
        json!({"merge": other}),
        json!({"set": other}),
        json!({"set": {".[\"id\"]": "43"}}),
        json!({"set": {"id.of": "42"}}),
        json!({"add": {"id": 1}}),
        json!({"append": {"id": ["43"]}}),
        json!({"orCreate": {"document": other}}),
    ] {
        refused.push(update(&body));
    }
    for call in refused {
        let answer = own(call).expect(403).await?.to_string();
        assert!(answer.contains("another name"), "{answer}");
    }
    assert_eq!(open.document(ITEM).await?, Some(json!({"id": "42", "sort": "a"})));
    // A caller who may write every id may also give an item an id of its own.
    by("42", &["editor"], http.put(ITEM, &other)).expect(200).await?;
    for call in [
        patch(&json!({"id": null})),
        http.put(ITEM, &json!({"id": 42})),
        update(&json!({"set": {"id": "42", "author.id": "43"}})),
    ] {
        own(call).expect(200).await?;
    }
    Ok(())
}

/// The user 42 has the post `a`, and may not write `reviews`.
async fn a_deletion_needs_the_rights_of_its_cascades(open: &Http, http: &Http) -> Result<()> {
    let own = |call| by("42", &["member"], call);
    let cascade = |field: &str, to: &str| json!({"field": field, "to": to, "onDelete": "cascade"});
    let (owner, post) =
        ("/admin/v1/collections/posts/references/owner", "/admin/v1/collections/reviews/references/post");
    open.put(owner, &cascade("id", "users")).expect(202).await?;
    open.put(post, &cascade("post", "posts")).expect(202).await?;
    until(LIMIT, "the router to know the reference", || own(http.delete("/v1/posts/42/none")).expect(403))
        .await?;
    for call in [
        http.delete("/v1/users/42"),
        http.post("/v1/users/42:deleteAll", &json!({})),
        http.post("/v1/users/42:deleteInSteps", &json!({})),
        http.post("/v1/users/42:deleteMany", &json!({})),
        http.post("/v1/users:batchWrite", &json!({"writes": [{"delete": {"id": "42"}}]})),
        http.post("/v1/partitions/42:transact", &json!({"ops": [{"collection": "users", "delete": true}]})),
    ] {
        let refused = own(call).expect(403).await?.to_string();
        assert!(refused.contains("reference reviews/post"), "{refused}");
    }
    open.delete(post).expect(204).await?;
    until(LIMIT, "the enforcement", || async {
        let found = open.get(owner).expect(200).await?.json()?;
        anyhow::ensure!(found.get("state") == Some(&json!("enforced")), "{found}");
        Ok(())
    })
    .await?;
    until(LIMIT, "the deletion", || own(http.delete("/v1/users/42")).expect(204)).await?;
    open.get("/v1/posts/42/a").expect(404).await.map(drop)
}

#[tokio::test]
async fn a_refusal_names_a_document_only_to_its_readers() -> Result<()> {
    let (cluster, router, _) = start().await?;
    let (open, http, shell) = (cluster.http(), &router.http, Shell::of(&cluster.router));
    shell.ok("reference create posts quotes --field quotes --to posts --on-delete restrict --wait").await?;
    open.put("/v1/posts/42/a", &json!({})).expect(201).await?;
    open.put("/v1/posts/42/private", &json!({"quotes": "a"})).expect(201).await?;
    let orphan = || http.put("/v1/posts/42/b", &json!({"quotes": "private-too"}));
    until(LIMIT, "the router to know the reference", || async {
        let refused = by("42", &["member"], orphan()).expect(409).await?.to_string();
        anyhow::ensure!(refused.contains("reference quotes"), "{refused}");
        Ok(())
    })
    .await?;
    // Both may write every id, and read only their own.
    for user in ["42", "43"] {
        for call in [
            orphan(),
            http.delete("/v1/posts/42/a"),
            http.post("/v1/posts/42/a:deleteInSteps", &json!({})),
            http.post("/v1/posts:batchWrite", &json!({"writes": [{"delete": {"id": "42", "sort": "a"}}]})),
            http.post(
                "/v1/partitions/42:transact",
                &json!({"ops": [{"collection": "posts", "sort": "a", "delete": true}]}),
            ),
        ] {
            let refused = by(user, &["member", "editor"], call).send().await?.json()?.to_string();
            assert!(refused.contains("reference quotes"), "{refused}");
            assert_eq!(refused.contains("posts/42/private"), user == "42", "{refused}");
        }
    }
    assert_eq!(shell.ok("delete posts 42 --sort private --in-steps").await?, r#"{"deleted":1,"unset":0}"#);
    open.get("/v1/posts/42/a").expect(200).await.map(drop)
}

#[tokio::test]
async fn queries_and_page_tokens_show_nothing_of_other_partitions() -> Result<()> {
    let (cluster, router, _) = start().await?;
    let (open, own) = (cluster.http(), |path: &str| by("42", &["member"], router.http.get(path)));
    let index = json!({"fields": [{"field": "tag", "type": "string"}], "scope": "partition"});
    open.put("/admin/v1/collections/posts/indexes/byTag", &index).expect(202).await?;
    let others = ["4", "41", "420", "421", "43", "44"];
    for id in others.iter().chain(&["42"]) {
        for sort in ["a", "b"] {
            open.put(&format!("/v1/posts/{id}/{sort}"), &json!({"tag": "x"})).expect(201).await?;
        }
    }
    let found = until(LIMIT, "the index", || own("/v1/posts/42?tag=x").expect(200)).await?.json()?;
    assert_eq!(found["items"], json!(["a", "b"].map(|sort| json!({"id": "42", "sort": sort, "tag": "x"}))));
    own("/v1/posts?tag=x").expect(403).await?;
    for (id, query) in others.iter().flat_map(|id| [(id, "pageSize=1"), (id, "pageSize=1&tag=x")]) {
        let page = open.get(&format!("/v1/posts/{id}?{query}")).expect(200).await?.json()?;
        let token = page["nextPageToken"].as_str().context("page token")?;
        own(&format!("/v1/posts/42?{query}&pageToken={token}")).expect(400).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_replayed_idempotency_key_gives_no_more_than_the_callers_rights() -> Result<()> {
    let (cluster, router, admin) = start().await?;
    let http = &router.http;
    cluster.http().put("/v1/users/42", &json!({"private": 1})).expect(201).await?;
    let patch = || http.patch("/v1/users/42", &json!({"n": 1})).key("k");
    let first = by("42", &["member"], patch()).expect(200).await?;
    assert_eq!(first.json()?["private"], 1);
    let without_read = by("42", &["editor"], patch()).expect(200).await?;
    assert_eq!((without_read.etag()?, without_read.body.len()), (first.etag()?, 0));
    by("42", &[], patch()).expect(403).await?;
    by("43", &["member"], patch()).expect(403).await?;
    let other = by("43", &["member", "editor"], patch()).expect(200).await?;
    assert!(other.body.is_empty() && other.etag()? != first.etag()?, "{other}");

    let add = http.post("/v1/users/42:add", &json!({"add": {"n": 1}}));
    assert!(by("43", &["member", "editor"], add).expect(200).await?.body.is_empty());

    let update = || http.post("/v1/users/42:update", &json!({"orCreate": {}})).key("update");
    assert_eq!(by("42", &["member"], update()).expect(200).await?.json()?["private"], 1);
    assert!(by("42", &["editor"], update()).expect(200).await?.body.is_empty());
    let ops = json!({"ops": [{"collection": "users", "id": "42", "update": {}, "return": true}]});
    by("42", &["member"], http.post("/v1:transact", &ops).key("return")).expect(200).await?;
    by("42", &["editor"], http.post("/v1:transact", &ops).key("return")).expect(403).await?;
    let erase = || http.post("/v1/partitions/7:deleteAll", &json!({}));
    let refused = by("42", &["editor"], erase()).send().await?.problem(403)?;
    assert!(!refused.detail.contains("products"), "{refused:?}");
    let all = "--collection users --collection posts --collection products --collection reviews";
    let token = bearer(&admin.ok(&format!("token create eraser --right write {all}")).await?);
    erase().header("authorization", &token).expect(200).await?;

    // Users do not share keys, and a stored id is checked like a given one.
    let create = || http.post("/v1/users", &json!({})).key("k");
    by("1", &["editor"], create()).expect(201).await?;
    by("1", &["member"], create()).expect(403).await?;
    for sub in ["2", "3", "2"] {
        assert_eq!(by(sub, &["member"], create()).expect(201).await?.json()?["id"], sub);
    }

    // A retry is still recognised after its token was rotated.
    let mut etags = Vec::new();
    for name in ["old", "new"] {
        let token =
            bearer(&admin.ok(&format!("token create {name} --right write --collection users")).await?);
        etags.push(patch().header("authorization", &token).expect(200).await?.etag()?);
        admin.ok(&format!("token revoke {name}")).await?;
        patch().header("authorization", &token).expect(401).await?;
    }
    assert_eq!(etags[0], etags[1]);
    Ok(())
}
