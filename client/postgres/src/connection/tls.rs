//! libpq's `sslmode`: whether to encrypt, and how much of the server's certificate to check.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_postgres::config::SslMode;
use tokio_postgres_rustls::MakeRustlsConnect;
use x509_parser::certificate::X509Certificate;

use super::{Settings, file};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

impl Mode {
    pub fn of(settings: &Settings) -> Result<Self> {
        // Anybody can get a certificate from a public CA, so only its name proves anything.
        let is_public = settings.get("sslrootcert") == Some("system");
        Ok(match settings.get("sslmode").unwrap_or(if is_public { "verify-full" } else { "prefer" }) {
            "verify-full" => Self::VerifyFull,
            _ if is_public => bail!("sslrootcert=system needs sslmode=verify-full"),
            "verify-ca" => Self::VerifyCa,
            "require" => Self::Require,
            "prefer" => Self::Prefer,
            "allow" => Self::Allow,
            "disable" => Self::Disable,
            _ => bail!("sslmode must be disable, allow, prefer, require, verify-ca or verify-full"),
        })
    }

    /// What to try, in order.
    pub fn attempts(self) -> &'static [SslMode] {
        match self {
            Self::Disable => &[SslMode::Disable],
            Self::Allow => &[SslMode::Disable, SslMode::Prefer],
            Self::Prefer => &[SslMode::Prefer, SslMode::Disable],
            Self::Require | Self::VerifyCa | Self::VerifyFull => &[SslMode::Require],
        }
    }
}

pub fn connector(settings: &Settings, mode: Mode) -> Result<MakeRustlsConnect> {
    let path = |key, default| file(settings, key, default).filter(|_| mode != Mode::Disable);
    let trusted = match path("sslrootcert", ".postgresql/root.crt") {
        Some(path) if path == Path::new("system") => Some(rustls_native_certs::load_native_certs().certs),
        Some(path) => Some(certificates(&path)?),
        None if mode >= Mode::VerifyCa => {
            bail!("set sslrootcert to the file of the server's CA, or to `system`")
        }
        None => None,
    };
    #[allow(deprecated, reason = "the rest of Borough uses ring too")]
    let provider = Arc::new(crypto::ring::default_provider());
    let verifier = Verifier { mode, trusted, algorithms: provider.signature_verification_algorithms };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let Some(certificate) = path("sslcert", ".postgresql/postgresql.crt") else {
        return Ok(MakeRustlsConnect::new(builder.with_no_client_auth()));
    };
    let key = path("sslkey", ".postgresql/postgresql.key").context("sslcert needs sslkey")?;
    let key = PrivateKeyDer::from_pem_file(&key)
        .with_context(|| format!("cannot read an unencrypted key from {}", key.display()))?;
    let config = builder.with_client_auth_cert(certificates(&certificate)?, key);
    Ok(MakeRustlsConnect::new(config.context("cannot use sslcert and sslkey")?))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let all: Vec<_> = CertificateDer::pem_file_iter(path)
        .and_then(Iterator::collect)
        .with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(!all.is_empty(), "{} holds no PEM certificate", path.display());
    Ok(all)
}

#[derive(Debug)]
struct Verifier {
    mode: Mode,
    /// Checked in every mode, if there are any.
    trusted: Option<Vec<CertificateDer<'static>>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(trusted) = &self.trusted else { return Ok(ServerCertVerified::assertion()) };
        let parsed = parse(certificate)?;
        // A self-signed certificate is usually marked as a CA, which rustls refuses from a server.
        if !(trusted.iter().any(|root| root.as_ref() == certificate.as_ref()) && parsed.validity().is_valid())
        {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(trusted.iter().cloned());
            let leaf = certificate.try_into()?;
            verify_server_cert_signed_by_trust_anchor(
                &leaf,
                &roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
        }
        if self.mode == Mode::VerifyFull && !has_only_common_name(&parsed, &name.to_str()) {
            verify_server_name(&certificate.try_into()?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        // With the bare key, `require` also accepts X.509 version 1, which rustls cannot parse.
        let key = parse(certificate)?.tbs_certificate.subject_pki.raw.into();
        crypto::verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, CertificateError> {
    x509_parser::parse_x509_certificate(der)
        .map(|(_, parsed)| parsed)
        .map_err(|_| CertificateError::BadEncoding)
}

/// Unlike rustls, libpq accepts the common name of a certificate without alternative names.
fn has_only_common_name(certificate: &X509Certificate<'_>, host: &str) -> bool {
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    matches!(certificate.subject_alternative_name(), Ok(None))
        && name.is_some_and(|name| name.eq_ignore_ascii_case(host))
}
