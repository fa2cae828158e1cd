//! Gets the renewal of a certificate that this process holds: a certificate for the same key with a later expiry.
//!
//! The process may be unable to write its certificate's file, so a renewal takes three separate steps:
//!
//! 1. **Fetch** it from the nodes. That needs no valid certificate, because a renewal is no secret.
//! 2. **Adopt** it: check the CA's signature, and use it for this process's connections from then on.
//! 3. **Store** it in a file, so that the next process starts with it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use borough_launch::ca;
use borough_net::exchange::channel::ChannelSettings;
use borough_net::metrics::recorder;
use borough_net::tls::{Certificate, ClusterTls, renewal};
use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::certificate::DAY_MS;
use borough_proto::wire;
use borough_proto::wire::renewals_client::RenewalsClient;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

const ASK_MAX: Duration = Duration::from_secs(3);
const WORKER_CHECKS_EVERY: Duration = Duration::from_secs(5);

/// A certificate in a file, with the CAs beside it.
pub struct Held {
    pub path: PathBuf,
    stored: Certificate,
    pub cas: Vec<Certificate>,
}

impl Held {
    /// The certificates in `NAME.crt` that could be renewed. Whoever uses the files reports if they are unreadable.
    pub fn all(dir: &Path, name: &str) -> Vec<Self> {
        let path = dir.join(format!("{name}.crt"));
        let cas = ca::read_certificates(&dir.join("ca.crt")).unwrap_or_default();
        let in_file = ca::read_certificates(&path).unwrap_or_default();
        let stored = in_file.into_iter().filter(Certificate::is_from_borough);
        stored.map(|stored| Self { path: path.clone(), stored, cas: cas.clone() }).collect()
    }

    pub fn read(dir: &Path, role: &str) -> Option<Self> {
        Self::all(dir, role).into_iter().next()
    }

    /// What this process uses.
    pub fn current(&self) -> Certificate {
        renewal::newest(self.stored.clone())
    }

    pub fn has_expired(&self) -> bool {
        self.current().not_after_ms < now_ms()
    }

    /// An admin or a backup job that was given less than a year is meant to lose its access.
    pub fn is_meant_to_last(&self) -> bool {
        self.stored.not_after_ms.saturating_sub(self.stored.not_before_ms) >= 365 * DAY_MS
    }

    /// Makes this process use `offered`, if that renews the current one. Returns whether it does.
    pub fn adopt(&self, offered: &Certificate) -> bool {
        renewal::adopt(offered, &self.stored, &self.cas)
    }

    /// Asks `nodes` for a renewal, and adopts it. Returns their replies.
    pub async fn fetch(&self, channel: ChannelSettings, nodes: &[String]) -> Vec<wire::RenewalReply> {
        let replies = ask(channel, nodes, &self.stored).await;
        for reply in &replies {
            if let Some(offered) = Certificate::from_der(&reply.der) {
                self.adopt(&offered);
            }
        }
        replies
    }

    /// Writes an adopted renewal to the file. Returns whether that has changed.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn store(&self) -> Result<bool> {
        let current = self.current();
        if current.der == self.stored.der {
            return Ok(false);
        }
        ca::renewal::install(&self.path, &self.stored, &current)
    }
}

/// What those of `nodes` that respond know of the key of `certificate`.
pub async fn ask(
    channel: ChannelSettings,
    nodes: &[String],
    certificate: &Certificate,
) -> Vec<wire::RenewalReply> {
    let request = wire::RenewalRequest { key_sha256: certificate.key().to_vec().into(), clock_ms: now_ms() };
    let mut calls = Vec::new();
    for addr in nodes {
        calls.push(Box::pin(ask_one(channel, addr, request.clone())));
    }
    let replies = join_all(calls).await;
    replies.into_iter().flatten().collect()
}

async fn ask_one(
    channel: ChannelSettings,
    addr: &str,
    request: wire::RenewalRequest,
) -> Option<wire::RenewalReply> {
    let mut client = RenewalsClient::new(channel.lazy(addr).ok()?);
    let reply = timeout(ASK_MAX, client.fetch(request)).await;
    Some(reply.ok()?.ok()?.into_inner())
}

/// Before a command connects to `nodes` with the certificate in `dir`: takes its renewal, if one is due.
pub async fn take(dir: Option<&Path>, nodes: &[String]) {
    let Some(dir) = dir else { return };
    let role = ClusterTls::role_in(dir).name();
    let Some(held) = Held::read(dir, role) else { return };
    recorder::note_takes_renewals();
    let copy = path_of_copy(role);
    let copied = copy.as_deref().and_then(|path| ca::read_certificates(path).ok());
    for stored in copied.unwrap_or_default() {
        held.adopt(&stored);
    }
    let before = held.current();
    if !before.is_due(now_ms()) {
        return;
    }
    held.fetch(channel(dir), nodes).await;
    let renewed = held.current();
    if renewed.der == before.der {
        return;
    }
    let stored = match &copy {
        Some(path) => ca::write(path, &renewed.pem(), ca::PUBLIC),
        None if is_own(&held.path) => held.store().map(drop),
        // Its owner might be unable to read a file of ours.
        None => Ok(()),
    };
    if let Err(error) = stored {
        tracing::warn!("cannot keep the renewed certificate, so the next run fetches it again: {error:#}");
    }
    // This handshake tells the cluster that the renewal is in use.
    ask(channel(dir), nodes, &renewed).await;
}

/// [`take`], for as long as a worker runs.
pub async fn keep_taking(dir: PathBuf, nodes: Vec<String>) {
    loop {
        sleep(WORKER_CHECKS_EVERY).await;
        Box::pin(take(Some(&dir), &nodes)).await;
    }
}

/// Where a worker stores its renewal. systemd names that directory for the workers' units, which cannot write to their
/// certificates' directory.
fn path_of_copy(role: &str) -> Option<PathBuf> {
    let dirs = std::env::var_os("STATE_DIRECTORY").filter(|dirs| !dirs.is_empty())?;
    let first = std::env::split_paths(&dirs).next()?;
    Some(first.join(format!("{role}.crt")))
}

fn is_own(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.uid() == nix::unistd::geteuid().as_raw())
}

/// With the newest certificate of `dir`, or without TLS if that has expired.
fn channel(dir: &Path) -> ChannelSettings {
    let mut channel = ChannelSettings::default();
    let _unusable = ClusterTls::enable_from_dir(&mut channel, dir);
    channel
}
