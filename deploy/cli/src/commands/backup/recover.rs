//! `borough recover`: writes a backup from the data directories of stopped nodes.

mod text;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use borough_backup::{CutSummary, Event, Phase, Writer};
use borough_node::operations::recover::report::Report;
use borough_node::operations::recover::{Progress, Survivors};
use serde::Serialize;
use tokio::sync::mpsc;
use tokio_util::task::TaskTracker;

use super::open;
use super::output::Output;
use crate::cli::RecoverArgs;
use crate::service::serve::directory::node_dir;
use crate::shutdown;

/// Pages that are read while earlier ones are compressed.
const PAGES_QUEUED_MAX: usize = 16;

#[derive(Serialize)]
struct Recovered<'a> {
    #[serde(flatten)]
    cut: &'a CutSummary,
    #[serde(flatten)]
    report: &'a Report,
}

pub async fn recover(args: RecoverArgs) -> Result<()> {
    let dirs: Vec<_> = args.data_dir.iter().map(|dir| node_dir(dir)).collect();
    let survivors = Survivors::open(&dirs)?;
    // `/tmp` is often in memory.
    let temporary = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).map(PathBuf::from);
    let parent = args.work_dir.or(temporary).unwrap_or_else(|| "/var/tmp".into());
    let local = (!args.to.starts_with("s3:")).then(|| Path::new(args.to.trim_start_matches("file://")));
    for path in local.into_iter().chain([parent.as_path()]) {
        ensure!(!survivors.contains(path), "{} is inside a data directory; choose another", path.display());
    }
    let mut work = tempfile::Builder::new();
    let work = work.prefix("borough-recover-").permissions(Permissions::from_mode(0o700)).tempdir_in(&parent);
    let work =
        work.with_context(|| format!("cannot write to {}; choose another --work-dir", parent.display()))?;
    let (storage, output) = (open(&args.to, &args.bucket, true)?, Output::new(args.json)?);
    let mut writer = Writer::begin(&storage, survivors.cluster_id()).await?;
    match write(survivors, work.path().to_owned(), &mut writer, &output).await {
        Ok((cut, report)) => {
            let text = text::describe(&cut, &report, &args.to);
            output.result("recovered", &Recovered { cut: &cut, report: &report }, &text)
        }
        Err(error) => {
            // An unfinished backup is never restored, so leftovers are harmless.
            drop(writer.abandon().await);
            output.clear();
            Err(error)
        }
    }
}

async fn write(
    survivors: Survivors,
    work: PathBuf,
    writer: &mut Writer<'_>,
    output: &Output,
) -> Result<(CutSummary, Report)> {
    let tasks = TaskTracker::new();
    let stop = shutdown::on_signal(&tasks)?;
    let (sender, mut progress) = mpsc::channel(PAGES_QUEUED_MAX);
    let reading = tasks.spawn_blocking(move || {
        survivors.read(&work, &mut |step| sender.blocking_send(step).ok().context("stopped"))
    });
    let writing = async {
        while let Some(step) = progress.recv().await {
            match step {
                Progress::Replaying(groups) => output.show(Event::Phase(Phase::Replay, groups)),
                Progress::Reading(shards) => output.show(Event::Phase(Phase::Documents, shards)),
                Progress::Step => output.show(Event::Step),
                Progress::Working => {}
                Progress::Records(records) => {
                    writer.add(&records).await?;
                    output.show(Event::Records(records.len()));
                }
            }
        }
        anyhow::Ok(())
    };
    let written = stop.run_until_cancelled(writing).await;
    // The reader must have ended before its working directory is removed.
    drop(progress);
    let read = reading.await?;
    let Some(written) = written else { bail!("interrupted; no backup was written") };
    let (cut, report) = written.and(read)?;
    Ok((writer.finish(cut, serde_json::to_vec_pretty(&report)?).await?, report))
}
