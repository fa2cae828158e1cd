//! Signs a certificate's key again, and puts a renewal into the file of the certificate that it renews.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use borough_net::reload;
use borough_net::tls::{Certificate, parse_pem};
use rcgen::{PublicKeyData, SignatureAlgorithm};

use super::{PRIVATE, PUBLIC, params, read_ca, sign_as, write};

/// A key whose private half is elsewhere.
struct PublicKey(Vec<u8>);

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ECDSA_P256_SHA256
    }
}

/// A renewal of `old` by the CA in `dir`, which expires `lasts_ms` after `now_ms`. It writes nothing.
///
/// The CA's own signature proves the key, the role and the names, so `old` may come from anybody. Whether it is revoked
/// is the caller's to know. The start date stays, so the renewal is valid even if `now_ms` is too late.
pub fn sign(dir: &Path, old: &Certificate, now_ms: u64, lasts_ms: u64) -> Result<Certificate> {
    let (ca_key, ca) = read_ca(dir)?;
    ensure!(old.is_signed_by(&ca), "the CA in {} has not issued it", dir.display());
    ensure!(
        now_ms <= ca.not_after_ms,
        "the CA's certificate has expired; if the clock is right, run `borough cert ca --renew`"
    );
    let role = old.roles().first().context("it has no role")?.name();
    let time = |ms: u64| UNIX_EPOCH + Duration::from_millis(ms);
    let mut params = params(&old.subject, old.names.clone(), 0)?;
    params.not_before = time(old.not_before_ms).into();
    params.not_after = time(now_ms + lasts_ms).into();
    let key = PublicKey(old.public_key().context("its key is malformed")?);
    let signed = sign_as(role, params, &key, ca_key)?;
    let renewal = Certificate::parse(signed.der()).filter(|renewal| renewal.extends(old));
    renewal.context("it lasts longer than a renewal would, or another tool has made it")
}

/// Replaces `old` in the file at `path` with `renewal`, atomically. Returns `false` if the file no longer has `old`.
pub fn install(path: &Path, old: &Certificate, renewal: &Certificate) -> Result<bool> {
    // `borough serve --install` holds this lock while it changes the key. Some file systems have no locks.
    let _lock = path.parent().and_then(|dir| File::open(dir).ok()).filter(|dir| dir.lock().is_ok());
    let text = String::from_utf8_lossy(&reload::read(path).map_err(anyhow::Error::msg)?).into_owned();
    let Some(block) = pem_block_of(old, &text) else { return Ok(false) };
    let mode = if text.contains("PRIVATE KEY") { PRIVATE } else { PUBLIC };
    write(path, &text.replacen(block, renewal.pem().trim_end(), 1), mode)?;
    Ok(true)
}

/// The part of `text` that encodes `certificate`, from its BEGIN line to its END line.
fn pem_block_of<'t>(certificate: &Certificate, text: &'t str) -> Option<&'t str> {
    let has_it = |piece: &str| {
        parse_pem(piece.as_bytes()).is_ok_and(|all| all.iter().any(|found| found.der == certificate.der))
    };
    let piece = text.split_inclusive("-----END CERTIFICATE-----").find(|piece| has_it(piece))?;
    // A key or a comment may come before it.
    let start = piece.rfind("-----BEGIN CERTIFICATE-----")?;
    piece.get(start..)
}

#[cfg(test)]
mod tests {
    use borough_net::tls::renewal::{self, RENEWAL_MS};
    use borough_net::tls::{Credentials, Role, verify};
    use borough_proto::cluster::token::now_ms;
    use borough_proto::health::conditions::certificate::DAY_MS;
    use rcgen::{Issuer, KeyPair};
    use tempfile::TempDir;

    use super::*;
    use crate::ca::{ca_params, create, issue, read_certificates};

    fn read(dir: &TempDir, name: &str) -> Vec<Certificate> {
        read_certificates(&dir.path().join(name)).unwrap()
    }

    /// A CA with a node's certificate for a year.
    fn authority() -> (TempDir, Certificate) {
        let dir = tempfile::tempdir().unwrap();
        create(dir.path(), 3650, false).unwrap();
        let hosts = ["10.0.0.1", "db.example.com"].map(String::from);
        issue(dir.path(), Role::Node, "node", &hosts, 365, false).unwrap();
        let node = read(&dir, "node.crt").remove(0);
        (dir, node)
    }

    #[test]
    fn a_renewal_changes_only_the_expiry_even_if_the_clock_is_years_ahead() {
        let (dir, old) = authority();
        let later_ms = now_ms() + 2000 * DAY_MS;
        let new = sign(dir.path(), &old, later_ms, RENEWAL_MS).unwrap();
        assert_eq!((&new.names, new.key(), new.not_before_ms), (&old.names, old.key(), old.not_before_ms));
        assert_eq!(new.not_after_ms / 1000, (later_ms + RENEWAL_MS) / 1000);
        let short = sign(dir.path(), &old, later_ms, DAY_MS).unwrap();
        assert_eq!(short.not_after_ms / 1000, (later_ms + DAY_MS) / 1000);
        let cas = read(&dir, "ca.crt");
        assert!(new.renews(&old, &cas) && !old.renews(&new, &cas));
        verify(&[new], &cas, Role::Node).unwrap();
        let refused = sign(dir.path(), &old, now_ms() + 4000 * DAY_MS, RENEWAL_MS).unwrap_err();
        assert!(refused.to_string().contains("cert ca --renew"), "{refused}");
    }

    #[test]
    fn only_the_signature_of_the_ca_makes_a_certificate_renewable_or_a_renewal() {
        let (dir, old) = authority();
        let (ca_key, cas) = (read_ca(dir.path()).unwrap().0, read(&dir, "ca.crt"));
        let key = PublicKey(old.public_key().unwrap());
        let longer = |names| params(&old.subject, names, 366).unwrap();
        // It has the CA's name, but another key.
        let impostor = Issuer::new(ca_params(&ca_key, 1).unwrap(), KeyPair::generate().unwrap());
        let forged = longer(old.names.clone()).signed_by(&key, &impostor).unwrap();
        let forged = Certificate::parse(forged.der()).unwrap();
        assert!(forged.extends(&old) && !forged.renews(&old, &cas));
        assert!(
            sign(dir.path(), &forged, now_ms(), RENEWAL_MS)
                .unwrap_err()
                .to_string()
                .contains("has not issued")
        );

        let admin = sign_as("admin", longer(vec![Role::Admin.dns_name().to_owned()]), &key, ca_key).unwrap();
        assert!(!Certificate::parse(admin.der()).unwrap().renews(&old, &cas), "it has another role");
        issue(dir.path(), Role::Node, "node", &[], 400, true).unwrap();
        assert!(!read(&dir, "node.crt")[0].renews(&old, &cas), "it has another key");
    }

    #[test]
    fn an_adopted_renewal_is_loaded_although_the_file_is_unchanged() {
        let (dir, old) = authority();
        let new = sign(dir.path(), &old, now_ms(), RENEWAL_MS).unwrap();
        assert!(!renewal::adopt(&new, &old, &read(&authority().0, "ca.crt")));
        assert!(renewal::adopt(&new, &old, &read(&dir, "ca.crt")));
        let loaded = Credentials::rest(&dir.path().join("node.crt"), &dir.path().join("node.key")).unwrap();
        assert_eq!(loaded.current().certificate().unwrap().der, new.der);
    }

    #[test]
    fn installing_keeps_the_rest_of_the_file_and_spares_one_that_has_changed() {
        let ((dir, old), (_, other)) = (authority(), authority());
        let (path, new) =
            (dir.path().join("both.crt"), sign(dir.path(), &old, now_ms(), RENEWAL_MS).unwrap());
        std::fs::write(&path, format!("{}# ours\n{}", other.pem(), old.pem())).unwrap();
        for is_replaced in [true, false] {
            assert_eq!(install(&path, &old, &new).unwrap(), is_replaced);
            let text = std::fs::read_to_string(&path).unwrap();
            assert_eq!(text, format!("{}# ours\n{}", other.pem(), new.pem()));
        }
    }
}
