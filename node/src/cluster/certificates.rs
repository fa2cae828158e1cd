//! The **register**: what a node knows of the certificates of members, admins, backup jobs and CAs. It uses no network.
//!
//! Certificates expire, and a machine that renews them or warns of that does not have the others' files. So every node
//! keeps the newest certificate of each holder, with the times at which it was in use. Nodes merge their registers in
//! any order, and so come to agree.
//!
//! - A certificate enters only from a node's own files or handshakes, or as a renewal of one that is in the register.
//! - A **renewal** is the same key, signed again. Only certificates in the register are renewed, so a removed member or a
//!   revoked key must leave it at once.
//! - A **caller** is an admin or a backup job. Its key is **abandoned** once it has been out of use for too long, and is
//!   then no longer renewed.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use borough_net::tls::{Certificate, Role};
use borough_proto::cluster::token::Digest;
use borough_proto::health::conditions::certificate::{DAY_MS, WARNING_MS};
use borough_proto::health::diagnostics;
use borough_proto::{ClusterMap, NodeId, wire};
use prost::Message as _;
use tokio::time::Instant;

pub(crate) const FILE: &str = "certificates.bin";
/// Keys other than the members' (I8).
const KEYS_MAX: usize = 256;
/// How long after its certificate in use has expired a key is still reported and signed again.
const GRACE_MS: u64 = 30 * DAY_MS;
/// An admin or a backup job that was given less is meant to lose its access.
const LASTING_MS: u64 = 365 * DAY_MS;
/// Clocks that differ by less agree well enough to renew by.
const CLOCK_TOLERANCE_MS: u64 = 3_600_000;
/// How long an expired member's request for a renewal counts.
const ASKING_LASTS: Duration = Duration::from_secs(60);

/// The certificates that may be signed again.
#[derive(Debug)]
pub struct Renewable {
    /// The time that most members' clocks agree on.
    pub now_ms: u64,
    /// Whether a quorum is in touch. Otherwise this node may have missed removals and revocations.
    pub is_current: bool,
    pub certificates: Vec<Certificate>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Holder {
    Member(u64),
    /// An admin, a backup job or a CA.
    Key(Digest),
}

struct Entry {
    certificate: Certificate,
    key: Digest,
    /// Without `der`.
    facts: wire::KnownCertificate,
    /// Each open connection of a caller holds a clone.
    connections: Arc<()>,
}

#[derive(Default)]
pub(crate) struct Register {
    entries: BTreeMap<Holder, Entry>,
    /// When each expired member last asked for its renewal with a clock that agrees with this node's.
    asking: BTreeMap<u64, Instant>,
    /// When another member last answered an exchange.
    pub heard_at: Option<Instant>,
    has_overflowed: bool,
}

/// The roles whose holders fetch their renewals.
pub(crate) fn caller_roles() -> [&'static str; 2] {
    [Role::Admin.name(), Role::Backup.name()]
}

fn caller_role(certificate: &Certificate) -> Option<&'static str> {
    let [only] = certificate.roles()[..] else { return None };
    caller_roles().into_iter().find(|&role| role == only.name())
}

fn start_of_day(time_ms: u64) -> u64 {
    time_ms - time_ms % DAY_MS
}

/// The certificates in the register of the directory at `path`, which it does not lock.
pub fn stored_certificates(path: &Path) -> Vec<Certificate> {
    let known = decode(&std::fs::read(path.join(FILE)).unwrap_or_default());
    known.certificates.iter().filter_map(|known| Certificate::from_der(&known.der)).collect()
}

/// A damaged file counts as empty: the other nodes and the holders fill the register again.
pub(crate) fn decode(bytes: &[u8]) -> wire::KnownCertificates {
    wire::KnownCertificates::decode(bytes).unwrap_or_default()
}

impl Entry {
    fn new(certificate: Certificate, facts: wire::KnownCertificate) -> Self {
        Self { key: certificate.key(), certificate, facts, connections: Arc::default() }
    }

    fn to_wire(&self) -> wire::KnownCertificate {
        wire::KnownCertificate { der: self.certificate.der.to_vec().into(), ..self.facts.clone() }
    }

    fn is_member(&self) -> bool {
        self.facts.node > 0
    }

    fn holder(&self) -> Holder {
        if self.is_member() { Holder::Member(self.facts.node) } else { Holder::Key(self.key) }
    }

    /// A higher version replaces the entry. Within a version, it keeps the later certificate and the uses of both.
    fn merge(&mut self, other: Self) {
        debug_assert!(
            self.holder() == other.holder(),
            "merging {} into {}",
            other.certificate.subject,
            self.certificate.subject
        );
        if other.facts.version != self.facts.version {
            if other.facts.version > self.facts.version {
                *self = other;
            }
            return;
        }
        let rank = |entry: &Self| (entry.certificate.not_after_ms, entry.facts.takes_renewals, entry.key);
        if rank(&other) > rank(self) {
            self.facts.takes_renewals = other.facts.takes_renewals;
            self.certificate = other.certificate;
            self.key = other.key;
        }
        let own = &mut self.facts;
        let other = other.facts;
        own.used_until_ms = own.used_until_ms.max(other.used_until_ms);
        own.kept_ms = own.kept_ms.max(other.kept_ms);
        own.first_used_ms =
            [own.first_used_ms, other.first_used_ms].into_iter().filter(|&ms| ms > 0).min().unwrap_or(0);
        if other.last_used_ms > own.last_used_ms {
            own.last_used_ms = other.last_used_ms;
            own.used_from = other.used_from;
        }
    }

    fn lifetime_ms(&self) -> u64 {
        self.certificate.not_after_ms.saturating_sub(self.certificate.not_before_ms)
    }

    /// Without an agreed time, nothing is too old.
    fn is_live(&self, map: &ClusterMap, agreed_ms: Option<u64>) -> bool {
        if map.security().revoked.iter().any(|revoked| *revoked.key_sha256 == self.key) {
            return false;
        }
        if self.is_member() {
            return map
                .node(NodeId(self.facts.node))
                .is_some_and(|info| info.state() != wire::NodeState::Removed);
        }
        // Its holder may come for a renewal for as long as that is valid.
        agreed_ms.is_none_or(|now_ms| now_ms < self.certificate.not_after_ms || !self.is_abandoned(now_ms))
    }

    /// A renewal that nobody fetches does not delay this, so such a key ends with that renewal.
    fn is_abandoned(&self, now_ms: u64) -> bool {
        let needed_ms = self.facts.used_until_ms.max(self.facts.kept_ms.saturating_add(DAY_MS));
        !self.is_member() && now_ms >= needed_ms.saturating_add(GRACE_MS.min(self.lifetime_ms()))
    }

    fn is_renewable(&self) -> bool {
        let is_meant_to_last = if self.is_member() {
            self.facts.takes_renewals
        } else {
            caller_role(&self.certificate).is_some() && self.lifetime_ms() >= LASTING_MS
        };
        is_meant_to_last && self.certificate.is_from_borough()
    }

    /// When its holder loses access. One that is idle will fetch the newest, but not one that was active without doing so.
    fn expires_ms(&self, now_ms: u64) -> u64 {
        let wire::KnownCertificate { used_until_ms, last_used_ms, .. } = self.facts;
        let is_stuck = last_used_ms.saturating_add(WARNING_MS) > used_until_ms
            && now_ms < used_until_ms.saturating_add(GRACE_MS);
        if used_until_ms > 0 && is_stuck { used_until_ms } else { self.certificate.not_after_ms }
    }

    /// Whether `other` seems to be its holder's next key.
    fn is_replaced_by(&self, other: &Self) -> bool {
        other.certificate.subject == self.certificate.subject
            && other.certificate.not_after_ms > self.certificate.not_after_ms
            && other.facts.first_used_ms > self.facts.last_used_ms
    }
}

impl Register {
    fn add(&mut self, new: Entry) -> Option<&Entry> {
        let holder = new.holder();
        let is_key = |holder: &Holder| matches!(holder, Holder::Key(_));
        if let Some(known) = self.entries.get_mut(&holder) {
            known.merge(new);
        } else if !is_key(&holder) || self.entries.keys().filter(|held| is_key(held)).count() < KEYS_MAX {
            self.entries.insert(holder, new);
        } else if !std::mem::replace(&mut self.has_overflowed, true) {
            tracing::warn!(
                subject = %new.certificate.subject,
                "{KEYS_MAX} keys of admins and backup jobs are in use; further ones are neither renewed nor announced"
            );
        }
        self.entries.get(&holder)
    }

    /// Records what this node uses. After a change, a higher version overrules what the others remember.
    pub(crate) fn note_own(&mut self, node: NodeId, own: &Certificate, takes_renewals: bool) {
        let known = self.entries.get(&Holder::Member(node.get()));
        let is_current = known.is_some_and(|Entry { certificate, facts, .. }| {
            facts.takes_renewals == takes_renewals
                && (certificate.der == own.der || certificate.extends(own) || own.extends(certificate))
        });
        let facts = wire::KnownCertificate {
            node: node.get(),
            version: known.map_or(0, |known| known.facts.version).saturating_add(u64::from(!is_current)),
            takes_renewals,
            used_until_ms: own.not_after_ms,
            ..Default::default()
        };
        self.add(Entry::new(own.clone(), facts));
    }

    /// Records a completed handshake. The certificate counts as in use until the result is dropped.
    pub(crate) fn note_caller(
        &mut self,
        certificate: &Certificate,
        from: IpAddr,
        now_ms: u64,
    ) -> Option<Arc<()>> {
        caller_role(certificate)?;
        let facts = wire::KnownCertificate {
            used_until_ms: certificate.not_after_ms,
            first_used_ms: now_ms,
            last_used_ms: now_ms,
            used_from: from.to_canonical().to_string(),
            ..Default::default()
        };
        self.add(Entry::new(certificate.clone(), facts)).map(|entry| Arc::clone(&entry.connections))
    }

    /// Records a certificate of an admin, a backup job or a CA that this machine has in its files.
    pub(crate) fn note_kept(&mut self, certificate: Certificate, now_ms: u64) {
        let facts = wire::KnownCertificate { kept_ms: start_of_day(now_ms), ..Default::default() };
        self.add(Entry::new(certificate, facts));
    }

    /// Counts open connections as uses.
    pub(crate) fn note_connections(&mut self, now_ms: u64) {
        for entry in self.entries.values_mut().filter(|entry| Arc::strong_count(&entry.connections) > 1) {
            entry.facts.last_used_ms = entry.facts.last_used_ms.max(now_ms);
        }
    }

    /// Records that somebody asks for a renewal of `key`, and that its clock shows `clock_ms` while ours shows `own_ms`.
    pub(crate) fn note_asking(&mut self, key: &Digest, clock_ms: u64, own_ms: u64) {
        for Entry { certificate, facts, .. } in self.entries.values().filter(|entry| entry.key == *key) {
            let has_expired = certificate.not_after_ms < own_ms;
            if facts.node > 0 && has_expired && clock_ms.abs_diff(own_ms) < CLOCK_TOLERANCE_MS {
                self.asking.insert(facts.node, Instant::now());
            }
        }
    }

    /// Takes `renewal` in place of each certificate that it renews.
    pub(crate) fn offer(&mut self, renewal: &Certificate, cas: &[Certificate]) {
        for entry in self.entries.values_mut().filter(|entry| renewal.renews(&entry.certificate, cas)) {
            entry.certificate = renewal.clone();
        }
    }

    /// Takes what another node knows, or what this one has stored.
    pub(crate) fn merge(&mut self, known: wire::KnownCertificates, map: &ClusterMap, agreed_ms: Option<u64>) {
        for mut facts in known.certificates {
            let certificate = Certificate::from_der(&std::mem::take(&mut facts.der));
            let entry = certificate.map(|certificate| Entry::new(certificate, facts));
            if let Some(entry) = entry.filter(|entry| entry.is_live(map, agreed_ms)) {
                self.add(entry);
            }
        }
    }

    /// Forgets removed members, revoked keys, and abandoned keys whose last renewal has expired.
    pub(crate) fn prune(&mut self, map: &ClusterMap, agreed_ms: Option<u64>) {
        self.entries.retain(|_, entry| entry.is_live(map, agreed_ms));
        self.asking.retain(|_, asked_at| asked_at.elapsed() < ASKING_LASTS);
    }

    pub(crate) fn to_wire(&self) -> wire::KnownCertificates {
        wire::KnownCertificates { certificates: self.entries.values().map(Entry::to_wire).collect() }
    }

    /// The content of its file. Mere use changes that only once a day.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut known = self.to_wire();
        for facts in &mut known.certificates {
            facts.last_used_ms = start_of_day(facts.last_used_ms).max(facts.first_used_ms);
        }
        known.encode_to_vec()
    }

    pub(crate) fn member(&self, node: u64) -> Option<wire::KnownCertificate> {
        self.entries.get(&Holder::Member(node)).map(Entry::to_wire)
    }

    pub(crate) fn newest(&self, key: &Digest) -> Option<&Certificate> {
        let with_key = self.entries.values().filter(|entry| entry.key == *key);
        with_key.map(|entry| &entry.certificate).max_by_key(|certificate| certificate.not_after_ms)
    }

    /// What may be signed again by the cluster's agreed time.
    pub(crate) fn renewable(&mut self, map: &ClusterMap, agreed_ms: u64) -> Renewable {
        self.prune(map, Some(agreed_ms));
        let renewable =
            self.entries.values().filter(|entry| entry.is_renewable() && !entry.is_abandoned(agreed_ms));
        Renewable {
            now_ms: agreed_ms,
            is_current: true,
            certificates: renewable.map(|entry| entry.certificate.clone()).collect(),
        }
    }

    /// After all certificates have expired, the members cannot connect to agree on a time. Those that ask for their
    /// renewals may then be renewed by `own_ms`, if their clocks and this node's are a majority.
    pub(crate) fn renewable_after_expiry(&mut self, map: &ClusterMap, own_ms: u64) -> Option<Renewable> {
        self.prune(map, None);
        let members = map.nodes().iter().filter(|info| info.state() != wire::NodeState::Removed).count();
        let asking: Vec<_> =
            self.asking.keys().filter_map(|&node| self.entries.get(&Holder::Member(node))).collect();
        let renewable =
            asking.iter().filter(|entry| entry.is_renewable() && entry.certificate.not_after_ms < own_ms);
        let certificates = renewable.map(|entry| entry.certificate.clone()).collect();
        let is_majority = (asking.len() + 1) * 2 > members;
        is_majority.then_some(Renewable { now_ms: own_ms, is_current: false, certificates })
    }

    /// Of the callers with `role`, the one that loses its access first. Those of a former CA have none to lose.
    pub(crate) fn first_to_expire(
        &self,
        role: &str,
        cas: &[Certificate],
        now_ms: u64,
    ) -> Option<diagnostics::Certificate> {
        let with_role = |entry: &&Entry| !entry.is_member() && caller_role(&entry.certificate) == Some(role);
        // Another issuer may be an intermediate CA, which `cas` lacks.
        let is_trusted = |entry: &&Entry| {
            !entry.certificate.is_from_borough()
                || cas.iter().any(|ca| ca.subject == entry.certificate.issuer)
        };
        let callers: Vec<_> = self
            .entries
            .values()
            .filter(with_role)
            .filter(is_trusted)
            .filter(|entry| !entry.is_abandoned(now_ms))
            .collect();
        let needed = callers.iter().filter(|entry| !callers.iter().any(|other| entry.is_replaced_by(other)));
        let first = needed.min_by_key(|entry| entry.expires_ms(now_ms))?;
        let mut described = first.certificate.describe(role);
        described.expires_ms = first.expires_ms(now_ms);
        described.is_renewed = described.expires_ms < first.certificate.not_after_ms;
        described.used_from.clone_from(&first.facts.used_from);
        Some(described)
    }
}

#[cfg(test)]
mod tests;
