//! `borough cert revoke` and `borough cert revoked`. The list is in the catalog, so it needs no key of the CA.
//!
//! Nodes, routers, direct clients and backup jobs learn of a revocation with the cluster map. A process that
//! has no map yet therefore trusts the first node that it calls, even if that node has a revoked key.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_launch::ca::read_certificates;
use borough_launch::init::INIT_TIMEOUT;
use borough_net::exchange::cause::Cause;
use borough_net::exchange::channel::cluster_client;
use borough_net::tls::{ClusterTlsConfig, Role, key_digest, verify};
use borough_proto::cluster::token::now_ms;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::access_client::AccessClient;
use borough_proto::wire::security_change::Action;
use borough_proto::wire::{self, RevokedCertificate};
use data_encoding::HEXLOWER;
use tokio::time::timeout;

use crate::commands::cluster::{cause, channel};
use crate::exit::{print, say};
use crate::renewal;

const SUBJECT_CHARS_MAX: usize = 64;

/// Why a certificate is left alone. Among several, that is no failure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Spared(String);

pub async fn run(files: &[PathBuf], force: bool, node: &str, cert_dir: Option<&Path>) -> Result<()> {
    let dir = cert_dir.context("pass the directory of the admin certificate with --cert-dir")?;
    renewal::take(cert_dir, &[node.to_owned()]).await;
    if let [file] = files {
        return revoke(file, force, node, dir).await;
    }
    let (mut spared, mut failed) = (0, 0);
    for file in files {
        if let Err(error) = revoke(file, force, node, dir).await {
            let (verb, count) =
                if error.is::<Spared>() { ("kept", &mut spared) } else { ("cannot revoke", &mut failed) };
            *count += 1;
            say(&format!("{verb} {}: {error:#}", file.display()));
        }
    }
    ensure!(failed == 0, "failed to revoke {failed} of {} certificates", files.len());
    ensure!(spared < files.len(), "nothing was revoked");
    Ok(())
}

async fn revoke(file: &Path, force: bool, node: &str, dir: &Path) -> Result<()> {
    let chain = read_certificates(file)?;
    let leaf = chain.first().context("the file has no certificate")?;
    ensure!(
        chain.iter().skip(1).all(|issuer| issuer.roles().is_empty()),
        "{} has more certificates than one and its issuers; revoke one at a time",
        file.display()
    );
    let role = leaf.roles().first().copied().with_context(|| {
        format!("{} has no role, so nodes refuse it already; a CA can only be replaced", file.display())
    })?;
    let key = key_digest(&leaf.der);
    if !force {
        // After `--force` on `borough cert node`, that path holds the replacement rather than the leaked one.
        for current in [Role::Node, Role::Router, Role::Admin] {
            let path = ClusterTlsConfig::in_dir(dir, current).cert;
            let found = read_certificates(&path).unwrap_or_default();
            ensure!(
                found.first().is_none_or(|own| key_digest(&own.der) != key),
                Spared(format!(
                    "{} has this key, so it is probably in use; keep a copy of the leaked certificate, replace it with \
                     `borough cert {} --force`, install the new one, and revoke the copy. Or pass --force",
                    path.display(),
                    current.name()
                ))
            );
        }
        let cas = read_certificates(&dir.join("ca.crt"))?;
        // Renewals may have kept the key of an expired certificate valid.
        if !(leaf.is_from_borough() && cas.iter().any(|ca| leaf.is_signed_by(ca))) {
            verify(&chain, &cas, role).map_err(|why| {
                let why = format!(
                    "this cluster does not accept {}: {why}; --force revokes it anyway",
                    file.display()
                );
                if leaf.not_after_ms < now_ms() { anyhow!(Spared(why)) } else { anyhow!(why) }
            })?;
        }
    }
    let revoked = RevokedCertificate {
        key_sha256: key.to_vec().into(),
        subject: leaf.subject.chars().take(SUBJECT_CHARS_MAX).collect(),
        expires_ms: leaf.not_after_ms,
        revoked_ms: 0,
        spare_nodes: !force && leaf.roles().contains(&Role::Node),
    };
    let change = wire::SecurityChange { action: Some(Action::RevokeCertificate(revoked)) };
    let mut client = AccessClient::new(channel(node, Some(dir))?);
    let reply = timeout(INIT_TIMEOUT, client.change(change)).await;
    let reply = reply.with_context(|| format!("no response from {node}; run the command again"))?;
    reply.map_err(|status| {
        let why = format!("revoke the certificate on {node}: {}", cause(&status));
        if Cause::CertificateInUse.explains(&status) { anyhow!(Spared(why)) } else { anyhow!(why) }
    })?;
    print(&format!("revoked {} with key {}\n", leaf.subject, HEXLOWER.encode(&key)))
}

pub async fn list(node: &str, cert_dir: Option<&Path>) -> Result<()> {
    renewal::take(cert_dir, &[node.to_owned()]).await;
    let mut client = cluster_client(channel(node, cert_dir)?);
    let first = async { client.watch(wire::WatchRequest::whole()).await?.into_inner().message().await };
    let update = timeout(INIT_TIMEOUT, first).await.with_context(|| format!("no response from {node}"))?;
    let update = update.map_err(|status| anyhow!("ask {node}: {}", cause(&status)))?;
    let map = update.and_then(|update| update.full).with_context(|| format!("{node} is in no cluster"))?;
    for revoked in map.security.unwrap_or_default().revoked {
        let line = serde_json::json!({
            "subject": revoked.subject,
            "keySha256": HEXLOWER.encode(&revoked.key_sha256),
            "revoked": format_time(revoked.revoked_ms),
            "expires": format_time(revoked.expires_ms),
        });
        print(&format!("{line}\n"))?;
    }
    Ok(())
}
