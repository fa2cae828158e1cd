//! Posts each event as a structured CloudEvent, signed as the Standard Webhooks specification describes.
//!
//! The sink ignores proxy variables and follows no redirect. A redirect is a failed attempt, like any other
//! status that the sink does not know.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use borough_client::{Change, Json};
use borough_net::http_client::{self, BadCertificate};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, DATE, RETRY_AFTER, USER_AGENT};
use http::{HeaderMap, Request, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::connect::capture_connection;
use ring::hmac;
use tokio::time::{Instant, timeout_at};

use crate::config::{self, Config};
use crate::{Outage, Reply, Unavailable};

const SECRET_BYTES_MIN: usize = 24;
const SECRET_PREFIX: &str = "whsec_";
/// A response is read only so that its connection can be reused.
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Bounds on `Retry-After`: 0 would cause a busy loop, and a wrong date could pause the sink for years.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(3600);

pub struct Webhook {
    http: http_client::Client<Full<Bytes>>,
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
        let http = http_client::build(file.tls(table.ca.as_ref())?, table.timeout.0);
        Ok(Self { http, url, keys, timeout: table.timeout.0 })
    }

    /// Errors name only the host, because paths often contain credentials.
    pub async fn deliver(&self, change: &Change<Json>, event: &str) -> Result<Reply> {
        let timestamp = UNIX_EPOCH.elapsed()?.as_secs();
        let mut request = Request::post(&self.url)
            .header(CONTENT_TYPE, "application/cloudevents+json")
            .header(USER_AGENT, concat!("borough/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", &change.event_id)
            .header("webhook-timestamp", timestamp)
            .header("webhook-signature", self.sign(&format!("{}.{timestamp}.{event}", change.event_id)))
            .body(Full::from(event.to_owned()))?;
        let host = self.url.authority().map_or("", |authority| authority.as_str());
        let (deadline, connection) = (Instant::now() + self.timeout, capture_connection(&mut request));
        // An event that was sent may be what makes the receiver hang or crash.
        let unanswered = |cause: String| {
            if connection.connection_metadata().is_some() { anyhow!(cause) } else { Outage(cause).into() }
        };
        let response = timeout_at(deadline, self.http.request(request)).await.map_err(|_| {
            let timeout = self.timeout;
            unanswered(format!(
                "{host} did not answer within {timeout:?}; check the receiver, or raise `timeout`"
            ))
        })?;
        let response = response.map_err(|error| {
            let untrusted = BadCertificate::find(&error) == Some(BadCertificate::UnknownIssuer);
            let cause = format!("{:#}", anyhow::Error::new(error));
            let remedy = if untrusted { "set `ca` to trust its CA" } else { "check `url` and the receiver" };
            unanswered(format!("no response from {host}: {cause}; {remedy}"))
        })?;
        let (status, pause) = (response.status(), retry_after(response.headers()));
        drop(timeout_at(deadline, Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect()).await);
        if let (429 | 503, Some(pause)) = (status.as_u16(), pause) {
            return Ok(Reply::RetryAfter(pause));
        }
        let remedy = match status.as_u16() {
            200..=299 => return Ok(Reply::Delivered),
            410 => return Ok(Reply::Gone),
            300..=399 => "redirects are not followed, so set `url` to the final address",
            401 | 403 => {
                "check that the receiver has the secret in `secret-file`, and that both clocks are right"
            }
            404 | 405 => "check that `url` is right and accepts POST",
            413 => "raise the receiver's limit on request size",
            429 => "lower `concurrency`, or raise the receiver's rate limit",
            502..=504 => "check that the receiver is running, and look for the cause in its log",
            _ => "look for the cause in the receiver's log",
        };
        let cause = format!("{host} answered {status}; {remedy}");
        Err(if matches!(status.as_u16(), 429 | 502..=504) {
            Unavailable(cause).into()
        } else {
            anyhow!(cause)
        })
    }

    fn sign(&self, content: &str) -> String {
        let sign = |key| format!("v1,{}", STANDARD.encode(hmac::sign(key, content.as_bytes())));
        self.keys.iter().map(sign).collect::<Vec<_>>().join(" ")
    }
}

/// `Retry-After` in seconds or as a date (RFC 9110 §10.2.3).
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    let pause = if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        text.parse().map_or(PAUSE_MAX, Duration::from_secs)
    } else {
        // The date is on the receiver's clock, which may differ from ours.
        let now = headers.get(DATE).and_then(|date| httpdate::parse_http_date(date.to_str().ok()?).ok());
        httpdate::parse_http_date(text)
            .ok()?
            .duration_since(now.unwrap_or_else(SystemTime::now))
            .unwrap_or_default()
    };
    Some(pause.clamp(PAUSE_MIN, PAUSE_MAX))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_within_bounds() {
        for (text, seconds) in [
            ("60", Some(60)),
            ("0", Some(1)),
            ("99999999999999999999999", Some(3600)),
            ("Mon, 01 Jan 2001 00:02:00 GMT", Some(120)),
            ("Mon Jan  1 00:02:00 2001", Some(120)),
            ("Sat, 01 Jan 2000 00:00:00 GMT", Some(1)),
            ("-1", None),
            ("soon", None),
            ("", None),
        ] {
            let headers = [(RETRY_AFTER, text), (DATE, "Mon, 01 Jan 2001 00:00:00 GMT")];
            let headers = HeaderMap::from_iter(headers.map(|(name, value)| (name, value.parse().unwrap())));
            assert_eq!(retry_after(&headers), seconds.map(Duration::from_secs), "{text}");
        }
    }
}
