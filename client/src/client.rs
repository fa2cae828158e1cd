//! [`Client`], the handle that everything starts from, and [`Session`], the one that reads its own writes.

use std::sync::Arc;
use std::time::Duration;

use borough_proto::data::idempotency::RANDOM_PREFIX;
use borough_proto::data::session::{BadToken, Session as Seen};

use crate::admin::Admin;
use crate::builder::ClientBuilder;
use crate::collection::{Collection, Sorted};
use crate::document::Json;
use crate::error::Error;
use crate::events::subscription::Subscription;
use crate::partition::Partition;
use crate::session::SessionState;
use crate::transport::cache::Cache;
use crate::transport::rest::Rest;
use crate::transport::{Call, Transport};
use crate::writes::optimistic::{self, Transaction};
use crate::writes::transaction::{DocumentKey, Snapshot, Transact};

#[derive(Debug)]
pub(crate) struct Inner {
    pub data: Transport,
    /// Routers for admin calls, when data goes another way.
    #[cfg(feature = "direct")]
    pub admin: Option<Rest>,
    pub deadline: Duration,
    /// Whether writes get a key of their own.
    pub keys: bool,
    pub cache: Option<Arc<Cache>>,
}

/// What every handle carries.
#[derive(Debug, Clone)]
pub(crate) struct Core {
    pub inner: Arc<Inner>,
    pub session: Option<Arc<SessionState>>,
}

impl Core {
    /// A read.
    pub fn read(&self, operation: String) -> Call {
        Call {
            operation,
            deadline: self.inner.deadline,
            idempotency_key: None,
            max_stale: None,
            stored: false,
            session: self.session.clone(),
            cache: self.inner.cache.clone(),
        }
    }

    /// A write, under a new key: one key for one logical write, whatever becomes of its attempts.
    pub fn write(&self, operation: String) -> Call {
        Call { idempotency_key: self.inner.keys.then(random_key), ..self.read(operation) }
    }

    pub fn data(&self) -> &Transport {
        &self.inner.data
    }

    /// Routers, for what only they do.
    pub fn rest(&self) -> Option<&Rest> {
        match &self.inner.data {
            Transport::Rest(rest) => Some(rest),
            #[cfg(feature = "direct")]
            Transport::Direct(_) => self.inner.admin.as_ref(),
        }
    }
}

/// An idempotency key that no other request has.
pub(crate) fn random_key() -> String {
    // The time comes first, which keeps a shard's new keys together in its engine. `Uuid::now_v7` would also count up
    // within a millisecond, and leave only 32 bits to guess.
    format!("{RANDOM_PREFIX}{}", uuid::Uuid::new_v7(uuid::Timestamp::now(uuid::NoContext)).simple())
}

/// A handle to a cluster. Cheap to clone, safe to share; connections are kept and reused.
///
/// ```no_run
/// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// let client = borough_client::Client::builder()
///     .router("http://127.0.0.1:8080")
///     .deadline(Duration::from_secs(2))
///     .build()?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Client {
    core: Core,
}

impl Client {
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    pub(crate) fn new(inner: Arc<Inner>) -> Self {
        Self { core: Core { inner, session: None } }
    }

    /// A collection whose documents are `T`, keyed by id. [`Json`] takes them as they are.
    pub fn collection<T>(&self, name: impl Into<String>) -> Collection<T> {
        Collection::new(self.core.clone(), name.into())
    }

    /// A collection of raw JSON documents.
    pub fn raw(&self, name: impl Into<String>) -> Collection<Json> {
        self.collection(name)
    }

    /// A sorted collection, keyed by id and sort.
    pub fn sorted<T>(&self, name: impl Into<String>) -> Sorted<T> {
        Sorted::new(self.core.clone(), name.into())
    }

    /// The documents with this id in all collections, which [`Partition::transact`] can change atomically.
    pub fn partition(&self, id: impl Into<String>) -> Partition {
        Partition::new(self.core.clone(), id.into())
    }

    /// Changes up to 1,000 documents atomically, in any collections and shards. Put the busiest document first.
    ///
    /// ```no_run
    /// # async fn run(client: borough_client::Client) -> borough_client::Result<()> {
    /// client
    ///     .transact()
    ///     .add(("users", "1"), "balance", -10).at_least(0)
    ///     .add(("users", "2"), "balance", 10)
    ///     .commit()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn transact(&self) -> Transact<DocumentKey> {
        Transact::new(self.core.clone(), None, DocumentKey::operation)
    }

    /// Runs `function`, and commits its writes if no document that it has read has changed. Otherwise the function runs
    /// again, until the client's deadline, so it must have no other effects. Queries are no part of the transaction.
    ///
    /// ```no_run
    /// # async fn run(client: borough_client::Client) -> borough_client::Result<()> {
    /// let moved = client
    ///     .transaction(|tx| async move {
    ///         let Some(draft) = tx.get::<serde_json::Value>(("drafts", "1")).await? else { return Ok(false) };
    ///         tx.put(("posts", "1"), &draft.value)?;
    ///         tx.delete(("drafts", "1"))?;
    ///         Ok::<_, borough_client::Error>(true)
    ///     })
    ///     .await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// That of `function`, which commits nothing, or of the last commit. After an unknown outcome, the function does not
    /// run again, and another call could apply its writes twice.
    pub async fn transaction<R, E, F>(&self, function: impl FnMut(Transaction) -> F) -> Result<R, E>
    where
        F: Future<Output = Result<R, E>>,
        E: From<Error>,
    {
        self.transaction_within(self.core.inner.deadline, function).await
    }

    /// [`Self::transaction`] with its own deadline for all runs.
    ///
    /// # Errors
    /// The same.
    pub async fn transaction_within<R, E, F>(
        &self,
        deadline: Duration,
        function: impl FnMut(Transaction) -> F,
    ) -> Result<R, E>
    where
        F: Future<Output = Result<R, E>>,
        E: From<Error>,
    {
        optimistic::run(&self.core, deadline, function).await
    }

    /// Reads up to 100 documents of any collections, each with a result of its own.
    pub fn batch_get<T>(
        &self,
        keys: impl IntoIterator<Item = crate::http_api::ReadKey>,
    ) -> crate::BatchGetKeys<T> {
        crate::BatchGetKeys::new(self.core.clone(), keys.into_iter().collect())
    }

    /// Reads up to 1,000 documents as they were at one moment.
    pub fn snapshot<T>(&self, keys: impl IntoIterator<Item = impl Into<DocumentKey>>) -> Snapshot<T> {
        Snapshot::new(self.core.clone(), keys.into_iter().map(Into::into).collect())
    }

    /// A handle whose reads see at least what it has written and read before, from any replica.
    pub fn session(&self) -> Session {
        self.with_seen(None)
    }

    /// Continues a session from its [`Session::token`], for example in another process.
    ///
    /// # Errors
    /// [`BadToken`] when the token is malformed.
    pub fn resume(&self, token: &str) -> Result<Session, BadToken> {
        Ok(self.with_seen(Some(Seen::decode(token)?)))
    }

    fn with_seen(&self, seen: Option<Seen>) -> Session {
        let session = Some(Arc::new(SessionState::new(seen)));
        Session { client: Self { core: Core { inner: Arc::clone(&self.core.inner), session } } }
    }

    /// A worker's handle to a subscription. [`Admin::put_subscription`] creates one.
    pub fn subscription(&self, name: impl Into<String>) -> Subscription {
        Subscription::new(self.core.clone(), name.into())
    }

    /// Collections and the state of the cluster.
    pub fn admin(&self) -> Admin {
        Admin::new(self.core.clone())
    }
}

/// A [`Client`] that reads its own writes and never goes back in time. Clones share the session.
///
/// ```no_run
/// # async fn run(client: borough_client::Client) -> Result<(), borough_client::Error> {
/// let session = client.session();
/// session.raw("users").put("1", &serde_json::value::RawValue::from_string("{}".into()).unwrap()).await?;
/// let mine = session.raw("users").get("1").await?; // any replica that has the write above
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Session {
    client: Client,
}

impl Session {
    /// Like [`Client::collection`].
    pub fn collection<T>(&self, name: impl Into<String>) -> Collection<T> {
        self.client.collection(name)
    }

    /// Like [`Client::raw`].
    pub fn raw(&self, name: impl Into<String>) -> Collection<Json> {
        self.client.raw(name)
    }

    /// Like [`Client::sorted`].
    pub fn sorted<T>(&self, name: impl Into<String>) -> Sorted<T> {
        self.client.sorted(name)
    }

    /// Like [`Client::partition`].
    pub fn partition(&self, id: impl Into<String>) -> Partition {
        self.client.partition(id)
    }

    /// Like [`Client::transact`].
    pub fn transact(&self) -> Transact<DocumentKey> {
        self.client.transact()
    }

    /// Like [`Client::transaction`].
    ///
    /// # Errors
    /// The same.
    pub async fn transaction<R, E, F>(&self, function: impl FnMut(Transaction) -> F) -> Result<R, E>
    where
        F: Future<Output = Result<R, E>>,
        E: From<Error>,
    {
        self.client.transaction(function).await
    }

    /// Like [`Client::transaction_within`].
    ///
    /// # Errors
    /// The same.
    pub async fn transaction_within<R, E, F>(
        &self,
        deadline: Duration,
        function: impl FnMut(Transaction) -> F,
    ) -> Result<R, E>
    where
        F: Future<Output = Result<R, E>>,
        E: From<Error>,
    {
        self.client.transaction_within(deadline, function).await
    }

    /// Like [`Client::batch_get`].
    pub fn batch_get<T>(
        &self,
        keys: impl IntoIterator<Item = crate::http_api::ReadKey>,
    ) -> crate::BatchGetKeys<T> {
        self.client.batch_get(keys)
    }

    /// Like [`Client::snapshot`].
    pub fn snapshot<T>(&self, keys: impl IntoIterator<Item = impl Into<DocumentKey>>) -> Snapshot<T> {
        self.client.snapshot(keys)
    }

    /// The session's position, for [`Client::resume`]. `None` before the first response.
    pub fn token(&self) -> Option<String> {
        self.client.core.session.as_ref().and_then(|session| session.token())
    }
}
