//! The process's TLS state, as gauges and for `borough doctor`.

use std::time::Duration;

use metrics::gauge;
use parking_lot::Mutex;

use crate::diagnostics::{Certificate, Exposure};

/// Reading this back from the gauges would render all metrics, which takes milliseconds of the threads that run Raft.
static EXPOSURE: Mutex<Exposure> =
    Mutex::new(Exposure { exposed: false, certificates: Vec::new(), serve_address: None });

/// Records whether other machines can reach a port without TLS. One such port exposes the process.
#[doc(hidden)]
pub fn note_exposure(exposed: bool) {
    let mut exposure = EXPOSURE.lock();
    exposure.exposed |= exposed;
    gauge!("borough_exposed").set(u8::from(exposure.exposed));
}

/// Sets [`Exposure::serve_address`].
#[doc(hidden)]
pub fn note_serve_address(address: &str) {
    EXPOSURE.lock().serve_address.get_or_insert_with(|| address.to_owned());
}

/// Records when the certificate that is now used for `purpose` expires.
pub(crate) fn note_certificate(purpose: &'static str, expires_ms: u64) {
    gauge!("borough_tls_certificate_expiry_timestamp_seconds", "use" => purpose)
        .set(Duration::from_millis(expires_ms));
    let certificates = &mut EXPOSURE.lock().certificates;
    certificates.retain(|certificate| certificate.purpose != purpose);
    certificates.push(Certificate { purpose: purpose.to_owned(), expires_ms });
    certificates.sort_by(|a, b| a.purpose.cmp(&b.purpose));
}

/// The process's TLS state. It is recorded together with its gauges, so that `borough doctor` and the alerts agree.
pub fn exposure() -> Exposure {
    EXPOSURE.lock().clone()
}
