//! Calls on one document, as builders: set what differs from the default, then `.await`.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::Expand;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::batch::{no_ttl_text, ttl_text};
use crate::client::Core;
use crate::document::{Doc, Etag, RawDoc, Written};
use crate::error::{Error, Result};
use crate::transport::{Action, Call, Condition, Key, RawWritten, WriteRule};
use crate::writes::in_steps::DeleteInSteps;

/// The caller's value as JSON. A failure is kept for when the call is awaited.
pub(crate) fn encode<B: Serialize + ?Sized>(operation: &str, value: &B) -> Result<Bytes> {
    let json = crate::json::to_vec(value);
    json.map(Bytes::from).map_err(|source| Error::Encode { operation: operation.to_owned(), source })
}

/// Options of every call.
macro_rules! call_options {
    () => {
        /// The deadline for this call, including retries.
        pub fn deadline(mut self, deadline: std::time::Duration) -> Self {
            self.call.deadline = deadline;
            self
        }
    };
}

/// Options of every read.
macro_rules! read_options {
    () => {
        /// Allows a read from any replica that is at most this stale. Reads are linearizable by default.
        pub fn max_stale(mut self, age: std::time::Duration) -> Self {
            self.call.max_stale = Some(age);
            self
        }
    };
}

/// Options of every write.
macro_rules! write_options {
    () => {
        /// Sets the idempotency key. Repeating the same write with this key returns the first result and
        /// changes nothing.
        pub fn idempotency_key(mut self, key: impl Into<String>) -> Self {
            self.call.idempotency_key = Some(key.into());
            self
        }
    };
}

/// Preconditions of a write to one document.
macro_rules! conditions {
    () => {
        /// Writes only when the document is at this version (compare-and-set), else [`Error::PreconditionFailed`](crate::Error::PreconditionFailed).
        pub fn if_match(mut self, etag: impl Into<Etag>) -> Self {
            self.rule.condition = Condition::Match(etag.into());
            self
        }

        /// Writes only when the document exists, whatever its version.
        pub fn if_present(mut self) -> Self {
            self.rule.condition = Condition::Present;
            self
        }
    };
}

/// Time to live of what is written.
macro_rules! ttl {
    () => {
        /// Sets the time to live. Without it, a put uses the collection's default, if any, and a patch keeps
        /// the current expiry.
        pub fn ttl(mut self, ttl: Duration) -> Self {
            self.rule.ttl = Some($crate::batch::ttl_text(ttl));
            self
        }

        /// Removes the expiry time, whatever the collection's default is.
        pub fn no_ttl(mut self) -> Self {
            self.rule.ttl = Some($crate::batch::no_ttl_text());
            self
        }
    };
}

pub(crate) use {call_options, conditions, read_options, ttl, write_options};

/// Reads a document; `None` when there is none.
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Get<T> {
    core: Core,
    call: Call,
    key: Key,
    expand: BTreeMap<String, Expand>,
    kind: PhantomData<fn() -> T>,
}

impl<T> Get<T> {
    pub(crate) fn new(core: Core, key: Key) -> Self {
        let call = core.read(named("get", &key));
        Self { core, call, key, expand: BTreeMap::new(), kind: PhantomData }
    }

    call_options!();
    read_options!();

    /// The document as it was written, without the `id` and `sort` that reads add. Use this to move it to another key.
    /// It bypasses the client's cache.
    pub fn stored(mut self) -> Self {
        self.call.stored = true;
        self.call.cache = None;
        self
    }

    /// Also loads the targets of a reference, for [`Doc::expanded`]. The read is then a batch of one key: it bypasses the
    /// client's cache, and [`Doc::expires`] is not set.
    pub fn expand(mut self, reference: impl Into<String>, targets: Expand) -> Self {
        self.expand.insert(reference.into(), targets);
        self
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Get<T> {
    type Output = Result<Option<Doc<T>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, expand, .. } = self;
        if !expand.is_empty() {
            return Box::pin(crate::queries::expand::get::<T>(core, call, key, expand));
        }
        Box::pin(async move {
            let Some(raw) = core.data().get(&call, &key).await? else { return Ok(None) };
            raw.typed(&call.operation, key.id, key.sort, Outcome::NotApplied).map(Some)
        })
    }
}

/// Creates or replaces a document.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Put {
    core: Core,
    call: Call,
    key: Key,
    body: Result<Bytes>,
    rule: WriteRule,
}

impl Put {
    pub(crate) fn new<T: Serialize + ?Sized>(core: Core, key: Key, value: &T) -> Self {
        let call = core.write(named("put", &key));
        let body = encode(&call.operation, value);
        Self { core, call, key, body, rule: WriteRule::default() }
    }

    call_options!();
    write_options!();
    conditions!();
    ttl!();

    /// Writes only when there is no such document, else [`Error::AlreadyExists`].
    pub fn if_absent(mut self) -> Self {
        self.rule.condition = Condition::Absent;
        self
    }
}

impl IntoFuture for Put {
    type Output = Result<Written>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, body, rule } = self;
        Box::pin(async move {
            let if_absent = rule.condition == Condition::Absent;
            let written = write_minimal(&core, &call, key, &Action::Put(body?), rule).await;
            if if_absent { written.map_err(Error::of_if_absent) } else { written }
        })
    }
}

/// Creates a document that must not exist yet.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Create {
    core: Core,
    call: Call,
    collection: String,
    body: Result<Bytes>,
    ttl: Option<String>,
}

impl Create {
    pub(crate) fn new<T: Serialize + ?Sized>(core: Core, collection: String, value: &T) -> Self {
        let call = core.write(format!("create in {collection}"));
        let body = encode(&call.operation, value);
        Self { core, call, collection, body, ttl: None }
    }

    call_options!();
    write_options!();

    /// Sets the id. By default, the document's `id` field is used, or an id is generated.
    pub fn id(self, id: impl Into<String>) -> Put {
        let key = Key { collection: self.collection, id: id.into(), sort: None };
        let call = Call { operation: named("create", &key), ..self.call };
        let rule = WriteRule { condition: Condition::Absent, ttl: self.ttl, ..WriteRule::default() };
        Put { core: self.core, call, key, body: self.body, rule }
    }

    /// Sets the time to live.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl_text(ttl));
        self
    }

    /// The document never expires, whatever the collection's default is.
    pub fn no_ttl(mut self) -> Self {
        self.ttl = Some(no_ttl_text());
        self
    }
}

impl IntoFuture for Create {
    type Output = Result<Written>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, collection, body, ttl } = self;
        Box::pin(async move {
            let raw = core.data().create(&call, &collection, &body?, ttl.as_deref()).await?;
            // Both transports name the id of what they created.
            let id = raw.id.clone().unwrap_or_default();
            Ok(receipt(raw, Key { collection, id, sort: None }))
        })
    }
}

/// Changes parts of a document by a merge patch (RFC 7396); returns the updated document.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Patch<T> {
    core: Core,
    call: Call,
    key: Key,
    merge: Result<Bytes>,
    rule: WriteRule,
    kind: PhantomData<fn() -> T>,
}

impl<T> Patch<T> {
    pub(crate) fn new<P: Serialize + ?Sized>(core: Core, key: Key, merge: &P) -> Self {
        let call = core.write(named("patch", &key));
        let merge = encode(&call.operation, merge);
        Self { core, call, key, merge, rule: WriteRule::default(), kind: PhantomData }
    }

    call_options!();
    write_options!();
    conditions!();
    ttl!();

    /// Sends the write without asking for the document, so the cluster neither sends it nor keeps it for retries.
    ///
    /// # Errors
    /// When the write is refused, fails or times out.
    pub async fn returning_nothing(self) -> Result<Written> {
        write_minimal(&self.core, &self.call, self.key, &Action::Patch(self.merge?), self.rule).await
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Patch<T> {
    type Output = Result<Doc<T>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, merge, rule, .. } = self;
        Box::pin(async move { update(&core, &call, key, &Action::Patch(merge?), &rule).await })
    }
}

/// Sends a write that returns no document.
pub(crate) async fn write_minimal(
    core: &Core,
    call: &Call,
    key: Key,
    action: &Action,
    rule: WriteRule,
) -> Result<Written> {
    let raw = core.data().write(call, &key, action, &WriteRule { minimal: true, ..rule }).await?;
    Ok(receipt(raw, key))
}

/// Sends a write that returns the updated document.
pub(crate) async fn update<T: DeserializeOwned>(
    core: &Core,
    call: &Call,
    key: Key,
    action: &Action,
    rule: &WriteRule,
) -> Result<Doc<T>> {
    let RawWritten { document, etag, expires, .. } = core.data().write(call, &key, action, rule).await?;
    let Some(json) = document else {
        return Err(Error::BodyDropped { operation: call.operation.clone(), etag });
    };
    let raw = RawDoc { json, etag, expires, cache_hit: None };
    raw.typed(&call.operation, key.id, key.sort, Outcome::Applied)
}

/// Removes a document; returns whether it existed.
#[derive(Debug)]
#[must_use = "nothing happens until it is awaited"]
pub struct Delete {
    core: Core,
    call: Call,
    key: Key,
    rule: WriteRule,
}

impl Delete {
    pub(crate) fn new(core: Core, key: Key) -> Self {
        let call = core.write(named("delete", &key));
        Self { core, call, key, rule: WriteRule::default() }
    }

    call_options!();
    write_options!();
    conditions!();

    /// Allows a cascade of any size, which is then not atomic.
    pub fn in_steps(self) -> DeleteInSteps {
        let Self { core, call, key, rule } = self;
        DeleteInSteps { core, call, key, rule }
    }
}

impl IntoFuture for Delete {
    type Output = Result<bool>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, key, rule } = self;
        Box::pin(async move {
            match core.data().write(&call, &key, &Action::Delete, &rule).await {
                Ok(_) => Ok(true),
                Err(Error::NotFound(_)) => Ok(false),
                Err(error) => Err(error),
            }
        })
    }
}

fn receipt(raw: RawWritten, key: Key) -> Written {
    let RawWritten { etag, expires, created, .. } = raw;
    Written { id: key.id, sort: key.sort, etag, expires, created, skipped: false, document: None }
}

/// `get users/1`, for errors and logs.
pub(crate) fn named(verb: &str, key: &Key) -> String {
    let Key { collection, id, sort } = key;
    match sort {
        None => format!("{verb} {collection}/{id}"),
        Some(sort) => format!("{verb} {collection}/{id}/{sort}"),
    }
}
