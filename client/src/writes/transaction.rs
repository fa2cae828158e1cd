//! Transactions: several documents changed atomically, or read at one moment.

use std::future::IntoFuture;
use std::marker::PhantomData;
use std::time::Duration;

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::TransactionOp;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::batch::{no_ttl_text, raw, read_item, ttl_text, written};
use crate::client::Core;
use crate::document::{Doc, Etag, Json, Written};
use crate::error::{Error, Result};
use crate::partition::Target;
use crate::request::{call_options, write_options};
use crate::transport::{Call, Key, check_collection};
use crate::writes::counter::{Counters, counter_options};
use crate::writes::update::Edit;

/// Names any document: `(collection, id)` or `(collection, id, sort)`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DocumentKey {
    collection: String,
    id: String,
    sort: Option<String>,
}

impl<C: Into<String>, I: Into<String>> From<(C, I)> for DocumentKey {
    fn from((collection, id): (C, I)) -> Self {
        Self { collection: collection.into(), id: id.into(), sort: None }
    }
}

impl<C: Into<String>, I: Into<String>, S: Into<String>> From<(C, I, S)> for DocumentKey {
    fn from((collection, id, sort): (C, I, S)) -> Self {
        Self { sort: Some(sort.into()), ..(collection, id).into() }
    }
}

impl DocumentKey {
    pub(crate) fn operation(self) -> TransactionOp {
        operation_on(self.collection, Some(self.id), self.sort)
    }

    pub(crate) fn key(self) -> Key {
        Key { collection: self.collection, id: self.id, sort: self.sort }
    }
}

/// An operation that has no action yet.
pub(crate) fn operation_on(collection: String, id: Option<String>, sort: Option<String>) -> TransactionOp {
    let mut op = TransactionOp::default();
    (op.collection, op.id, op.sort) = (collection, id, sort);
    op
}

/// Operations that are applied all or not at all. Options such as `if_match` and `ttl` belong to the
/// operation added last. `K` names a document: a [`Target`] within a partition, or a [`DocumentKey`].
#[derive(Debug)]
#[must_use = "nothing happens until it is committed"]
pub struct Transact<K = Target> {
    core: Core,
    call: Call,
    partition: Option<String>,
    operation: fn(K) -> TransactionOp,
    ops: Vec<(TransactionOp, Option<Counters>)>,
    /// The first fault of the caller's, told at commit.
    fault: Option<Error>,
}

impl<K> Transact<K> {
    pub(crate) fn new(core: Core, partition: Option<String>, operation: fn(K) -> TransactionOp) -> Self {
        let call = core.write(
            partition.as_ref().map_or_else(|| "transact".to_owned(), |id| format!("transact on {id}")),
        );
        Self { core, call, partition, operation, ops: Vec::new(), fault: None }
    }

    call_options!();
    write_options!();

    /// Creates or replaces a document.
    pub fn put<T: Serialize + ?Sized>(self, target: impl Into<K>, value: &T) -> Self {
        let json = raw(&self.call, value);
        self.push(target.into(), json, |op, json| op.put = Some(json))
    }

    /// Changes parts of a document by a merge patch (RFC 7396); it must exist.
    pub fn patch<P: Serialize + ?Sized>(self, target: impl Into<K>, merge: &P) -> Self {
        let json = raw(&self.call, merge);
        self.push(target.into(), json, |op, json| op.patch = Some(json))
    }

    /// Removes a document; it must exist.
    pub fn delete(self, target: impl Into<K>) -> Self {
        self.push(target.into(), Ok(()), |op, ()| op.delete = true)
    }

    /// Changes nothing, and stops the transaction unless its `if_match`, `if_absent` or `only_if` holds.
    pub fn check(self, target: impl Into<K>) -> Self {
        self.push(target.into(), Ok(()), |op, ()| op.check = true)
    }

    /// Adds to a number in a document, like [`Collection::add`](crate::Collection::add).
    pub fn add(self, target: impl Into<K>, field: &str, amount: impl Serialize) -> Self {
        let mut this = self.push(target.into(), Ok(()), |_, ()| {});
        if let Some((_, counters)) = this.ops.last_mut() {
            *counters = Some(Counters::new(field, amount));
        }
        this
    }

    /// Makes several changes to a document, like [`Collection::update`](crate::Collection::update).
    pub fn update(self, target: impl Into<K>, edit: Edit) -> Self {
        let request = edit.request(&self.call);
        self.push(target.into(), request, |op, request| op.update = Some(request))
    }

    counter_options!();

    fn push<A>(mut self, target: K, action: Result<A>, set: impl FnOnce(&mut TransactionOp, A)) -> Self {
        let mut op = (self.operation)(target);
        match check_collection(&self.call.operation, &op.collection).and(action) {
            Ok(action) => set(&mut op, action),
            Err(error) => self.fault = self.fault.or(Some(error)),
        }
        self.ops.push((op, None));
        self
    }

    fn last(mut self, option: &str, set: impl FnOnce(&mut TransactionOp)) -> Self {
        let Some((op, _)) = self.ops.last_mut() else { return self.misused(option, "an operation") };
        set(op);
        self
    }

    fn counters(mut self, option: &str, change: impl FnOnce(&mut Counters)) -> Self {
        let Some((_, Some(counters))) = self.ops.last_mut() else { return self.misused(option, "an add") };
        change(counters);
        self
    }

    fn misused(mut self, option: &str, place: &str) -> Self {
        let detail = format!("{option} must follow {place}");
        self.fault.get_or_insert(Error::refused(&self.call.operation, ProblemType::BadRequest, detail));
        self
    }

    /// The document must be at this version.
    pub fn if_match(self, etag: impl Into<Etag>) -> Self {
        self.last("if_match", |op| op.if_match = Some(etag.into().as_str().to_owned()))
    }

    /// The document must not exist.
    pub fn if_absent(self) -> Self {
        self.last("if_absent", |op| op.if_absent = true)
    }

    /// The document must match an expression, as in [`Edit::only_if`].
    pub fn only_if(self, expression: impl Into<String>) -> Self {
        self.last("only_if", |op| op.condition = Some(expression.into()))
    }

    /// A missing document skips the operation instead of stopping the transaction: see [`Written::skipped`].
    pub fn if_exists(self) -> Self {
        self.last("if_exists", |op| op.if_exists = true)
    }

    /// The result has the new document, or the deleted one: see [`Written::document`].
    pub fn returning(self) -> Self {
        self.last("returning", |op| op.returns = true)
    }

    /// Sets the document's time to live.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.last("ttl", |op| op.ttl = Some(ttl_text(ttl)))
    }

    /// Removes the document's expiry time.
    pub fn no_ttl(self) -> Self {
        self.last("no_ttl", |op| op.ttl = Some(no_ttl_text()))
    }

    /// Applies all of it, or nothing.
    ///
    /// # Errors
    /// [`Error::PreconditionFailed`], [`Error::Taken`], [`Error::OutOfBounds`] or [`Error::RuleViolation`]. Nothing was
    /// applied then, and the problem's `op` is the position of the operation that failed.
    pub async fn commit(self) -> Result<Vec<Written>> {
        let Self { core, call, partition, ops, fault, .. } = self;
        if let Some(fault) = fault {
            return Err(fault);
        }
        if ops.is_empty() {
            return Ok(Vec::new());
        }
        let mut complete = Vec::with_capacity(ops.len());
        for (mut op, counters) in ops {
            if let Some(counters) = counters {
                let request = counters.request(&call)?;
                (op.add, op.at_least, op.at_most) = (Some(request.add), request.at_least, request.at_most);
            }
            complete.push(op);
        }
        let options: Vec<_> = complete.iter().map(|op| (op.if_exists, op.returns, op.delete)).collect();
        let reply = core.data().transact(&call, partition.as_deref(), complete).await?;
        let mut receipts = Vec::with_capacity(options.len());
        for (mut item, (if_exists, returns, deletes)) in reply.items.into_iter().zip(options) {
            let skipped = if_exists && item.status == 404;
            // A check of a missing document has neither a version nor a document.
            let is_dropped =
                returns && !skipped && item.document.is_none() && (deletes || item.etag.is_some());
            if skipped {
                item.status = 200;
            }
            let receipt = written(&call, item, false).map_err(|error| contradiction(&call, &error))?;
            if is_dropped {
                return Err(Error::BodyDropped { operation: call.operation, etag: receipt.etag });
            }
            receipts.push(Written { skipped, ..receipt });
        }
        Ok(receipts)
    }
}

/// A transaction that succeeded has no failed operations.
fn contradiction(call: &Call, error: &Error) -> Error {
    let source = serde::de::Error::custom(format_args!(
        "a committed transaction reported a failed operation: {error}"
    ));
    Error::decode::<Json>(&call.operation, Outcome::Unknown, source)
}

/// Reads documents as they were at one moment; created by [`Client::snapshot`](crate::Client::snapshot).
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is awaited"]
pub struct Snapshot<T> {
    core: Core,
    call: Call,
    keys: Vec<DocumentKey>,
    kind: PhantomData<fn() -> T>,
}

impl<T> Snapshot<T> {
    pub(crate) fn new(core: Core, keys: Vec<DocumentKey>) -> Self {
        Self { call: core.read("read a snapshot".to_owned()), core, keys, kind: PhantomData }
    }

    call_options!();
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for Snapshot<T> {
    /// In the order of the keys; `None` where there is no document.
    type Output = Result<Vec<Option<Doc<T>>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { core, call, keys, .. } = self;
        let mut ops: Vec<_> = keys.into_iter().map(DocumentKey::operation).collect();
        ops.iter_mut().for_each(|op| op.get = true);
        Box::pin(async move {
            if ops.is_empty() {
                return Ok(Vec::new());
            }
            let reply = core.data().transact(&call, None, ops).await?;
            reply.items.into_iter().map(|item| read_item(&call, item)).collect()
        })
    }
}
