//! The certificates and admin token of a secure local cluster, kept in its `certs` directory.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use borough_net::tls::{ClusterTlsConfig, Role};
use borough_proto::cluster::token;
use borough_proto::text::encoding;
use borough_proto::text::secret::Secret;

use crate::{ca, git};

#[derive(Debug, Clone)]
pub struct Secure {
    pub cert_dir: PathBuf,
    pub token: Secret,
}

impl Secure {
    /// Its presence makes the cluster secure at every later start.
    pub const TOKEN_FILE: &str = "admin.token";

    /// Loads or creates them, if they are `wanted` or the cluster in `dir` already has them.
    ///
    /// # Errors
    /// When the files are unusable, or a cluster `exists` that was created without them.
    pub fn prepare(dir: &Path, wanted: bool, exists: bool) -> Result<Option<Self>> {
        let token_file = dir.join(Self::TOKEN_FILE);
        let cert_dir = dir.join("certs");
        if !token_file.exists() {
            if !wanted {
                return Ok(None);
            }
            ensure!(
                !exists,
                "the cluster in {} was created without --secure; choose another --data-dir, or delete its data with --fresh",
                dir.display()
            );
            ca::write(&token_file, token::generate().reveal(), ca::PRIVATE)?;
        }
        // The directory may be the user's own, or from a release that ignored nothing.
        git::ignore(dir, &[format!("/{}", Self::TOKEN_FILE).as_str(), "/certs/*.key"]);
        if !cert_dir.join("ca.crt").exists() {
            ca::create(&cert_dir, 3650, false)?;
        }
        for role in [Role::Node, Role::Router, Role::Admin] {
            if ca::needs_renewal(&ClusterTlsConfig::in_dir(&cert_dir, role).cert) {
                ca::issue(&cert_dir, role, role.name(), &[], 365, true)?;
            }
        }
        let token = std::fs::read(&token_file)
            .and_then(|bytes| encoding::decode(&bytes).map_err(std::io::Error::other))
            .with_context(|| format!("cannot read {}", token_file.display()))?;
        Ok(Some(Self { cert_dir, token: token.trim().to_owned().into() }))
    }

    pub fn ca(&self) -> PathBuf {
        self.cert_dir.join("ca.crt")
    }

    /// The flags of a node or router.
    pub fn args(&self, role: Role) -> Vec<String> {
        let ClusterTlsConfig { ca, cert, key, .. } = ClusterTlsConfig::in_dir(&self.cert_dir, role);
        let mut settings =
            vec![("cluster-tls.ca", &ca), ("cluster-tls.cert", &cert), ("cluster-tls.key", &key)];
        if role == Role::Router {
            settings.extend([("tls.cert", &cert), ("tls.key", &key)]);
        }
        settings.iter().map(|(name, path)| format!("--set={name}={}", path.display())).collect()
    }

    /// The further flags of a node that has a router.
    pub(super) fn embedded_router_args(&self) -> [String; 2] {
        let ClusterTlsConfig { cert, key, .. } = ClusterTlsConfig::in_dir(&self.cert_dir, Role::Router);
        [("cert", cert), ("key", key)]
            .map(|(name, path)| format!("--set=router.tls.{name}={}", path.display()))
    }
}
