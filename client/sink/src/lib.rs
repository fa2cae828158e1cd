//! Delivers change events to webhooks and Kafka, at least once and in order for each id.
//!
//! Each sink is a worker of a subscription, which holds all progress. Any number of processes can share one.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use borough_client::{Client, Job};
use tokio_util::sync::CancellationToken;

mod config;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(test)]
mod tests;
mod webhook;

pub use config::Config;

/// The first and the longest delay before a failed event is sent again.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
/// While every delivery fails, each failure slows the whole sink down by this much, up to [`PAUSE_MAX`].
const PAUSE_STEP: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The sinks of one file, ready to run.
pub struct Sinks {
    sinks: Vec<Sink>,
    lease: Duration,
}

struct Sink {
    subscription: String,
    concurrency: usize,
    destination: Destination,
    failures_in_a_row: AtomicU32,
}

enum Destination {
    Webhook(Box<webhook::Webhook>),
    #[cfg(feature = "kafka")]
    Kafka(Box<kafka::Kafka>),
}

impl Sinks {
    /// Checks the settings and reads the secrets and certificates, without connecting to anything.
    ///
    /// # Errors
    /// The file, the line and what is wrong there.
    pub fn new(config: &Config) -> Result<Self> {
        let mut sinks = Vec::new();
        for table in &config.tables.webhook {
            let destination = Destination::Webhook(Box::new(webhook::Webhook::new(config, table)?));
            sinks.push(Sink::new(
                table.subscription.get_ref(),
                table.concurrency.map_or(16, |count| count.0),
                destination,
            ));
        }
        for table in &config.tables.kafka {
            let destination = Destination::kafka(config, table)?;
            sinks.push(Sink::new(
                table.subscription.get_ref(),
                table.concurrency.map_or(256, |count| count.0),
                destination,
            ));
        }
        Ok(Self { sinks, lease: config.tables.lease.0 })
    }

    /// Runs until `stop`, then finishes the deliveries in progress. Outages on either side are retried.
    ///
    /// # Errors
    /// When a subscription is missing, forbidden or has dropped events. That stops all sinks.
    pub async fn run(&self, client: &Client, stop: &CancellationToken) -> Result<()> {
        let stop = &stop.child_token();
        let workers = self.sinks.iter().map(|sink| async move {
            let _stop_others = stop.clone().drop_guard();
            tracing::info!(subscription = sink.subscription, "sink started");
            let worker = client.subscription(&sink.subscription).lease(self.lease).backoff(RETRY.0, RETRY.1);
            let result =
                worker.run_until(sink.concurrency, stop.cancelled(), |job| sink.handle(job, stop)).await;
            result.with_context(|| format!("sink {} stopped", sink.subscription))
        });
        futures::future::join_all(workers).await.into_iter().collect()
    }
}

impl Sink {
    fn new(subscription: &str, concurrency: usize, destination: Destination) -> Self {
        Self {
            subscription: subscription.to_owned(),
            concurrency,
            destination,
            failures_in_a_row: AtomicU32::new(0),
        }
    }

    /// The worker logs the error and schedules the retry.
    async fn handle(&self, job: Job, stop: &CancellationToken) -> Result<(), String> {
        let Err(error) = self.destination.deliver(job.event.get()).await else {
            let failures = self.failures_in_a_row.swap(0, Ordering::Relaxed);
            if failures > 0 {
                tracing::info!(subscription = self.subscription, failures, "deliveries succeed again");
            }
            return Ok(());
        };
        // Otherwise a large backlog would hit a failing destination at full speed.
        let pause = PAUSE_MAX.min(PAUSE_STEP * self.failures_in_a_row.fetch_add(1, Ordering::Relaxed));
        stop.run_until_cancelled(tokio::time::sleep(pause)).await;
        Err(format!("{error:#}; the event is kept"))
    }
}

impl Destination {
    #[cfg(feature = "kafka")]
    fn kafka(config: &Config, table: &config::Kafka) -> Result<Self> {
        Ok(Self::Kafka(Box::new(kafka::Kafka::new(config, table)?)))
    }

    #[cfg(not(feature = "kafka"))]
    fn kafka(config: &Config, table: &config::Kafka) -> Result<Self> {
        let cause = "this build has no Kafka support; use a release, or build with `--features kafka`";
        Err(config.error(table.brokers.span(), cause))
    }

    async fn deliver(&self, event: &str) -> Result<()> {
        let change = serde_json::from_str(event).context("cannot decode the event")?;
        match self {
            Self::Webhook(webhook) => webhook.deliver(&change, event).await,
            #[cfg(feature = "kafka")]
            Self::Kafka(kafka) => Box::pin(kafka.deliver(&change, event)).await,
        }
    }
}
