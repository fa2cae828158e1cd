//! Warns about or refuses a query whose filter `id = "acme"` was served by reading only the partition `acme`.
//!
//! A scan would also find the items elsewhere that store `"id": "acme"` as a field. Where items usually have ids of
//! their own, an empty result is therefore likely wrong, and the query is refused. But any user can store such a field,
//! and must not make the queries for other tenants fail. So the items of one id cause only a warning.

use std::collections::BTreeSet;

use super::select::invalid;
use super::{ForwardError, ReadContext, Reader};
use crate::problem::{FullProblem, ProblemKind};
use crate::query::path::{self, Found};
use crate::query::row::partition_prefix;
use crate::query::search::Selection;
use crate::query::value::Value;
use crate::query::{Invalid, plan};
use crate::wire;

const ADVICE: &str = "tests the \"id\" that these items store, and not their key; to find it, create an index on id or \
                      set \"scan\": true, and to read a partition, use /v1/{collection}/{id}:query";

/// What sampled items show.
#[derive(Default)]
struct Evidence {
    partitions: BTreeSet<String>,
    /// The partitions in which an item stores an id of its own.
    storing: BTreeSet<String>,
    /// An item stores the filter's id.
    has_match: bool,
}

impl Evidence {
    fn add(&mut self, items: &[wire::Document], ids: &[&String]) {
        for item in items {
            self.partitions.insert(item.id.clone());
            if let Some(own) = own_id(item) {
                self.storing.insert(item.id.clone());
                self.has_match |= ids.contains(&&own);
            }
        }
    }
}

impl<C: ReadContext> Reader<'_, C> {
    /// The warning or the refusal, if the filter has named the partition and a scan may find further items.
    pub(super) async fn review_own_ids(
        &mut self,
        selection: &Selection,
        has_matches: bool,
    ) -> Result<Option<String>, FullProblem> {
        let is_due = selection.is_partition_inferred && selection.after.is_none();
        if !is_due {
            return Ok(None);
        }
        let ids: Vec<_> = selection.partition.iter().chain(selection.ids.iter().flatten()).collect();
        let Some((found, is_complete)) =
            self.sample_own_ids(selection.scan.collection, &ids, has_matches).await
        else {
            return Ok(None);
        };
        let is_usual = found.storing.len() > 1 && 2 * found.storing.len() > found.partitions.len();
        // The collection has no other tenant.
        let is_alone = found.has_match && is_complete && found.partitions.len() == 1;
        if !has_matches && (is_usual || is_alone) {
            let mut problem = FullProblem::invalid(ProblemKind::NO_INDEX, Invalid::new("filter", ADVICE));
            problem.can_scan = true;
            return Err(problem);
        }
        let may_miss =
            found.has_match || (is_usual && !is_complete) || (!has_matches && !found.storing.is_empty());
        let read = match ids.as_slice() {
            [id] => format!("partition {id:?} was"),
            _ => "listed partitions were".to_owned(),
        };
        Ok(may_miss.then(|| format!("only the {read} read, but elsewhere a filter {ADVICE}")))
    }

    /// [`Self::review_own_ids`] for a query that was given as URL parameters.
    pub(super) async fn check_own_ids(
        &mut self,
        selection: &Selection,
        has_matches: bool,
    ) -> Result<Option<String>, ForwardError> {
        let reviewed = Box::pin(self.review_own_ids(selection, has_matches)).await;
        reviewed.map_err(|problem| invalid(&problem))
    }

    /// Samples the stored ids, and says whether the sample has all items of the collection.
    async fn sample_own_ids(
        &mut self,
        collection: u32,
        ids: &[&String],
        has_matches: bool,
    ) -> Option<(Evidence, bool)> {
        // The query needs that shard anyway, and a large collection then involves no other.
        let home = self.shard_of(ids.first()?).ok()?;
        let mut shards = self.shards(None).ok()?;
        shards.sort_by_key(|&shard| shard != home);
        let select = wire::Select { fields: vec!["id".to_owned()], ..Default::default() };
        let sample = self.read_sample(collection, &shards, select.clone()).await?;
        let mut found = Evidence::default();
        found.add(&sample.matches, ids);
        // One partition can fill a sample, so the items after it decide whether it is an exception.
        if let Some(last) = sample.matches.last()
            && found.storing.len() == 1
            && !(has_matches || sample.is_complete)
        {
            let after = Some(plan::after(&partition_prefix(&last.id)).into());
            let later = self.read_sample(collection, &shards, wire::Select { after, ..select }).await;
            found.add(&later.map(|sample| sample.matches).unwrap_or_default(), ids);
        }
        Some((found, sample.is_complete))
    }
}

/// A string other than its key that `document` stores as its `id`. A stored number does not keep a string from finding the key.
fn own_id(document: &wire::Document) -> Option<String> {
    let Found::Value(json) = path::find(&document.body, "id") else { return None };
    let Value::Text(own) = Value::from_json(json)? else { return None };
    (own != document.id.as_str()).then(|| own.into_owned())
}
