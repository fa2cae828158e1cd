//! A node under test, optionally behind a proxy.

use std::path::Path;

use borough_launch::local_cluster::{Port, Role, Server};
use borough_launch::proxy::{ANY_PORT, End, Links};

use super::HEAL_LIMIT;
use super::member::Member;
use crate::cluster::process::launch;
use crate::fault::preload::Shim;
use crate::http::Http;
use crate::wait::until;

/// A member whose role is node.
pub type Node = Member;

impl Node {
    /// Starts a node in `dir/NAME` that joins through `join`, and waits until it is listening.
    ///
    /// # Errors
    /// As [`Member::launch`].
    pub async fn start(
        dir: &Path,
        name: &str,
        join: &[String],
        env: &[(String, String)],
    ) -> anyhow::Result<Self> {
        let mut node = Self::prepare(dir, name, join, env, None, None)?;
        node.launch().await?;
        Ok(node)
    }

    /// Waits until `/readyz` succeeds. The cluster's status cannot tell that after a quick restart, because it still
    /// rests on the old process's reports.
    ///
    /// # Errors
    /// The last answer, after [`HEAL_LIMIT`].
    pub async fn wait_ready(&self) -> anyhow::Result<()> {
        let admin = Http::new(&format!("http://{}", self.admin))?;
        Box::pin(until(HEAL_LIMIT, "the node to be ready", || admin.get("/readyz").expect(200)))
            .await
            .map(drop)
    }

    /// The value of a series, such as `name{label="value"}`, if the node exports it.
    ///
    /// # Errors
    /// When the node does not respond.
    pub async fn metric(&self, series: &str) -> anyhow::Result<Option<f64>> {
        let page = crate::http::raw_get(format!("http://{}/metrics", self.admin)).await?.text().await?;
        Ok(page.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok()))
    }

    /// A stopped node with an address. `on` puts it behind a proxy, and `shim` preloads the fault library.
    ///
    /// # Errors
    /// When no port is free or the binary is missing.
    pub fn prepare(
        dir: &Path,
        name: &str,
        join: &[String],
        env: &[(String, String)],
        on: Option<(&Links, End)>,
        shim: Option<Shim>,
    ) -> anyhow::Result<Self> {
        let mut server = Server::new(Role::Node, name, launch(None, true, dir, env)?, Port::pick()?);
        server.seeds = join.to_vec();
        if let Some((links, end)) = on {
            server.addr = links.attach(ANY_PORT, end, &server.addr)?;
        }
        Ok(Self::new(server, on.map(|(_, end)| end), shim))
    }
}
