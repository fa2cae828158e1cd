//! Indexes with global scope.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::{GLOBAL_INDEXES_MAX, SORT_BYTES_MAX, UNIQUE_ARRAY_ELEMENTS_MAX};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, indexes, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{index_path, indexed, load, members, read, walk};
use crate::commands::transfer::borough;

const SHARDS: u64 = 8;
const POSTS: u64 = 240;
const LATEST: &str = "/v1/posts?author=a0&orderBy=time desc&pageSize=3";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let cluster = &Cluster::start(Options { nodes: 3, replicas: 1, shards: 8, ..Options::steady() }).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    http.create_collection("posts", &json!({})).await?;
    load(http, "posts", (0..POSTS).map(|n| json!({"author": format!("a{}", n % 4), "time": n}))).await?;
    let create = "index create posts main --field author --field time:number --scope global --wait";
    check_eq!(serde_json::from_str::<Value>(&borough(http, create, "", 0).await?.out)?["scope"], "global");
    cases.run("a query reads one shard's rows and its page", cost(http)).await;
    cases.run("other queries read the rows of all shards", other_queries(http)).await;
    cases.run("writes show at once, and stale rows are removed", changes(http)).await;
    cases.run("unique arrays and the longest keys", long_keys(http)).await;
    cases.run("large documents", large_documents(http)).await;
    cases.run("refusals", refusals(http)).await;
    cases.run("rows follow a split and a restore, and go with their index", lifecycle(cluster)).await;
    cases.finish().with_context(|| cluster.logs(10))
}

fn by_author() -> Value {
    json!({"fields": [{"field": "author"}, {"field": "time", "type": "number"}], "scope": "global"})
}

async fn explain(http: &Http, collection: &str, mut body: Value) -> Result<Value> {
    body["explain"] = json!(true);
    http.post(&format!("/v1/{collection}:query"), &body).expect(200).await?.json()
}

fn times(page: &Value) -> Vec<Value> {
    members(page, "document").iter().map(|document| document["time"].clone()).collect()
}

async fn latest(http: &Http) -> Result<Vec<Value>> {
    Ok(members(&http.get(LATEST).expect(200).await?.json()?, "time"))
}

/// Waits until `filter` finds neither a document nor a stale row.
async fn until_no_rows(http: &Http, collection: &str, filter: &str) -> Result<()> {
    until(HEAL_LIMIT, "the stale rows to be removed", || async {
        let page = explain(http, collection, json!({"filter": filter})).await?;
        check_eq!(page["plan"], json!({"index": "main", "shards": 1, "rowsRead": 0}));
        Ok(())
    })
    .await
}

async fn cost(http: &Http) -> Result<()> {
    let page =
        explain(http, "posts", json!({"filter": r#"author = "a1""#, "orderBy": "time desc", "pageSize": 2}))
            .await?;
    check_eq!(times(&page), [237, 233]);
    ensure!(page["plan"]["shards"].as_u64() <= Some(3) && page["plan"]["rowsRead"] == 6, "{page}");
    for (name, value) in [("Cache-Control", "no-cache"), ("Cache-Control", "max-stale=60")] {
        let reply = http.get(LATEST).header(name, value).expect(200).await?;
        ensure!(reply.need("Borough-Shard")?.split(',').count() <= 4, "{reply}");
    }
    check_eq!(
        walk(http, "/v1/posts?author=a2&pageSize=7", "time").await?,
        Vec::from_iter((2..POSTS).step_by(4))
    );
    let filter = r#"author IN ("a1", "a3", "nobody") AND time < 100 AND time != 95"#;
    let body = json!({"filter": filter, "orderBy": "time desc", "skip": 1, "pageSize": 3, "fields": ["time"], "totalSize": true});
    let page = explain(http, "posts", body).await?;
    check_eq!(members(&page, "document"), [97, 93, 91].map(|time| json!({"time": time})));
    check_eq!(page["totalSize"], 49);
    Ok(())
}

async fn other_queries(http: &Http) -> Result<()> {
    http.put("/v1/posts/anonymous", &json!({"time": 5})).expect(201).await?;
    for (filter, count) in [(r#"author > "a2""#, 60), (r#"author IN (null, "a1") AND time = 5"#, 2)] {
        let page = explain(http, "posts", json!({"filter": filter})).await?;
        check_eq!((times(&page).len(), page["plan"]["shards"].as_u64()), (count, Some(SHARDS)), "{filter}");
    }
    // Too few of the first rows match.
    let page =
        explain(http, "posts", json!({"filter": r#"author = "a0" AND NOT id != "236""#, "pageSize": 1}))
            .await?;
    check_eq!(times(&page), [236]);
    check_eq!(read(http, "/v1/posts:count?author=a3", "count").await?, 60);
    Ok(())
}

async fn changes(http: &Http) -> Result<()> {
    check_eq!(latest(http).await?, [236, 232, 228]);
    http.put("/v1/posts/new", &json!({"author": "a0", "time": 1000})).expect(201).await?;
    check_eq!(latest(http).await?, [1000, 236, 232]);
    http.patch("/v1/posts/new", &json!({"time": 234})).expect(200).await?;
    check_eq!(latest(http).await?, [236, 234, 232]);
    http.patch("/v1/posts/new", &json!({"author": "brief"})).expect(200).await?;
    check_eq!(latest(http).await?, [236, 232, 228]);
    let put =
        |id: &str, time: u64| json!({"collection": "posts", "id": id, "put": {"author": "a0", "time": time}});
    let ops = Vec::from_iter((0..50).map(|n| put(&format!("t{n}"), 2000 + n)));
    http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?;
    check_eq!(latest(http).await?, [2049, 2048, 2047]);
    let deletes = Vec::from_iter(
        (0..50).map(|n| json!({"collection": "posts", "id": format!("t{n}"), "delete": true})),
    );
    http.post("/v1:transact", &json!({"ops": deletes})).expect(200).await?;
    check_eq!(latest(http).await?, [236, 232, 228]);
    http.put("/v1/posts/new?ttl=1s", &json!({"author": "brief", "time": 234})).expect(200).await?;
    until_no_rows(http, "posts", r#"author = "brief""#).await?;
    until_no_rows(http, "posts", r#"author = "a0" AND time > 236"#).await
}

async fn long_keys(http: &Http) -> Result<()> {
    http.create_collection("items", &json!({"sortKey": true})).await?;
    let fields = json!([{"field": "tags", "array": true}, {"field": "text", "descending": true}]);
    indexes::create(http, "items", "main", &json!({"fields": fields, "unique": true, "scope": "global"}))
        .await?;
    let (path, tag) = (format!("/v1/items/p/{}", "s".repeat(SORT_BYTES_MAX)), "t".repeat(300));
    let document = json!({"tags": [tag, "other"], "text": "x".repeat(700)});
    http.put(&path, &document).expect(201).await?;
    http.put("/v1/items/q/1", &document).refused(ProblemType::UniqueViolation).await?;
    let page = explain(http, "items", json!({"filter": format!(r#"tags:"{tag}" OR tags:"other""#)})).await?;
    check_eq!(members(&page, "id"), ["p"]);
    let tags = Vec::from_iter((0..=UNIQUE_ARRAY_ELEMENTS_MAX).map(|n| n.to_string()));
    http.put("/v1/items/q/1", &json!({"tags": tags})).expect(422).await?;
    http.post("/v1/items/p:deleteAll", &json!({})).expect(200).await?;
    until_no_rows(http, "items", &format!(r#"tags:"{tag}""#)).await
}

async fn large_documents(http: &Http) -> Result<()> {
    indexed(http, "large", &by_author()).await?;
    for time in 0..10 {
        let document = json!({"author": "a", "time": time, "text": "x".repeat(1_000_000)});
        http.put(&format!("/v1/large/{time}"), &document).expect(201).await?;
    }
    let page = explain(http, "large", json!({"filter": r#"author = "a""#, "fields": ["time"]})).await?;
    check_eq!(times(&page), Vec::from_iter(0..10));
    http.delete("/admin/v1/collections/large").expect(204).await.map(drop)
}

async fn refusals(http: &Http) -> Result<()> {
    let mut local = by_author();
    local["scope"] = json!("collection");
    http.put(&index_path("posts"), &local).expect(409).await?;
    let on =
        |field: &str, array: bool| json!({"fields": [{"field": field, "array": array}], "scope": "global"});
    http.put(&indexes::path("items", "second"), &on("more", true)).expect(400).await?;
    for n in 1..=GLOBAL_INDEXES_MAX {
        let status = if n < GLOBAL_INDEXES_MAX { 202 } else { 400 };
        http.put(&indexes::path("items", &format!("i{n}")), &on("a", false)).expect(status).await?;
    }
    let file = "[collections.jobs]\n[collections.dead]\nsortKey = true\n\
                [subscriptions.work]\ncollection = \"jobs\"\ndeadLetters = \"dead\"\n";
    borough(http, "apply -", file, 0).await?;
    http.put(&index_path("dead"), &by_author()).expect(409).await?;
    let file = "[collections.jobs]\nindexes.main = { fields = [{ field = \"a\" }], scope = \"global\" }\n";
    borough(http, "apply -", file, 0).await?;
    check_eq!(read(http, &index_path("jobs"), "scope").await?, "global");
    Ok(())
}

async fn lifecycle(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let token = read(http, LATEST, "nextPageToken").await?;
    let empty = http.get("/v1/posts?filter=author=\"a0\" AND time<0").expect(200).await?;
    reshard::run(http, empty.need("Borough-Shard")?.parse()?, false).await?;
    let next =
        http.get(&format!("{LATEST}&pageToken={}", token.as_str().context("no token")?)).expect(200).await?;
    check_eq!(members(&next.json()?, "time"), [224, 220, 216]);

    let location = cluster.dir().join("backups").display().to_string();
    borough(http, &format!("backup run --to {location}"), "", 0).await?;
    borough(http, &format!("restore --from {location} --collection posts --as copies"), "", 0).await?;
    let page = explain(http, "copies", json!({"filter": r#"author = "a1""#, "pageSize": 1})).await?;
    ensure!(times(&page) == [1] && page["plan"]["shards"].as_u64() <= Some(2), "{page}");
    borough(http, "cluster check --indexes --wait-seconds 60", "", 0).await?;

    // Once the shards have dropped the index, they take what it would have refused.
    http.delete(&index_path("copies")).expect(204).await?;
    let mut shards = BTreeSet::new();
    for id in 0..POSTS {
        let path = format!("/v1/copies/{id}");
        if shards.insert(http.get(&path).expect(200).await?.need("Borough-Shard")?.to_owned()) {
            until(HEAL_LIMIT, "the index to be dropped", || async {
                http.put(&path, &json!({"author": 1})).expect(200).await
            })
            .await?;
        }
    }
    Ok(())
}
