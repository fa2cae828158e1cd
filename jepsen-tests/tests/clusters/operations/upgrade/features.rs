//! The previous release keeps its features while it is upgraded, and using them does not prevent a rollback.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::run_plain;
use jepsen_tests::cluster::{Cluster, Options, Router};
use jepsen_tests::cluster::{binary, indexes};
use jepsen_tests::http::Http;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{LIMIT, data_format, switch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
async fn features_work_through_an_upgrade_and_a_rollback() -> Result<()> {
    let released = Some(binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?);
    let mut cluster =
        Cluster::start(Options { shards: 2, binary: released.clone(), ..Options::default() }).await?;
    let router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    let (old, new) = (&cluster.http(), &router.http);
    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(40), ..Shape::default() };
    let load = Load::start(old, cluster.ids_by_shard("load", 2).await?, shape);
    let nodes = cluster.members(LIMIT).await?;
    let created_with = data_format(new).await?;
    check_eq!(created_with, json!(7));
    for (phase, binary) in [("upgrade", None), ("rollback", released)] {
        for &node in &nodes {
            switch(&mut cluster, &load, node, binary.clone()).await?;
            for (age, http, other) in [("old", old, new), ("new", new, old)] {
                let name = format!("{phase}-{node}-{age}");
                use_features(http, other, &name).await.context(name.clone())?;
                use_rules(http, other, &format!("{name}-rules")).await.context(name)?;
            }
        }
    }
    check_eq!(data_format(new).await?, created_with);
    load.stop(50).await?;
    until(LIMIT, "equal replicas", || async {
        let output = run_plain(&["cluster", "check", "--router", new.base()]).await?;
        ensure!(output.status.success(), "{output:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the released binary in JEPSEN_OTHER_BIN"]
async fn a_new_router_writes_by_filter_on_released_nodes() -> Result<()> {
    let released = Some(binary::named("JEPSEN_OTHER_BIN").context("JEPSEN_OTHER_BIN is not set")?);
    let mut cluster = Cluster::start(Options { shards: 2, binary: released, ..Options::steady() }).await?;
    cluster.router = Router::start(cluster.dir(), "new-router", &cluster.seeds()).await?;
    Box::pin(crate::api::indexes::many::all_cases(&cluster)).await
}

/// Defines and writes through one router, and reads through the other.
async fn use_features(http: &Http, other: &Http, name: &str) -> Result<()> {
    http.create_collection(name, &json!({"maxPartitionBytes": 200})).await?;
    let fields =
        json!([{"field": "tags", "array": true}, {"field": "n", "type": "number", "descending": true}]);
    indexes::create(http, name, "byTag", &json!({"fields": fields, "scope": "global"})).await?;
    let options = json!({"collection": name, "notBefore": "runAt", "consumers": ["worker"]});
    http.put(&format!("/admin/v1/subscriptions/{name}"), &options).expect(201).await?;

    let path = |rest: &str| format!("/v1/{name}{rest}");
    http.put(&path("/later"), &json!({"runAt": "2999-01-01T00:00:00Z"})).expect(201).await?;
    http.put(&path("/large"), &json!({"text": "x".repeat(200)})).expect(507).await?;
    let update = json!({"add": {"n": 1}, "append": {"tags": ["a"]}, "orCreate": {}});
    for router in [http, other] {
        router.post(&path("/due:update"), &update).key(name).expect(201).await?;
    }
    let query = json!({"filter": "tags:\"a\"", "fields": ["n"]});
    let found =
        until(LIMIT, "the index", || other.post(&path(":query"), &query).expect(200)).await?.json()?;
    check_eq!(found.pointer("/items/0/document"), Some(&json!({"n": 1})));

    let pull = json!({"subscription": name, "lease": "1h", "wait": "5s"});
    let ack_id = until(LIMIT, "the due job", || async {
        let pulled = other.post(&path(":pull"), &pull).expect(200).await?.json()?;
        let items = pulled.get("items").and_then(Value::as_array).context("no items")?;
        let [job] = items.as_slice() else { anyhow::bail!("{pulled}") };
        check_eq!(job.pointer("/event/subject"), Some(&json!("due")));
        job.get("ackId").cloned().context("no ack id")
    })
    .await?;
    let acknowledge = json!({"subscription": name, "ackIds": [ack_id]});
    let statuses = http.post(&path(":acknowledge"), &acknowledge).expect(200).await?.json()?;
    check_eq!(statuses.pointer("/items/0/status"), Some(&json!(200)));
    let deleted = http.post(&path("/due:deleteAll"), &json!({})).expect(200).await?.json()?;
    check_eq!(deleted.get("deleted"), Some(&json!(1)));
    http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await.map(drop)
}

/// The same for a rule, a partial time index, `set`, an aggregate and an erasure.
async fn use_rules(http: &Http, other: &Http, name: &str) -> Result<()> {
    http.create_collection(name, &json!({"rules": {"solvent": "n >= 0"}})).await?;
    let index = json!({"fields": [{"field": "at", "type": "timestamp"}], "unique": true, "where": "n > 0"});
    indexes::create(http, name, "byTime", &index).await?;

    let path = |rest: &str| format!("/v1/{name}{rest}");
    http.put(&path("/a"), &json!({"n": 1, "at": "2020-01-01T01:00:00+01:00"})).expect(201).await?;
    let same_time = |n: i64| json!({"n": n, "at": "2020-01-01"});
    other.put(&path("/b"), &same_time(-1)).expect(422).await?;
    other.put(&path("/b"), &same_time(1)).expect(409).await?;
    other.put(&path("/b"), &same_time(0)).expect(201).await?;
    http.post(&path("/a:update"), &json!({"set": {"n": 5}})).expect(200).await?;
    let sum = json!({"select": {"n": {"sum": "n"}, "at": {"sum": "at"}}, "scan": true});
    let totals = other.post(&path(":aggregate"), &sum).expect(200).await?.json()?;
    check_eq!(totals.pointer("/items/0/values/n"), Some(&json!(5)));
    check_eq!(totals.pointer("/items/0/skipped"), Some(&json!({"at": 2})));

    until(LIMIT, "the erasure", || async {
        let step = http.post(&path("/a:deleteAll"), &json!({"erase": true})).expect(200).await?.json()?;
        check_eq!(step.get("done"), Some(&json!(true)));
        Ok(())
    })
    .await?;
    other.get(&path("/a")).expect(404).await?;
    http.delete(&format!("/admin/v1/collections/{name}")).expect(204).await.map(drop)
}
