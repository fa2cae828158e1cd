//! A router under test, with an HTTP client for it.

use std::path::Path;

use borough_launch::local_cluster::{Port, Role, Server};
use borough_launch::proxy::End;

use super::member::Member;
use super::{Options, Timing, strings};
use crate::cluster::process::launch;
use crate::fault::preload::Shim;
use crate::http::Http;

/// A router, running or not.
#[derive(Debug)]
pub struct Router {
    member: Member,
    pub http: Http,
}

deref!(Router, member: Member);

impl Router {
    /// Starts a router that finds the cluster through `seeds`, and waits until it is listening.
    ///
    /// # Errors
    /// As [`Member::launch`].
    pub async fn start(dir: &Path, name: &str, seeds: &[String]) -> anyhow::Result<Self> {
        Self::start_with(dir, name, seeds, &[]).await
    }

    /// [`Router::start`] with extra arguments, such as `--config FILE`.
    ///
    /// # Errors
    /// As [`Member::launch`].
    pub async fn start_with(dir: &Path, name: &str, seeds: &[String], args: &[&str]) -> anyhow::Result<Self> {
        let mut router = Self::prepare(dir, name, seeds, None, None)?;
        router.args = strings(args);
        router.launch().await?;
        Ok(router)
    }

    pub(super) fn prepare(
        dir: &Path,
        name: &str,
        seeds: &[String],
        end: Option<End>,
        shim: Option<Shim>,
    ) -> anyhow::Result<Self> {
        let mut server = Server::new(Role::Router, name, launch(None, false, dir, &[])?, Port::pick()?);
        server.seeds = seeds.to_vec();
        let http = Http::new(&format!("http://{}", server.addr))?;
        Ok(Self { member: Member::new(server, end, shim), http })
    }

    pub(super) fn use_timing(&mut self, options: &Options) {
        self.launch.env.extend(options.timing.router_env());
        // A single node keeps its leadership, so its `unavailable` is never the machine's fault.
        self.http.retries = options.timing != Timing::Production && options.nodes > 1;
    }

    /// Sets the node addresses for its next start.
    pub fn reseed(&mut self, seeds: &[String]) {
        self.seeds = seeds.to_vec();
    }
}
