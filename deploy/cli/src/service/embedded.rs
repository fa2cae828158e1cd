//! `borough node --router-listen`: a node and a router in one process.
//!
//! With three replicas, a linearizable read takes four messages through an embedded router and six through a
//! separate one. Under a leader lease it takes two at the leader, as does a stale read at any replica.
//!
//! The router has a runtime of its own. Connections, handshakes and bodies then never wait in the queues of Raft's
//! tasks, and the system shares the CPUs between the two as it would between two processes.

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;

use anyhow::{Context as _, anyhow};
use borough_net::exchange::local::LocalNode as _;
use borough_node::{Environment, InProcess, Progress};
use borough_proto::rest::http_api::EmbeddedRouter;
use borough_router::{RunError, SettingsSource};
use tokio::runtime::Runtime;
use tokio::task::JoinError;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::serve::start::Start;
use super::{open_files, systemd, until_stopped};
use crate::exit::{Failure, print};
use crate::settings::Advertise;
use crate::shutdown;

/// Ends the router's threads. Dropping a runtime would wait for them, which is not allowed inside another.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs both until a signal, or until either ends. The router starts first, and drains first.
/// `borough serve` passes its `start`, which runs beside them.
///
/// # Errors
/// Whatever ended the node or the router.
pub(super) async fn run(
    node: borough_node::Config,
    router: borough_router::Config,
    advertise: Advertise,
    source: Option<SettingsSource>,
    start: Option<&Start>,
) -> Result<(), Failure> {
    let shutdown = shutdown::on_signal(&TaskTracker::new())?;
    let threads = runtime(router.threads)?;
    let runtime = threads.handle().clone();
    let _threads = Threads(Some(threads));
    // The router answers a request that panics with 500. Otherwise one such request could end every node.
    borough_node::exit_on_panic(Some(runtime.id()));
    open_files::check_node_limit();
    let progress = Progress::default();
    let local: &'static InProcess = Box::leak(Box::new(InProcess::new(progress.clone())));
    local.share_memory(&node);
    let tls = router.tls.clone();
    let (addr, handle, routing) = {
        let _inside = runtime.enter();
        borough_router::start(router, Some(local), source, shutdown.clone()).map_err(router_failure)?
    };
    let mut routing = runtime.spawn(routing);
    let mut announced = EmbeddedRouter::default();
    announced.listen = addr.to_string();
    announced.url = url(advertise, &tls, addr, &node.own_address());
    tracing::info!(url = announced.url.as_deref(), "the router runs inside the node");
    local.announce(announced);
    if start.is_none() {
        // Whoever started it with nobody at its stdout does not want to know.
        let _unread = print(&format!("listening: {}://{addr}\n", scheme(&tls)));
    }

    let (data_dir, node_stop) = (node.data_dir.clone(), CancellationToken::new());
    let environment = Environment { progress: progress.clone(), ..Environment::default() };
    let running = borough_node::run(node, environment, Some(local), node_stop.clone());
    let mut running = pin!(until_stopped(running, &progress, &node_stop));
    let mut drained = pin!(async {
        if let Some(ended) = shutdown.run_until_cancelled(&mut routing).await {
            return router_ended(ended);
        }
        local.withdraw();
        // Beside a node that is still starting it was never ready, and has no request in flight.
        if local.is_open() { router_ended(routing.await) } else { Ok(()) }
    });
    let renewing = async {
        match start {
            Some(start) => start.renew(local).await,
            None => std::future::pending().await,
        }
    };
    let both = async {
        tokio::select! {
            never = renewing => match never {},
            ended = &mut running => {
                ended?;
                // The node was removed from the cluster. Other nodes answer the requests in flight.
                shutdown.cancel();
                drained.await
            }
            ended = &mut drained => {
                node_stop.cancel();
                running.await.and(ended)
            }
        }
    };
    let starting = async {
        let Some(start) = start else { return Ok(()) };
        let started =
            shutdown.run_until_cancelled(Box::pin(start.run(local, &handle, scheme(&tls), addr))).await;
        if start.stops {
            shutdown.cancel();
            return started.unwrap_or_else(|| Err(anyhow!("interrupted; run the command again").into()));
        }
        started.unwrap_or(Ok(()))?;
        shutdown.run_until_cancelled(Box::pin(start.follow_members(local, &handle))).await;
        Ok(())
    };
    let all = async {
        let mut both = pin!(both);
        tokio::select! {
            biased;
            started = starting => {
                started?;
                both.await
            }
            ended = &mut both => ended,
        }
    };
    let ready = async || {
        let node_ready = systemd::node_ready(&data_dir, &progress).await;
        // Once the node is open, `serve` knows better what it waits for.
        if let Some(start) = start.filter(|_| local.is_open()) {
            start.check_done()?;
        }
        node_ready?;
        handle.ready().map_err(anyhow::Error::msg)
    };
    systemd::notifying(Box::pin(all), ready, &shutdown).await
}

fn runtime(threads: usize) -> anyhow::Result<Runtime> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if threads > 0 {
        builder.worker_threads(threads);
    }
    builder.on_thread_park(borough_node::base::scheduling::follow);
    builder.thread_name("router").enable_all().build().context("cannot start the router's threads")
}

fn router_ended(ended: Result<Result<(), RunError>, JoinError>) -> Result<(), Failure> {
    ended.map_err(|error| anyhow!("the embedded router failed: {error}"))?.map_err(router_failure)
}

fn router_failure(error: RunError) -> Failure {
    match error {
        RunError::Security(reason) => Failure::Security(format!("embedded router: {reason}")),
        error => anyhow::Error::new(error).context("embedded router").into(),
    }
}

fn scheme(tls: &borough_router::TlsConfig) -> &'static str {
    if tls.is_on() { "https" } else { "http" }
}

/// Where clients of other routers can reach the one at `bound`. `node` is the node's own address.
/// A router that listens on every interface takes the host from `node`. The result is `None` if the router is
/// behind a proxy, or if it listens on loopback while its node does not, unless the operator has set a URL.
fn url(
    advertise: Advertise,
    tls: &borough_router::TlsConfig,
    bound: SocketAddr,
    node: &str,
) -> Option<String> {
    match advertise {
        Advertise::Url(url) => return Some(url),
        // Clients would bypass the proxy, and send their tokens in clear text.
        Advertise::Auto if !tls.behind_proxy => {}
        Advertise::Auto | Advertise::Never => return None,
    }
    let (host, _) = node.rsplit_once(':')?;
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    if bound.ip().is_unspecified() {
        let is_named = ip.is_none_or(|ip| !ip.is_unspecified());
        return is_named.then(|| format!("{}://{host}:{}", scheme(tls), bound.port()));
    }
    // On another machine, a loopback address would mean another router.
    let is_one_machine = host == "localhost" || ip.is_some_and(|ip| ip.is_loopback());
    (is_one_machine || !bound.ip().is_loopback()).then(|| format!("{}://{bound}", scheme(tls)))
}

#[cfg(test)]
mod tests {
    use borough_router::TlsConfig;

    use super::*;

    #[test]
    fn the_url_is_one_that_other_machines_can_use() {
        let plain = TlsConfig::default();
        for (bound, node, expected) in [
            ("10.0.0.2:8080", "10.0.1.2:7070", Some("http://10.0.0.2:8080")),
            ("0.0.0.0:8080", "db2.internal:7070", Some("http://db2.internal:8080")),
            ("[::]:8080", "[fd00::2]:7070", Some("http://[fd00::2]:8080")),
            ("127.0.0.1:8080", "127.0.0.1:7070", Some("http://127.0.0.1:8080")),
            ("127.0.0.1:8080", "10.0.0.2:7070", None),
            ("0.0.0.0:8080", "0.0.0.0:7070", None),
        ] {
            let found = url(Advertise::Auto, &plain, bound.parse().unwrap(), node);
            assert_eq!(found.as_deref(), expected, "{bound} beside {node}");
        }
        let with = |advertise, tls: &TlsConfig| url(advertise, tls, ([10, 0, 0, 2], 443).into(), "a:1");
        let secure = TlsConfig { cert: "router.crt".into(), ..TlsConfig::default() };
        assert_eq!(with(Advertise::Auto, &secure).unwrap(), "https://10.0.0.2:443");
        assert_eq!(with(Advertise::Never, &plain), None);
        let proxied = TlsConfig { behind_proxy: true, ..TlsConfig::default() };
        assert_eq!(with(Advertise::Auto, &proxied), None);
        assert_eq!(with(Advertise::Url("https://b".to_owned()), &proxied).unwrap(), "https://b");
    }
}
