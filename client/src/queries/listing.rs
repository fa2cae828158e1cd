//! Documents as a stream, with the pages behind it.

use std::collections::VecDeque;
use std::fmt;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api;
use futures::Stream;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::client::Core;
use crate::document::Json;
use crate::error::{Error, Result};
use crate::queries::seen::Seen;
use crate::transport::{Call, ListQuery};

/// The first sort key of `range`, and the first one after it.
pub(crate) fn start_and_end<S: AsRef<str>>(range: &impl RangeBounds<S>) -> [Option<String>; 2] {
    // The first text after `key` is `key` and a zero.
    let after = |key: &S| format!("{}\0", key.as_ref());
    let same = |key: &S| key.as_ref().to_owned();
    let start = match range.start_bound() {
        Bound::Included(start) => Some(same(start)),
        Bound::Excluded(start) => Some(after(start)),
        Bound::Unbounded => None,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => Some(after(end)),
        Bound::Excluded(end) => Some(same(end)),
        Bound::Unbounded => None,
    };
    [start, end]
}

/// A page on its way, and the keys that have been seen with it.
type Fetching = BoxFuture<'static, Result<(http_api::Page, Option<Seen>)>>;

/// The next page, without the documents that were `seen`. Only a query needs that, because no write changes a key.
async fn fetch(
    core: Core,
    call: Call,
    mut query: ListQuery,
    seen: Option<Seen>,
) -> Result<(http_api::Page, Option<Seen>)> {
    /// The start of a [`Keyed`] or a record.
    #[derive(Deserialize)]
    struct Key {
        id: String,
        sort: Option<String>,
    }

    if query.filter.is_none() && query.order_by.is_none() {
        return Ok((core.data().list(&call, &query).await?, None));
    }
    let mut seen = seen.unwrap_or_else(|| Seen::new(query.order_by.as_deref()));
    seen.check_room(&call.operation)?;
    let wants_keys = query.keys || query.full;
    query.keys |= !wants_keys;
    let mut page = core.data().list(&call, &query).await?;
    for item in std::mem::take(&mut page.items) {
        let (id, sort, item) = if wants_keys {
            let Key { id, sort } = typed(&call.operation, &item)?;
            (id, sort, item)
        } else {
            let Keyed { id, sort, document } =
                serde_json::from_str::<Keyed<Json>>(item.get()).map_err(|source| {
                    Error::decode::<Keyed<Json>>(&call.operation, Outcome::NotApplied, source)
                })?;
            (id, sort, document)
        };
        if seen.is_new(&id, sort.as_deref()) {
            page.items.push(item);
        }
    }
    Ok((page, Some(seen)))
}

/// The documents of a collection, or of one partition of a sorted one.
///
/// Set what differs from the default, then read it as a stream. Whatever exists throughout is seen exactly once,
/// also while shards move. Each page is a call of its own, with a deadline of its own; an error of a
/// page ends the stream, a document that is no `T` doesn't.
///
/// ```no_run
/// # use futures::TryStreamExt as _;
/// # async fn run(client: borough_client::Client) -> Result<(), borough_client::Error> {
/// let mut users = client.raw("users").list().page_size(500);
/// while let Some(user) = users.try_next().await? {
///     println!("{user}");
/// }
/// # Ok(()) }
/// ```
#[must_use = "nothing happens until it is read"]
pub struct Listing<T> {
    core: Core,
    call: Call,
    query: ListQuery,
    ready: VecDeque<Json>,
    fetching: Option<Fetching>,
    ended: bool,
    seen: Option<Seen>,
    kind: PhantomData<fn() -> T>,
}

/// A document of a [`Listing::keyed`] and where it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyed<T> {
    pub id: String,
    /// Of items of sorted collections.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sort: Option<String>,
    pub document: T,
}

/// One page of a [`Listing`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page<T> {
    pub items: Vec<T>,
    /// Where the next page starts; `None` on the last page.
    pub next: Option<String>,
}

impl<T> Listing<T> {
    pub(crate) fn new(core: Core, query: ListQuery) -> Self {
        let operation = match &query.partition {
            None => format!("list {}", query.collection),
            Some(id) => format!("list {}/{id}", query.collection),
        };
        let call = core.read(operation);
        Self::with_call(core, call, query)
    }

    pub(crate) fn with_call(core: Core, call: Call, query: ListQuery) -> Self {
        let (ready, fetching, ended) = (VecDeque::new(), None, false);
        Self { core, call, query, ready, fetching, ended, seen: None, kind: PhantomData }
    }

    crate::request::read_options!();

    /// Time for each page, all attempts included.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.call.deadline = deadline;
        self
    }

    /// Documents of a page: 100 unless set, at most 1000.
    pub fn page_size(mut self, items: u32) -> Self {
        self.query.page_size = Some(items);
        self
    }

    /// Continues where an earlier listing's [`Page::next`] was.
    pub fn page_token(mut self, token: impl Into<String>) -> Self {
        self.query.page_token = Some(token.into());
        self
    }

    /// Only items whose sort keys lie in the range; partitions only.
    pub fn range<S: AsRef<str>>(mut self, range: impl RangeBounds<S>) -> Self {
        [self.query.start, self.query.end] = start_and_end(&range);
        self
    }

    /// From the last sort key to the first; partitions only.
    pub fn reverse(mut self) -> Self {
        self.query.reverse = true;
        self
    }

    /// Documents exactly as they were sent, without the `id` and `sort` that are added when they are shown:
    /// what an export writes, so that an import gives the same bytes.
    pub fn stored(mut self) -> Self {
        self.query.stored = true;
        self
    }

    /// Each document with its key, which a document of a sorted collection need not show: it may have an `id` and a `sort`
    /// of its own.
    pub fn keyed(self) -> Listing<Keyed<T>> {
        let Self { core, call, mut query, .. } = self;
        query.keys = true;
        Listing::with_call(core, call, query)
    }

    /// Each document with its key, exact bytes and expiry time, as [`BatchWrite::restore`](crate::BatchWrite::restore)
    /// takes it.
    pub fn records(self) -> Listing<http_api::Record> {
        let Self { core, call, mut query, .. } = self;
        query.full = true;
        Listing::with_call(core, call, query)
    }

    /// The stream that this is already; reads well at the end of a chain.
    pub fn stream(self) -> Self {
        self
    }
}

impl<T: DeserializeOwned> Listing<T> {
    /// One page, for callers that keep the token themselves.
    ///
    /// # Errors
    /// Those of a read, and [`Error::Decode`] when a document is no `T`.
    pub async fn page(self) -> Result<Page<T>> {
        let Self { core, call, query, .. } = self;
        let page = core.data().list(&call, &query).await?;
        let items = page.items.iter().map(|item| typed(&call.operation, item)).collect::<Result<_>>()?;
        Ok(Page { items, next: page.next_page_token })
    }

    /// The next page, and the listing of those after it.
    pub(crate) async fn next_page(mut self) -> Result<(Page<T>, Option<Self>)> {
        let (core, call, query) = (self.core.clone(), self.call.clone(), self.query.clone());
        let (page, seen) = fetch(core, call, query, self.seen.take()).await?;
        let items = page.items.iter().map(|item| typed(&self.call.operation, item)).collect::<Result<_>>()?;
        self.seen = seen;
        let rest = page.next_page_token.clone().map(|token| self.page_token(token));
        Ok((Page { items, next: page.next_page_token }, rest))
    }
}

fn typed<T: DeserializeOwned>(operation: &str, item: &Json) -> Result<T> {
    let value = crate::json::from_slice(item.get().as_bytes());
    value.map_err(|source| Error::decode::<T>(operation, Outcome::NotApplied, source))
}

impl<T: DeserializeOwned> Stream for Listing<T> {
    type Item = Result<T>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        loop {
            if let Some(item) = this.ready.pop_front() {
                return Poll::Ready(Some(typed(&this.call.operation, &item)));
            }
            if this.ended {
                return Poll::Ready(None);
            }
            let fetching = this.fetching.get_or_insert_with(|| {
                let (core, call, query) = (this.core.clone(), this.call.clone(), this.query.clone());
                Box::pin(fetch(core, call, query, this.seen.take()))
            });
            let page = std::task::ready!(fetching.as_mut().poll(context));
            this.fetching = None;
            match page {
                // A page may be empty and still not the last one.
                Ok((page, seen)) => {
                    this.seen = seen;
                    this.ready = page.items.into();
                    this.ended = page.next_page_token.is_none();
                    this.query.page_token = page.next_page_token;
                }
                Err(error) => {
                    this.ended = true;
                    return Poll::Ready(Some(Err(error)));
                }
            }
        }
    }
}

impl<T> fmt::Debug for Listing<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listing").field("query", &self.query).finish_non_exhaustive()
    }
}
