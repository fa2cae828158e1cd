//! How a [`Client`] is set up: where the cluster is, and what holds for every call unless it says otherwise.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "direct")]
use borough_net::exchange::channel::ChannelSettings;
use borough_net::http_client;
#[cfg(feature = "direct")]
use borough_net::tls::{ClusterTlsConfig, Mode};
use borough_proto::limits;
use borough_proto::rest::http_api::valid_bearer_token;
use borough_proto::text::secret::Secret;
use http::header::HeaderValue;
use tokio::sync::Semaphore;

use crate::client::{Client, Inner};
use crate::transport::Transport;
use crate::transport::cache::Cache;
use crate::transport::rest::{Endpoint, Endpoints, Pool, Rest};

/// A call's time unless the builder or the call says otherwise.
const DEADLINE_DEFAULT: Duration = Duration::from_secs(5);
const CONNECTIONS_DEFAULT: usize = 256;
const CACHE_ENTRIES_DEFAULT: usize = 10_000;

/// Why a client cannot be built.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BuildError {
    /// Neither `router` nor `direct` was called.
    #[error("no router is configured; add one, for example .router(\"http://127.0.0.1:8080\")")]
    NowhereToGo,
    /// Not a URL of a router.
    #[error("{url:?} is not a router URL such as \"http://127.0.0.1:8080\": {reason}")]
    BadRouter { url: String, reason: String },
    /// Not an address of a node.
    #[error("{addr:?} is not a node address such as \"127.0.0.1:7070\": {reason}")]
    BadNode { addr: String, reason: String },
    /// The deadline is zero or longer than routers accept.
    #[error("the deadline must be above 0 and at most {:?}, not {deadline:?}", limits::DEADLINE_MAX)]
    BadDeadline { deadline: Duration },
    /// The token is not valid under RFC 6750: letters, digits and `-._~+/`, optionally followed by `=`.
    #[error("the bearer token is empty, too long, or contains invalid characters")]
    BadToken,
    /// The HTTP client could not be set up, for example because the CA file is unusable.
    #[error("cannot set up the HTTP client")]
    Http { source: crate::error::Cause },
    /// The files given to `node_tls` are unusable.
    #[error("cannot set up TLS for nodes")]
    NodeTls { source: crate::error::Cause },
}

/// Builds a [`Client`]; made by [`Client::builder`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ClientBuilder {
    routers: Vec<String>,
    #[cfg(feature = "direct")]
    nodes: Option<Vec<String>>,
    #[cfg(feature = "direct")]
    channel: ChannelSettings,
    #[cfg(feature = "direct")]
    node_tls: ClusterTlsConfig,
    deadline: Duration,
    keys: Option<bool>,
    token: Option<Secret>,
    ca_file: Option<PathBuf>,
    cache_bytes: usize,
    cache_entries: usize,
    follow_leader: bool,
    max_connections: usize,
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            routers: Vec::new(),
            #[cfg(feature = "direct")]
            nodes: None,
            #[cfg(feature = "direct")]
            channel: ChannelSettings::default(),
            #[cfg(feature = "direct")]
            node_tls: ClusterTlsConfig::default(),
            deadline: DEADLINE_DEFAULT,
            keys: None,
            token: None,
            ca_file: None,
            cache_bytes: 0,
            cache_entries: CACHE_ENTRIES_DEFAULT,
            follow_leader: false,
            max_connections: CONNECTIONS_DEFAULT,
        }
    }
}

impl ClientBuilder {
    /// Adds a router by its `http://` or `https://` URL. Calls rotate over the routers, and avoid one that has
    /// failed until it answers a probe of `/readyz`.
    pub fn router(mut self, url: impl Into<String>) -> Self {
        self.routers.push(url.into());
        self
    }

    /// Adds routers.
    pub fn routers<U: Into<String>>(mut self, urls: impl IntoIterator<Item = U>) -> Self {
        self.routers.extend(urls.into_iter().map(Into::into));
        self
    }

    /// Sends data calls straight to the shard leaders, which are discovered through these nodes.
    ///
    /// Tokens do not apply: a direct client has access to all data. Nodes that require TLS need
    /// [`node_tls`](Self::node_tls).
    ///
    /// The API is the same as through routers, except that:
    ///
    /// - page tokens are not interchangeable with a router's;
    /// - writes carry no idempotency key unless you set one or turn on
    ///   [`idempotency_keys`](Self::idempotency_keys). Retries within a call are safe either way, and a key
    ///   also holds through a router, except for tokens that have keys of their own;
    /// - admin calls and change feeds still need a [`router`](Self::router).
    #[cfg(feature = "direct")]
    pub fn direct<A: Into<String>>(mut self, nodes: impl IntoIterator<Item = A>) -> Self {
        self.nodes.get_or_insert_default().extend(nodes.into_iter().map(Into::into));
        self
    }

    /// How connections to nodes are made.
    #[cfg(feature = "direct")]
    pub fn node_channel(mut self, channel: ChannelSettings) -> Self {
        self.channel = channel;
        self
    }

    /// Connects to nodes with mutual TLS, using PEM files from `borough cert client`. The files are read again
    /// every ten seconds.
    #[cfg(feature = "direct")]
    pub fn node_tls(
        mut self,
        ca: impl Into<PathBuf>,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.node_tls =
            ClusterTlsConfig { mode: Mode::Require, ca: ca.into(), cert: cert.into(), key: key.into() };
        self
    }

    /// The default deadline for a call, including retries: 5 s unless set.
    ///
    /// Transient failures are retried with jittered backoff until then. A write is resent only if nothing was
    /// applied, or under the call's idempotency key. Of Borough's 4xx responses, only 429 is retried. Retries of
    /// an overloaded cluster share a budget of a tenth of the client's calls.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Whether to generate an idempotency key for each write. On by default through routers; off in direct
    /// mode, which retries safely without keys.
    ///
    /// The cluster stores each key for a day. Turning keys off saves that space in a bulk load, but a write
    /// whose router connection breaks then fails with an unknown outcome instead of being retried.
    pub fn idempotency_keys(mut self, keys: bool) -> Self {
        self.keys = Some(keys);
        self
    }

    /// The bearer token to send with every request. It never appears in errors or debug output. Over
    /// `http://` it travels unencrypted.
    ///
    /// Calls that the token does not permit fail with [`Error::Forbidden`](crate::Error::Forbidden). With a
    /// write-only token, a patch is applied but returns no document, so it fails with
    /// [`Error::Decode`](crate::Error::Decode) and the outcome "applied".
    pub fn bearer_token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Secret::from(token.into()));
        self
    }

    /// Verifies `https://` routers against the certificates in this PEM file instead of the system's roots.
    /// [`build`](Self::build) reads the file if any router uses `https://`.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Keeps up to this many bytes of documents in the client, for [`Get::max_stale`](crate::Get::max_stale).
    /// The client keeps none unless this is set.
    ///
    /// A copy's age and that of the replica it came from together stay within each read's bound. No copy is used after
    /// its document has expired, or this client has written to it. Sessions do not read from the cache.
    pub fn cache_bytes(mut self, bytes: usize) -> Self {
        self.cache_bytes = bytes;
        self
    }

    /// Keeps no more than this many documents in the [cache](Self::cache_bytes): 10,000 unless set.
    pub fn cache_entries(mut self, entries: usize) -> Self {
        self.cache_entries = entries;
        self
    }

    /// Prefers the [`router`](Self::router) that runs inside the leader's node, which saves a hop. Calls rotate as usual
    /// while that router fails, is not among those given, or the shards have different leaders.
    ///
    /// Use it only with leader leases, because it makes one machine serve all reads.
    pub fn follow_leader(mut self, follow: bool) -> Self {
        self.follow_leader = follow;
        self
    }

    /// Calls to routers beyond this number wait: 256 unless set, and at least 1. Watches, workers and the batches into
    /// which the client combines concurrent reads do not count.
    pub fn max_connections(mut self, connections: usize) -> Self {
        self.max_connections = connections.clamp(1, Semaphore::MAX_PERMITS);
        self
    }

    /// Builds the client. It connects on first use, so the cluster need not be running yet.
    ///
    /// # Errors
    /// [`BuildError`], naming the setting.
    pub fn build(self) -> Result<Client, BuildError> {
        if self.deadline.is_zero() || self.deadline > limits::DEADLINE_MAX {
            return Err(BuildError::BadDeadline { deadline: self.deadline });
        }
        let rest = if self.routers.is_empty() { None } else { Some(self.rest()?) };
        let deadline = self.deadline;
        let cache =
            (self.cache_bytes > 0).then(|| Arc::new(Cache::new(self.cache_bytes, self.cache_entries)));
        #[cfg(feature = "direct")]
        if let Some(nodes) = self.nodes {
            let data = Transport::Direct(crate::transport::direct::Direct::new(
                nodes,
                self.channel,
                &self.node_tls,
            )?);
            let keys = self.keys.unwrap_or(false);
            return Ok(Client::new(Arc::new(Inner { data, admin: rest, deadline, keys, cache })));
        }
        let data = Transport::Rest(Arc::new(rest.ok_or(BuildError::NowhereToGo)?));
        Ok(Client::new(Arc::new(Inner {
            data,
            #[cfg(feature = "direct")]
            admin: None,
            deadline,
            keys: self.keys.unwrap_or(true),
            cache,
        })))
    }

    fn rest(&self) -> Result<Rest, BuildError> {
        let parse = |url: &String| {
            Endpoint::parse(url).map_err(|reason| BuildError::BadRouter { url: url.clone(), reason })
        };
        let endpoints = self.routers.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let authorization = self
            .token
            .as_ref()
            .map(Secret::reveal)
            .map(|token| {
                let header =
                    valid_bearer_token(token).then(|| HeaderValue::try_from(format!("Bearer {token}")));
                let mut header = header.and_then(Result::ok).ok_or(BuildError::BadToken)?;
                header.set_sensitive(true);
                Ok(header)
            })
            .transpose()?;
        let tls = if endpoints.iter().any(|endpoint| endpoint.base.starts_with("https:")) {
            http_client::tls_config(self.ca_file.as_deref()).map_err(|source| BuildError::Http { source })?
        } else {
            http_client::no_tls()
        };
        let http = Pool::new(tls);
        let retries = borough_net::budget::AttemptBudget::for_retries(std::time::Instant::now());
        Ok(Rest {
            http,
            connections: Semaphore::new(self.max_connections),
            reads: Default::default(),
            retries,
            endpoints: Endpoints::new(endpoints, self.follow_leader),
            authorization,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_are_refused_before_anything_is_sent() {
        assert!(matches!(Client::builder().build(), Err(BuildError::NowhereToGo)));
        for url in ["", "127.0.0.1:8080", "ftp://a", "http://a/?x=1"] {
            assert!(
                matches!(Client::builder().router(url).build(), Err(BuildError::BadRouter { .. })),
                "{url}"
            );
        }
        let router = || Client::builder().router("http://a:1/");
        for deadline in [Duration::ZERO, Duration::from_secs(61)] {
            assert!(matches!(router().deadline(deadline).build(), Err(BuildError::BadDeadline { .. })));
        }
        for token in ["", "a\nb", "a b", "a,b", "\u{e9}"] {
            assert!(matches!(router().bearer_token(token).build(), Err(BuildError::BadToken)), "{token:?}");
        }
        assert!(!format!("{:?}", router().bearer_token("s3cret")).contains("s3cret"));
    }
}
