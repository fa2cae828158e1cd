//! The certificates and admin token of a secure local cluster, kept in its `certs` directory.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use borough_proto::secret::Secret;
use borough_proto::tls::{ClusterTlsConfig, Role};
use borough_proto::token;

use crate::cli::{CertFiles, IssueArgs};
use crate::{cert, text};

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
        let mut files = CertFiles { dir: dir.join("certs"), force: false };
        if !token_file.exists() {
            if !wanted {
                return Ok(None);
            }
            ensure!(
                !exists,
                "the cluster in {} was created without --secure; choose another --data-dir, or delete its data with --fresh",
                dir.display()
            );
            cert::write(&token_file, token::generate().reveal(), cert::PRIVATE)?;
        }
        if !files.dir.join("ca.crt").exists() {
            cert::create_ca(&files, 3650)?;
        }
        files.force = true;
        let args = IssueArgs { files, days: 365 };
        for role in [Role::Node, Role::Router, Role::Admin] {
            if cert::needs_renewal(&ClusterTlsConfig::in_dir(&args.files.dir, role).cert) {
                cert::issue(&args, role, role.name(), &[])?;
            }
        }
        Ok(Some(Self {
            cert_dir: args.files.dir,
            token: text::read_file(&token_file)?.trim().to_owned().into(),
        }))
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
}
