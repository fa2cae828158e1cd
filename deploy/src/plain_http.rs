//! Plain HTTP GET requests, for the admin pages of nodes.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use borough_proto::limits::ANSWER_BYTES_MAX;
use bytes::Bytes;
use http::Uri;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;

/// A connection pool.
#[derive(Debug, Clone)]
pub struct Http(Client<HttpConnector, Empty<Bytes>>);

impl Http {
    pub fn new() -> Self {
        Self(Client::builder(TokioExecutor::new()).build_http())
    }

    /// Returns the body of a 2xx response. Errors name the URL.
    pub async fn get(&self, url: &str, limit: Duration) -> Result<Bytes> {
        let body = tokio::time::timeout(limit, self.fetch(url)).await;
        body.unwrap_or_else(|_| bail!("no response within {limit:?}")).with_context(|| format!("GET {url}"))
    }

    async fn fetch(&self, url: &str) -> Result<Bytes> {
        let (head, body) = self.0.get(url.parse::<Uri>()?).await?.into_parts();
        let body =
            Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| anyhow!(error))?.to_bytes();
        if !head.status.is_success() {
            bail!("{}: {:.200}", head.status, String::from_utf8_lossy(&body).trim());
        }
        Ok(body)
    }
}
