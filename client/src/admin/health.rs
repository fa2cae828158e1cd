//! What is wrong with the cluster, and what has happened in it.

use std::time::UNIX_EPOCH;

use borough_proto::health::conditions::Condition;
use borough_proto::health::doctor::Report;
use borough_proto::rest::http_api::{ClusterDetails, ClusterEventList};

use super::Admin;
use crate::error::Result;

impl Admin {
    /// [`Self::status`] with the newest backup, a standby's lag and the conditions.
    ///
    /// # Errors
    /// When the request fails or times out, as it does without a meta leader.
    pub async fn describe_cluster(&self) -> Result<ClusterDetails> {
        self.read("get cluster status", "cluster").await
    }

    /// What needs an operator's attention, errors first. If the meta leader does not respond, these are the
    /// conditions that the router sees.
    ///
    /// # Errors
    /// When the request fails or times out, and the router sees no lost quorum.
    pub async fn conditions(&self) -> Result<Vec<Condition>> {
        let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let error = match self.describe_cluster().await {
            Ok(status) => return Ok(status.conditions_at(now_ms)),
            Err(error) => error,
        };
        let view = self.read::<ClusterDetails>("get the router's view", "cluster?source=router").await;
        let seen = view.map(|view| view.conditions_at(now_ms)).unwrap_or_default();
        let explains = |found: &Condition| found.is(borough_proto::health::conditions::Kind::NO_QUORUM);
        if seen.iter().any(explains) { Ok(seen) } else { Err(error) }
    }

    /// The cluster checks of `borough doctor`: the conditions, and clocks, versions, certificates and tokens.
    ///
    /// # Errors
    /// When the request fails or times out.
    pub async fn findings(&self) -> Result<Report> {
        self.read("get findings", "findings").await
    }

    /// The recent events of the cluster, newest first.
    ///
    /// # Errors
    /// As [`Self::findings`].
    pub async fn events(&self) -> Result<ClusterEventList> {
        self.read("list events", "events").await
    }
}
