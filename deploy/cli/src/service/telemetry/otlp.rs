//! Sends spans to an OpenTelemetry collector, as OTLP/HTTP with JSON or protobuf bodies.
//!
//! Requests never wait for the collector: while it is slow or away, spans are dropped.
//!
//! Only the SDK's exporter is used, not its tracer: one fsync serves many requests, so spans are built from timestamps.

use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use borough_launch::plain_http::Http;
use borough_net::exchange::trace::{self, SpanData};
use borough_net::listen::LogThrottle;
use http::{Request, Response, Uri};
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError};
use opentelemetry_otlp::{Protocol, RetryPolicy, SpanExporter, WithExportConfig as _, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::EnvResourceDetector;
use opentelemetry_sdk::trace::{SpanEvents, SpanExporter as _, SpanLinks};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

const BATCH_MAX: usize = 256;
const EXPORT_EVERY: Duration = Duration::from_millis(500);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last export may delay the exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
const RATIO_DEFAULT: f64 = 0.01;

pub struct Exporter {
    otlp: SpanExporter,
    spans: mpsc::Receiver<SpanData>,
}

fn variable(name: &str) -> Option<String> {
    std::env::var(format!("OTEL_{name}")).ok().filter(|value| !value.is_empty())
}

/// An exporter option, in its form for traces or else its general one.
fn option(name: &str) -> Option<String> {
    variable(&format!("EXPORTER_OTLP_TRACES_{name}")).or_else(|| variable(&format!("EXPORTER_OTLP_{name}")))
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
        let url = variable("EXPORTER_OTLP_TRACES_ENDPOINT").or_else(|| variable("EXPORTER_OTLP_ENDPOINT"));
        let disabled = variable("SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"))
            || variable("TRACES_EXPORTER").as_deref() == Some("none");
        let Some(url) = url.filter(|_| !disabled) else { return Ok(None) };
        let is_http = url.parse::<Uri>().is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")));
        ensure!(is_http, "OTEL_EXPORTER_OTLP_ENDPOINT must be an http:// or https:// URL");
        let protocol = match option("PROTOCOL").as_deref() {
            None | Some("http/json") => Protocol::HttpJson,
            Some("http/protobuf") => Protocol::HttpBinary,
            Some(other) => bail!("OTLP over {other} is not supported; use http/json or http/protobuf"),
        };
        let sampler =
            sampler(variable("TRACES_SAMPLER").as_deref(), variable("TRACES_SAMPLER_ARG").as_deref())?;
        let Some((ratio, parent_based)) = sampler else { return Ok(None) };
        let http = Http::with_tls(option("CERTIFICATE").as_deref().map(Path::new))?;
        let mut otlp = SpanExporter::builder()
            .with_http()
            .with_protocol(protocol)
            .with_http_client(Collector { http, log: Mutex::default() })
            // Its pauses would block a thread of the runtime.
            .with_retry_policy(RetryPolicy::disabled())
            .build()?;
        let resource = Resource::builder_empty()
            .with_service_name(service.to_owned())
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_detector(Box::new(EnvResourceDetector::new()))
            .with_attributes(variable("SERVICE_NAME").map(|name| KeyValue::new("service.name", name)));
        otlp.set_resource(&resource.build());
        Ok(trace::enable(ratio, parent_based).map(|spans| Self { otlp, spans }))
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
        while !stop.is_cancelled() || !self.spans.is_empty() {
            if self.spans.len() < BATCH_MAX {
                stop.run_until_cancelled(tokio::time::sleep(EXPORT_EVERY)).await;
            }
            let spans = std::iter::from_fn(|| self.spans.try_recv().ok());
            let spans: Vec<_> = spans.take(BATCH_MAX).map(convert).collect();
            if !spans.is_empty() && self.otlp.export(spans).await.is_err() {
                stop.run_until_cancelled(tokio::time::sleep(EXPORT_EVERY)).await;
            }
        }
    }
}

fn convert(mut span: SpanData) -> opentelemetry_sdk::trace::SpanData {
    let status = if span.error.is_some() { Status::error("") } else { Status::Unset };
    span.attributes.extend(span.error.map(|error| ("error.type", error.into())));
    let attribute = |(key, value): (&'static str, Value)| match (value.as_i64(), value) {
        (Some(number), _) => KeyValue::new(key, number),
        (None, Value::String(text)) => KeyValue::new(key, text),
        (None, other) => KeyValue::new(key, other.to_string()),
    };
    let (trace_id, span_id) = (span.context.trace_id.into(), span.context.span_id.into());
    opentelemetry_sdk::trace::SpanData {
        span_context: SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, false, TraceState::NONE),
        parent_span_id: span.parent_id.into(),
        parent_span_is_remote: span.kind == trace::SpanKind::Server,
        span_kind: match span.kind {
            trace::SpanKind::Internal => SpanKind::Internal,
            trace::SpanKind::Server => SpanKind::Server,
            trace::SpanKind::Client => SpanKind::Client,
        },
        name: span.name.into(),
        start_time: span.start,
        end_time: span.end.unwrap_or(span.start),
        attributes: span.attributes.into_iter().map(attribute).collect(),
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status,
        instrumentation_scope: InstrumentationScope::builder("borough").build(),
    }
}

/// Logs failed requests, because the exporter's errors leave out their cause.
#[derive(Debug)]
struct Collector {
    http: Http,
    log: Mutex<LogThrottle>,
}

#[async_trait::async_trait]
impl HttpClient for Collector {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let sent = tokio::time::timeout(EXPORT_TIMEOUT, self.http.send(request)).await;
        let sent = sent.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if let Err(error) = &sent
            && self.log.lock().unwrap_or_else(PoisonError::into_inner).record().is_some()
        {
            tracing::warn!("failed to export traces: {error:#}");
        }
        Ok(Response::new(sent?))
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
