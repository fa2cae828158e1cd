//! `borough backup`, `borough restore` and `borough standby` against real clusters.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod busy;
mod customers;
mod encrypted;
mod erased;
mod failures;
mod fixture;
mod histories;
mod intervals;
mod large_catalog;
mod lost_history;
mod moments;
mod partitions;
mod queues;
mod references;
mod round_trip;
mod s3;
mod standby;
pub mod unfinished;
mod upgrade;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use borough_launch::local_cluster::{self, LocalCluster};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::{Process, run};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, binary};
use jepsen_tests::wait::until;
use serde_json::Value;

pub use self::moments::moment;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands() -> Result<()> {
    let three_nodes = Box::pin(Cluster::start(Options { shards: 3, ..Options::steady() }));
    let (source, target) = &tokio::try_join!(three_nodes, Box::pin(one_node()))?;
    let mut cases = Cases::new();
    cases.run("every cut is restored into other shards", round_trip::every_cut(source, target)).await;
    cases.run("expiry is absolute or remaining", round_trip::expiry(target)).await;
    cases.run("backups in all formats are restored", fixture::restore(target)).await;
    cases.run("queued events are restored", queues::every_cut(source, target)).await;
    cases.run("the backup right after a restore has its events", queues::just_restored(target)).await;
    cases.run("delayed jobs are restored", queues::delayed(target)).await;
    cases.run("documents that expired since the cut give events", queues::expiry(target)).await;
    cases.run("damage is named, refused and replaced", failures::damage(target)).await;
    cases.run("a scheduled backup outlives its directory", failures::vanished(target)).await;
    cases.run("a single run reports a missing or empty directory", failures::unmounted(target)).await;
    cases.run("another cluster's chains are kept", failures::foreign(source, target)).await;
    cases.run("subscriptions are not dropped silently", failures::subscribed(target)).await;
    cases.run("interrupted commands resume", failures::interrupted(target)).await;
    cases
        .run("a stopped restore is reported, and finished or abandoned", Box::pin(unfinished::run(target)))
        .await;
    cases.run("encrypted backups need their keys", Box::pin(encrypted::keys(source, target))).await;
    cases.run("a restore creates the shards that it needs", Box::pin(round_trip::splits(target))).await;
    cases.run("references are checked again", Box::pin(references::run(source))).await;
    cases.run("erased data is left out", Box::pin(erased::run(source, target))).await;
    cases.finish().with_context(|| target.logs(10))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_with_tls_and_tokens() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let defaults = local_cluster::Options::new(binary::path()?.to_owned(), dir.path());
    let node_args = vec!["--set=limits.cut-hold-max=2s".to_owned()];
    let options = local_cluster::Options { nodes: 1, shards: 1, secure: true, node_args, ..defaults };
    let mut cluster = Box::pin(LocalCluster::start(options)).await?;
    cluster.wait_ready(HEAL_LIMIT).await?;
    let shell = Shell { backup: dir.path().join("backup"), env: Vec::new() }
        .with("BOROUGH_ROUTER", cluster.router_url())
        .with("BOROUGH_CA", dir.path().join("certs/ca.crt").display());
    shell.fails("backup run --to @", "BOROUGH_TOKEN").await?;
    let shell = shell.with("BOROUGH_TOKEN", std::fs::read_to_string(dir.path().join("admin.token"))?.trim());
    shell.fails("backup run --to @", "--cert-dir").await?;
    let shell = shell.with("BOROUGH_CERT_DIR", dir.path().join("certs").display());
    shell.ok("put users 1 {}").await?;
    for line in ["backup run --to @", "restore --from @ --collection users --as copy"] {
        let printed = shell.ok(line).await?;
        check_eq!(printed.lines().count(), 1, "{printed}");
    }
    shell.ok("get copy 1").await?;
    shell.ok("delete users 1").await?;
    shell.says("restore --from @ --partition 1 --yes", "restored 1 document").await?;
    // This ends the chain, but the cluster remembers the location.
    shell.ok("backup run --to @ --one-off").await?;
    std::fs::remove_dir_all(&shell.backup)?;
    shell.fails("backup run --to @", "backups have vanished").await?;
    cluster.stop().await;
    Ok(())
}

async fn one_node() -> Result<Cluster> {
    Cluster::start(Options { nodes: 1, replicas: 1, shards: 2, ..Options::steady() }).await
}

/// Runs `borough` commands in which `@` stands for the backup's location.
#[derive(Clone)]
pub struct Shell {
    backup: PathBuf,
    env: Vec<(String, String)>,
}

impl Shell {
    /// `backup` is relative to the cluster's directory.
    pub fn new(cluster: &Cluster, backup: impl AsRef<Path>) -> Self {
        Self { backup: cluster.dir().join(backup), env: Vec::new() }
            .with("BOROUGH_ROUTER", cluster.http().base())
    }

    pub fn with(&self, name: &str, value: impl ToString) -> Self {
        let mut shell = self.clone();
        shell.env.push((name.to_owned(), value.to_string()));
        shell
    }

    fn words(&self, line: &str) -> Vec<String> {
        let word = |word: &str| if word == "@" { self.backup.display().to_string() } else { word.to_owned() };
        line.split(' ').map(word).collect()
    }

    /// Everything that the command prints. It must include `text`.
    async fn exits(&self, line: &str, code: i32, text: &str) -> Result<String> {
        let output = run(&self.words(line), &self.env, b"", HEAL_LIMIT).await?;
        let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
        let as_expected = output.status.code() == Some(code) && printed.contains(text);
        ensure!(as_expected, "{line}: expected {code} and {text:?}, got {}: {printed}", output.status);
        Ok(printed)
    }

    pub async fn ok(&self, line: &str) -> Result<String> {
        self.exits(line, 0, "").await
    }

    pub async fn says(&self, line: &str, text: &str) -> Result<String> {
        self.exits(line, 0, text).await
    }

    pub async fn fails(&self, line: &str, text: &str) -> Result<String> {
        self.exits(line, 1, text).await
    }

    /// Runs a restore that fails only because it keeps collections that the backup does not have.
    async fn keeps_others(&self, line: &str, text: &str) -> Result<()> {
        let printed = self.fails(line, text).await?;
        let (_, listed) = printed.split_once("not everything is as it was:\n").context(printed.clone())?;
        ensure!(listed.lines().all(|line| line.contains("so it stays as it is")), "{printed}");
        Ok(())
    }

    async fn cuts(&self) -> Result<Vec<Value>> {
        self.ok("backup list --from @ --json")
            .await?
            .lines()
            .map(|line| Ok(serde_json::from_str(line)?))
            .collect()
    }

    /// Keys, bytes, expiry times, options and indexes, without the collection's name.
    async fn export(&self, collection: &str) -> Result<String> {
        Ok(self.ok(&format!("export {collection} --full")).await?.replace(&format!("\"{collection}\""), ""))
    }
}

/// Waits until the process has printed `text` at least `times` times.
async fn printed(process: &Process, text: &str, times: usize) -> Result<()> {
    until(HEAL_LIMIT, text, || async {
        let output = process.stdout() + &process.stderr();
        ensure!(output.matches(text).count() >= times, "{output}");
        Ok(())
    })
    .await
}
