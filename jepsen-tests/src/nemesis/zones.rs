//! Three zones with uneven delays between them, and faults that take a whole zone away.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_launch::proxy::{End, Rule};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::field::Field;
use super::processes;

/// Nodes and routers are put into them in turn.
pub const NAMES: [&str; 3] = ["a", "b", "c"];
/// One way. The seed decides which pair of zones gets which.
const DELAYS_MS: [u64; 3] = [5, 20, 35];

/// The delay from each zone to each.
pub fn delays(seed: u64) -> Vec<Vec<Duration>> {
    let mut delays = DELAYS_MS.map(Duration::from_millis);
    delays.shuffle(&mut StdRng::seed_from_u64(seed));
    let ([ab, ac, bc], none) = (delays, Duration::ZERO);
    vec![vec![none, ab, ac], vec![ab, none, bc], vec![ac, bc, none]]
}

/// `placement.leader-zones` for an odd seed: one zone or two.
pub fn leader_zones(seed: u64) -> Option<String> {
    let (mut rng, mut names) = (StdRng::seed_from_u64(!seed), NAMES.to_vec());
    names.shuffle(&mut rng);
    names.truncate(rng.random_range(1..=2));
    (!seed.is_multiple_of(2)).then(|| names.join(","))
}

/// The positions of the nodes and routers that were killed with their zone.
#[derive(Debug, Clone)]
pub(super) struct Killed {
    nodes: Vec<usize>,
    routers: Vec<usize>,
}

pub(super) fn kill(field: &Field<'_>, awake: &[usize], zone: usize) -> anyhow::Result<(Killed, Value)> {
    let inside = |at: &usize| at % NAMES.len() == zone;
    let nodes: Vec<usize> = awake.iter().copied().filter(inside).collect();
    ensure!(!nodes.is_empty(), "the zone's nodes are stopped or paused");
    let names = processes::kill(field, &nodes)?;
    let mut routers = Vec::new();
    field.with(|cluster| {
        for (at, router) in cluster.routers_mut().enumerate() {
            if inside(&at) && router.running() {
                router.kill()?;
                routers.push(at);
            }
        }
        anyhow::Ok(())
    })?;
    Ok((Killed { nodes, routers }, json!({"killed": NAMES.get(zone), "nodes": names})))
}

pub(super) async fn restore(field: &Field<'_>, killed: Killed) -> anyhow::Result<()> {
    for at in killed.nodes {
        processes::launch(field, at).await?;
    }
    for at in killed.routers {
        processes::launch_router(field, at).await?;
    }
    Ok(())
}

/// Holds every link that leaves the zone. Its router still reaches its nodes, and clients its router.
pub(super) fn isolate(field: &Field<'_>, fault: usize, zone: usize) -> anyhow::Result<Value> {
    field.with(|cluster| {
        let nodes = cluster.nodes.iter().filter_map(|node| node.end);
        let ends = nodes.chain(cluster.routers().filter_map(|router| router.end));
        let (inside, outside): (Vec<End>, Vec<End>) =
            ends.partition(|end| end.zone(NAMES.len()) == Some(zone));
        let ways = inside.iter().flat_map(|&a| outside.iter().flat_map(move |&b| [(a, b), (b, a)]));
        let rules = ways.map(|way| (way, Rule { hold: true, ..Rule::default() })).collect();
        cluster.links.as_ref().context("links have no proxies")?.set(fault, rules);
        Ok(json!({"isolated": NAMES.get(zone)}))
    })
}
