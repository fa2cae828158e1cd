//! Refuses to serve the filter `id = "acme"` by reading only the partition `acme`, if that would miss matches.
//!
//! A scan would also find the items elsewhere that store `"id": "acme"` as a field. Most collections have no item with
//! an id of its own, which the shards can tell without reading, once they have counted.

use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::{CollectionId, wire};
use borough_query::Invalid;
use borough_query::index::row::{self, Source, partition_prefix};
use borough_query::planner::search::Selection;
use serde_json::json;

use super::super::{ForwardError, ReadContext, Reader};
use super::Run;

impl<C: ReadContext> Reader<'_, C> {
    /// The refusal, if the filter has named the partitions and items in others may match it.
    pub(crate) async fn refuse_own_ids(
        &mut self,
        selection: &Selection,
    ) -> Result<Option<Problem>, ForwardError> {
        if !selection.is_partition_inferred || selection.after.is_some() {
            return Ok(None);
        }
        let ids: Vec<_> = selection.partition.iter().chain(selection.ids.iter().flatten()).collect();
        let Some(subject) = Box::pin(self.own_id_in_the_way(selection.scan.collection, &ids)).await? else {
            return Ok(None);
        };
        let detail = format!(
            "{subject} stores an \"id\" of its own, which a filter tests in place of the key; to read a partition, use \
             /v1/{{collection}}/{{id}}:query, and to find stored ids, create an index on id or set \"scan\": true in a :query"
        );
        let mut problem = Problem::invalid(ProblemType::NoIndex, Invalid::new("filter", detail));
        problem.can_scan = true;
        Ok(Some(problem))
    }

    /// Names an item elsewhere that stores one of `ids`, or says that one may, if there are too many to tell.
    async fn own_id_in_the_way(
        &mut self,
        collection: u32,
        ids: &[&String],
    ) -> Result<Option<String>, ForwardError> {
        // No plan shows the other partitions to a caller who may read only some.
        let name = self.map.collection_by_id(CollectionId(collection)).map_or("", |info| info.name.as_str());
        if self.context.readable_ids(name).is_some() {
            return Ok(None);
        }
        let request =
            wire::IndexScan { collection, count: true, checks_coverage: true, ..Default::default() };
        let known = match self.check_coverage(&request).await? {
            None => Some("an item".to_owned()),
            Some(unknown) if unknown.is_empty() => return Ok(None),
            Some(_) => None,
        };
        let listed: Vec<_> = ids.iter().map(|id| json!(id).to_string()).collect();
        let Some(scan) = self.plan_one(collection, None, &format!("id IN ({})", listed.join(",")), true)
        else {
            return Ok(known);
        };
        let mut after = None;
        loop {
            let mut page = self.merge(&mut Run::new(&scan), after, 1, false).await?;
            match page.documents.pop() {
                Some(item) if ids.contains(&&item.id) => {
                    after = Some(row::after(&partition_prefix(&item.id)).into())
                }
                Some(item) => return Ok(Some(Source::from(&item).label())),
                None => return Ok(page.after.and(known)),
            }
        }
    }
}
