//! Three zones behind slow links, with default settings.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_launch::proxy::{End, Rule};
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use crate::slow::remedies::Operator;

async fn start() -> Result<Cluster> {
    let zones = ["a", "b", "c"].map(str::to_owned).to_vec();
    Cluster::start(Options { shards: 3, links: true, zones, ..Options::default() }).await
}

/// Delays the links between nodes, and waits until each node has measured that.
async fn delay(cluster: &Cluster, one_way: Duration) -> Result<()> {
    let ways = (1..=3).flat_map(|from| (1..=3).map(move |to| (End::Node(from), End::Node(to))));
    let rule = Rule { delay: one_way, ..Rule::default() };
    cluster.links.as_ref().context("no links")?.set(0, ways.map(|way| (way, rule)).collect());
    until(HEAL_LIMIT, "the round trips", || async {
        for node in &cluster.nodes {
            let mut slow = 0;
            for peer in 1..=3 {
                let trip =
                    node.metric(&format!("borough_peer_round_trip_seconds{{peer=\"{peer}\"}}")).await?;
                slow += usize::from(trip >= Some(2.0 * one_way.as_secs_f64()));
            }
            ensure!(slow == 2, "a node has measured {slow} slow links");
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_succeeds_under_transactions_and_the_doctor_shows_the_round_trips() -> Result<()> {
    let cluster = start().await?;
    delay(&cluster, Duration::from_millis(35)).await?;
    let (http, operator) = (&cluster.http(), Operator::at(cluster.router.http.base()));
    let (_, printed, _) = operator.run("doctor").await?;
    ensure!(printed.contains(r#" ms between zones "b" and "c""#), "{printed}");
    let write = async |writer: u32| -> Result<()> {
        loop {
            let put = |id| json!({"collection": "users", "id": format!("{writer}-{id}"), "put": {}});
            http.post("/v1:transact", &json!({"ops": [put(1), put(2)]})).expect(200).await?;
        }
    };
    let command = format!("backup run --to {}", cluster.dir().join("backup").display());
    let result = tokio::select! {
        backup = operator.ok(&command) => backup.map(drop),
        writes = futures::future::try_join_all((0..6).map(write)) => writes.map(drop),
    };
    result.with_context(|| cluster.logs(10))
}

mod long {
    use borough_proto::health::conditions::Kind;
    use jepsen_tests::check_eq;

    use super::*;
    use crate::slow::remedies::shown_everywhere;

    /// Watches the cluster for 15 seconds, with a read now and then.
    async fn holds_no_election(cluster: &Cluster) -> Result<()> {
        let elections = async || -> Result<f64> {
            let counts = cluster.nodes.iter().map(|node| node.metric("borough_elections_total"));
            Ok(futures::future::try_join_all(counts).await?.into_iter().flatten().sum())
        };
        let (http, before) = (cluster.http(), elections().await?);
        for id in 0..5 {
            tokio::time::sleep(Duration::from_secs(3)).await;
            http.get(&format!("/v1/users/{id}")).expect(404).await?;
        }
        check_eq!(elections().await?, before);
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: watches an idle cluster"]
    async fn elections_are_quiet_at_150_ms_and_with_the_doctors_settings_beyond() -> Result<()> {
        let mut cluster = start().await?;
        let operator = Operator::at(cluster.router.http.base());
        delay(&cluster, Duration::from_millis(150)).await?;
        holds_no_election(&cluster).await?;
        operator.passes("latency").await?;

        delay(&cluster, Duration::from_millis(220)).await?;
        shown_everywhere(&cluster, Kind::LINK_SLOW).await?;
        let fix = operator.finds("which can cause elections").await?.fix;
        let settings = fix.split(['`', ' ']).filter_map(|word| word.split_once('='));
        let variable =
            |key: &str| format!("BOROUGH_{}", key.replace('.', "__").replace('-', "_").to_uppercase());
        let settings: Vec<_> = settings.map(|(key, value)| (variable(key), value.to_owned())).collect();
        for id in 1..=3 {
            let node = cluster.node_mut(id)?;
            node.terminate().await?;
            node.launch.env.extend(settings.clone());
            node.launch().await?;
            cluster.wait_whole(HEAL_LIMIT).await?;
        }
        delay(&cluster, Duration::from_millis(220)).await?;
        operator.passes("latency").await?;
        holds_no_election(&cluster).await.with_context(|| cluster.logs(10))
    }
}
