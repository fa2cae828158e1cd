//! When a run has done enough. A history in which nothing happened breaks no promise and shows nothing, so a run
//! goes on until it has its quota of faults and successes, however slow the machine is.

use std::path::Path;

use anyhow::{Context as _, ensure};

use super::Plan;
use crate::checker::{self, epoch};
use crate::cluster::Cluster;
use crate::nemesis::{Director, Nemesis, schedule};
use crate::record::{Call, Kind, calls};

/// Ends a run that can never meet its quota, such as one whose faults hit nothing.
const ROUNDS_MAX: u64 = 8;
/// For each second of [`Plan::length`].
const SUCCESSES_PER_SECOND: u64 = 3;

/// Injects faults in rounds of [`Plan::length`], each with a schedule of its own, until the quota is met.
pub(super) async fn inject_until_met(
    plan: &Plan,
    cluster: &mut Cluster,
    director: &Director,
) -> anyhow::Result<()> {
    let mut earlier_faults = 0;
    for round in 0..ROUNDS_MAX {
        let mut events = schedule(&plan.nemeses, plan.seed ^ (round << 32), plan.length, plan.means());
        events.iter_mut().for_each(|event| event.fault += earlier_faults);
        earlier_faults = events.iter().map(|event| event.fault + 1).max().unwrap_or(earlier_faults);
        director.run(cluster, &events, plan.length).await?;
        // The verdict reports a history that cannot be paired.
        let Ok(calls) = calls(&director.recorder.records()) else { break };
        if check(plan, &epoch::split(calls).0, director, cluster.dir()).is_ok() {
            break;
        }
    }
    Ok(())
}

/// Checks that the run in `dir` has met its quota.
pub(super) fn check(plan: &Plan, calls: &[Call], director: &Director, dir: &Path) -> anyhow::Result<()> {
    let (ok, least) = (checker::counts(calls).ok as u64, plan.length.as_secs() * SUCCESSES_PER_SECOND);
    ensure!(ok >= least, "only {ok} calls succeeded; at least {least} are needed");
    let read = |call: &Call| call.f == plan.workload.read_function() && call.end == Kind::Ok;
    ensure!(calls.iter().any(read), "no read succeeded");
    if plan.interrupts_transactions() && plan.nemeses.contains(&Nemesis::KillLeader) {
        ensure!(recoveries(dir)? > 0, "no kill hit a transaction in flight");
    }
    took_effect(&plan.nemeses, director.injected(), |nemesis| director.injected_by(nemesis))
        .with_context(|| format!("faults that failed: {}", director.failures().join("; ")))
}

/// Checks that each nemesis made a fault. `all` counts the faults of all, and `of` those of one.
pub(super) fn took_effect(
    nemeses: &[Nemesis],
    all: usize,
    of: impl Fn(Nemesis) -> usize,
) -> anyhow::Result<()> {
    let quiet = nemeses.iter().all(|nemesis| *nemesis == Nemesis::None);
    ensure!(quiet || all > 0, "no fault took effect");
    // `mix` makes those of others.
    let named = nemeses.iter().filter(|nemesis| !matches!(nemesis, Nemesis::None | Nemesis::Mix));
    for nemesis in named {
        ensure!(of(*nemesis) > 0, "no fault of {} took effect", nemesis.name());
    }
    Ok(())
}

/// How often nodes have recovered transactions. Reads the logs, because a restart resets the metric.
pub(super) fn recoveries(dir: &Path) -> anyhow::Result<usize> {
    let mut count = 0;
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "err") {
            count += String::from_utf8_lossy(&std::fs::read(path)?).matches("recovered transactions").count();
        }
    }
    Ok(count)
}
