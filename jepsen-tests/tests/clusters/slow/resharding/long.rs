//! Crashes in the middle of a switch, slow transactions, and planted defects.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::proxy::{End, Rule};
use borough_proto::wire;
use borough_proto::wire::data_request::Op;
use borough_proto::wire::step::Kind;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, replicas, reshard};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;

use super::tokens::{self, Steps};
use super::transactions::during_transfers;
use super::{FJALL, connect, count, env, forwarding, one_shard, shards};
use crate::events::watch::write_round;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: four crashes and restarts"]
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: eight crashes and restarts"]
async fn a_local_split_survives_a_crash_at_each_step() -> Result<()> {
    let mut cluster = one_shard(3, &[FJALL]).await?;
    let load = Load::start(&cluster.http(), cluster.ids_by_shard("load", 16).await?, Shape::default());
    let pass = ["checkpoint-taken", "seeds-partly-written", "seeds-written"];
    for point in
        pass.into_iter().chain(["seeds-compared", "seeds-chosen", "seed-installed", "released", "adopted"])
    {
        crash(&mut cluster, &load, point, false).await.context(point)?;
    }
    load.stop(100).await?;
    let equal = replicas::compare(&cluster).await?;
    ensure!(equal.is_valid(), "{equal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: two crashes and restarts"]
async fn seeds_that_all_nodes_have_lost_are_written_again_unless_they_were_chosen() -> Result<()> {
    let mut cluster = one_shard(1, &[FJALL]).await?;
    let http = &cluster.http();
    for (round, (point, end)) in (0..).zip([("seeds-chosen", "failed"), ("seeds-written", "done")]) {
        write_round(http, "users", 20, round).await?;
        let breakpoint = Breakpoint::set(&cluster.nodes[0], point)?;
        // The node may stop before it has answered.
        let request = reshard::start(http, 0, false);
        let stopping = async { tokio::join!(request, tokio::time::sleep(HEAL_LIMIT)) };
        ensure!(breakpoint.hit_during(Box::pin(stopping)).await, "{point} was not reached");
        cluster.nodes[0].kill()?;
        cluster.nodes[0].launch().await?;
        let split = until(HEAL_LIMIT, "the split to be listed", || async {
            let operations = cluster.status().await?.operations;
            let splits = operations.into_iter().filter(|operation| operation.kind == "split");
            splits.max_by_key(|operation| operation.started_ms).context("no split")
        });
        let id = split.await?.id;
        reshard::wait_for(http, &id, end).await.context(point)?;
        if end == "failed" {
            // Otherwise it would start again.
            reshard::control(http, &id, "cancel").await?;
        }
        check_eq!(until(HEAL_LIMIT, "the count", || count(http, "users", "")).await?, 20);
    }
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
#[ignore = "slow: every message is delayed"]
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
#[ignore = "slow: the split waits for almost a minute"]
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

/// On both engines, `test` must fail on a cluster with `defect`, with a message that contains `symptom`.
async fn detects(defect: &str, symptom: &str, test: impl AsyncFn(&Cluster) -> Result<()>) -> Result<()> {
    for engine in ["sled", "fjall"] {
        let cluster = one_shard(1, &[("JEPSEN_DEFECT", defect), ("BOROUGH_ENGINE", engine)]).await?;
        let error = Box::pin(test(&cluster)).await.err();
        let error = error.with_context(|| format!("{defect} was not found on {engine}"))?;
        ensure!(format!("{error:#}").contains(symptom), "{defect}: expected {symptom:?}, got {error:#}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster with a defect"]
async fn detects_a_node_whose_seeds_differ() -> Result<()> {
    let mut cluster = one_shard(3, &[FJALL]).await?;
    let node = &mut cluster.nodes[2];
    node.kill()?;
    node.launch.env.extend(env(&[("JEPSEN_DEFECT", "seed-loses-documents")]));
    node.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    let http = &cluster.http();
    write_round(http, "users", 20, 0).await?;
    let id = reshard::start(http, 0, false).await?;
    reshard::wait_for(http, &id, "failed").await?;
    let reason = reshard::operation(http, &id).await?.waits.unwrap_or_default();
    ensure!(reason.contains("have written different data"), "{reason}");
    check_eq!((shards(http).await?, count(http, "users", "").await?), (vec![0], 20));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster for each defect"]
async fn detects_broken_forwarding() -> Result<()> {
    detects("serve-released", "forwarded read", forwarding::late_requests).await?;
    detects("forward-applied", "resent write 1", forwarding::late_requests).await?;
    detects("list-by-map", "forwarded listing", forwarding::late_requests).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: a cluster for each defect"]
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
