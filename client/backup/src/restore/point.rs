//! Turns the point that an operator has named into a plan for one cluster.
//!
//! [`Plan`] only reads the storage. This module adds what needs the cluster: it takes an incremental backup for a
//! moment after the last cut, and skips the cuts that were taken around an earlier restore.

use std::time::Duration;

use anyhow::{Result, ensure};
use borough_net::exchange::backup::BackupClient;
use borough_proto::rest::http_api::format_time;
use borough_proto::text::age::is_future;
use tokio::time::sleep;

use crate::chains::plan::{Plan, refuse_closed};
use crate::{BackupOptions, Event, Observer, Point, Storage, Worker, cluster_time_ms};

/// What is to be restored.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    Everything,
    Collection,
    Partition(&'a str),
}

/// Plans the restore of `scope` to `point`. For a moment after the last cut, it first takes another cut.
pub(crate) async fn plan(
    client: &BackupClient,
    storage: &Storage,
    point: Point,
    scope: Scope<'_>,
    observer: Observer<'_>,
) -> Result<Plan> {
    let mut now_ms = cluster_time_ms(client).await?;
    if let Point::Moment(time_ms) = point {
        ensure!(
            !is_future(time_ms, now_ms),
            "{} is in the future; times without an offset are in UTC",
            format_time(time_ms)
        );
        // The notice gives the absolute time, because a relative one would name another moment when the command is
        // repeated.
        let time = format_time(time_ms);
        observer(Event::Notice(format!(
            "restoring the state of {time}; to name the same moment later, use --at {time}"
        )));
        // This machine's clock may be a little ahead of the cluster's, which dates the cut.
        sleep(Duration::from_millis(time_ms.saturating_sub(now_ms))).await;
        let worker = Worker::new(client, storage, BackupOptions::default(), observer);
        Box::pin(worker.reach(time_ms, matches!(scope, Scope::Everything))).await?;
        now_ms = cluster_time_ms(client).await?;
    }
    let id = if let Scope::Partition(id) = scope { Some(id) } else { None };
    let (mut plan, map) = (Plan::at(storage, point, now_ms, id).await?, client.map().await?);
    if matches!(scope, Scope::Everything) && plan.between.is_some() {
        refuse_closed(plan.cut.restores.closed_ms, plan.cut.time_ms)?;
    }
    // A restore first backs up the mistake that it undoes. A second restore must not choose that cut by default.
    while point == Point::Latest
        && (plan.cut.is_only_history()
            || (plan.cut.restores.took_it && plan.cluster.as_deref() == Some(map.cluster_id())))
    {
        let number = plan.cut.number;
        observer(Event::Notice(format!(
            "skipping backup {number}, which was taken around a restore; to restore it, use --cut {number}"
        )));
        plan = Plan::at(storage, Point::Cut(number.saturating_sub(1)), now_ms, None).await?;
    }
    Ok(plan)
}
