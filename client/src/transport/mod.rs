//! The seam between the typed API and the two ways to the cluster: through routers (REST), or
//! straight to the shards' leaders (feature `direct`). Nothing above knows which one is used.

pub(crate) mod cache;
#[cfg(feature = "direct")]
pub(crate) mod direct;
pub(crate) mod rest;

use std::sync::Arc;
use std::time::Duration;

use borough_proto::limits;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{self, AddRequest, BatchKey, TransactionOp, UpdateRequest};
use bytes::Bytes;

pub(crate) use borough_proto::rest::http_api::{BatchItem, BatchOp, BatchReply};

use self::cache::{Cache, Found, Lookup, Miss, Moment, Scope, Writing};
use crate::document::{Etag, RawDoc};
use crate::error::{Error, Result};
use crate::session::SessionState;

/// What belongs to one call of the caller's, however many attempts it takes.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// For errors and logs, for example `put users/1`.
    pub operation: String,
    /// The whole call's time, all attempts included.
    pub deadline: Duration,
    /// The same on every attempt of a write, so that none of them applies it twice.
    pub idempotency_key: Option<String>,
    pub max_stale: Option<Duration>,
    /// A `get` adds no `id` and `sort`.
    pub stored: bool,
    pub session: Option<Arc<SessionState>>,
    pub cache: Option<Arc<Cache>>,
}

impl Call {
    /// Tells the client's cache of a write. Hold the result until the write has ended.
    fn writing<'a>(&self, scopes: impl IntoIterator<Item = Scope<'a>>) -> Option<Writing<'_>> {
        Some(self.cache.as_deref()?.writing(scopes))
    }

    fn writing_batch(&self, collection: &str, writes: &[BatchOp]) -> Option<Writing<'_>> {
        self.writing(writes.iter().map(|write| {
            let (_, id, sort) = write.outline();
            Scope::Document(collection, id, sort).widened_if(matches!(write, BatchOp::Delete(_)))
        }))
    }
}

/// Names a document.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub collection: String,
    pub id: String,
    pub sort: Option<String>,
}

impl Key {
    /// Refuses what no transport could send without meaning something else.
    pub fn check(&self, operation: &str) -> Result<()> {
        check_collection(operation, &self.collection)?;
        check_id(operation, &self.id)?;
        let refused = |detail: String| Err(Error::refused(operation, ProblemType::BadId, detail));
        match &self.sort {
            Some(sort) if sort.is_empty() || sort.len() > limits::SORT_BYTES_MAX => refused(format!(
                "a sort key must have 1 to {} bytes, not {}",
                limits::SORT_BYTES_MAX,
                sort.len()
            )),
            Some(_) | None => Ok(()),
        }
    }
}

/// An id has 1 to 256 bytes.
pub(crate) fn check_id(operation: &str, id: &str) -> Result<()> {
    if id.is_empty() || id.len() > limits::ID_BYTES_MAX {
        let detail = format!("an id must have 1 to {} bytes, not {}", limits::ID_BYTES_MAX, id.len());
        return Err(Error::refused(operation, ProblemType::BadId, detail));
    }
    Ok(())
}

/// A name that could not be a collection's would be another path of the API.
pub(crate) fn check_collection(operation: &str, name: &str) -> Result<()> {
    if http_api::valid_collection_name(name) {
        return Ok(());
    }
    let detail = format!(
        "{name:?} is not a valid collection name; use a-z, 0-9, _ and -, starting with a letter, at most {} \
         characters, and not the reserved name \"partitions\"",
        limits::COLLECTION_NAME_BYTES_MAX
    );
    Err(Error::refused(operation, ProblemType::BadRequest, detail))
}

/// Checks a collection, and the id if the call is about one partition.
fn check_scope(call: &Call, collection: &str, partition: Option<&str>) -> Result<()> {
    check_collection(&call.operation, collection)?;
    partition.map_or(Ok(()), |id| check_id(&call.operation, id))
}

#[derive(Debug, Clone)]
pub(crate) enum Action {
    Put(Bytes),
    Patch(Bytes),
    Add(AddRequest),
    Update(Box<UpdateRequest>),
    Delete,
}

/// Under which condition a write takes place.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Condition {
    #[default]
    None,
    Match(Etag),
    Absent,
    Present,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct WriteRule {
    pub condition: Condition,
    /// As the API spells it.
    pub ttl: Option<String>,
    /// The caller gets no document, so the cluster need not send or keep one.
    pub minimal: bool,
}

/// What a write of one document answers.
#[derive(Debug)]
pub(crate) struct RawWritten {
    /// Set when the cluster chose or confirmed it.
    pub id: Option<String>,
    pub created: bool,
    pub etag: Etag,
    pub expires: Option<std::time::SystemTime>,
    /// Patches, adds and updates only: the whole document, unless a repeat found it dropped.
    pub document: Option<Bytes>,
}

/// Which documents of a collection.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListQuery {
    pub collection: String,
    /// Only the partition of this id.
    pub partition: Option<String>,
    /// Sort keys from here, inclusive.
    pub start: Option<String>,
    /// Sort keys up to here, exclusive.
    pub end: Option<String>,
    pub reverse: bool,
    pub page_size: Option<u32>,
    pub page_token: Option<String>,
    /// Documents as they were sent, without the `id` and `sort` that are added when shown.
    pub stored: bool,
    /// Each with its key: `{"id", "sort", "document"}`.
    pub keys: bool,
    /// Each as an [`http_api::Record`].
    pub full: bool,
    /// With either of these, an index serves the listing.
    pub filter: Option<String>,
    pub order_by: Option<String>,
}

/// One of the two ways to the cluster.
#[derive(Debug)]
pub(crate) enum Transport {
    Rest(Arc<rest::Rest>),
    #[cfg(feature = "direct")]
    Direct(direct::Direct),
}

/// Sends a call the way that the client was built for.
macro_rules! either {
    ($self:ident . $method:ident ( $($argument:expr),* )) => {
        match $self {
            Self::Rest(rest) => rest.$method($($argument),*).await,
            #[cfg(feature = "direct")]
            Self::Direct(direct) => direct.$method($($argument),*).await,
        }
    };
}

impl Transport {
    /// The document, or `None`.
    pub async fn get(&self, call: &Call, key: &Key) -> Result<Option<RawDoc>> {
        key.check(&call.operation)?;
        // The cache does not know what a session has seen.
        let (Some(cache), Some(bound), None) = (&call.cache, call.max_stale, &call.session) else {
            return either!(self.get(call, key));
        };
        match cache.look_up(key, bound, Moment::now()) {
            Lookup::Hit(document) => Ok(Some(document)),
            Lookup::Miss(miss) => {
                let found = Box::pin(self.get_for_cache(call, key, &miss)).await?;
                cache.store(key, &miss, found.as_ref());
                Ok(found.map(|found| found.document))
            }
        }
    }

    async fn get_for_cache(&self, call: &Call, key: &Key, miss: &Miss) -> Result<Option<Found>> {
        let call = Call { max_stale: (!miss.lag.is_zero()).then_some(miss.lag), ..call.clone() };
        match self {
            Self::Rest(rest) => rest.revalidate(&call, key, miss.old.as_ref()).await,
            #[cfg(feature = "direct")]
            Self::Direct(direct) => {
                Ok(direct.get(&call, key).await?.map(|document| Found { document, date: None }))
            }
        }
    }

    /// One put, patch or delete. A delete of what isn't there is [`Error::NotFound`].
    pub async fn write(
        &self,
        call: &Call,
        key: &Key,
        action: &Action,
        rule: &WriteRule,
    ) -> Result<RawWritten> {
        key.check(&call.operation)?;
        let _writing = call.writing([Scope::of(key).widened_if(matches!(action, Action::Delete))]);
        either!(self.write(call, key, action, rule))
    }

    /// A new document under the id in its body, or a new one.
    pub async fn create(
        &self,
        call: &Call,
        collection: &str,
        body: &Bytes,
        ttl: Option<&str>,
    ) -> Result<RawWritten> {
        check_collection(&call.operation, collection)?;
        // Only the response tells the cache which document has changed.
        let mut writing = call.cache.as_deref().map(Cache::writing_any);
        let result = either!(self.create(call, collection, body, ttl));
        if let Some(writing) = &mut writing {
            match &result {
                Ok(written) => writing.narrow(written.id.as_deref()),
                Err(error) if error.outcome() == Outcome::NotApplied => writing.narrow(None),
                Err(_) => {}
            }
        }
        result
    }

    pub async fn list(&self, call: &Call, query: &ListQuery) -> Result<http_api::Page> {
        check_scope(call, &query.collection, query.partition.as_deref())?;
        either!(self.list(call, query))
    }

    pub async fn search(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: http_api::QueryRequest,
    ) -> Result<http_api::QueryPage> {
        check_scope(call, collection, partition)?;
        either!(self.search(call, collection, partition, request))
    }

    pub async fn aggregate(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: http_api::AggregateRequest,
    ) -> Result<http_api::AggregateReply> {
        check_scope(call, collection, partition)?;
        either!(self.aggregate(call, collection, partition, request))
    }

    pub async fn batch_get_keys(&self, call: &Call, keys: &[http_api::ReadKey]) -> Result<BatchReply> {
        check_items(call, keys.len(), limits::BATCH_ITEMS_MAX)?;
        let reply = either!(self.batch_get_keys(call, keys))?;
        check_reply(call, keys.len(), reply)
    }

    pub async fn count(&self, call: &Call, query: &ListQuery) -> Result<u64> {
        check_collection(&call.operation, &query.collection)?;
        if let Some(id) = query.partition.as_deref() {
            let mut request = http_api::AggregateRequest::default();
            request.filter.clone_from(&query.filter);
            request.select.insert("count".to_owned(), http_api::Aggregation::count());
            let reply = Box::pin(self.aggregate(call, &query.collection, Some(id), request)).await?;
            crate::queries::search::log(&reply.warnings);
            let count = reply.items.first().and_then(|item| item.values.get("count"));
            return serde_json::from_str(count.map_or("null", |count| count.get()))
                .map_err(|source| Error::decode::<u64>(&call.operation, Outcome::NotApplied, source));
        }
        either!(self.count(call, &query.collection, query.filter.as_deref().unwrap_or_default()))
    }

    pub async fn size(&self, call: &Call, collection: &str, id: Option<&str>) -> Result<http_api::Size> {
        check_scope(call, collection, id)?;
        either!(self.size(call, collection, id))
    }

    /// One step.
    pub async fn delete_in_steps(
        &self,
        call: &Call,
        key: &Key,
        rule: &WriteRule,
        request: http_api::DeleteInStepsRequest,
    ) -> Result<http_api::StepwiseDeletion> {
        key.check(&call.operation)?;
        let _writing = call.writing([Scope::Partition(&key.id)]);
        either!(self.delete_in_steps(call, key, rule, request))
    }

    /// One step. Without a collection, in all of them.
    pub async fn delete_all(
        &self,
        call: &Call,
        collection: Option<&str>,
        id: &str,
        request: http_api::DeleteAllRequest,
    ) -> Result<http_api::Deletion> {
        collection.map_or(Ok(()), |name| check_collection(&call.operation, name))?;
        check_id(&call.operation, id)?;
        let _writing = call.writing([Scope::Partition(id)]);
        either!(self.delete_all(call, collection, id, request))
    }

    /// Finds the matches of a write by filter, which changes nothing, or runs one of its steps. Also returns
    /// whether an earlier attempt may have come further than the one that was answered.
    pub async fn write_many(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: &http_api::WriteManyRequest,
    ) -> Result<(http_api::WriteManyReply, bool)> {
        check_scope(call, collection, partition)?;
        let _writing = call.cache.as_deref().filter(|_| request.step.is_some()).map(Cache::writing_any);
        match self {
            Self::Rest(rest) => rest.write_many(call, collection, partition, request).await,
            #[cfg(feature = "direct")]
            Self::Direct(direct) => {
                Ok((direct.write_many(call, collection, partition, request).await?, false))
            }
        }
    }

    pub async fn batch_get(&self, call: &Call, collection: &str, keys: Vec<BatchKey>) -> Result<BatchReply> {
        check_collection(&call.operation, collection)?;
        check_items(call, keys.len(), limits::BATCH_ITEMS_MAX)?;
        let asked = keys.len();
        let reply = either!(self.batch_get(call, collection, keys))?;
        check_reply(call, asked, reply)
    }

    pub async fn batch_write(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<BatchOp>,
    ) -> Result<BatchReply> {
        check_collection(&call.operation, collection)?;
        check_items(call, writes.len(), limits::BATCH_ITEMS_MAX)?;
        let asked = writes.len();
        let _writing = call.writing_batch(collection, &writes);
        let reply = either!(self.batch_write(call, collection, writes))?;
        check_reply(call, asked, reply)
    }

    pub async fn transact(
        &self,
        call: &Call,
        partition: Option<&str>,
        ops: Vec<TransactionOp>,
    ) -> Result<BatchReply> {
        if let Some(id) = partition {
            check_id(&call.operation, id)?;
        }
        check_items(call, ops.len(), limits::TRANSACTION_OPS_MAX)?;
        let asked = ops.len();
        let _writing = call.writing(ops.iter().filter(|op| !op.get && !op.check).map(|op| {
            let id = op.id.as_deref().or(partition).unwrap_or_default();
            Scope::Document(&op.collection, id, op.sort.as_deref()).widened_if(op.delete)
        }));
        let reply = either!(self.transact(call, partition, ops))?;
        check_reply(call, asked, reply)
    }
}

/// The body of a batch or a transaction. Idempotency keys cover it, so both transports need the same bytes.
fn envelope<T: serde::Serialize>(call: &Call, name: &str, items: &[T]) -> Result<Bytes> {
    crate::request::encode(&call.operation, &std::collections::BTreeMap::from([(name, items)]))
}

/// Refuses too large a batch before it is sent (I8).
fn check_items(call: &Call, items: usize, limit: usize) -> Result<()> {
    if items > limit {
        let detail = format!("{items} operations in one request; the limit is {limit}");
        return Err(Error::refused(&call.operation, ProblemType::TooLarge, detail));
    }
    Ok(())
}

/// Answers are told apart by position, so their number must be right.
fn check_reply(call: &Call, asked: usize, reply: BatchReply) -> Result<BatchReply> {
    if reply.items.len() == asked {
        return Ok(reply);
    }
    let source = serde::de::Error::custom(format_args!("expected {asked} items, got {}", reply.items.len()));
    Err(Error::decode::<BatchReply>(&call.operation, Outcome::Unknown, source))
}
