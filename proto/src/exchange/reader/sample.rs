//! Reads a few documents to tell whether a plan misses matches that a scan would find.

use tokio::time::{Instant, timeout_at};

use super::{ReadContext, Reader};
use crate::index::path::{self, Found};
use crate::index::row::partition_prefix;
use crate::index::search::{Omission, Selection, UrlPlan};
use crate::index::value::Value;
use crate::index::{Expression, Invalid};
use crate::problem::{FullProblem, ProblemKind};
use crate::wire;

/// A sample divides these rows among the shards, so that it costs about as much as a page.
const ROWS: usize = 256;
const SHARD_ROWS_MIN: usize = 16;
const SHARD_BYTES_MAX: u32 = 256 << 10;
const SHARD_MATCHES_MAX: u32 = 8;
/// It may take this part of the request's remaining time.
const TIME_PART: u32 = 4;

impl<C: ReadContext> Reader<'_, C> {
    /// The warnings for the first page of a query that was given as URL parameters.
    #[doc(hidden)]
    pub async fn page_warnings(&mut self, plan: &UrlPlan, has_matches: bool) -> Vec<String> {
        let mut warnings = self.warnings(plan, has_matches).await;
        let (collection, partition, omission) = match plan {
            UrlPlan::Range(plan) => (plan.index.collection, &plan.partition, &plan.omission),
            UrlPlan::Selection(plan) => (plan.scan.collection, &plan.partition, &plan.omission),
        };
        if let Some(omission) = omission
            && Box::pin(self.omits(collection, partition.as_deref(), omission)).await != Some(false)
        {
            warnings.push(omission.warning.clone());
        }
        warnings
    }

    /// Whether there is a document that `omission` leaves out. `None` if a sample cannot tell.
    pub(super) async fn omits(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        omission: &Omission,
    ) -> Option<bool> {
        self.check_nodes(Expression::parse(&omission.filter).ok()?.format()).ok()?;
        let select = wire::Select { filter: omission.filter.clone(), ..Default::default() };
        Some(!self.first_matches(collection, partition, select).await?.is_empty())
    }

    /// For a selection that has found nothing: the refusal if its filter named the partition, but may mean an `id` that
    /// items of other partitions store.
    pub(super) async fn refusal_for_own_ids(&mut self, selection: &Selection) -> Option<FullProblem> {
        if !selection.is_partition_inferred {
            return None;
        }
        let select = wire::Select { fields: vec!["id".to_owned()], ..Default::default() };
        let found = self.first_matches(selection.scan.collection, None, select).await?;
        found.iter().any(has_own_id).then(|| {
            let detail = "tests the \"id\" that these items store, and not their key; to find it, create an index on \
                          id or set \"scan\": true, and to read a partition, use /v1/{collection}/{id}:query";
            let problem = FullProblem::invalid(ProblemKind::NO_INDEX, Invalid::new("filter", detail));
            FullProblem { can_scan: true, ..problem }
        })
    }

    /// Some matches of `select`, cut down to its fields. Empty if there is none, and `None` if a sample cannot tell.
    async fn first_matches(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        mut select: wire::Select,
    ) -> Option<Vec<wire::Document>> {
        let shards = self.shards(partition).ok()?;
        select.rows_max = u32::try_from((ROWS / shards.len().max(1)).max(SHARD_ROWS_MIN)).ok()?;
        (select.bytes_max, select.projects) = (SHARD_BYTES_MAX, true);
        select.choices.extend(
            partition
                .map(|id| wire::Choice { values: vec![partition_prefix(id).into()], ..Default::default() }),
        );
        let scan = wire::IndexScan {
            collection,
            limit: SHARD_MATCHES_MAX,
            limit_bytes: SHARD_BYTES_MAX,
            select: Some(Box::new(select)),
            ..Default::default()
        };
        let until = Instant::now() + self.deadline.saturating_duration_since(Instant::now()) / TIME_PART;
        // In a large collection, the first shard already has more than its part.
        let (first, others) = shards.split_at_checked(1)?;
        for asked in [first, others] {
            let scans: Vec<_> = asked.iter().map(|&shard| (shard, scan.clone())).collect();
            if scans.is_empty() {
                break;
            }
            let replies = timeout_at(until, self.scatter(&scans)).await.ok()?.ok()?;
            let is_complete = replies.iter().all(|(_, reply)| reply.selected && reply.resume.is_none());
            let items = replies.into_iter().flat_map(|(_, reply)| reply.items);
            let found: Vec<_> = items.filter_map(|item| item.document).collect();
            if !found.is_empty() {
                return Some(found);
            }
            if !is_complete {
                return None;
            }
        }
        Some(Vec::new())
    }
}

/// Whether it stores another string as its `id`. A stored number does not keep a string from finding the key.
fn has_own_id(document: &wire::Document) -> bool {
    let Found::Value(json) = path::find(&document.body, "id") else { return false };
    matches!(Value::from_json(json), Some(Value::Text(own)) if own != document.id.as_str())
}
