//! Combines concurrent reads by key. "Combined reads" in docs/internals/protocols.md explains the rules.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use borough_proto::data::document::{flags, inspect_unbounded, present};
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{BatchGetRequest, BatchKey};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::health::lock;
use super::lanes::Lanes;
use super::{Method, Rest, decoded, document, read};
use crate::document::RawDoc;
use crate::error::Result;
use crate::request::encode;
use crate::transport::{BatchItem, BatchReply, Call, Key};

const KEYS_MAX: usize = 32;
const BATCHES_MAX: usize = 64;
/// A router fails the keys that it has not read by then, and returns the others.
const ROUTER_TIME: Duration = Duration::from_millis(250);

/// What the reads of one batch have in common.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Kind {
    is_single: bool,
    collection: String,
    max_stale: Option<Duration>,
    /// The address of its state.
    session: Option<usize>,
}

/// Dropping it leaves the read to a request of its own.
#[derive(Debug)]
struct Waiting {
    key: BatchKey,
    until: Instant,
    found: oneshot::Sender<Option<RawDoc>>,
}

#[derive(Debug)]
pub(crate) struct Reads {
    lanes: Lanes,
    /// For batches of one key, which must not delay the others.
    side_lanes: Lanes,
    connections: Semaphore,
    /// The batches that more reads can join.
    open: Mutex<HashMap<Kind, mpsc::Sender<Waiting>>>,
    /// Each batch has a task, so that it depends on none of its callers.
    batches: Mutex<JoinSet<()>>,
}

impl Default for Reads {
    fn default() -> Self {
        Self {
            lanes: Lanes::default(),
            side_lanes: Lanes::default(),
            connections: Semaphore::new(BATCHES_MAX),
            open: Mutex::default(),
            batches: Mutex::default(),
        }
    }
}

impl Rest {
    pub async fn get(self: &Arc<Self>, call: &Call, key: &Key) -> Result<Option<RawDoc>> {
        let mut out = document(call, key)?;
        let lane = (!call.stored && !self.is_crowded()).then(|| self.reads.lanes.try_acquire()).flatten();
        if lane.is_none() && !call.stored {
            let start = Instant::now();
            let until = start + call.deadline;
            let mut found = self.join(call, key, until, false).await;
            if found.is_none() && self.is_crowded() {
                found = self.join(call, key, until, true).await;
            }
            if let Some(found) = found {
                return Ok(found);
            }
            out.waited = start.elapsed();
        }
        Ok(self.find(call, &out, None).await?.map(|found| found.document))
    }

    fn is_crowded(&self) -> bool {
        self.connections.available_permits() == 0
    }

    /// The read's result, if a batch has one within half of its time.
    async fn join(
        self: &Arc<Self>,
        call: &Call,
        key: &Key,
        until: Instant,
        is_single: bool,
    ) -> Option<Option<RawDoc>> {
        let Key { collection, id, sort } = key.clone();
        let session = call.session.as_ref().map(|state| Arc::as_ptr(state).addr());
        let key = match sort {
            Some(sort) => BatchKey::Sorted { id, sort },
            None => BatchKey::Id(id),
        };
        let (found, result) = oneshot::channel();
        let kind = Kind { is_single, collection, max_stale: call.max_stale, session };
        self.enqueue(call, kind, Waiting { key, until, found });
        timeout(until.saturating_duration_since(Instant::now()) / 2, result).await.ok()?.ok()
    }

    fn enqueue(self: &Arc<Self>, call: &Call, kind: Kind, waiting: Waiting) {
        let mut open = lock(&self.reads.open);
        if let Some(Ok(place)) = open.get(&kind).map(mpsc::Sender::try_reserve) {
            return place.send(waiting);
        }
        let (sender, batch) = mpsc::channel(if kind.is_single { 1 } else { KEYS_MAX });
        drop(sender.try_send(waiting));
        open.insert(kind.clone(), sender);
        let mut tasks = lock(&self.reads.batches);
        while tasks.try_join_next().is_some() {}
        tasks.spawn(Arc::clone(self).run(call.clone(), kind, batch));
    }

    async fn run(self: Arc<Self>, call: Call, kind: Kind, mut batch: mpsc::Receiver<Waiting>) {
        let _connection = self.reads.connections.acquire().await;
        let _lane = if kind.is_single { &self.reads.side_lanes } else { &self.reads.lanes }.acquire().await;
        {
            let mut open = lock(&self.reads.open);
            batch.close();
            if open.get(&kind).is_some_and(mpsc::Sender::is_closed) {
                open.remove(&kind);
            }
        }
        let reads = std::iter::from_fn(|| batch.try_recv().ok());
        let reads: Vec<_> = reads.filter(|waiting| !waiting.found.is_closed()).collect();
        if reads.len() == 1 && !kind.is_single && !self.is_crowded() {
            return;
        }
        // Each read of a failed batch finds its own error.
        let items = self.get_together(&call, &kind.collection, &reads).await.unwrap_or_default();
        for (waiting, item) in reads.into_iter().zip(items) {
            if let Some(found) = result_of(item) {
                drop(waiting.found.send(found));
            }
        }
    }

    async fn get_together(&self, call: &Call, collection: &str, reads: &[Waiting]) -> Option<Vec<BatchItem>> {
        let left = reads.iter().map(|waiting| waiting.until).max()?.checked_duration_since(Instant::now())?;
        let ids = reads.iter().map(|waiting| waiting.key.clone()).collect();
        let body = encode(&call.operation, &BatchGetRequest { ids }).ok()?;
        // Only a record has the expiry time.
        let mut out = read(call, Method::POST, format!("/v1/{collection}:batchGet?full=true")).json(body);
        out.router_time = ROUTER_TIME;
        let answer = self.attempt(call, &out, left, 0).await.ok()?;
        let BatchReply { items } = decoded(call, &answer, Outcome::NotApplied).ok()?;
        (items.len() == reads.len()).then_some(items)
    }
}

/// What a `GET` would have returned, unless the item has failed.
fn result_of(item: BatchItem) -> Option<Option<RawDoc>> {
    let Some(record) = item.record else {
        return (item.problem?.problem_type() == Some(ProblemType::DocumentNotFound)).then_some(None);
    };
    let (id, sort, body) = (&record.id, record.sort.as_deref(), bytes::Bytes::from(record.text));
    let json = present(id, sort, flags(&inspect_unbounded(&body).ok()?, id, sort).ok()?, &body);
    let expires = record.expires_ms.map(|ms| UNIX_EPOCH + Duration::from_millis(ms));
    Some(Some(RawDoc { json, etag: item.etag?.into(), expires, cache_hit: None }))
}
