//! `borough apply`, and what it builds on: `PATCH` of a collection, and indexes that are ready at once.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod constraints;
mod live;

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::future::{join_all, try_join_all};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use crate::commands::transfer::borough;

/// Has every member, and is written as `--dump` writes it.
const FILE: &str = r#"[collections.articles]
defaultTtl = "3600s"
changes = { images = "both" }
maxBytes = 1000000
maxPartitionBytes = 100000
indexes.bySlug = { fields = [{ field = "slug", ignoreCase = true }], unique = true }
indexes.byTag = { fields = [{ field = "tags", array = true }, { field = "likes", type = "number", descending = true }] }

[collections.failed]
sortKey = true
requirePreconditions = true
indexes.byTime = { fields = [{ field = "time", type = "number" }], scope = "partition" }

[subscriptions.mailer]
collection = "articles"
types = ["created"]
maxAttempts = 3
deadLetters = "failed"
retryDelay = "1.500s"
whenFull = "drop"
whenIdle = "drop"
consumers = ["worker"]
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 2, ..Options::steady() }).await?;
    let http = &cluster.http();
    let mut cases = Cases::new();
    cases.run("simultaneous runs succeed, and a dump changes nothing", simultaneous(http)).await;
    cases.run("a file is changed, refused whole, and pruned", changes(http)).await;
    cases.run("what the cluster fills in is no difference", implied_options(http)).await;
    cases.run("references are checked, replaced and pruned", references(http)).await;
    cases.run("a reference leads through an array, and is enforced at once", order_lines(http)).await;
    cases.run("duplicates fail a unique index, and are named", constraints::duplicates(http)).await;
    cases.run("orphans fail a reference, which binds new writes", constraints::orphans(http)).await;
    cases.run("a cascade spares documents with other targets", constraints::shared(http)).await;
    cases.run("simultaneous changes of rules all last", constraints::rules(http)).await;
    cases.run("a patch keeps the other options", patch(http)).await;
    cases.run("an index on an empty collection is ready at once", ready_at_once(http)).await;
    cases.run("writes during the creation of an index are not missed", racing_writes(http)).await;
    cases.run("pruning counts, keeps and spares backlogs", live::backlogs(http)).await;
    cases.run("indexes that disagree on case get a warning", live::letter_case(http)).await;
    cases.run("a field changes its type while it is written", live::retyping(http)).await;
    cases.run("a mistyped index blocks only its build", live::mistyped(http)).await;
    cases.run("a build that races misfits refuses them only when ready", live::racing_misfits(http)).await;
    cases.finish().with_context(|| cluster.logs(10))?;
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

async fn printed(http: &Http, command: &str, input: &str) -> Result<String> {
    Ok(borough(http, command, input, 0).await?.out)
}

async fn simultaneous(http: &Http) -> Result<()> {
    let planned = printed(http, "apply - --prefix a- --dry-run", FILE).await?;
    ensure!(planned.ends_with("dry run: 6 changes\n"), "{planned}");
    check_eq!(printed(http, "apply --dump --prefix a-", "").await?, "[collections]\n");
    try_join_all((0..4).map(|_| printed(http, "apply - --prefix a- --prune", FILE))).await?;
    http.get("/v1/a-articles?slug=x").expect(200).await?;
    check_eq!(printed(http, "apply --dump --prefix a-", "").await?, FILE);
    for command in ["apply --dump", "apply --dump --json"] {
        let dump = format!("\u{feff}{}", printed(http, command, "").await?.replace('\n', "\r\n"));
        check_eq!(printed(http, "apply - --prune", &dump).await?, "done: no changes\n");
    }
    Ok(())
}

async fn changes(http: &Http) -> Result<()> {
    printed(http, "apply - --prefix b-", FILE).await?;
    http.put("/v1/b-articles/1", &json!({"slug": "one"})).expect(201).await?;
    let impossible = FILE.replace("3600s", "60s").replace(", unique = true", "");
    borough(http, "apply - --prefix b-", &impossible, 1).await?.says("cannot be changed")?;
    check_eq!(printed(http, "apply --dump --prefix b-", "").await?, FILE);

    let changed = impossible.replace("bySlug", "bySlug2").replace("maxAttempts = 3", "maxAttempts = 4");
    printed(http, "apply - --prefix b-", &changed).await?;
    let built = http.get("/admin/v1/collections/b-articles/indexes/bySlug2").expect(200).await?.json()?;
    check_eq!(built["state"], "ready");
    http.post("/v1/b-articles", &json!({"slug": "ONE"})).refused(ProblemType::UniqueViolation).await?;
    printed(http, "apply - --prefix b- --prune", &changed).await?;
    check_eq!(printed(http, "apply --dump --prefix b-", "").await?, changed);

    let emptied = "[collections.articles]\nchanges = false\ndefaultTtl = false\nmaxBytes = false\nmaxPartitionBytes = false";
    printed(http, "apply - --prefix b- --prune --keep-backlogs=false", emptied).await?;
    let left = printed(http, "apply --dump --prefix b-", "").await?;
    let is_pruned = left.starts_with("[collections.articles]\n\n") && !left.contains("mailer");
    ensure!(is_pruned && left.contains("byTime"), "{left}");
    http.get("/v1/b-articles/1").expect(200).await.map(drop)
}

async fn implied_options(http: &Http) -> Result<()> {
    let file = r#"{"collections": {"jobs": {}, "dead": {"sortKey": true}}, "subscriptions": {
        "later": {"collection": "jobs", "notBefore": "runAt", "types": [], "deadLetters": "dead", "retryDelay": "2m"}}}"#;
    printed(http, "apply - --prefix c-", file).await?;
    check_eq!(http.get("/admin/v1/subscriptions/c-later").expect(200).await?.json()?["notBefore"], "runAt");
    let dump = printed(http, "apply --dump --prefix c-", "").await?;
    for file in [file, dump.as_str()] {
        check_eq!(printed(http, "apply - --prefix c-", file).await?, "done: no changes\n");
    }
    Ok(())
}

async fn references(http: &Http) -> Result<()> {
    let file = r#"[collections.notes]
sortKey = true
references.org = { field = "id", to = "orgs", onDelete = "cascade" }

[collections.orgs]
"#;
    let across_ids = file.replace("\"id\"", "\"org\"");
    borough(http, "apply - --prefix d-", &across_ids, 1).await?.says("nothing was changed")?;
    check_eq!(printed(http, "apply --dump --prefix d-", "").await?, "[collections]\n");
    printed(http, "apply - --prefix d-", file).await?;
    check_eq!(printed(http, "apply --dump --prefix d-", "").await?, file);
    check_eq!(printed(http, "apply - --prefix d- --prune", file).await?, "done: no changes\n");
    http.put("/v1/d-notes/1/a", &json!({})).refused(ProblemType::MissingReference).await?;
    http.put("/v1/d-orgs/1", &json!({})).expect(201).await?;
    http.put("/v1/d-notes/1/a", &json!({})).expect(201).await?;

    let restricting = file.replace("cascade", "restrict");
    check_eq!(
        printed(http, "apply - --prefix d-", &restricting).await?.starts_with("change reference"),
        true
    );
    borough(http, "delete d-orgs 1", "", 1).await?;
    let declared = file.replace(r#", onDelete = "cascade""#, "");
    borough(http, "apply - --prefix d-", &declared, 1).await?.says("--prune")?;
    printed(http, "apply - --prefix d- --prune", &declared).await?;
    printed(http, "apply - --prefix d- --prune", &restricting).await?;
    borough(http, "delete d-orgs 1", "", 1).await?;
    printed(http, "apply - --prefix d- --prune", "[collections.notes]").await?;
    check_eq!(printed(http, "reference list d-notes", "").await?, "");

    http.put("/v1/d-notes/1/a", &json!({"links": [{"note": "a"}]})).expect(200).await?;
    let nested = "reference create d-notes links --field links.note --to d-notes";
    borough(http, nested, "", 0).await?.says(".links[].note")?;

    let create = "reference create d-notes org --field id --to d-orgs --on-delete cascade --wait";
    let created: Value = serde_json::from_str(&printed(http, create, "").await?)?;
    check_eq!(created["state"], "enforced");
    printed(http, "delete d-orgs 1", "").await?;
    http.get("/v1/d-notes/1/a").expect(404).await?;
    borough(http, "reference delete d-notes org", "", 0).await?.says("missing documents of d-orgs")?;
    borough(http, "reference delete d-notes org", "", 1).await?.says("has no reference org").map(drop)
}

async fn order_lines(http: &Http) -> Result<()> {
    let file = |field: &str, action: &str| {
        format!(
            "collections.goods.sortKey = true\n[collections.sales]\nsortKey = true\n\
             references.sold = {{ field = '{field}', to = 'goods', onDelete = '{action}', enforceAtOnce = true }}"
        )
    };
    for name in ["goods", "sales"] {
        http.create_collection(name, &json!({"sortKey": true})).await?;
    }
    let sale = json!({"lines": [{"sku": "pen", "n": 1}, {}, {"sku": "gone"}], "tags": ["pen"]});
    http.put("/v1/goods/1/pen", &json!({"price": 2})).expect(201).await?;
    http.put("/v1/sales/1/a", &sale).expect(201).await?;
    printed(http, "apply -", &file("tags", "cascade")).await?;
    printed(http, "apply - --prune", &file("lines.sku", "restrict")).await?;
    http.put("/v1/sales/1/b", &sale).refused(ProblemType::IndexValue).await?;
    printed(http, "apply - --prune", &file(".lines[].sku", "cascade")).await?;
    http.put("/v1/sales/1/b", &sale).refused(ProblemType::MissingReference).await?;
    let item = http.get("/v1/sales/1/a?expand=sold.price").expect(200).await?.json()?;
    check_eq!(item["expanded"]["sold"], json!([{"price": 2}, null, null]));
    printed(http, "apply -", &file(".lines[].sku", "unset")).await?;
    check_eq!(printed(http, "apply -", &file(".lines[].sku", "unset")).await?, "done: no changes\n");
    http.delete("/v1/goods/1/pen").expect(204).await?;
    let left = http.get("/v1/sales/1/a").expect(200).await?.json()?;
    check_eq!(left["lines"], json!([{"n": 1}, {}, {"sku": "gone"}]));
    let exported = printed(http, "export sales --full", "").await?;
    http.delete("/admin/v1/collections/sales").expect(204).await?;
    borough(http, "import sales -", &exported, 0).await?.says("is enforced")?;
    http.put("/v1/sales/1/b", &sale).refused(ProblemType::MissingReference).await?;
    http.delete("/admin/v1/collections/sales").expect(204).await.map(drop)
}

async fn patch(http: &Http) -> Result<()> {
    let path = "/admin/v1/collections/patched";
    http.patch(path, &json!({})).refused(ProblemType::CollectionNotFound).await?;
    http.create_collection("patched", &json!({"sortKey": true})).await?;
    let patches =
        [json!({"defaultTtl": "60s"}), json!({"requirePreconditions": true}), json!({"maxBytes": 99})];
    try_join_all(patches.iter().map(|patch| http.patch(path, patch).expect(200))).await?;
    let mut expected = json!({
        "name": "patched", "sortKey": true, "defaultTtl": "60s", "requirePreconditions": true,
        "changes": {"images": "after"}, "maxBytes": 99
    });
    check_eq!(http.patch(path, &json!({"changes": {}})).expect(200).await?.json()?, expected);
    http.put("/admin/v1/subscriptions/patched", &json!({"collection": "patched"})).expect(201).await?;
    for refused in [json!({"sortKey": false, "defaultTtl": "1s"}), json!({"changes": null, "maxBytes": 1})] {
        http.patch(path, &refused).refused(ProblemType::Conflict).await?;
    }
    http.patch(path, &json!({"defaultTTL": "1s"})).refused(ProblemType::MalformedJson).await?;
    expected["defaultTtl"] = Value::Null;
    check_eq!(http.patch(path, &json!({"defaultTtl": null})).expect(200).await?.json()?, expected);
    Ok(())
}

/// Creates a unique index on `email`, and returns its state.
async fn put_index(http: &Http, collection: &str) -> Result<Value> {
    let definition = json!({"fields": [{"field": "email"}], "unique": true});
    let call = http.put(&format!("/admin/v1/collections/{collection}/indexes/main"), &definition);
    Ok(call.expect(202).await?.json()?["state"].clone())
}

async fn ready_at_once(http: &Http) -> Result<()> {
    http.create_collection("fresh", &json!({})).await?;
    check_eq!(put_index(http, "fresh").await?, "ready");
    let writes = (0..8).map(|_| http.post("/v1/fresh", &json!({"email": "same"})).send());
    let mut statuses: Vec<_> = try_join_all(writes).await?.iter().map(|answer| answer.status).collect();
    statuses.sort_unstable();
    check_eq!(statuses, [201, 409, 409, 409, 409, 409, 409, 409]);
    Ok(())
}

async fn racing_writes(http: &Http) -> Result<()> {
    for collection in ["race1", "race2", "race3"] {
        http.create_collection(collection, &json!({})).await?;
        let path = format!("/v1/{collection}");
        let writer = async |writer: usize| {
            for turn in 0..5 {
                http.post(&path, &json!({"email": format!("{writer}-{turn}")})).expect(201).await?;
            }
            anyhow::Ok(())
        };
        let (state, written) = tokio::join!(put_index(http, collection), join_all((0..4).map(writer)));
        state.and(written.into_iter().collect::<Result<()>>())?;
        let query = format!("{path}?orderBy=email");
        let page = until(HEAL_LIMIT, "the index", || http.get(&query).expect(200)).await?.json()?;
        check_eq!(page["items"].as_array().map(Vec::len), Some(20));
    }
    borough(http, "cluster check --indexes", "", 0).await.map(drop)
}
