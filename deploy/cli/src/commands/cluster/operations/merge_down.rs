//! `borough cluster merge --to`: one merge after the other, each planned from the status, so a new run continues an old one.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use borough_client::{Admin, Error};
use borough_proto::cluster::shard_count::{self, SplitRules};
use borough_proto::rest::http_api::{ClusterDetails, OperationStatus, ShardStatus};
use indicatif::HumanBytes;
use tokio::time::{Instant, sleep};
use tokio_util::task::TaskTracker;

use super::{LOOK_EVERY, conclude, follow, is_reshard, staying, unit};
use crate::exit::{print, say};
use crate::shutdown;

/// How long a refusal is waited out while no replica moves. By default, replaced shards free their disk space after 2 minutes.
const REFUSED_MAX: Duration = Duration::from_secs(180);
/// The command gives up when this many merges have failed in a row.
const FAILURES_MAX: usize = 3;

/// The ids of the merges that have failed since the last one that was done.
#[derive(Default)]
struct Failures(Vec<String>);

impl Failures {
    /// Records how a merge has ended. Returns whether it has failed and should be tried again.
    fn note(&mut self, ended: &OperationStatus) -> bool {
        if ended.state == "failed" {
            self.0.push(ended.id.clone());
        } else {
            self.0.clear();
        }
        (1..FAILURES_MAX).contains(&self.0.len())
    }

    /// Tells an operator whose command has stopped that the cluster may not have.
    fn advice(&self) -> String {
        let advice = |id: &String| {
            format!(
                "; the failed merge may start again by itself, unless you run `borough cluster cancel {id}`"
            )
        };
        self.0.last().map(advice).unwrap_or_default()
    }
}

pub(super) async fn run(admin: &Admin, to: usize) -> Result<()> {
    let status = admin.describe_cluster().await?;
    let mut left = status.base.shards.len();
    if left <= to {
        return print(&format!("the cluster has {}; there is nothing to merge\n", shards(left)));
    }
    check(&status, to)?;
    // A running copy has taken its space already.
    if !status.base.operations.iter().any(|operation| is_reshard(operation) && operation.ended_ms.is_none()) {
        check_disks(&status, to)?;
    }
    let interrupted = shutdown::on_signal(&TaskTracker::new())?;
    let mut failures = Failures::default();
    let merged = tokio::select! {
        merged = Box::pin(merge(admin, to, &mut left, &mut failures)) => merged,
        () = interrupted.cancelled() => Err(anyhow!("interrupted; a merge that has begun goes on")),
    };
    merged.with_context(|| {
        format!(
            "stopped at {}; `borough cluster merge --to {to}` continues{}",
            shards(left),
            failures.advice()
        )
    })?;
    print(&format!("the cluster has {}\n", shards(left)))
}

fn shards(count: usize) -> String {
    format!("{count} shard{}", if count == 1 { "" } else { "s" })
}

/// Keeps the number of shards in `left`.
async fn merge(admin: &Admin, to: usize, left: &mut usize, failures: &mut Failures) -> Result<()> {
    let (mut progressed, mut said) = (Instant::now(), String::new());
    loop {
        let error = match admin.describe_cluster().await {
            Ok(status) => {
                *left = status.base.shards.len();
                let open = || status.base.operations.iter().filter(|operation| operation.ended_ms.is_none());
                if let Some(running) = open().find(|operation| is_reshard(operation)) {
                    let ended = follow(admin, running.clone()).await?;
                    if ended.kind == "merge" {
                        failures.note(&ended);
                    }
                    sleep(LOOK_EVERY).await;
                    progressed = Instant::now();
                    continue;
                }
                if *left <= to {
                    return Ok(());
                }
                // Nodes may have joined since the start.
                check(&status, to)?;
                if open().any(|operation| unit(operation) == "moves" && operation.waits.is_none()) {
                    progressed = Instant::now();
                }
                let groups = shard_count::groups(&status.base.shards, to);
                let shard = shard_count::next_merge(&groups).context("no shard has a neighbour")?;
                match admin.merge(shard).await {
                    Ok(started) => {
                        say(&format!(
                            "merging {} down to {to}: shard {shard} and its neighbour",
                            shards(*left)
                        ));
                        let ended = follow(admin, started).await?;
                        match (conclude(&ended), failures.note(&ended)) {
                            (Err(error), true) => say(&format!("{error}; trying again")),
                            (result, _) => result?,
                        }
                        progressed = Instant::now();
                        continue;
                    }
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        let is_final = matches!(error, Error::Unauthorized(_) | Error::Forbidden(_) | Error::Invalid(_));
        if is_final || progressed.elapsed() > REFUSED_MAX {
            return Err(error.into());
        }
        let reason = error.problem().map_or_else(|| error.to_string(), |problem| problem.detail.clone());
        if reason != said {
            say(&format!("waiting: {reason}"));
            said = reason;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Fails if the cluster cannot have, or would not keep, `to` shards.
fn check(status: &ClusterDetails, to: usize) -> Result<()> {
    ensure!(
        status.standby.is_none(),
        "this cluster is a standby; its shards can change after `borough standby promote`"
    );
    let Some(split_bytes) = status.split_bytes.filter(|&bytes| bytes > 0) else { return Ok(()) };
    let rules = SplitRules {
        started_small: status.started_small,
        nodes: staying(&status.base).count(),
        replicas: status.base.replication_factor as usize,
        split_bytes,
        first_split_bytes: status.first_split_bytes,
    };
    let has_room = |group: &[ShardStatus]| {
        let needed = shard_count::room_to_grow(copy_bytes(status, group));
        let nodes = status.base.nodes.iter();
        let mut nodes = nodes.filter(|node| group.iter().any(|shard| shard.replicas.contains(&node.id)));
        nodes.all(|node| node.disk_free_bytes >= needed)
    };
    let objection = |count| rules.objection(&shard_count::groups(&status.base.shards, count), has_room);
    let Some(objection_now) = objection(to) else { return Ok(()) };
    let fewest = (to..status.base.shards.len()).find(|&count| objection(count).is_none());
    let instead = fewest.map(|fewest| format!("merge to {fewest} instead, or ")).unwrap_or_default();
    bail!(
        "the cluster would split {} again: {objection_now}; {instead}set placement.auto-split = false to choose the \
         number yourself",
        shards(to)
    )
}

/// The disk space that a shard made of `group` needs.
fn copy_bytes(status: &ClusterDetails, group: &[ShardStatus]) -> u64 {
    let on_fjall = status.engine.as_deref() == Some("fjall");
    let each = group.iter().map(|shard| {
        let other_bytes = status.other_bytes.get(&shard.id.to_string()).copied().unwrap_or(0);
        shard_count::copy_bytes(shard.bytes, shard.keys, on_fjall)
            .saturating_add(other_bytes.saturating_mul(shard_count::disk_per_byte(on_fjall)))
    });
    each.fold(0, u64::saturating_add)
}

/// Fails unless each node that may get a new shard has room for its last and largest copy.
fn check_disks(status: &ClusterDetails, to: usize) -> Result<()> {
    for group in shard_count::groups(&status.base.shards, to).into_iter().filter(|group| group.len() > 1) {
        let needed = copy_bytes(status, group);
        for node in status.base.nodes.iter().filter(|node| node.state == "up") {
            ensure!(
                node.disk_free_bytes >= needed
                    || !group.iter().any(|shard| shard.replicas.contains(&node.id)),
                "node {} has {} of free disk space, but a merged shard needs {}; free some, or merge to more shards. \
                 Shards that were just replaced free theirs after placement.keep-replaced",
                node.id,
                HumanBytes(node.disk_free_bytes),
                HumanBytes(needed)
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::key;
    use borough_proto::rest::http_api::NodeStatus;

    use super::*;

    /// Four shards of 1,000 bytes on one node.
    fn status(split_bytes: Option<u64>, disk_free_bytes: u64) -> ClusterDetails {
        let shard = |(first, last): (u64, u64)| {
            let range = [first, last].map(|hash| format!("{hash:#018x}"));
            ShardStatus { range, bytes: 1000, replicas: vec![1], ..Default::default() }
        };
        let mut status = ClusterDetails::default();
        status.base.shards = key::ranges(4).into_iter().map(shard).collect();
        status.base.nodes =
            vec![NodeStatus { id: 1, state: "up".to_owned(), disk_free_bytes, ..Default::default() }];
        status.split_bytes = split_bytes;
        status
    }

    #[test]
    fn only_automatic_splits_limit_the_size() {
        let refusal = |split_bytes| check(&status(split_bytes, 0), 1).err().map(|error| error.to_string());
        assert!(refusal(Some(3000)).unwrap().contains("splits above 2.93 KiB; merge to 2 instead"));
        assert_eq!([refusal(Some(4000)), refusal(Some(0))], [None, None]);
    }

    #[test]
    fn a_failed_merge_is_tried_again_a_few_times_and_a_cancelled_one_is_not() {
        let mut failures = Failures::default();
        let states = ["failed", "done", "failed", "cancelled", "failed", "failed", "failed"];
        let again = states.map(|state| {
            failures.note(&OperationStatus {
                id: "7".to_owned(),
                state: state.to_owned(),
                ..Default::default()
            })
        });
        assert_eq!(again, [true, false, true, false, true, true, false]);
        assert!(failures.advice().ends_with("`borough cluster cancel 7`"));
        assert_eq!(Failures::default().advice(), "");
    }

    #[test]
    fn the_largest_copy_must_fit() {
        let mut status = status(None, 8000);
        assert_eq!([1, 2].map(|to| check_disks(&status, to).is_ok()), [false, true]);
        status.engine = Some("fjall".to_owned());
        assert!(check_disks(&status, 1).is_ok());
        status.other_bytes.insert("0".to_owned(), 1);
        assert!(check_disks(&status, 1).is_err());
    }
}
