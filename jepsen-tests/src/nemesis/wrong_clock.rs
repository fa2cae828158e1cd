//! The nemesis `wrong-clock`: a minority of the nodes has a wrong wall clock, which the others must outvote.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::field::Field;
use super::processes::{choose, kill, launch};
use crate::preload::layout::Word;
use crate::wait::until;

/// Below a week, so that a node on its own would adopt the step within [`STEP_LASTS`].
const STEP_SECONDS: Range<i64> = 60..6 * 86_400;
const STEP_LASTS: Duration = Duration::from_secs(16);
const BOOT_SECONDS: Range<i64> = 60..400 * 86_400;
/// How long a restarted node is given to lead again, and how long its clock stays wrong after that.
const LEAD_LIMIT: Duration = Duration::from_secs(10);
const BOOT_LASTS: Duration = Duration::from_secs(6);

/// Steps the clocks of `leader`, of as many nodes as still are a minority, and of a router. Then restarts those nodes with
/// clocks that are wrong in the other direction, and finally corrects all.
pub async fn run(
    field: &Field<'_>,
    leader: usize,
    awake: &[usize],
    rng: &mut StdRng,
) -> anyhow::Result<Value> {
    let members = field.with(|cluster| cluster.nodes.iter().filter(|node| !node.retired).count());
    let others: Vec<usize> = awake.iter().copied().filter(|&at| at != leader).collect();
    let mut nodes = choose(rng, &others, members.saturating_sub(3) / 2)?;
    nodes.push(leader);
    let sign = if rng.random_bool(0.5) { 1 } else { -1 };
    let (step, boot) = (sign * rng.random_range(STEP_SECONDS), -sign * rng.random_range(BOOT_SECONDS));

    let before = set_clocks(field, &nodes, step)?;
    tokio::time::sleep(STEP_LASTS).await;
    let times = set_clocks(field, &nodes, 0)? - before;
    ensure!(times > 0, "no node read its wrong clock");
    // Long enough for the workload to see what the way back does to expiry.
    tokio::time::sleep(BOOT_LASTS).await;

    let booted = restart_wrong(field, &nodes, boot).await;
    set_clocks(field, &nodes, 0)?;
    let names: Vec<String> = nodes.iter().map(|&at| field.name(at)).collect();
    Ok(json!({"nodes": names, "stepSeconds": step, "bootSeconds": boot, "ledAfterBoot": booted?}))
}

/// Returns whether one of the nodes led a shard again.
async fn restart_wrong(field: &Field<'_>, nodes: &[usize], seconds: i64) -> anyhow::Result<bool> {
    kill(field, nodes)?;
    set_clocks(field, nodes, seconds)?;
    for &at in nodes {
        launch(field, at).await?;
    }
    let led = until(LEAD_LIMIT, "a leader with a wrong clock", || async {
        let status = field.status().await?;
        let mut leaders = status.shards.iter().filter_map(|shard| field.position(shard.leader?).ok());
        ensure!(leaders.any(|at| nodes.contains(&at)), "other nodes lead");
        Ok(())
    })
    .await;
    tokio::time::sleep(BOOT_LASTS).await;
    Ok(led.is_ok())
}

/// Returns how often the nodes have read a wrong time so far.
fn set_clocks(field: &Field<'_>, nodes: &[usize], seconds: i64) -> anyhow::Result<u64> {
    let offset_ns = (seconds * 1_000_000_000).cast_unsigned();
    field.with(|cluster| {
        cluster.router.shim()?.set(Word::WallOffsetNs, offset_ns)?;
        let set = |&at: &usize| {
            let shim = cluster.nodes.get(at).context("no such node")?.shim()?;
            shim.set(Word::WallOffsetNs, offset_ns)?;
            shim.get(Word::WrongTimes)
        };
        nodes.iter().map(set).sum()
    })
}
