//! Posts each event as a structured CloudEvent, signed as the Standard Webhooks specification describes.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_client::{Change, Json};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{Request, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use ring::hmac;
use tokio::time::{Instant, timeout_at};

use crate::config::{self, Config};

const SECRET_BYTES_MIN: usize = 24;
const SECRET_PREFIX: &str = "whsec_";
/// A response is read only so that its connection can be reused.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

pub struct Webhook {
    http: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    url: Uri,
    /// More than one while a secret is being rotated.
    keys: Vec<hmac::Key>,
    timeout: Duration,
}

impl Webhook {
    pub fn new(file: &Config, table: &config::Webhook) -> Result<Self> {
        let url = file.check(&table.url, |text| url(text))?;
        let keys = file.check(&table.secret_file, |path| {
            let is_secret = path.to_string_lossy().starts_with(SECRET_PREFIX);
            ensure!(!is_secret, "secret-file must be the path of a file that holds the secret");
            keys(&file.read(path)?)
        })?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        let tls = HttpsConnectorBuilder::new().with_tls_config(file.tls(table.ca.as_ref())?);
        let connector = tls.https_or_http().enable_http1().wrap_connector(tcp);
        let http = Client::builder(TokioExecutor::new()).pool_timer(TokioTimer::new()).build(connector);
        Ok(Self { http, url, keys, timeout: table.timeout.0 })
    }

    /// Succeeds on any 2xx status. Errors name only the host, because paths often contain credentials.
    pub async fn deliver(&self, change: &Change<Json>, event: &str) -> Result<()> {
        let timestamp = UNIX_EPOCH.elapsed()?.as_secs();
        let request = Request::post(&self.url)
            .header(CONTENT_TYPE, "application/cloudevents+json")
            .header(USER_AGENT, concat!("borough/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", &change.event_id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", self.sign(&format!("{}.{timestamp}.{event}", change.event_id)))
            .body(Full::from(event.to_owned()))?;
        let host = self.url.authority().map_or("", |authority| authority.as_str());
        let deadline = Instant::now() + self.timeout;
        let response = timeout_at(deadline, self.http.request(request)).await.map_err(|_| {
            anyhow!("{host} did not answer within {:?}; check the receiver, or raise `timeout`", self.timeout)
        })?;
        let response = response.map_err(|error| {
            let cause = format!("{:#}", anyhow::Error::new(error));
            let untrusted = cause.contains("UnknownIssuer");
            let remedy = if untrusted { "set `ca` to trust its CA" } else { "check `url` and the receiver" };
            anyhow!("no response from {host}: {cause}; {remedy}")
        })?;
        let status = response.status();
        drop(timeout_at(deadline, Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect()).await);
        let remedy = match status.as_u16() {
            200..=299 => return Ok(()),
            300..=399 => "redirects are not followed, so set `url` to the final address",
            401 | 403 => {
                "check that the receiver has the secret in `secret-file`, and that both clocks are right"
            }
            404 | 405 | 410 => "check that `url` is right and accepts POST",
            413 => "raise the receiver's limit on request size",
            429 => "lower `concurrency`, or raise the receiver's rate limit",
            _ => "look for the cause in the receiver's log",
        };
        bail!("{host} answered {status}; {remedy}")
    }

    fn sign(&self, content: &str) -> String {
        let sign = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, content.as_bytes())));
        self.keys.iter().map(sign).collect::<Vec<_>>().join(" ")
    }
}

fn url(text: &str) -> Result<Uri> {
    let url: Uri = text.trim().parse().context("url must look like https://host/path")?;
    let authority = url.authority().filter(|_| matches!(url.scheme_str(), Some("http" | "https")));
    let authority = authority.context("url must start with http:// or https://")?;
    ensure!(
        !authority.as_str().contains('@'),
        "url must not contain a user or password; requests are signed instead"
    );
    // An unreadable port would silently become the default one.
    ensure!(authority.port().is_some() || authority.as_str() == authority.host(), "url has an invalid port");
    Ok(url)
}

/// One secret per line.
fn keys(text: &str) -> Result<Vec<hmac::Key>> {
    let keys = text.split_whitespace().map(|line| {
        let secret = STANDARD.decode(line.strip_prefix(SECRET_PREFIX).unwrap_or(line)).ok()?;
        (secret.len() >= SECRET_BYTES_MIN).then(|| hmac::Key::new(hmac::HMAC_SHA256, &secret))
    });
    keys.collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty()).with_context(|| {
        format!("a secret must be at least {SECRET_BYTES_MIN} bytes in base64; create one with `openssl rand -base64 32`")
    })
}
