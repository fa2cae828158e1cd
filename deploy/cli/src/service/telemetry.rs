//! Sets up a service's trace export.

use crate::exit::Failure;

#[cfg(feature = "otlp")]
mod otlp;

/// Runs `service`, and exports its traces if the environment names a collector.
///
/// # Errors
/// That of `service`.
pub async fn run(name: &str, service: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    #[cfg(feature = "otlp")]
    match otlp::Exporter::from_environment(name) {
        Ok(Some(exporter)) => return exporter.run_beside(service).await,
        Ok(None) => {}
        // Platforms set these variables for every process, so they must not keep one from starting.
        Err(error) => tracing::warn!("tracing is off: {error:#}"),
    }
    #[cfg(not(feature = "otlp"))]
    if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
        let cause = borough_proto::health::build_info::missing_feature("OpenTelemetry support", "otlp");
        tracing::warn!("tracing is off in {name}: {cause}");
    }
    service.await
}
