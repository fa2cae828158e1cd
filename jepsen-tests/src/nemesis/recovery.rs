//! Checks that every shard accepts writes through every router within a time limit.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use serde_json::json;

use super::ProductFailure;
use super::field::Field;
use crate::cluster::ids_by_shard;
use crate::http::Http;
use crate::stall::Stalls;

/// Interval between writes to a shard that has not yet acknowledged one.
const WRITE_EVERY: Duration = Duration::from_millis(250);

/// One document on each shard, outside the workload's keys.
#[derive(Debug)]
pub struct WriteCheck {
    paths: Vec<(u32, String)>,
    stalls: Stalls,
}

impl WriteCheck {
    /// Call this before the fault. With several nemeses it checks nothing: another fault may rightly block writes.
    pub async fn prepare(field: &Field<'_>, fault: usize) -> anyhow::Result<Self> {
        let (http, options) = field.with(|cluster| (cluster.http(), cluster.options().clone()));
        let mut paths = Vec::new();
        if !field.faults_overlap {
            for (shard, ids) in ids_by_shard(&http, &options, &format!("recovery-{fault}"), 1).await? {
                paths.extend(ids.iter().map(|id| (shard, format!("/v1/users/{id}"))));
            }
        }
        Ok(Self { paths, stalls: field.with(|cluster| Stalls::start(cluster.dir()))? })
    }

    /// How long the slowest shard took to acknowledge a write; `None` if nothing was checked.
    ///
    /// # Errors
    /// [`ProductFailure`] after `limit`, not counting time in which the machine itself stalled.
    pub async fn within(&self, field: &Field<'_>, limit: Duration) -> anyhow::Result<Option<Duration>> {
        let routers = field.routers();
        let targets = routers.iter().flat_map(|http| self.paths.iter().map(move |path| (http, path)));
        let writes = targets.map(|(http, (shard, path))| async move {
            self.write(http, path, limit).await.with_context(|| {
                ProductFailure(format!(
                    "shard {shard} accepted no write through {} within {limit:?}",
                    http.base()
                ))
            })
        });
        Ok(try_join_all(writes).await?.into_iter().max())
    }

    /// Writes overlap, so that one lost on a dead link does not hide the recovery.
    async fn write(&self, http: &Http, path: &str, limit: Duration) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let (mut pending, mut ticks) = (FuturesUnordered::new(), tokio::time::interval(WRITE_EVERY));
        let mut last = "no response".to_owned();
        loop {
            tokio::select! {
                _ = ticks.tick() => {
                    ensure!(started.elapsed() < limit + self.stalls.between(started, Instant::now()), "{last}");
                    pending.push(http.put(path, &json!({})).send());
                }
                Some(response) = pending.next() => match response {
                    Ok(answer) if matches!(answer.status, 200 | 201) => return Ok(started.elapsed()),
                    Ok(answer) => last = answer.to_string(),
                    Err(error) => last = format!("{error:#}"),
                },
            }
        }
    }
}
