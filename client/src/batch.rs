//! Many documents in one request. Batches are not atomic: each item has a result of its own
//! ([`Client::transact`](crate::Client::transact) is atomic).

mod costly;

use std::fmt;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::rest::http_api::{
    BatchAdd, BatchDelete, BatchKey, BatchPatch, BatchPut, BatchRestore, BatchUpdate, Object, ReadKey,
    Record, UpdateRequest, format_ttl,
};
use borough_query::writes::write::TTL_NONE;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::client::Core;
use crate::document::{Doc, Etag, Json, RawDoc, Written};
use crate::error::{Error, Refusal, Result};
use crate::request::{call_options, read_options, write_options};
use crate::transport::rest::Rest;
use crate::transport::{BatchItem, BatchOp, Call};
use crate::writes::counter::{Counters, counter_options};
use crate::writes::update::Edit;

/// Reads up to 100 documents; answers a result for each, in the order asked.
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct BatchGet<T> {
    core: Core,
    call: Call,
    collection: String,
    keys: Vec<BatchKey>,
    kind: PhantomData<fn() -> T>,
}

impl<T> BatchGet<T> {
    pub(crate) fn new(core: Core, collection: String, keys: Vec<BatchKey>) -> Self {
        let call = core.read(format!("batch get {collection}"));
        Self { core, call, collection, keys, kind: PhantomData }
    }

    call_options!();
    read_options!();

    /// Reads the documents with their exact bytes and expiry times. A direct client needs a router for this.
    ///
    /// # Errors
    /// Those of a read. A missing document is `Ok(None)`.
    pub async fn records(self) -> Result<Vec<Result<Option<Record>>>> {
        let Self { core, call, collection, keys, .. } = self;
        let items = router(&core, &call)?.get_records(&call, &collection, keys).await?.items;
        let results = items.into_iter().map(|item| match item.record {
            Some(record) => Ok(Some(record)),
            None => match failed(&call, item.status, None, item.problem) {
                Error::NotFound(_) => Ok(None),
                error => Err(error),
            },
        });
        Ok(results.collect())
    }
}

fn router<'a>(core: &'a Core, call: &Call) -> Result<&'a Rest> {
    core.rest().ok_or_else(|| Error::NeedsRouter { operation: call.operation.clone() })
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for BatchGet<T> {
    /// `Ok(None)`: there is no such document.
    type Output = Result<Vec<Result<Option<Doc<T>>>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, collection, keys, .. } = self;
        Box::pin(async move {
            let reply = core.data().batch_get(&call, &collection, keys).await?;
            Ok(reply.items.into_iter().map(|item| read_item(&call, item)).collect())
        })
    }
}

/// Like a [`BatchGet`], in any collections and optionally of some fields only or with the targets of references.
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct BatchGetKeys<T> {
    core: Core,
    call: Call,
    keys: Vec<ReadKey>,
    kind: PhantomData<fn() -> T>,
}

impl<T> BatchGetKeys<T> {
    pub(crate) fn new(core: Core, keys: Vec<ReadKey>) -> Self {
        let call = core.read("batch get".to_owned());
        Self { core, call, keys, kind: PhantomData }
    }

    call_options!();
    read_options!();
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for BatchGetKeys<T> {
    /// `Ok(None)`: there is no such document.
    type Output = Result<Vec<Result<Option<Doc<T>>>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, keys, .. } = self;
        Box::pin(async move {
            if keys.is_empty() {
                return Ok(Vec::new());
            }
            let reply = core.data().batch_get_keys(&call, &keys).await?;
            Ok(reply.items.into_iter().map(|item| read_item(&call, item)).collect())
        })
    }
}

pub(crate) fn read_item<T: DeserializeOwned>(call: &Call, item: BatchItem) -> Result<Option<Doc<T>>> {
    if let (200, Some(document)) = (item.status, item.document) {
        let json = Bytes::from(String::from(Box::<str>::from(document)));
        let etag = item.etag.map_or_else(|| Etag::from_version(0), Etag::from);
        let raw = RawDoc { json, etag, expires: None, cache_hit: None };
        let found = raw.typed::<T>(&call.operation, item.id, item.sort, Outcome::NotApplied)?;
        return Ok(Some(found.with_expanded(item.expanded)));
    }
    match failed(call, item.status, item.etag, item.problem) {
        Error::NotFound(_) => Ok(None),
        error => Err(error),
    }
}

/// The error of one item; nothing about it was an error of the whole request.
pub(crate) fn failed(call: &Call, status: u16, etag: Option<String>, problem: Option<Problem>) -> Error {
    let problem = problem.unwrap_or_else(|| bare_problem(status));
    Error::from_refusal(Refusal {
        current: etag.map(Etag::from),
        idempotency_key: call.idempotency_key.clone(),
        ..Refusal::new(&call.operation, problem)
    })
}

/// For an item that says its status and no more.
fn bare_problem(status: u16) -> Problem {
    let kind = match status {
        404 => ProblemType::DocumentNotFound,
        412 => ProblemType::PreconditionFailed,
        _ => ProblemType::Internal,
    };
    let outcome = if (400..500).contains(&status) { Outcome::NotApplied } else { Outcome::Unknown };
    let mut problem = Problem::new(kind, "the response has no details").with_outcome(outcome);
    if problem.status != status {
        (problem.status, problem.kind) = (status, "about:blank".to_owned());
    }
    problem
}

/// One write, until it is sent.
#[derive(Debug, Clone)]
struct Item {
    id: String,
    sort: Option<String>,
    action: ItemAction,
    if_match: Option<Etag>,
    if_absent: bool,
    ttl: Option<String>,
}

#[derive(Debug, Clone)]
enum ItemAction {
    Put(Json),
    Patch(Json),
    Add(Counters),
    Update(Box<UpdateRequest>),
    Delete,
    Restore { text: String, expires_ms: Option<u64> },
}

/// Up to 100 writes, each applied or refused by itself; answers a result for each, in order.
///
/// Writes that exceed the request's budget of work are sent again, one at a time.
///
/// ```no_run
/// # async fn run(users: borough_client::Collection<serde_json::Value>) -> Result<(), borough_client::Error> {
/// # let (ann, ben) = (serde_json::json!({}), serde_json::json!({}));
/// let results = users
///     .batch_write()
///     .put("ann", &ann).if_absent()
///     .put("ben", &ben).ttl(std::time::Duration::from_secs(3600))
///     .delete("eve")
///     .await?;
/// for result in results {
///     println!("{:?}", result?);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct BatchWrite<T> {
    core: Core,
    call: Call,
    collection: String,
    items: Vec<Item>,
    /// The first fault of the caller's, told when awaited.
    fault: Option<Error>,
    kind: PhantomData<fn(&T)>,
}

/// Names an item of a batch: an id, or an id and a sort key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ItemKey {
    pub(crate) id: String,
    pub(crate) sort: Option<String>,
}

impl ItemKey {
    pub fn id(&self) -> &str {
        &self.id
    }

    pub fn sort(&self) -> Option<&str> {
        self.sort.as_deref()
    }
}

impl fmt::Display for ItemKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.id)?;
        self.sort.iter().try_for_each(|sort| write!(f, "/{sort}"))
    }
}

impl From<&str> for ItemKey {
    fn from(id: &str) -> Self {
        Self { id: id.to_owned(), sort: None }
    }
}

impl From<String> for ItemKey {
    fn from(id: String) -> Self {
        Self { id, sort: None }
    }
}

impl<I: Into<String>, S: Into<String>> From<(I, S)> for ItemKey {
    fn from((id, sort): (I, S)) -> Self {
        Self { id: id.into(), sort: Some(sort.into()) }
    }
}

impl<T> BatchWrite<T> {
    pub(crate) fn new(core: Core, collection: String) -> Self {
        let call = core.write(format!("batch write {collection}"));
        Self { core, call, collection, items: Vec::new(), fault: None, kind: PhantomData }
    }

    call_options!();
    write_options!();

    /// Replaces a document, or makes it. The key is an id, or (id, sort) in a sorted collection.
    pub fn put(self, key: impl Into<ItemKey>, value: &T) -> Self
    where
        T: Serialize,
    {
        let json = raw(&self.call, value);
        self.push(key.into(), json.map(ItemAction::Put))
    }

    /// Creates or replaces a document with the record's exact bytes and expiry time. The collection's default TTL does
    /// not apply. A direct client needs a router for this.
    pub fn restore(self, record: Record) -> Self {
        let Record { id, sort, text, expires_ms, .. } = record;
        self.push(ItemKey { id, sort }, Ok(ItemAction::Restore { text, expires_ms }))
    }

    /// Changes parts of a document by a merge patch (RFC 7396).
    pub fn patch<P: Serialize + ?Sized>(self, key: impl Into<ItemKey>, merge: &P) -> Self {
        let json = raw(&self.call, merge);
        self.push(key.into(), json.map(ItemAction::Patch))
    }

    /// Removes a document; [`Error::NotFound`] is its result when there is none.
    pub fn delete(self, key: impl Into<ItemKey>) -> Self {
        self.push(key.into(), Ok(ItemAction::Delete))
    }

    /// Adds to a number in a document, like [`Collection::add`](crate::Collection::add).
    pub fn add(self, key: impl Into<ItemKey>, field: &str, amount: impl Serialize) -> Self {
        self.push(key.into(), Ok(ItemAction::Add(Counters::new(field, amount))))
    }

    /// Makes several changes to a document, like [`Collection::update`](crate::Collection::update).
    pub fn update(self, key: impl Into<ItemKey>, edit: Edit) -> Self {
        let request = edit.request(&self.call);
        self.push(key.into(), request.map(|request| ItemAction::Update(Box::new(request))))
    }

    counter_options!();

    fn counters(mut self, option: &str, change: impl FnOnce(&mut Counters)) -> Self {
        match self.items.last_mut() {
            Some(Item { action: ItemAction::Add(counters), .. }) => change(counters),
            Some(_) | None => self.misused(option, "an add"),
        }
        self
    }

    fn push(mut self, key: ItemKey, action: Result<ItemAction>) -> Self {
        let ItemKey { id, sort } = key;
        match action {
            Ok(action) => {
                self.items.push(Item { id, sort, action, if_match: None, if_absent: false, ttl: None });
            }
            Err(error) => self.fault = self.fault.or(Some(error)),
        }
        self
    }

    /// The write added last takes place only at this version.
    pub fn if_match(mut self, etag: impl Into<Etag>) -> Self {
        if let Some(item) = self.items.last_mut() {
            item.if_match = Some(etag.into());
        }
        self
    }

    /// The put added last takes place only when there is no such document.
    pub fn if_absent(mut self) -> Self {
        match self.items.last_mut() {
            Some(item) if matches!(item.action, ItemAction::Put(_) | ItemAction::Restore { .. }) => {
                item.if_absent = true
            }
            Some(_) | None => self.misused("if_absent", "a put"),
        }
        self
    }

    /// What the write added last leaves vanishes after this long.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiry(ttl_text(ttl))
    }

    /// What the write added last leaves never expires.
    pub fn no_ttl(self) -> Self {
        self.expiry(no_ttl_text())
    }

    fn expiry(mut self, ttl: String) -> Self {
        match self.items.last_mut() {
            Some(item) if !matches!(item.action, ItemAction::Delete | ItemAction::Restore { .. }) => {
                item.ttl = Some(ttl)
            }
            Some(_) | None => self.misused("ttl", "a put, patch, add or update"),
        }
        self
    }

    fn misused(&mut self, option: &str, place: &str) {
        let error = Error::refused(
            &self.call.operation,
            ProblemType::BadRequest,
            format!("{option} must follow {place}"),
        );
        self.fault.get_or_insert(error);
    }

    /// Writes added so far.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether nothing was added yet.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }
}

impl<T> IntoFuture for BatchWrite<T> {
    type Output = Result<Vec<Result<Written>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, collection, items, fault, .. } = self;
        Box::pin(async move {
            if let Some(fault) = fault {
                return Err(fault);
            }
            if items.is_empty() {
                return Ok(Vec::new());
            }
            let until = Instant::now() + call.deadline;
            let mut replies = Box::pin(send(&core, &call, &collection, &items)).await?;
            costly::resend(&core, &call, &collection, &items, &mut replies, until).await;
            let results = replies.into_iter().zip(&items);
            Ok(results.map(|(reply, item)| written(&call, reply, item.if_absent)).collect())
        })
    }
}

/// One request, whose response has an element for each of `items`.
async fn send(core: &Core, call: &Call, collection: &str, items: &[Item]) -> Result<Vec<BatchItem>> {
    let restores = items.iter().any(|item| matches!(item.action, ItemAction::Restore { .. }));
    let writes = items.iter().map(|item| wire(call, item.clone())).collect::<Result<_>>()?;
    let reply = if restores {
        router(core, call)?.write_records(call, collection, writes).await?
    } else {
        core.data().batch_write(call, collection, writes).await?
    };
    Ok(reply.items)
}

/// The receipt or error of one item.
pub(crate) fn written(call: &Call, item: BatchItem, if_absent: bool) -> Result<Written> {
    if (200..300).contains(&item.status) {
        let etag = item.etag.map_or_else(|| Etag::from_version(0), Etag::from);
        let created = item.status == 201;
        let document = item.document.map(Box::<str>::from);
        return Ok(Written {
            id: item.id,
            sort: item.sort,
            etag,
            expires: None,
            created,
            skipped: false,
            document,
        });
    }
    let error = failed(call, item.status, item.etag, item.problem);
    Err(if if_absent { error.of_if_absent() } else { error })
}

/// The value as JSON, kept as it is written.
pub(crate) fn raw<B: Serialize + ?Sized>(call: &Call, value: &B) -> Result<Json> {
    let json = crate::json::to_raw_value(value);
    json.map_err(|source| Error::Encode { operation: call.operation.clone(), source })
}

pub(crate) fn ttl_text(ttl: Duration) -> String {
    format_ttl(borough_proto::text::units::millis(ttl))
}

pub(crate) fn no_ttl_text() -> String {
    TTL_NONE.to_owned()
}

fn wire(call: &Call, item: Item) -> Result<BatchOp> {
    let Item { id, sort, action, if_match, if_absent, ttl } = item;
    let if_match = if_match.map(|etag| etag.as_str().to_owned());
    Ok(match action {
        ItemAction::Add(counters) => {
            let (request, mut write) = (counters.request(call)?, BatchAdd::default());
            (write.id, write.sort, write.if_match, write.ttl) = (id, sort, if_match, ttl);
            (write.add, write.at_least, write.at_most) = (request.add, request.at_least, request.at_most);
            BatchOp::Add(Object(write))
        }
        ItemAction::Update(request) => {
            let mut write = BatchUpdate::new(id, sort, *request);
            (write.if_match, write.ttl) = (if_match, ttl);
            BatchOp::Update(Object(Box::new(write)))
        }
        ItemAction::Restore { text, expires_ms } => {
            let record = Record::new(id, sort, text, expires_ms);
            BatchOp::Restore(Object(BatchRestore::new(record, if_match, if_absent)))
        }
        ItemAction::Put(document) => {
            BatchOp::Put(Object(BatchPut { id, sort, document, if_match, if_absent, ttl }))
        }
        ItemAction::Patch(merge) => BatchOp::Patch(Object(BatchPatch { id, sort, merge, if_match, ttl })),
        ItemAction::Delete => BatchOp::Delete(Object(BatchDelete { id, sort, if_match })),
    })
}
