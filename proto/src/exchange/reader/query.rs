//! Scatter-gather over the index rows of all shards: pages, counts and sizes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{ForwardError, ReadContext, Reader, Why, failure};
use crate::http_api::Size;
use crate::index::plan::Plan;
use crate::limits::PAGE_BYTES_MAX;
use crate::{ShardId, format, wire};

/// One page of a query.
#[derive(Debug, Default)]
pub struct Found {
    pub documents: Vec<wire::Document>,
    pub next_page_token: Option<String>,
}

/// A row that waits to be merged.
struct Buffered {
    document: wire::Document,
    /// Set on the last row received from a shard that has more.
    refill: Option<ShardId>,
}

impl<C: ReadContext> Reader<'_, C> {
    /// Asks each shard for about twice its share of the page, and asks again only where the merge runs out.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn query(&mut self, mut plan: Plan, page_size: u32) -> Result<Found, ForwardError> {
        let mut found = Found::default();
        if plan.is_empty() {
            return Ok(found);
        }
        if let Some(claim) = &plan.claim {
            found.documents.extend(self.owner(&plan.index, claim).await?);
            return Ok(found);
        }
        let shards = self.shards(plan.partition.as_deref())?;
        let share =
            |total: u32| total.min(4 + 2 * total / u32::try_from(shards.len().max(1)).unwrap_or(u32::MAX));
        let request = |plan: &Plan, limit| wire::IndexScan {
            limit,
            limit_bytes: share(PAGE_BYTES_MAX),
            ..scan_of(plan)
        };
        let mut rows = BTreeMap::new();
        self.fetch(&shards, request(&plan, share(page_size)), &mut rows).await?;
        let (mut left, mut bytes) = (page_size, 0);
        while let Some((position, row)) = if plan.reverse { rows.pop_last() } else { rows.pop_first() } {
            left = left.saturating_sub(1);
            bytes += row.document.body.len();
            found.documents.push(row.document);
            if left == 0 || bytes >= PAGE_BYTES_MAX as usize {
                found.next_page_token =
                    (row.refill.is_some() || !rows.is_empty()).then(|| plan.token(&position));
                break;
            }
            if let Some(shard) = row.refill {
                plan.skip_past(&position);
                self.fetch(&[shard], request(&plan, left), &mut rows).await?;
            }
        }
        Ok(found)
    }

    async fn fetch(
        &mut self,
        shards: &[ShardId],
        scan: wire::IndexScan,
        rows: &mut BTreeMap<Bytes, Buffered>,
    ) -> Result<(), ForwardError> {
        let scans: Vec<_> = shards.iter().map(|&shard| (shard, scan.clone())).collect();
        for (shard, reply) in self.scatter(&scans).await? {
            if reply.more && reply.items.is_empty() {
                return Err(failure(shard, Why::Internal, "the node reported more rows but sent none"));
            }
            let count = reply.items.len();
            for (nth, item) in (1..).zip(reply.items) {
                let refill = (reply.more && nth == count).then_some(shard);
                rows.insert(item.position, Buffered { document: item.document.unwrap_or_default(), refill });
            }
        }
        Ok(())
    }

    /// Counts the matches of `plan`, or without one all documents of the collection.
    ///
    /// # Errors
    /// The first error of a shard; [`Why::OutdatedNode`] if a node cannot count.
    pub async fn count(&mut self, collection: u32, plan: Option<&Plan>) -> Result<u64, ForwardError> {
        format::check_nodes(self.map.wire())
            .map_err(|detail| failure(ShardId(0), Why::OutdatedNode, &detail))?;
        let range = match plan {
            Some(plan) if plan.is_empty() => return Ok(0),
            Some(Plan { index, claim: Some(claim), .. }) => {
                return Ok(self.owner(index, claim).await?.is_some().into());
            }
            Some(plan) => scan_of(plan),
            None => wire::IndexScan { collection, ..Default::default() },
        };
        self.sum(self.shards(plan.and_then(|plan| plan.partition.as_deref()))?, range).await
    }

    /// The size of a collection, or of one of its partitions.
    ///
    /// # Errors
    /// The first error of a shard; [`Why::OutdatedNode`] if a node cannot measure.
    pub async fn size(
        &mut self,
        info: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<Size, ForwardError> {
        format::check_nodes_for(self.map.wire(), format::V3)
            .map_err(|detail| failure(ShardId(0), Why::OutdatedNode, &detail))?;
        let bytes = self.sum(self.shards(partition)?, size_scan(info.id, partition)).await?;
        Ok(Size::new(bytes, info, partition.is_some()))
    }

    /// Returns once every shard has answered with this reader's map or a newer one, and so knows the quotas in it.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn confirm_map(&mut self, collection: u32) -> Result<(), ForwardError> {
        // No document has the empty id.
        let scan = wire::IndexScan { map_epoch: self.map.epoch(), ..size_scan(collection, Some("")) };
        self.sum(self.shards(None)?, scan).await.map(drop)
    }

    async fn sum(&mut self, shards: Vec<ShardId>, range: wire::IndexScan) -> Result<u64, ForwardError> {
        let from = |start| wire::IndexScan { start, count: true, reverse: false, ..range.clone() };
        let mut scans: Vec<_> = shards.into_iter().map(|shard| (shard, from(range.start.clone()))).collect();
        let mut total = 0;
        while !scans.is_empty() {
            let replies = self.scatter(&scans).await?;
            total += replies.iter().map(|(_, reply)| reply.count).sum::<u64>();
            scans =
                replies.into_iter().filter_map(|(shard, reply)| Some((shard, from(reply.resume?)))).collect();
        }
        Ok(total)
    }

    pub(super) async fn scatter(
        &mut self,
        scans: &[(ShardId, wire::IndexScan)],
    ) -> Result<Vec<(ShardId, wire::IndexScanReply)>, ForwardError> {
        let shards: Vec<_> = scans.iter().map(|&(shard, _)| (shard, self.context.freshness(shard))).collect();
        let request = |place: usize, freshness| {
            let scan = scans.get(place).map(|(_, scan)| scan.clone()).unwrap_or_default();
            wire::data_request::Op::IndexScan(wire::IndexScan { freshness, ..scan })
        };
        let reserve = |reply: &wire::IndexScanReply| {
            reply.items.iter().flat_map(|item| &item.document).try_for_each(|document| self.reserve(document))
        };
        let answers = self.forwarder.scatter(&shards, request, reserve, self.deadline).await?;
        let mut replies = Vec::with_capacity(answers.len());
        for answer in answers {
            let answer = answer?;
            self.context.observe(&answer);
            replies.push((answer.shard, answer.body));
        }
        Ok(replies)
    }

    pub(super) fn shards(&self, partition: Option<&str>) -> Result<Vec<ShardId>, ForwardError> {
        Ok(match partition {
            Some(id) => vec![self.shard_of(id)?],
            None => self.map.shards().iter().map(|shard| ShardId(shard.id)).collect(),
        })
    }
}

fn size_scan(collection: u32, partition: Option<&str>) -> wire::IndexScan {
    wire::IndexScan { collection, size: true, partition: partition.map(str::to_owned), ..Default::default() }
}

fn scan_of(plan: &Plan) -> wire::IndexScan {
    wire::IndexScan {
        collection: plan.index.collection,
        index: plan.index.id,
        start: plan.start.clone().into(),
        end: plan.end.clone().into(),
        reverse: plan.reverse,
        ..Default::default()
    }
}
