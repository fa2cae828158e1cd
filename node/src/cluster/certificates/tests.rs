//! Who may be renewed, how registers come to agree, and which callers are announced. Times are days since 1970.

use borough_proto::health::conditions::certificate::CA_NAME;
use rcgen::{CertificateParams, DnType, Issuer, KeyPair, date_time_ymd};

use super::*;

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

fn named(name: &str, hosts: Vec<String>) -> CertificateParams {
    let mut params = CertificateParams::new(hosts).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn new_key() -> KeyPair {
    KeyPair::generate().unwrap()
}

struct Ca {
    issuer: Issuer<'static, KeyPair>,
    own: Vec<Certificate>,
}

impl Ca {
    fn new(name: &str) -> Self {
        let (params, key) = (named(name, Vec::new()), new_key());
        let own = vec![Certificate::parse(params.self_signed(&key).unwrap().der()).unwrap()];
        Self { issuer: Issuer::new(params, key), own }
    }

    fn ours() -> Self {
        Self::new(&format!("{CA_NAME}1"))
    }

    /// Valid from day 0 to day `until`.
    fn issue(&self, role: &str, key: &KeyPair, until: u64) -> Certificate {
        let mut params = named(role, vec![format!("{role}{}", Role::DOMAIN)]);
        params.not_before = date_time_ymd(1970, 1, 1);
        params.not_after = params.not_before + Duration::from_millis(until * DAY_MS);
        Certificate::parse(params.signed_by(key, &self.issuer).unwrap().der()).unwrap()
    }
}

fn map(members: u64, removed: &[u64], revoked: &[&Certificate]) -> ClusterMap {
    let node = |id| {
        let state = if removed.contains(&id) { wire::NodeState::Removed } else { wire::NodeState::Member };
        wire::NodeInfo { id, state: state.into(), ..Default::default() }
    };
    let revoked = revoked.iter().map(|certificate| wire::RevokedCertificate {
        key_sha256: certificate.key().to_vec().into(),
        ..Default::default()
    });
    let security = Some(wire::Security { revoked: revoked.collect(), ..Default::default() });
    let nodes = (1..=members).map(node).collect();
    ClusterMap::try_from(wire::ClusterMap { epoch: 1, nodes, security, ..Default::default() }).unwrap()
}

fn keys(renewable: &Renewable) -> Vec<Digest> {
    renewable.certificates.iter().map(Certificate::key).collect()
}

/// A register with so many members, which all expire on day 365.
fn with_members(ca: &Ca, members: u64) -> (Register, Vec<Certificate>) {
    let mut register = Register::default();
    let certificates: Vec<_> = (0..members).map(|_| ca.issue("node", &new_key(), 365)).collect();
    for (node, certificate) in (1..).zip(&certificates) {
        register.note_own(NodeId(node), certificate, true);
    }
    (register, certificates)
}

#[test]
fn only_members_and_lasting_callers_of_our_own_ca_are_renewed() {
    let ca = Ca::ours();
    let (mut register, members) = with_members(&ca, 5);
    register.note_own(NodeId(4), &members[3], false);
    register.note_own(NodeId(5), &Ca::new("Other CA").issue("node", &new_key(), 365), true);
    let callers = [("backup", 365), ("admin", 365), ("admin", 364), ("client", 365), ("node", 365)];
    let callers = callers.map(|(role, until)| ca.issue(role, &new_key(), until));
    for caller in &callers {
        register.note_caller(caller, HERE, DAY_MS);
    }
    let (stale, map) = (register.to_wire(), map(5, &[2], &[&members[2], &callers[1]]));
    let expected = [members[0].key(), callers[0].key()];
    assert_eq!(keys(&register.renewable(&map, 300 * DAY_MS)), expected);
    register.merge(stale, &map, None);
    assert!(register.newest(&members[1].key()).is_none(), "a node with an old map brought it back");
}

#[test]
fn a_members_new_key_overrules_a_later_renewal_of_its_old_one() {
    let (ca, old_key, map) = (Ca::ours(), new_key(), map(1, &[], &[]));
    let (mut own, mut other) = (Register::default(), Register::default());
    own.note_own(NodeId(1), &ca.issue("node", &old_key, 365), true);
    other.merge(decode(&own.encode()), &map, None);
    other.offer(&ca.issue("node", &old_key, 700), &ca.own);
    // It has lost its file, too.
    let (mut own, new) = (Register::default(), ca.issue("node", &new_key(), 400));
    for _ in 0..2 {
        own.note_own(NodeId(1), &new, true);
        other.merge(own.to_wire(), &map, None);
        own.merge(other.to_wire(), &map, None);
    }
    assert_eq!(own.to_wire(), other.to_wire());
    assert_eq!(keys(&other.renewable(&map, 0)), [new.key()]);
}

#[test]
fn an_offer_counts_only_if_it_renews_a_known_certificate() {
    let (ca, key) = (Ca::ours(), new_key());
    let (mut register, old) = (Register::default(), ca.issue("node", &key, 365));
    register.note_own(NodeId(1), &old, true);
    let before = register.to_wire();
    for wrong in
        [Ca::ours().issue("node", &key, 700), ca.issue("node", &new_key(), 700), ca.issue("admin", &key, 700)]
    {
        register.offer(&wrong, &ca.own);
        assert_eq!(register.to_wire(), before);
    }
    register.offer(&ca.issue("node", &key, 700), &ca.own);
    register.note_own(NodeId(1), &old, true);
    assert_eq!(register.newest(&old.key()).unwrap().not_after_ms, 700 * DAY_MS);
}

#[test]
fn after_expiry_it_takes_the_clocks_of_a_majority() {
    let ((mut register, members), map) = (with_members(&Ca::ours(), 5), map(5, &[], &[]));
    let now_ms = 400 * DAY_MS;
    register.note_asking(&members[1].key(), now_ms, now_ms);
    register.note_asking(&members[2].key(), now_ms + DAY_MS, now_ms);
    register.note_asking(&members[3].key(), 300 * DAY_MS, 300 * DAY_MS);
    assert!(register.renewable_after_expiry(&map, now_ms).is_none());
    register.note_asking(&members[4].key(), now_ms + 1000, now_ms);
    let renewable = register.renewable_after_expiry(&map, now_ms).unwrap();
    assert_eq!(keys(&renewable), [members[1].key(), members[4].key()]);
    assert!(!renewable.is_current && register.renewable(&map, now_ms).is_current);
}

#[test]
fn a_caller_is_announced_while_it_uses_the_old_certificate() {
    let (ca, key, mut register) = (Ca::ours(), new_key(), Register::default());
    let (old, renewal) = (ca.issue("backup", &key, 365), ca.issue("backup", &key, 700));
    let first = |register: &Register| {
        let first = register.first_to_expire("backup", &ca.own, 330 * DAY_MS).unwrap();
        (first.expires_ms / DAY_MS, first.is_renewed)
    };
    let connection = register.note_caller(&old, HERE, DAY_MS);
    assert_eq!(first(&register), (365, false));
    register.offer(&renewal, &ca.own);
    assert_eq!(first(&register), (700, false), "it may only be idle");
    register.note_connections(330 * DAY_MS);
    assert_eq!(first(&register), (365, true));
    register.note_caller(&renewal, HERE, 330 * DAY_MS);
    assert_eq!(first(&register), (700, false));
    drop(connection);
    register.note_caller(&ca.issue("backup", &new_key(), 800), HERE, 331 * DAY_MS);
    assert_eq!(first(&register), (800, false), "it has changed its key");
    let former = Ca::new(&format!("{CA_NAME}0"));
    register.note_caller(&former.issue("backup", &new_key(), 365), HERE, 332 * DAY_MS);
    assert_eq!(first(&register), (800, false), "its CA has been replaced");
}

#[test]
fn a_key_that_nobody_uses_or_keeps_is_not_signed_again_and_ends_with_its_renewal() {
    let (ca, key, map) = (Ca::ours(), new_key(), map(1, &[], &[]));
    let (mut register, kept) = (Register::default(), ca.issue("admin", &new_key(), 365));
    register.note_caller(&ca.issue("admin", &key, 365), HERE, DAY_MS);
    register.offer(&ca.issue("admin", &key, 700), &ca.own);
    register.note_kept(kept.clone(), 390 * DAY_MS);
    assert_eq!(register.renewable(&map, 390 * DAY_MS).certificates.len(), 2);
    assert_eq!(keys(&register.renewable(&map, 400 * DAY_MS)), [kept.key()]);
    let idle = ca.issue("admin", &key, 365).key();
    for (day, is_waiting) in [(699, true), (700, false)] {
        register.prune(&map, Some(day * DAY_MS));
        assert_eq!(register.newest(&idle).is_some(), is_waiting);
    }
}

#[test]
fn callers_are_bounded_and_leave_room_for_members() {
    let (ca, mut register) = (Ca::ours(), Register::default());
    let mut is_noted = || register.note_caller(&ca.issue("admin", &new_key(), 365), HERE, DAY_MS).is_some();
    assert!((0..KEYS_MAX).all(|_| is_noted()) && !is_noted());
    register.note_own(NodeId(1), &ca.issue("node", &new_key(), 365), true);
    assert!(register.member(1).is_some());
}
