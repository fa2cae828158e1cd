//! Refuses to serve the filter `id = "acme"` by reading only the partition `acme`, if that would miss matches.
//!
//! A scan would also find the items elsewhere that store `"id": "acme"` as a field. Most collections have no item with
//! an id of its own, so a sample decides whether to search for such matches.

use serde_json::json;

use super::super::{ForwardError, ReadContext, Reader};
use super::Run;
use crate::problem::{FullProblem, ProblemKind};
use crate::query::path::{self, Found};
use crate::query::row::{Source, partition_prefix};
use crate::query::search::Selection;
use crate::query::value::Value;
use crate::query::{Invalid, plan};
use crate::wire;

impl<C: ReadContext> Reader<'_, C> {
    /// The refusal, if the filter has named the partitions and items in others may match it.
    pub(in crate::runtime::exchange::reader) async fn refuse_own_ids(
        &mut self,
        selection: &Selection,
    ) -> Result<Option<FullProblem>, ForwardError> {
        if !selection.is_partition_inferred || selection.after.is_some() {
            return Ok(None);
        }
        let ids: Vec<_> = selection.partition.iter().chain(selection.ids.iter().flatten()).collect();
        let Some(item) = Box::pin(self.own_id_in_the_way(selection.scan.collection, &ids)).await? else {
            return Ok(None);
        };
        let detail = format!(
            "{} stores an \"id\" of its own, which a filter tests in place of the key; to read a partition, use \
             /v1/{{collection}}/{{id}}:query, and to find stored ids, create an index on id or set \"scan\": true in a :query",
            Source::from(&item).label()
        );
        let mut problem = FullProblem::invalid(ProblemKind::NO_INDEX, Invalid::new("filter", detail));
        problem.can_scan = true;
        Ok(Some(problem))
    }

    /// An item elsewhere that stores one of `ids`. If there are too many items to tell, any that has an id of its own.
    async fn own_id_in_the_way(
        &mut self,
        collection: u32,
        ids: &[&String],
    ) -> Result<Option<wire::Document>, ForwardError> {
        let Some(first) = ids.first() else { return Ok(None) };
        // The query needs that shard anyway, and the sample of a large collection then involves no other.
        let (home, mut shards) = (self.shard_of(first)?, self.shards(None)?);
        shards.sort_by_key(|&shard| shard != home);
        let select = wire::Select { fields: vec!["id".to_owned()], ..Default::default() };
        let Some(sample) = self.read_sample(collection, &shards, select).await else { return Ok(None) };
        let mut storing = sample.matches.into_iter().filter_map(|item| Some((own_id(&item)?, item)));
        if sample.is_complete {
            let stray = storing.find(|(own, item)| ids.contains(&own) && !ids.contains(&&item.id));
            return Ok(stray.map(|(_, item)| item));
        }
        let Some((_, example)) = storing.next() else { return Ok(None) };
        let listed: Vec<_> = ids.iter().map(|id| json!(id).to_string()).collect();
        let Some(scan) = self.plan_one(collection, None, &format!("id IN ({})", listed.join(",")), true)
        else {
            return Ok(Some(example));
        };
        let mut after = None;
        loop {
            let mut page = self.merge(&mut Run::new(&scan), after, 1, false).await?;
            match page.documents.pop() {
                Some(item) if ids.contains(&&item.id) => {
                    after = Some(plan::after(&partition_prefix(&item.id)).into())
                }
                Some(item) => return Ok(Some(item)),
                None => return Ok(page.after.map(|_| example)),
            }
        }
    }
}

/// A string other than its key that `document` stores as its `id`. A stored number does not keep a string from finding the key.
fn own_id(document: &wire::Document) -> Option<String> {
    let Found::Value(json) = path::find(&document.body, "id") else { return None };
    let Value::Text(own) = Value::from_json(json)? else { return None };
    (own != document.id.as_str()).then(|| own.into_owned())
}
