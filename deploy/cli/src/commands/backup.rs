//! `borough backup`, `borough restore`, `borough recover` and `borough standby`.

mod in_place;
mod inspect;
mod metrics;
mod nodes;
mod output;
pub(crate) mod recover;
pub(crate) mod standby;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use borough_backup::{BackupOptions, Connection, Point, RestoreOptions, Storage, StorageOptions, Worker};
use borough_net::exchange::backup::BackupError;
use borough_proto::rest::http_api::format_time;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::cli::{BackupArgs, BackupCommand, BucketArgs, Expiry, RestoreArgs};
use crate::exit::{mask_password, say, warn};
use crate::hints::explain;
use crate::shutdown;
use metrics::Metrics;
use output::Output;
pub use recover::recover;
pub use standby::standby;

const CONTINUOUS: Duration = Duration::from_secs(10);
/// The first pause after a failed run. It doubles up to `RETRY_MAX`.
const RETRY_FIRST: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(300);
/// For telling the cluster of a failure.
const REPORT_MAX: Duration = Duration::from_secs(3);
/// For learning early that a restore is not allowed.
const RIGHT_CHECK_MAX: Duration = Duration::from_secs(5);
/// How long the backup after a restore may take without an explanation.
const QUIET_MAX: Duration = Duration::from_secs(5);
const CHECK_MOUNT: &str = "if you expected earlier backups there, check the location and its mount";

pub async fn run(command: BackupCommand) -> Result<()> {
    match command {
        BackupCommand::Run(args) => Box::pin(back_up(&args)).await,
        BackupCommand::List { source, all } => inspect::list(&source, all).await,
        BackupCommand::Verify { source, deep } => inspect::verify(&source, deep).await,
        BackupCommand::Keygen { out, json } => keygen(&out, json),
    }
}

fn keygen(file: &Path, json: bool) -> Result<()> {
    let key = borough_backup::generate_key(file)?;
    super::keep_out_of_git(file);
    let text = format!(
        "created key {}\n{}: the public key, for taking backups\n{}: the private key, without which they cannot be restored",
        key.fingerprint,
        key.public_key_file.display(),
        key.private_key_file.display()
    );
    Output::new(json)?.result("key", &key, &text)
}

fn open(location: &str, bucket: &BucketArgs, create: bool) -> Result<Storage> {
    let options = StorageOptions {
        create,
        endpoint: bucket.endpoint.clone(),
        instance_role: bucket.instance_role,
        key_files: bucket.key_file.clone(),
    };
    Storage::open(location, &options)
}

async fn back_up(args: &BackupArgs) -> Result<()> {
    let every = args.every.or(args.continuous.then_some(CONTINUOUS));
    let tasks = TaskTracker::new();
    let stop = shutdown::on_signal(&tasks)?;
    let storage = match open(&args.to, &args.bucket, true) {
        Ok(storage) => storage,
        Err(error) => {
            if let Ok(Ok(connection)) = timeout(REPORT_MAX, Box::pin(nodes::connect(&args.cluster))).await {
                report_failure(&connection, &error).await;
            }
            return Err(error);
        }
    };
    let (output, metrics) = (Output::new(args.json)?, Metrics::default());
    if storage.was_created() {
        output.notice(&format!("created the directory {storage}; {CHECK_MOUNT}"));
    }
    let connection = nodes::connect(&args.cluster).await?;
    if let Some(addr) = args.metrics_listen {
        output.notice(&format!("metrics: http://{}/metrics", metrics.serve(addr, &tasks)?));
    }
    let options = BackupOptions {
        full: args.full,
        full_every: args.full_every,
        keep: args.keep,
        record_for: BackupOptions::default().record_for.max(every.unwrap_or_default() * 2),
        one_off: args.one_off,
        part: args.part,
    };
    let observer = |event| {
        metrics.record(&event);
        output.show(event);
    };
    let mut worker = Worker::new(&connection.client, &storage, options, &observer);
    let work = async {
        // If the storage fails, the run reports that.
        if args.part.is_first()
            && storage.has_chains().await.is_ok_and(|found| !found)
            && nodes::records_backup(&connection, &args.cluster).await
        {
            output.notice(&format!(
                "found no backup in {storage}, although this cluster has been backed up; {CHECK_MOUNT}"
            ));
        }
        let Some(every) = every else { return run_once(&mut worker, &connection).await };
        // Other parts must notice a full backup whenever the first part starts one.
        let every = if args.part.is_first() { every } else { CONTINUOUS };
        repeat(&mut worker, &connection, every, &output, &metrics).await
    };
    if let Some(result) = stop.run_until_cancelled(work).await {
        return result;
    }
    worker.release().await;
    ensure!(every.is_some(), "interrupted; run the same command to resume the backup");
    Ok(())
}

async fn run_once(worker: &mut Worker<'_>, connection: &Connection) -> Result<()> {
    let result = worker.run().await;
    if let Err(error) = &result {
        report_failure(connection, error).await;
    }
    result.map(drop)
}

/// If the cluster does not hear of the failure, it still notices that its newest backup grows old.
async fn report_failure(connection: &Connection, error: &anyhow::Error) {
    let reason = borough_backup::without_hint(error);
    drop(timeout(REPORT_MAX, Box::pin(connection.client.report_failure(&reason))).await);
}

async fn repeat(
    worker: &mut Worker<'_>,
    connection: &Connection,
    every: Duration,
    output: &Output,
    metrics: &Metrics,
) -> ! {
    let mut retry = RETRY_FIRST;
    loop {
        let mut next = Instant::now() + every;
        if let Err(error) = run_once(worker, connection).await {
            let pause = retry.min(every);
            metrics.record_failure();
            output.failure(&format!("backup failed, retrying in {pause:?}: {}", explain(&error)));
            (next, retry) = (Instant::now() + pause, RETRY_MAX.min(retry * 2));
        } else {
            retry = RETRY_FIRST;
        }
        output.clear();
        drop(timeout_at(next, Box::pin(worker.wait_until_needed())).await);
    }
}

pub async fn restore(args: RestoreArgs) -> Result<()> {
    let storage = open(&args.source.from, &args.source.bucket, false)?;
    let connection = nodes::connect(&args.cluster).await?;
    // This call changes nothing, but needs the right to restore. Other failures are left to the restore.
    let checked = timeout(RIGHT_CHECK_MAX, Box::pin(connection.client.progress(0, 0))).await;
    if let Ok(Err(denied @ BackupError::Denied(_))) = checked {
        return Err(denied.into());
    }
    let output = Output::new(args.source.json)?;
    let point =
        args.cut.map(Point::Cut).or(args.at.as_ref().map(|at| Point::Moment(at.time_ms))).unwrap_or_default();
    if args.abandon {
        return Box::pin(in_place::abandon(&connection, &output)).await;
    }
    if args.partition.is_some() || args.until.is_some() {
        return Box::pin(in_place::restore(&connection, &storage, point, &args, &output)).await;
    }
    let options = RestoreOptions {
        point,
        typed_time: args.at.as_ref().map(|at| at.text.clone()),
        storage_flags: storage_flags(&args.source.bucket)?,
        pin: args.pin,
        even_if_erased: args.even_if_erased,
        definitions: args.definitions.map(Into::into),
        collection: args.collection,
        rename: args.rename,
        enforce_references: args.enforce_references,
        remaining_expiry: args.expiry == Expiry::Remaining,
        replace: args.replace,
        skip_subscriptions: args.no_subscriptions,
    };
    if args.replace {
        crate::exit::warn(
            "--replace deletes existing collections of the restored names, with all writes since the restored moment",
        );
    }
    let observer = |event| output.show(event);
    let restored =
        Box::pin(borough_backup::restore(&connection.client, &storage, &options, &observer)).await?;
    let names = restored.collections.join(", ");
    let what = if args.at.is_some() { "the state".to_owned() } else { format!("backup {}", restored.cut) };
    let text = format!("restored {what} of {}: {names}", format_time(restored.time_ms));
    // A closed stdout is no failure, so it must not hide one.
    let printed = output.result("restored", &restored, &text);
    back_up_restored(&connection, &storage).await;
    let problems = Vec::from_iter(restored.not_restored.iter().map(|one| one.message.as_str())).join("\n  ");
    ensure!(problems.is_empty(), "the restore has finished, but not everything is as it was:\n  {problems}");
    printed
}

/// These flags as they work in any directory. The cluster shows them, so they must hold no secret.
fn storage_flags(bucket: &BucketArgs) -> Result<Vec<String>> {
    let mut flags = Vec::new();
    flags.extend(bucket.endpoint.iter().flat_map(|url| ["--endpoint".to_owned(), mask_password(url)]));
    flags.extend(bucket.instance_role.then(|| "--instance-role".to_owned()));
    for file in &bucket.key_file {
        flags.extend(["--key-file".to_owned(), std::path::absolute(file)?.display().to_string()]);
    }
    Ok(flags)
}

/// Backs up what a restore has installed, if `storage` has this cluster's chain. The restore has succeeded either way.
async fn back_up_restored(connection: &Connection, storage: &Storage) {
    let worker = Worker::new(&connection.client, storage, BackupOptions::default(), &drop);
    let mut work = Box::pin(worker.back_up_restored());
    let result = if let Ok(result) = timeout(QUIET_MAX, &mut work).await {
        result
    } else {
        say("the restored collections are in service; backing them up, which you can interrupt");
        work.await
    };
    if let Err(error) = result {
        warn(&format!(
            "cannot back up the restored collections: {}; unless a backup job is running, run `borough backup run`",
            borough_backup::without_hint(&error)
        ));
    }
}
