//! What callers do to a cluster through its REST API or the client crate, and how each call goes into the history.
//!
//! A workload knows nothing of faults. It sends what its callers' generators say, one call at a time for each caller, and
//! takes down what the answer means: success, surely not applied, or unknown (I9). After an unknown outcome the caller
//! goes on as another process. How the history is judged is not decided here.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use borough_client::Session;
use borough_proto::limits::LIMIT_FACTOR_MAX;
use borough_proto::rest::error::Outcome;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::checker::combined::Change;
use crate::cluster::Cluster;
use crate::http::{Answer, Http, is_connect};
use crate::record::{Kind, Recorder};

mod append;
pub(crate) mod backup;
mod claims;
pub(crate) mod combined;
mod counter;
mod document;
mod feed;
mod idempotent;
mod indexed;
mod kind;
mod owned;
mod queue;
mod register;
mod rest;
mod rules;
mod scan;
mod session;
mod set;
mod stale;
mod transfer;
mod ttl;

use document::Clients;
pub use document::Through;
pub(crate) use feed::CHANGES_BYTES_MAX;
pub use kind::Workload;

/// What callers wait for an answer: longer than the routers' own deadline, so that a router that lives tells the outcome.
const ANSWER_LIMIT: Duration = Duration::from_secs(11);
/// One caller of four waits no longer than this: its calls are cut in the middle, and their outcome is unknown to it.
const IMPATIENT_LIMIT: Duration = Duration::from_millis(300);
/// Of one page of a listing, before the listing is given up.
const PAGE_ATTEMPTS: u32 = 3;
/// For how long a register is in use.
const KEY_AGE_SECONDS: u64 = 10;
/// So many acknowledged writes a caller remembers.
const SENT_MAX: usize = 200;
/// As many answers that no call may have are told.
const BREACHES_MAX: usize = 5;
/// For the final reads: nothing is broken any more then.
const LAST_READ_LIMIT: Duration = Duration::from_secs(60);

/// How a call ended.
#[derive(Debug, Clone, PartialEq)]
pub enum End {
    Ok(Value),
    /// Surely not applied, and why.
    Fail(String),
    /// Applied now, later or never; and why that is not known.
    Info(String),
    /// Answered as no call of this workload may be, and how.
    Breach(String),
}

impl End {
    /// Of a call that changes something, when nothing was sent yet that does: it was surely not applied.
    fn before_any_write(self) -> Self {
        match self {
            Self::Info(error) => Self::Fail(error),
            Self::Ok(_) | Self::Fail(_) | Self::Breach(_) => self,
        }
    }
}

/// What the callers of a run share.
#[derive(Debug)]
pub struct Site {
    pub workload: Workload,
    pub recorder: Recorder,
    routers: Vec<Http>,
    /// The same for those who do not wait.
    impatient: Vec<Http>,
    /// Absent when calls go over REST.
    clients: Option<Clients>,
    keys: Vec<String>,
    /// Of `feed`. Any caller may continue one.
    watchers: Vec<tokio::sync::Mutex<feed::Watcher>>,
    combined: combined::Shared,
    /// Of `feed`: the most that a shard's limits are multiplied by.
    limit_factor: u32,
    callers: u64,
    seed: u64,
    /// Of `append`: the keys that are in use now. Of `indexed`: queries that temporary indexes have served.
    generation: AtomicU64,
    /// Answers that no call may have, the first of them.
    breaches: Mutex<Vec<String>>,
    begun: Instant,
}

/// One sequential caller.
#[derive(Debug)]
pub struct Caller {
    site: Arc<Site>,
    number: u64,
    process: u64,
    router: usize,
    /// Replaces the routers of the site.
    only_router: Option<Http>,
    values: u64,
    pub rng: StdRng,
    /// The last value and entity tag that it saw, by key.
    seen: HashMap<String, (Value, String)>,
    /// Of its session: over REST its token, else the client's.
    token: Option<String>,
    session: Option<Session>,
    /// Of `append`: length of the longest list in the last transaction.
    longest: usize,
    /// Of `scan`: what it has added and not removed.
    added: Vec<String>,
    /// Of `queue`: the ack ids that it holds.
    leases: Vec<String>,
    /// Its documents in `claims` and `indexed`, by slot.
    owned: HashMap<usize, owned::Owned>,
    /// Its documents in `combined`, by id.
    documents: BTreeMap<String, Change>,
    /// Writes under an idempotency key that were acknowledged, the last of them.
    sent: VecDeque<Sent>,
    /// The place of the key of its last call, if that was answered: of `session`, and of `register` for the faithful.
    answered: Option<usize>,
}

/// A write under an idempotency key that was acknowledged.
#[derive(Debug, Clone)]
struct Sent {
    key: String,
    /// What it was to replace. Empty if `document` is the body of an update or a transaction.
    etag: String,
    document: Value,
    idempotency_key: String,
    /// The entity tag of the answer.
    answered: String,
}

impl Site {
    /// Makes what the workload needs in a whole cluster.
    ///
    /// # Errors
    /// When the cluster does not let it.
    pub async fn prepare(
        workload: Workload,
        cluster: &Cluster,
        through: Through,
        recorder: Recorder,
        callers: u64,
        seed: u64,
    ) -> anyhow::Result<Arc<Self>> {
        let limit = if workload == Workload::Combined { combined::ANSWER_LIMIT } else { ANSWER_LIMIT };
        let routers = callers_of(cluster, limit)?;
        let impatient = callers_of(cluster, IMPATIENT_LIMIT)?;
        let clients = Clients::new(cluster, through)?;
        let first = routers.first().context("no router")?;
        let keys = match workload {
            // They have no final reads: every backup reads everything.
            Workload::Backup | Workload::Combined => Vec::new(),
            Workload::Scan => vec![scan::COLLECTION.to_owned()],
            Workload::Set
            | Workload::Append
            | Workload::Register
            | Workload::Counter
            | Workload::Feed
            | Workload::Idempotent
            | Workload::AppendAcross
            | Workload::Indexed => keys(cluster, workload, 1).await?,
            Workload::Ttl
            | Workload::Session
            | Workload::Stale
            | Workload::Claims
            | Workload::Queue
            | Workload::Transfer
            | Workload::Rules => keys(cluster, workload, 2).await?,
            Workload::Mixed => anyhow::bail!("each part of a mixed workload is prepared separately"),
        };
        let mut watchers = Vec::new();
        let mut breaches = Vec::new();
        let mut combined = combined::Shared::default();
        match workload {
            Workload::Set => first.create_collection(set::COLLECTION, &json!({"sortKey": true})).await?,
            Workload::Append => {
                first.create_collection(append::COLLECTION, &json!({"sortKey": true})).await?
            }
            Workload::Scan => first.create_collection(scan::COLLECTION, &json!({})).await?,
            Workload::Backup => backup::prepare(first).await?,
            Workload::Combined => combined = Box::pin(combined::prepare(first)).await?,
            Workload::Counter => breaches = fill(first, &keys, &json!({"count": 0})).await?,
            Workload::Idempotent => breaches = fill(first, &keys, &json!({"list": []})).await?,
            Workload::Transfer => breaches = fill(first, &keys, &transfer::new_account()).await?,
            Workload::Feed => watchers = feed::prepare(first, &keys).await?,
            Workload::Claims => claims::prepare(first).await?,
            Workload::Rules => rules::prepare(first, &keys).await?,
            Workload::Queue => queue::prepare(first).await?,
            Workload::Indexed => indexed::prepare(first, indexed::keeps_global(seed)).await?,
            Workload::Register
            | Workload::Ttl
            | Workload::Session
            | Workload::Stale
            | Workload::AppendAcross
            | Workload::Mixed => {}
        }
        let generation = AtomicU64::new(0);
        let begun = Instant::now();
        Ok(Arc::new(Self {
            workload,
            recorder,
            routers,
            impatient,
            clients,
            keys,
            watchers,
            combined,
            limit_factor: if cluster.options().start_small { LIMIT_FACTOR_MAX } else { 1 },
            callers,
            seed,
            generation,
            breaches: Mutex::new(breaches),
            begun,
        }))
    }

    /// The caller of this number, below the number of callers; one more makes the final reads.
    pub fn caller(self: &Arc<Self>, number: u64) -> Caller {
        let mixed = self.seed ^ (number + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        Caller {
            site: Arc::clone(self),
            number,
            process: self.recorder.process(),
            router: usize::try_from(number).unwrap_or(0) % self.routers.len(),
            only_router: None,
            values: 0,
            rng: StdRng::seed_from_u64(mixed),
            seen: HashMap::new(),
            token: None,
            session: None,
            longest: 0,
            added: Vec::new(),
            leases: Vec::new(),
            owned: HashMap::new(),
            documents: BTreeMap::new(),
            sent: VecDeque::new(),
            answered: None,
        }
    }

    /// How often the keys have changed.
    fn age(&self) -> u64 {
        let seconds = if self.workload == Workload::Ttl { ttl::KEY_AGE_SECONDS } else { KEY_AGE_SECONDS };
        self.begun.elapsed().as_secs() / seconds
    }

    /// All that have been in use.
    fn all_keys(&self) -> Vec<String> {
        if !self.workload.rotates_keys() {
            return self.keys.clone();
        }
        (0..=self.age()).flat_map(|age| self.keys.iter().map(move |key| of_age(key, age))).collect()
    }

    fn breach(&self, told: String) {
        let mut breaches = self.breaches.lock().unwrap_or_else(PoisonError::into_inner);
        if breaches.len() < BREACHES_MAX {
            breaches.push(told);
        }
    }

    /// Breaches of what every answer must have, and of what answers of this workload may be.
    pub fn faults(&self) -> Vec<String> {
        let breaches = self.breaches.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.routers.iter().chain(&self.impatient).flat_map(Http::faults).chain(breaches).collect()
    }
}

fn callers_of(cluster: &Cluster, limit: Duration) -> anyhow::Result<Vec<Http>> {
    cluster.bases().iter().map(|base| Http::with_limit(base, limit)).collect()
}

/// The keys of registers change as time goes by, as deciding one may take time exponential in its calls of unknown outcome; those of
/// documents with a time to live, so that these are left alone until it is over.
fn of_age(key: &str, age: u64) -> String {
    format!("{key}.{age}")
}

async fn keys(cluster: &Cluster, workload: Workload, per_shard: usize) -> anyhow::Result<Vec<String>> {
    let mut by_shard = cluster.ids_by_shard(workload.name(), per_shard).await?;
    if cluster.options().start_small && by_shard.len() == 1 {
        // As many as eight shards would have.
        by_shard = cluster.ids_by_shard(workload.name(), per_shard * LIMIT_FACTOR_MAX as usize).await?;
    }
    Ok(by_shard.into_values().flatten().collect())
}

/// Writes them for the first time, and gives the answers that say of one that it was there.
async fn fill(http: &Http, keys: &[String], document: &Value) -> anyhow::Result<Vec<String>> {
    let mut breaches = Vec::new();
    for key in keys {
        let answer = http.put(&format!("/v1/users/{key}"), document).send().await?;
        match answer.status {
            201 => {}
            200 => breaches.push(format!("there before anybody wrote it: {answer}")),
            _ => anyhow::bail!("expected 201: {answer}"),
        }
    }
    Ok(breaches)
}

impl Caller {
    /// Makes the next call.
    pub async fn step(&mut self) {
        match self.site.workload {
            Workload::Register | Workload::Mixed => register::step(self).await,
            Workload::Ttl => ttl::step(self).await,
            Workload::Backup => backup::step(self).await,
            Workload::Combined => Box::pin(combined::step(self)).await,
            Workload::Set => set::step(self).await,
            Workload::Counter => counter::step(self).await,
            Workload::Idempotent => idempotent::step(self).await,
            Workload::Append | Workload::AppendAcross => append::step(self).await,
            Workload::Session => session::step(self).await,
            Workload::Stale => stale::step(self).await,
            Workload::Scan => scan::step(self).await,
            Workload::Feed => Box::pin(feed::step(self)).await,
            Workload::Transfer => Box::pin(transfer::step(self)).await,
            Workload::Claims => claims::step(self).await,
            Workload::Queue => Box::pin(queue::step(self)).await,
            Workload::Rules => Box::pin(rules::step(self)).await,
            Workload::Indexed => indexed::step(self).await,
        }
    }

    /// Reads every key, in a cluster that is whole again.
    ///
    /// # Errors
    /// When one is not answered in time.
    pub async fn last_reads(&mut self) -> anyhow::Result<()> {
        for key in self.site.all_keys() {
            let started = Instant::now();
            while !self.last_read(&key).await {
                anyhow::ensure!(
                    started.elapsed() < LAST_READ_LIMIT,
                    "the final read of {key} got no response"
                );
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        Ok(())
    }

    async fn last_read(&mut self, key: &str) -> bool {
        match self.site.workload {
            Workload::Register | Workload::Ttl | Workload::Mixed | Workload::Backup | Workload::Combined => {
                register::read(self, key).await
            }
            Workload::Set => set::read(self, key).await,
            Workload::Counter => counter::read(self, key).await,
            Workload::Idempotent => idempotent::read(self, key).await,
            Workload::Append | Workload::AppendAcross => append::read(self, key).await,
            Workload::Session => session::last_read(self, key).await,
            Workload::Stale => stale::read(self, key, 0).await,
            Workload::Scan => scan::scan(self).await,
            Workload::Feed => Box::pin(feed::last_read(self, key)).await,
            Workload::Transfer => transfer::audit(self).await,
            Workload::Claims => claims::last_read(self, key).await,
            Workload::Queue => Box::pin(queue::last_read(self, key)).await,
            Workload::Rules => rules::audit(self).await,
            Workload::Indexed => indexed::last_read(self, key).await,
        }
    }

    /// One of the keys.
    fn key(&mut self) -> String {
        let at = self.rng.random_range(0..self.site.keys.len().max(1));
        self.key_at(at)
    }

    /// The place of one of the keys; with the probability `again` that of its last call, if that was answered.
    fn place(&mut self, again: f64) -> usize {
        let any = self.rng.random_range(0..self.site.keys.len().max(1));
        self.answered.filter(|_| self.rng.random_bool(again)).unwrap_or(any)
    }

    /// One of those that were in use up to `ages` ages ago.
    fn earlier_key(&mut self, ages: u64) -> String {
        let at = self.rng.random_range(0..self.site.keys.len().max(1));
        let age = self.site.age().saturating_sub(self.rng.random_range(0..=ages));
        of_age(&self.site.keys.get(at).cloned().unwrap_or_default(), age)
    }

    fn key_at(&self, at: usize) -> String {
        let key = self.site.keys.get(at).cloned().unwrap_or_default();
        if self.site.workload.rotates_keys() { of_age(&key, self.site.age()) } else { key }
    }

    /// A number that no caller of the run has had.
    fn value(&mut self) -> u64 {
        self.values += 1;
        self.values * (self.site.callers + 1) + self.number
    }

    /// A text that no caller of the run has had.
    fn unique(&mut self) -> String {
        let value = self.value();
        format!("{}-{value}", self.site.seed)
    }

    /// Half of them are marked as random, which spares their claims.
    fn idempotency_key(&mut self) -> String {
        let prefix =
            if self.values.is_multiple_of(2) { borough_proto::data::idempotency::RANDOM_PREFIX } else { "" };
        format!("{prefix}{}", self.unique())
    }

    fn remember(&mut self, sent: Sent) {
        if self.sent.len() >= SENT_MAX {
            self.sent.pop_front();
        }
        self.sent.push_back(sent);
    }

    /// One of the writes that it remembers.
    fn sent_before(&mut self) -> Option<Sent> {
        let at = self.rng.random_range(0..self.sent.len().max(1));
        self.sent.get(at).cloned()
    }

    fn is_impatient(&self) -> bool {
        // Whoever makes the final reads waits. So do the callers of `combined`, which hang up by themselves.
        (self.number % 4 == 3 || self.is_faithful())
            && self.number < self.site.callers
            && self.site.workload != Workload::Combined
    }

    /// Of `register`: two of six callers only read, wait for none, stay with their router whatever it answers, and mostly
    /// with a key that it answers. So there is one to see what a leader answers that is cut off together with a router.
    fn is_faithful(&self) -> bool {
        self.site.workload == Workload::Register
            && matches!(self.number % 6, 1 | 2)
            && self.number < self.site.callers
    }

    fn http(&self) -> Http {
        let routers = if self.is_impatient() { &self.site.impatient } else { &self.site.routers };
        // Never empty; see `Site::prepare`.
        self.only_router
            .as_ref()
            .or(routers.get(self.router))
            .or(routers.first())
            .cloned()
            .unwrap_or_else(|| unreachable!())
    }

    fn begin(&self, f: &str, key: &str, input: Value) {
        self.site.recorder.invoke(self.process, f, key, input);
    }

    /// Takes the end of the call down; whether it was a success.
    fn end(&mut self, f: &str, key: &str, input: Value, end: End) -> bool {
        let (kind, value, error) = match end {
            End::Ok(value) => (Kind::Ok, value, None),
            End::Fail(error) => (Kind::Fail, input, Some(error)),
            End::Info(error) => (Kind::Info, input, Some(error)),
            End::Breach(error) => {
                self.site.breach(format!("{f} of {key}: {error}"));
                (Kind::Info, input, Some(error))
            }
        };
        self.site.recorder.end(self.process, kind, f, key, value, error);
        if kind == Kind::Info {
            self.process = self.site.recorder.process();
        }
        kind == Kind::Ok
    }

    /// [`Self::end`] for a call that returns a value.
    fn finish(&mut self, f: &str, key: &str, input: Value, result: Result<Value, End>) -> bool {
        self.end(f, key, input, result.map_or_else(|end| end, End::Ok))
    }

    /// What an answer means when `success` are the statuses of success; another router is asked next time when this one
    /// did not get through.
    fn judge(&mut self, answer: anyhow::Result<Answer>, success: &[u16]) -> Result<Answer, End> {
        if !self.is_faithful() && !answer.as_ref().is_ok_and(|answer| answer.status < 500) {
            self.router = (self.router + 1) % self.site.routers.len().max(1);
        }
        match answer {
            Ok(answer) if success.contains(&answer.status) => Ok(answer),
            Ok(answer) => {
                let problem = answer.problem(answer.status).ok();
                let refused = problem.is_some_and(|problem| problem.outcome == Outcome::NotApplied);
                Err(match (refused, answer.status) {
                    (true, 409 | 412) => End::Fail("precondition".to_owned()),
                    // Refused as wrong, which no request here is.
                    (_, 400..=499) if !matches!(answer.status, 404 | 408 | 429) => {
                        End::Breach(answer.to_string())
                    }
                    (true, _) => End::Fail(answer.to_string()),
                    (false, _) => End::Info(answer.to_string()),
                })
            }
            Err(error) if is_connect(&error) => Err(End::Fail(format!("{error:#}"))),
            Err(error) => Err(End::Info(format!("{error:#}"))),
        }
    }
}

/// A number in a document.
fn number(document: &Value, field: &str) -> Result<u64, End> {
    let found = document.get(field).and_then(Value::as_u64);
    found.ok_or_else(|| End::Breach(format!("no {field} in {document}")))
}

#[cfg(test)]
mod tests;
