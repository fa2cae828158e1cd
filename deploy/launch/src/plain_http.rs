//! HTTP requests outside the REST API: admin pages, health checks and trace collectors.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use borough_net::http_client;
use borough_proto::limits::ANSWER_BYTES_MAX;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full, Limited};

const CONNECT_MAX: Duration = Duration::from_secs(10);

/// A connection pool.
#[derive(Debug, Clone)]
pub struct Http(Box<http_client::Client<Full<Bytes>>>);

impl Default for Http {
    fn default() -> Self {
        Self::new()
    }
}

impl Http {
    /// For `http://` URLs.
    pub fn new() -> Self {
        Self(Box::new(http_client::build(http_client::no_tls(), CONNECT_MAX)))
    }

    /// Also for `https://` URLs. Trusts the certificates in the file `ca`, or else the system's.
    pub fn with_tls(ca: Option<&Path>) -> Result<Self> {
        let tls = http_client::tls_config(ca).map_err(|error| anyhow!(error))?;
        Ok(Self(Box::new(http_client::build(tls, CONNECT_MAX))))
    }

    /// Returns the body of a 2xx response. Errors name the URL.
    pub async fn get(&self, url: &str, limit: Duration) -> Result<Bytes> {
        let body =
            tokio::time::timeout(limit, async { self.send(Request::get(url).body(Bytes::new())?).await })
                .await;
        body.unwrap_or_else(|_| bail!("no response within {limit:?}")).with_context(|| format!("GET {url}"))
    }

    /// Returns the body of a 2xx response, without a time limit.
    pub async fn send(&self, request: Request<Bytes>) -> Result<Bytes> {
        let (head, body) = self.0.request(request.map(Full::new)).await?.into_parts();
        let body =
            Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        if !head.status.is_success() {
            bail!("{}: {:.200}", head.status, String::from_utf8_lossy(&body).trim());
        }
        Ok(body)
    }
}
