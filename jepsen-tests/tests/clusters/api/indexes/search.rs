//! `:query`, `/v1:batchGet`, and indexes with array and descending fields.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::ReadKey;
use borough_query::{Case, Expression};
use futures::TryStreamExt as _;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, indexes, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{index_path, indexed, load, members, wait_for, walk};
use crate::commands::transfer::borough;

const ARTICLES: u64 = 60;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let cluster = &Cluster::start(Options { nodes: 1, replicas: 1, shards: 4, ..Options::steady() }).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    http.create_collection("articles", &json!({})).await?;
    load(http, "articles", (0..ARTICLES).map(article)).await?;
    let time = json!({"field": "time", "type": "number"});
    for (name, fields) in [
        ("byAuthor", json!([{"field": "author", "ignoreCase": true}, time])),
        ("byTag", json!([{"field": "tags", "array": true}, time])),
        ("byScore", json!([{"field": "score", "type": "number", "descending": true}, time])),
    ] {
        indexes::create(http, "articles", name, &json!({"fields": fields})).await?;
    }
    cases.run("queries return the matches in order, on every page", matches_in_order(http)).await;
    cases.run("aggregates, and the shapes that scan", super::aggregate::run(http)).await;
    cases.run("nodes sort, and read ids and branches", super::sorting::articles(http)).await;
    cases.run("partial and new indexes", super::sorting::partial_and_new_indexes(http)).await;
    cases.run("an index or a range changes only a partition's cost", super::results::partitions(http)).await;
    cases.run("an order removes no document", Box::pin(super::results::missing_fields(cluster))).await;
    cases.run("the oldest index decides on case", Box::pin(super::results::letter_case(http))).await;
    cases.run("ids have one order, however they are stored", super::results::ids(http)).await;
    cases.run("a long skip in one node", super::skips::run(http)).await;
    cases.run("a feed reads little more than its page", feed(http)).await;
    cases.run("a node merges its shards, from a cache that follows writes", super::cost::run(cluster)).await;
    cases.run("GET and :count take IN and elements", in_urls(http)).await;
    cases.run("refusals say what to do", refusals(http)).await;
    cases.run("the work of a request is bounded", bounded(http)).await;
    cases.run("elements are unique", unique_elements(http)).await;
    cases.run("times order by instant", super::times::run(http)).await;
    cases.run("words are found alike with and without an index", super::words::run(http)).await;
    cases.run("searches and children cost few rows", Box::pin(super::shortcuts::run(http))).await;
    cases.run("partitions and batch reads in the client", in_client(cluster)).await;
    cases.run("the command line", commands(http)).await;
    cases.run("all indexes match their documents", super::commands::check(http)).await;
    cases.run("rows follow a split, a TTL and a restore", lifecycle(cluster)).await;
    cases.run("expand, and groups by elements", Box::pin(super::expand::run(cluster))).await;
    cases.run("a sort is right or refused", super::sorting::large_documents(http)).await;
    cases.finish().with_context(|| cluster.logs(10))
}

/// Times are distinct and not in the order of the ids.
fn article(n: u64) -> Value {
    let tags: Vec<_> =
        [2, 3, 3, 5].iter().filter(|&&tag| n.is_multiple_of(tag)).map(|tag| format!("t{tag}")).collect();
    let score = (!n.is_multiple_of(9)).then_some(n % 4);
    json!({"author": format!("a{}", n % 7), "time": n * 7 % 61, "score": score, "tags": tags, "draft": n % 5 == 1})
}

pub async fn query(http: &Http, path: &str, body: &Value) -> Result<Value> {
    http.post(&format!("/v1/{path}:query"), body).expect(200).await?.json()
}

/// The items of all pages.
pub async fn pages(http: &Http, path: &str, mut body: Value) -> Result<Vec<Value>> {
    let mut items = Vec::new();
    loop {
        let page = query(http, path, &body).await?;
        items.extend(page["items"].as_array().context("no items")?.iter().cloned());
        body["pageToken"] = page["nextPageToken"].clone();
        if body["pageToken"].is_null() {
            return Ok(items);
        }
    }
}

/// The times of the articles that match, in this order.
pub fn expected(filter: &str, order_by: &str) -> Result<Vec<Value>> {
    let filter = Expression::parse(filter)?
        .ignoring_case(|path| if path == "author" { Case::Unicode } else { Case::Exact });
    let mut all: Vec<_> =
        (0..ARTICLES).map(article).filter(|one| filter.matches(one.to_string().as_bytes())).collect();
    for key in order_by.rsplit(", ") {
        let (field, descending) = key.strip_suffix(" desc").map_or((key, false), |field| (field, true));
        all.sort_by(|one, other| {
            let [one, other] = [one, other].map(|article| (article[field].as_u64(), article[field].as_str()));
            if descending { other.cmp(&one) } else { one.cmp(&other) }
        });
    }
    Ok(all.iter().map(|article| article["time"].clone()).collect())
}

async fn matches_in_order(http: &Http) -> Result<()> {
    for (filter, order_by) in [
        (r#"author IN ("a1", "A3", "a6", "none", 1) AND draft != true"#, "time desc"),
        (r#"author IN ("a1", "a2", "a4") AND time >= 10 AND time < 50"#, "author desc, time"),
        (r#"(author = "a0" OR author = "a5") AND NOT (tags:"t2" OR score > 2)"#, "author, time desc"),
        (r#"tags:"t2" OR tags:"t3""#, "time"),
        (r#"tags:"t2" AND tags:"t3" AND author != "A6""#, "time desc"),
        ("score >= 1 AND score < 3", "score desc, time"),
        ("score <= 2", "score, time desc"),
        ("score IN (null, 3) AND time > 20", "score desc, time desc"),
        ("draft != true AND score != null", "score desc, time"),
        ("author IN ()", "time"),
        (r#"score > "1""#, ""),
        ("draft = true OR score = null", ""),
    ] {
        let (all, scan) = (expected(filter, order_by)?, order_by.is_empty() && filter.contains(" OR "));
        for skip in [0, 5, 100] {
            let mut body = json!({"filter": filter, "orderBy": order_by, "scan": scan, "pageSize": 7, "skip": skip, "strict": false});
            let items = pages(http, "articles", body.clone()).await?;
            let times: Vec<_> = items.iter().map(|item| item["document"]["time"].clone()).collect();
            if scan {
                check_eq!(times.len(), all.len().saturating_sub(skip), "{body}");
                ensure!(skip > 0 || all.iter().all(|time| times.contains(time)), "{body}: {times:?}");
            } else {
                check_eq!(times, all.get(skip..).unwrap_or_default(), "{body}");
            }
            body["totalSize"] = json!(true);
            check_eq!(query(http, "articles", &body).await?["totalSize"], all.len(), "{body}");
        }
    }
    Ok(())
}

async fn feed(http: &Http) -> Result<()> {
    let authors: Vec<_> = (0..1000).map(|n| format!("\"a{n}\"")).collect();
    let filter = format!("author IN ({})", authors.join(","));
    let body =
        json!({"filter": filter, "orderBy": "time desc", "pageSize": 1, "fields": ["time"], "explain": true});
    let page = query(http, "articles", &body).await?;
    let etag = http.get("/v1/articles/26").expect(200).await?.etag()?;
    check_eq!(page["items"], json!([{"id": "26", "etag": etag, "document": {"time": 60}}]));
    until(HEAL_LIMIT, "the node to merge all shards in time", || async {
        let plan = &query(http, "articles", &body).await?["plan"];
        check_eq!(*plan, json!({"index": "byAuthor", "shards": 4, "rowsRead": 1}));
        Ok(())
    })
    .await?;
    let other = json!({"filter": filter, "orderBy": "time", "pageToken": page["nextPageToken"]});
    http.post("/v1/articles:query", &other).refused(ProblemType::BadPageToken).await.map(drop)
}

async fn in_urls(http: &Http) -> Result<()> {
    for (filter, order_by) in [
        (r#"author IN ("a1","a2")"#, "time desc"),
        (r#"tags:"t3" AND time>9"#, "time"),
        ("score>0", "score desc, time"),
    ] {
        let all = expected(filter, order_by)?;
        check_eq!(
            walk(http, &format!("/v1/articles?filter={filter}&orderBy={order_by}&pageSize=7"), "time")
                .await?,
            all
        );
        check_eq!(
            super::read(http, &format!("/v1/articles:count?filter={filter}"), "count").await?,
            all.len()
        );
    }
    check_eq!(walk(http, "/v1/articles?score=2&orderBy=time", "time").await?, expected("score=2", "time")?);
    Ok(())
}

async fn refusals(http: &Http) -> Result<()> {
    for (body, advice) in [
        (json!({"filter": "draft != true"}), "\"scan\": true"),
        // With a filter, an index is read for its order alone only if every match has that field.
        (json!({"filter": "draft != true", "orderBy": "score desc"}), r#"add the condition "score" != null"#),
        (json!({"filter": "author IN (null, \"a1\")", "orderBy": "time"}), r#""time" != null"#),
        (json!({"filter": "kinds:1", "orderBy": "a, b desc"}), r#""number","array":true},{"field":"a""#),
        (json!({"filter": "draft = true", "orderBy": "score desc"}), "needs an index on (draft, score)"),
    ] {
        let detail =
            http.post("/v1/articles:query", &body).refused(ProblemType::NoIndex).await?.detail.clone();
        ensure!(detail.contains(advice), "{body}: {detail}");
    }
    for (body, field, limit) in [
        (json!({"filter": "(".repeat(100)}), "filter", Some(16)),
        (json!({"filter": "tags = \"t2\""}), "filter", None),
        (json!({"scan": true, "orderBy": ".tags[]"}), "orderBy", None),
        (json!({"fields": ["a..b"]}), "fields[0]", None),
        (json!({"pageSize": 0}), "pageSize", Some(1000)),
    ] {
        let problem = http.post("/v1/articles:query", &body).refused(ProblemType::BadParameter).await?;
        check_eq!((problem.field.as_deref(), problem.limit), (Some(field), limit));
    }
    for (parameters, kind, advice) in [
        ("offset=2", ProblemType::BadParameter, "\"skip\""),
        ("fields=a", ProblemType::BadParameter, ":query"),
        ("score=x", ProblemType::BadParameter, "type"),
        ("filter=draft!=true", ProblemType::NoIndex, ":query"),
    ] {
        let detail = http.get(&format!("/v1/articles?{parameters}")).refused(kind).await?.detail.clone();
        ensure!(detail.contains(advice) && !detail.contains("PUT"), "{detail}");
    }
    Ok(())
}

/// A filter of 64 fields counts each document 64 times, although its first comparison decides.
async fn bounded(http: &Http) -> Result<()> {
    http.create_collection("bulky", &json!({"sortKey": true})).await?;
    for n in 0..8 {
        let document = json!({"n": n, "text": "x".repeat(900_000)});
        http.put(&format!("/v1/bulky/p/{n}"), &document).expect(201).await?;
    }
    let others: Vec<_> = (1..64).map(|n| format!("f{n} = null")).collect();
    let filter = format!("n < 8 OR {}", others.join(" OR "));
    let first = query(http, "bulky/p", &json!({"filter": filter, "fields": []})).await?;
    ensure!(members(&first, "sort").len() < 8 && first["nextPageToken"].is_string(), "{first}");
    let items = pages(http, "bulky", json!({"filter": filter, "fields": ["n"], "scan": true})).await?;
    check_eq!(
        items.iter().map(|item| item["document"]["n"].clone()).collect::<Value>(),
        json!([0, 1, 2, 3, 4, 5, 6, 7])
    );
    for (member, value) in [("skip", json!(7)), ("totalSize", json!(true))] {
        let body = json!({"filter": filter, "pageSize": 1, "fields": [], member: value});
        let problem = http.post("/v1/bulky/p:query", &body).refused(ProblemType::QueryTooCostly).await?;
        check_eq!(problem.field.as_deref(), Some(member));
    }
    Ok(())
}

async fn unique_elements(http: &Http) -> Result<()> {
    http.create_collection("aliases", &json!({})).await?;
    load(http, "aliases", [json!({"names": ["a", "b"]}), json!({"names": ["c", "B"]})]).await?;
    let names = json!({"field": "names", "array": true, "ignoreCase": true, "descending": true});
    let index = http
        .put(&index_path("aliases"), &json!({"fields": [names], "unique": true}))
        .expect(202)
        .await?
        .json()?;
    wait_for(
        http,
        &format!("/admin/v1/operations/{}", index["operation"].as_str().context("no id")?),
        "waits",
        "duplicate",
    )
    .await?;
    http.delete("/v1/aliases/1").expect(204).await?;
    wait_for(http, &index_path("aliases"), "state", "ready").await?;
    let put = |id: &str, names: Value| http.put(&format!("/v1/aliases/{id}"), &json!({"names": names}));
    put("2", json!(["d", "A"])).refused(ProblemType::UniqueViolation).await?;
    put("2", json!(["d", "D", null, "c"])).expect(201).await?;
    put("0", json!(["b", "e"])).expect(200).await?;
    put("3", json!(["a"])).expect(201).await?;
    for names in [json!("x"), json!([1]), json!([["x"]]), (0..21).map(|n| format!("n{n}")).collect()] {
        put("4", names).refused(ProblemType::IndexValue).await?;
    }
    for (filter, ids) in [
        (r#"names:"E""#, json!(["0"])),
        (r#"names:"c" AND names:"d""#, json!(["2"])),
        (r#"names:"c" AND names:"a""#, json!([])),
        (r#"names:"b" OR names:"e""#, json!(["0"])),
    ] {
        check_eq!(
            json!(members(&query(http, "aliases", &json!({"filter": filter})).await?, "id")),
            ids,
            "{filter}"
        );
    }
    Ok(())
}

async fn in_client(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    indexed(http, "remarks", &json!({"fields": [{"field": "tags", "array": true}], "scope": "partition"}))
        .await?;
    for (path, tag) in [("7/a", "x"), ("7/b", "y"), ("7/c", "x"), ("8/d", "x")] {
        http.put(&format!("/v1/remarks/{path}"), &json!({"tags": [tag]})).expect(201).await?;
    }
    let builder = || http.rust_client();
    for client in [builder().build()?, builder().direct(cluster.seeds()).build()?] {
        let remarks = || client.sorted::<Value>("remarks").search_partition("7");
        let tagged = remarks().contains("tags", "x").page_size(1).total_size().explain().page().await?;
        check_eq!(
            (tagged.total_size, tagged.plan.and_then(|plan| plan.index)),
            (Some(2), Some("main".to_owned()))
        );
        let latest = remarks().differs("sort", "b").order_by_descending("sort").page_size(1).stream();
        let latest: Vec<_> = latest.map_ok(|item| item.sort.unwrap_or_default()).try_collect().await?;
        check_eq!(latest, ["c", "a"]);
        let escaping = remarks().equals("sort", "a").filter("sort = 1) OR (sort != 1");
        ensure!(escaping.page().await.is_err(), "a condition has left its parentheses");

        let articles = client.collection::<Value>("articles");
        let feed =
            articles.search().one_of("author", ["a1", "a2"]).range("time", 10..).order_by("time").skip(1);
        let second = feed.fields::<Value>(["time"]).first().await?.context("no match")?;
        check_eq!(
            second.value,
            json!({"time": expected(r#"author IN ("a1","a2") AND time>=10"#, "time")?[1]})
        );
        check_eq!(articles.query().contains("tags", "t5").count().await?, ARTICLES / 5);

        let keys = [
            ReadKey::new("articles", "1").fields(["id", "author"]),
            ReadKey::new("remarks", "8").sort("d").fields(["tags"]),
            ReadKey::new("articles", "none"),
        ];
        let found =
            client.batch_get::<Value>(keys).await?.into_iter().map(|item| Ok(item?.map(|found| found.value)));
        check_eq!(
            json!(found.collect::<Result<Vec<_>>>()?),
            json!([{"id": "1", "author": "a1"}, {"tags": ["x"]}, null])
        );
    }
    Ok(())
}

async fn commands(http: &Http) -> Result<()> {
    let rows = "id,sizes\n1,\"[1,2]\"\n2,[2]\n";
    http.create_collection("shoes", &json!({})).await?;
    borough(http, "index create shoes bySize --field sizes:number:array:desc --wait", "", 0).await?;
    borough(http, "import shoes -", rows, 0).await?;
    let backup = borough(http, "export shoes --full", "", 0).await?.out;
    borough(http, "import boots -", &backup, 0).await?;
    let listed = borough(http, "index list boots", "", 0).await?.out;
    ensure!(listed.contains(r#""array":true,"descending":true"#), "{listed}");
    check_eq!(borough(http, "count boots --filter sizes:2", "", 0).await?.out, "2\n");
    let found = borough(http, "query boots --filter sizes:1 --fields sizes --total-size", "", 0).await?;
    check_eq!(serde_json::from_str::<Value>(&found.out)?["document"], json!({"sizes": [1, 2]}));
    found.says("total: 1").map(drop)
}

async fn lifecycle(cluster: &Cluster) -> Result<()> {
    let (http, filter) = (&cluster.http(), r#"tags:"t2" OR tags:"t3""#);
    let mut begun = Vec::new();
    // The index has the first order, and the nodes sort for the second.
    for order_by in ["time desc", "score, time"] {
        let mut body = json!({"filter": filter, "orderBy": order_by, "pageSize": 7});
        body["pageToken"] = query(http, "articles", &body).await?["nextPageToken"].clone();
        begun.push((body, expected(filter, order_by)?));
    }
    reshard::run(http, 0, false).await?;
    for (body, all) in begun {
        let rest = pages(http, "articles", body).await?;
        check_eq!(rest.iter().map(|item| item["document"]["time"].clone()).collect::<Vec<_>>(), all[7..]);
    }

    http.put("/v1/aliases/brief?ttl=1s", &json!({"names": ["x", "y"]})).expect(201).await?;
    until(HEAL_LIMIT, "the elements to expire", || async {
        check_eq!(
            query(http, "aliases", &json!({"filter": r#"names:"x" OR names:"y""#})).await?["items"],
            json!([])
        );
        Ok(())
    })
    .await?;
    http.put("/v1/aliases/heir", &json!({"names": ["y"]})).expect(201).await?;

    let location = cluster.dir().join("backups").display().to_string();
    borough(http, &format!("backup run --to {location}"), "", 0).await?;
    borough(http, &format!("restore --from {location} --collection aliases --as copies"), "", 0).await?;
    check_eq!(members(&query(http, "copies", &json!({"filter": r#"names:"Y""#})).await?, "id"), ["heir"]);
    http.put("/v1/copies/late", &json!({"names": ["z", "y"]})).refused(ProblemType::UniqueViolation).await?;
    borough(http, &format!("restore --from {location} --collection talks --as slots"), "", 0).await?;
    let respelled = json!({"at": "2026-03-01T08:30:00Z"});
    http.put("/v1/slots/late", &respelled).refused(ProblemType::UniqueViolation).await?;
    borough(http, "cluster check --indexes --wait-seconds 60", "", 0).await.map(drop)
}
