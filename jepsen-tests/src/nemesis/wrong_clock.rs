//! The nemesis `wrong-clock`: a minority of the nodes has a wrong wall clock, which the others must outvote.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::field::Field;
use super::processes::{choose, kill, launch, restart};
use crate::fault::preload::layout::Word;
use crate::wait::until;

/// Below a week, so that a node on its own would adopt the step within [`STEP_LASTS`].
const STEP_SECONDS: Range<i64> = 60..6 * 86_400;
const STEP_LASTS: Duration = Duration::from_secs(16);
const BOOT_SECONDS: Range<i64> = 60..400 * 86_400;
/// How often a leader is restarted so that a wrong node takes over, and how long the clock stays wrong after that.
const HANDOVERS_MAX: usize = 3;
const BOOT_LASTS: Duration = Duration::from_secs(6);
const STATUS_LIMIT: Duration = Duration::from_secs(30);

/// Steps the clocks of `leader`, of as many nodes as still are a minority, and of a router: ahead, and then behind. Then
/// restarts those nodes with wrong clocks, and finally corrects all.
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
    let step = rng.random_range(STEP_SECONDS);
    // Mostly ahead, which is what deletes documents.
    let boot = rng.random_range(BOOT_SECONDS) * if rng.random_bool(0.75) { 1 } else { -1 };

    for seconds in [step, -step] {
        let before = set_clocks(field, &nodes, seconds)?;
        tokio::time::sleep(STEP_LASTS).await;
        ensure!(set_clocks(field, &nodes, 0)? > before, "no node read its wrong clock");
    }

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
    let mut led = false;
    // Until then the status can still show the killed processes as leaders.
    tokio::time::sleep(BOOT_LASTS).await;
    for handovers in 0..=HANDOVERS_MAX {
        field.rest().await?;
        let shards = until(STATUS_LIMIT, "the cluster status", || field.status()).await?.shards;
        let leaders: Vec<usize> =
            shards.iter().filter_map(|shard| field.position(shard.leader?).ok()).collect();
        led = leaders.iter().any(|at| nodes.contains(at));
        match leaders.first() {
            Some(&at) if !led && handovers < HANDOVERS_MAX => restart(field, at, None).await?,
            _ => break,
        }
    }
    tokio::time::sleep(BOOT_LASTS).await;
    Ok(led)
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
