//! Renews a machine's certificates before they expire. With the CA's key, it also signs those of the whole cluster.
//!
//! A renewal is a certificate for the same key with a later expiry. The nodes pass renewals on to each other, and each
//! machine writes its own to its files. Signing must survive a wrong clock and a lost quorum:
//!
//! - A machine signs its own renewal by its own clock, because it could not reach the others without it. It signs all
//!   others by the time that most members agree on.
//! - Without a quorum, its map may lack a removal or a revocation. It then signs only **provisional** renewals, which
//!   last a week.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result};
use borough_launch::ca;
use borough_net::exchange::channel::ChannelSettings;
use borough_net::metrics::recorder;
use borough_net::tls::renewal::RENEWAL_MS;
use borough_net::tls::{Certificate, ClusterTls, ClusterTlsConfig, Role};
use borough_node::cluster::map;
use borough_node::{Config, InProcess};
use borough_proto::ClusterMap;
use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::certificate::DAY_MS;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::NodeState;
use tokio::time::{Instant, sleep};

use super::directory::Directory;
use super::members::{own_id, peers};
use super::variables;
use crate::renewal::{Held, ask};

const EVERY: Duration = Duration::from_secs(1);
/// After all machines were off, the one with the CA's key must start first.
const START_WAITS_MAX: Duration = Duration::from_secs(15);
/// How long a renewal lasts that is signed without a quorum, and so by a map that may lack a removal or a revocation.
const PROVISIONAL_MS: u64 = 7 * DAY_MS;

/// Renews the machine's certificate before its node starts. If that fails, the start says what is wrong with it.
pub(super) fn at_start(dir: &Directory, node: &Config) {
    recorder::note_takes_renewals();
    let Some(own) = Held::read(&dir.certs().0, Role::Node.name()) else { return };
    let map = map::peek(&dir.node()).unwrap_or_default();
    if is_excluded(dir, &map, &own) {
        return;
    }
    // Its file may have been unwritable when the renewal arrived.
    for stored in borough_node::stored_certificates(&dir.node()) {
        own.adopt(&stored);
    }
    let mut outcomes = vec![sign_own(dir, &own)];
    // A clock that is beyond the CA's life is wrong, or nobody can sign.
    if own.has_expired() && own.cas.iter().any(|ca| ca.check_dates().is_ok()) {
        outcomes.push(block_on(Box::pin(wait_for_renewal(&own, node.channel(), &peers(dir, &map)))));
    }
    outcomes.push(store(dir, &own));
    log_failures(outcomes, &mut BTreeSet::new());
}

async fn wait_for_renewal(own: &Held, channel: ChannelSettings, peers: &[String]) {
    if peers.is_empty() {
        return;
    }
    tracing::warn!("this machine's certificate has expired; asking the other machines for its renewal");
    let deadline = Instant::now() + START_WAITS_MAX;
    loop {
        let replies = own.fetch(channel, peers).await;
        let expired_ms = own.current().not_after_ms;
        let is_revoked = replies.iter().any(|reply| reply.revoked);
        // A peer by whose clock it has not expired will not renew it.
        let is_valid_for_peers =
            !replies.is_empty() && replies.iter().all(|reply| reply.clock_ms < expired_ms);
        if !own.has_expired() || is_revoked || is_valid_for_peers || Instant::now() >= deadline {
            return;
        }
        sleep(EVERY).await;
    }
}

/// Runs beside the node. `channel` has no TLS.
pub(super) async fn run(dir: &Directory, channel: ChannelSettings, local: &'static InProcess) -> Infallible {
    let mut logged = BTreeSet::new();
    // The certificates are reported as soon as the node has a map. After months without a start, `borough cert renew`
    // would otherwise treat their keys as abandoned.
    while local.map().is_none() {
        sleep(EVERY / 50).await;
    }
    report_kept(&other_certificates(dir), local);
    loop {
        sleep(EVERY).await;
        let Some(map) = local.map() else { continue };
        let own_dir = dir.clone();
        let own_map = map.clone();
        let task = tokio::task::spawn_blocking(move || round(&own_dir, &own_map, local));
        let Ok(Round { outcomes, expired }) = task.await else { continue };
        log_failures(outcomes, &mut logged);
        // The other nodes refuse an expired certificate, so they no longer pass its renewal on.
        if let Some(own) = expired {
            own.fetch(channel, &peers(dir, &map)).await;
        }
    }
}

struct Round {
    outcomes: Vec<Result<()>>,
    /// The machine's certificate, if it has expired.
    expired: Option<Held>,
}

/// Tells the cluster that this machine still has these certificates, except those that are not valid yet.
fn report_kept(certificates: &[Held], local: &InProcess) {
    for held in certificates.iter().filter(|held| held.current().not_before_ms <= now_ms()) {
        local.keep_certificate(held.current());
    }
}

/// Signs the renewals that are due, and installs those of this machine's certificates.
fn round(dir: &Directory, map: &ClusterMap, local: &InProcess) -> Round {
    let certs = dir.certs();
    let own = Held::read(&certs.0, Role::Node.name()).filter(|own| !is_excluded(dir, map, own));
    let others = other_certificates(dir);
    report_kept(&others, local);
    let mut outcomes = Vec::new();
    if let Some(own) = &own {
        outcomes.push(sign_own(dir, own));
    }
    if certs.has_ca_key() {
        outcomes.extend(sign_for_cluster(dir, local));
    }
    for held in own.iter().chain(&others) {
        if let Some(newest) = local.newest_certificate(&held.current().key()) {
            held.adopt(&newest);
        }
        outcomes.push(store(dir, held));
    }
    Round { outcomes, expired: own.filter(Held::has_expired) }
}

/// The certificates that the machine holds beside its node's: an admin's, a backup job's and the CAs'.
fn other_certificates(dir: &Directory) -> Vec<Held> {
    let certs = dir.certs();
    // The guide leaves admin.crt behind without its key. That is no reason to keep the key valid.
    let roles = [Role::Admin.name(), Role::Backup.name()].into_iter();
    let usable = roles.filter(|role| certs.file(&format!("{role}.key")).exists());
    usable.chain(["ca"]).flat_map(|name| Held::all(&certs.0, name)).collect()
}

/// Signs every renewal that is due in the cluster, and gives it to the node to pass on.
fn sign_for_cluster(dir: &Directory, local: &InProcess) -> Vec<Result<()>> {
    let Some(renewable) = local.renewable_certificates() else { return Vec::new() };
    let lasts_ms = if renewable.is_current { RENEWAL_MS } else { PROVISIONAL_MS };
    let mut outcomes = Vec::new();
    for old in renewable.certificates.iter().filter(|old| old.is_due(renewable.now_ms)) {
        let signed = sign(dir, old, renewable.now_ms, lasts_ms);
        outcomes.push(signed.map(|renewal| local.offer_renewal(&renewal)));
    }
    outcomes
}

fn sign(dir: &Directory, old: &Certificate, now_ms: u64, lasts_ms: u64) -> Result<Certificate> {
    let renewal = ca::renewal::sign(&dir.certs().0, old, now_ms, lasts_ms)
        .with_context(|| format!("cannot renew the certificate {:?}", old.subject))?;
    let object = old.subject.as_str();
    let until = format_time(renewal.not_after_ms);
    tracing::info!(target: "audit", action = "renew certificate", object, %until, "signed a renewal");
    Ok(renewal)
}

/// Keeps the machine's certificate valid until a quorum renews it.
fn sign_own(dir: &Directory, own: &Held) -> Result<()> {
    let current = own.current();
    let now_ms = now_ms();
    if current.not_after_ms < now_ms + PROVISIONAL_MS / 2 && dir.certs().has_ca_key() {
        let renewal = sign(dir, &current, now_ms, PROVISIONAL_MS)?;
        own.adopt(&renewal);
    }
    Ok(())
}

/// Whether `map` says that this machine was removed or its key revoked. The signer may not know that yet.
fn is_excluded(dir: &Directory, map: &ClusterMap, own: &Held) -> bool {
    let record = own_id(dir).and_then(|id| map.node(id));
    record.is_some_and(|record| record.state() == NodeState::Removed) || is_revoked_in(map, &own.current())
}

fn store(dir: &Directory, held: &Held) -> Result<()> {
    let file = held.path.display();
    if held.store().with_context(|| format!("the renewal of {file} is only in memory"))? {
        let until = format_time(held.current().not_after_ms);
        tracing::info!(target: "audit", %file, %until, "installed a renewal");
        variables::update_backup(dir)?;
    }
    Ok(())
}

/// Logs each failure once for as long as it lasts.
fn log_failures(outcomes: Vec<Result<()>>, logged: &mut BTreeSet<String>) {
    let failures = outcomes.into_iter().filter_map(Result::err);
    let failures: BTreeSet<String> = failures.map(|error| format!("{error:#}")).collect();
    for failure in failures.difference(logged) {
        tracing::error!("{failure}");
    }
    *logged = failures;
}

/// Whether the machine's map or a member says that the key of `certificate` is revoked. A stopped machine's map may be old.
///
/// # Errors
/// When the members cannot even be asked.
pub(super) fn is_revoked(dir: &Directory, certificate: &Certificate) -> Result<bool> {
    let map = map::peek(&dir.node()).unwrap_or_default();
    if is_revoked_in(&map, certificate) {
        return Ok(true);
    }
    let mut channel = ChannelSettings::default();
    // An expired machine asks without TLS.
    let _unusable =
        ClusterTls::enable(&mut channel, &ClusterTlsConfig::in_dir(&dir.certs().0, Role::Node), Role::Node);
    let replies = block_on(Box::pin(ask(channel, &peers(dir, &map), certificate)))?;
    Ok(replies.iter().any(|reply| reply.revoked))
}

fn is_revoked_in(map: &ClusterMap, certificate: &Certificate) -> bool {
    let key = certificate.key();
    map.security().revoked.iter().any(|revoked| *revoked.key_sha256 == key)
}

/// A start is prepared before the process has its runtime, whose threads depend on the settings.
fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.context("cannot start a runtime")?;
    let result = runtime.block_on(work);
    // A name may still be resolving.
    runtime.shutdown_background();
    Ok(result)
}
