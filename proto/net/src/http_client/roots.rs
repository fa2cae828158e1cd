//! TLS settings for connections to servers outside the cluster, and to routers.
//!
//! The crypto provider is always explicit, so that no process-wide default is needed or installed.

use std::path::Path;
use std::sync::Arc;

use borough_proto::text::encoding::without_mark;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};

use super::Cause;

/// Settings that trust the certificates in the PEM file `ca`, or the system's roots if there is none.
///
/// # Errors
/// When `ca` cannot be read or holds no usable certificate.
pub fn tls_config(ca: Option<&Path>) -> Result<ClientConfig, Cause> {
    Ok(trusting(match ca {
        Some(path) => file_roots(path).map_err(|error| format!("CA file {}: {error}", path.display()))?,
        None => system_roots(),
    }))
}

/// Settings that trust nobody, for clients of `http://` URLs. Loading the system's roots is slow.
pub fn no_tls() -> ClientConfig {
    trusting(RootCertStore::empty())
}

#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
#[expect(clippy::expect_used, reason = "depends on no input")]
fn trusting(roots: RootCertStore) -> ClientConfig {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("ring supports TLS 1.2 and 1.3");
    builder.with_root_certificates(roots).with_no_client_auth()
}

fn file_roots(path: &Path) -> Result<RootCertStore, Cause> {
    let pem = std::fs::read(path)?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(without_mark(&pem)) {
        roots.add(certificate?)?;
    }
    if roots.is_empty() {
        return Err("no PEM certificate found (expected -----BEGIN CERTIFICATE-----)".into());
    }
    Ok(roots)
}

fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    if roots.is_empty() {
        tracing::warn!(errors = ?found.errors, "no system root certificates found");
    }
    roots
}
