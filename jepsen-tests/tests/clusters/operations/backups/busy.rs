//! Backups while far more is written than the shards may hold.

use anyhow::{Context as _, Result, ensure};
use borough_backup::{
    BackupOptions, Chain, Point, Storage, StorageOptions, Worker, connect, generate_key, read_documents,
};
use borough_proto::rest::http_api::format_time;
use futures::TryStreamExt as _;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::process::Process;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use super::failures::noise;
use super::moments::moment;
use super::{Shell, printed};
use crate::operations::monitoring::env;

const HELD_BYTES_MAX: usize = 256 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backup_stores_the_changes_while_it_copies_and_resumes_after_them() -> Result<()> {
    let held = HELD_BYTES_MAX.to_string();
    let env = env(&[
        ("BOROUGH_LIMITS__CHANGES_BYTES_MAX", "65536"),
        ("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", &held),
    ]);
    let mut cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::steady() }).await?;
    let (http, folder) = (cluster.http(), cluster.dir().join("busy"));
    http.put("/v1/users/deleted", &json!({})).expect(201).await?;
    let mut options = StorageOptions::default();
    (options.create, options.key_files) =
        (true, vec![generate_key(&cluster.dir().join("key"))?.private_key_file]);
    let storage = Storage::open(folder.to_str().context("path")?, &options)?;
    let nodes = connect(cluster.seeds(), None, None, HEAL_LIMIT)?;

    // The copy of the documents cannot end while its progress file is a pipe that nobody writes to.
    let stop = tokio_util::sync::CancellationToken::new();
    let observer = |_| stop.cancel();
    let mut worker = Worker::new(&nodes.client, &storage, BackupOptions::default(), &observer);
    ensure!(stop.run_until_cancelled(Box::pin(worker.run())).await.transpose()?.is_none());
    worker.release().await;
    let mut entries = std::fs::read_dir(&folder)?.flatten().map(|entry| entry.path());
    let chain = entries.find(|path| path.extension().is_some()).context("no chain")?.with_extension("");
    let pipe = chain.join(format!("progress/{:016x}-{:016x}.json", 0, u64::MAX));
    std::fs::create_dir_all(chain.join("progress"))?;
    drop(std::fs::remove_file(&pipe));
    ensure!(std::process::Command::new("mkfifo").arg(&pipe).status()?.success());

    let files = || std::fs::read_dir(chain.join("pages")).map_or(0, Iterator::count);
    let writes = async {
        for id in 0..16 {
            let before = files();
            http.put(&format!("/v1/users/{id}"), &json!({"text": noise(HELD_BYTES_MAX / 4)}))
                .expect(201)
                .await?;
            until(HEAL_LIMIT, "the change to be stored", || async {
                (files() > before).then_some(()).context("not yet")
            })
            .await?;
        }
        http.delete("/v1/users/deleted").expect(204).await.map(drop)
    };
    let mut worker = Worker::new(&nodes.client, &storage, BackupOptions::default(), &drop);
    let written = tokio::select! {
        ended = Box::pin(worker.run()) => Err(anyhow::anyhow!("the backup has ended early: {ended:?}")),
        written = Box::pin(writes) => written,
    };
    // Ends the blocked read.
    drop(std::fs::File::options().read(true).write(true).open(&pipe)?);
    std::fs::remove_file(&pipe)?;
    written?;

    let cut = Box::pin(worker.run()).await?.context("no cut")?;
    ensure!(chain.ends_with(&cut.chain), "the backup has started again");
    check_eq!(read_documents(&storage, Point::Latest).await?.len(), 16);
    Box::pin(a_job_leaves_no_gaps(&cluster)).await?;
    Box::pin(lost_moments_are_reported(&mut cluster)).await
}

/// The chain above is abandoned by now, and keeps the shard's log full.
async fn a_job_leaves_no_gaps(cluster: &Cluster) -> Result<()> {
    let (shell, http) = (Shell::new(cluster, "hourly"), cluster.http());
    let write =
        async || http.put("/v1/users/0", &json!({"text": noise(HELD_BYTES_MAX * 6 / 10)})).expect(200).await;
    let mut job =
        Process::start("job", cluster.dir(), &shell.words("backup run --to @ --every 1h"), &shell.env)?;
    printed(&job, "full backup", 1).await?;
    for round in 1..=2 {
        write().await?;
        printed(&job, "incremental", round).await?;
    }
    let elsewhere = Shell::new(cluster, "busy").with("BOROUGH_KEY_FILE", cluster.dir().join("key").display());
    elsewhere.ok("restore --from @ --collection users --as copy").await?;
    until(HEAL_LIMIT, "a backup of the copy", || shell.says("backup list --from @ --json", r#""copy""#))
        .await?;
    let time_ms = moment().await?;
    shell.ok("delete copy 1").await?;
    shell.says(&format!("restore --from @ --partition 1 --at {time_ms} --yes"), "restored 1").await?;
    let away = cluster.dir().join("away");
    std::fs::rename(&shell.backup, &away)?;
    printed(&job, "its disk is mounted", 1).await?;
    ensure!(job.terminate(HEAL_LIMIT).await?.success());
    std::fs::rename(away, &shell.backup)?;

    for _ in 0..3 {
        write().await?;
    }
    until(HEAL_LIMIT, "a warning", || shell.says("doctor", "have overflowed")).await?;
    shell.says("backup run --to @", "full backup").await?;
    reports_losses(&shell, 1).await
}

/// Waits until `doctor` names `count` lost spans, of which the last ends at the newest chain's first cut.
async fn reports_losses(shell: &Shell, count: usize) -> Result<()> {
    let storage = Storage::open(shell.backup.to_str().context("path")?, &StorageOptions::default())?;
    let chain = Chain::list(&storage).await?.pop().context("no chain")?;
    let (first, _) = chain.read(&storage, chain.cuts.clone()).try_next().await?.context("no cut")??;
    let end = format!(" to {}", format_time(first.time_ms));
    until(HEAL_LIMIT, "a lasting warning", || async {
        let printed = shell.says("doctor --json", &end).await?;
        let (_, spans) = printed.split_once("cannot restore the moments").context(printed.clone())?;
        check_eq!(
            spans.split('"').next().map(|spans| spans.matches(" to ").count()),
            Some(count),
            "{printed}"
        );
        Ok(())
    })
    .await
}

/// Adds the other causes to the overflow above.
async fn lost_moments_are_reported(cluster: &mut Cluster) -> Result<()> {
    let shell = Shell::new(cluster, "hourly");
    // A bridge reaches the first of these chains, and one-off backups promise nothing.
    for flags in ["--full --one-off", "--one-off"] {
        shell.says(&format!("backup run --to @ {flags}"), "full backup").await?;
    }
    let mut job =
        Process::start("job", cluster.dir(), &shell.words("backup run --to @ --every 1s"), &shell.env)?;
    printed(&job, "incremental", 1).await?;
    reports_losses(&shell, 2).await?;

    let storage = Storage::open(shell.backup.to_str().context("path")?, &StorageOptions::default())?;
    let chain = Chain::list(&storage).await?.pop().context("no chain")?;
    std::fs::remove_dir_all(shell.backup.join(&chain.name).join("pages"))?;
    printed(&job, ": missing", 1).await?;
    until(HEAL_LIMIT, "a new chain", || async {
        let newest = Chain::list(&storage).await?.pop().context("no chain")?;
        ensure!(newest.cuts.start > chain.cuts.start && !newest.cuts.is_empty());
        Ok(())
    })
    .await?;
    reports_losses(&shell, 3).await?;
    ensure!(job.terminate(HEAL_LIMIT).await?.success());

    let key = cluster.dir().join("key.pub");
    shell.says(&format!("backup run --to @ --key-file {}", key.display()), "full backup").await?;
    let node = cluster.node_mut(1)?;
    node.terminate().await?;
    node.launch().await?;
    reports_losses(&shell, 4).await
}
