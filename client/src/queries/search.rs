//! Queries with any filter, whose results carry their ETags.

use std::marker::PhantomData;
use std::ops::RangeBounds;
use std::time::SystemTime;

use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{
    AggregateItem, AggregateReply, AggregateRequest, Aggregation, QueryItem, QueryPlan, QueryRequest,
};
use borough_query::Expression;
use bytes::Bytes;
use futures::stream::{self, BoxStream, TryStreamExt as _};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::client::Core;
use crate::document::{Doc, RawDoc};
use crate::error::{Error, Result};
use crate::queries::listing::start_and_end;
use crate::queries::query::{comparison, list, range, range_of};
use crate::queries::seen::Seen;
use crate::queries::syntax::{Case, ValueType, escaped, timestamp};
use crate::request::{call_options, read_options};
use crate::transport::Call;
use crate::writes::many::WriteMany;
use crate::writes::update::Edit;

/// Documents that meet all conditions. Unlike in a [`Query`](crate::Query), an index need only narrow them, and nodes
/// test the rest. If none does, the call fails with [`Error::Invalid`], which names the index to create.
///
/// ```no_run
/// # async fn run(articles: borough_client::Collection<serde_json::Value>) -> borough_client::Result<()> {
/// let feed = articles.search().one_of("author", ["ann", "ben"]).filter("draft != true");
/// let page = feed.order_by_descending("created").page_size(20).total_size().page().await?;
/// println!("{} of {:?}", page.items.len(), page.total_size);
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "nothing happens until it is read"]
pub struct Search<T> {
    pub(crate) core: Core,
    pub(crate) call: Call,
    pub(crate) collection: String,
    pub(crate) partition: Option<String>,
    conditions: Vec<String>,
    pub(crate) request: QueryRequest,
    group_limit: Option<u32>,
    kind: PhantomData<fn() -> T>,
}

/// One page of a [`Search`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SearchPage<T> {
    pub items: Vec<Doc<T>>,
    /// Where the next page starts; `None` on the last page. A page that has it may be short, or even empty.
    pub next: Option<String>,
    /// Set after [`Search::total_size`].
    pub total_size: Option<u64>,
    /// Set after [`Search::explain`].
    pub plan: Option<QueryPlan>,
    /// Likely mistakes in the search, each with the right spelling. Calls that return no page log them through
    /// `tracing` at the level `WARN`. They can quote the filter's values.
    pub warnings: Vec<String>,
}

pub(crate) fn log(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

impl<T> Search<T> {
    pub(crate) fn new(core: Core, collection: String, partition: Option<String>) -> Self {
        let call = core.read(format!("query {collection}"));
        let (conditions, request) = (Vec::new(), QueryRequest::default());
        Self { core, call, collection, partition, conditions, request, group_limit: None, kind: PhantomData }
    }

    call_options!();
    read_options!();

    /// Adds a condition in the syntax of `filter`, with `OR`, `NOT` and `!=`. For untrusted values, use the methods
    /// that take values, which escape them.
    pub fn filter(mut self, filter: &str) -> Self {
        self.conditions.extend((!filter.trim().is_empty()).then(|| filter.to_owned()));
        self
    }

    /// The field has this value.
    pub fn equals(self, field: &str, value: impl Into<Value>) -> Self {
        self.filter(&comparison(field, "=", &value.into()))
    }

    /// The field has another value, or is missing.
    pub fn differs(self, field: &str, value: impl Into<Value>) -> Self {
        self.filter(&comparison(field, "!=", &value.into()))
    }

    /// The field has one of up to 1,000 values.
    pub fn one_of(self, field: &str, values: impl IntoIterator<Item = impl Into<Value>>) -> Self {
        self.filter(&list(field, values))
    }

    /// The field is an array with this element.
    pub fn contains(self, field: &str, element: impl Into<Value>) -> Self {
        self.filter(&comparison(field, ":", &element.into()))
    }

    /// The field lies in this range. Null and missing fields lie in none.
    pub fn range<V: Clone + Into<Value>>(self, field: &str, bounds: impl RangeBounds<V>) -> Self {
        self.filter(&range(field, &bounds))
    }

    /// Reads only the items whose sort keys lie in this range, whatever `sort` field they store; partitions only.
    pub fn sort_keys<S: AsRef<str>>(mut self, range: impl RangeBounds<S>) -> Self {
        [self.request.start, self.request.end] = start_and_end(&range);
        self
    }

    /// The field is a time, and this instant to the microsecond.
    pub fn time_equals(self, field: &str, time: SystemTime) -> Self {
        self.filter(&format!("{}={}", Value::from(field), timestamp(time)))
    }

    /// The field is a time in this range, whatever its spelling and offset.
    pub fn time_range(self, field: &str, bounds: impl RangeBounds<SystemTime>) -> Self {
        self.filter(&range_of(field, &bounds, |time: &SystemTime| timestamp(*time)))
    }

    /// The field is a string that matches a pattern with SQL's `%`, `_` and `\`. For text from users, call
    /// [`Self::contains_text`], [`Self::starts_with`] or [`Self::ends_with`].
    pub fn like(self, field: &str, pattern: &str) -> Self {
        self.pattern(field, pattern, Case::Sensitive)
    }

    /// Likewise, in any case.
    pub fn ilike(self, field: &str, pattern: &str) -> Self {
        self.pattern(field, pattern, Case::Insensitive)
    }

    /// The field is a string with this text in it.
    pub fn contains_text(self, field: &str, text: &str, case: Case) -> Self {
        self.pattern(field, &format!("%{}%", escaped(text)), case)
    }

    /// The field is a string that starts with this text.
    pub fn starts_with(self, field: &str, text: &str, case: Case) -> Self {
        self.pattern(field, &format!("{}%", escaped(text)), case)
    }

    /// The field is a string that ends with this text.
    pub fn ends_with(self, field: &str, text: &str, case: Case) -> Self {
        self.pattern(field, &format!("%{}", escaped(text)), case)
    }

    fn pattern(self, field: &str, pattern: &str, case: Case) -> Self {
        let operator = match case {
            Case::Sensitive => " LIKE ",
            Case::Insensitive => " ILIKE ",
        };
        self.filter(&comparison(field, operator, &Value::from(pattern)))
    }

    /// Every word of `text` is in one of up to four fields, and the last may be a prefix. It ignores case and accents, and
    /// has no operators, so `text` may come from a search box. For the best matches first, pass `"MATCH"` to
    /// [`Self::order_by_descending`].
    pub fn matches(self, fields: impl IntoIterator<Item = impl AsRef<str>>, text: &str) -> Self {
        let fields: Vec<_> =
            fields.into_iter().map(|field| Value::from(field.as_ref()).to_string()).collect();
        self.filter(&format!("WORDS({}) MATCH {}", fields.join(","), Value::from(text)))
    }

    /// The field has this type.
    pub fn is_type(self, field: &str, kind: ValueType) -> Self {
        self.filter(&format!("{} IS {}", Value::from(field), kind.keyword()))
    }

    /// Sorts by this field, after those given before. Nodes sort if no index has that order.
    pub fn order_by(self, field: &str) -> Self {
        self.order(field, "")
    }

    /// Likewise, from the greatest value.
    pub fn order_by_descending(self, field: &str) -> Self {
        self.order(field, " desc")
    }

    fn order(mut self, field: &str, direction: &str) -> Self {
        let earlier = self.request.order_by.take().map(|earlier| earlier + ",").unwrap_or_default();
        self.request.order_by = Some(format!("{earlier}{}{direction}", Value::from(field)));
        self
    }

    /// Returns only these fields of each document, as a `U`.
    pub fn fields<U>(self, fields: impl IntoIterator<Item = impl Into<String>>) -> Search<U> {
        let Self { core, call, collection, partition, conditions, mut request, group_limit, .. } = self;
        request.fields = Some(fields.into_iter().map(Into::into).collect());
        Search { core, call, collection, partition, conditions, request, group_limit, kind: PhantomData }
    }

    /// Leaves out this many matches before the first page.
    pub fn skip(mut self, matches: u32) -> Self {
        self.request.skip = Some(matches);
        self
    }

    /// Documents per page: 100 by default, at most 1000.
    pub fn page_size(mut self, items: u32) -> Self {
        self.request.page_size = Some(items);
        self
    }

    /// Continues from [`SearchPage::next`] of the same search.
    pub fn page_token(mut self, token: impl Into<String>) -> Self {
        self.request.page_token = Some(token.into());
        self
    }

    /// Also counts the matches of all pages.
    pub fn total_size(mut self) -> Self {
        self.request.total_size = Some(true);
        self
    }

    /// Reads the whole collection instead of an index.
    pub fn scan(mut self) -> Self {
        self.request.scan = Some(true);
        self
    }

    /// Also says how the search was run.
    pub fn explain(mut self) -> Self {
        self.request.explain = Some(true);
        self
    }

    /// With `true`, every likely mistake fails with [`Error::Invalid`], and with `false`, none does. It is true for
    /// [`Self::update_many`] and [`Self::delete_many`]. By default, a read fails for a mistake that an index or a reference
    /// proves, or if nothing matches and the documents hold another type.
    pub fn strict(mut self, strict: bool) -> Self {
        self.request.strict = Some(strict);
        self
    }

    /// Makes [`Self::aggregate`] return only the first groups, at most 10,000. There may then be far more groups.
    pub fn group_limit(mut self, groups: u32) -> Self {
        self.group_limit = Some(groups);
        self
    }

    /// Computes the named values for each group of matches. Without `group_by`, there is one. The groups ascend, unless
    /// [`Self::order_by`] names values or fields of the groups.
    /// An item's `skipped` counts the values that its sums and means left out because they are not numbers.
    ///
    /// ```no_run
    /// # async fn run(orders: borough_client::Collection<serde_json::Value>) -> borough_client::Result<()> {
    /// use borough_client::http_api::Aggregation;
    ///
    /// let select = [("orders", Aggregation::count()), ("sold", Aggregation::sum(".lines[].qty"))];
    /// let best = orders.search().equals("shop", "a").order_by_descending("sold").group_limit(10);
    /// for item in best.aggregate(&[".lines[].sku"], &select).await? {
    ///     println!("{}: {}", item.group[".lines[].sku"], item.values["sold"]);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Those of a read, and [`Error::Invalid`] for too many groups, or for a search with `skip` or a page token.
    pub async fn aggregate(
        self,
        group_by: &[&str],
        select: &[(&str, Aggregation)],
    ) -> Result<Vec<AggregateItem>> {
        let reply = self.aggregate_with_warnings(group_by, select).await?;
        log(&reply.warnings);
        Ok(reply.items)
    }

    /// Like [`Self::aggregate`], but returns the likely mistakes in the request, which that logs.
    ///
    /// # Errors
    /// Those of [`Self::aggregate`].
    pub async fn aggregate_with_warnings(
        self,
        group_by: &[&str],
        select: &[(&str, Aggregation)],
    ) -> Result<AggregateReply> {
        let request = self.aggregate_request(group_by, select)?;
        let partition = self.partition.as_deref();
        Box::pin(self.core.data().aggregate(&self.call, &self.collection, partition, request)).await
    }

    fn aggregate_request(
        &self,
        group_by: &[&str],
        select: &[(&str, Aggregation)],
    ) -> Result<AggregateRequest> {
        let refused = |detail: &str| Error::refused(&self.call.operation, ProblemType::BadParameter, detail);
        if self.request.skip.is_some() || self.request.page_token.is_some() {
            return Err(refused("an aggregate takes no skip or page token"));
        }
        let mut request = AggregateRequest::default();
        (request.filter, request.scan, request.strict) =
            (self.condition()?, self.request.scan, self.request.strict);
        (request.start, request.end) = (self.request.start.clone(), self.request.end.clone());
        (request.order_by, request.limit) = (self.request.order_by.clone(), self.group_limit);
        request.group_by = group_by.iter().map(|&field| field.to_owned()).collect();
        request.select = select.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect();
        if request.select.len() < select.len() {
            return Err(refused("two values have the same name"));
        }
        Ok(request)
    }

    /// Applies `edit` to every match. It refuses what [`Self::delete_many`] does, but may test a field that it
    /// changes before any document has it.
    pub fn update_many(self, edit: Edit) -> WriteMany {
        WriteMany::new(self, Some(edit))
    }

    /// Deletes every match. Without conditions, it needs a partition or [`Self::scan`]. It refuses a likely mistake,
    /// such as the misspelled `stauts != "paid"`, unless [`Self::strict`] is false.
    pub fn delete_many(self) -> WriteMany {
        WriteMany::new(self, None)
    }

    /// All conditions as one.
    pub(crate) fn condition(&self) -> Result<Option<String>> {
        if self.conditions.len() < 2 {
            return Ok(self.conditions.first().cloned());
        }
        // Otherwise a condition with unbalanced parentheses could cancel the others.
        if let Some(invalid) = self.conditions.iter().find_map(|text| Expression::parse(text).err()) {
            return Err(Error::refused(&self.call.operation, ProblemType::BadParameter, invalid.to_string()));
        }
        Ok(Some(format!("({})", self.conditions.join(") AND ("))))
    }
}

impl<T: DeserializeOwned + Send + 'static> Search<T> {
    /// One page.
    ///
    /// # Errors
    /// Those of a read, and [`Error::Invalid`] if `skip` or `total_size` needs too much work.
    pub async fn page(self) -> Result<SearchPage<T>> {
        self.fetch().await
    }

    async fn fetch(&self) -> Result<SearchPage<T>> {
        let mut request = self.request.clone();
        request.filter = self.condition()?;
        let page =
            self.core.data().search(&self.call, &self.collection, self.partition.as_deref(), request).await?;
        let typed = |QueryItem { id, sort, etag, document, expanded, .. }: QueryItem| {
            let json = Bytes::from(String::from(Box::<str>::from(document)));
            let raw = RawDoc { json, etag: etag.into(), expires: None, cache_hit: None };
            raw.typed::<T>(&self.call.operation, id, sort, Outcome::NotApplied)
                .map(|found| found.with_expanded(expanded))
        };
        let items = page.items.into_iter().map(typed).collect::<Result<_>>()?;
        Ok(SearchPage {
            items,
            next: page.next_page_token,
            total_size: page.total_size,
            plan: page.plan,
            warnings: page.warnings,
        })
    }

    /// The first match, if any.
    ///
    /// # Errors
    /// Those of [`Self::page`].
    pub async fn first(self) -> Result<Option<Doc<T>>> {
        self.page_size(1).stream().try_next().await
    }

    /// All pages, each with a deadline of its own. Only the first has a total. An error ends the stream.
    ///
    /// No document appears twice. That takes remembering their keys, so the stream fails after 1,000,000 documents,
    /// unless it is a [`Self::scan`] without an order.
    pub fn pages(self) -> BoxStream<'static, Result<SearchPage<T>>> {
        let order_by = self.request.order_by.as_deref();
        // A scan is in the order of the keys, which no write changes.
        let is_scan = order_by.is_none() && (self.request.scan == Some(true) || self.conditions.is_empty());
        let seen = (!is_scan).then(|| Seen::new(order_by));
        Box::pin(stream::try_unfold(Some((self, seen)), |state: Option<(Self, Option<Seen>)>| async move {
            let Some((mut search, mut seen)) = state else { return Ok::<_, Error>(None) };
            seen.as_ref().map_or(Ok(()), |seen| seen.check_room(&search.call.operation))?;
            let mut page = search.fetch().await?;
            if let Some(seen) = &mut seen {
                page.items.retain(|found| seen.is_new(&found.id, found.sort.as_deref()));
            }
            search.request.total_size = None;
            let next = page.next.clone().map(|token| (search.page_token(token), seen));
            Ok(Some((page, next)))
        }))
    }

    /// The matches of [`Self::pages`], which are fetched as the stream is read.
    pub fn stream(self) -> BoxStream<'static, Result<Doc<T>>> {
        let items = |page: SearchPage<T>| {
            log(&page.warnings);
            stream::iter(page.items.into_iter().map(Ok::<_, Error>))
        };
        Box::pin(self.pages().map_ok(items).try_flatten())
    }
}
