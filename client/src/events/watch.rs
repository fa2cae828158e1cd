//! Follows a change feed by long polling, and resumes at any router after a failure.

use std::collections::{BTreeMap, VecDeque};
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use borough_proto::limits::PAGE_SIZE_MAX;
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::Images;
use futures::Stream;
use futures::future::BoxFuture;
use http::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::admin::Admin;
use crate::client::Core;
use crate::document::Json;
use crate::error::{Error, Result};
use crate::events::change::Change;
use crate::transport::rest::{Outgoing, encoded};
use crate::transport::{check_collection, check_id};

const WAIT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum Subject {
    Collection(String),
    Partition(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Page {
    items: VecDeque<Json>,
    next_page_token: String,
}

/// The changes of a collection or a partition, as an endless stream. It starts when it is first polled, and
/// dropping it cancels its request.
///
/// After its first response it retries through outages. It ends after an error that retrying cannot fix, such as
/// [`Error::PositionExpired`]. An event that does not match `T` yields [`Error::Decode`], and the stream continues.
///
/// ```no_run
/// # async fn run(client: borough_client::Client) -> borough_client::Result<()> {
/// use futures::TryStreamExt;
///
/// let mut changes = client.raw("users").watch().from_documents();
/// while let Some(change) = changes.try_next().await? {
///     println!("{:?} {}; resume from {:?}", change.kind, change.id, changes.token());
/// }
/// # Ok(()) }
/// ```
#[must_use = "a watch does nothing until it is polled"]
pub struct Watch<T> {
    core: Core,
    subject: Subject,
    parameters: BTreeMap<&'static str, String>,
    /// The rest of the latest page. `None` before the first response.
    page: Option<Page>,
    fetching: Option<BoxFuture<'static, Result<Page>>>,
    ended: bool,
    kind: PhantomData<fn() -> T>,
}

impl<T> Watch<T> {
    pub(crate) fn new(core: Core, subject: Subject) -> Self {
        let parameters = BTreeMap::from([("pageSize", PAGE_SIZE_MAX.to_string())]);
        Self { core, subject, parameters, page: None, fetching: None, ended: false, kind: PhantomData }
    }

    /// Starts at the oldest retained change instead of now.
    pub fn from_oldest(self) -> Self {
        self.with("from", "oldest")
    }

    /// Starts with a snapshot of all documents, followed by the changes since the snapshot began.
    pub fn from_documents(self) -> Self {
        self.with("from", "documents")
    }

    /// Continues from a [`Self::token`], which takes precedence over the starting point.
    pub fn resume(self, token: impl Into<String>) -> Self {
        self.with("pageToken", token)
    }

    /// Follows only part `number` of `count` equal parts of the ids, counting from 1.
    pub fn slice(self, number: u32, count: u32) -> Self {
        self.with("slice", format!("{number}/{count}"))
    }

    /// Asks for fewer images than the collection records.
    pub fn images(self, images: Images) -> Self {
        self.with("images", images.to_string())
    }

    /// Events per request, up to 1,000.
    pub fn page_size(self, size: u32) -> Self {
        self.with("pageSize", size.to_string())
    }

    fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.parameters.insert(name, value.into());
        self
    }

    /// Where to resume once the events returned so far are processed. It advances with the last event of each batch.
    pub fn token(&self) -> Option<&str> {
        self.parameters.get("pageToken").map(String::as_str)
    }

    /// The next batch, as CloudEvents. It may be empty: the first call does not wait, and an idle feed renews its
    /// token every 10 seconds. Cancelling the call loses nothing.
    ///
    /// # Errors
    /// Those that end the stream.
    pub async fn raw_batch(&mut self) -> Result<Vec<Json>> {
        std::future::poll_fn(|context| self.poll_page(context)).await?;
        Ok(std::iter::from_fn(|| self.pop()).collect())
    }

    fn pop(&mut self) -> Option<Json> {
        let page = self.page.as_mut()?;
        let event = page.items.pop_front();
        if page.items.is_empty() {
            self.parameters.insert("pageToken", page.next_page_token.clone());
        }
        event
    }

    fn poll_page(&mut self, context: &mut Context<'_>) -> Poll<Result<()>> {
        if self.page.as_ref().is_none_or(|page| page.items.is_empty()) {
            let fetching = self.fetching.take().map_or_else(|| self.fetch(), Ok)?;
            let page = ready!(self.fetching.insert(fetching).as_mut().poll(context));
            self.fetching = None;
            self.page = Some(page?);
        }
        Poll::Ready(Ok(()))
    }

    fn operation(&self) -> String {
        match &self.subject {
            Subject::Collection(name) => format!("watch {name}"),
            Subject::Partition(id) => format!("watch partition {id}"),
        }
    }

    fn fetch(&self) -> Result<BoxFuture<'static, Result<Page>>> {
        let operation = self.operation();
        let path = match &self.subject {
            Subject::Collection(name) => check_collection(&operation, name).map(|()| name.clone())?,
            Subject::Partition(id) => {
                check_id(&operation, id).map(|()| format!("partitions/{}", encoded(id)))?
            }
        };
        // A request without a token must not wait: its retry would start at a later "now".
        let started = self.page.is_some();
        let wait = if started { WAIT } else { Duration::ZERO };
        let mut target = format!("/v1/{path}:watch?wait={}s", wait.as_secs());
        target.extend(self.parameters.iter().map(|(name, value)| format!("&{name}={}", encoded(value))));
        // With several routers, an attempt gets half of the deadline.
        let routers = Admin::new(self.core.clone()).deadline(self.core.inner.deadline + 2 * wait);
        Ok(Box::pin(async move {
            loop {
                let request = Outgoing::read(Method::GET, target.clone()).background();
                match routers.typed(operation.clone(), request, Outcome::NotApplied).await {
                    Err(error) if started && error.is_retryable() => {
                        tracing::warn!("{error}; retrying")
                    }
                    result => return result,
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }))
    }
}

impl<T: DeserializeOwned> Watch<T> {
    /// Like [`Self::raw_batch`], with the events decoded. Save [`Self::token`] after processing each batch.
    ///
    /// # Errors
    /// After [`Error::Decode`] the batch is not consumed, and [`Self::raw_batch`] returns it.
    pub async fn batch(&mut self) -> Result<Vec<Change<T>>> {
        std::future::poll_fn(|context| self.poll_page(context)).await?;
        let events = self.page.iter().flat_map(|page| &page.items);
        let changes = events.map(|event| self.decode(event)).collect::<Result<_>>()?;
        while self.pop().is_some() {}
        Ok(changes)
    }

    fn decode(&self, event: &Json) -> Result<Change<T>> {
        crate::json::from_slice(event.get().as_bytes())
            .map_err(|source| Error::decode::<T>(&self.operation(), Outcome::NotApplied, source))
    }
}

impl<T: DeserializeOwned> Stream for Watch<T> {
    type Item = Result<Change<T>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.ended {
            ready!(self.poll_page(context)).inspect_err(|_| self.ended = true)?;
            if let Some(event) = self.pop() {
                return Poll::Ready(Some(self.decode(&event)));
            }
        }
        Poll::Ready(None)
    }
}

impl<T> std::fmt::Debug for Watch<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Watch").field(&self.subject).finish()
    }
}
