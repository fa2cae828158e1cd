//! The nemesis `new-addresses`: nodes restart on other ports and must find each other through `--join`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::ProductFailure;
use super::field::Field;
use super::processes::{launch, launch_router};
use super::recovery::WriteCheck;
use crate::wait::until;

/// Limit for accepting writes and publishing the new addresses.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Moves one node, then a majority, then all.
pub async fn change(field: &Field<'_>, fault: usize, rng: &mut StdRng) -> anyhow::Result<Value> {
    let check = WriteCheck::prepare(field, fault).await?;
    let mut members: Vec<usize> = field.with(|cluster| {
        (0..).zip(&cluster.nodes).filter(|(_, node)| !node.retired).map(|(at, _)| at).collect()
    });
    members.shuffle(rng);
    let mut moves = Vec::new();
    for count in [1, members.len() / 2 + 1, members.len()] {
        let nodes = members.get(..count).context("the cluster has no nodes")?;
        field.with(|cluster| cluster.move_nodes(nodes))?;
        try_join_all(nodes.iter().map(|&at| launch(field, at))).await?;
        // As long as one address is unchanged, routers must follow without help.
        if count == members.len() {
            // A graceful stop would wait for requests to the old addresses to time out.
            field.with(|cluster| {
                cluster.routers_mut().filter(|router| router.running()).try_for_each(|router| router.kill())
            })?;
            let routers = 0..field.with(|cluster| cluster.routers().count());
            try_join_all(routers.map(|at| launch_router(field, at))).await?;
        }
        let names: Vec<String> = nodes.iter().map(|&at| field.name(at)).collect();
        let resumed =
            check.within(field, RECOVERY_LIMIT).await.with_context(|| format!("moved {names:?}"))?;
        let published = published(field).await;
        if !field.faults_overlap {
            published.with_context(|| ProductFailure(format!("{names:?} did not rejoin after moving")))?;
        }
        moves.push(json!({"nodes": names, "resumedMs": resumed.map(|time| time.as_millis())}));
    }
    Ok(json!(moves))
}

async fn published(field: &Field<'_>) -> anyhow::Result<()> {
    until(RECOVERY_LIMIT, "the status to list the new addresses", || async {
        let status = field.status().await?;
        for addr in field.with(|cluster| cluster.seeds()) {
            ensure!(status.nodes.iter().any(|node| node.addr == addr), "{addr} is missing");
        }
        Ok(())
    })
    .await
}
