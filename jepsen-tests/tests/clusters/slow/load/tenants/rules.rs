//! Rules and partial indexes through REST and the command line.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, indexes};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{configure, size};
use crate::commands::transfer::borough;

const FILE: &str = r#"[collections.people]
rules = { adult = "age >= 18" }
indexes.email = { fields = [{ field = "email" }], unique = true, where = "deletedAt = null" }
"#;

/// Returns the problem.
async fn fails(call: Call<'_>, rule: &str) -> Result<Value> {
    let answer = call.send().await?;
    answer.refused_as(&[ProblemType::RuleViolation])?;
    let problem = answer.json()?;
    check_eq!(problem["rule"], json!(rule));
    Ok(problem)
}

pub async fn options(http: &Http) -> Result<()> {
    let put = async |options| {
        let shown = configure(http, "ruled", options).await?;
        anyhow::Ok(json!([shown["defaultTtl"], shown["rules"]]))
    };
    check_eq!(
        put(json!({"defaultTtl": "60s", "rules": {"a": "n > 0"}})).await?,
        json!(["60s", {"a": "n > 0"}])
    );
    check_eq!(put(json!({"rules": {"b": "n > 1"}})).await?, json!(["60s", {"b": "n > 1"}]));
    check_eq!(put(json!({})).await?, json!([null, {"b": "n > 1"}]));
    let shown = borough(http, "collection rules ruled --set c=n>=2", "", 0).await?.out;
    ensure!(shown.ends_with("\"rules\":{\"b\":\"n > 1\",\"c\":\"n>=2\"}}\n"), "{shown}");
    borough(http, "collection rules ruled --remove a", "", 1).await?.says("has no rule a")?;
    let status = http.get("/admin/v1/cluster").expect(200).await?.json()?;
    check_eq!(status["format4Definitions"]["ruled"], json!(2));
    check_eq!(put(json!({"rules": null})).await?, json!([null, null]));
    for bad in [json!({"a": "n >"}), json!({"a": null}), json!({"no name": "n > 0"}), json!(["n > 0"])] {
        http.put("/admin/v1/collections/ruled", &json!({"rules": bad})).expect(400).await?;
    }
    for bad in ["", "n >"] {
        let definition = json!({"fields": [{"field": "n"}], "where": bad});
        http.put(&indexes::path("ruled", "n"), &definition).expect(400).await?;
    }
    let half_copied = json!({"fields": [{"field": "n", "partial": true}]});
    http.put(&indexes::path("ruled", "n"), &half_copied).expect(400).await?;
    Ok(())
}

pub async fn writes(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    let ids: Vec<_> = cluster.ids_by_shard("id", 1).await?.into_values().flatten().collect();
    let (path, negative) = (|id: &str| format!("/v1/funds/{id}"), json!({"n": -1}));
    configure(http, "funds", json!({})).await?;
    http.put(&path("older"), &negative).expect(201).await?;
    for id in &ids {
        http.put(&path(id), &json!({"n": 0})).expect(201).await?;
    }
    configure(http, "funds", json!({"rules": {"solvent": "n >= 0"}})).await?;
    for id in &ids {
        for call in [
            http.put(&path(id), &negative),
            http.patch(&path(id), &json!({"n": null})),
            http.post(&format!("{}:add", path(id)), &json!({"add": negative})),
            http.post(&format!("{}:update", path(id)), &json!({"add": negative})),
            http.post("/v1/funds", &negative),
        ] {
            fails(call, "solvent").await?;
        }
    }
    // Either the coordinator or the participant refuses, and a repeat gets the same response.
    for (position, amounts) in [[-1, 1], [1, -1]].into_iter().enumerate() {
        let add = |(id, n): (&String, i32)| json!({"collection": "funds", "id": id, "add": {"n": n}});
        let body = json!({"ops": ids.iter().zip(amounts).map(add).collect::<Value>()});
        for _ in 0..2 {
            let call = http.post("/v1:transact", &body).key(&format!("overdraft-{position}"));
            check_eq!(fails(call, "solvent").await?["op"], json!(position));
        }
    }
    let restore = |n: i32| json!({"restore": {"record": {"id": "new", "document": {"n": n}}}});
    let batch = json!({"writes": [restore(-1), restore(1)]});
    let answer = http.post("/v1/funds:batchWrite", &batch).expect(200).await?.json()?;
    let items = &answer["items"];
    check_eq!(json!([items[0]["problem"]["rule"], items[1]["status"]]), json!(["solvent", 201]));
    for id in &ids {
        check_eq!(http.document(&path(id)).await?, Some(json!({"id": id, "n": 0})));
    }
    fails(http.patch(&path("older"), &json!({"other": 1})), "solvent").await?;
    http.delete(&path("older")).expect(204).await.map(drop)
}

pub async fn dead_letters(http: &Http) -> Result<()> {
    configure(http, "tasks", json!({"rules": {"named": "name IS STRING"}})).await?;
    configure(http, "failed", json!({"sortKey": true, "rules": {"never": "n = 1"}})).await?;
    let options = json!({"collection": "tasks", "maxAttempts": 1, "deadLetters": "failed"});
    let subscribe = http.put("/admin/v1/subscriptions/tasks", &options);
    subscribe.header("borough-timeout-ms", "30000").expect(201).await?;
    fails(http.put("/v1/tasks/1", &json!({})), "named").await?;
    http.put("/v1/tasks/1", &json!({"name": "a"})).expect(201).await?;
    let pull = json!({"subscription": "tasks", "lease": "0.001s", "wait": "0.2s"});
    until(HEAL_LIMIT, "the dead letter", || async {
        http.post("/v1/tasks:pull", &pull).expect(200).await?;
        ensure!(size(http, "failed/1").await? > 0);
        Ok(())
    })
    .await
}

pub async fn copies(cluster: &Cluster) -> Result<()> {
    let (http, backup) = (&cluster.http(), cluster.dir().join("backup"));
    configure(http, "people", json!({})).await?;
    http.put("/v1/people/live", &json!({"email": "a", "age": 20})).expect(201).await?;
    http.put("/v1/people/gone", &json!({"email": "a", "age": 9, "deletedAt": 1})).expect(201).await?;
    http.put("/v1/people/odd", &json!({"email": 7, "deletedAt": 1})).expect(201).await?;
    borough(http, "apply -", FILE, 0).await?.says("2 stored documents fail rule adult")?;
    check_eq!(borough(http, "apply -", FILE, 0).await?.out, "done: no changes\n");
    let dump = borough(http, "apply --dump", "", 0).await?.out;
    ensure!(dump.contains(FILE), "{dump}");

    let export = borough(http, "export people --full", "", 0).await?.out;
    borough(http, "import people-imported -", &export, 0).await?;
    borough(http, "import people-imported - --verify", &export, 0).await?;
    borough(http, &format!("backup run --to {}", backup.display()), "", 0).await?;
    let restore = format!("restore --from {} --collection people --as people-restored", backup.display());
    borough(http, &restore, "", 0).await?;
    for name in ["people", "people-imported", "people-restored"] {
        holds(http, name).await.context(name)?;
    }
    let folded = json!({"fields": [{"field": "name", "ignoreCase": true}]});
    configure(http, "cased", json!({})).await?;
    indexes::create(http, "cased", "name", &folded).await?;
    for (id, name) in [("a", "ann"), ("b", "Ann")] {
        http.put(&format!("/v1/cased/{id}"), &json!({"name": name})).expect(201).await?;
    }
    let lower = r#"collections.cased.rules.lower = 'name = "ann" AND id != null'"#;
    borough(http, "apply - --dry-run", lower, 0).await?.says("1 stored document fails rule lower")?;
    let rows = r#"{"id":"child","age":9}"#;
    borough(http, "import people - --format ndjson", rows, 1).await?.says("fails the rule adult").map(drop)
}

/// Checks a copy of `people`, and leaves its documents as they were.
async fn holds(http: &Http, name: &str) -> Result<()> {
    let path = |id: &str| format!("/v1/{name}/{id}");
    http.get(&path("odd")).expect(200).await?;
    fails(http.put(&path("child"), &json!({"age": 9})), "adult").await?;
    let revive = json!({"age": 20, "deletedAt": null});
    http.patch(&path("gone"), &revive).refused(ProblemType::UniqueViolation).await?;
    http.patch(&path("odd"), &revive).refused(ProblemType::IndexValue).await?;
    http.patch(&path("live"), &json!({"deletedAt": 2})).expect(200).await?;
    http.put(&path("next"), &json!({"email": "a", "age": 20})).expect(201).await?;
    http.delete(&path("next")).expect(204).await?;
    http.patch(&path("live"), &revive).expect(200).await.map(drop)
}

/// Runs after [`copies`], once the shards have been split.
pub async fn reshaped(cluster: &Cluster) -> Result<()> {
    holds(&cluster.http(), "people").await?;
    indexes::verify(cluster).await
}
