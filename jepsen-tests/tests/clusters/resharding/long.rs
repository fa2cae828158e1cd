//! Crashes in the middle of a switch, slow transactions, and planted defects.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::wire::{self, data_request::Op, step::Kind};
use jepsen_tests::breakpoint::Breakpoint;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::proxy::{End, Rule};
use jepsen_tests::wait::until;
use jepsen_tests::{replicas, reshard};

use super::tokens::{self, Steps};
use super::transactions::during_transfers;
use super::{connect, forwarding, one_shard, shards};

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: every message is delayed"]
async fn a_split_and_a_merge_finish_under_slow_transactions() -> Result<()> {
    let cluster = Cluster::start(Options { shards: 3, links: true, ..Options::default() }).await?;
    let (http, rule) = (&cluster.http(), Rule { delay: Duration::from_millis(75), ..Rule::default() });
    let ways = (1..=3).flat_map(|from| (1..=3).map(move |to| (End::Node(from), End::Node(to))));
    cluster.links.as_ref().context("no links")?.set(0, ways.map(|way| (way, rule)).collect());
    let split_and_merge = async {
        let halves = reshard::run(http, 0, false).await?;
        reshard::run(http, halves[0], true).await.map(drop)
    };
    during_transfers(http, 2, split_and_merge).await.with_context(|| cluster.logs(10))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: the split waits for almost a minute"]
async fn a_transaction_that_never_ends_fails_the_split_with_a_remedy() -> Result<()> {
    let cluster = one_shard(1, &[]).await?;
    // No such shard will ever decide it.
    let txn = Some(wire::Txn { nonce: 1, expires_ms: u64::MAX });
    let step = Some(Box::new(wire::Step { txn, claims: Vec::new(), kind: Some(Kind::Prepare(999)) }));
    let steps = wire::Steps { units: vec![wire::Unit { step, ..Default::default() }], ..Default::default() };
    forwarding::send(&connect(&cluster), 0, Op::Steps(steps)).await?;
    let http = &cluster.http();
    let id = reshard::start(http, 0, false).await?;
    reshard::wait_for(http, &id, "failed").await?;
    let reason = reshard::operation(http, &id).await?.waits.unwrap_or_default();
    ensure!(reason.contains("a transaction is unfinished") && reason.contains("try again"), "{reason}");
    http.put("/v1/users/afterwards", &serde_json::json!({})).expect(201).await.map(drop)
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
