//! Crashes in the middle of a switch, and planted defects.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::breakpoint::Breakpoint;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use jepsen_tests::{replicas, reshard};

use super::tokens::{self, Steps};
use super::{forwarding, one_shard, shards};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: four crashes and restarts"]
async fn a_new_meta_leader_completes_the_switch() -> Result<()> {
    let mut cluster = one_shard(3, &[]).await?;
    let load = Load::start(&cluster.http(), cluster.ids_by_shard("load", 16).await?, Shape::default());
    // After the sources are sealed, and after the targets are complete.
    for point in ["released", "adopted"] {
        for merge in [false, true] {
            crash(&mut cluster, &load, point, merge)
                .await
                .with_context(|| format!("{point}, merge: {merge}"))?;
        }
    }
    load.stop(100).await?;
    let equal = replicas::compare(&cluster).await?;
    ensure!(equal.is_valid(), "{equal}");
    Ok(())
}

async fn crash(cluster: &mut Cluster, load: &Load, point: &str, merge: bool) -> Result<()> {
    let http = &cluster.http();
    let shards = shards(http).await?;
    let leader = until(HEAL_LIMIT, "three voters in every group, and a meta leader", || async {
        replicas::held(&replicas::lists(cluster, false).await?, shards.iter().copied(), 3)?;
        cluster.meta_leader().await
    });
    let leader = leader.await?;
    let node = cluster.node_mut(leader)?;
    let breakpoint = Breakpoint::set(node, point)?;
    let id = reshard::start(http, shards[0], merge).await?;
    ensure!(
        breakpoint.hit_during(reshard::wait_for(http, &id, "done")).await,
        "the crash point was not reached"
    );
    node.kill()?;
    reshard::wait_for(http, &id, "done").await?;
    load.progress(20, HEAL_LIMIT).await?;
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}

/// `test` must fail on a cluster with `defect`, with a message that contains `symptom`.
async fn detects(defect: &str, symptom: &str, test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    let cluster = one_shard(1, &[("JEPSEN_DEFECT", defect)]).await?;
    let error = Box::pin(test(&cluster)).await.err().with_context(|| format!("{defect} was not found"))?;
    ensure!(format!("{error:#}").contains(symptom), "{defect}: expected {symptom:?}, got {error:#}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: a cluster for each defect"]
async fn detects_broken_forwarding() -> Result<()> {
    detects("serve-released", "forwarded read", forwarding::late_requests).await?;
    detects("forward-applied", "resent write 1", forwarding::late_requests).await?;
    detects("list-by-map", "forwarded listing", forwarding::late_requests).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: a cluster for each defect"]
async fn detects_lost_versions_and_idempotency_keys() -> Result<()> {
    detects("reuse-versions", "a version may repeat", async |cluster| {
        let http = &cluster.http();
        tokens::etags(http, &Steps::new(http, 1)).await
    })
    .await?;
    detects("forget-keys", "a retry", async |cluster| {
        let http = &cluster.http();
        tokens::keys(http, &Steps::new(http, 1)).await
    })
    .await
}
