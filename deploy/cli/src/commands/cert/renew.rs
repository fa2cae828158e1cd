//! `borough cert renew`: renews a cluster's certificates from a computer that has the CA's key.
//!
//! A renewal is a certificate for the same key with a later expiry, so no secret travels. The command
//!
//! 1. asks a node for the certificates that may be renewed, and for the time that the cluster agrees on;
//! 2. signs their renewals, and sends them to that node, which passes them on to their holders;
//! 3. waits until the members use them, and reports those that do not.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use borough_launch::shell::quoted;
use borough_launch::{ca, git};
use borough_net::tls::renewal::RENEWAL_MS;
use borough_net::tls::{Certificate, ClusterTls, Role};
use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::certificate::DAY_MS;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire;
use borough_proto::wire::certificates_client::CertificatesClient;
use futures::future::select_ok;
use tokio::time::{Instant, sleep, timeout};

use crate::commands::cluster::{cause, channel};
use crate::exit::{print, warn};
use crate::renewal::Held;
use crate::service::serve::certs::Certs;
use crate::service::serve::owner;

const CALL_MAX: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(500);
/// For a node that has just started to hear from the others.
const AGREEMENT_MAX: Duration = Duration::from_secs(15);
/// A machine finds a new certificate within ten seconds.
const DELIVERY_MAX: Duration = Duration::from_secs(25);
const BY_HAND: &str = "renew each machine with `borough invite HOST --renew --out FILE`";

/// A node's reply, while the cluster agrees on the time.
struct Listing {
    addr: String,
    time_ms: u64,
    renewable: Vec<Certificate>,
}

pub async fn run(nodes: Vec<String>, cert_dir: Option<&Path>) -> Result<()> {
    let dir = cert_dir.context("pass the folder with ca.key with --cert-dir")?;
    let certs = Certs(dir.to_owned());
    ensure!(certs.has_ca_key(), "{} has no ca.key; run this where the CA's key is", dir.display());
    owner::act_as(dir, || {
        git::ignore(dir, &super::KEYS);
        Ok(())
    })?;
    let nodes = if nodes.is_empty() && certs.knows_cluster() { certs.cluster()?.nodes } else { nodes };
    ensure!(!nodes.is_empty(), "pass the gRPC address of a node with --node");
    let admin = usable_admin(dir)?;

    let Listing { addr, time_ms, renewable } = list(&nodes, dir).await?;
    // `borough cert ca --renew` may have renewed the CA.
    let mut reply = deliver(&addr, dir, &sign(dir, &renewable, time_ms), &admin.cas).await?;
    // A member that has taken its renewal has also told the node what else it holds. One that has just started may keep a
    // key that seemed abandoned, and another may only now have found the key that `borough serve --install` gave it.
    let listed = reply.renewable.iter().filter_map(|der| Certificate::from_der(der));
    let is_new = |found: &Certificate| renewable.iter().all(|old| old.key() != found.key());
    let late: Vec<Certificate> = listed.filter(is_new).collect();
    if !late.is_empty() {
        reply = deliver(&addr, dir, &sign(dir, &late, time_ms), &[]).await?;
    }
    report(&reply.members, renewed_until_ms(time_ms))?;
    // Such a reply lists no keys, so it cannot show that none was missed.
    ensure!(
        reply.time_ms.is_some(),
        "{addr} lost its quorum or the agreed time meanwhile, so a certificate may have been missed; run this command \
         again when the cluster has recovered"
    );
    Ok(())
}

/// Sends `renewals` and `cas` to the node, stores those that belong in `dir`, and waits for the members to take theirs.
async fn deliver(
    addr: &str,
    dir: &Path,
    renewals: &[Certificate],
    cas: &[Certificate],
) -> Result<wire::RenewReply> {
    call(addr, dir, &[renewals, cas].concat()).await?;
    for held in [Role::Admin.name(), Role::Backup.name()].into_iter().filter_map(|name| Held::read(dir, name))
    {
        for renewal in renewals {
            held.adopt(renewal);
        }
        owner::act_as(dir, || held.store())?;
    }
    for renewal in renewals.iter().filter(|renewal| !renewal.roles().contains(&Role::Node)) {
        let until = format_time(renewal.not_after_ms);
        print(&format!("renewed the certificate {:?} until {until}\n", renewal.subject))?;
    }
    wait_for_delivery(addr, dir).await
}

/// The admin certificate in `dir`. If it has expired, it is renewed in memory, because the nodes would refuse it.
fn usable_admin(dir: &Path) -> Result<Held> {
    let admin = Held::read(dir, Role::Admin.name()).filter(|_| ClusterTls::role_in(dir) == Role::Admin);
    let admin = admin.with_context(|| {
        format!("{} lacks an admin.crt and admin.key from `borough cert admin`", dir.display())
    })?;
    if admin.has_expired() {
        ensure!(
            admin.is_meant_to_last(),
            "admin.crt has expired, and is not renewed because it was issued for less than a year; replace it with \
             `borough cert admin --force --dir {}`",
            quoted(&dir.to_string_lossy())
        );
        let renewal = ca::renewal::sign(dir, &admin.current(), now_ms(), RENEWAL_MS)
            .context("cannot renew admin.crt")?;
        admin.adopt(&renewal);
    }
    Ok(admin)
}

/// A certificate that lasts until then counts as renewed, so that a second run on the same day signs nothing again.
fn renewed_until_ms(time_ms: u64) -> u64 {
    time_ms + RENEWAL_MS - DAY_MS
}

/// The renewals of those of `renewable` that the CA in `dir` can renew.
fn sign(dir: &Path, renewable: &[Certificate], time_ms: u64) -> Vec<Certificate> {
    let mut renewals = Vec::new();
    for old in renewable {
        if old.not_after_ms >= renewed_until_ms(time_ms) {
            renewals.push(old.clone());
            continue;
        }
        match ca::renewal::sign(dir, old, time_ms, RENEWAL_MS) {
            Ok(renewal) => renewals.push(renewal),
            Err(error) => warn(&format!("cannot renew the certificate {:?}: {error:#}", old.subject)),
        }
    }
    renewals
}

/// Sends `renewals` to a node. Without any, it only asks for the present state.
async fn call(addr: &str, dir: &Path, renewals: &[Certificate]) -> Result<wire::RenewReply> {
    let renewals = renewals.iter().map(|renewal| renewal.der.to_vec().into()).collect();
    let mut client = CertificatesClient::new(channel(addr, Some(dir))?);
    match timeout(CALL_MAX, client.renew(wire::RenewRequest { renewals })).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => bail!("{addr}: {}", cause(&status)),
        Err(_) => bail!("no response from {addr}"),
    }
}

/// Asks all `nodes`, because some may have left the cluster or be cut off.
async fn list(nodes: &[String], dir: &Path) -> Result<Listing> {
    let first = select_ok(nodes.iter().map(|addr| Box::pin(list_at(addr, dir)))).await;
    first.map(|(listing, _)| listing).map_err(|error| {
        anyhow!("{error:#}\nhint: name a node that runs with --node. If the cluster cannot run, {BY_HAND}")
    })
}

async fn list_at(addr: &str, dir: &Path) -> Result<Listing> {
    let deadline = Instant::now() + AGREEMENT_MAX;
    loop {
        let reply = call(addr, dir, &[]).await?;
        if let Some(time_ms) = reply.time_ms {
            let renewable = reply.renewable.iter().filter_map(|der| Certificate::from_der(der)).collect();
            return Ok(Listing { addr: addr.to_owned(), time_ms, renewable });
        }
        ensure!(Instant::now() < deadline, "{addr} has no quorum, or the nodes' clocks do not agree");
        sleep(POLL).await;
    }
}

fn newest_expiry_ms(known: &wire::KnownCertificate) -> u64 {
    Certificate::from_der(&known.der).map_or(0, |newest| newest.not_after_ms)
}

/// The node's reply, once all members use their newest certificates or the time for that is over.
async fn wait_for_delivery(addr: &str, dir: &Path) -> Result<wire::RenewReply> {
    let deadline = Instant::now() + DELIVERY_MAX;
    loop {
        let reply = call(addr, dir, &[]).await?;
        let mut certificates = reply.members.iter().filter_map(|member| member.known.as_ref());
        let is_delivered = certificates.all(|known| known.used_until_ms >= newest_expiry_ms(known));
        // Without an agreed time, the reply lists nothing as renewable.
        if (is_delivered && reply.time_ms.is_some()) || Instant::now() >= deadline {
            return Ok(reply);
        }
        sleep(POLL).await;
    }
}

fn report(members: &[wire::MemberCertificate], renewed_ms: u64) -> Result<()> {
    let mut missed = 0;
    for wire::MemberCertificate { node, addr, known } in members {
        let why = match known {
            Some(known) if newest_expiry_ms(known) >= renewed_ms => {
                let later =
                    if known.used_until_ms < renewed_ms { "; it takes that when it is back" } else { "" };
                print(&format!(
                    "renewed node {node} ({addr}) until {}{later}\n",
                    format_time(newest_expiry_ms(known))
                ))?;
                continue;
            }
            Some(known) if known.takes_renewals => "this CA could not renew its certificate",
            Some(_) => "it does not run `borough serve`, or has renew-certificates = false",
            None => "it has not told of its certificate, so it may be revoked",
        };
        warn(&format!("node {node} ({addr}) was not renewed: {why}"));
        missed += 1;
    }
    ensure!(
        missed == 0,
        "{missed} of {} nodes were not renewed; `borough doctor` says how to renew each in time",
        members.len()
    );
    Ok(())
}
