//! Local splits, which need fjall. `.ci/full long` also runs the other tests of resharding on that engine.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::cluster::{indexes, replicas};
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{FJALL, count, env, shards};
use crate::events::watch::write_round;

const DOCUMENTS: usize = 40;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_gets_its_share_after_one_split() -> Result<()> {
    let env = env(&[FJALL, ("BOROUGH_PLACEMENT__SETTLE", "200ms")]);
    let options = Options { nodes: 3, replicas: 3, shards: 1, start_small: true, env, ..Options::default() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    let result = Box::pin(grow(&mut cluster)).await;
    result.with_context(|| cluster.logs(10))
}

async fn grow(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    http.create_collection("rounds", &json!({})).await?;
    indexes::create(http, "rounds", "round", &json!({"fields": [{"field": "round", "type": "number"}]}))
        .await?;
    write_round(http, "rounds", DOCUMENTS, 0).await?;
    let load = Load::start(http, cluster.ids_by_shard("load", 8).await?, Shape::default());

    cluster.add_node().await?;
    // Halving twice would end with higher ids.
    until(HEAL_LIMIT, "four shards", || async {
        check_eq!(shards(http).await?, [1, 2, 3, 4]);
        Ok(())
    })
    .await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    load.stop(10).await?;
    check_eq!(count(http, "rounds", "").await?, DOCUMENTS as u64);
    indexes::verify(cluster).await?;
    let equal = replicas::compare(cluster).await?;
    ensure!(equal.is_valid(), "{equal}");
    Ok(())
}
