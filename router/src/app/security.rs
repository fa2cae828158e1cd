//! The router's certificates and access rules.

use std::sync::Arc;

use arc_swap::ArcSwap;
use borough_net::exchange::channel::ChannelSettings;
use borough_net::exchange::local::{self, LocalNode};
use borough_net::tls::{ClusterTls, Credentials, Role, TlsError};

use crate::auth::Auth;
use crate::config::{Config, CorsConfig};
use crate::logs::audit;

/// A setting, and what is wrong with its file.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{0}")]
    Auth(String),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub struct Security {
    pub auth: ArcSwap<Auth>,
    pub cors: ArcSwap<CorsConfig>,
    pub rest_tls: Option<Arc<Credentials>>,
    pub cluster_tls: Option<Arc<Credentials>>,
    /// How connections to nodes are made.
    pub channel: ChannelSettings,
    pub refused: audit::Refused,
}

impl Security {
    /// Reads the files that `config` names. A router inside a `node` calls other nodes with the node's certificate.
    ///
    /// # Errors
    /// [`LoadError`].
    pub fn load(config: &Config, node: Option<&'static dyn LocalNode>) -> Result<Self, LoadError> {
        let (mut channel, role) = (config.channel(), node.map_or(Role::Router, |_| Role::Node));
        let cluster_tls = ClusterTls::enable(&mut channel, &config.cluster_tls, role);
        if let Some(node) = node {
            local::enable(&mut channel, node);
        }
        let rest_tls = config.tls.is_on().then(|| Credentials::rest(&config.tls.cert, &config.tls.key));
        Ok(Self {
            auth: ArcSwap::from_pointee(Auth::new(&config.auth, None).map_err(LoadError::Auth)?),
            cors: ArcSwap::from_pointee(config.cors.clone()),
            rest_tls: rest_tls.transpose()?,
            // A node reloads it for both.
            cluster_tls: cluster_tls?.filter(|_| node.is_none()),
            channel,
            refused: audit::Refused::default(),
        })
    }
}
