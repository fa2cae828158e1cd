//! A full backup during which far more is written than the shards may hold.

use anyhow::{Context as _, Result, ensure};
use borough_backup::{
    BackupOptions, Point, Storage, StorageOptions, Worker, connect, generate_key, read_documents,
};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use super::failures::noise;
use crate::operations::monitoring::env;

const HELD_BYTES_MAX: usize = 256 << 10;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_backup_stores_the_changes_while_it_copies_and_resumes_after_them() -> Result<()> {
    let held = HELD_BYTES_MAX.to_string();
    let env = env(&[
        ("BOROUGH_LIMITS__CHANGES_BYTES_MAX", "65536"),
        ("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", &held),
    ]);
    let cluster =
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
    Ok(())
}
