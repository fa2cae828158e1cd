//! Directories that are missing, out of step, damaged, or stopped in the middle of something.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::key::hash_id;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{command, files, options, recover};
use crate::external::stdout;
use crate::operations::backups::Shell;

fn copy(dir: &Path, suffix: &str) -> Result<PathBuf> {
    let to = dir.with_extension(suffix);
    stdout(Command::new("cp").arg("-R").arg(dir).arg(&to))?;
    Ok(to)
}

/// Flips a bit in every occurrence of `marker` in the files under `dir`.
fn damage(dir: &Path, marker: &str) -> Result<()> {
    let mut count = 0;
    for file in files(dir)? {
        let mut bytes = fs::read(&file)?;
        let places = bytes.windows(marker.len()).enumerate().filter(|(_, found)| *found == marker.as_bytes());
        for at in Vec::from_iter(places.map(|(at, _)| at)) {
            (bytes[at], count) = (bytes[at] ^ 1, count + 1);
        }
        fs::write(file, bytes)?;
    }
    ensure!(count > 0, "{marker} is not in {}", dir.display());
    Ok(())
}

fn pair(first: &str, second: &str) -> Value {
    json!({"ops": [{"collection": "ledger", "id": first, "put": {}}, {"collection": "ledger", "id": second, "put": {}}]})
}

/// Pairs whose halves are in different halves of the hashes, with the first in the lower one or not.
fn pairs(lower: bool) -> impl Iterator<Item = [String; 2]> {
    let is_lower = |id: &str| hash_id(id) <= u64::MAX / 2;
    let all = (0..).map(|n: u32| ["a", "b"].map(|side| format!("{n}-{side}")));
    all.filter(move |[a, b]| is_lower(a) == lower && is_lower(b) != lower)
}

/// Each of two nodes holds one shard, so an old copy of one directory is a shard that lags.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_that_end_at_different_moments() -> Result<()> {
    let mut cluster = Cluster::start(options(2, 1, 2, "fjall")).await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    let (http, shell) = (cluster.http(), Shell::new(&cluster, "unused"));
    let [first, second] = [0, 1].map(|node| cluster.nodes[node].data_dir.clone());
    for name in ["ledger", "members"] {
        http.create_collection(name, &json!({})).await?;
    }
    shell.ok("index create members email --field email --unique --wait").await?;
    let (mut up, mut down) = (pairs(true), pairs(false));
    let mut transact = async || {
        for [a, b] in [up.next(), down.next()].into_iter().flatten() {
            http.post("/v1:transact", &pair(&a, &b)).expect(200).await?;
        }
        http.get("/v1/ledger:count").expect(200).await
    };
    transact().await?;
    // Two values move between the shards, in opposite directions.
    let [low, high] = pairs(true).next().context("ids")?.map(|id| format!("/v1/members/{id}"));
    for (path, email) in [(&low, "x"), (&high, "y")] {
        http.put(path, &json!({"email": email})).expect(201).await?;
    }
    cluster.nodes[1].terminate().await?;
    let lagging = copy(&second, "old")?;
    cluster.nodes[1].launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    for (path, email) in [(&low, "z"), (&high, "x"), (&low, "y")] {
        http.put(path, &json!({"email": email})).expect(200).await?;
    }
    transact().await?;
    cluster.nodes.iter_mut().try_for_each(|node| node.kill())?;

    let best = recover(&cluster, "best", &[&lagging, &first, &second], "").await?;
    best.says("no acknowledged write is lost")?;
    check_eq!(
        (best.documents.len(), best.list("transactions").len(), best.list("conflicts").len()),
        (10, 0, 0)
    );

    let one = recover(&cluster, "one", &[&first], "").await?;
    one.says("Lost: the documents of these hash ranges")?;
    check_eq!((one.list("missingRanges").len(), one.halves()?.len()), (1, 4));
    check_eq!(one.reported("written"), one.halves()?);

    let mixed = recover(&cluster, "mixed", &[&first, &lagging], "").await?;
    mixed.says("Partial transactions")?;
    mixed.says("index email: the same value in members/")?;
    check_eq!((mixed.halves()?.len(), mixed.list("transactions").len()), (2, 2));
    check_eq!(mixed.reported("written"), mixed.halves()?);
    Shell::new(&cluster, "mixed").fails(&command(&[&first]), "already holds a backup").await?;
    shell.fails(&command(&[&first, &first]), "given twice").await?;
    shell.fails(&command(&[cluster.dir()]), "not the data directory").await?;
    Shell::new(&cluster, first.join("backup")).fails(&command(&[&first]), "inside a data directory").await?;

    // The restore does not wait for the index, which is finished once the conflict is gone.
    let mut new = Cluster::start(options(1, 1, 2, "fjall")).await?;
    let (http, shell) = (new.http(), Shell::new(&new, &mixed.backup));
    shell.ok("restore --from @").await?;
    http.patch(&low, &json!({"email": "repaired"})).expect(200).await?;
    until(HEAL_LIMIT, "the index", || shell.says("index list members", "ready")).await?;
    http.put("/v1/members/twin", &json!({"email": "repaired"})).expect(409).await?;
    new.nodes[0].kill()?;
    shell.fails(&command(&[&first, &new.nodes[0].data_dir]), "one cluster at a time").await.map(drop)
}

/// Each shard has one replica, so only one of the two directories may have all its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_move_in_progress() -> Result<()> {
    for point in ["snapshot-chunk-staged", "members-changed"] {
        let mut options = options(2, 1, 2, "sled");
        options.env.push(("BOROUGH_LOG__PURGE_AFTER_BYTES".to_owned(), "65536".to_owned()));
        let mut cluster = Cluster::start(options).await?;
        cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
        let http = cluster.http();
        // The logs are purged, so the new replica needs a snapshot.
        for id in 0..100 {
            http.put(&format!("/v1/users/{id}"), &json!({"v": "x".repeat(20_000)})).expect(201).await?;
        }
        let dirs = [0, 1].map(|node| cluster.nodes[node].data_dir.clone());
        for points in dirs.iter().map(|dir| dir.join("crash-points")) {
            fs::create_dir_all(&points).and_then(|()| fs::write(points.join(point), ""))?;
        }
        // The node may die before it answers.
        let _ = Shell::new(&cluster, "unused").ok("cluster drain 2").await;
        let [first, second] = cluster.nodes.as_mut_slice() else { anyhow::bail!("not two nodes") };
        tokio::select! {
            ended = first.wait_end(HEAL_LIMIT) => ended?,
            ended = second.wait_end(HEAL_LIMIT) => ended?,
        };
        cluster.nodes.iter_mut().filter(|node| node.running()).try_for_each(|node| node.kill())?;
        let recovered = recover(&cluster, point, &[&dirs[0], &dirs[1]], "").await?;
        recovered.says("no acknowledged write is lost")?;
        check_eq!(recovered.documents.len(), 100, "{point}");
    }
    Ok(())
}

/// Has the only node die at a crash point while `trigger` runs.
async fn crash(cluster: &mut Cluster, point: &str, trigger: impl Future) -> Result<()> {
    let node = &mut cluster.nodes[0];
    let file = node.data_dir.join("crash-points").join(point);
    fs::create_dir_all(node.data_dir.join("crash-points"))?;
    fs::write(&file, "")?;
    let triggered = async {
        trigger.await;
        std::future::pending().await
    };
    tokio::select! {
        ended = node.wait_end(HEAL_LIMIT) => ended?,
        never = triggered => never,
    };
    ensure!(!file.exists(), "{point} was not reached");
    Ok(())
}

async fn restart(cluster: &mut Cluster) -> Result<()> {
    cluster.nodes[0].launch().await?;
    let http = cluster.http();
    until(HEAL_LIMIT, "the node", || http.get("/v1/ledger:count").expect(200)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_one() -> Result<()> {
    let mut cluster = Cluster::start(options(1, 1, 2, "sled")).await?;
    let (http, shell, dir) =
        (cluster.http(), Shell::new(&cluster, "unused"), cluster.nodes[0].data_dir.clone());
    http.create_collection("ledger", &json!({})).await?;
    let put = |n| json!({"put": {"id": format!("k{n}"), "document": {"v": format!("MARK{n:03}X")}}});
    let writes = json!({"writes": Vec::from_iter((0..100).map(put))});
    http.post("/v1/users:batchWrite", &writes).expect(200).await?;

    let mut pairs = pairs(true);
    for (point, documents, completed) in [("prepared", 100, 0), ("committed", 102, 1)] {
        let [a, b] = pairs.next().context("ids")?;
        crash(
            &mut cluster,
            point,
            http.post("/v1:transact", &pair(&a, &b)).header("borough-timeout-ms", "5000").send(),
        )
        .await?;
        let recovered = recover(&cluster, point, &[&dir], "").await?;
        recovered.says("no acknowledged write is lost")?;
        check_eq!((recovered.documents.len(), recovered.list("transactions").len()), (documents, 0));
        check_eq!(recovered.report["transactionsCompleted"], completed);
        // The router must not send the transaction again.
        cluster.router.kill()?;
        cluster.router.spawn()?;
        restart(&mut cluster).await?;
    }

    http.put("/v1/users/last", &json!({"v": "LASTMARK"})).expect(201).await?;
    cluster.nodes[0].terminate().await?;
    let (engine, log) = (copy(&dir, "engine")?, copy(&dir, "log")?);
    for kept in ["engine", "log"] {
        let aside = copy(&dir, &format!("aside-{kept}"))?;
        fs::rename(aside.join(kept), aside.join(format!("damaged-{kept}-1")))?;
        fs::remove_dir_all(aside.join(if kept == "log" { "engine" } else { "log" }))?;
        check_eq!(recover(&cluster, &format!("from-{kept}"), &[&aside], "").await?.documents.len(), 103);
    }
    damage(&engine.join("engine"), "MARK050X")?;
    let rebuilt = recover(&cluster, "rebuilt", &[&engine], "").await?;
    check_eq!(rebuilt.documents.len(), 103, "the log replaces the engine: {}", rebuilt.printed);
    fs::remove_dir_all(log.join("engine"))?;
    damage(&log.join("log"), "LASTMARK")?;
    let short = recover(&cluster, "short", &[&log], "").await?;
    short.says("log entries not replayed")?;
    short.says("May be lost")?;
    check_eq!(short.documents.len(), 102);
    // Each log has the entry that the other lacks.
    fs::remove_dir_all(engine.join("engine"))?;
    damage(&engine.join("log"), "MARK050X")?;
    check_eq!(recover(&cluster, "both", &[&log, &engine], "").await?.documents, rebuilt.documents);
    restart(&mut cluster).await?;

    for (point, line) in [("adopted", "cluster split 0"), ("released", "cluster merge 2")] {
        crash(&mut cluster, point, shell.ok(line)).await?;
        let recovered = recover(&cluster, point, &[&dir], "").await?;
        recovered.says("no acknowledged write is lost")?;
        check_eq!(recovered.documents, rebuilt.documents);
        restart(&mut cluster).await?;
        until(HEAL_LIMIT, "the end of the operation", || async {
            ensure!(cluster.status().await?.operations.iter().all(|operation| operation.ended_ms.is_some()));
            Ok(())
        })
        .await?;
    }
    Ok(())
}
