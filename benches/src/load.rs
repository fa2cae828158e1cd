//! A load on a service: closed loop (each connection sends when it has its answer) or open loop.
//!
//! In the open loop requests are due at fixed times whatever the answers do, and latency counts from the time
//! a request was due: a stall is paid for by every request that waited for it (no coordinated omission).

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use http::StatusCode;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::connection::{Answer, Connection};
use crate::mix::{Kind, Mix};
use crate::options::Options;
use crate::report::{Record, Report};
use crate::schedule::Schedule;
use crate::service::Service;
use crate::template::Fill;
use crate::zipf::Zipf;

/// Why a request that was due was never sent.
const NOT_SENT: &str = "due but not sent: the connections could not hold the rate";

/// Why an answer that looks good is none; behind the name of its kind.
const UNEXPECTED: &str = ": an answer lacks what it should hold";

/// How far a load is, for who watches it.
#[derive(Debug, Default)]
pub struct Progress {
    answered: AtomicU64,
    failed: AtomicU64,
}

impl Progress {
    /// Requests answered as they should since the beginning, whether they are measured or not.
    pub fn answered(&self) -> u64 {
        self.answered.load(Ordering::Relaxed)
    }

    /// Requests that failed, likewise.
    pub fn failed(&self) -> u64 {
        self.failed.load(Ordering::Relaxed)
    }

    fn count(&self, good: bool) {
        let counter = if good { &self.answered } else { &self.failed };
        counter.fetch_add(1, Ordering::Relaxed);
    }
}

/// A load on a service, ready to be run.
#[derive(Debug)]
pub struct Load {
    plan: Arc<Plan>,
    options: Options,
}

impl Load {
    /// A load as `options` say on `service`.
    ///
    /// # Errors
    /// When the options make no sense, or the service has no request for what they ask for.
    pub fn new(service: Service, options: Options) -> Result<Self> {
        service.covers(&options.mix, options.preload()).map_err(|fault| anyhow!(fault))?;
        let plan = Plan {
            service,
            keys: Zipf::new(options.keys, options.zipf).map_err(|fault| anyhow!(fault))?,
            timeout: seconds("the timeout", options.timeout)?,
            may_be_absent: options.no_preload || options.mix.has(Kind::Delete),
            batch: options.batch,
            value_bytes: options.value_bytes,
            progress: Progress::default(),
        };
        Ok(Self { plan: Arc::new(plan), options })
    }

    /// How far it is.
    pub fn progress(&self) -> &Progress {
        &self.plan.progress
    }

    /// Writes every document once. A write that gets no answer is sent to the other servers.
    ///
    /// # Errors
    /// When a write is not answered as it should.
    pub async fn preload(&self) -> Result<Report> {
        let next = Arc::new(AtomicU64::new(0));
        let start = Instant::now();
        let (mut workers, record) = (JoinSet::new(), Shared::default());
        let keys = self.options.keys;
        for number in 0..self.options.connections {
            let next = Arc::clone(&next);
            let mut worker = self.worker(number, &record)?;
            workers.spawn(async move {
                loop {
                    let key = next.fetch_add(1, Ordering::Relaxed);
                    if key >= keys || worker.record.lock().has_failures() {
                        return Ok(());
                    }
                    let now = Instant::now();
                    let attempts = u32::try_from(worker.plan.service.target_count())?;
                    let give_up = now + worker.plan.timeout * attempts;
                    worker
                        .send(Kind::Put, &[key], Sending { since: now, measured: true, give_up, attempts })
                        .await?;
                }
            });
        }
        join(workers).await?;
        let report = Report::new(None, self.options.connections, start.elapsed(), record.take());
        ensure!(report.failed() == 0, "writing the documents failed:\n{report}");
        Ok(report)
    }

    /// Runs the load for the warm-up and the seconds asked for. Ends at the latest one timeout after that.
    ///
    /// # Errors
    /// When a request cannot be made. Failed requests are in the report.
    pub async fn measure(&self) -> Result<Report> {
        let Options { rate, connections, .. } = self.options;
        let warm_up = seconds("the warm-up", self.options.warm_up)?;
        let measured = seconds("the time to measure", self.options.seconds)?;
        let first = Instant::now() + warm_up;
        let times = Times { first, end: first + measured, give_up: first + measured + self.plan.timeout };
        let schedule = rate.map(|rate| Arc::new(Schedule::new(rate, warm_up, measured)));
        ensure!(
            schedule.as_ref().is_none_or(|schedule| schedule.is_measured()),
            "--rate is too low to send any request within --seconds"
        );
        let (mut workers, record) = (JoinSet::new(), Shared::default());
        for number in 0..connections {
            let worker = self.worker(number, &record)?;
            match &schedule {
                Some(schedule) => drop(workers.spawn(worker.open_loop(Arc::clone(schedule), times))),
                None => drop(workers.spawn(worker.closed_loop(times))),
            }
        }
        if let Some(schedule) = schedule.clone() {
            std::thread::spawn(move || schedule.release(connections));
        }
        let joined = join(workers).await;
        if let Some(schedule) = &schedule {
            schedule.close();
        }
        joined?;
        let mut record = record.take();
        for _ in 0..schedule.map_or(0, |schedule| schedule.left()) {
            record.failed(NOT_SENT);
        }
        let elapsed = Instant::now().saturating_duration_since(first);
        Ok(Report::new(rate, connections, elapsed, record))
    }

    fn worker(&self, number: usize, record: &Shared) -> Result<Worker> {
        let target = self.plan.service.target(number).context("no server to benchmark")?;
        let seed = self.options.seed.wrapping_mul(0x9e37_79b9).wrapping_add(number as u64);
        Ok(Worker {
            plan: Arc::clone(&self.plan),
            mix: self.options.mix.clone(),
            connection: Connection::new(target.clone()),
            server: number,
            rng: StdRng::seed_from_u64(seed),
            record: record.clone(),
        })
    }
}

/// What all connections go by.
#[derive(Debug)]
struct Plan {
    service: Service,
    keys: Zipf,
    batch: usize,
    value_bytes: usize,
    timeout: Duration,
    may_be_absent: bool,
    progress: Progress,
}

fn seconds(what: &str, value: f64) -> Result<Duration> {
    Duration::try_from_secs_f64(value).with_context(|| format!("{what}: {value} seconds"))
}

async fn join(mut workers: JoinSet<Result<()>>) -> Result<()> {
    while let Some(ended) = workers.join_next().await {
        ended.context("a connection task failed")??;
    }
    Ok(())
}

/// One record for all connections. A histogram for each would take a gigabyte with 8,000 of them.
#[derive(Default, Clone)]
struct Shared(Arc<Mutex<Record>>);

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Record> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> Record {
        std::mem::take(&mut self.lock())
    }
}

#[derive(Debug, Clone, Copy)]
struct Times {
    /// The warm-up is over.
    first: Instant,
    /// No request is due from here on.
    end: Instant,
    /// Nothing is sent from here on, due or not, and no answer waited for.
    give_up: Instant,
}

/// How one request is sent.
#[derive(Debug, Clone, Copy)]
struct Sending {
    /// What its latency counts from.
    since: Instant,
    measured: bool,
    /// No answer is waited for from here on, nor longer than the timeout.
    give_up: Instant,
    /// How many servers may be tried. A measurement tries one, so that its report has every failure.
    attempts: u32,
}

/// A connection and what became of its requests.
struct Worker {
    plan: Arc<Plan>,
    mix: Mix,
    connection: Connection,
    /// Selects the connection's server. It advances whenever a request gets no answer.
    server: usize,
    rng: StdRng,
    record: Shared,
}

impl Worker {
    async fn closed_loop(mut self, times: Times) -> Result<()> {
        loop {
            let now = Instant::now();
            if now >= times.end {
                return Ok(());
            }
            let sending =
                Sending { since: now, measured: now >= times.first, give_up: times.give_up, attempts: 1 };
            self.send_any(sending).await?;
        }
    }

    async fn open_loop(mut self, schedule: Arc<Schedule>, times: Times) -> Result<()> {
        while let Some((due, measured)) = schedule.take().await {
            let now = Instant::now();
            if now >= times.give_up {
                if measured {
                    self.record.lock().failed(NOT_SENT);
                }
                return Ok(());
            }
            // What the warm-up could not send is no debt of what is measured.
            if measured || now < times.first {
                self.send_any(Sending { since: due, measured, give_up: times.give_up, attempts: 1 }).await?;
            }
        }
        Ok(())
    }

    async fn send_any(&mut self, sending: Sending) -> Result<()> {
        let kind = self.mix.sample(&mut self.rng);
        let count = if kind == Kind::BatchGet { self.plan.batch } else { 1 };
        let keys: Vec<u64> = (0..count).map(|_| self.plan.keys.sample(&mut self.rng)).collect();
        self.send(kind, &keys, sending).await
    }

    async fn send(&mut self, kind: Kind, keys: &[u64], sending: Sending) -> Result<()> {
        let (plan, Sending { since, measured, give_up, mut attempts }) = (&self.plan, sending);
        let template = plan.service.template(kind).context("no such request")?;
        let fill = Fill { keys, value_bytes: plan.value_bytes, random: self.rng.random() };
        let expect = template.expect().filter(|_| !plan.may_be_absent);
        let answer = loop {
            let target = self.connection.target();
            let request = plan.service.request(template, target, &fill).context("cannot build a request")?;
            let patience = plan.timeout.min(give_up.saturating_duration_since(Instant::now()));
            let answer = self.connection.send(request, expect.is_some(), patience).await;
            if answer.is_err() {
                self.server += 1;
                let next = plan.service.target(self.server).context("no server to benchmark")?;
                self.connection = Connection::new(next.clone());
            }
            attempts -= 1;
            if answer.is_ok() || attempts == 0 {
                break answer;
            }
        };
        let latency = since.elapsed();
        if measured && matches!(answer, Ok(Answer { status: StatusCode::SERVICE_UNAVAILABLE, .. })) {
            self.record.lock().refused(latency);
        }
        let fault = match answer {
            Ok(Answer { status, from_router: false, .. })
                if plan.service.is_borough && (status.is_success() || status == StatusCode::NOT_FOUND) =>
            {
                Some(format!(": {} is not a Borough router", self.connection.target().authority()))
            }
            Ok(Answer { status: StatusCode::NOT_FOUND, .. }) if plan.may_be_absent && kind != Kind::Put => {
                if measured {
                    self.record.lock().absent();
                }
                None
            }
            Ok(answer) => match (answer.fault(), expect) {
                (Some(fault), _) => Some(format!(" answered {fault}")),
                (None, Some(text)) if !answer.holds(text, keys.len()) => Some(UNEXPECTED.to_owned()),
                (None, _) => None,
            },
            Err(failure) => Some(format!(": {}", failure.name())),
        };
        plan.progress.count(fault.is_none());
        match fault {
            None if measured => self.record.lock().answered(kind, latency),
            Some(fault) if measured => self.record.lock().failed(&format!("{}{fault}", kind.name())),
            None | Some(_) => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
