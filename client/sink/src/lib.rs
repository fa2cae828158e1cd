//! Delivers change events to webhooks, Kafka and PostgreSQL, at least once and in order for each id.
//!
//! Each sink is a worker of a subscription, which holds all progress. Any number of processes can share one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use borough_client::{Change, Client, Job, Json};
use borough_net::backoff::Backoff;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

mod config;
mod failures;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "postgres")]
mod postgres;
#[cfg(test)]
mod tests;
mod webhook;

pub use config::Config;
use failures::Failures;

/// The first and the longest delay before a failed event is sent again.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(60));
const PAUSE_MAX: Duration = Duration::from_secs(5);
const GONE: &str = "the receiver answered 410 Gone; correct `url`, or remove the sink and its subscription";

/// The sinks of one file, ready to run.
pub struct Sinks {
    sinks: Vec<Sink>,
    #[cfg(feature = "postgres")]
    postgres: Vec<postgres::Postgres>,
    lease: Duration,
}

struct Sink {
    subscription: String,
    concurrency: usize,
    destination: Destination,
    failures: Mutex<Failures>,
    paused_until: Mutex<Instant>,
    gone: AtomicBool,
}

/// What a destination says about an event, unless the delivery fails.
enum Reply {
    Delivered,
    /// Send nothing for this long, then send the event again.
    RetryAfter(Duration),
    /// Send nothing more.
    Gone,
}

/// A failure that any event would have met, so it costs no attempt.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Outage(String);

/// A failure that is an [`Outage`], unless the fate of other events shows that this one causes it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Unavailable(String);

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
        #[cfg(not(feature = "postgres"))]
        if let Some(table) = config.tables.postgres.first() {
            let cause = borough_proto::health::build_info::missing_feature("PostgreSQL support", "postgres");
            return Err(config.error(table.url.span(), cause));
        }
        Ok(Self {
            sinks,
            #[cfg(feature = "postgres")]
            postgres: postgres::Postgres::all(config)?,
            lease: config.tables.lease.0,
        })
    }

    /// Runs until `stop`, then finishes the deliveries in progress. Outages on either side are retried.
    ///
    /// # Errors
    /// When a subscription is missing, forbidden or has dropped events, which stops all sinks. When a webhook answers 410,
    /// only its own sink stops, and the error is returned once the others have stopped too.
    pub async fn run(&self, client: &Client, stop: &CancellationToken) -> Result<()> {
        let stop_all = &stop.child_token();
        let workers = self.sinks.iter().map(|sink| async move {
            tracing::info!(subscription = sink.subscription, "sink started");
            let stop = &stop_all.child_token();
            let worker = client.subscription(&sink.subscription).lease(self.lease).backoff(RETRY.0, RETRY.1);
            let result =
                worker.run_until(sink.concurrency, stop.cancelled(), |job| sink.handle(job, stop)).await;
            let context = || format!("sink {} stopped", sink.subscription);
            result.inspect_err(|_| stop_all.cancel()).with_context(context)?;
            if sink.gone.load(Ordering::Relaxed) { Err(anyhow!(GONE).context(context())) } else { Ok(()) }
        });
        #[cfg(feature = "postgres")]
        let workers = {
            use futures::future::Either;
            let tables = self.postgres.iter().map(|sink| async move {
                let result = sink.run(client, stop_all).await.inspect_err(|_| stop_all.cancel());
                result.with_context(|| format!("sink {} stopped", sink.subscription))
            });
            workers.map(Either::Left).chain(tables.map(Either::Right)).collect::<Vec<_>>()
        };
        futures::future::join_all(workers).await.into_iter().collect()
    }
}

impl Sink {
    fn new(subscription: &str, concurrency: usize, destination: Destination) -> Self {
        Self {
            subscription: subscription.to_owned(),
            concurrency,
            destination,
            failures: Mutex::default(),
            paused_until: Mutex::new(Instant::now()),
            gone: AtomicBool::new(false),
        }
    }

    /// The worker logs the error and schedules the retry.
    async fn handle(&self, job: Job, stop: &CancellationToken) -> Result<(), String> {
        let change: Change<Json> = serde_json::from_str(job.event.get())
            .map_err(|error| format!("cannot decode the event: {error}"))?;
        let sent = Instant::now();
        if let Err(error) = self.deliver(&job, &change, stop).await {
            let is_outage = if error.is::<Unavailable>() {
                !self.failures.lock().blames(&job.id, &change.event_id, sent, Instant::now())
            } else {
                error.is::<Outage>()
            };
            let (pause, delay) = self.failures.lock().add(&job.id, is_outage, Instant::now());
            stop.run_until_cancelled(sleep(pause)).await;
            if !is_outage {
                return Err(format!("{error:#}; the event is kept"));
            }
            // Without jitter, an event that crashes the receiver could come just before the others every time.
            let spread = |delay| Backoff { first: delay, max: delay }.pause(0);
            // A delay frees the slot for other ids. But a delayed job would leave the queue, and its id's other items overtake it.
            match change.sort {
                None => job.mark_unstarted_for(spread(delay)),
                Some(_) if stop.is_cancelled() => job.mark_unstarted(),
                Some(_) => job.mark_unstarted_in_order(spread(delay.min(PAUSE_MAX))),
            }
            return Err(format!("{error:#}; the event is kept, and has used up no attempt"));
        }
        if let Some(failures) = self.failures.lock().succeed(&job.id, sent, Instant::now()) {
            tracing::info!(subscription = self.subscription, failures, "deliveries succeed again");
        }
        Ok(())
    }

    /// The event keeps its lease during a pause. If the sink stops before it can send the event, that costs no attempt.
    async fn deliver(&self, job: &Job, change: &Change<Json>, stop: &CancellationToken) -> Result<()> {
        loop {
            if self.gone.load(Ordering::Relaxed) {
                job.mark_unstarted();
                bail!(GONE);
            }
            let until = *self.paused_until.lock();
            if until > Instant::now() {
                if stop.run_until_cancelled(tokio::time::sleep_until(until)).await.is_none() {
                    job.mark_unstarted();
                    bail!("the sink stopped during a pause");
                }
                continue;
            }
            match self.destination.deliver(change, job.event.get()).await? {
                Reply::Delivered => return Ok(()),
                Reply::RetryAfter(pause) => self.pause(pause),
                Reply::Gone => {
                    if !self.gone.swap(true, Ordering::Relaxed) {
                        tracing::error!(subscription = self.subscription, "stopping the sink: {GONE}");
                    }
                    stop.cancel();
                    bail!(GONE);
                }
            }
        }
    }

    fn pause(&self, pause: Duration) {
        let (now, mut until) = (Instant::now(), self.paused_until.lock());
        if *until <= now {
            tracing::warn!(
                subscription = self.subscription,
                ?pause,
                "pausing, as the receiver asks with Retry-After"
            );
        }
        *until = (*until).max(now + pause);
    }
}

impl Destination {
    #[cfg(feature = "kafka")]
    fn kafka(config: &Config, table: &config::Kafka) -> Result<Self> {
        Ok(Self::Kafka(Box::new(kafka::Kafka::new(config, table)?)))
    }

    #[cfg(not(feature = "kafka"))]
    fn kafka(config: &Config, table: &config::Kafka) -> Result<Self> {
        let cause = borough_proto::health::build_info::missing_feature("Kafka support", "kafka");
        Err(config.error(table.brokers.span(), cause))
    }

    async fn deliver(&self, change: &Change<Json>, event: &str) -> Result<Reply> {
        match self {
            Self::Webhook(webhook) => webhook.deliver(change, event).await,
            #[cfg(feature = "kafka")]
            Self::Kafka(kafka) => Box::pin(kafka.deliver(change, event)).await.map(|()| Reply::Delivered),
        }
    }
}

fn backoff(failures: u32) -> Duration {
    RETRY.0.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(RETRY.1)
}
