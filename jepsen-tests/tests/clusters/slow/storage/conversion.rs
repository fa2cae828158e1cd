//! `borough cluster set-engine` under load: a cluster of one, killed on the way, then two nodes, and back.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::{OperationStatus, StorageEngine};
use borough_client::{Admin, Client};
use borough_proto::health::diagnostics::Diagnostics;
use borough_proto::rest::error::ProblemType;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::replicas::compare;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options, Preload};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::fault::preload;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::load::{Load, Shape};
use jepsen_tests::wait::until;
use serde_json::json;

use crate::commands::cli::bad;
use crate::operations::backups::Shell;
use crate::slow::remedies::Operator;

const ROUTE: &str = "/admin/v1/cluster:setEngine";
const SETTING: &str = "BOROUGH_ENGINE";
const DOCUMENTS: usize = 20;

async fn reaches(
    admin: &Admin,
    id: &str,
    wanted: impl Fn(&OperationStatus) -> bool,
) -> Result<OperationStatus> {
    until(HEAL_LIMIT, "the conversion", || async {
        let found = admin.operation(id).await?;
        ensure!(wanted(&found), "{found:?}");
        Ok(found)
    })
    .await
}

/// Checks the engine of the cluster and of each node.
async fn uses(cluster: &Cluster, admin: &Admin, engine: &str) -> Result<()> {
    check_eq!(admin.describe_cluster().await?.engine.as_deref(), Some(engine));
    let nodes = until(HEAL_LIMIT, "every node's diagnostics", || async {
        let nodes = serde_json::from_slice::<Diagnostics>(&admin.get("diagnostics").await?)?.nodes;
        check_eq!(nodes.len(), cluster.nodes.len());
        Ok(nodes)
    })
    .await?;
    check_eq!(Vec::from_iter(nodes.iter().map(|node| &*node.engine)), vec![engine; cluster.nodes.len()]);
    Ok(())
}

/// Returns the id of the conversion to fjall, which it starts unless one is running.
async fn convert(admin: &Admin) -> Result<String> {
    until(HEAL_LIMIT, "the call", || async { Ok(admin.set_engine(StorageEngine::Fjall).await?.id) }).await
}

/// Starts the conversion, and kills the node at `point`. The node may stop there before the call is answered.
async fn kill_at(cluster: &mut Cluster, admin: &Admin, point: &str) -> Result<()> {
    let (breakpoint, mut answer) = (Breakpoint::set(cluster.node_mut(1)?, point)?, None);
    let call = Box::pin(async {
        answer = Some(convert(admin).await);
        tokio::time::sleep(HEAL_LIMIT).await;
    });
    let is_hit = breakpoint.hit_during(call).await;
    ensure!(is_hit, "it never reached {point}: {answer:?}");
    cluster.node_mut(1)?.kill()
}

async fn run(cluster: &mut Cluster) -> Result<()> {
    let http = &cluster.http();
    let admin = &Client::builder().router(http.base()).build()?.admin().deadline(Duration::from_secs(30));
    let (operator, document) = (Operator::at(http.base()), json!({"text": "x".repeat(100_000)}));
    for id in 0..DOCUMENTS {
        http.put(&format!("/v1/users/{id}"), &document).expect(201).await?;
    }
    for body in [json!({"engine": "rocks"}), json!({})] {
        http.post(ROUTE, &body).send().await?.problem(400)?;
    }

    // Enough for writes, but not for a conversion.
    let tight = 300 << 20;
    cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, tight)?;
    until(HEAL_LIMIT, "the report", || async {
        ensure!(cluster.status().await?.nodes.iter().all(|node| node.disk_free_bytes <= tight), "it is old");
        Ok(())
    })
    .await?;
    let told = bad(http, &["cluster", "set-engine", "fjall"], 1).await?;
    ensure!(told.contains("node 1") && told.contains("of free disk space"), "{told}");
    cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, 0)?;

    // A graceful stop empties the write buffers, so that the engine has something to copy.
    cluster.node_mut(1)?.terminate().await?;
    cluster.node_mut(1)?.launch().await?;
    cluster.wait_whole(HEAL_LIMIT).await?;
    // The first replica is in both engines, and the others only in sled.
    kill_at(cluster, admin, "replica-converted").await?;
    let (shell, dir) = (Shell::new(cluster, "recovered"), cluster.node_mut(1)?.data_dir.clone());
    shell
        .says(&format!("recover --to @ --data-dir {}", dir.display()), &format!("{DOCUMENTS} documents"))
        .await?;
    cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, tight)?;
    cluster.node_mut(1)?.launch().await?;
    // The disk has no room for a new conversion, so this finds the interrupted one.
    let first = convert(admin).await?;
    reaches(admin, &first, |found| found.waits.as_ref().is_some_and(|why| why.contains("free disk space")))
        .await?;
    http.post(ROUTE, &json!({"engine": "sled"})).refused(ProblemType::Conflict).await?;
    check_eq!(admin.pause(&first).await?.state, "paused");
    admin.cancel(&first).await?;
    let remedy = operator.finds("both engines").await?.fix;
    cluster.node_mut(1)?.shim()?.set(Word::FreeBytes, 0)?;

    let shape = Shape { writers_per_shard: 1, pace: Duration::from_millis(20), ..Shape::default() };
    let load = Load::start(http, cluster.ids_by_shard("load", 4).await?, shape);
    load.progress(10, HEAL_LIMIT).await?;
    let printed =
        until(HEAL_LIMIT, "the call", || operator.follow(&remedy, "cluster set-engine fjall", &[])).await?;
    reaches(admin, printed.split(' ').nth(1).context("no operation")?, |found| found.state == "done").await?;
    let log = cluster.node_mut(1)?.process.as_ref().context("no node")?.log_tail(100_000);
    ensure!(log.contains("ignoring the setting `engine`"), "{log}");

    let mut new = cluster.another_node()?;
    new.launch.env.retain(|(name, _)| name != SETTING);
    new.launch.env_removed.push(SETTING.into());
    new.launch().await?;
    cluster.nodes.push(new);
    cluster.wait_whole(HEAL_LIMIT).await?;
    uses(cluster, admin, "fjall").await?;

    let printed = operator.ok("cluster set-engine sled --wait").await?;
    ensure!(printed.contains("(engine) done: 2 of 2 nodes"), "{printed}");
    uses(cluster, admin, "sled").await?;
    load.stop(20).await?;
    for id in 0..DOCUMENTS {
        check_eq!(
            http.get(&format!("/v1/users/{id}")).expect(200).await?.json()?.get("text"),
            document.get("text")
        );
    }
    let report = compare(cluster).await?;
    ensure!(report.is_valid(), "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_engine_changes_in_place_and_back() -> Result<()> {
    let preload = Some(Preload { library: preload::library()?.to_owned(), journal: false });
    let env = vec![(SETTING.to_owned(), "sled".to_owned())];
    let options = Options { nodes: 1, shards: 2, replicas: 2, env, preload, ..Options::default() };
    let mut cluster = Cluster::start(options).await?;
    Box::pin(run(&mut cluster)).await.with_context(|| cluster.logs(20))
}

/// The deployment files ask for fjall in new and existing clusters alike.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn init_chooses_the_engine_of_a_new_cluster_only() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (engine, flags) in [("fjall", " --engine fjall"), ("sled", "")] {
        let mut node = Node::prepare(dir.path(), engine, &[], &[], None, None)?;
        node.launch.env_removed.push(SETTING.into());
        let init = format!("cluster init --node {} --shards 1 --wait 1m --if-absent", node.addr);
        for flags in [flags, " --engine fjall"] {
            node.launch().await?;
            Operator { env: Vec::new() }.ok(&format!("{init}{flags}")).await?;
            check_eq!(std::fs::read_to_string(node.data_dir.join("engine/ENGINE"))?.trim(), engine);
            node.terminate().await?;
        }
    }
    Ok(())
}
