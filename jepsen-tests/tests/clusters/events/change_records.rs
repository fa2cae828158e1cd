//! The nodes' side of the change feed: holds, long polls, failover, and bounds on memory and disk.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_net::exchange::backup::{BackupClient, BackupError};
use borough_net::exchange::changes::{ChangePage, ChangeQuery, ChangesError};
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_proto::data::positions::{HashRange, Positions};
use borough_proto::wire::{ChangeFilter, ChangeKind};
use futures::future::try_join_all;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::wait::until;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

mod long;

const ALL: HashRange = HashRange::ALL;

fn deadline() -> Instant {
    Instant::now() + HEAL_LIMIT * 2
}

async fn read(nodes: &Forwarder, after: &Positions, query: &ChangeQuery) -> Result<ChangePage, ChangesError> {
    nodes.read_changes(ALL, after, query, deadline()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_record_hold_and_serve_changes() -> Result<()> {
    let env = vec![("BOROUGH_LIMITS__REQUESTS_MAX".to_owned(), "16".to_owned())];
    let mut cluster = Cluster::start(Options { shards: 1, env, ..Options::failover() }).await?;
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let nodes: Arc<Forwarder> = Forwarder::start(cluster.seeds(), ForwardSettings::default(), &tasks, &stop);
    an_abandoned_hold_ends_and_frees_its_records(&cluster, &nodes).await.context("hold")?;
    recording_starts_although_the_leader_dies(&mut cluster, &nodes).await.context("crash")?;
    long_polls_take_no_request_slots(&cluster, &nodes).await.context("long polls")
}

async fn an_abandoned_hold_ends_and_frees_its_records(
    cluster: &Cluster,
    nodes: &Arc<Forwarder>,
) -> Result<()> {
    let backups = BackupClient::new(Arc::clone(nodes), None, HEAL_LIMIT);
    let (http, hour) = (cluster.http(), Duration::from_secs(3600));
    let start = backups.start_chain("test", hour).await?;
    http.put("/v1/users/held", &json!({})).key("once").expect(201).await?;
    let query =
        ChangeQuery { filter: ChangeFilter { all: true, ..Default::default() }, ..Default::default() };
    let page = read(nodes, &start, &query).await?;
    ensure!(
        page.records.iter().map(|record| record.kind()).eq([ChangeKind::Created, ChangeKind::Key]),
        "{page:?}"
    );
    ensure!(read(nodes, &start, &ChangeQuery::default()).await?.records.is_empty(), "watchers see them");
    backups.renew_chain("test", &start, Duration::from_secs(2), None).await?;
    until(HEAL_LIMIT, "the records to be trimmed", || async {
        for node in &cluster.nodes {
            ensure!(node.metric("borough_changes_trimmed_total{reason=\"age\"}").await? == Some(2.0));
            ensure!(node.metric("borough_changes_bytes").await? == Some(0.0));
        }
        Ok(())
    })
    .await?;
    ensure!(matches!(read(nodes, &start, &query).await, Err(ChangesError::Expired { .. })));
    let renewed = backups.renew_chain("test", &start, hour, None).await;
    ensure!(matches!(renewed, Err(BackupError::ChainLost)), "{renewed:?}");
    Ok(())
}

/// The leader then restarts far behind the position that it is asked for.
async fn recording_starts_although_the_leader_dies(cluster: &mut Cluster, nodes: &Forwarder) -> Result<()> {
    let (http, options) = (cluster.http(), json!({"changes": {"images": "after"}}));
    let leader: u64 = http.get("/v1/users/held").expect(200).await?.need("borough-node")?.parse()?;
    let node = cluster.node_mut(leader)?;
    let point = Breakpoint::set(node, "recording-on")?;
    let crash = async {
        ensure!(point.hit_during(sleep(HEAL_LIMIT)).await, "the leader did not start recording");
        node.kill()
    };
    tokio::try_join!(crash, until(HEAL_LIMIT, "recording", || http.create_collection("users", &options)))?;
    let start = nodes.change_bounds(ALL, &ChangeFilter::default(), deadline()).await?.current;
    http.put("/v1/users/missed", &json!({})).expect(201).await?;
    cluster.node_mut(leader)?.launch().await?;
    nodes.watch().topology().set_leader(borough_proto::ShardId(0), borough_proto::NodeId(leader));
    let query = ChangeQuery { wait: HEAL_LIMIT, ..Default::default() };
    let page = read(nodes, &start, &query).await?;
    ensure!(page.records.iter().map(|record| &record.id).eq(["missed"]), "{page:?}");
    let future = read(nodes, &Positions::uniform(page.position * 1000), &query).await;
    ensure!(matches!(future, Err(ChangesError::Expired { .. })), "{future:?}");
    Ok(())
}

async fn long_polls_take_no_request_slots(cluster: &Cluster, nodes: &Forwarder) -> Result<()> {
    let filter = ChangeFilter { partition: Some("9".to_owned()), ..Default::default() };
    let start = nodes.change_bounds(ALL, &filter, deadline()).await?.current;
    let query = ChangeQuery { filter, wait: HEAL_LIMIT, ..Default::default() };
    let writes = async {
        for id in 0..10 {
            cluster.http().put(&format!("/v1/users/{id}"), &json!({})).expect(201).await?;
        }
        anyhow::Ok(())
    };
    let (pages, written) = tokio::join!(try_join_all((0..64).map(|_| read(nodes, &start, &query))), writes);
    written?;
    ensure!(pages?.iter().all(|page| page.records.iter().map(|record| &record.id).eq(["9"])));
    Ok(())
}
