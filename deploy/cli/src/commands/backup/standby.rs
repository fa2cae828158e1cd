//! `borough standby`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, bail};
use borough_backup::{Event, Standby, StandbyState, Storage, seconds_since};
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::standby::Phase;
use serde_json::json;
use tokio::time::sleep;
use tokio_util::task::TaskTracker;

use super::output::Output;
use super::{RETRY_FIRST, metrics, nodes, open};
use crate::cli::{BackupSource, NodeAccess, StandbyCommand};
use crate::exit::{print, print_data};
use crate::hints::explain;
use crate::shutdown;

const POLL_EVERY: Duration = Duration::from_millis(500);

pub async fn standby(command: StandbyCommand) -> Result<()> {
    match command {
        StandbyCommand::Run { source, metrics_listen, cluster } => {
            Box::pin(run(&source, metrics_listen, &cluster)).await
        }
        StandbyCommand::Status { source, cluster } => Box::pin(status(&source, &cluster)).await,
        StandbyCommand::Promote { from, installed: _, force, json, bucket, cluster } => {
            let storage = from.map(|from| open(&from, &bucket, false)).transpose();
            Box::pin(promote(storage, force, &Output::new(json)?, &cluster)).await
        }
    }
}

async fn promote(
    storage: Result<Option<Storage>>,
    force: bool,
    output: &Output,
    cluster: &NodeAccess,
) -> Result<()> {
    let connection = nodes::connect(cluster).await?;
    let map = connection.client.map().await?;
    let needs_files = map.standby().is_some_and(|(_, standby)| standby.phase() != Phase::Promoting);
    let storage = match storage {
        Ok(storage) => storage,
        Err(error) if needs_files && !force => {
            if error.is::<borough_backup::BadKeyFile>() {
                return Err(error);
            }
            bail!(
                "{error:#}\nhint: if the backup storage is lost, `borough standby promote --installed` needs no files"
            )
        }
        Err(error) => {
            output.show(Event::Warning(format!("cannot read the backup: {error:#}")));
            None
        }
    };
    let observer = |event| output.show(event);
    let promoted =
        Box::pin(Standby::new(&connection.client, &observer).promote(storage.as_ref(), force)).await?;
    let (cut, time) = (promoted.restored.cut, format_time(promoted.restored.time_ms));
    let mut text =
        format!("{}promoted at backup {cut} of {time}", if promoted.repeated { "already " } else { "" });
    if !promoted.caveats.is_empty() {
        text += &format!(", by force:\n  {}", promoted.caveats.join("\n  "));
    }
    output.result("promoted", &promoted, &text)?;
    output
        .notice("access tokens are not copied; create them here, and back this cluster up to a new location");
    Ok(())
}

async fn run(source: &BackupSource, metrics_listen: Option<SocketAddr>, cluster: &NodeAccess) -> Result<()> {
    let tasks = TaskTracker::new();
    let stop = shutdown::on_signal(&tasks)?;
    let (output, values) = (Output::new(source.json)?, Arc::new(Values::default()));
    let observer = |event| match event {
        Event::Installed { cut, time_ms } => {
            values.installed_time_ms.store(time_ms, Relaxed);
            let (time, lag) = (format_time(time_ms), seconds_since(time_ms));
            let age = lag.map_or_else(|| "dated in the future".to_owned(), |lag| format!("{lag:.1} s old"));
            let text = format!("installed backup {cut} of {time}, {age}");
            drop(output.result("installed", &json!({"cut": cut, "time": time, "lagSeconds": lag}), &text));
        }
        event => output.show(event),
    };
    let work = async {
        let storage = open(&source.from, &source.bucket, false)?;
        let connection = nodes::connect(cluster).await?;
        let mut standby = Standby::new(&connection.client, &observer);
        values.installed_time_ms.store(standby.check(&storage).await?.unwrap_or(0), Relaxed);
        if let Some(addr) = metrics_listen {
            let values = Arc::clone(&values);
            let bound = metrics::serve(addr, &tasks, move || values.render())?;
            output.notice(&format!("metrics: http://{bound}/metrics"));
        }
        loop {
            match Box::pin(standby.follow(&storage)).await {
                Ok(true) => sleep(POLL_EVERY).await,
                Ok(false) => break,
                Err(error) => {
                    values.failures.fetch_add(1, Relaxed);
                    output.clear();
                    output.failure(&format!(
                        "standby failed, retrying in {RETRY_FIRST:?}: {}",
                        explain(&error)
                    ));
                    sleep(RETRY_FIRST).await;
                }
            }
        }
        output.notice("a promotion has begun; if it is interrupted, run `borough standby promote` again");
        while standby.is_promoting().await.unwrap_or(true) {
            sleep(POLL_EVERY).await;
        }
        output.notice("the standby has been promoted");
        Ok(())
    };
    stop.run_until_cancelled(work).await.unwrap_or(Ok(()))
}

async fn status(source: &BackupSource, cluster: &NodeAccess) -> Result<()> {
    let (connection, output) = (nodes::connect(cluster).await?, Output::new(false)?);
    let storage =
        open(&source.from, &source.bucket, false).inspect_err(|error| output.notice(&explain(error))).ok();
    let status =
        Standby::new(&connection.client, &|event| output.show(event)).status(storage.as_ref()).await?;
    if source.json {
        return print_data(&(serde_json::to_string(&status)? + "\n"));
    }
    let state = match status.state {
        StandbyState::Loading => "loading",
        StandbyState::Installing => "installing",
        StandbyState::Promoting => "promoting",
        _ => "installed",
    };
    let lag = match status.lag_seconds {
        Some(lag) => format!("lag {lag:.1} s"),
        None if status.state == StandbyState::Loading => "no complete backup yet".to_owned(),
        None => "lag unknown".to_owned(),
    };
    let newest = status.newest_cut.map_or_else(|| "unknown".to_owned(), |cut| cut.to_string());
    let (cut, time) = (status.cut, format_time(status.time_ms));
    print(&format!("{state} backup {cut} of {time}; {lag}; the location's newest backup is {newest}\n"))
}

#[derive(Default)]
struct Values {
    /// 0 until a cut is installed.
    installed_time_ms: AtomicU64,
    failures: AtomicU64,
}

impl Values {
    fn render(&self) -> String {
        let installed_ms = Some(self.installed_time_ms.load(Relaxed)).filter(|&time_ms| time_ms > 0);
        let lag =
            installed_ms.and_then(seconds_since).map_or_else(|| "+Inf".to_owned(), |lag| lag.to_string());
        let failures = self.failures.load(Relaxed);
        metrics::metric("borough_standby_lag_seconds", "gauge", "Age of the last installed backup", lag)
            + &metrics::metric("borough_standby_failures_total", "counter", "Attempts that failed", failures)
    }
}
