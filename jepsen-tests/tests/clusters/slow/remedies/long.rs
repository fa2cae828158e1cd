//! The remedies of conditions that take long to provoke.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{Point, Storage, read_documents};
use borough_launch::proxy::{End, Rule};
use borough_proto::health::conditions::Kind;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::compare;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, Preload};
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::fault::preload::{self, Shim};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{Operator, back_up, options, restart, shown_everywhere};
use crate::api::retries::{FREE_BYTES, refused_caller};
use crate::operations::monitoring::env;

mod promise;

fn preloaded() -> Result<Options> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    Ok(Options { shards: 1, preload, ..options() })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: replaces a node"]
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
    ensure!(waiting.fix.starts_with("wait until their replicas") && full.fix.starts_with("grow the volume"));
    operator.follow(&waiting.fix, "cluster status", &[]).await?;
    cluster.nodes.last().context("no node")?.shim()?.set(Word::FreeBytes, 10 << 30)?;
    operator.passes("disks").await?;
    operator.passes("shards").await
}

/// Moves a node's clocks forward in one step. The node takes that for a suspend, so its idempotency keys do not age.
fn skip(shim: &Shim, time: Duration) -> Result<()> {
    shim.set(Word::SkippedNs, shim.get(Word::SkippedNs)? + u64::try_from(time.as_nanos())?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: fills the room for idempotency keys"]
async fn for_a_disk_that_fills_up() -> Result<()> {
    let mut options = Options { nodes: 1, replicas: 1, ..preloaded()? };
    options.env.extend(env(&[("BOROUGH_LOG__FLUSH_DEADLINE", "1000h")]));
    let mut cluster = Cluster::start(options).await?;
    let operator = Operator::at(cluster.router.http.base());
    let result = async {
        // A restart begins a new trend.
        cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, FREE_BYTES + (2 << 20))?;
        restart(&mut cluster, 1, &[]).await?;
        cluster.wait_whole(HEAL_LIMIT).await?;
        let shim = cluster.nodes.first().context("no node")?.shim()?;
        shim.set(Word::FreeBytes, FREE_BYTES)?;
        refused_caller(&cluster.http()).await?;
        skip(shim, Duration::from_secs(2 * 3600))?;
        for text in ["will be full within", "the callers with the most get 503"] {
            ensure!(operator.finds(text).await?.fix.starts_with("grow the volume"));
        }
        shim.set(Word::FreeBytes, 10 << 30)?;
        // Until the trend's next sample.
        skip(shim, Duration::from_secs(120))?;
        operator.passes("disks").await?;
        operator.passes("retries").await
    };
    Box::pin(result).await.with_context(|| cluster.logs(10))
}
