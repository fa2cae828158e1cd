//! What it takes to initialise a cluster: a channel to one of its nodes, and its first token.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use borough_net::exchange::channel::ChannelSettings;
use borough_net::tls::ClusterTls;
use borough_proto::cluster::token;
use borough_proto::rest::http_api::TokenRequest;
use borough_proto::text::secret::Secret;
use borough_proto::wire;
use tonic::transport::Channel;

/// The time limit of one call to a node.
pub const INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A channel to the node at `addr`, with the admin or backup certificate in `cert_dir` if there is one.
pub fn channel(addr: &str, cert_dir: Option<&Path>) -> Result<Channel> {
    let mut settings = ChannelSettings {
        connect_timeout: INIT_TIMEOUT,
        keepalive_timeout: INIT_TIMEOUT,
        ..Default::default()
    };
    if let Some(dir) = cert_dir {
        ClusterTls::enable_from_dir(&mut settings, dir).context("--cert-dir")?;
    }
    let addr = addr.split_once("://").map_or(addr, |(_, rest)| rest).trim_end_matches('/');
    Ok(settings.lazy(&if addr.contains(':') { addr.to_owned() } else { format!("{addr}:80") })?)
}

/// The record of a guarded cluster's first token.
pub fn admin_token(secret: &Secret) -> Result<wire::TokenInfo> {
    Ok(token::record(TokenRequest::new("admin", token::RIGHTS), secret, token::now_ms())?)
}

/// `request` for a cluster that starts with one shard. It names no number of shards, so that a node of an earlier
/// release refuses it rather than create an ordinary cluster.
pub fn start_small(request: wire::InitRequest) -> wire::InitRequest {
    wire::InitRequest { shards: 0, auto_split: true, start_small: true, ..request }
}
