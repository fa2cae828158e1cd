//! Three nodes with one unreplicated shard each, so that a stopped coordinator is never replaced.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::key::{hash_id, ranges};
use jepsen_tests::cluster::{Cluster, Node, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::http::Call;
use jepsen_tests::wait::until;

pub const LIMIT: Duration = Duration::from_secs(60);

/// A node and the hash range of its shard.
#[derive(Debug, Clone, Copy)]
pub struct Host {
    node: u64,
    range: (u64, u64),
}

impl Host {
    /// A document id on this node.
    pub fn id(self, prefix: &str) -> String {
        let mut ids = (0..u32::MAX).map(|number| format!("{prefix}-{number}"));
        ids.find(|id| (self.range.0..=self.range.1).contains(&hash_id(id))).unwrap_or_default()
    }
}

pub struct Fixture {
    pub cluster: Cluster,
    pub coordinator: Host,
    pub participant: Host,
    /// The meta leader, which keeps running.
    pub meta: Host,
}

impl Fixture {
    pub async fn start(defect: Option<&str>) -> Result<Self> {
        let env = [("BOROUGH_PLACEMENT__SETTLE", "1s")].into_iter().chain(Some("JEPSEN_DEFECT").zip(defect));
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let cluster = Cluster::start(Options { shards: 3, replicas: 1, env, ..Options::default() }).await?;
        let status = cluster.wait_even(&cluster.members(LIMIT).await?, LIMIT).await?;
        let meta = until(LIMIT, "a meta leader", || cluster.meta_leader()).await?;
        let nodes = status.shards.iter().filter_map(|shard| shard.replicas.first().copied());
        let mut hosts: Vec<_> = nodes.zip(ranges(3)).map(|(node, range)| Host { node, range }).collect();
        hosts.sort_by_key(|host| host.node == meta);
        let [coordinator, participant, meta] = hosts.try_into().ok().context("expected three shards")?;
        Ok(Self { cluster, coordinator, participant, meta })
    }

    pub fn node(&mut self, host: Host) -> Result<&mut Node> {
        self.cluster.node_mut(host.node)
    }

    /// Sends `request` and returns whether the coordinator stopped at `point`. If so, nothing will retry the request.
    pub async fn interrupt(&mut self, point: &str, request: Call<'_>) -> Result<bool> {
        let breakpoint = Breakpoint::set(self.node(self.coordinator)?, point)?;
        let work = async {
            let _ = request.send().await;
            // Participants are resolved after the response.
            tokio::time::sleep(Duration::from_secs(if point == "one-resolved" { 30 } else { 0 })).await;
        };
        if !breakpoint.hit_during(work).await {
            return Ok(false);
        }
        self.cluster.router.kill()?;
        self.cluster.router.launch().await?;
        self.wait_serving(self.participant).await?;
        Ok(true)
    }

    /// Kills a node, if it runs, and starts it again.
    pub async fn restart(&mut self, host: Host) -> Result<()> {
        let node = self.node(host)?;
        if node.running() {
            node.kill()?;
        }
        node.launch().await?;
        self.wait_serving(host).await
    }

    async fn wait_serving(&self, host: Host) -> Result<()> {
        let (http, path) = (self.cluster.http(), format!("/v1/users/{}", host.id("absent")));
        until(LIMIT, "a read of an unlocked document", || http.get(&path).expect(404)).await.map(drop)
    }

    /// The number of recoveries with this outcome since each node started.
    async fn recovered(&self, outcome: &str) -> Result<f64> {
        let series = format!("borough_transactions_recovered_total{{outcome=\"{outcome}\"}}");
        let mut total = 0.0;
        for node in &self.cluster.nodes {
            total += node.metric(&series).await?.unwrap_or_default();
        }
        Ok(total)
    }

    pub async fn wait_recovered(&self, outcome: &str) -> Result<()> {
        until(LIMIT, "the recovery metric", || async {
            ensure!(self.recovered(outcome).await? > 0.0, "no transaction was {outcome} by recovery");
            Ok(())
        })
        .await
    }
}
