//! Queries, counts and sizes, run by the same planner and reader as in a router.

use borough_proto::error::ProblemType;
use borough_proto::exchange::Answer;
use borough_proto::exchange::reader::{ReadContext, Reader};
use borough_proto::http_api::{Page, Size};
use borough_proto::index::filter::Criteria;
use borough_proto::index::plan::Plan;
use borough_proto::problem::FullProblem;
use borough_proto::{ShardId, wire};
use tokio::time::Instant;

use super::{Direct, NEW_COLLECTION, Way};
use crate::error::{Error, Result};
use crate::transport::{Call, ListQuery};

impl Direct {
    pub(super) async fn query(&self, call: &Call, query: &ListQuery, page_size: u32) -> Result<Page> {
        if query.start.is_some() || query.end.is_some() || query.reverse {
            let detail = "a range or direction of sort keys cannot be combined with a query";
            return Err(Error::refused(&call.operation, ProblemType::BadParameter, detail));
        }
        let criteria = parse(
            call,
            query.filter.as_deref().unwrap_or_default(),
            query.order_by.as_deref().unwrap_or_default(),
        )?;
        let mut way = self.way(call).await?;
        let info = way.any_collection(&query.collection).await?;
        let mut plan = way.plan(&info, query.partition.as_deref(), &criteria).await?;
        if let Some(token) = &query.page_token {
            plan.resume(token).map_err(|problem| call.refused(problem))?;
        }
        let found = way.reader().query(plan, page_size).await.map_err(|error| way.failed(error))?;
        let items =
            found.documents.into_iter().map(|document| way.item(document, query)).collect::<Result<_>>()?;
        Ok(Page { items, next_page_token: found.next_page_token })
    }

    pub async fn count(&self, call: &Call, collection: &str, filter: &str) -> Result<u64> {
        let criteria = parse(call, filter, "")?;
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        let plan = if criteria.is_empty() { None } else { Some(way.plan(&info, None, &criteria).await?) };
        way.reader().count(info.id, plan.as_ref()).await.map_err(|error| way.failed(error))
    }

    pub async fn size(&self, call: &Call, collection: &str, id: Option<&str>) -> Result<Size> {
        let mut way = self.way(call).await?;
        let info = way.any_collection(collection).await?;
        way.reader().size(&info, id).await.map_err(|error| way.failed(error))
    }
}

fn parse<'a>(call: &Call, filter: &'a str, order_by: &'a str) -> Result<Criteria<'a>> {
    Criteria::parse(filter, order_by, &[])
        .map_err(|invalid| call.refused(FullProblem::invalid(ProblemType::BadParameter, invalid)))
}

pub(super) struct Reading<'a>(&'a Way<'a>);

impl ReadContext for Reading<'_> {
    fn freshness(&self, shard: ShardId) -> Option<wire::Freshness> {
        self.0.freshness(shard)
    }

    fn observe<T>(&mut self, answer: &Answer<T>) {
        if let Some(session) = &self.0.call.session {
            answer.seen().for_each(|(shard, index)| session.observe(shard, index));
        }
    }
}

impl Way<'_> {
    pub(super) fn reader(&self) -> Reader<'_, Reading<'_>> {
        Reader { forwarder: self.forwarder, map: &self.map, deadline: self.until, context: Reading(self) }
    }

    /// Waits briefly for an index that may be new, and until the deadline for one that is being built.
    async fn plan(
        &mut self,
        info: &wire::CollectionInfo,
        partition: Option<&str>,
        criteria: &Criteria<'_>,
    ) -> Result<Plan> {
        let (watch, briefly) = (self.forwarder.watch(), self.until.min(Instant::now() + NEW_COLLECTION));
        loop {
            let problem = match Plan::new(&self.map, info, partition, criteria) {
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
