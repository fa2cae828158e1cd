//! Sets up a service's build metric and its trace export.

use crate::exit::Failure;

#[cfg(feature = "otlp")]
mod otlp;

/// Runs `service`, and exports its traces if the environment names a collector.
///
/// # Errors
/// That of `service`.
pub async fn run(name: &str, service: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    borough_proto::metrics::recorder::set_build(env!("CARGO_PKG_VERSION"), env!("BUILD_COMMIT"));
    #[cfg(feature = "otlp")]
    match otlp::Exporter::from_environment(name) {
        Ok(Some(exporter)) => return exporter.run_beside(service).await,
        Ok(None) => {}
        // Platforms set these variables for every process, so they must not keep one from starting.
        Err(error) => tracing::warn!(target: "borough::telemetry", "tracing is off: {error:#}"),
    }
    #[cfg(not(feature = "otlp"))]
    if std::env::var_os("OTEL_EXPORTER_OTLP_ENDPOINT").is_some() {
        tracing::warn!(target: "borough::telemetry", "tracing is off: {name} was built without `--features otlp`");
    }
    service.await
}
