//! Queries in a URL, counts and sizes, and the planning and reading that they share with `:query`.

pub mod advice;
pub mod list;
pub mod page_token;
pub mod search;

use axum::response::Response;
use borough_net::exchange::{Answer, ForwardError, Why};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::wire::{self, CollectionInfo};
use borough_proto::{ClusterMap, ShardId};
use borough_query::planner::search::{Selection, UrlQuery};
use borough_reader::{ReadContext, Reader, Selected};
use http::StatusCode;

use self::list::Page;
use super::call::Call;
use crate::auth::{Ids, Right};
use crate::http::answer::{Trace, json_value};
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

/// The state that a request keeps across the reads of a [`Reader`].
pub struct Reading<'a> {
    call: &'a Call<'a>,
    pub trace: Trace,
    /// The rows that the nodes have read for the request.
    pub rows_read: u64,
    /// The batches that the rate limit must admit for a retry of a refused `expand`.
    pub batches_needed: usize,
}

impl ReadContext for Reading<'_> {
    fn freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        self.call.freshness(shard)
    }

    fn later_freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        let mut freshness = self.call.freshness(shard)?;
        if self.call.seen().is_some() {
            freshness.min_index = freshness.min_index.max(self.trace.index_of(shard));
        }
        Some(freshness)
    }

    fn readable_ids(&self, collection: &str) -> Option<Vec<&str>> {
        self.call.caller.readable_ids(collection)
    }

    fn admit_batch(&self, is_first: bool) -> Result<(), Problem> {
        super::read::expand::count_batch(self.call, is_first).map_err(Refusal::into_problem)
    }

    fn batches_max(&self) -> usize {
        let limit = self.call.app.limit.load_full();
        limit.map_or(usize::MAX, |limit| limit.burst() as usize)
    }

    fn lacks_batches(&mut self, count: usize) {
        self.batches_needed = count;
    }

    fn seen_shards(&self, map: &ClusterMap) -> Vec<ShardId> {
        self.call.seen().map(|seen| seen.shards_in(map)).unwrap_or_default()
    }

    fn observe<T>(&mut self, answer: &Answer<T>) {
        self.trace.note(answer);
    }

    fn examined(&mut self, rows: u64) {
        self.rows_read += rows;
    }

    fn bytes_max(&self) -> usize {
        self.call.app.memory.largest_bytes()
    }

    fn reserve_bytes(&self, bytes: usize) -> bool {
        self.call.memory.add(bytes).is_ok()
    }
}

pub fn reader<'a>(call: &'a Call<'a>, map: &'a ClusterMap) -> Reader<'a, Reading<'a>> {
    let context = Reading { call, trace: call.trace(), rows_read: 0, batches_needed: 0 };
    Reader { forwarder: &call.app.forwarder, map, deadline: call.deadline, context }
}

/// A reader for comparing a definition with the stored documents, if the caller may read them. Its deadline is short,
/// so that a slow shard does not delay the change.
pub fn advising_reader<'a>(
    call: &'a Call<'a>,
    map: &'a ClusterMap,
    info: &CollectionInfo,
) -> Option<Reader<'a, Reading<'a>>> {
    call.caller.may(Right::Read, Some(info.name.as_str()), Ids::All).ok()?;
    Some(Reader { deadline: call.arrived + (call.deadline - call.arrived) / 4, ..reader(call, map) })
}

/// A page of the documents that match, in the whole collection or in one partition.
///
/// # Errors
/// 400 if no index serves the query or it needs too much work, 503 while its index is being built.
pub async fn page(
    call: &Call<'_>,
    info: &CollectionInfo,
    partition: Option<&str>,
    query: &Query,
) -> Result<Response, Refusal> {
    call.hold_filter(&query.filter).await?;
    let plan = || {
        let planned = in_url(query).plan(&call.app.forwarder.watch().map(), info, partition);
        planned.map_err(|problem| with_supported(problem, query))
    };
    let planner = Planner { call, info, plan };
    let selection = planner.plan().await?;
    let of_sort_keys =
        [("start", query.start.is_some()), ("end", query.end.is_some()), ("reverse", query.reverse)];
    if let Some((name, _)) = of_sort_keys.into_iter().find(|&(_, given)| given) {
        let detail = format!(
            "{name} applies to sort keys and cannot be combined with a query in a URL; use POST :query"
        );
        return Err(Refusal::new(ProblemType::BadParameter, detail).field(name));
    }
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let listed = reader.select(&selection).await;
    record(call, info, query, &selection, reader.context.rows_read).await;
    let Selected { found, warnings, .. } = planner.result(listed).await?;
    let mut page = Page::new(reader.context.trace, query);
    page.warnings = warnings;
    page.extend(found.documents);
    Ok(page.respond(found.next_page_token.as_deref()))
}

/// `GET /v1/{collection}:count`.
///
/// # Errors
/// As for [`page`].
pub async fn count(call: &Call<'_>, info: &CollectionInfo) -> Result<Response, Refusal> {
    let query = Query::parse(call.head.uri.query(), &[Param::Filter])?;
    call.hold_filter(&query.filter).await?;
    let plan = || {
        let planned = in_url(&query).plan_count(&call.app.forwarder.watch().map(), info);
        planned.map_err(|problem| with_supported(problem, &query))
    };
    let planner = Planner { call, info, plan };
    let plan = if query.needs_index() { Some(Box::new(planner.plan().await?)) } else { None };
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let count = reader.count(info.id, plan.as_deref()).await;
    let count = match &plan {
        Some(plan) => {
            record(call, info, &query, plan, reader.context.rows_read).await;
            planner.result(count).await?
        }
        None => count??,
    };
    let mut response = json_value(StatusCode::OK, &count);
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

/// `GET /v1/{collection}:size` and `GET /v1/{collection}/{id}:size`.
///
/// # Errors
/// 409 while a node is too old.
pub async fn size(call: &Call<'_>, info: &CollectionInfo, id: Option<&str>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let map = call.map().await?;
    let mut reader = reader(call, &map);
    let mut response = json_value(StatusCode::OK, &reader.size(info, id).await?);
    reader.context.trace.write(response.headers_mut());
    Ok(response)
}

async fn record(call: &Call<'_>, info: &CollectionInfo, query: &Query, selection: &Selection, rows: u64) {
    if advice::is_costly(call, selection)
        && let Some(shape) = in_url(query).shape(&call.app.forwarder.watch().map(), info, selection)
    {
        Box::pin(advice::record(call, shape, selection, rows)).await;
    }
}

fn in_url(query: &Query) -> UrlQuery<'_> {
    UrlQuery {
        filter: &query.filter,
        order_by: &query.order_by,
        equal: &query.equal,
        page_size: Some(query.page_size),
        page_token: query.page_token.as_deref(),
    }
}

/// Adds the route's own parameters to a refusal, in case a `FIELD=VALUE` is a misspelling of one.
fn with_supported(mut problem: Problem, query: &Query) -> Problem {
    if ProblemType::of(&problem) == Some(ProblemType::BadParameter) && !query.supported.is_empty() {
        problem.detail += &format!(" (supported here besides fields: {})", query.supported.join(", "));
    }
    problem
}

/// Plans a query with the router's latest map.
pub struct Planner<'a, F> {
    pub call: &'a Call<'a>,
    pub info: &'a CollectionInfo,
    pub plan: F,
}

impl<P, F: Fn() -> Result<P, Problem>> Planner<'_, F> {
    /// Plans the query, and refreshes the map before a refusal, because the index may have become ready just now.
    pub async fn plan(&self) -> Result<P, Refusal> {
        if let Ok(plan) = (self.plan)() {
            return Ok(plan);
        }
        // If the catalog is unreachable, the cached map still gives the most useful error.
        let _ = Box::pin(self.call.app.catalog.catch_up(self.call.arrived, self.call.deadline)).await;
        self.confirmed((self.plan)()).await
    }

    /// The result of the query's reads.
    pub async fn result<T>(&self, read: Result<Result<T, Problem>, ForwardError>) -> Result<T, Refusal> {
        self.confirmed(read.map_err(|error| self.explain(error))?).await
    }

    async fn confirmed<T>(&self, result: Result<T, Problem>) -> Result<T, Refusal> {
        let problem = match result {
            Ok(value) => return Ok(value),
            Err(problem) => problem,
        };
        Err(Box::pin(advice::confirm(self.call, self.info, problem)).await.into())
    }

    /// Finds the real cause of `error`: nodes report an index that was deleted during the query as an unknown collection.
    pub fn explain(&self, error: ForwardError) -> Refusal {
        let exists = self.call.app.forwarder.watch().map().collection(&self.info.name).is_some();
        match (self.plan)() {
            _ if !exists => error.into(),
            Err(problem) => problem.into(),
            Ok(_) if error.why == Why::UnknownCollection => {
                Refusal::new(ProblemType::IndexBuilding, "the collection's indexes changed during the query")
            }
            Ok(_) => error.into(),
        }
    }
}
