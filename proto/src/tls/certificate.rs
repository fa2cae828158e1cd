//! Reads the names and dates of an X.509 certificate (RFC 5280 §4.1). Verification is left to rustls.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use yasna::{Tag, parse_der};

use super::Role;
use crate::http_api::format_time;
use crate::token::now_ms;

const SUBJECT_ALT_NAME: &[u64] = &[2, 5, 29, 17];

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

impl Certificate {
    pub fn parse(der: &CertificateDer<'_>) -> Option<Self> {
        let mut fields = sequence(sequence(der)?.first()?)?;
        // The optional version has the context tag 0.
        fields.retain(|field| field.first() != Some(&0xa0));
        let [_serial, _algorithm, issuer, validity, subject, _key, optional @ ..] = fields.as_slice() else {
            return None;
        };
        let validity = sequence(validity)?;
        Some(Self {
            der: der.clone().into_owned(),
            subject: name(subject)?,
            issuer: name(issuer)?,
            names: optional.last().and_then(|extensions| alternative_names(extensions)).unwrap_or_default(),
            not_before_ms: time_ms(validity.first()?)?,
            not_after_ms: time_ms(validity.last()?)?,
        })
    }

    /// The roles that it names exactly. A wildcard names none.
    pub fn roles(&self) -> Vec<Role> {
        let named = |role: &Role| self.names.iter().any(|name| name.eq_ignore_ascii_case(role.dns_name()));
        Role::ALL.into_iter().filter(named).collect()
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

fn sequence(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    parse_der(der, |reader| reader.collect_sequence_of(|item| item.read_der())).ok()
}

/// The tag and content of one value.
fn content(der: &[u8]) -> Option<(Tag, Vec<u8>)> {
    parse_der(der, |reader| reader.read_tagged_der()).ok().map(|value| (value.tag(), value.value().to_vec()))
}

fn time_ms(der: &[u8]) -> Option<u64> {
    let short = parse_der(der, |reader| reader.read_utctime()).map(|time| *time.datetime());
    let time = short
        .or_else(|_| parse_der(der, |reader| reader.read_generalized_time()).map(|time| *time.datetime()));
    Some(u64::try_from(time.ok()?.unix_timestamp()).unwrap_or(0) * 1000)
}

/// The values of a distinguished name, separated by commas.
fn name(der: &[u8]) -> Option<String> {
    let mut values = Vec::new();
    for set in sequence(der)? {
        for pair in yasna::parse_ber(&set, |reader| reader.collect_set_of(|item| item.read_der())).ok()? {
            values.push(text(&content(sequence(&pair)?.last()?)?.1));
        }
    }
    Some(values.join(", "))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).replace(char::is_control, "?")
}

fn alternative_names(extensions: &[u8]) -> Option<Vec<String>> {
    let extension = sequence(&content(extensions)?.1)?.iter().find_map(|extension| {
        let mut parts = sequence(extension)?;
        let id = parse_der(parts.first()?, |reader| reader.read_oid()).ok()?;
        parts.pop().filter(|_| id.components() == SUBJECT_ALT_NAME)
    })?;
    let names = sequence(&content(&extension)?.1)?.into_iter().filter_map(|name| match content(&name)? {
        (tag, dns) if tag == Tag::context(2) => Some(text(&dns)),
        (tag, ip) if tag == Tag::context(7) => {
            let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
            v4.or_else(|ip| <[u8; 16]>::try_from(ip).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    });
    Some(names.collect())
}
