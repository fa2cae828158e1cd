//! Routers and direct clients keep working while they cannot reach a leader that its peers still reach.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use borough_client::{Client, Collection};
use borough_launch::proxy::{End, Rule};
use borough_net::exchange::channel::ChannelSettings;
use borough_proto::rest::http_api::headers;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

/// The link stays cut throughout, so without a relay no deadline would be long enough.
const DEADLINE: Duration = Duration::from_secs(30);
const CALLER: End = End::Router(1);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_continue_while_the_leader_is_unreachable() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(Options { shards: 1, links: true, ..Options::default() }).await?;
    let nodes = cluster.nodes.iter().map(|node| node.addr.clone());
    let channel = ChannelSettings { local_address: CALLER.outbound().map(Into::into), ..Default::default() };
    let clients = [
        Client::builder().router(cluster.http().base()).deadline(DEADLINE).build()?,
        Client::builder().direct(nodes).node_channel(channel).deadline(DEADLINE).build()?,
    ];
    write_and_read(&clients, "connected").await?;

    let leader = cluster.status().await?.shards[0].leader.context("no leader")?;
    let node = cluster.node_mut(leader)?;
    let warning = format!("cannot reach node {leader} at {}", node.addr);
    let leader = node.end.context("no proxy")?;
    let links = cluster.links.as_ref().context("no proxies")?;
    let dropped = Rule { hold: true, ..Rule::default() };
    let refused = Rule { reset: 1.0, ..Rule::default() };
    for (name, rules) in [
        // The leader applies the first attempt, and must recognise the relayed one as a retry.
        ("replies-dropped", vec![((leader, CALLER), dropped)]),
        ("all-dropped", vec![((leader, CALLER), dropped), ((CALLER, leader), dropped)]),
        ("refused", vec![((CALLER, leader), refused)]),
    ] {
        links.set(0, rules);
        write_and_read(&clients, name).await.context(name)?;
    }
    let logs = cluster.logs(200);
    ensure!(logs.lines().any(|line| line.contains("WARN") && line.contains(&warning)), "{logs}");

    // Cutting each node in turn hits the meta leader, the watched node and the one that took the last admin call.
    let http = cluster.http();
    for number in 1..=3 {
        links.set(0, vec![((End::Node(number), CALLER), dropped), ((CALLER, End::Node(number)), dropped)]);
        let status = || http.get("/admin/v1/cluster").header(headers::TIMEOUT, "1000").expect(200);
        until(DEADLINE, "an admin call with a short deadline succeeds", status).await?;
        let (name, options) = (format!("cut{number}"), json!({}));
        until(DEADLINE, "a collection is created", || http.create_collection(&name, &options)).await?;
        for client in &clients {
            let collection: Collection<Value> = client.collection(&name);
            until(DEADLINE, "the new map arrives", || async { Ok(collection.put("a", &options).await?) })
                .await?;
        }
    }
    Ok(())
}

/// Creates a document through each client, all at once, and reads it back.
async fn write_and_read(clients: &[Client], name: &str) -> anyhow::Result<()> {
    let calls = clients.iter().enumerate().map(|(number, client)| async move {
        let users: Collection<Value> = client.collection("users");
        let id = format!("{name}-{number}");
        let written = users.put(&id, &json!({ "name": name })).await?;
        ensure!(written.created, "{id} was written twice");
        check_eq!(users.get(&id).await?.context("not found")?.etag, written.etag);
        Ok(())
    });
    futures::future::try_join_all(calls).await.map(drop)
}
