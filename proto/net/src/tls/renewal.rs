//! Renewals: certificates that differ from an earlier one only in their dates.
//!
//! A renewal is no secret, and whoever receives one can check it, so it may travel by any way. A process that has
//! [adopted](adopt) one uses it in place of the one in its files, even if those cannot be written.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_proto::cluster::token::{Digest, now_ms};
use borough_proto::health::conditions::certificate::{CA_NAME, DAY_MS, WARNING_MS};
use parking_lot::Mutex;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::{Certificate, key_digest, provider};

/// How long before its expiry a certificate is renewed. That is well before the warning.
pub const DUE_MS: u64 = 90 * DAY_MS;
/// How long a renewal lasts. An operator who renews at each warning does so once a year.
pub const RENEWAL_MS: u64 = 365 * DAY_MS + WARNING_MS;

/// By key. Only the keys in this process's files get here.
static ADOPTED: Mutex<BTreeMap<Digest, Certificate>> = Mutex::new(BTreeMap::new());

/// Uses `renewal` from the next reload on, if it [renews](Certificate::renews) `old`. Returns whether it does.
pub fn adopt(renewal: &Certificate, old: &Certificate, cas: &[Certificate]) -> bool {
    let renews = renewal.renews(&newest(old.clone()), cas);
    if renews {
        ADOPTED.lock().insert(renewal.key(), renewal.clone());
    }
    renews
}

/// `certificate`, or the renewal of it that this process has adopted.
pub fn newest(certificate: Certificate) -> Certificate {
    let adopted = ADOPTED.lock().get(&certificate.key()).cloned();
    adopted.filter(|renewal| renewal.extends(&certificate)).unwrap_or(certificate)
}

impl Certificate {
    pub fn from_der(der: &[u8]) -> Option<Self> {
        Self::parse(&der.into())
    }

    /// Its [`key_digest`].
    pub fn key(&self) -> Digest {
        key_digest(&self.der)
    }

    /// The key's bytes, without its algorithm.
    pub fn public_key(&self) -> Option<Vec<u8>> {
        let (_, fields) = X509Certificate::from_der(&self.der).ok()?;
        Some(fields.public_key().subject_public_key.data.to_vec())
    }

    /// Whether it names a CA that `borough` has made as its issuer. No other certificate is ever renewed.
    pub fn is_from_borough(&self) -> bool {
        self.issuer.starts_with(CA_NAME)
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        self.is_from_borough() && self.not_after_ms < now_ms.saturating_add(DUE_MS)
    }

    /// Whether the key of `ca` has signed it, whatever their dates.
    pub fn is_signed_by(&self, ca: &Self) -> bool {
        let (Ok((_, fields)), Some(key)) = (X509Certificate::from_der(&self.der), ca.public_key()) else {
            return false;
        };
        let signed: &[u8] = fields.tbs_certificate.as_ref();
        let signature: &[u8] = &fields.signature_value.data;
        let mut algorithms = provider().signature_verification_algorithms.all.iter();
        self.issuer == ca.subject
            && algorithms.any(|algorithm| algorithm.verify_signature(&key, signed, signature).is_ok())
    }

    /// Whether it has the key, issuer, subject and names of `old`, and so its role, but lasts longer. It must not
    /// begin so late that it could not replace `old` now.
    pub fn extends(&self, old: &Self) -> bool {
        self.not_after_ms > old.not_after_ms
            && self.not_before_ms <= old.not_before_ms.max(now_ms())
            && (&self.issuer, &self.subject, &self.names) == (&old.issuer, &old.subject, &old.names)
            && self.key() == old.key()
    }

    /// Whether it [extends](Self::extends) `old`, and one of `cas` that `borough` has made has signed it.
    pub fn renews(&self, old: &Self, cas: &[Self]) -> bool {
        self.is_from_borough() && self.extends(old) && cas.iter().any(|ca| self.is_signed_by(ca))
    }

    pub fn pem(&self) -> String {
        // RFC 7468 asks for lines of 64 characters.
        let lines: Vec<String> = self.der.chunks(48).map(|line| STANDARD.encode(line)).collect();
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
    }
}
