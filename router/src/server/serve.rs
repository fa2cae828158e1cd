//! Binds, serves and drains.
//!
//! Heads that pass hyper's bounds never get here: a target longer than 64 KiB, more than 100 fields or some 400 KiB. What it
//! answers to those, and to what is no HTTP, `listener` completes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::local::LocalNode;
use borough_net::exchange::mux::Limits;
use borough_net::exchange::pool::{Caller, PoolSettings};
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_net::listen::Listener;
use borough_net::metrics::recorder;
use borough_proto::NodeId;
use borough_proto::wire::NodeState;
use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use super::connections;
use super::entry::Entry;
use super::reload::{self, SettingsSource};
use crate::app::App;
use crate::app::security::{LoadError, Security};
use crate::config::Config;
use crate::socket::listener::BoundedListener;

/// How often idle clients are forgotten.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);

/// Why a router stopped, or did not start.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error("cannot listen on {addr}")]
    Bind { addr: SocketAddr, source: std::io::Error },
    #[error("shutdown timed out after {after:?} with requests still in flight")]
    DrainTimeout { after: Duration },
    #[error("a background task of the router stopped unexpectedly; see the log for the cause")]
    TaskStopped,
    /// Unusable or insufficient security settings.
    #[error("{0}")]
    Security(String),
    /// A certificate has expired or is not valid yet. At boot the clock may be wrong, so a later start can succeed.
    #[error("{0}")]
    CertificateDates(String),
}

fn unusable(error: LoadError) -> RunError {
    match &error {
        LoadError::Tls(tls) if tls.is_out_of_date() => RunError::CertificateDates(error.to_string()),
        LoadError::Tls(_) | LoadError::Auth(_) => RunError::Security(error.to_string()),
    }
}

/// A running router.
pub struct Handle(Arc<App>);

impl Handle {
    /// What `/readyz` reports.
    ///
    /// # Errors
    /// The reason why the router is not ready.
    pub fn ready(&self) -> Result<(), String> {
        self.0.ready().map_err(|refusal| refusal.into_problem().detail.clone())
    }

    /// The epoch of the router's cluster map.
    pub fn epoch(&self) -> u64 {
        self.0.forwarder.watch().map().epoch()
    }

    /// The URL that the router in another `node` advertises, while that node responds.
    pub fn url_of(&self, node: NodeId) -> Option<String> {
        self.0.forwarder.pool().router_url(node).map(Arc::unwrap_or_clone)
    }
}

/// Serves until the shutdown, then drains: `/readyz` says no, and requests in flight are finished.
pub type Serving = BoxFuture<'static, Result<(), RunError>>;

/// Starts a router in the current runtime, and returns its address, since `listen` may name port 0. In the process of a
/// `node`, `config.cluster_tls` is the node's. Changes of `[auth]`, `[cors]` and `[rate-limit]` are taken from `source`.
///
/// This is neither generic nor `async`, because a release build would then compile the whole router again in the caller's
/// crate.
///
/// # Errors
/// [`RunError`].
pub fn start(
    config: Config,
    node: Option<&'static dyn LocalNode>,
    source: Option<SettingsSource>,
    shutdown: CancellationToken,
) -> Result<(SocketAddr, Handle, Serving), RunError> {
    recorder::install();
    let security = Security::load(&config, node).map_err(unusable)?;
    if let Some(reason) = config.lacks_tls(false) {
        return Err(RunError::Security(reason));
    }
    let addr = config.listen;
    let tcp = Listener::bind(addr).map_err(|source| RunError::Bind { addr, source })?;
    let bound = tcp.local_addr();
    let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
    let forwarder = Forwarder::start(config.nodes.clone(), settings(&config, &security), &tasks, &stop);
    forwarder.prefer_zone(&config.zone);
    let app = Arc::new(App::new(config, forwarder, security));
    tasks.spawn(stop.clone().run_until_cancelled_owned(recorder::upkeep()));
    tasks.spawn(upkeep(Arc::clone(&app), stop.clone()));
    tasks.spawn(sweep_window(Arc::clone(&app), stop.clone()));
    tasks.spawn(stop.clone().run_until_cancelled_owned(check_zone(Arc::clone(&app))));
    tasks.spawn(stop.clone().run_until_cancelled_owned(report_slow_queries(Arc::clone(&app))));
    tasks.spawn(reload::run(Arc::clone(&app), source, stop.clone()));
    info!(%bound, tls = app.config.tls.is_on(), nodes = ?app.config.nodes, "router listening");
    let handle = Handle(Arc::clone(&app));
    let serving = async move {
        // Background tasks cancel `stop` if they die. The accept loop runs in this task, so its panic reaches the caller.
        let served =
            stop.run_until_cancelled(serve(&app, tcp, shutdown)).await.unwrap_or(Err(RunError::TaskStopped));
        app.watches.stop.cancel();
        stop.cancel();
        tasks.close();
        tasks.wait().await;
        info!("router stopped");
        served
    };
    Ok((bound, handle, Box::pin(serving)))
}

fn settings(config: &Config, security: &Security) -> ForwardSettings {
    let mux = Limits {
        in_flight_max: config.limits.calls_per_node_max,
        queued_bytes_max: config.limits.queued_bytes_per_node_max,
        ..Limits::default()
    };
    ForwardSettings {
        pool: PoolSettings { channel: security.channel, mux, caller: Caller::Router },
        attempt: config.attempt_timeout,
    }
}

async fn serve(app: &Arc<App>, tcp: Listener, shutdown: CancellationToken) -> Result<(), RunError> {
    let limits = &app.config.limits;
    let listener =
        BoundedListener::new(tcp, app.capacity, limits.connection_stall_max, app.memory.max().memory);
    let _ = app.free_connections.set(listener.places());
    let accepting = CancellationToken::new();
    let server = connections::serve(listener, Entry::new(app), limits, &accepting);
    let drain = async {
        shutdown.cancelled().await;
        info!(in_flight = app.in_flight(), "shutting down; draining connections");
        app.draining.store(true, Ordering::Relaxed);
        tokio::time::sleep(app.config.effective_drain_delay()).await;
        accepting.cancel();
        app.watches.stop.cancel();
        tokio::time::sleep(app.config.drain_timeout).await;
    };
    tokio::select! {
        () = server => Ok(()),
        reason = app.check_exposure() => Err(RunError::Security(reason)),
        () = drain => {
            let in_flight = app.in_flight();
            if in_flight == 0 {
                // Only idle connections are left.
                return Ok(());
            }
            warn!(in_flight, "drain timed out; exiting with requests in flight");
            Err(RunError::DrainTimeout { after: app.config.drain_timeout })
        }
    }
}

async fn report_slow_queries(app: Arc<App>) {
    loop {
        tokio::time::sleep(crate::logs::slow_queries::REPORT_EVERY).await;
        app.log.slow_queries.report(&app.forwarder).await;
    }
}

/// Warns whenever the cluster turns out to have no node in the router's zone.
async fn check_zone(app: Arc<App>) {
    let (zone, watch) = (&app.config.zone, app.forwarder.watch());
    let (mut epochs, mut was_missing) = (watch.epochs(), false);
    epochs.mark_changed();
    while !zone.is_empty() && epochs.changed().await.is_ok() {
        let map = watch.map();
        let members = map.nodes().iter().filter(|node| node.state() != NodeState::Removed);
        let zones: BTreeSet<&String> = members.map(|node| &node.zone).collect();
        let is_missing = !zones.is_empty() && !zones.contains(zone);
        match (was_missing, is_missing) {
            (false, true) => {
                warn!(zone, ?zones, "no node is in this router's zone; reads go to any replica")
            }
            (true, false) => {
                info!(zone, "a node is in this router's zone now")
            }
            (false, false) | (true, true) => {}
        }
        was_missing = is_missing;
    }
}

async fn sweep_window(app: Arc<App>, stop: CancellationToken) {
    let _stop_on_panic = stop.clone().drop_guard();
    stop.run_until_cancelled(app.window.run()).await;
}

async fn upkeep(app: Arc<App>, stop: CancellationToken) {
    let _stop_on_panic = stop.clone().drop_guard();
    let mut ticks = tokio::time::interval(UPKEEP_EVERY);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        app.security.refused.forget_old();
        if let Some(fresh) = app.limit.load().as_ref().and_then(|limit| limit.forget_idle()) {
            app.limit.store(Some(Arc::new(fresh)));
        }
    }
}
