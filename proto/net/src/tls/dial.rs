//! Connects to nodes with mutual TLS.

use std::fs::File;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use borough_proto::ClusterMap;
use borough_proto::cluster::token::Digest;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls::{CertificateError, InvalidMessage};
use tokio_rustls::TlsConnector;

use super::{ClusterTlsConfig, Credentials, Mode, Role, Stream, TlsError, key_digest};
use crate::exchange::channel::{
    ByteStream, CertificateFault, ChannelSettings, Connect, HandshakeFailed, tcp,
};
use crate::listen::LogThrottle;

/// [`ChannelSettings`] needs a connector that lives as long as the process. Equal ones are shared, so that building
/// clients repeatedly leaks nothing.
static OPENED: Mutex<Vec<&'static ClusterTls>> = Mutex::new(Vec::new());

/// A process's TLS identity within its cluster.
#[derive(Clone)]
pub struct ClusterTls {
    credentials: Arc<Credentials>,
    config: ClusterTlsConfig,
    role: Role,
    local_address: Option<IpAddr>,
    failures: Arc<Mutex<LogThrottle>>,
}

impl fmt::Debug for ClusterTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.fmt(f)
    }
}

impl ClusterTls {
    /// Makes `channel` connect with TLS, unless it is off. Run [`Credentials::watch`] on the result to pick up new files.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn enable(
        channel: &mut ChannelSettings,
        config: &ClusterTlsConfig,
        role: Role,
    ) -> Result<Option<Arc<Credentials>>, TlsError> {
        if config.effective_mode() == Mode::Off {
            return Ok(None);
        }
        let local_address = channel.local_address;
        let mut opened = OPENED.lock();
        let same = |tls: &&Self| (&tls.config, tls.role, tls.local_address) == (config, role, local_address);
        let tls = match opened.iter().copied().find(same) {
            Some(tls) => tls.credentials.reload().map(|_| tls)?,
            None => {
                let credentials = Credentials::cluster(config, role)?;
                let tls = Self {
                    credentials,
                    config: config.clone(),
                    role,
                    local_address,
                    failures: Arc::default(),
                };
                let tls: &'static Self = Box::leak(Box::new(tls));
                opened.push(tls);
                tls
            }
        };
        channel.connector = Some(tls);
        Ok(Some(Arc::clone(&tls.credentials)))
    }

    /// Like [`Self::enable`], for a command: with the admin certificate in `dir`, or the backup certificate if the
    /// admin's key is missing or unreadable.
    ///
    /// # Errors
    /// [`TlsError`].
    pub fn enable_from_dir(
        channel: &mut ChannelSettings,
        dir: &Path,
    ) -> Result<Option<Arc<Credentials>>, TlsError> {
        let role = Self::role_in(dir);
        Self::enable(channel, &ClusterTlsConfig::in_dir(dir, role), role)
    }

    /// The role whose certificate [`Self::enable_from_dir`] uses.
    pub fn role_in(dir: &Path) -> Role {
        let files = |role| ClusterTlsConfig::in_dir(dir, role);
        let only_backup = File::open(files(Role::Admin).key).is_err() && files(Role::Backup).cert.exists();
        if only_backup { Role::Backup } else { Role::Admin }
    }

    async fn dial(self, addr: String) -> io::Result<Box<dyn ByteStream>> {
        let loaded = self.credentials.current();
        let connector = TlsConnector::from(loaded.client.clone().ok_or(io::ErrorKind::Unsupported)?);
        let name = Role::Node.dns_name().try_into().map_err(io::Error::other)?;
        let error = match connector.connect(name, tcp(&addr, self.local_address).await?).await {
            Ok(tls) => {
                let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
                let key = chain.first().map(key_digest).unwrap_or_default();
                if self.credentials.is_revoked(&key) {
                    return Err(self.failed(&addr, "the node's certificate was revoked".to_owned(), None));
                }
                return Ok(Box::new(Stream::new(tls, (), self.credentials.distrusts(&loaded, key))));
            }
            Err(error) => error,
        };
        let (reason, fault) = match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            // A plain HTTP/2 server has sent its settings. No other failure leads to a plain connection.
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                if self.config.effective_mode() == Mode::Prefer {
                    return Ok(Box::new(tcp(&addr, self.local_address).await?));
                }
                ("the node does not speak TLS".to_owned(), None)
            }
            Some(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => ("the node's certificate has expired".to_owned(), Some(CertificateFault::Expired)),
            Some(other @ rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
                (other.to_string(), Some(CertificateFault::OtherCa))
            }
            Some(other) => (other.to_string(), None),
            None => return Err(error),
        };
        Err(self.failed(&addr, reason, fault))
    }

    fn failed(&self, addr: &str, reason: String, fault: Option<CertificateFault>) -> io::Error {
        if let Some(failures) = self.failures.lock().record() {
            tracing::warn!(addr, reason, failures, "TLS handshake with a node failed");
        }
        io::Error::other(HandshakeFailed { reason, fault })
    }
}

impl Connect for ClusterTls {
    fn connect(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        Box::pin(self.clone().dial(addr))
    }

    fn learn_revocations(&self, map: &ClusterMap) {
        self.credentials.learn_revocations(map);
    }

    fn own_key(&self) -> Option<Digest> {
        Some(self.credentials.current().key())
    }
}
