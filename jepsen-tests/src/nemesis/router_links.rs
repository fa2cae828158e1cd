//! The nemesis `router-links`: routers cannot reach a leader that its peers still reach.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_launch::proxy::{Links, Rule};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use serde_json::{Value, json};

use super::field::Field;
use super::recovery::WriteCheck;
use crate::cluster::Cluster;
use crate::wait::until;

/// Writes must resume within this time, while the links are still cut.
const RESUME_LIMIT: Duration = Duration::from_secs(5);
/// How long the workload then keeps running across the cut.
const HOLD_MS: std::ops::Range<u64> = 1000..3000;
/// Limit for finding a leader while other faults are active.
const LEADER_LIMIT: Duration = Duration::from_secs(10);

/// Cuts the routers off from a leader twice: by dropping traffic silently, and by resetting every connection.
pub async fn cut(field: &Field<'_>, fault: usize, rng: &mut StdRng) -> anyhow::Result<Value> {
    let check = WriteCheck::prepare(field, fault).await?;
    let mut modes =
        [("drop", Rule { hold: true, ..Rule::default() }), ("reset", Rule { reset: 1.0, ..Rule::default() })];
    modes.shuffle(rng);
    let (mut cuts, mut previous) = (Vec::new(), None);
    for (mode, rule) in modes {
        let at = leader(field, previous, rng).await?;
        previous = Some(at);
        field.with(|cluster| set_rule(cluster, fault, at, rule))?;
        let resumed = async {
            let resumed = check.within(field, RESUME_LIMIT).await?;
            tokio::time::sleep(Duration::from_millis(rng.random_range(HOLD_MS))).await;
            anyhow::Ok(resumed.max(check.within(field, RESUME_LIMIT).await?))
        }
        .await;
        let effects = field.with(|cluster| anyhow::Ok(links(cluster)?.clear(fault)))?;
        let name = field.name(at);
        let resumed = resumed.with_context(|| format!("routers cut off from {name} ({mode})"))?;
        ensure!(effects > 0, "no router tried to reach {name}");
        cuts.push(json!({"node": name, "mode": mode, "resumedMs": resumed.map(|time| time.as_millis())}));
    }
    Ok(json!(cuts))
}

/// A shard leader, if possible not `previous`, which the routers may still be avoiding.
async fn leader(field: &Field<'_>, previous: Option<usize>, rng: &mut StdRng) -> anyhow::Result<usize> {
    let status = until(LEADER_LIMIT, "the cluster status", || field.status()).await?;
    let leaders = status.shards.iter().filter_map(|shard| field.position(shard.leader?).ok());
    let others: Vec<usize> = leaders.filter(|at| Some(*at) != previous).collect();
    others.choose(rng).copied().or(previous).context("no shard has a leader")
}

fn links(cluster: &Cluster) -> anyhow::Result<&Links> {
    cluster.links.as_ref().context("links have no proxies")
}

fn set_rule(cluster: &Cluster, fault: usize, at: usize, rule: Rule) -> anyhow::Result<()> {
    let node = cluster.nodes.get(at).and_then(|node| node.end).context("the node has no proxy")?;
    let routers = cluster.routers().filter_map(|router| router.end);
    links(cluster)?
        .set(fault, routers.flat_map(|router| [((router, node), rule), ((node, router), rule)]).collect());
    Ok(())
}
