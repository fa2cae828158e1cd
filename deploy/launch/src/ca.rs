//! A private certificate authority for one cluster, kept in a directory. Keys are ECDSA P-256.
//!
//! Functions return the paths that they wrote. They replace existing files only with `force`.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, ensure};
use borough_net::reload;
use borough_net::tls::{Certificate, Role, key_digest, parse_pem};
use borough_proto::cluster::token;
use borough_proto::health::conditions::certificate::CA_NAME;
use data_encoding::HEXLOWER;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};

pub mod renewal;

const DAY: Duration = Duration::from_secs(86_400);
/// New certificates must be valid on machines whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(3600);
/// Every server's certificate has these.
pub const LOCAL_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
pub const PRIVATE: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

fn params(name: &str, hosts: Vec<String>, days: u32) -> Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, name);
    // The default is derived from the key, so a renewed CA would repeat it.
    params.serial_number = Some(rand::random::<u64>().into());
    params.not_before = (SystemTime::now() - BACKDATE).into();
    params.not_after = (SystemTime::now() + DAY * days).into();
    Ok(params)
}

/// Derived from the key, so that a key finds its certificate in a file of several CAs.
fn ca_name(key: &KeyPair) -> String {
    format!("{CA_NAME}{:.12}", HEXLOWER.encode(&token::digest(&HEXLOWER.encode(key.public_key_raw()))))
}

fn ca_params(key: &KeyPair, days: u32) -> Result<CertificateParams> {
    let mut params = params(&ca_name(key), Vec::new(), days)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Writes `ca.crt` and `ca.key`.
pub fn create(dir: &Path, days: u32, force: bool) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    write_pair(dir, "ca", &ca_params(&key, days)?.self_signed(&key)?, &key, force)
}

/// Replaces the certificate in `ca.crt`, and keeps its key and any other CAs in the file.
pub fn renew(dir: &Path, days: u32) -> Result<Vec<PathBuf>> {
    // The usual advice, to create a CA, would replace the one that is meant.
    reload::read(&dir.join("ca.key")).map_err(|why| anyhow!("{why}; pass the CA's directory with --dir"))?;
    let (key, own) = read_ca(dir)?;
    let path = dir.join("ca.crt");
    let mut pem = ca_params(&key, days)?.self_signed(&key)?.pem();
    for block in fs::read_to_string(&path)?.split_inclusive("-----END CERTIFICATE-----") {
        if parse_pem(block.as_bytes()).is_ok_and(|found| found.iter().all(|ca| ca.subject != own.subject)) {
            pem += &format!("{}\n", block.trim());
        }
    }
    write(&path, &pem, PUBLIC)?;
    Ok(vec![path])
}

pub fn read_certificates(path: &Path) -> Result<Vec<Certificate>> {
    parse_pem(&reload::read(path).map_err(anyhow::Error::msg)?)
        .map_err(|why| anyhow!("{}: {why}", path.display()))
}

fn read_ca(dir: &Path) -> Result<(KeyPair, Certificate)> {
    let path = dir.join("ca.key");
    let pem =
        reload::read(&path).map_err(|why| anyhow!("{why}; run `borough cert ca` first, or pass --dir"))?;
    let key = KeyPair::from_pem(&String::from_utf8_lossy(&pem)).ok();
    let key = key.with_context(|| format!("{} is not a key from `borough cert ca`", path.display()))?;
    let own = read_certificates(&dir.join("ca.crt"))?.into_iter().find(|ca| ca.subject == ca_name(&key));
    Ok((
        key,
        own.with_context(|| {
            format!("ca.crt has no certificate that `borough cert ca` made for {}", path.display())
        })?,
    ))
}

/// Writes `NAME.crt` and `NAME.key`.
pub fn issue(
    dir: &Path,
    role: Role,
    name: &str,
    hosts: &[String],
    days: u32,
    force: bool,
) -> Result<Vec<PathBuf>> {
    // A renewal keeps the names that clients connect to.
    let previous = read_certificates(&dir.join(format!("{name}.crt"))).unwrap_or_default();
    let hosts = previous.first().filter(|_| hosts.is_empty()).map_or(hosts, |previous| &previous.names);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    write_pair(dir, name, &sign(dir, role.name(), name, hosts, days, &key)?, &key, force)
}

/// The PEM of a certificate for the node at `host` with further `names`, and that of its new key. It writes nothing.
pub fn node_pair(dir: &Path, host: &str, names: &[String], days: u32) -> Result<(String, String)> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let hosts = [&[host.to_owned()][..], names].concat();
    let certificate = sign(dir, Role::Node.name(), host, &hosts, days, &key)?;
    Ok((certificate.pem(), key.serialize_pem()))
}

/// Replaces `ROLE.crt` with a certificate for the same key, and returns its PEM.
pub fn extend(dir: &Path, role: &str, days: u32) -> Result<String> {
    let pem = sign(dir, role, role, &[], days, &read_key(dir, role)?)?.pem();
    write(&dir.join(format!("{role}.crt")), &pem, PUBLIC)?;
    Ok(pem)
}

/// What [`Certificate::key`] is for every certificate of `ROLE.key`.
pub fn digest_of_key(dir: &Path, role: &str) -> Result<token::Digest> {
    let key = read_key(dir, role)?;
    // It is never stored, and only gives the key the encoding that it has in a certificate.
    let carrier = params(role, Vec::new(), 0)?.self_signed(&key)?;
    Ok(key_digest(carrier.der()))
}

fn read_key(dir: &Path, role: &str) -> Result<KeyPair> {
    let path = dir.join(format!("{role}.key"));
    let key = KeyPair::from_pem(&String::from_utf8_lossy(&reload::read(&path).map_err(anyhow::Error::msg)?));
    key.ok().with_context(|| format!("{} is not a key from `borough cert`", path.display()))
}

fn sign(
    dir: &Path,
    role: &str,
    name: &str,
    hosts: &[String],
    days: u32,
    key: &KeyPair,
) -> Result<rcgen::Certificate> {
    let (ca_key, ca) = read_ca(dir)?;
    ca.check_dates().map_err(|why| {
        let dir = crate::shell::quoted(&dir.to_string_lossy());
        anyhow!(
            "ca.crt: {why}; if the clock is right, run `borough cert ca --renew --dir {dir}`, and try again"
        )
    })?;
    let mut names = vec![format!("{role}{}", Role::DOMAIN)];
    let local = LOCAL_NAMES.into_iter().filter(|_| serves(role));
    for host in hosts.iter().map(String::as_str).chain(local).map(str::to_ascii_lowercase) {
        let valid = host.parse::<IpAddr>().is_ok()
            || host.strip_prefix("*.").unwrap_or(&host).split('.').all(is_label);
        ensure!(valid, "{host:?} is not a DNS name or IP address; leave out the scheme and port");
        if !names.contains(&host) {
            ensure!(
                !host.ends_with(Role::DOMAIN),
                "{host}: names in {} are reserved for roles",
                Role::DOMAIN
            );
            names.push(host);
        }
    }
    sign_as(role, params(name, names, days)?, key, ca_key)
}

fn serves(role: &str) -> bool {
    [Role::Node.name(), Role::Router.name()].contains(&role)
}

fn sign_as(
    role: &str,
    mut params: CertificateParams,
    key: &impl PublicKeyData,
    ca_key: KeyPair,
) -> Result<rcgen::Certificate> {
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.extended_key_usages.extend(serves(role).then_some(ExtendedKeyUsagePurpose::ServerAuth));
    // An issuer's dates are not used.
    Ok(params.signed_by(key, &Issuer::new(ca_params(&ca_key, 0)?, ca_key))?)
}

/// Whether `text` can be one part of a DNS name.
pub fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

fn write_pair(
    dir: &Path,
    name: &str,
    certificate: &rcgen::Certificate,
    key: &KeyPair,
    force: bool,
) -> Result<Vec<PathBuf>> {
    let [cert_path, key_path] = ["crt", "key"].map(|extension| dir.join(format!("{name}.{extension}")));
    for path in [&cert_path, &key_path] {
        ensure!(force || !path.exists(), "{} already exists; pass --force to replace it", path.display());
    }
    write(&key_path, &key.serialize_pem(), PRIVATE)?;
    write(&cert_path, &certificate.pem(), PUBLIC)?;
    Ok(vec![cert_path, key_path])
}

/// Replaces a file atomically and durably. It never has wider permissions than `mode`.
pub fn write(path: &Path, text: &str, mode: u32) -> Result<()> {
    let temporary = path.with_extension(format!("{:x}.tmp", rand::random::<u64>()));
    let written =
        OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary).and_then(|mut file| {
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&temporary, path)?;
            sync_parent(path)
        });
    written
        .inspect_err(|_| drop(fs::remove_file(&temporary)))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Makes the creation or removal of `path` survive a power loss.
pub fn sync_parent(path: &Path) -> std::io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    match fs::File::open(parent) {
        Ok(parent) => parent.sync_all(),
        // One may be allowed to write to a directory, but not to list it.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
        Err(error) => Err(error),
    }
}

/// Whether the certificate at `path` is missing, unusable or expired.
pub(crate) fn needs_renewal(path: &Path) -> bool {
    !read_certificates(path)
        .is_ok_and(|chain| chain.iter().all(|certificate| certificate.check_dates().is_ok()))
}

#[cfg(test)]
mod tests {
    use rcgen::{CustomExtension, DistinguishedName, SanType, date_time_ymd};

    use super::*;

    fn parse(params: &CertificateParams, algorithm: &'static rcgen::SignatureAlgorithm) -> Certificate {
        let signed = params.self_signed(&KeyPair::generate_for(algorithm).unwrap()).unwrap();
        let der = signed.der();
        assert!((0..der.len()).all(|end| Certificate::parse(&der[..end].to_vec().into()).is_none()));
        parse_pem(signed.pem().as_bytes()).unwrap().remove(0)
    }

    #[test]
    fn only_an_exact_dns_name_grants_a_role() {
        let hosts = ["NODE.borough.internal", "*.borough.internal", "192.0.2.1", "::1"];
        let mut params = params("router.borough.internal", hosts.map(String::from).into(), 1).unwrap();
        params.distinguished_name.push(DnType::OrganizationName, "Zoë\n");
        let admin = || "admin.borough.internal".try_into().unwrap();
        params.subject_alt_names.extend([SanType::URI(admin()), SanType::Rfc822Name(admin())]);
        let certificate = parse(&params, &rcgen::PKCS_ECDSA_P256_SHA256);
        assert_eq!(certificate.names, hosts);
        assert_eq!(certificate.roles(), [Role::Node]);
        assert_eq!(certificate.subject, "router.borough.internal, Zoë?");
        assert_eq!(certificate.issuer, certificate.subject);
    }

    #[test]
    fn unusual_certificates_are_read() {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.serial_number = Some(vec![0xff; 32].into());
        // Dates change their encoding in 2050.
        (params.not_before, params.not_after) = (date_time_ymd(1970, 1, 2), date_time_ymd(2050, 1, 1));
        let certificate = parse(&params, &rcgen::PKCS_ED25519);
        assert_eq!((certificate.subject.as_str(), certificate.names.len()), ("", 0));
        assert_eq!((certificate.not_before_ms, certificate.not_after_ms), (86_400_000, 2_524_608_000_000));

        params.not_before = date_time_ymd(1969, 1, 1);
        params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 25, u64::MAX], vec![5, 0]));
        assert_eq!(parse(&params, &rcgen::PKCS_ED25519).not_before_ms, 0);
    }
}
