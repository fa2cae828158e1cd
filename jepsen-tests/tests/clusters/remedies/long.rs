//! The remedies of conditions that take long to provoke.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use borough_proto::conditions::Kind;
use borough_proto::diagnostics::{Diagnostics, NodeDiagnostics};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::preload::{self, layout::Word};
use jepsen_tests::proxy::{End, Rule};
use jepsen_tests::replicas::compare;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{Operator, back_up, options, restart, shown_everywhere};
use crate::monitoring::env;
use crate::retries::{FREE_BYTES, refused_caller};
use crate::slow::bounded_disk::bytes_of;

const HOUR: Duration = Duration::from_secs(3600);

fn preloaded() -> Result<Options> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    Ok(Options { shards: 1, preload, ..options() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: replaces a node"]
async fn for_a_cut_link_and_replicas_that_differ() -> Result<()> {
    let mut options = Options { links: true, ..preloaded()? };
    options.env.extend(env(&[("BOROUGH_SCRUB_PERIOD", "1s")]));
    let mut cluster = Cluster::start(options).await?;
    let operator = &Operator::at(cluster.router.http.base());
    let result = async {
        cut_link(&cluster, operator).await.context("a cut link")?;
        differing(&mut cluster, operator).await.context("replicas that differ")?;
        held_up(&mut cluster, operator).await.context("replicas that wait for disk space")
    };
    Box::pin(result).await.with_context(|| cluster.logs(10))
}

async fn cut_link(cluster: &Cluster, operator: &Operator) -> Result<()> {
    let links = cluster.links.as_ref().context("no proxies")?;
    links.set(0, vec![((End::Router(1), End::Node(3)), Rule { reset: 1.0, ..Rule::default() })]);
    let fix = operator.finds("was not checked: the router cannot reach it").await?.fix;
    ensure!(fix.contains("the network between it and the router"), "{fix}");
    links.set(0, Vec::new());
    operator.passes("connectivity").await
}

/// A planted defect stands in for faulty memory: node 3 applies an increment twice.
async fn differing(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let http = cluster.http();
    http.put("/v1/users/1", &json!({"n": 0})).expect(201).await?;
    restart(cluster, 3, &[("JEPSEN_DEFECT", "apply-twice")]).await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    http.post("/v1/users/1:add", &json!({"add": {"n": 1}})).expect(200).await?;
    let found = operator.finds("differ at log index").await?;
    shown_everywhere(cluster, Kind::REPLICAS_DIFFER).await?;
    let refusal =
        operator.follow(&found.fix, "cluster check", &[]).await.err().context("the check passed")?;
    ensure!(format!("{refusal:#}").contains("differ"), "{refusal:#}");

    let odd = cluster.node_mut(3)?;
    odd.terminate().await?;
    odd.retired = true;
    until(HEAL_LIMIT, "the backup", || back_up(cluster, operator, &found.fix)).await?;
    let saved =
        read_documents(&Storage::directory(&cluster.dir().join("mount/backups"))?, Point::Latest).await?;
    let (_, record) = saved.into_iter().next().context("the backup is empty")?;
    check_eq!(serde_json::from_slice::<Value>(&record.body)?.get("n"), Some(&json!(1)));
    cluster.add_node().await?;
    until(HEAL_LIMIT, "the removal", || operator.follow(&found.fix, "cluster remove", &[("ID", "3")]))
        .await?;
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    operator.passes("integrity").await?;
    let report = compare(cluster).await?;
    ensure!(report.is_valid(), "{report}");
    check_eq!(http.document("/v1/users/1").await?, Some(json!({"id": "1", "n": 1})));
    Ok(())
}

async fn held_up(cluster: &mut Cluster, operator: &Operator) -> Result<()> {
    let mut node = cluster.another_node()?;
    node.shim()?.set(Word::FreeBytes, 200 << 20)?;
    node.launch().await?;
    cluster.nodes.push(node);
    let full = operator.finds("is full, so it rejects writes").await?;
    until(HEAL_LIMIT, "the call", || operator.ok("cluster set-replicas 4")).await?;
    let waiting = operator.finds("under-replicated").await?;
    ensure!(
        waiting.fix.starts_with("wait for their new replicas") && full.fix.starts_with("grow the volume")
    );
    operator.follow(&waiting.fix, "cluster status", &[]).await?;
    cluster.nodes.last().context("no node")?.shim()?.set(Word::FreeBytes, 10 << 30)?;
    operator.passes("disks").await?;
    operator.passes("shards").await
}

/// Moves the clocks of all nodes forward. Connections time out meanwhile.
async fn skip(cluster: &Cluster, time: Duration) -> Result<()> {
    for (rate_ppm, real) in [(10_000_000_000, time / 10_000), (0, Duration::ZERO)] {
        cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::ClockRatePpm, rate_ppm))?;
        tokio::time::sleep(real).await;
    }
    Ok(())
}

/// What each node reports about itself.
async fn diagnostics(cluster: &Cluster) -> Result<Vec<NodeDiagnostics>> {
    until(HEAL_LIMIT, "the diagnostics", || async {
        let answer = cluster.http().get("/admin/v1/diagnostics").expect(200).await?;
        let found: Diagnostics = serde_json::from_slice(&answer.body)?;
        check_eq!(found.nodes.len(), cluster.nodes.len());
        Ok(found.nodes)
    })
    .await
}

async fn room_for_keys(cluster: &Cluster) -> Result<u64> {
    Ok(diagnostics(cluster).await?.iter().filter_map(|node| Some(node.idempotency.as_ref()?.bytes_max)).sum())
}

/// Fills the disk of one node until the doctor warns of its trend and of evicted keys. `cure` then follows `remedy`.
async fn fills_up(
    shards: u32,
    remedy: &str,
    cure: impl AsyncFnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let mut options = Options { nodes: 1, replicas: 1, shards, ..preloaded()? };
    options.env.extend(env(&[("BOROUGH_LOG__FLUSH_DEADLINE", "1000h")]));
    let mut cluster = Cluster::start(options).await?;
    let operator = Operator::at(cluster.router.http.base());
    let result = async {
        // A restart begins a new trend.
        cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, FREE_BYTES + (2 << 20))?;
        restart(&mut cluster, 1, &[]).await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
        cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, FREE_BYTES)?;
        refused_caller(&cluster.http()).await?;
        skip(&cluster, 2 * HOUR).await?;
        for text in ["will be full within", "has room to keep idempotency keys for"] {
            let fix = operator.finds(text).await?.fix;
            ensure!(fix.contains(remedy), "{fix}");
        }
        let room = room_for_keys(&cluster).await?;
        cure(&mut cluster).await?;
        // Hours would end both warnings by themselves, because nothing is written any more.
        skip(&cluster, Duration::from_secs(120)).await?;
        operator.passes("disks").await?;
        ensure!(room_for_keys(&cluster).await? > 2 * room, "the keys have no more room");
        skip(&cluster, 24 * HOUR).await?;
        operator.passes("retries").await
    };
    Box::pin(result).await.with_context(|| cluster.logs(10))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: fills the room for idempotency keys, and lets a day pass"]
async fn for_a_disk_that_fills_up_and_is_grown() -> Result<()> {
    let grow = async |cluster: &mut Cluster| cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, 10 << 30);
    Box::pin(fills_up(1, "grow the volume", grow)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full: fills the room for idempotency keys, and lets a day pass"]
async fn for_a_disk_that_fills_up_and_is_relieved_by_a_new_node() -> Result<()> {
    Box::pin(fills_up(2, "add a node with `borough node --join", add_node)).await
}

/// Adds a node, and gives the first one's disk the bytes that its engine frees.
async fn add_node(cluster: &mut Cluster) -> Result<()> {
    let engine = cluster.node_mut(1)?.data_dir.join("engine");
    let before = bytes_of(&engine)?;
    let ahead_ms = diagnostics(cluster).await?.first().context("no node")?.clock_offset_ms;
    let mut node = cluster.another_node()?;
    node.shim()?.set(Word::WallOffsetNs, (ahead_ms * 1_000_000).cast_unsigned())?;
    node.shim()?.set(Word::FreeBytes, 10 << 30)?;
    node.launch().await?;
    cluster.nodes.push(node);
    cluster.wait_placed(&cluster.members(HEAL_LIMIT).await?, HEAL_LIMIT).await?;
    let freed = until(HEAL_LIMIT, "the moved replica to be deleted", || async {
        let freed = before.saturating_sub(bytes_of(&engine)?);
        ensure!(freed > before / 4, "{freed} of {before} bytes are freed");
        Ok(freed)
    });
    let freed = freed.await?;
    cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, FREE_BYTES + freed)
}
