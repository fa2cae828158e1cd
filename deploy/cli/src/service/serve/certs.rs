//! The folder `certs`: a machine's certificate and, on the first one, the CA with all that it has issued.
//!
//! Invitations are made from it alone, so it can be moved off the servers.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use borough_launch::ca;
use borough_net::tls::{Certificate, Role, key_digest, parse_pem};
use borough_proto::cluster::token::{Digest, now_ms};
use borough_proto::health::conditions::certificate::DAY_MS;
use borough_proto::rest::http_api::format_time;
use borough_proto::{ClusterMap, wire};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::directory::{Stage, State, create_private, update};
use super::invitation::{Invitation, Kind};
use super::{NODE_PORT, with_port};
use crate::cli::CERTIFICATE_DAYS;
use crate::exit::{Failure, warn};
use crate::renewal::Held;
use crate::text;

const CA_DAYS: u32 = 3650;
const CLUSTER: &str = "cluster.toml";
const INVITED: &str = "invited";
/// The limit of the setting `join`.
const SEEDS_MAX: usize = 64;

/// What invitations need to know of the cluster.
#[derive(Default, Serialize, Deserialize)]
pub struct Cluster {
    /// gRPC addresses. The first is that of the machine which wrote the file.
    pub nodes: Vec<String>,
    /// Of the API.
    pub port: u16,
    /// Hosts that were invited, and have since been removed, moved or revoked.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    gone: BTreeSet<String>,
    /// Digests of this folder's admin and backup keys, if they were revoked. The cluster forgets that in time.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    revoked: BTreeSet<String>,
    /// The API of the machine that wrote the file. It stays after that machine is removed. Release 0.7 recorded none.
    pub(super) url: Option<String>,
    /// The URLs that the members advertise, by gRPC address.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    urls: BTreeMap<String, String>,
}

impl Cluster {
    /// [`Self::url`] and the URLs of all other machines. One that has advertised none is assumed to have the same port.
    pub(super) fn routers(&self) -> Vec<String> {
        let mut all = Vec::from_iter(self.url.clone());
        for node in &self.nodes {
            let host = node.rsplit_once(':').map_or(node.as_str(), |(host, _)| host);
            let url = self.urls.get(node).cloned().unwrap_or_else(|| format!("https://{host}:{}", self.port));
            if !all.contains(&url) {
                all.push(url);
            }
        }
        all
    }

    /// Whether `host` is a member or is gone.
    fn knows(&self, host: &str) -> bool {
        has_host(&self.nodes, host) || self.gone.contains(host)
    }
}

fn has_host(nodes: &[String], host: &str) -> bool {
    nodes.iter().any(|node| is_at(node, host))
}

#[derive(Debug, Clone)]
pub struct Certs(pub PathBuf);

pub(super) fn leaf(pem: &str) -> Result<Certificate> {
    parse_pem(pem.as_bytes()).map_err(|why| anyhow!(why))?.into_iter().next().context("no certificate")
}

/// The names of a machine's certificate besides its `address`, its role and the local ones.
fn further_names(certificate: &Certificate, address: &str) -> Vec<String> {
    let is_usual =
        |name: &str| name == address || name.ends_with(Role::DOMAIN) || ca::LOCAL_NAMES.contains(&name);
    certificate.names.iter().filter(|name| !is_usual(name)).cloned().collect()
}

impl Certs {
    pub fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub fn has_ca_key(&self) -> bool {
        self.file("ca.key").exists()
    }

    /// Whether `borough serve` has made this folder.
    pub fn knows_cluster(&self) -> bool {
        self.file(CLUSTER).exists()
    }

    /// This machine's certificate, if it is for `address`.
    pub(super) fn own(&self, address: &str) -> Option<Certificate> {
        let own = ca::read_certificates(&self.file("node.crt")).ok()?.into_iter().next()?;
        own.names.iter().any(|name| name == address).then(|| borough_net::tls::renewal::newest(own))
    }

    /// The further names in the certificate that this folder has issued last for `address`.
    pub fn names_of(&self, address: &str) -> Vec<String> {
        let files = fs::read_dir(self.file(INVITED).join(address)).into_iter().flatten().flatten();
        let invited = files.filter_map(|file| ca::read_certificates(&file.path()).ok()).flatten();
        // `borough cert node` writes there. Every machine's certificate has the local names.
        let own = self.own(address).filter(|_| !ca::LOCAL_NAMES.contains(&address));
        let last = invited.chain(own).max_by_key(|issued| (issued.not_before_ms, issued.names.len()));
        last.map(|last| further_names(&last, address)).unwrap_or_default()
    }

    /// The further names of this machine, which stay when it gets the new `address`.
    pub(super) fn own_names(&self, address: &str) -> Vec<String> {
        let own = ca::read_certificates(&self.file("node.crt")).unwrap_or_default();
        own.first().map_or_else(|| self.names_of(address), |own| further_names(own, &own.subject))
    }

    /// Whether a CA of this folder has issued `file`. A CA's name is derived from its key.
    pub(super) fn trusts(&self, file: &Invitation) -> Result<bool, Failure> {
        let cas = ca::read_certificates(&self.file("ca.crt"))
            .map_err(|error| Failure::Security(error.to_string()))?;
        let issuer = leaf(&file.node_cert)?.issuer;
        Ok(cas.iter().any(|ca| ca.subject == issuer))
    }

    /// Makes whichever is missing of the CA and the admin and backup certificates. Each is written after its key.
    pub(super) fn found(&self) -> Result<()> {
        create_private(&self.0)?;
        if !self.file("ca.crt").exists() {
            ca::create(&self.0, CA_DAYS, true)?;
        }
        if !self.file("admin.crt").exists() {
            ca::issue(&self.0, Role::Admin, Role::Admin.name(), &[], CERTIFICATE_DAYS, true)?;
        }
        if !self.file("backup.crt").exists() {
            ca::issue(&self.0, Role::Backup, "backup", &[], CERTIFICATE_DAYS, true)?;
        }
        Ok(())
    }

    /// Records the gRPC address `own` for later invitations. Until the machine is a member, the others are its seeds.
    pub(super) fn remember(&self, own: &str, state: &State) -> Result<()> {
        let others = match self.recorded() {
            Ok(old) if state.stage == Stage::Member => old.nodes.into_iter().skip(1).collect(),
            Ok(_) | Err(_) => state.seeds.clone(),
        };
        let nodes = [own.to_owned()].into_iter().chain(others.into_iter().filter(|node| node != own));
        self.record(nodes.collect(), state.port, &[], |_| false)
    }

    /// Adds these gRPC addresses to the recorded members.
    pub(super) fn add_members(&self, added: Vec<String>) -> Result<()> {
        let Cluster { mut nodes, port, .. } = self.recorded()?;
        // A machine and its replacement may have one address.
        for node in added {
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
        self.record(nodes, port, &[], |_| false)
    }

    /// Records the members in `map`, beginning with the one at the gRPC address `first`.
    pub(super) fn remember_members(&self, map: &ClusterMap, first: &str) -> Result<()> {
        let (removed, members): (Vec<&wire::NodeInfo>, Vec<&wire::NodeInfo>) =
            map.nodes().iter().partition(|node| node.state() == wire::NodeState::Removed);
        let mut nodes: Vec<String> = members.iter().map(|node| node.addr.clone()).collect();
        nodes.sort_by_key(|node| (node != first, node.clone()));
        // A machine and its replacement may have one address.
        nodes.dedup();
        self.record(nodes, self.recorded()?.port, &map.security().revoked, |host| {
            removed.iter().any(|node| is_at(&node.addr, host))
                || map.security().revoked.iter().any(|certificate| certificate.subject == host)
        })
    }

    /// Records the URL of this machine's API.
    pub(super) fn remember_own_url(&self, url: &str) -> Result<()> {
        let mut cluster = self.recorded()?;
        cluster.url = Some(url.to_owned());
        cluster.urls.extend(cluster.nodes.first().map(|own| (own.clone(), url.to_owned())));
        self.write(cluster)
    }

    /// Records the URLs of the members at these gRPC addresses. The others keep theirs.
    pub(super) fn remember_urls(&self, urls: BTreeMap<String, String>) -> Result<()> {
        let mut cluster = self.recorded()?;
        // Commands send tokens there, and the files have them as one line with commas.
        let is_usable = |url: &str| {
            url.starts_with("https://") && url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
        };
        cluster.urls.extend(urls.into_iter().filter(|(_, url)| is_usable(url)));
        self.write(cluster)
    }

    fn record(
        &self,
        nodes: Vec<String>,
        port: u16,
        listed: &[wire::RevokedCertificate],
        has_left: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let old = self.recorded().unwrap_or_default();
        let mut gone: BTreeSet<String> = self.invited().into_iter().collect();
        gone.retain(|host| !has_host(&nodes, host) && (old.knows(host) || has_left(host)));
        let revoked = [Role::Admin.name(), Role::Backup.name()]
            .into_iter()
            .flat_map(|role| self.keys_of(role))
            .filter(|key| {
                old.revoked.contains(&HEXLOWER.encode(key))
                    || listed.iter().any(|listed| *listed.key_sha256 == *key)
            })
            .map(|key| HEXLOWER.encode(&key))
            .collect();
        self.write(Cluster { nodes, port, gone, revoked, ..old })
    }

    fn write(&self, mut cluster: Cluster) -> Result<()> {
        cluster.urls.retain(|node, _| cluster.nodes.contains(node));
        update(&self.file(CLUSTER), &toml::to_string(&cluster)?, ca::PUBLIC)
    }

    /// The digests of the key of `role`, from its certificate and from its key file. Either file may be missing.
    fn keys_of(&self, role: &str) -> Vec<Digest> {
        let certified = Held::read(&self.0, role).map(|held| held.current().key());
        certified.into_iter().chain(ca::digest_of_key(&self.0, role).ok()).collect()
    }

    pub(super) fn recorded(&self) -> Result<Cluster> {
        let path = self.file(CLUSTER);
        toml::from_str(&text::read_file(&path)?)
            .map_err(|error| anyhow!("{} is damaged: {}", path.display(), error.message()))
    }

    /// The host of each certificate that was issued here, the newest first.
    fn invited(&self) -> Vec<String> {
        let list = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().flatten();
        let files = list(self.file(INVITED)).flat_map(|machine| list(machine.path()));
        let mut invited: Vec<_> =
            files.filter_map(|file| ca::read_certificates(&file.path()).ok()).flatten().collect();
        invited.sort_by_key(|certificate| (Reverse(certificate.not_before_ms), certificate.subject.clone()));
        invited.into_iter().map(|certificate| certificate.subject).collect()
    }

    /// The members, and the invited machines that may have joined since the members were recorded. Those are assumed to
    /// have the first member's port.
    ///
    /// # Errors
    /// When its file cannot be read.
    pub fn cluster(&self) -> Result<Cluster> {
        let cluster = self.recorded()?;
        let port = cluster.nodes.first().and_then(|node| node.rsplit_once(':')?.1.parse::<u16>().ok());
        Ok(self.with_invited(cluster, port.unwrap_or(NODE_PORT)))
    }

    /// Wherever a member may be: an invited machine may also have kept the default port.
    pub(super) fn candidates(&self) -> Result<BTreeSet<String>> {
        let with_default = self.with_invited(self.recorded()?, NODE_PORT);
        Ok(self.cluster()?.nodes.into_iter().chain(with_default.nodes).collect())
    }

    fn with_invited(&self, mut cluster: Cluster, port: u16) -> Cluster {
        for host in self.invited() {
            if !cluster.knows(&host) {
                cluster.nodes.push(with_port(&host, port));
            }
        }
        cluster.nodes.truncate(SEEDS_MAX);
        cluster
    }

    /// A renewal with a new key for the machine at `address`, and where its certificate is kept for revocation. That
    /// file's name has the time and the `purpose`.
    ///
    /// # Errors
    /// When the CA is unusable, or the folder cannot be written.
    pub fn issue(
        &self,
        address: &str,
        names: &[String],
        days: u32,
        purpose: &str,
    ) -> Result<(Invitation, PathBuf)> {
        let (node_cert, node_key) = ca::node_pair(&self.0, address, names, days)?;
        let id = HEXLOWER.encode(&key_digest(&leaf(&node_cert)?.der));
        create_private(&self.file(INVITED))?;
        let folder = self.file(INVITED).join(address);
        create_private(&folder)?;
        let kept = folder.join(format!("{}-{purpose}-{id:.8}.crt", format_time(now_ms()).replace(':', "")));
        ca::write(&kept, &node_cert, ca::PUBLIC)?;
        // Only certificates are copied, whatever else somebody has put into the file.
        let ca_cert = only_certificates(&text::read_file(&self.file("ca.crt"))?);
        let renewal = Invitation {
            kind: Kind::Renewal,
            id,
            address: address.to_owned(),
            port: 0,
            seeds: Vec::new(),
            ca_cert,
            node_cert,
            node_key,
            admin_cert: None,
            backup_cert: None,
        };
        Ok((renewal, kept))
    }

    /// Renews the admin and backup certificates and adds them to `renewal`. They keep their keys, so no secret travels.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub fn renew_roles(&self, renewal: &mut Invitation, days: u32) -> Result<()> {
        let days = days.max(CERTIFICATE_DAYS);
        renewal.admin_cert = self.renew_role(Role::Admin.name(), days)?;
        renewal.backup_cert = self.renew_role(Role::Backup.name(), days)?;
        Ok(())
    }

    /// The PEM of the certificate of `role`, which then lasts at least `days`. `None` if it must not be renewed.
    fn renew_role(&self, role: &str, days: u32) -> Result<Option<String>> {
        if !self.file(&format!("{role}.key")).exists() {
            return Ok(None);
        }
        let revoked = self.recorded().unwrap_or_default().revoked;
        let is_revoked = self.keys_of(role).iter().any(|key| revoked.contains(&HEXLOWER.encode(key)));
        let is_lost =
            ca::read_certificates(&self.file(&format!("{role}.crt"))).unwrap_or_default().is_empty();
        if is_lost && !is_revoked {
            return ca::extend(&self.0, role, days).map(Some);
        }
        let held = Held::read(&self.0, role).filter(|held| held.is_meant_to_last() && !is_revoked);
        let Some(held) = held else {
            warn(&format!(
                "{role}.crt was not renewed: it is revoked, from another issuer or for less than a year; \
                 `borough cert {role} --force` replaces it"
            ));
            return Ok(None);
        };
        let (old, now_ms, lasts_ms) = (held.current(), now_ms(), u64::from(days) * DAY_MS);
        // A clock that was ahead has issued it, so only an earlier start makes it valid.
        if old.not_before_ms > now_ms {
            return ca::extend(&self.0, role, days).map(Some);
        }
        // A certificate's dates are whole seconds.
        if old.not_after_ms / 1000 >= (now_ms + lasts_ms) / 1000 {
            return Ok(Some(old.pem()));
        }
        match ca::renewal::sign(&self.0, &old, now_ms, lasts_ms) {
            Ok(renewal) => {
                ca::write(&held.path, &renewal.pem(), ca::PUBLIC)?;
                Ok(Some(renewal.pem()))
            }
            // The machine's own renewal is still of use.
            Err(error) => {
                warn(&format!("{role}.crt was not renewed: {error:#}"));
                Ok(None)
            }
        }
    }

    /// Writes the certificates and the key of `file`.
    pub(super) fn take(&self, file: &Invitation) -> Result<()> {
        create_private(&self.0)?;
        // A renewal must not drop a CA that the operator has added on this machine.
        let trusted = ca::read_certificates(&self.file("ca.crt")).unwrap_or_default();
        let offered = parse_pem(file.ca_cert.as_bytes()).map_err(|why| anyhow!(why))?;
        let keeps_all = trusted.iter().all(|old| offered.iter().any(|new| new.subject == old.subject));
        if file.kind == Kind::Invitation || keeps_all {
            update(&self.file("ca.crt"), &file.ca_cert, ca::PUBLIC)?;
        }
        update(&self.file("node.key"), &file.node_key, ca::PRIVATE)?;
        update(&self.file("node.crt"), &file.node_cert, ca::PUBLIC)?;
        for (name, pem) in [("admin.crt", &file.admin_cert), ("backup.crt", &file.backup_cert)] {
            let Some(pem) = pem else { continue };
            let (new, old) = (leaf(pem)?, ca::read_certificates(&self.file(name)).unwrap_or_default());
            let is_renewed = |old: &Certificate| {
                key_digest(&old.der) == key_digest(&new.der) && old.not_after_ms < new.not_after_ms
            };
            if old.first().is_some_and(is_renewed) {
                ca::write(&self.file(name), pem, ca::PUBLIC)?;
            }
        }
        Ok(())
    }
}

/// Whether the gRPC address `node` is on `host`.
pub fn is_at(node: &str, host: &str) -> bool {
    node.rsplit_once(':').is_some_and(|(own, _)| own.trim_matches(['[', ']']) == host)
}

fn only_certificates(pem: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = pem.split_inclusive(END).filter(|block| block.ends_with(END));
    let blocks = blocks.filter_map(|block| block.get(block.rfind("-----BEGIN CERTIFICATE-----")?..));
    blocks.fold(String::new(), |all, block| format!("{all}{}\n", block.replace('\r', "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routers_follow_the_members() {
        let dir = tempfile::tempdir().unwrap();
        let certs = Certs(dir.path().to_owned());
        let routers_of = |nodes: &[&str]| {
            certs.record(nodes.iter().map(ToString::to_string).collect(), 1, &[], |_| false).unwrap();
            certs.recorded().unwrap().routers().join(",")
        };
        routers_of(&["a:7", "b:7"]);
        certs.remember_own_url("https://db1:1").unwrap();
        for url in ["https://db2:2", "http://db2:2", "https://db2\nA=1"] {
            certs.remember_urls(BTreeMap::from([("b:7".to_owned(), url.to_owned())])).unwrap();
        }
        assert_eq!(routers_of(&["a:7", "b:7", "[::2]:7"]), "https://db1:1,https://db2:2,https://[::2]:1");
        // Commands use the list only while it contains `BOROUGH_ROUTER`.
        assert_eq!(routers_of(&["c:7"]), "https://db1:1,https://c:1");
        assert_eq!(routers_of(&["b:7"]), "https://db1:1,https://b:1");
    }

    #[test]
    fn a_role_keeps_its_start_and_is_not_renewed_if_revoked_or_short_lived() {
        let dir = tempfile::tempdir().unwrap();
        let certs = Certs(dir.path().join("certs"));
        certs.found().unwrap();
        let read = || Held::read(&certs.0, Role::Backup.name()).unwrap().current();
        let old = read();
        assert!(certs.renew_role(Role::Backup.name(), 700).unwrap().is_some());
        assert!(read().extends(&old) && read().not_before_ms == old.not_before_ms);

        let revoked =
            wire::RevokedCertificate { key_sha256: old.key().to_vec().into(), ..Default::default() };
        certs.record(Vec::new(), 1, &[revoked], |_| false).unwrap();
        certs.record(Vec::new(), 1, &[], |_| false).unwrap();
        assert_eq!(certs.renew_role(Role::Backup.name(), 800).unwrap(), None);

        for (days, is_renewed) in [(7, false), (365, true)] {
            ca::issue(&certs.0, Role::Backup, "backup", &[], days, true).unwrap();
            assert_eq!(certs.renew_role(Role::Backup.name(), 800).unwrap().is_some(), is_renewed);
        }
    }

    #[test]
    fn a_lost_certificate_is_made_again_from_its_key_unless_that_is_revoked() {
        let dir = tempfile::tempdir().unwrap();
        let certs = Certs(dir.path().join("certs"));
        certs.found().unwrap();
        for role in [Role::Admin.name(), Role::Backup.name()] {
            let path = certs.file(&format!("{role}.crt"));
            let read = || Held::read(&certs.0, role).unwrap().current();
            let key = read().key();
            fs::remove_file(&path).unwrap();
            assert!(certs.renew_role(role, 365).unwrap().is_some());
            fs::write(&path, "damaged").unwrap();
            assert!(certs.renew_role(role, 365).unwrap().is_some());
            assert_eq!(read().key(), key);

            // The revocation is both learned and remembered without the certificate.
            fs::remove_file(&path).unwrap();
            let revoked = wire::RevokedCertificate { key_sha256: key.to_vec().into(), ..Default::default() };
            certs.record(Vec::new(), 1, &[revoked], |_| false).unwrap();
            certs.record(Vec::new(), 1, &[], |_| false).unwrap();
            assert_eq!(certs.renew_role(role, 365).unwrap(), None);
            assert!(!path.exists());
        }
    }
}
