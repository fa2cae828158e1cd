//! `/readyz` of nodes, which tells whoever restarts them one by one when the next one may go.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use jepsen_tests::cases::Cases;
use jepsen_tests::cluster::replicas::lists;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Node, Options};
use jepsen_tests::wait::until;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

const SHARDS: u32 = 4;
const ENV: [(&str, &str); 4] = [
    // So that logs are let go between the writes: most of what a node has missed comes as a snapshot, which takes seconds.
    ("BOROUGH_LOG__PURGE_AFTER_BYTES", "65536"),
    ("BOROUGH_LIMITS__SNAPSHOT_BYTES_PER_SECOND", "200000"),
    ("BOROUGH_LIMITS__SNAPSHOTS_GIVE_WAY", "false"),
    // So long a node waits for replicas that nobody leads.
    ("BOROUGH_RAFT__DOWN_AFTER", "20s"),
];
const BATCHES: usize = 6;
const BATCH: usize = 50;
const DOCUMENT_BYTES: usize = 4_000;
const GIVEN_UP: &str = "the node is ready without it";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_are_ready_when_they_have_caught_up() -> anyhow::Result<()> {
    let env = ENV.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    let mut cluster = Cluster::start(Options { shards: SHARDS, env, ..Options::default() }).await?;
    let mut cases = Cases::new();
    cases.run("a node that was away has what was written meanwhile", was_away(&mut cluster)).await;
    cases.run("all nodes at once wait for each other", all_at_once(&mut cluster)).await;
    cases.run("a node alone does not wait for ever", one_by_one(&mut cluster)).await;
    if cases.failed() {
        println!("{}", cluster.logs(25));
    }
    cases.finish()
}

/// Waits until the node answers with that status, and with these words.
async fn answers(node: &Node, status: u16, words: &str) -> anyhow::Result<()> {
    let url = format!("http://{}/readyz", node.admin);
    until(HEAL_LIMIT, &format!("{} to answer {status}", node.name()), || async {
        let answer = jepsen_tests::http::raw_get(&url).await?;
        let (found, body) = (answer.status().as_u16(), answer.text().await?);
        ensure!(found == status && body.contains(words), "{found}: {body}");
        Ok(())
    })
    .await
}

/// How far the replicas of each shard, and of the catalog, have applied their logs on the node that has most of it; of `node` alone
/// if one is named.
async fn applied(cluster: &Cluster, node: Option<&str>) -> anyhow::Result<BTreeMap<Option<u32>, u64>> {
    let mut applied = BTreeMap::new();
    for (name, list) in lists(cluster, false).await? {
        for replica in list.replicas.iter().filter(|_| node.is_none_or(|node| node == name)) {
            let most = applied.entry(replica.shard).or_insert(0);
            *most = replica.applied_index.max(*most);
        }
    }
    Ok(applied)
}

async fn was_away(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.nodes.last_mut().context("no node")?.kill()?;
    let http = cluster.http();
    for batch in 0..BATCHES {
        let put = |n| json!({"put": {"id": format!("{batch}-{n}"), "document": {"fill": "x".repeat(DOCUMENT_BYTES)}}});
        let writes: Vec<Value> = (0..BATCH).map(put).collect();
        http.post("/v1/users:batchWrite", &json!({"writes": writes})).expect(200).await?;
    }
    let written = applied(cluster, None).await?;
    let (away, others) = cluster.nodes.split_last_mut().context("no node")?;
    // Nobody has anything for it while they stand still.
    others.iter().try_for_each(|node| node.signal(Signal::SIGSTOP))?;
    let told = async {
        away.launch().await?;
        answers(away, 503, &format!("replicas behind: {} (", SHARDS + 1)).await
    };
    let told = told.await;
    others.iter().try_for_each(|node| node.signal(Signal::SIGCONT))?;
    told?;
    answers(away, 200, "ready").await?;
    let name = away.name().to_owned();
    let held = applied(cluster, Some(&name)).await?;
    for (shard, index) in &written {
        let has = held.get(shard).copied().unwrap_or_default();
        ensure!(has >= *index, "{name} is ready, and has {has} of {index} entries of shard {shard:?}");
    }
    Ok(())
}

async fn all_at_once(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.nodes.iter_mut().try_for_each(Node::kill)?;
    let launches = cluster.nodes.iter_mut().map(Node::launch);
    futures::future::try_join_all(launches).await?;
    for node in &mut cluster.nodes {
        answers(node, 200, "ready").await?;
        let log = node.process()?.stderr();
        ensure!(!log.contains(GIVEN_UP), "{} has not waited for its replicas: {log}", node.name());
    }
    Ok(())
}

/// As whoever waits for each node before the next one is started.
async fn one_by_one(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.nodes.iter_mut().try_for_each(Node::kill)?;
    for node in &mut cluster.nodes {
        node.launch().await?;
        answers(node, 200, "ready").await?;
    }
    let first = cluster.nodes.first_mut().context("no node")?.process()?.stderr();
    ensure!(first.contains(GIVEN_UP), "a node alone has caught up: {first}");
    cluster.wait_whole(HEAL_LIMIT).await.map(drop)
}
