//! The worker loop: pulls jobs, runs a handler on each, and keeps their leases until they are acknowledged.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use borough_proto::limits::PULL_EVENTS_MAX;
use futures::future::{join, join_all};
use futures::{StreamExt, stream};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};
use tokio::time::{Instant, sleep};

use super::{Job, Redelivery, Subscription};
use crate::error::Result;

const WAIT: Duration = Duration::from_secs(20);
/// A worker that stops lets its pull finish, because jobs in an abandoned response would each lose an attempt.
const STOPPABLE_WAIT: Duration = Duration::from_secs(1);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

impl Subscription {
    /// Runs `handler` on up to `max` jobs at once, and on the jobs of one id in order. `Ok` acknowledges a job, and
    /// `Err` has it delivered again. Leases are extended meanwhile, so the handler must not block its thread.
    /// Dropping the future abandons its jobs as a crash would, so stop a worker with [`Self::run_until`].
    ///
    /// ```no_run
    /// # async fn run(client: borough_client::Client) -> borough_client::Result<()> {
    /// client.subscription("mailer").run(50, |job| async move {
    ///     println!("{:?}", job.document::<serde_json::Value>()?);
    ///     Ok::<_, borough_client::Error>(())
    /// }).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Errors of [`Self::pull`] that retrying cannot fix. It keeps retrying through outages.
    pub async fn run<F, E>(&self, max: usize, handler: impl Fn(Job) -> F) -> Result<()>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        self.work(max, WAIT, std::future::pending(), handler).await
    }

    /// Like [`Self::run`]. Once `stop` completes, it finishes its jobs, including those of the pull in flight, and
    /// returns. That pull takes about a second, or up to its deadline in an outage.
    ///
    /// # Errors
    /// Those of [`Self::run`].
    pub async fn run_until<F, E>(
        &self,
        max: usize,
        stop: impl Future<Output = ()>,
        handler: impl Fn(Job) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        self.work(max, STOPPABLE_WAIT, stop, handler).await
    }

    async fn work<F, E>(
        &self,
        max: usize,
        wait: Duration,
        stop: impl Future<Output = ()>,
        handler: impl Fn(Job) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let slots = Semaphore::new(max.clamp(1, Semaphore::MAX_PERMITS));
        let mut batches = stream::FuturesUnordered::new();
        let (mut stop, mut pulling) = (Box::pin(stop), Box::pin(self.next_batch(&slots, wait)));
        let result = loop {
            tokio::select! {
                biased;
                () = &mut stop, if !slots.is_closed() => slots.close(),
                pulled = &mut pulling => match pulled {
                    Ok(Some((batch, jobs))) => {
                        batches.push(batch.run(jobs, &handler));
                        pulling.set(self.next_batch(&slots, wait));
                    }
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                },
                Some(()) = batches.next() => {}
            }
        };
        drop(pulling);
        while batches.next().await.is_some() {}
        result
    }

    /// Pulls as many jobs as there are free slots. Once those are closed, it starts no further pull.
    async fn next_batch<'a>(
        &'a self,
        slots: &'a Semaphore,
        wait: Duration,
    ) -> Result<Option<(Batch<'a>, Vec<Job>)>> {
        while slots.acquire().await.is_ok() {
            match self.pull(slots.available_permits().min(PULL_EVENTS_MAX), wait).await {
                Ok(jobs) => {
                    let until = Instant::now() + self.lease;
                    let lease =
                        |job: &Job| (job.ack_id.clone(), Lease { until, slot: slots.try_acquire().ok() });
                    let leases = Mutex::new(jobs.iter().map(lease).collect());
                    return Ok(Some((Batch { subscription: self, leases }, jobs)));
                }
                Err(_) if slots.is_closed() => break,
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "failed to pull; retrying");
                    sleep(error.retry_after().unwrap_or(RETRY_PAUSE)).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

struct Lease<'a> {
    until: Instant,
    slot: Option<SemaphorePermit<'a>>,
}

/// The jobs of one pull.
struct Batch<'a> {
    subscription: &'a Subscription,
    /// By ack id, until the job is acknowledged or given back.
    leases: Mutex<BTreeMap<String, Lease<'a>>>,
}

impl<'a> Batch<'a> {
    async fn run<F, E>(self, jobs: Vec<Job>, handler: &impl Fn(Job) -> F)
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let (done, finished) = mpsc::channel(PULL_EVENTS_MAX);
        let mut by_id: BTreeMap<String, Vec<Job>> = BTreeMap::new();
        for job in jobs {
            by_id.entry(job.id.clone()).or_default().push(job);
        }
        let ids: Vec<_> =
            by_id.into_values().map(|jobs| self.run_in_order(jobs, handler, done.clone())).collect();
        drop(done);
        tokio::select! {
            _ = join(join_all(ids), Box::pin(self.acknowledge(finished))) => {}
            () = Box::pin(self.extend()) => {}
        }
    }

    fn leases(&self) -> MutexGuard<'_, BTreeMap<String, Lease<'a>>> {
        self.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn holds(&self, ack_id: &str) -> bool {
        self.leases().get(ack_id).is_some_and(|lease| lease.until > Instant::now())
    }

    /// Stops at the first job that fails or has lost its lease, and gives it back with those after it.
    async fn run_in_order<F, E>(
        &self,
        jobs: Vec<Job>,
        handler: &impl Fn(Job) -> F,
        done: mpsc::Sender<String>,
    ) where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let mut jobs = jobs.into_iter();
        while let Some(job) = jobs.next() {
            let (id, ack_id, attempt) = (job.id.clone(), job.ack_id.clone(), job.attempt);
            let retry = Arc::clone(&job.retry);
            let log = |error: E| tracing::warn!(subscription = self.subscription.name, id, attempt, %error, "job failed");
            let succeeded = self.holds(&ack_id) && handler(job).await.map_err(log).is_ok();
            if !succeeded {
                let rest: Vec<_> = std::iter::once(ack_id).chain(jobs.map(|job| job.ack_id)).collect();
                return Box::pin(self.give_back(&rest, attempt, retry.get().copied())).await;
            }
            // The receiver outlives all senders.
            let _ = done.send(ack_id).await;
        }
    }

    async fn give_back(&self, ack_ids: &[String], attempt: u32, retry: Option<Redelivery>) {
        let (first, max) = self.subscription.backoff;
        let backoff = first.saturating_mul(2_u32.saturating_pow(attempt.saturating_sub(1))).min(max);
        if let Some(Redelivery::Held(delay)) = retry {
            for ack_id in ack_ids {
                drop(self.leases().get_mut(ack_id).and_then(|lease| lease.slot.take()));
            }
            Box::pin(sleep(delay)).await;
        }
        let _slots: Vec<_> = ack_ids.iter().map(|ack_id| self.leases().remove(ack_id)).collect();
        let result = match retry {
            Some(Redelivery::After(delay)) => self.subscription.retry_after(ack_ids, delay).await,
            Some(Redelivery::Unstarted(delay)) => {
                Box::pin(self.subscription.release_unstarted_for(ack_ids, delay)).await
            }
            Some(Redelivery::Held(_)) => Box::pin(self.subscription.release_unstarted(ack_ids)).await,
            None => self.subscription.extend_lease(ack_ids, backoff).await,
        };
        if let Err(error) = result {
            tracing::warn!(%error, "failed to give jobs back; they return when their leases end");
        }
    }

    /// A failed acknowledgement is resent together with the later ones, so that none overtakes another of its id.
    async fn acknowledge(&self, mut finished: mpsc::Receiver<String>) {
        let mut pending = Vec::new();
        while !pending.is_empty() || finished.recv_many(&mut pending, PULL_EVENTS_MAX).await > 0 {
            pending.extend(std::iter::from_fn(|| finished.try_recv().ok()));
            let mut statuses = self.subscription.acknowledge(&pending).await.unwrap_or_default().into_iter();
            pending.retain(|ack_id| {
                let status = statuses.next().unwrap_or_default();
                if !status.is_ok() {
                    if !status.is_expired() && self.holds(ack_id) {
                        return true;
                    }
                    tracing::warn!(
                        subscription = self.subscription.name,
                        "a finished job lost its lease and may run again"
                    );
                }
                self.leases().remove(ack_id);
                false
            });
            if !pending.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Never returns. An extension that waits for an unavailable shard does not delay the next one.
    async fn extend(&self) {
        let mut extensions = stream::FuturesUnordered::new();
        let mut next = Instant::now() + self.subscription.lease / 3;
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(next) => {
                    next = Instant::now() + self.subscription.lease / 3;
                    extensions.push(self.extend_once());
                }
                Some(()) = extensions.next() => {}
            }
        }
    }

    async fn extend_once(&self) {
        let ack_ids: Vec<_> = self.leases().keys().cloned().collect();
        let (sent, duration) = (Instant::now(), self.subscription.lease);
        let statuses = self.subscription.extend_lease(&ack_ids, duration).await.unwrap_or_default();
        for (ack_id, status) in ack_ids.iter().zip(statuses) {
            match self.leases().get_mut(ack_id) {
                Some(lease) if status.is_ok() => lease.until = lease.until.max(sent + duration),
                Some(lease) if status.is_expired() => lease.until = sent,
                _ => {}
            }
        }
    }
}
