//! The conditions of certificates that expire soon, from what one process reports about its TLS.

use super::{Condition, Kind, Severity};
use crate::health::diagnostics::{Certificate, Exposure};

const HOUR_MS: u64 = 3_600_000;
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// How the name of a CA from `borough cert ca` or `borough serve` begins.
pub const CA_NAME: &str = "Borough CA ";
/// How long before its expiry a certificate of such a CA is announced.
pub const WARNING_MS: u64 = 45 * DAY_MS;
/// Other issuers usually renew 30 days ahead, so an earlier warning would be noise.
const OTHER_ISSUER_WARNING_MS: u64 = 30 * DAY_MS;
const URGENT_MS: u64 = 2 * DAY_MS;

pub(crate) const RENEW_ALL: &str = "run `borough cert renew` where the CA's key is";
const OF_OTHER_ISSUER: &str =
    "get a new one from its issuer and install it; it is reloaded without a restart";

/// `name` is the process's, such as `node 3` or `the router`. Every process of a cluster reports the CA and the
/// callers, and gives them the same subjects.
pub fn of_process(name: &str, tls: &Exposure, now_ms: u64) -> Vec<Condition> {
    let ca_expires_ms = tls.related.iter().find(|other| other.purpose == "ca").map(|ca| ca.expires_ms);
    let mut raised = Vec::new();
    for certificate in tls.certificates.iter().chain(&tls.related) {
        let Some(when) = when(certificate, now_ms) else { continue };
        let found = match certificate.purpose.as_str() {
            "ca" => authority(certificate, tls, &when),
            "admin" | "backup" => {
                add_missing(&mut raised, [caller(certificate, tls, &when)]);
                continue;
            }
            // It ends with its CA, so renewing it would not help.
            "cluster" if Some(certificate.expires_ms) == ca_expires_ms => continue,
            _ => own(name, certificate, tls, &when, now_ms),
        };
        let is_urgent =
            certificate.expires_ms.saturating_sub(now_ms) < URGENT_MS.min(warning_ms(certificate) / 3).max(1);
        let severity = if is_urgent { Severity::Error } else { found.severity };
        add_missing(&mut raised, [Condition { severity, ..found }]);
    }
    raised
}

/// Adds those of `more` whose kind and subject `raised` lacks.
pub fn add_missing(raised: &mut Vec<Condition>, more: impl IntoIterator<Item = Condition>) {
    for found in more {
        if !raised.iter().any(|known| known.kind == found.kind && known.subject == found.subject) {
            raised.push(found);
        }
    }
}

fn has_other_issuer(certificate: &Certificate) -> bool {
    !certificate.issuer.is_empty() && !certificate.issuer.starts_with(CA_NAME)
}

/// How long before its expiry a certificate gets a warning. `deploy/monitoring/alerts.yaml` follows it.
pub fn warning_ms(certificate: &Certificate) -> u64 {
    if certificate.issuer.starts_with(CA_NAME) {
        return WARNING_MS;
    }
    // A short-lived certificate is usually renewed with a third of its lifetime left.
    OTHER_ISSUER_WARNING_MS.min(certificate.lifetime_ms.unwrap_or(u64::MAX) / 4)
}

fn when(certificate: &Certificate, now_ms: u64) -> Option<String> {
    Some(match certificate.expires_ms.saturating_sub(now_ms) {
        0 => "has expired".to_owned(),
        left if left > warning_ms(certificate) => return None,
        left if left < URGENT_MS => format!("expires within {} h", left.div_ceil(HOUR_MS)),
        left => format!("expires in {} days", left / DAY_MS),
    })
}

fn own(name: &str, certificate: &Certificate, tls: &Exposure, when: &str, now_ms: u64) -> Condition {
    let purpose = &certificate.purpose;
    // `serve` has one certificate for the node and the router, unless the operator gave the router another.
    let is_twin = |other: &Certificate| other.purpose != "rest" && other.expires_ms == certificate.expires_ms;
    let is_machines = certificate.role == "node" || tls.certificates.iter().any(is_twin);
    let machine = tls.serve_address.as_ref().filter(|_| is_machines);
    let remedy = match (machine, certificate.role.as_str()) {
        _ if has_other_issuer(certificate) => OF_OTHER_ISSUER.to_owned(),
        (Some(address), _) if !tls.takes_renewals => renew_invited(address),
        (Some(address), _) if certificate.expires_ms <= now_ms => {
            format!("{RENEW_ALL}; if that fails, {}", renew_invited(address))
        }
        (Some(_), _) => format!("{RENEW_ALL}; a machine that has the key logs why it did not renew"),
        (None, role @ ("admin" | "backup")) => renew_caller(role, tls),
        (None, "client") => renew("client NAME"),
        (None, "") => renew(if name.starts_with("node") && purpose != "rest" { "node" } else { "router" }),
        (None, role) => renew(role),
    };
    let (subject, what) = match machine {
        Some(address) => (name.to_owned(), format!("the certificate of {name} ({address})")),
        None if purpose == "rest" => (format!("HTTPS of {name}"), format!("the rest certificate of {name}")),
        // Its files and the command that issues it are named after the role.
        None if matches!(certificate.role.as_str(), "admin" | "backup") => {
            (name.to_owned(), format!("the {} certificate of {name}", certificate.role))
        }
        None => (name.to_owned(), format!("the {purpose} certificate of {name}")),
    };
    Kind::CERTIFICATE_EXPIRING.warning(
        subject,
        format!("{what} {when}; connections need a valid one"),
        remedy,
    )
}

fn authority(ca: &Certificate, tls: &Exposure, when: &str) -> Condition {
    let message = format!(
        "the CA's certificate {:?} {when}; HTTPS clients need a valid one to trust the cluster",
        ca.subject
    );
    let renew = "run `borough cert ca --renew` where the CA's key is";
    let remedy = if has_other_issuer(ca) {
        "renew it with the tool that made it, and give the new CA file to all servers, workers and applications"
            .to_owned()
    } else if tls.takes_renewals {
        format!("{renew}, then `borough cert renew`, and give the new ca.crt to workers and applications")
    } else {
        format!("{renew}, and give the new ca.crt to all servers, workers and applications")
    };
    Kind::CERTIFICATE_EXPIRING.warning("CA", message, remedy)
}

/// Never an error, because nobody may need that certificate any more.
fn caller(certificate: &Certificate, tls: &Exposure, when: &str) -> Condition {
    let Certificate { purpose: role, subject, used_from, .. } = certificate;
    let place = if used_from.is_empty() { String::new() } else { format!(", last used from {used_from},") };
    let message = format!("the {role} certificate {subject:?}{place} {when}; its holder needs a valid one");
    let remedy = if has_other_issuer(certificate) {
        OF_OTHER_ISSUER.to_owned()
    } else if certificate.is_renewed {
        "its holder has not fetched the renewal that the cluster has; upgrade Borough there, and run it"
            .to_owned()
    } else {
        renew_caller(role, tls)
    };
    Kind::CERTIFICATE_EXPIRING.warning(format!("{role} certificate"), message, remedy)
}

pub(crate) fn renew(role: &str) -> String {
    format!(
        "issue a new one with `borough cert {role} --force` and install it; it is reloaded without a restart"
    )
}

fn renew_caller(role: &str, tls: &Exposure) -> String {
    if tls.takes_renewals {
        format!("{RENEW_ALL}; if it was issued for less than a year, {}", renew(role))
    } else {
        renew(role)
    }
}

fn renew_invited(address: &str) -> String {
    format!(
        "run `borough invite {address} --renew --out FILE` where the CA's key is, then `borough serve --install FILE` \
         on that machine; it needs no restart"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::conditions::Severity::{Error, Warning};

    fn certificate(purpose: &str, role: &str, days: u64) -> Certificate {
        Certificate {
            purpose: purpose.to_owned(),
            role: role.to_owned(),
            expires_ms: days * DAY_MS,
            issuer: format!("{CA_NAME}1"),
            ..Default::default()
        }
    }

    /// The only condition of a machine of `serve`.
    fn only(certificates: &[Certificate], related: &[Certificate]) -> Option<Condition> {
        let tls = Exposure {
            certificates: certificates.to_vec(),
            related: related.to_vec(),
            serve_address: Some("db1".to_owned()),
            takes_renewals: true,
            ..Default::default()
        };
        let mut raised = of_process("node 1", &tls, 0);
        assert!(raised.len() <= 1, "{raised:?}");
        raised.pop()
    }

    fn check(found: Option<Condition>, subject: &str, severity: Severity, advice: &str) {
        let found = found.unwrap();
        assert_eq!((found.subject.as_str(), found.severity), (subject, severity), "{found:?}");
        assert!(found.remedy.contains(advice), "{found:?}");
    }

    #[test]
    fn a_machine_gets_one_condition_for_both_of_its_ports() {
        let machine = |days| only(&["cluster", "rest"].map(|port| certificate(port, "node", days)), &[]);
        assert_eq!(machine(46), None);
        check(machine(45), "node 1", Warning, "`borough cert renew`");
        check(machine(1), "node 1", Error, "`borough cert renew`");
        check(machine(0), "node 1", Error, "`borough invite db1 --renew");
    }

    #[test]
    fn a_ca_that_ends_first_is_named_instead_of_the_machine() {
        let own = [certificate("cluster", "node", 10), certificate("rest", "node", 300)];
        check(only(&own, &[certificate("ca", "", 10)]), "CA", Warning, "`borough cert ca --renew`");
    }

    #[test]
    fn another_issuer_is_left_its_usual_time_to_renew() {
        let public = |days| Certificate { issuer: "R11".to_owned(), ..certificate("rest", "", days) };
        let with = |days| only(&[certificate("cluster", "node", 300), public(days)], &[]);
        assert_eq!(with(31), None);
        check(with(30), "HTTPS of node 1", Warning, "from its issuer");
    }

    #[test]
    fn the_thresholds_of_another_issuer_follow_the_lifetime() {
        for (lifetime_days, hours_left, expected) in [
            (1, 8, None),
            (1, 6, Some(Warning)),
            (1, 1, Some(Error)),
            (6, 47, None),
            (45, 15 * 24, None),
            (365, 31 * 24, None),
            (365, 48, Some(Warning)),
            (365, 47, Some(Error)),
        ] {
            let public = Certificate {
                issuer: "R11".to_owned(),
                expires_ms: hours_left * HOUR_MS,
                lifetime_ms: Some(lifetime_days * DAY_MS),
                ..certificate("rest", "", 0)
            };
            let severity = only(&[public], &[]).map(|found| found.severity);
            assert_eq!(severity, expected, "{hours_left} h of {lifetime_days} days");
        }
    }

    #[test]
    fn a_job_names_its_certificate_by_its_role() {
        for role in ["admin", "backup"] {
            let certificates = vec![certificate("cluster", role, 10)];
            let tls = Exposure { certificates, takes_renewals: true, ..Default::default() };
            let found = of_process("this process", &tls, 0).pop().unwrap();
            let start = format!("the {role} certificate of this process expires");
            assert!(found.message.starts_with(&start), "{found:?}");
            assert!(found.remedy.contains(&format!("`borough cert {role} --force`")), "{found:?}");
        }
    }

    #[test]
    fn a_caller_is_only_a_warning_and_its_advice_follows_the_renewal() {
        let expired = certificate("backup", "backup", 0);
        let renewed = Certificate { is_renewed: true, ..expired.clone() };
        check(only(&[], &[expired]), "backup certificate", Warning, "`borough cert renew`");
        check(only(&[], &[renewed]), "backup certificate", Warning, "has not fetched");
    }
}
