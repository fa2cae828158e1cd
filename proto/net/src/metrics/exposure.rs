//! The process's TLS state: as gauges, in the log, and for `borough doctor` and the health conditions.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::cluster::token::now_ms;
use borough_proto::health::conditions::certificate::{of_process, warning_ms};
use borough_proto::health::diagnostics::{Certificate, Exposure};
use borough_proto::rest::http_api::format_time;
use metrics::gauge;
use parking_lot::Mutex;

use crate::tls::Loaded;

const EXPIRY: &str = "borough_tls_certificate_expiry_timestamp_seconds";
const WARNING: &str = "borough_tls_certificate_warning_seconds";
const CALLER_EXPIRY: &str = "borough_tls_caller_certificate_expiry_timestamp_seconds";

/// Reading this back from the gauges would render all metrics, which takes milliseconds of the threads that run Raft.
static EXPOSURE: Mutex<Exposure> = Mutex::new(Exposure {
    exposed: false,
    certificates: Vec::new(),
    serve_address: None,
    takes_renewals: false,
    related: Vec::new(),
});
/// By purpose, when the process's own certificate expires. Unlike [`Certificate::expires_ms`] it ignores the CA, whose
/// dates the nodes do not check.
static OWN_EXPIRIES: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());
/// The warnings that were logged. They count the days, so each is logged again daily.
static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records whether other machines can reach a port without TLS. One such port exposes the process.
pub fn note_exposure(exposed: bool) {
    let mut exposure = EXPOSURE.lock();
    exposure.exposed |= exposed;
    gauge!("borough_exposed").set(u8::from(exposure.exposed));
}

/// Sets [`Exposure::serve_address`].
pub fn note_serve_address(address: &str) {
    EXPOSURE.lock().serve_address.get_or_insert_with(|| address.to_owned());
}

/// Sets [`Exposure::takes_renewals`].
pub fn note_takes_renewals() {
    EXPOSURE.lock().takes_renewals = true;
}

/// Records the certificate that is now used for `purpose`, and its CA.
pub(crate) fn note_certificate(purpose: &'static str, loaded: &Loaded) {
    let Some(own) = loaded.certificate() else { return };
    OWN_EXPIRIES.lock().insert(purpose, own.not_after_ms);
    gauge!(EXPIRY, "use" => purpose).set(Duration::from_millis(loaded.expires_ms));
    let mut exposure = EXPOSURE.lock();
    let described = Certificate {
        expires_ms: loaded.expires_ms,
        lifetime_ms: loaded.lifetime_ms,
        ..own.describe(purpose)
    };
    gauge!(WARNING, "use" => purpose).set(Duration::from_millis(warning_ms(&described)));
    replace(&mut exposure.certificates, purpose, Some(described));
    if let Some(ca) = loaded.issuer() {
        gauge!(EXPIRY, "use" => "ca").set(Duration::from_millis(ca.not_after_ms));
        let described = ca.describe("ca");
        gauge!(WARNING, "use" => "ca").set(Duration::from_millis(warning_ms(&described)));
        replace(&mut exposure.related, "ca", Some(described));
    }
    drop(exposure);
    log_warnings();
}

/// Records which certificate of the cluster's callers with `role` expires first.
pub fn note_caller_certificate(role: &'static str, first: Option<Certificate>) {
    let expires = Duration::from_millis(first.as_ref().map_or(0, |first| first.expires_ms));
    gauge!(CALLER_EXPIRY, "role" => role).set(expires);
    replace(&mut EXPOSURE.lock().related, role, first);
    log_warnings();
}

fn replace(certificates: &mut Vec<Certificate>, purpose: &str, new: Option<Certificate>) {
    certificates.retain(|certificate| certificate.purpose != purpose);
    certificates.extend(new);
    certificates.sort_by(|a, b| a.purpose.cmp(&b.purpose));
}

fn log_warnings() {
    let mut logged = LOGGED.lock();
    let raised = of_process("this process", &exposure(), now_ms());
    for found in raised.iter().filter(|found| !logged.contains(&found.message)) {
        tracing::warn!(fix = %found.remedy, "{}", found.message);
    }
    *logged = raised.into_iter().map(|found| found.message).collect();
}

/// Why the process is not ready, if a certificate of its own has expired: new connections then fail.
pub fn expired_certificate() -> Option<String> {
    let (expiries, now_ms) = (OWN_EXPIRIES.lock(), now_ms());
    let (purpose, &expired_ms) = expiries.iter().find(|&(_, &expires_ms)| expires_ms < now_ms)?;
    Some(format!("the {purpose} certificate expired at {}", format_time(expired_ms)))
}

/// The process's TLS state. It is recorded together with its gauges, so that `borough doctor` and the alerts agree.
pub fn exposure() -> Exposure {
    EXPOSURE.lock().clone()
}
