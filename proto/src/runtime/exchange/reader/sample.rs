//! Reads a few documents, or counts them, to tell whether a plan misses matches that a scan would find.
//!
//! A plan that is ordered by an index misses the documents without the ordered field, and `own_ids.rs` has another case.
//! A scan to find out would cost more than the query, so these checks are bounded in rows and time, and may have no answer.

use tokio::time::{Instant, timeout_at};

use super::{ReadContext, Reader};
use crate::limits::QUERY_ROWS_MAX;
use crate::query::Expression;
use crate::query::row::partition_prefix;
use crate::query::search::{Omission, UrlPlan};
use crate::{ShardId, wire};

/// A sample divides these rows among the shards, so that it costs about as much as a page.
const ROWS: usize = 256;
const SHARD_ROWS_MIN: usize = 16;
const SHARD_BYTES_MAX: u32 = 256 << 10;
/// A sample may take this part of the request's remaining time.
const TIME_PART: u32 = 4;

/// The matches among the first documents of some shards, cut down to the fields that were asked for.
pub(super) struct Sample {
    pub matches: Vec<wire::Document>,
    /// The shards have no further documents.
    pub is_complete: bool,
}

impl<C: ReadContext> Reader<'_, C> {
    /// The warnings for the first page of a query that was given as URL parameters. They include `doubt`.
    pub(super) async fn page_warnings(
        &mut self,
        plan: &UrlPlan,
        has_matches: bool,
        doubt: Option<String>,
    ) -> Vec<String> {
        let mut warnings = self.warnings(plan, has_matches).await;
        warnings.extend(doubt);
        let (collection, partition, omission) = match plan {
            UrlPlan::Range(plan) => (plan.index.collection, &plan.partition, &plan.omission),
            UrlPlan::Selection(plan) | UrlPlan::Query(plan) => {
                (plan.scan.collection, &plan.partition, &plan.omission)
            }
        };
        if let Some(omission) = omission
            && Box::pin(self.omits(collection, partition.as_deref(), omission)).await != Some(false)
        {
            warnings.push(omission.warning.clone());
        }
        warnings
    }

    /// Whether there is a document that `omission` leaves out. `None` if it would cost too much to tell.
    pub(super) async fn omits(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        omission: &Omission,
    ) -> Option<bool> {
        self.check_nodes(Expression::parse(&omission.filter).ok()?.format()).ok()?;
        if partition.is_some() {
            return self.finds_in_sample(collection, partition, omission.filter.clone()).await;
        }
        let until = self.sample_deadline();
        timeout_at(until, Box::pin(self.lacks_rows(collection, omission))).await.ok()?
    }

    /// Whether a document meets `filter`. `None` if a sample cannot tell.
    pub(super) async fn finds_in_sample(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        filter: String,
    ) -> Option<bool> {
        let choice = partition
            .map(|id| wire::Choice { values: vec![partition_prefix(id).into()], ..Default::default() });
        let select = wire::Select { filter, choices: choice.into_iter().collect(), ..Default::default() };
        let shards = self.shards(partition).ok()?;
        let sample = self.read_sample(collection, &shards, select).await?;
        if sample.matches.is_empty() { sample.is_complete.then_some(false) } else { Some(true) }
    }

    /// Whether the collection has more documents than the index orders. Shards store the first number, and remember most
    /// of the second between counts. A concurrent write can make either answer wrong, which affects only a warning.
    async fn lacks_rows(&mut self, collection: u32, omission: &Omission) -> Option<bool> {
        let documents = self.count(collection, None).await.ok()?;
        if documents > u64::from(QUERY_ROWS_MAX) {
            return None;
        }
        let shards = self.shards(None).ok()?;
        Some(self.sum(shards, (*omission.rows).clone()).await.ok()? < documents)
    }

    fn sample_deadline(&self) -> Instant {
        Instant::now() + self.deadline.saturating_duration_since(Instant::now()) / TIME_PART
    }

    /// `None` if a shard does not answer in time.
    pub(super) async fn read_sample(
        &mut self,
        collection: u32,
        shards: &[ShardId],
        mut select: wire::Select,
    ) -> Option<Sample> {
        let rows = u32::try_from((ROWS / shards.len().max(1)).max(SHARD_ROWS_MIN)).ok()?;
        select.rows_max = rows;
        select.bytes_max = SHARD_BYTES_MAX;
        select.projects = true;
        let scan = wire::IndexScan {
            collection,
            limit: rows,
            limit_bytes: SHARD_BYTES_MAX,
            select: Some(Box::new(select)),
            ..Default::default()
        };
        let until = self.sample_deadline();
        let mut sample = Sample { matches: Vec::new(), is_complete: true };
        // In a large collection, the first shard already has more than its part.
        let (first, others) = shards.split_at_checked(1)?;
        for asked in [first, others] {
            let scans: Vec<_> = asked.iter().map(|&shard| (shard, scan.clone())).collect();
            if scans.is_empty() || !sample.is_complete {
                break;
            }
            let replies = timeout_at(until, self.scatter(&scans)).await.ok()?.ok()?;
            sample.is_complete = replies.iter().all(|(_, reply)| reply.selected && reply.resume.is_none());
            let items = replies.into_iter().flat_map(|(_, reply)| reply.items);
            sample.matches.extend(items.filter_map(|item| item.document));
        }
        Some(sample)
    }
}
