//! Sends spans to an OpenTelemetry collector, as OTLP/HTTP with JSON bodies.
//!
//! Requests never wait for the collector: while it is slow or away, spans are dropped.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use borough_proto::exchange::trace::{self, SpanData};
use borough_proto::listen::LogThrottle;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Uri};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::plain_http::{Http, Tls};

const BATCH_MAX: usize = 256;
const EXPORT_EVERY: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last export may delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const RATIO_DEFAULT: f64 = 0.01;
const STATUS_ERROR: u8 = 2;

pub struct Exporter {
    http: Http<Tls>,
    url: Uri,
    headers: HeaderMap,
    resource: Vec<Value>,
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

fn ratio() -> Result<f64> {
    let sampler = variable("TRACES_SAMPLER").unwrap_or_default();
    match sampler.trim_start_matches("parentbased_") {
        "always_on" => Ok(1.0),
        "always_off" => Ok(0.0),
        "traceidratio" | "" => variable("TRACES_SAMPLER_ARG")
            .map_or(Some(RATIO_DEFAULT), |text| text.parse().ok())
            .filter(|ratio| (0.0..=1.0).contains(ratio))
            .context("OTEL_TRACES_SAMPLER_ARG must be a number from 0 to 1"),
        _ => bail!("OTEL_TRACES_SAMPLER={sampler} is not supported; use parentbased_traceidratio"),
    }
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
        ensure!(
            option("PROTOCOL").as_deref() != Some("grpc"),
            "OTLP over gRPC is not supported; use http/json"
        );
        let mut headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/json"))]);
        for (name, value) in pairs(option("HEADERS")) {
            let invalid = "OTEL_EXPORTER_OTLP_HEADERS";
            headers.append(name.parse::<HeaderName>().context(invalid)?, value.parse().context(invalid)?);
        }
        let own = [("service.name", service), ("service.version", env!("CARGO_PKG_VERSION"))];
        let mut resource =
            std::collections::BTreeMap::from(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        resource.extend(pairs(variable("RESOURCE_ATTRIBUTES")));
        resource.extend(variable("SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        let resource = resource.into_iter().map(|(key, value)| attribute(&key, &value.into())).collect();
        let http = Http::with_tls(option("CERTIFICATE").as_deref().map(Path::new))?;
        Ok(trace::enable(ratio()?).map(|spans| Self { http, url, headers, resource, spans }))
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
            let spans: Vec<_> =
                std::iter::from_fn(|| self.spans.try_recv().ok()).take(BATCH_MAX).map(encode).collect();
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

    async fn send(&self, spans: Vec<Value>) -> Result<()> {
        let body = json!({"resourceSpans": [{
            "resource": {"attributes": self.resource},
            "scopeSpans": [{"scope": {"name": "borough"}, "spans": spans}],
        }]});
        let mut request = Request::post(&self.url).body(serde_json::to_vec(&body)?.into())?;
        *request.headers_mut() = self.headers.clone();
        tokio::time::timeout(EXPORT_TIMEOUT, self.http.send(request)).await?.map(drop)
    }
}

fn encode(mut span: SpanData) -> Value {
    let nanos = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos().to_string();
    let status = if span.error.is_some() { STATUS_ERROR } else { 0 };
    span.attributes.extend(span.error.map(|error| ("error.type", error.into())));
    json!({
        "traceId": format!("{:032x}", span.context.trace_id),
        "spanId": format!("{:016x}", span.context.span_id),
        "parentSpanId": if span.parent_id == 0 { String::new() } else { format!("{:016x}", span.parent_id) },
        "name": span.name,
        "kind": span.kind as u8,
        "startTimeUnixNano": nanos(span.start),
        "endTimeUnixNano": nanos(span.end.unwrap_or(span.start)),
        "attributes": span.attributes.iter().map(|(key, value)| attribute(key, value)).collect::<Vec<_>>(),
        "status": {"code": status},
    })
}

fn attribute(key: &str, value: &Value) -> Value {
    let value = if value.is_number() {
        json!({"intValue": value.to_string()})
    } else {
        json!({"stringValue": value})
    };
    json!({"key": key, "value": value})
}
