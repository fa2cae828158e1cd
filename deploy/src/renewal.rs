//! The holder's side of a renewal: asks the nodes for one, checks it, and keeps it.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use borough_launch::ca;
use borough_proto::conditions::certificate::DAY_MS;
use borough_proto::exchange::channel::ChannelSettings;
use borough_proto::metrics::recorder;
use borough_proto::tls::{Certificate, ClusterTls, renewal};
use borough_proto::token::now_ms;
use borough_proto::wire::{self, renewals_client::RenewalsClient};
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
        let (path, read) = (dir.join(format!("{name}.crt")), ca::read_certificates);
        let cas = read(&dir.join("ca.crt")).unwrap_or_default();
        let stored = read(&path).unwrap_or_default().into_iter().filter(Certificate::is_from_borough);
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
        Ok(current.der != self.stored.der && ca::renewal::install(&self.path, &self.stored, &current)?)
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
    let role = ClusterTls::role_in(dir);
    let Some(held) = Held::read(dir, role) else { return };
    recorder::note_takes_renewals();
    // systemd sets it for the workers' units, which cannot write to their certificates' directory.
    let state_dir = std::env::var_os("STATE_DIRECTORY").filter(|dirs| !dirs.is_empty());
    let kept =
        state_dir.and_then(|dirs| Some(std::env::split_paths(&dirs).next()?.join(format!("{role}.crt"))));
    for stored in kept.as_deref().and_then(|path| ca::read_certificates(path).ok()).unwrap_or_default() {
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
    let stored = match &kept {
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

fn is_own(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.uid() == nix::unistd::geteuid().as_raw())
}

/// With the newest certificate of `dir`, or without TLS if that has expired.
fn channel(dir: &Path) -> ChannelSettings {
    let mut channel = ChannelSettings::default();
    let _unusable = ClusterTls::enable_from_dir(&mut channel, dir);
    channel
}
