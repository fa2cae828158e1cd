//! Queries and counts over secondary indexes.

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use futures::stream::{self, BoxStream};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::Core;
use crate::error::Result;
use crate::queries::listing::{Listing, Page};
use crate::request::{call_options, read_options};
use crate::transport::{Call, ListQuery};

/// Documents that meet all conditions. A condition must test the first field of an index.
/// Otherwise the call fails with [`Error::Invalid`](crate::Error::Invalid), which names the index to create.
///
/// ```no_run
/// # async fn run(products: borough_client::Collection<serde_json::Value>) -> borough_client::Result<()> {
/// let page = products.query().equals("tenant", "acme").range("price", 10..20).descending().page().await?;
/// let total = products.query().equals("tenant", "acme").count().await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is read"]
pub struct Query<T> {
    core: Core,
    call: Call,
    list: ListQuery,
    /// The field of the range, or else of the first equality. It is the default order.
    natural_order: Option<String>,
    /// Each field, and whether it is descending.
    order: Vec<(String, bool)>,
    descending: bool,
    kind: PhantomData<fn() -> T>,
}

impl<T> Query<T> {
    pub(crate) fn new(core: Core, collection: String, partition: Option<String>) -> Self {
        let call = core.read(format!("query {collection}"));
        let list = ListQuery { collection, partition, ..Default::default() };
        Self {
            core,
            call,
            list,
            natural_order: None,
            order: Vec::new(),
            descending: false,
            kind: PhantomData,
        }
    }

    call_options!();
    read_options!();

    /// The field has this value.
    pub fn equals(mut self, field: &str, value: impl Into<Value>) -> Self {
        self.natural_order.get_or_insert_with(|| field.to_owned());
        self.and(&comparison(field, "=", &value.into()))
    }

    /// The field lies in this range. Null and missing fields lie in none.
    pub fn range<V: Clone + Into<Value>>(mut self, field: &str, range: impl RangeBounds<V>) -> Self {
        self.natural_order = Some(field.to_owned());
        self.and(&self::range(field, &range))
    }

    /// The field has one of these values. The whole filter can have 4 KiB; a [`Search`](crate::Search) takes more.
    pub fn one_of(mut self, field: &str, values: impl IntoIterator<Item = impl Into<Value>>) -> Self {
        self.natural_order.get_or_insert_with(|| field.to_owned());
        self.and(&list(field, values))
    }

    /// The field is an array with this element.
    pub fn contains(self, field: &str, element: impl Into<Value>) -> Self {
        self.and(&comparison(field, ":", &element.into()))
    }

    /// Adds conditions in the syntax of the `filter` parameter. For untrusted values, use [`Self::equals`] and
    /// [`Self::range`], which escape them.
    pub fn filter(self, filter: &str) -> Self {
        // `OR` binds loosest, so it would escape the other conditions.
        let has_or =
            filter.split(|letter: char| !letter.is_alphabetic()).any(|word| word.eq_ignore_ascii_case("or"));
        if has_or { self.and(&format!("({filter})")) } else { self.and(filter) }
    }

    fn and(mut self, filter: &str) -> Self {
        if !filter.trim().is_empty() {
            let earlier = self.list.filter.map(|earlier| earlier + " AND ").unwrap_or_default();
            self.list.filter = Some(earlier + filter);
        }
        self
    }

    /// Sorts by this field, after those given before.
    pub fn order_by(mut self, field: &str) -> Self {
        self.order.push((field.to_owned(), false));
        self
    }

    /// Likewise, from the greatest value. If the directions differ, so must those of the index.
    pub fn order_by_descending(mut self, field: &str) -> Self {
        self.order.push((field.to_owned(), true));
        self
    }

    /// Reverses the order given by [`Self::order_by`], [`Self::range`] or [`Self::equals`].
    pub fn descending(mut self) -> Self {
        self.descending = true;
        self
    }

    /// Documents per page: 100 by default, at most 1000.
    pub fn page_size(mut self, items: u32) -> Self {
        self.list.page_size = Some(items);
        self
    }

    /// Continues from [`Page::next`] of the same query.
    pub fn page_token(mut self, token: impl Into<String>) -> Self {
        self.list.page_token = Some(token.into());
        self
    }

    /// All matches. Pages are fetched as the stream is read.
    ///
    /// No document appears twice. That takes remembering their keys, so the stream fails after 1,000,000 documents.
    pub fn stream(self) -> Listing<T> {
        let (core, call, list) = self.finish();
        Listing::with_call(core, call, list)
    }

    /// The exact number of matches. In a partition, or without conditions, it needs no index.
    ///
    /// # Errors
    /// Those of a read.
    pub async fn count(self) -> Result<u64> {
        self.core.data().count(&self.call, &self.list).await
    }

    fn finish(mut self) -> (Core, Call, ListQuery) {
        if self.descending && self.order.is_empty() {
            self.order.push((self.natural_order.unwrap_or_default(), false));
        }
        let direction = |descending: bool| if descending == self.descending { "" } else { " desc" };
        let keys: Vec<_> = self
            .order
            .into_iter()
            .map(|(field, descending)| format!("{}{}", Value::from(field), direction(descending)))
            .collect();
        self.list.order_by = (!keys.is_empty()).then(|| keys.join(","));
        (self.core, self.call, self.list)
    }
}

pub(crate) fn comparison(field: &str, operator: &str, value: &Value) -> String {
    format!("{}{operator}{value}", Value::from(field))
}

pub(crate) fn list(field: &str, values: impl IntoIterator<Item = impl Into<Value>>) -> String {
    let values: Vec<_> = values.into_iter().map(|value| Into::<Value>::into(value).to_string()).collect();
    format!("{} IN ({})", Value::from(field), values.join(","))
}

pub(crate) fn range<V: Clone + Into<Value>>(field: &str, range: &impl RangeBounds<V>) -> String {
    range_of(field, range, |value: &V| Into::<Value>::into(value.clone()).to_string())
}

/// `literal` writes a bound.
pub(crate) fn range_of<V>(
    field: &str,
    range: &impl RangeBounds<V>,
    literal: impl Fn(&V) -> String,
) -> String {
    let field = Value::from(field);
    let bounds = [(range.start_bound(), ">=", ">"), (range.end_bound(), "<=", "<")];
    let comparisons = bounds.into_iter().filter_map(|(bound, inclusive, exclusive)| match bound {
        Bound::Included(value) => Some(format!("{field}{inclusive}{}", literal(value))),
        Bound::Excluded(value) => Some(format!("{field}{exclusive}{}", literal(value))),
        Bound::Unbounded => None,
    });
    comparisons.collect::<Vec<_>>().join(" AND ")
}

impl<T: DeserializeOwned + Send + 'static> Query<T> {
    /// The first match, if any.
    ///
    /// # Errors
    /// Those of [`Listing::page`].
    pub async fn first(self) -> Result<Option<T>> {
        Ok(self.page_size(1).page().await?.items.pop())
    }

    /// One page.
    ///
    /// # Errors
    /// Those of [`Listing::page`].
    pub async fn page(self) -> Result<Page<T>> {
        self.stream().page().await
    }

    /// The pages of [`Self::stream`]. An error ends the stream.
    pub fn pages(self) -> BoxStream<'static, Result<Page<T>>> {
        Box::pin(stream::try_unfold(Some(self.stream()), |rest: Option<Listing<T>>| async move {
            let Some(listing) = rest else { return Ok(None) };
            listing.next_page().await.map(Some)
        }))
    }
}
