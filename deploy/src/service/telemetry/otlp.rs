//! Sends spans to an OpenTelemetry collector, as OTLP/HTTP with JSON or protobuf bodies.
//!
//! Requests never wait for the collector: while it is slow or away, spans are dropped.
//!
//! This exporter replaces the OpenTelemetry SDK and its crates. The SDK would help little, because one fsync
//! serves many requests and spans must therefore be built from timestamps anyway.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use borough_proto::exchange::trace::{self, SpanData};
use borough_proto::listen::LogThrottle;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use percent_encoding::percent_decode_str;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::plain_http::Http;

mod message;

use message::{Attribute, Export};

const BATCH_MAX: usize = 256;
const EXPORT_EVERY: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last export may delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const RATIO_DEFAULT: f64 = 0.01;

type Encode = fn(&Export) -> Vec<u8>;

pub struct Exporter {
    http: Http,
    url: Uri,
    headers: HeaderMap,
    encode: Encode,
    resource: Vec<Attribute>,
    spans: mpsc::Receiver<SpanData>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(format!("OTEL_{name}")).ok().filter(|value| !value.is_empty())
}

/// An exporter option, in its form for traces or else its general one.
fn option(name: &str) -> Option<String> {
    variable(&format!("EXPORTER_OTLP_TRACES_{name}")).or_else(|| variable(&format!("EXPORTER_OTLP_{name}")))
}

/// Parses `key=value,key=value` with percent-encoded values.
fn pairs(list: Option<String>) -> Vec<(String, String)> {
    let pairs = list.iter().flat_map(|list| list.split(',')).filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(key, value)| (key.trim().into(), percent_decode_str(value.trim()).decode_utf8_lossy().into()))
        .collect()
}

/// The sampled fraction and whether a caller's decision overrides it, or `None` if nothing is ever sampled.
fn sampler(name: Option<&str>, argument: Option<&str>) -> Result<Option<(f64, bool)>> {
    let name = name.unwrap_or("parentbased_traceidratio");
    let ratio = match name.trim_start_matches("parentbased_") {
        "always_on" => 1.0,
        "always_off" => 0.0,
        "traceidratio" => argument
            .map_or(Some(RATIO_DEFAULT), |text| text.parse().ok())
            .filter(|ratio| (0.0..=1.0).contains(ratio))
            .context("OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1")?,
        _ => bail!("OTEL_TRACES_SAMPLER={name} is not supported; use parentbased_traceidratio"),
    };
    Ok((name != "always_off").then_some((ratio, name.starts_with("parentbased_"))))
}

impl Exporter {
    /// Starts recording spans, if the environment names a collector. Errors never quote URLs or headers,
    /// which can hold credentials.
    pub fn from_environment(service: &str) -> Result<Option<Self>> {
        let base =
            variable("EXPORTER_OTLP_ENDPOINT").map(|url| format!("{}/v1/traces", url.trim_end_matches('/')));
        let disabled = variable("SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
            || variable("TRACES_EXPORTER").as_deref() == Some("none");
        let Some(url) = variable("EXPORTER_OTLP_TRACES_ENDPOINT").or(base).filter(|_| !disabled) else {
            return Ok(None);
        };
        let url = url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        let url = url.context("OTEL_EXPORTER_OTLP_ENDPOINT must be an http:// or https:// URL")?;
        let (content_type, encode): (_, Encode) = match option("PROTOCOL").as_deref() {
            None | Some("http/json") => ("application/json", Export::to_json),
            Some("http/protobuf") => ("application/x-protobuf", prost::Message::encode_to_vec),
            Some(other) => bail!("OTLP over {other} is not supported; use http/json or http/protobuf"),
        };
        let sampler =
            sampler(variable("TRACES_SAMPLER").as_deref(), variable("TRACES_SAMPLER_ARG").as_deref())?;
        let Some((ratio, parent_based)) = sampler else { return Ok(None) };
        let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        for (name, value) in pairs(option("HEADERS")) {
            let invalid = "OTEL_EXPORTER_OTLP_HEADERS";
            headers.append(name.parse::<HeaderName>().context(invalid)?, value.parse().context(invalid)?);
        }
        let own = [("service.name", service), ("service.version", env!("CARGO_PKG_VERSION"))];
        let mut resource =
            std::collections::BTreeMap::from(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        resource.extend(pairs(variable("RESOURCE_ATTRIBUTES")));
        resource.extend(variable("SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        let resource = resource.into_iter().map(|(key, value)| Attribute::new(&key, value.into())).collect();
        let http = Http::with_tls(option("CERTIFICATE").as_deref().map(Path::new))?;
        Ok(trace::enable_with(ratio, parent_based).map(|spans| Self {
            http,
            url,
            headers,
            encode,
            resource,
            spans,
        }))
    }

    /// Exports until `service` ends, then sends what is left.
    pub async fn run_beside<T>(self, service: impl Future<Output = T>) -> T {
        let stop = CancellationToken::new();
        let exporting = TaskTracker::new().spawn(self.export(stop.clone()));
        let result = service.await;
        stop.cancel();
        let _unsent = tokio::time::timeout(FLUSH_TIMEOUT, exporting).await;
        result
    }

    async fn export(mut self, stop: CancellationToken) {
        let mut log = LogThrottle::default();
        while !stop.is_cancelled() || !self.spans.is_empty() {
            if self.spans.len() < BATCH_MAX {
                stop.run_until_cancelled(tokio::time::sleep(EXPORT_EVERY)).await;
            }
            let spans: Vec<_> = std::iter::from_fn(|| self.spans.try_recv().ok()).take(BATCH_MAX).collect();
            if !spans.is_empty()
                && let Err(error) = self.send(spans).await
            {
                if log.record().is_some() {
                    tracing::warn!("failed to export traces: {error:#}");
                }
                stop.run_until_cancelled(tokio::time::sleep(EXPORT_EVERY)).await;
            }
        }
    }

    async fn send(&self, spans: Vec<SpanData>) -> Result<()> {
        let body = (self.encode)(&Export::new(self.resource.clone(), spans));
        let mut request = Request::post(&self.url).body(body.into())?;
        *request.headers_mut() = self.headers.clone();
        tokio::time::timeout(EXPORT_TIMEOUT, self.http.send(request)).await?.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_parent_based_samplers_follow_the_caller() {
        for (name, expected) in [
            (None, Some((0.5, true))),
            (Some("always_off"), None),
            (Some("always_on"), Some((1.0, false))),
            (Some("traceidratio"), Some((0.5, false))),
            (Some("parentbased_always_off"), Some((0.0, true))),
        ] {
            assert_eq!(sampler(name, Some("0.5")).unwrap(), expected, "{name:?}");
        }
    }
}
