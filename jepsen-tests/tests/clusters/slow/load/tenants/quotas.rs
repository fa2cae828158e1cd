//! Quotas through REST, both transports of the Rust client, and the command line.

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Error, ProblemType};
use borough_proto::health::conditions::Kind;
use borough_proto::limits::DEADLINE_MAX;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{configure, document, size};
use crate::commands::transfer::borough;
use crate::operations::monitoring::metric;
use crate::slow::remedies::{Operator, shown_everywhere};

const PARTITION: ProblemType = ProblemType::PartitionQuotaExceeded;
const COLLECTION: ProblemType = ProblemType::CollectionQuotaExceeded;

fn clients(cluster: &Cluster) -> Result<[Client; 2]> {
    let builder = || Client::builder().router(cluster.http().base()).deadline(DEADLINE_MAX);
    Ok([builder().build()?, builder().direct(cluster.seeds()).build()?])
}

/// An id in each shard.
async fn ids(cluster: &Cluster) -> Result<Vec<String>> {
    Ok(cluster.ids_by_shard("id", 1).await?.into_values().flatten().collect())
}

pub async fn options(http: &Http) -> Result<()> {
    let put = async |options| {
        let shown = configure(http, "options", options).await?;
        anyhow::Ok(json!([shown["defaultTtl"], shown["maxBytes"], shown["maxPartitionBytes"]]))
    };
    check_eq!(put(json!({"defaultTtl": "60s", "maxBytes": 900})).await?, json!(["60s", 900, null]));
    check_eq!(put(json!({"maxPartitionBytes": 90})).await?, json!(["60s", 900, 90]));
    check_eq!(put(json!({})).await?, json!([null, 900, 90]));
    check_eq!(put(json!({"maxBytes": null})).await?, json!([null, null, 90]));
    for bad in [json!(0), json!(-1), json!(1.5), json!("1GiB")] {
        http.put("/admin/v1/collections/options", &json!({"maxBytes": bad})).expect(400).await?;
    }
    borough(http, "collection create options --max-bytes 1kB", "", 1).await?.says("different quotas")?;
    let shown =
        borough(http, "collection quota options --max-bytes 2KiB --max-partition-bytes off", "", 0).await?;
    ensure!(shown.out.ends_with("\"maxBytes\":2048}\n"), "{}", shown.out);
    check_eq!(
        borough(http, "collection size options", "", 0).await?.out,
        "{\"bytes\":0,\"maxBytes\":2048}\n"
    );
    Ok(())
}

pub async fn writes(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    configure(http, "notes", json!({"sortKey": true})).await?;
    http.put("/v1/notes/u/a", &document(88)).expect(201).await?;
    configure(http, "notes", json!({"maxPartitionBytes": 100})).await?;
    check_eq!(http.put("/v1/notes/u/b", &document(9)).refused(PARTITION).await?.limit, Some(100));
    http.put("/v1/notes/u/b", &document(8)).expect(201).await?;
    http.patch("/v1/notes/u/b", &json!({"n": 1})).refused(PARTITION).await?;
    http.post("/v1/notes/u/b:add", &json!({"add": {"n": 1}})).refused(PARTITION).await?;
    http.post("/v1/notes/u/c:update", &json!({"orCreate": {}})).refused(PARTITION).await?;
    let put = |id| json!({"put": {"id": id, "sort": "c", "document": {}}});
    let batch = http
        .post("/v1/notes:batchWrite", &json!({"writes": [put("u"), put("v")]}))
        .expect(200)
        .await?
        .json()?;
    check_eq!(json!([batch["items"][0]["status"], batch["items"][1]["status"]]), json!([507, 201]));
    for other in ids(cluster).await? {
        let put = |id: &str| json!({"collection": "notes", "id": id, "sort": "c", "put": {}});
        let refusal =
            http.post("/v1:transact", &json!({"ops": [put(&other), put("u")]})).refused(PARTITION).await?;
        check_eq!((refusal.op, size(http, &format!("notes/{other}")).await?), (Some(1), 0));
    }
    for client in clients(cluster)? {
        let notes = client.sorted::<Value>("notes");
        let refused = notes.put("u", "c", &json!({})).await;
        ensure!(
            matches!(&refused, Err(error @ Error::QuotaExceeded(_)) if !error.is_retryable()),
            "{refused:?}"
        );
        let (all, own) = (notes.size().await?, notes.partition_size("u").await?);
        check_eq!((all.bytes, all.max_bytes, own.bytes, own.max_bytes), (104, None, 100, Some(100)));
    }
    configure(http, "notes", json!({"maxPartitionBytes": 1})).await?;
    http.put("/v1/notes/u/a", &document(48)).expect(200).await?;
    http.delete("/v1/notes/u/b").expect(204).await?;
    check_eq!(size(http, "notes/u").await?, 50);
    Ok(())
}

pub async fn races(cluster: &Cluster) -> Result<()> {
    let (http, clients, others) = (&cluster.http(), clients(cluster)?, ids(cluster).await?);
    configure(http, "raced", json!({"sortKey": true, "maxPartitionBytes": 1000})).await?;
    configure(http, "witness", json!({"sortKey": true})).await?;
    let write = async |number: usize| {
        let (client, sort, item) = (&clients[number % 2], (10 + number).to_string(), document(97));
        let result = match others.get(number % 3) {
            None => client.sorted("raced").put("u", &sort, &item).await.map(drop),
            Some(other) => {
                let both =
                    client.transact().put(("witness", other, &sort), &item).put(("raced", "u", &sort), &item);
                both.commit().await.map(drop)
            }
        };
        match result {
            Ok(()) => Ok(Some(u64::from(number % 3 < 2))),
            Err(Error::QuotaExceeded(_)) => Ok(None),
            Err(error) => Err(error),
        }
    };
    let applied: Vec<u64> = try_join_all((0..30).map(write)).await?.into_iter().flatten().collect();
    check_eq!((applied.len(), size(http, "raced/u").await?), (10, 1000));
    check_eq!(http.get("/v1/witness:count").expect(200).await?.json()?["count"], applied.iter().sum::<u64>());
    Ok(())
}

pub async fn collection(cluster: &Cluster) -> Result<()> {
    // Both shards begin on the first node. When one moves, the meta leader briefly has no size for it.
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    let (http, ids) = (&cluster.http(), ids(cluster).await?);
    let [first, second] = [0, 1].map(|nth| format!("/v1/full/{}", ids[nth]));
    configure(http, "full", json!({"maxBytes": 10_000})).await?;
    http.put(&first, &document(10_000)).refused(COLLECTION).await?;
    http.put(&first, &document(9000)).expect(201).await?;
    shown_everywhere(cluster, Kind::QUOTA_NEAR).await?;
    http.put(&first, &document(10_000 - ids[0].len())).expect(200).await?;
    shown_everywhere(cluster, Kind::QUOTA_FULL).await?;
    let ratios = cluster.nodes.iter().map(|node| metric(&node.admin, "borough_cluster_quota_used_ratio"));
    check_eq!(try_join_all(ratios).await?.into_iter().fold(0.0, f64::max), 1.0);
    until(HEAL_LIMIT, "the other shard to refuse", || async {
        http.delete(&second).send().await?;
        http.put(&second, &json!({})).refused(COLLECTION).await
    })
    .await?;
    let operator = Operator::at(http.base());
    let found = operator.finds("collection full uses 100 %").await?;
    operator.follow(&found.fix, "collection quota", &[("SIZE", "20kB")]).await?;
    http.put(&second, &document(5000)).expect(201).await?;
    operator.passes("quotas").await?;
    configure(http, "full", json!({"maxBytes": 15_100})).await?;
    operator.finds("collection full uses 99 %").await?;
    http.delete(&first).expect(204).await?;
    until(HEAL_LIMIT, "the other shard to have room", || http.put(&second, &document(10_000)).expect(200))
        .await?;
    operator.passes("quotas").await
}

pub async fn dead_letters(http: &Http) -> Result<()> {
    configure(http, "jobs", json!({})).await?;
    configure(http, "dead", json!({"sortKey": true, "maxPartitionBytes": 10})).await?;
    let options = json!({"collection": "jobs", "maxAttempts": 1, "deadLetters": "dead"});
    http.put("/admin/v1/subscriptions/work", &options)
        .header("borough-timeout-ms", "30000")
        .expect(201)
        .await?;
    http.put("/v1/jobs/1", &json!({})).expect(201).await?;
    let pull = async || {
        let request = json!({"subscription": "work", "lease": "0.001s", "wait": "0.2s"});
        http.post("/v1/jobs:pull", &request).expect(200).await?.json()
    };
    until(HEAL_LIMIT, "the job", || async { pull().await?["items"].get(0).map(drop).context("none") })
        .await?;
    pull().await?;
    pull().await?;
    let backlog = http.get("/admin/v1/subscriptions/work").expect(200).await?.json()?;
    check_eq!((size(http, "dead").await?, &backlog["backlog"]["events"]), (0, &json!(1)));
    configure(http, "dead", json!({"maxPartitionBytes": null})).await?;
    until(HEAL_LIMIT, "the dead letter", || async {
        pull().await?;
        ensure!(size(http, "dead/1").await? > 0);
        Ok(())
    })
    .await
}

pub async fn copies(cluster: &Cluster) -> Result<()> {
    let (http, backup) = (&cluster.http(), cluster.dir().join("backup"));
    configure(http, "source", json!({"sortKey": true})).await?;
    http.put("/v1/source/u/a", &document(198)).expect(201).await?;
    configure(http, "source", json!({"maxBytes": 9000, "maxPartitionBytes": 100})).await?;
    let export = borough(http, "export source --full", "", 0).await?.out;
    borough(http, "import imported -", &export, 0).await?;
    borough(http, "import imported - --verify", &export, 0).await?;
    // A chain would hold the changes that a later case expects to be trimmed.
    borough(http, &format!("backup run --one-off --to {}", backup.display()), "", 0).await?;
    borough(http, &format!("restore --from {} --collection source --as restored", backup.display()), "", 0)
        .await?;
    for name in ["imported", "restored"] {
        let whole = http.get(&format!("/v1/{name}:size")).expect(200).await?.json()?;
        check_eq!(whole, json!({"bytes": 200, "maxBytes": 9000}));
        http.put(&format!("/v1/{name}/u/b"), &json!({})).refused(PARTITION).await?;
    }
    let import = "import imported - --sort sort";
    let rows = "id,sort\nu,b\nv,b\n";
    borough(http, import, rows, 1)
        .await?
        .says("1 created, 0 replaced, 1 rejected")?
        .says("maxPartitionBytes")?;
    configure(http, "imported", json!({"maxBytes": 1})).await?;
    borough(http, import, "id,sort\nw,b\n", 1).await?.says("(maxBytes)")?;
    borough(http, "import imported - --verify", &export, 1).await?.says("has maxBytes = 1 ")?;
    Ok(())
}

pub async fn reshaped(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    configure(http, "moved", json!({"sortKey": true, "maxPartitionBytes": 100, "maxBytes": 100_000})).await?;
    let ids = || 'a'..='h';
    for id in ids() {
        http.put(&format!("/v1/moved/{id}/a"), &document(58)).expect(201).await?;
    }
    let holds = async |sort: &str| {
        for id in ids() {
            let path = format!("/v1/moved/{id}/{sort}");
            http.put(&path, &document(39)).refused(PARTITION).await?;
            http.put(&path, &document(38)).expect(201).await?;
            http.delete(&path).expect(204).await?;
        }
        check_eq!(size(http, "moved").await?, 8 * 60);
        anyhow::Ok(())
    };
    let halves = reshard::run(http, 0, false).await?;
    holds("b").await.context("split")?;
    reshard::run(http, halves[0], true).await?;
    holds("c").await.context("merge")?;
    for node in &mut cluster.nodes {
        node.kill()?;
        node.launch().await?;
    }
    until(HEAL_LIMIT, "the nodes", || size(http, "moved")).await?;
    holds("d").await.context("restart")?;
    for id in cluster.ids_by_shard("filler", 3).await?.into_values().flatten() {
        http.put(&format!("/v1/users/{id}"), &document(60_000)).expect(201).await?;
    }
    move_by_snapshot(cluster).await?;
    holds("e").await.context("snapshot")?;
    configure(http, "moved", json!({"maxBytes": 8 * 60})).await?;
    for id in ids() {
        until(HEAL_LIMIT, "the collection's quota", || async {
            let path = format!("/v1/moved/{id}/f");
            http.delete(&path).send().await?;
            http.put(&path, &json!({})).refused(COLLECTION).await
        })
        .await?;
    }
    Ok(())
}

/// Drains each node in turn, so that every shard is moved. Their logs were purged, so they go as snapshots.
async fn move_by_snapshot(cluster: &Cluster) -> Result<()> {
    let operator = Operator::at(cluster.router.http.base());
    for node in &cluster.nodes {
        let id = node.identity()?.node;
        let [drain, undrain] = [format!("cluster drain {id} --wait"), format!("cluster undrain {id}")];
        until(HEAL_LIMIT, "the drain", || operator.ok(&drain)).await?;
        let sent = node.metric(r#"borough_moved_bytes_total{way="snapshot"}"#).await?;
        ensure!(sent > Some(0.0), "node {id} sent no snapshot");
        until(HEAL_LIMIT, "the undrain", || operator.ok(&undrain)).await?;
    }
    Ok(())
}
