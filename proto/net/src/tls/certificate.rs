//! Reads the names and dates of an X.509 certificate (RFC 5280 §4.1). Verification is left to rustls.

use std::net::IpAddr;

use borough_proto::cluster::token::{Digest, now_ms};
use borough_proto::health::diagnostics;
use borough_proto::rest::http_api::format_time;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{ASN1Time, FromDer as _, GeneralName, X509Certificate, X509Name};

use super::Role;

/// A parsed certificate.
#[derive(Debug, Clone)]
pub struct Certificate {
    pub der: CertificateDer<'static>,
    pub subject: String,
    pub issuer: String,
    /// DNS names and IP addresses.
    pub names: Vec<String>,
    /// Milliseconds since the Unix epoch.
    pub not_before_ms: u64,
    pub not_after_ms: u64,
}

/// The certificates of a PEM file: at least one.
///
/// # Errors
/// What is wrong, without quoting the file, which may also hold a key.
pub fn parse_pem(pem: &[u8]) -> Result<Vec<Certificate>, &'static str> {
    let parsed = CertificateDer::pem_slice_iter(pem).map(|der| Certificate::parse(&der.ok()?));
    match parsed.collect::<Option<Vec<_>>>() {
        None => Err("the file has an incomplete or malformed certificate"),
        Some(found) if found.is_empty() => Err("the file has no PEM certificate"),
        Some(found) => Ok(found),
    }
}

/// SHA-256 of a certificate's public key, or zeros if it is malformed. A revocation names this rather than the
/// certificate, because it is the key that leaks, and other tools put one key into several certificates.
pub fn key_digest(der: &CertificateDer<'_>) -> Digest {
    let fields = X509Certificate::from_der(der);
    fields.map(|(_, fields)| Digest::from(Sha256::digest(fields.public_key().raw))).unwrap_or_default()
}

impl Certificate {
    pub fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let (_, fields) = X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty())?;
        let alternative = fields.subject_alternative_name().ok().flatten();
        Some(Self {
            der: der.clone().into_owned(),
            subject: name(fields.subject()),
            issuer: name(fields.issuer()),
            names: alternative.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect(),
            not_before_ms: time_ms(fields.validity().not_before),
            not_after_ms: time_ms(fields.validity().not_after),
        })
    }

    /// The roles that it names exactly. A wildcard names none.
    pub fn roles(&self) -> Vec<Role> {
        Role::ALL.into_iter().filter(|&role| self.has_role(role)).collect()
    }

    /// For [`diagnostics::Exposure`].
    pub fn describe(&self, purpose: &str) -> diagnostics::Certificate {
        diagnostics::Certificate {
            purpose: purpose.to_owned(),
            expires_ms: self.not_after_ms,
            lifetime_ms: Some(self.lifetime_ms()),
            subject: self.subject.clone(),
            issuer: self.issuer.clone(),
            role: self.roles().first().map_or("", |role| role.name()).to_owned(),
            ..Default::default()
        }
    }

    pub(super) fn lifetime_ms(&self) -> u64 {
        self.not_after_ms.saturating_sub(self.not_before_ms)
    }

    pub(super) fn has_role(&self, role: Role) -> bool {
        self.names.iter().any(|name| name.eq_ignore_ascii_case(role.dns_name()))
    }

    /// # Errors
    /// When it has expired or is not valid yet.
    pub fn check_dates(&self) -> Result<(), String> {
        match now_ms() {
            now if now > self.not_after_ms => {
                Err(format!("the certificate expired at {}", format_time(self.not_after_ms)))
            }
            now if now < self.not_before_ms => Err(format!(
                "the certificate is not valid before {}; check the clock",
                format_time(self.not_before_ms)
            )),
            _ => Ok(()),
        }
    }
}

/// A date before 1970 counts as the start of that year.
fn time_ms(time: ASN1Time) -> u64 {
    u64::try_from(time.timestamp()).unwrap_or(0) * 1000
}

/// The values of a distinguished name, separated by commas.
fn name(name: &X509Name<'_>) -> String {
    name.iter_attributes().map(|attribute| text(attribute.as_slice())).collect::<Vec<_>>().join(", ")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace(char::is_control, "?")
}

/// A DNS name or an IP address. Other kinds of names, such as URIs and email addresses, must not grant a role.
fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(dns) => Some(text(dns.as_bytes())),
        GeneralName::IPAddress(ip) => {
            let v4 = <[u8; 4]>::try_from(*ip).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*ip).map(IpAddr::from);
            v4.or(v6).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}
