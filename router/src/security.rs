//! The router's certificates and access rules.

use std::sync::Arc;

use arc_swap::ArcSwap;
use borough_proto::exchange::channel::ChannelSettings;
use borough_proto::tls::{ClusterTls, Credentials, Role};

use crate::audit;
use crate::auth::Auth;
use crate::config::{Config, CorsConfig};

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
    /// Reads the files that `config` names.
    ///
    /// # Errors
    /// The setting and what is wrong with its file.
    pub fn load(config: &Config) -> Result<Self, String> {
        let mut channel = config.channel();
        let cluster_tls = ClusterTls::enable(&mut channel, &config.cluster_tls, Role::Router);
        let rest_tls = config.tls.is_on().then(|| Credentials::rest(&config.tls.cert, &config.tls.key));
        Ok(Self {
            auth: ArcSwap::from_pointee(Auth::new(&config.auth, None)?),
            cors: ArcSwap::from_pointee(config.cors.clone()),
            rest_tls: rest_tls.transpose().map_err(|error| error.to_string())?,
            cluster_tls: cluster_tls.map_err(|error| error.to_string())?,
            channel,
            refused: audit::Refused::default(),
        })
    }
}
