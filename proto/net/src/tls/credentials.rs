//! A certificate with its key and CAs, reloaded from files. A new set is used only if all of it is valid.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::ClusterMap;
use borough_proto::cluster::token::Digest;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Certificate, ClusterTlsConfig, Role, key_digest, parse_pem, provider};
use crate::reload::{self, Reloads};

/// Connections are closed at random times within this period, so that they do not all break at once.
const CLOSE_WITHIN: Duration = Duration::from_secs(10);

type Cause = Box<dyn std::error::Error>;

/// A TLS setting that cannot be used, as `key: what is wrong`.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct TlsError {
    reason: String,
    is_out_of_date: bool,
}

impl TlsError {
    fn new(reason: String) -> Self {
        Self { reason, is_out_of_date: false }
    }

    /// Whether a certificate has expired or is not valid yet. The clock may be wrong, so a later attempt can succeed.
    pub fn is_out_of_date(&self) -> bool {
        self.is_out_of_date
    }
}

/// The files, and what was last loaded from them.
pub struct Credentials {
    files: Files,
    current: ArcSwap<Loaded>,
    /// Revoked keys. None is ever forgotten, so that an outdated map cannot bring one back.
    revoked: watch::Sender<BTreeSet<Digest>>,
}

struct Files {
    cert: PathBuf,
    key: PathBuf,
    /// The CA file and this process's role. `None` for the REST port, which accepts any client.
    cluster: Option<(PathBuf, Role)>,
}

/// One valid set of files.
pub struct Loaded {
    pub server: Arc<ServerConfig>,
    pub(super) client: Option<Arc<ClientConfig>>,
    digest: [u8; 32],
    key: Digest,
    chain: Vec<Certificate>,
    cas: Vec<Certificate>,
    /// The first expiry in the chain and its CA.
    pub expires_ms: u64,
    /// The whole lifetime of the certificate that expires then.
    pub(crate) lifetime_ms: Option<u64>,
    roots: Arc<RootCertStore>,
    /// Cancelled when a later set lacks one of `roots`.
    distrusted: CancellationToken,
}

impl Loaded {
    /// The [`key_digest`] of its certificate.
    pub fn key(&self) -> Digest {
        self.key
    }

    /// The process's own certificate.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.chain.first()
    }

    /// The CAs that it trusts.
    pub fn cas(&self) -> &[Certificate] {
        &self.cas
    }

    pub(crate) fn issuer(&self) -> Option<&Certificate> {
        issuer(&self.chain, &self.cas)
    }

    /// Completes when a connection that was verified with this set must be closed.
    pub fn retired(&self) -> impl Future<Output = ()> + Send + use<> {
        let distrusted = self.distrusted.clone();
        async move {
            distrusted.cancelled().await;
            tokio::time::sleep(CLOSE_WITHIN.mul_f64(rand::random())).await;
        }
    }
}

impl Credentials {
    /// For a router's REST port.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn rest(cert: &Path, key: &Path) -> Result<Arc<Self>, TlsError> {
        Self::open(Files { cert: cert.into(), key: key.into(), cluster: None })
    }

    pub(super) fn cluster(config: &ClusterTlsConfig, role: Role) -> Result<Arc<Self>, TlsError> {
        let ClusterTlsConfig { ca, cert, key, .. } = config.clone();
        Self::open(Files { cert, key, cluster: Some((ca, role)) })
    }

    fn open(files: Files) -> Result<Arc<Self>, TlsError> {
        let revoked = watch::Sender::new(BTreeSet::new());
        Ok(Arc::new(Self { current: ArcSwap::from_pointee(files.load()?), files, revoked }))
    }

    /// Stops trusting the keys that `map` lists as revoked.
    pub fn learn_revocations(&self, map: &ClusterMap) {
        let listed = map.security().revoked.iter();
        let keys = listed.filter_map(|revoked| Digest::try_from(&*revoked.key_sha256).ok());
        self.revoked.send_if_modified(|known| {
            let before = known.len();
            known.extend(keys);
            known.len() > before
        });
    }

    pub fn is_revoked(&self, key: &Digest) -> bool {
        self.revoked.borrow().contains(key)
    }

    /// Completes when a connection must be closed whose peer has `key` and was verified with `loaded`.
    pub fn distrusts(&self, loaded: &Loaded, key: Digest) -> impl Future<Output = ()> + Send + use<> {
        let (retired, mut keys) = (loaded.retired(), self.revoked.subscribe());
        let revoked = async move { drop(keys.wait_for(|keys| keys.contains(&key)).await) };
        async move {
            tokio::select! {
                () = retired => {}
                () = revoked => {}
            }
        }
    }

    pub fn current(&self) -> Arc<Loaded> {
        self.current.load_full()
    }

    /// Returns whether the files have changed.
    pub(super) fn reload(&self) -> Result<bool, TlsError> {
        let (mut new, old) = (self.files.load()?, self.current());
        if new.digest == old.digest {
            return Ok(false);
        }
        if old.roots.roots.iter().all(|root| new.roots.roots.contains(root)) {
            new.distrusted = old.distrusted.clone();
        } else {
            old.distrusted.cancel();
        }
        self.current.store(Arc::new(new));
        Ok(true)
    }

    /// Reloads the files and updates the metrics until dropped.
    pub async fn watch(self: Arc<Self>) {
        let usage = if self.files.cluster.is_some() { "cluster" } else { "rest" };
        let mut reloads = Reloads::of(self.files.section());
        loop {
            crate::metrics::exposure::note_certificate(usage, &self.current());
            reloads.due().await;
            let this = Arc::clone(&self);
            let result = tokio::task::spawn_blocking(move || this.reload()).await;
            let result = result.unwrap_or_else(|error| Err(TlsError::new(error.to_string())));
            metrics::counter!("borough_tls_reload_failures_total").increment(result.is_err().into());
            reloads.report(result);
        }
    }
}

impl Files {
    fn section(&self) -> &'static str {
        if self.cluster.is_some() { "cluster-tls" } else { "tls" }
    }

    fn load(&self) -> Result<Loaded, TlsError> {
        let section = self.section();
        let invalid = |name: &str, path: &Path, why: Cause| {
            TlsError::new(format!("{section}.{name}: {}: {why}", path.display()))
        };
        let invalid_cert = |why: Cause| invalid("cert", &self.cert, why);
        let mut digest = Sha256::new();
        let mut read = |name: &str, path: &Path| {
            let bytes = reload::read(path).inspect(|bytes| digest.update(bytes));
            bytes.map_err(|why| TlsError::new(format!("{section}.{name}: {why}")))
        };
        let chain = parse_pem(&read("cert", &self.cert)?).map_err(|why| invalid_cert(why.into()))?;
        let chain: Vec<_> = chain.into_iter().map(super::renewal::newest).collect();
        let is_out_of_date = chain.iter().any(|cert| cert.check_dates().is_err());
        let untrusted = |why: String| TlsError { is_out_of_date, ..invalid_cert(why.into()) };
        chain.iter().take(1).try_for_each(Certificate::check_dates).map_err(untrusted)?;
        let identity = identity(&chain, &read("key", &self.key)?)
            .map_err(|why| invalid("key", &self.key, why.into()))?;
        let mut cas = Vec::new();
        if let Some((path, role)) = &self.cluster {
            cas = parse_pem(&read("ca", path)?).map_err(|why| invalid("ca", path, why.into()))?;
            verify(&chain, &cas, *role).map_err(untrusted)?;
        }
        let roots = roots(&cas).map_err(invalid_cert)?;
        let (server, client) = self.configs(identity, &roots).map_err(invalid_cert)?;
        // An adopted renewal is a change, too.
        for cert in &chain {
            digest.update(&cert.der);
        }
        let first = chain.iter().chain(issuer(&chain, &cas)).min_by_key(|cert| cert.not_after_ms);
        Ok(Loaded {
            server: Arc::new(server),
            client: client.map(Arc::new),
            digest: digest.finalize().into(),
            key: chain.first().map(|leaf| key_digest(&leaf.der)).unwrap_or_default(),
            expires_ms: first.map_or(0, |cert| cert.not_after_ms),
            lifetime_ms: first.map(Certificate::lifetime_ms),
            chain,
            cas,
            roots,
            distrusted: CancellationToken::new(),
        })
    }

    fn configs(
        &self,
        identity: Arc<SingleCertAndKey>,
        roots: &Arc<RootCertStore>,
    ) -> Result<(ServerConfig, Option<ClientConfig>), Cause> {
        let server = ServerConfig::builder_with_provider(provider());
        if self.cluster.is_none() {
            let mut server = server
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_cert_resolver(identity);
            server.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
            return Ok((server, None));
        }
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), provider()).build()?;
        let server = server.with_protocol_versions(&[&TLS13])?.with_client_cert_verifier(verifier);
        let mut server = server.with_cert_resolver(identity.clone());
        server.alpn_protocols = vec![b"h2".to_vec()];
        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let mut client = client.with_root_certificates(Arc::clone(roots)).with_client_cert_resolver(identity);
        // A resumed session would skip the checks of the certificate's dates and of its revocation.
        server.send_tls13_tickets = 0;
        client.resumption = Resumption::disabled();
        Ok((server, Some(client)))
    }
}

/// The CA of `chain`. Of several certificates for it, the one that lasts longest.
fn issuer<'a>(chain: &[Certificate], cas: &'a [Certificate]) -> Option<&'a Certificate> {
    cas.iter()
        .filter(|ca| chain.iter().any(|cert| cert.issuer == ca.subject))
        .max_by_key(|ca| ca.not_after_ms)
}

/// The parser's own errors are dropped, because they quote the file.
fn identity(chain: &[Certificate], pem: &[u8]) -> Result<Arc<SingleCertAndKey>, &'static str> {
    let key = PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| "the file has no complete, unencrypted PEM private key")?;
    match CertifiedKey::from_der(chain.iter().map(|cert| cert.der.clone()).collect(), key, &provider()) {
        Ok(certified) => Ok(Arc::new(certified.into())),
        Err(rustls::Error::InconsistentKeys(_)) => Err("the key does not match the certificate"),
        Err(rustls::Error::InvalidCertificate(_)) => {
            Err("its certificate is not a supported X.509 v3 certificate")
        }
        Err(_) => Err("unsupported key; use ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits"),
    }
}

fn roots(cas: &[Certificate]) -> Result<Arc<RootCertStore>, Cause> {
    let mut roots = RootCertStore::empty();
    cas.iter().try_for_each(|ca| roots.add(ca.der.clone()))?;
    Ok(Arc::new(roots))
}

/// Checks that peers who trust `cas` accept `chain` for `role`.
///
/// # Errors
/// Why they would not.
pub fn verify(chain: &[Certificate], cas: &[Certificate], role: Role) -> Result<(), String> {
    let (leaf, intermediates) = chain.split_first().ok_or("there is no certificate")?;
    if !leaf.has_role(role) {
        return Err(format!(
            "the certificate lacks the DNS name {}; create one with `borough cert {}`",
            role.dns_name(),
            role.name()
        ));
    }
    let intermediates: Vec<_> = intermediates.iter().map(|cert| cert.der.clone()).collect();
    let as_peers_do = || -> Result<(), Cause> {
        let (roots, now) = (roots(cas)?, UnixTime::now());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider()).build()?;
        verifier.verify_client_cert(&leaf.der, &intermediates, now)?;
        if role == Role::Node {
            let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider()).build()?;
            let name = Role::Node.dns_name().try_into()?;
            verifier.verify_server_cert(&leaf.der, &intermediates, &name, &[], now)?;
        }
        Ok(())
    };
    as_peers_do().map_err(|error| match error.downcast_ref() {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        )) => {
            format!("the certificate's issuer {:?} is not in the CA file", leaf.issuer)
        }
        Some(rustls::Error::InvalidCertificate(
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. },
        )) => "the certificate must allow client authentication, and a node's also server authentication; \
             use a private CA, such as `borough cert ca`"
            .to_owned(),
        _ => error.to_string(),
    })
}
