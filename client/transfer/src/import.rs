//! `borough import`: loads a file in parallel requests, in bounded memory, and can resume.
//!
//! A blocking thread reads the input into windows of `rows`. The `pump` splits each window into `requests` and
//! sends them, in the order that `unique` values need. Rows that come before their targets are `deferred`.
//! The `report` counts the results and saves the `progress`.
//!
//! Every format is streamed, so an array or a gzip file of 1 GiB takes less than 400 MiB of memory.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use borough_client::{Client, Error};
use borough_proto::data::document::{DOCUMENT_ADD_ID, present};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::cli::ImportArgs;
use crate::export::one_line;
use crate::stdio::{print_data, say};

pub(crate) mod collections;
mod compare;
mod deferred;
mod indexes;
mod progress;
mod pump;
mod read;
mod references;
mod report;
pub(crate) mod requests;
pub(crate) mod rows;
mod schema;
pub(crate) mod send;
mod unique;

use progress::Progress;
use read::Findings;
use report::Report;
pub use rows::counted;
use rows::{RowWindow, Status};
use schema::Schema;

/// Time for one request, including the client's own retries.
pub(crate) const REQUEST_DEADLINE: Duration = Duration::from_secs(30);
/// Documents that `--dry-run` prints.
const PREVIEW: usize = 3;

/// Imports, verifies or checks a file. Cancelling `stop` interrupts it and saves its progress.
///
/// # Errors
/// When rows were rejected or differ, the input is unreadable, the cluster fails, or the import is interrupted.
pub async fn run(args: ImportArgs, stop: CancellationToken) -> Result<()> {
    // Repeating a row is harmless, and a stored response for each document would outgrow the documents.
    let client = args.target.builder().deadline(REQUEST_DEADLINE).idempotency_keys(false).build()?;
    let tasks = TaskTracker::new();
    let start = async {
        // Opening a named pipe blocks until it has a writer.
        let path = args.file().to_owned();
        let opened = tasks.spawn_blocking(move || open(&path)).await?;
        let (input, size) = opened.with_context(|| format!("open {}", args.file().display()))?;
        let mut progress = Progress::default();
        if !args.dry_run {
            let cluster = cluster_name(&client, &args).await?;
            if size.is_some() && !args.verify {
                progress = resume(&client, &args, &cluster).await?;
            }
        }
        anyhow::Ok((input, size, progress, Schema::load(&client, &args).await?))
    };
    let (input, size, progress, schema) = stop.run_until_cancelled(start).await.context("interrupted")??;
    let bar = bar(size);
    let (sender, windows) = mpsc::channel(2);
    let sink = read::Sink::new(&args, progress.done.clone(), sender, {
        let bar = bar.clone();
        move |note| bar.suspend(|| say(note))
    });
    let mut report = Report::new(&args, progress, bar.clone())?;
    let reader = tasks.spawn_blocking({
        let args = args.clone();
        move || read::read(Box::new(bar.wrap_read(input)), &args, &schema, sink)
    });
    let mut result = if args.dry_run {
        stop.run_until_cancelled(preview(&args, windows, &mut report)).await.context("interrupted").flatten()
    } else {
        pump::run(&client, &args, windows, &mut report, stop.clone()).await
    };
    let resumable = result.is_err();
    if result.is_ok() {
        let findings = reader.await.context("the reader thread failed")?;
        let conclude = Box::pin(conclude(&client, &args, findings, &report));
        result = stop.run_until_cancelled(conclude).await.context("interrupted").flatten();
    }
    report.finish(result, resumable)
}

/// Acts on what the reader found, once all rows have their result.
async fn conclude(client: &Client, args: &ImportArgs, findings: Findings, report: &Report<'_>) -> Result<()> {
    match findings.result {
        Ok(()) if args.dry_run || args.only_documents() => Ok(()),
        Ok(()) => {
            for destination in &findings.collections {
                collections::finish(&client.admin(), args, destination).await?;
            }
            // Created first, so that a build that needs an operator does not keep them out.
            let checks = references::restore(&client.admin(), args, &findings.references, report).await?;
            indexes::restore(&client.admin(), args, &findings.collections, report).await?;
            references::wait(&client.admin(), checks, report).await
        }
        Err(error) if report.has_stored() && !findings.collections.is_empty() && !args.only_documents() => {
            Err(anyhow!("{error:#}; the export's references, indexes, rules and quotas were not created"))
        }
        Err(error) => Err(error),
    }
}

/// The input, and its size if it is a regular file. Only those can be resumed.
fn open(path: &Path) -> std::io::Result<(Box<dyn Read + Send>, Option<u64>)> {
    if path == Path::new("-") {
        return Ok((Box::new(std::io::stdin()), None));
    }
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    Ok((Box::new(file), metadata.is_file().then_some(metadata.len())))
}

async fn cluster_name(client: &Client, args: &ImportArgs) -> Result<String> {
    match client.admin().status().await {
        Ok(status) => Ok(status.cluster_id),
        // Without the `admin` right, the address is the best name available.
        Err(Error::Forbidden(_)) => Ok(args.target.router.join(",")),
        Err(error) => Err(error.into()),
    }
}

/// The progress of an earlier run, unless what it wrote has been deleted since.
async fn resume(client: &Client, args: &ImportArgs, cluster: &str) -> Result<Progress> {
    let mut progress = Progress::load(args, cluster)?;
    for name in progress.collections.clone() {
        if collections::is_empty(client, &name).await? {
            say(&format!("{name} was emptied after the previous run: starting from the beginning"));
            progress.restart()?;
            break;
        }
    }
    if progress.rows() > 0 {
        say(&format!("resuming after {}", counted(progress.rows(), "row")));
    }
    Ok(progress)
}

async fn preview(
    args: &ImportArgs,
    mut windows: mpsc::Receiver<RowWindow>,
    report: &mut Report<'_>,
) -> Result<()> {
    let mut shown = Vec::new();
    while let Some(window) = windows.recv().await {
        for (place, status) in window.settled {
            report.row(place, status)?;
        }
        for document in window.documents {
            if shown.len() < PREVIEW {
                let flags = if args.generate_ids.is_some() { DOCUMENT_ADD_ID } else { 0 };
                let body = present(&document.item.id, None, flags, &document.item.text().to_owned().into());
                shown.push(format!("{}\n", one_line(&String::from_utf8_lossy(&body))));
            }
            report.row(document.place, Status::Valid)?;
        }
    }
    report.bar.suspend(|| print_data(&shown.concat()))
}

/// Shown on a terminal only.
fn bar(bytes: Option<u64>) -> ProgressBar {
    let (bar, template) = match bytes {
        Some(bytes) => {
            (ProgressBar::new(bytes), "{bar:20} {bytes}/{total_bytes} read, {eta} left {wide_msg}")
        }
        None => (ProgressBar::no_length(), "{spinner} {bytes} read {wide_msg}"),
    };
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}

#[cfg(test)]
mod tests;
