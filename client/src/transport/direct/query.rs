//! Queries, aggregates, counts and sizes, run by the same planner and reader as in a router.

use borough_net::exchange::{Answer, ForwardError};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{
    AggregateReply, AggregateRequest, Page, QueryItem, QueryPage, QueryRequest, Size,
};
use borough_proto::{ClusterMap, ShardId, wire};
use borough_query::planner::aggregate::Aggregate;
use borough_query::planner::expansion::Expansion;
use borough_query::planner::search::{Search, UrlQuery};
use borough_reader::{ReadContext, Reader};
use bytes::Bytes;
use tokio::time::Instant;

use super::{Direct, NEW_COLLECTION, Way};
use crate::document::Json;
use crate::error::{Error, Result};
use crate::transport::{Call, ListQuery};

impl Direct {
    pub(super) async fn query(&self, call: &Call, query: &ListQuery, page_size: u32) -> Result<Page> {
        if query.start.is_some() || query.end.is_some() || query.reverse {
            let detail = "a range or direction of sort keys cannot be combined with a query";
            return Err(Error::refused(&call.operation, ProblemType::BadParameter, detail));
        }
        let [filter, order_by] =
            [&query.filter, &query.order_by].map(|text| text.as_deref().unwrap_or_default());
        let mut way = self.way(call).await?;
        let info = way.any_collection(&query.collection).await?;
        let (page_size, page_token) = (Some(page_size), query.page_token.as_deref());
        let url = UrlQuery { filter, order_by, equal: &[], page_size, page_token };
        let selection = way.plan(|map| url.plan(map, &info, query.partition.as_deref())).await?;
        let listed = way.reader().select(&selection).await;
        let listed = listed.map_err(|error| way.failed(error))?.map_err(|problem| call.refused(problem))?;
        crate::queries::search::log(&listed.warnings);
        let found = listed.found;
        let items =
            found.documents.into_iter().map(|document| way.item(document, query)).collect::<Result<_>>()?;
        Ok(Page { items, next_page_token: found.next_page_token, warnings: Vec::new() })
    }

    pub async fn search(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        mut request: QueryRequest,
    ) -> Result<QueryPage> {
        let explain = request.explain == Some(true);
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        let mut expansion = None;
        if let Some(wanted) = &request.expand {
            let mut checked = way.plan(|map| Expansion::new(map, &info, wanted)).await?;
            checked.widen(&mut request.fields).map_err(|problem| call.refused(problem))?;
            expansion = Some(checked);
        }
        let search = Search::new(request).map_err(|problem| call.refused(problem))?;
        let selection = way.plan(|map| search.plan(map, &info, partition)).await?;
        let selected = way.reader().select(&selection).await.map_err(|error| way.failed(error))?;
        let mut selected = selected.map_err(|problem| call.refused(problem))?;
        let mut expanded = Vec::new();
        if let Some(expansion) = &expansion {
            let loaded = Box::pin(way.reader().expand_page(&mut selected, expansion)).await;
            expanded = way.expanded(loaded)?;
        }
        let mut page = QueryPage::default();
        for document in selected.found.documents {
            page.items.push(QueryItem::try_from(document).map_err(|_| way.misanswered())?);
        }
        for (item, expanded) in page.items.iter_mut().zip(expanded) {
            item.expanded = expanded;
        }
        (page.next_page_token, page.total_size) = (selected.found.next_page_token, selected.total_size);
        (page.plan, page.warnings) = (explain.then_some(selected.plan), selected.warnings);
        Ok(page)
    }

    pub async fn aggregate(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: AggregateRequest,
    ) -> Result<AggregateReply> {
        let aggregate = Aggregate::new(request).map_err(|problem| call.refused(problem))?;
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        let plan = way.plan(|map| aggregate.plan(map, &info, partition)).await?;
        let reply = Box::pin(way.reader().aggregate(&plan)).await.map_err(|error| way.failed(error))?;
        reply.map_err(|problem| call.refused(problem))
    }

    pub async fn count(&self, call: &Call, collection: &str, filter: &str) -> Result<u64> {
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        let plan =
            |map: &ClusterMap| UrlQuery { filter, ..Default::default() }.plan_count(map, &info).map(Box::new);
        let plan = if filter.trim().is_empty() { None } else { Some(way.plan(plan).await?) };
        let reply = way.reader().count(info.id, plan.as_deref()).await;
        let reply = reply.map_err(|error| way.failed(error))?.map_err(|problem| call.refused(problem))?;
        crate::queries::search::log(&reply.warnings);
        Ok(reply.count)
    }

    pub async fn size(&self, call: &Call, collection: &str, id: Option<&str>) -> Result<Size> {
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        way.reader().size(&info, id).await.map_err(|error| way.failed(error))
    }
}

pub(super) struct Reading<'a>(&'a Way<'a>);

impl ReadContext for Reading<'_> {
    fn freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        self.0.freshness(shard)
    }

    fn seen_shards(&self, map: &ClusterMap) -> Vec<ShardId> {
        let seen = self.0.call.session.as_ref().and_then(|session| session.seen(map.cluster_id()));
        seen.map(|seen| seen.shards_in(map)).unwrap_or_default()
    }

    fn observe<T>(&mut self, answer: &Answer<T>) {
        if let Some(session) = &self.0.call.session {
            session.observe(self.0.map.cluster_id(), answer.seen());
        }
    }
}

impl Way<'_> {
    pub(super) fn reader(&self) -> Reader<'_, Reading<'_>> {
        Reader { forwarder: self.forwarder, map: &self.map, deadline: self.until, context: Reading(self) }
    }

    /// Each item's `expanded`, from what the reader has loaded.
    pub(super) fn expanded(
        &self,
        loaded: Result<Result<Vec<Option<Bytes>>, Problem>, ForwardError>,
    ) -> Result<Vec<Option<Json>>> {
        let loaded =
            loaded.map_err(|error| self.failed(error))?.map_err(|problem| self.call.refused(problem))?;
        let parse = |json: Bytes| serde_json::from_slice::<Json>(&json).map_err(|_| self.misanswered());
        loaded.into_iter().map(|json| json.map(parse).transpose()).collect()
    }

    /// Waits briefly for an index or a reference that may be new, and until the deadline for an index that is being built.
    pub(super) async fn plan<P>(&mut self, plan: impl Fn(&ClusterMap) -> Result<P, Problem>) -> Result<P> {
        let (watch, briefly) = (self.forwarder.watch(), self.until.min(Instant::now() + NEW_COLLECTION));
        loop {
            let problem = match plan(&self.map) {
                Ok(plan) => return Ok(plan),
                Err(problem) => problem,
            };
            watch.refresh();
            let until = if problem.status == 503 { self.until } else { briefly };
            if !watch.reached(self.map.epoch() + 1, until).await {
                return Err(self.call.refused(problem));
            }
            self.map = watch.map();
        }
    }
}
