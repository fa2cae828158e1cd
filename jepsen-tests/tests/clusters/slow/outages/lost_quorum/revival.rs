//! `borough cluster revive`, from a survivor that lacks acknowledged writes, and without a survivor.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::key::hash_id;
use borough_proto::data::document::parse_etag;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{Revival, ShardStatus};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, indexes};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::json;

use super::options;
use crate::operations::backups::Shell;

/// Ids that start with `prefix`, and whose hashes one of `shards` has.
fn ids_in<'a>(shards: &'a [ShardStatus], prefix: &'a str) -> impl Iterator<Item = String> + 'a {
    let has = |id: &String| {
        let hash = format!("{:#018x}", hash_id(id));
        shards.iter().any(|shard| shard.range[0] <= hash && hash <= shard.range[1])
    };
    (0..10_000).map(move |number| format!("{prefix}{number}")).filter(has)
}

async fn start(nodes: usize, replicas: u32, shards: u32, engine: &str) -> Result<(Cluster, Http, Shell)> {
    let cluster = Cluster::start(options(nodes, replicas, shards, engine)).await?;
    cluster.wait_placed(&Vec::from_iter(1..=nodes as u64), HEAL_LIMIT).await?;
    let (http, shell) = (cluster.http(), Shell::new(&cluster, "backups"));
    shell.ok("index create users email --field email --unique --wait").await?;
    shell.ok("collection changes users after").await?;
    Ok((cluster, http, shell))
}

/// Kills the node at a crash point, and starts it again.
async fn crash(
    cluster: &mut Cluster,
    id: u64,
    point: &str,
    trigger: impl Future<Output = Result<()>>,
) -> Result<()> {
    let node = cluster.node_mut(id)?;
    fs::create_dir_all(node.data_dir.join("crash-points"))?;
    fs::write(node.data_dir.join("crash-points").join(point), "")?;
    trigger.await?;
    node.wait_end(HEAL_LIMIT).await?;
    node.launch().await
}

async fn watch_token(http: &Http) -> Result<String> {
    let page = until(HEAL_LIMIT, "a watch", || http.get("/v1/users:watch").expect(200)).await?.json()?;
    Ok(format!("/v1/users:watch?pageToken={}", page["nextPageToken"].as_str().context("no token")?))
}

async fn report(shell: &Shell, command: &str) -> Result<Revival> {
    let printed = shell.ok(&format!("{command} --json")).await?;
    Ok(serde_json::Deserializer::from_str(&printed).into_iter().next().context("no report")??)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_a_survivor_that_lags() -> Result<()> {
    let (mut cluster, http, shell) = Box::pin(start(5, 3, 5, "fjall")).await?;
    let shards = cluster.status().await?.shards;
    let &[survivor, one, other] = shards[0].replicas.as_slice() else { anyhow::bail!("{shards:?}") };
    let keeps_quorum =
        |shard: &&ShardStatus| !(shard.replicas.contains(&one) && shard.replicas.contains(&other));
    let healthy: Vec<_> = shards.iter().filter(keeps_quorum).cloned().collect();
    let command = format!("cluster revive {one} {other}");
    shell.fails(&format!("{command} --yes"), "responds, so it is not lost").await?;

    let [kept, lost, half] = ["kept", "lost", "half"].map(|name| ids_in(&shards[..1], name).next());
    let [twin, whole] = ["twin", "whole"].map(|name| ids_in(&healthy, name).next());
    let [kept, lost, half, twin, whole] = [kept, lost, half, twin, whole].map(Option::unwrap_or_default);
    let path = |id: &str| format!("/v1/users/{id}");
    let put = async |id: &str, email: &str| {
        let (path, document) = (path(id), json!({"email": email}));
        until(HEAL_LIMIT, "a write", || async {
            let answer = http.put(&path, &document).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(answer)
        })
        .await
    };
    let kept_etag = put(&kept, "shared").await?.etag()?;
    shell.says("backup run --to @", "full backup").await?;
    // The survivor must have that write, and none of the following.
    until(HEAL_LIMIT, "equal replicas", || shell.ok("cluster check")).await?;
    cluster.node_mut(survivor)?.kill()?;
    put(&kept, "changed").await?;
    put(&twin, "shared").await?;
    let lost_write = put(&lost, "lost").await?;
    let ops = [&whole, &half].map(|id| json!({"collection": "users", "id": id, "put": {}}));
    let transfer = json!({"ops": ops});
    until(HEAL_LIMIT, "a transaction", || http.post("/v1:transact", &transfer).key("once").expect(200))
        .await?;
    let watch = watch_token(&http).await?;
    for id in [one, other] {
        cluster.node_mut(id)?.kill()?;
    }
    cluster.node_mut(survivor)?.launch().await?;

    until(HEAL_LIMIT, "the remedy", || shell.fails("doctor", "borough cluster revive")).await?;
    let preview = until(HEAL_LIMIT, "a preview", || shell.fails(&command, "pass --yes")).await?;
    ensure!(preview.contains("May be lost") && preview.contains("stay off"), "{preview}");
    let request = json!({"nodes": [one, other]});
    let starting = async {
        until(HEAL_LIMIT, "the start", || http.post("/admin/v1/cluster:revive", &request).expect(200))
            .await
            .map(drop)
    };
    crash(&mut cluster, survivor, "revival-seed-written", starting).await?;
    let report = until(HEAL_LIMIT, "the report", || report(&shell, &command)).await?;
    let revived = report.shards.iter().find(|shard| shard.shard == shards[0].id).context("not revived")?;
    check_eq!(revived.survivor, Some(survivor));
    let lost_version = parse_etag(&lost_write.etag()?).context("no version")?;
    ensure!(
        parse_etag(&kept_etag) <= Some(revived.position) && revived.position < lost_version,
        "{report:?}"
    );
    let mut partial = report.transactions.iter().filter(|found| found.partial);
    ensure!(partial.any(|found| found.written.iter().any(|key| key.id == whole)), "{report:?}");
    let conflicts = report.conflicts.iter().flat_map(|found| &found.documents);
    check_eq!(conflicts.map(|key| &key.id).collect::<BTreeSet<_>>(), BTreeSet::from([&kept, &twin]));

    check_eq!(http.get(&path(&kept)).expect(200).await?.etag()?, kept_etag);
    http.get(&path(&lost)).header("borough-session", lost_write.need("borough-session")?).expect(404).await?;
    ensure!(parse_etag(&put(&lost, "lost").await?.etag()?) > Some(lost_version));
    http.delete(&path(&lost)).header("if-match", &lost_write.etag()?).expect(412).await?;
    http.get(&watch).refused(ProblemType::PositionExpired).await?;
    shell.says("backup run --to @", "full backup").await?;

    // Together they are a quorum of the old group.
    for id in [one, other] {
        cluster.node_mut(id)?.spawn()?;
    }
    for id in [one, other] {
        let node = cluster.node_mut(id)?;
        let log = node.process()?.log_path().to_owned();
        ensure!(!node.wait_end(HEAL_LIMIT).await?.success());
        ensure!(fs::read_to_string(log)?.contains("by `borough cluster revive`"));
    }
    // Correcting the holder of the claim leaves the other document without one, until the command is repeated.
    check_eq!(until(HEAL_LIMIT, "the report", || self::report(&shell, &command)).await?.conflicts.len(), 1);
    put(&report.conflicts[0].documents[1].id, "corrected").await?;
    until(HEAL_LIMIT, "no duplicates", || async {
        let left = self::report(&shell, &command).await?.conflicts;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    })
    .await?;
    let (third, shared) = (path("third"), json!({"email": "shared"}));
    until(HEAL_LIMIT, "a refusal", || http.put(&third, &shared).expect(409)).await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    indexes::verify(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_survivor() -> Result<()> {
    let (mut cluster, http, shell) = Box::pin(start(3, 1, 3, "sled")).await?;
    let shards = cluster.status().await?.shards;
    let lost: Vec<_> = shards.iter().filter(|shard| shard.replicas == [3]).cloned().collect();
    let gone: BTreeSet<_> = ids_in(&lost, "").collect();
    let write =
        |id: String, email: u32| http.put(&format!("/v1/users/{id}"), &json!({"email": email.to_string()}));
    let mut etags = Vec::new();
    for id in 0..30 {
        etags.push(parse_etag(&write(id.to_string(), id).expect(201).await?.etag()?));
    }
    let watch = watch_token(&http).await?;
    shell.ok("subscription create copy --collection users").await?;
    let generation = async || {
        let nothing = json!({"subscription": "copy", "ackIds": []});
        let answer =
            until(HEAL_LIMIT, "the generation", || http.post("/v1/users:acknowledge", &nothing).expect(200))
                .await?;
        anyhow::Ok(answer.json()?["generation"].clone())
    };
    let first_generation = generation().await?;
    cluster.node_mut(3)?.kill()?;

    let preview =
        until(HEAL_LIMIT, "a preview", || shell.fails("cluster revive 3 --yes", "pass --allow-empty"))
            .await?;
    ensure!(preview.contains(lost[0].range[0].trim_start_matches("0x")), "{preview}");
    http.post("/admin/v1/cluster:revive", &json!({"nodes": [3]})).expect(409).await?;
    let (leader, request) = (cluster.meta_leader().await?, json!({"nodes": [3], "allowEmpty": true}));
    let starting = async {
        let answer = http.post("/admin/v1/cluster:revive", &request).send().await?;
        ensure!(!answer.to_string().contains("--allow-empty"), "{answer}");
        anyhow::Ok(())
    };
    let reviving = async {
        until(HEAL_LIMIT, "the build", || http.get("/admin/v1/collections/users/indexes/name").expect(200))
            .await?;
        crash(&mut cluster, leader, "revival-settled", starting).await
    };
    // The revival starts this build again, as another operation.
    tokio::try_join!(shell.ok("index create users name --field name --unique --wait"), reviving)?;
    until(HEAL_LIMIT, "the report", || shell.says("cluster revive 3", "Lost: all documents")).await?;

    http.get(&watch).refused(ProblemType::PositionExpired).await?;
    ensure!(generation().await? != first_generation);
    for (id, etag) in (0..).zip(etags) {
        if gone.contains(&id.to_string()) {
            ensure!(parse_etag(&write(id.to_string(), id).expect(201).await?.etag()?) > etag);
        } else {
            // Its claim may have been in the lost shard.
            write(format!("twin{id}"), id).expect(409).await?;
        }
    }
    indexes::verify(&cluster).await
}
