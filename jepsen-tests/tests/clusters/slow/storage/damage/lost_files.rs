//! Files are deleted under all running nodes at once, and no acknowledged write is lost (I17).

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use borough_proto::health::conditions::Kind;
use jepsen_tests::cases::Cases;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{FOUND, Marked, Operator, options, reports, shown_everywhere};

/// A directory of this name keeps a node from restoring the files beside it.
pub const OBSTACLE: &str = "restoring.tmp";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn are_restored_on_sled() -> Result<()> {
    run("sled", obstruct_log).await
}

pub fn obstruct_log(dir: &Path) -> Result<(&'static str, f64)> {
    fs::create_dir(dir.join("log").join(OBSTACLE))?;
    for entry in fs::read_dir(dir.join("log"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "seg") {
            fs::remove_file(path)?;
        }
    }
    Ok(("log", 1.0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn are_restored_on_fjall() -> Result<()> {
    run("fjall", |dir| {
        fs::create_dir(dir.join(OBSTACLE))?;
        fs::remove_file(dir.join("identity.json"))?;
        remove_at_once(&dir.join("engine"))?;
        Ok(("", 2.0))
    })
    .await
}

/// Deletes files behind an obstacle. Returns the obstacle's directory, and how many parts have lost files.
type Obstruct = fn(&Path) -> Result<(&'static str, f64)>;

async fn run(engine: &str, obstruct: Obstruct) -> Result<()> {
    let mut cluster = Cluster::start(options(engine, 3)).await?;
    let mut cases = Cases::new();
    cases.run("all data directories are deleted", deleted(&mut cluster)).await;
    cases.run("no node can restore its files", obstructed(&mut cluster, obstruct)).await;
    cases.finish().with_context(|| cluster.logs(60))
}

fn remove_at_once(dir: &Path) -> Result<()> {
    let moved = dir.with_extension("deleted");
    fs::rename(dir, &moved)?;
    Ok(fs::remove_dir_all(moved)?)
}

/// Waits until every node has lost files in so many parts of its directory, and has restored them.
async fn restored(cluster: &Cluster, parts: f64) -> Result<()> {
    for node in &cluster.nodes {
        reports(node, FOUND, |found| found >= parts).await?;
        until(HEAL_LIMIT, "the files to be restored", || async {
            let log = node.process.as_ref().context("it does not run")?.stderr();
            let count = |text| log.matches(text).count();
            ensure!(count("lost files are restored") == count("restoring them"), "{log}");
            Ok(())
        })
        .await?;
        reports(node, "borough_disk_full", |full| full < 1.0).await?;
    }
    Ok(())
}

async fn survive_a_kill(cluster: &mut Cluster, documents: &[Marked]) -> Result<()> {
    cluster.ends_are_explained()?;
    for node in &mut cluster.nodes {
        node.kill()?;
    }
    for node in &mut cluster.nodes {
        node.launch().await?;
    }
    cluster.wait_whole(HEAL_LIMIT).await?;
    for document in documents {
        document.is_read(cluster).await?;
    }
    for node in &cluster.nodes {
        reports(node, FOUND, |found| found < 1.0).await?;
    }
    Ok(())
}

async fn deleted(cluster: &mut Cluster) -> Result<()> {
    let before = Marked::write(cluster).await?;
    cluster.nodes.iter().try_for_each(|node| remove_at_once(&node.data_dir))?;
    restored(cluster, 3.0).await?;
    Operator::at(cluster.router.http.base()).finds("has restored all lost files").await?;
    // Leaders learn from periodic reports that their followers have restored their files.
    let after = until(HEAL_LIMIT, "writes to resume", || Marked::write(cluster)).await?;
    shown_everywhere(cluster, Kind::FILES_LOST).await?;
    survive_a_kill(cluster, &[before, after]).await
}

async fn obstructed(cluster: &mut Cluster, obstruct: Obstruct) -> Result<()> {
    let marked = Marked::write(cluster).await?;
    let obstructed = cluster.nodes.iter().map(|node| obstruct(&node.data_dir)).collect::<Result<Vec<_>>>()?;
    let &(part, parts) = obstructed.first().context("no node")?;
    for node in &cluster.nodes {
        reports(node, "borough_disk_full", |full| full > 0.0).await?;
    }
    let answer = cluster.http().put("/v1/users/refused", &json!({})).send().await?;
    ensure!(answer.status == 503, "a write got {}", answer.status);
    let operator = Operator::at(cluster.router.http.base());
    let finding = operator.finds("cannot restore the lost files").await?;
    ensure!(operator.follow(&finding.fix, "export", &[]).await?.contains(&marked.value));
    for node in &cluster.nodes {
        fs::remove_dir(node.data_dir.join(part).join(OBSTACLE))?;
    }
    restored(cluster, parts).await?;
    survive_a_kill(cluster, &[marked]).await
}
