//! Turns the point that an operator has named into a plan for one cluster.

use std::time::Duration;

use anyhow::{Result, ensure};
use borough_proto::age::is_future;
use borough_proto::exchange::backup::BackupClient;
use borough_proto::http_api::format_time;
use tokio::time::sleep;

use crate::plan::Plan;
use crate::{BackupOptions, Event, Observer, Point, Storage, Worker, cluster_time_ms};

/// For a moment after the last cut, it first takes another.
pub(crate) async fn plan(
    client: &BackupClient,
    storage: &Storage,
    point: Point,
    observer: Observer<'_>,
) -> Result<Plan> {
    let mut now_ms = cluster_time_ms(client).await?;
    if let Point::Moment(time_ms) = point {
        ensure!(
            !is_future(time_ms, now_ms),
            "{} is in the future; times without an offset are in UTC",
            format_time(time_ms)
        );
        // The same relative time would name another moment by then.
        let time = format_time(time_ms);
        observer(Event::Notice(format!(
            "restoring the state of {time}; to resume after an interruption, use --at {time}"
        )));
        // This machine's clock may be a little ahead of the cluster's, which dates the cut.
        sleep(Duration::from_millis(time_ms.saturating_sub(now_ms))).await;
        Box::pin(Worker::new(client, storage, BackupOptions::default(), observer).reach(time_ms)).await?;
        now_ms = cluster_time_ms(client).await?;
    }
    let (mut plan, map) = (Plan::at(storage, point, now_ms).await?, client.map().await?);
    // Otherwise the second of two restores would bring back the mistake that the first one has saved.
    while matches!(point, Point::Latest | Point::Time(_))
        && plan.cut.restores.took_it
        && plan.cluster.as_deref() == Some(map.cluster_id())
    {
        let number = plan.cut.number;
        observer(Event::Notice(format!(
            "skipping cut {number}, which a restore took; to restore it, use --cut {number}"
        )));
        plan = Plan::at(storage, Point::Cut(number.saturating_sub(1)), now_ms).await?;
    }
    Ok(plan)
}
