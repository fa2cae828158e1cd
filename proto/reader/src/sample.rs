//! Reads a few documents, to tell whether a plan misses matches that a scan would find, or which types an index needs.
//!
//! A scan to find out would cost more than the query, so a sample is bounded in rows and time, and may have no answer.

use borough_proto::{ShardId, wire};
use borough_query::index::census::Census;
use borough_query::index::row::partition_prefix;
use borough_query::language::path;
use serde_json::json;
use tokio::time::{Instant, timeout_at};

use super::{ReadContext, Reader};

/// A sample divides these rows among the shards, so that it costs about as much as a page.
const ROWS: usize = 256;
const SHARD_ROWS_MIN: usize = 16;
const SHARD_BYTES_MAX: u32 = 256 << 10;
/// A census wants this many values of each field.
const VALUES: u32 = 32;
/// To find them for a rare field, it reads this much of a few shards at a time.
const SEARCHED_ROWS: u32 = 25_000;
const SEARCHED_BYTES: u32 = 16 << 20;
const SEARCHED_SHARDS: usize = 4;
/// A sample may take this part of the request's remaining time.
const TIME_PART: u32 = 4;

/// The matches among the first documents of some shards, cut down to the fields that were asked for.
struct Sample {
    matches: Vec<wire::Document>,
    /// The shards have no further documents.
    is_complete: bool,
}

impl<C: ReadContext> Reader<'_, C> {
    /// Whether a document meets `filter`. `None` if a sample cannot tell.
    pub(super) async fn finds_in_sample(
        &mut self,
        collection: u32,
        partition: Option<&str>,
        filter: String,
    ) -> Option<bool> {
        let shards = self.shards(partition).ok()?;
        let sample = self.read_sample(collection, &shards, matching(partition, filter)).await?;
        if sample.matches.is_empty() { sample.is_complete.then_some(false) } else { Some(true) }
    }

    /// Counts the types of the first documents that have the fields of `index`, as far as the shards answer in time.
    pub async fn census<'i>(&mut self, index: &'i wire::IndexInfo, partition: Option<&str>) -> Census<'i> {
        let (mut census, shards) = (Census::new(index), self.shards(partition).unwrap_or_default());
        for path in census.sparse(1) {
            // No filter asks whether any element has a field.
            let filter =
                if path::has_each(path) { String::new() } else { format!("{} != null", json!(path)) };
            let select = wire::Select {
                rows_max: SEARCHED_ROWS,
                bytes_max: SEARCHED_BYTES,
                ..matching(partition, filter)
            };
            let scan = wire::IndexScan {
                collection: index.collection,
                limit: VALUES,
                limit_bytes: SHARD_BYTES_MAX,
                select: Some(Box::new(select)),
                ..Default::default()
            };
            for asked in shards.chunks(SEARCHED_SHARDS) {
                if !census.sparse(VALUES.into()).contains(&path) {
                    break;
                }
                let scans: Vec<_> = asked.iter().map(|&shard| (shard, scan.clone())).collect();
                let Ok(replies) = self.scatter(&scans).await else { return census };
                let items = replies.iter().flat_map(|(_, reply)| &reply.items);
                items
                    .filter_map(|item| item.document.as_ref())
                    .for_each(|document| census.add(document.into()));
                if replies.iter().any(|(_, reply)| reply.resume.is_some()) {
                    break;
                }
            }
        }
        census
    }

    /// `None` if a shard does not answer in time.
    async fn read_sample(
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
        let until = Instant::now() + self.time_left() / TIME_PART;
        let mut sample = Sample { matches: Vec::new(), is_complete: true };
        // In a large collection, the first shard already has more than its part.
        let (first, others) = shards.split_at_checked(1)?;
        for asked in [first, others] {
            let scans: Vec<_> = asked.iter().map(|&shard| (shard, scan.clone())).collect();
            if scans.is_empty() || !sample.is_complete {
                break;
            }
            let replies = timeout_at(until, self.scatter(&scans)).await.ok()?.ok()?;
            sample.is_complete = replies.iter().all(|(_, reply)| reply.resume.is_none());
            let items = replies.into_iter().flat_map(|(_, reply)| reply.items);
            sample.matches.extend(items.filter_map(|item| item.document));
        }
        Some(sample)
    }
}

fn matching(partition: Option<&str>, filter: String) -> wire::Select {
    let choice =
        partition.map(|id| wire::Choice { values: vec![partition_prefix(id).into()], ..Default::default() });
    wire::Select { filter, choices: choice.into_iter().collect(), ..Default::default() }
}
