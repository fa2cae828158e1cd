//! Scatter-gather over the index rows of all shards: pages, counts and sizes.

use borough_net::load::memory;
use borough_proto::limits::PAGE_BYTES_MAX;
use borough_proto::rest::http_api::Size;
use borough_proto::{NodeId, ShardId, wire};

use super::walk::Walk;
use super::{Answer, ForwardError, ReadContext, Reader, Why, failure};

/// One page of a query.
#[derive(Debug, Default)]
pub struct Found {
    pub documents: Vec<wire::Document>,
    pub next_page_token: Option<String>,
}

impl<C: ReadContext> Reader<'_, C> {
    /// Counts all documents of a collection.
    pub(super) async fn count_all(&mut self, collection: u32) -> Result<u64, ForwardError> {
        self.sum(self.shards(None)?, wire::IndexScan { collection, ..Default::default() }).await
    }

    /// The size of a collection, or of one of its partitions.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn size(
        &mut self,
        info: &wire::CollectionInfo,
        partition: Option<&str>,
    ) -> Result<Size, ForwardError> {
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

    pub(super) async fn sum(
        &mut self,
        shards: Vec<ShardId>,
        range: wire::IndexScan,
    ) -> Result<u64, ForwardError> {
        let scan = wire::IndexScan { count: true, reverse: false, ..range };
        let walk = Walk::of_scan(&scan, shards);
        self.count_in(&mut if scan.size { walk } else { walk.at_one_moment() }, |_| {}).await
    }

    pub(super) async fn scatter(
        &mut self,
        scans: &[(ShardId, wire::IndexScan)],
    ) -> Result<Vec<(ShardId, wire::IndexScanReply)>, ForwardError> {
        self.scatter_to(scans, &[], false).await
    }

    /// `nodes` may name the first node to ask for each scan. `is_strict` reads linearizably, whatever the request allows.
    pub(super) async fn scatter_to(
        &mut self,
        scans: &[(ShardId, wire::IndexScan)],
        nodes: &[Option<NodeId>],
        is_strict: bool,
    ) -> Result<Vec<(ShardId, wire::IndexScanReply)>, ForwardError> {
        let answers = self.ask(scans, nodes, is_strict).await?;
        Ok(answers.into_iter().map(|answer| (answer.shard, answer.body)).collect())
    }

    /// [`Self::scatter_to`], which also says who has answered.
    pub(super) async fn ask(
        &mut self,
        scans: &[(ShardId, wire::IndexScan)],
        nodes: &[Option<NodeId>],
        is_strict: bool,
    ) -> Result<Vec<Answer<wire::IndexScanReply>>, ForwardError> {
        // However many rounds a query takes, it keeps no more than it asks for in one.
        memory::keep_at_most(2 * PAGE_BYTES_MAX as usize);
        let shards: Vec<_> = scans
            .iter()
            .map(|&(shard, _)| (shard, self.context.freshness(shard).filter(|_| !is_strict)))
            .collect();
        // Once a sort has a full page, further documents only replace others.
        let sort = scans.first().and_then(|(_, scan)| scan.select.as_ref()?.sort.as_ref());
        let adds = sort.is_none_or(|sort| sort.before.is_none());
        let reserve = |reply: &wire::IndexScanReply| {
            let mut documents = reply.items.iter().filter(|_| adds).flat_map(|item| &item.document);
            documents.try_for_each(|document| self.reserve(document))
        };
        let answers = self.send_scans(scans, &shards, nodes, reserve).await?;
        let mut replies = Vec::with_capacity(answers.len());
        for answer in answers {
            let answer = answer?;
            self.context.observe(&answer);
            self.context.examined(answer.body.rows_read);
            for other in &answer.body.merged {
                self.context.observe(&Answer {
                    body: (),
                    shard: ShardId(other.shard),
                    node: answer.node,
                    epoch: self.map.shard(ShardId(other.shard)).map_or(0, |shard| shard.epoch),
                    index: other.entry,
                    successors: Vec::new(),
                    attempts: answer.attempts,
                });
            }
            replies.push(answer);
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

pub(super) fn no_groups() -> ForwardError {
    failure(ShardId(0), Why::Internal, "the node answered an aggregate without groups")
}

fn size_scan(collection: u32, partition: Option<&str>) -> wire::IndexScan {
    wire::IndexScan { collection, size: true, partition: partition.map(str::to_owned), ..Default::default() }
}
