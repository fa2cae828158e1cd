//! TLS for nodes, routers and direct clients.
//!
//! Within a cluster a certificate proves a [`Role`], not an address, so nodes can move without new certificates.
//!
//! The validity of a certificate is judged by this machine's own clock, not by the time that the nodes agree on.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

mod certificate;
mod credentials;
mod dial;
pub mod renewal;
mod stream;

pub use certificate::{Certificate, key_digest, parse_pem};
pub use credentials::{Credentials, Loaded, TlsError, verify};
pub use dial::ClusterTls;
pub use stream::Stream;

/// Time limit for an incoming handshake.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The first byte of a TLS connection. No HTTP request starts with it.
pub const HANDSHAKE_BYTE: u8 = 0x16;
/// A node's answer to every call without TLS, in mode `require`.
pub const TLS_REQUIRED: &str = "the cluster requires TLS: set cluster-tls.ca, cluster-tls.cert and cluster-tls.key, or pass --cert-dir to commands";

/// The crypto provider. It is always passed explicitly and never installed for the process.
#[allow(deprecated, reason = "ring lacks post-quantum key exchange, but builds much faster than aws-lc")]
pub fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Whether other machines can connect to a socket bound to `listen`.
pub fn is_reachable(listen: SocketAddr) -> bool {
    !listen.ip().to_canonical().is_loopback()
}

/// What the holder of a certificate is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Node,
    Router,
    /// An operator.
    Admin,
    /// An application in direct mode.
    Client,
    /// A job that only takes backups.
    Backup,
}

impl Role {
    pub const ALL: [Self; 5] = [Self::Node, Self::Router, Self::Admin, Self::Client, Self::Backup];
    pub const DOMAIN: &str = ".borough.internal";

    /// The subject alternative name that proves the role.
    pub fn dns_name(self) -> &'static str {
        match self {
            Self::Node => "node.borough.internal",
            Self::Router => "router.borough.internal",
            Self::Admin => "admin.borough.internal",
            Self::Client => "client.borough.internal",
            Self::Backup => "backup.borough.internal",
        }
    }

    pub fn name(self) -> &'static str {
        self.dns_name().trim_end_matches(Self::DOMAIN)
    }
}

/// Whether connections to nodes use TLS.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// `require` if any file is set, else `off`.
    #[default]
    Auto,
    Off,
    /// Accepts both, and connects without TLS only to nodes that do not speak it.
    Prefer,
    Require,
}

/// Mutual TLS on the nodes' gRPC ports.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, rename_all = "kebab-case")]
pub struct ClusterTlsConfig {
    /// `off`, `prefer` or `require`. `auto` is `require` if any file is set, else `off`.
    pub mode: Mode,
    /// PEM file of the cluster's CA certificates.
    pub ca: PathBuf,
    /// PEM file of this process's certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// PEM file of the certificate's private key.
    pub key: PathBuf,
}

impl ClusterTlsConfig {
    /// The files that `borough cert` writes to `dir` for `role`.
    pub fn in_dir(dir: &Path, role: Role) -> Self {
        let file = |extension| dir.join(role.name()).with_extension(extension);
        Self { mode: Mode::Require, ca: dir.join("ca.crt"), cert: file("crt"), key: file("key") }
    }

    fn unset(&self) -> impl Iterator<Item = &'static str> {
        let files = [("ca", &self.ca), ("cert", &self.cert), ("key", &self.key)];
        files.into_iter().filter(|(_, path)| path.as_os_str().is_empty()).map(|(name, _)| name)
    }

    /// `mode`, with `auto` resolved.
    pub fn effective_mode(&self) -> Mode {
        match self.mode {
            Mode::Auto if self.unset().count() == 3 => Mode::Off,
            Mode::Auto => Mode::Require,
            mode => mode,
        }
    }

    /// Missing settings, each as `key: what is wrong`.
    pub fn faults(&self) -> Vec<String> {
        let missing = self.unset().filter(|_| self.effective_mode() != Mode::Off);
        missing
            .map(|name| format!("cluster-tls.{name}: must be set to use TLS; see `borough cert --help`"))
            .collect()
    }
}
