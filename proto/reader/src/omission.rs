//! Finds out whether an index that omits nulls can provide the order of all documents.

use borough_proto::ShardId;
use borough_proto::wire::{self, Coverage};
use borough_query::planner::search::{Omission, Selection};

use super::{ForwardError, ReadContext, Reader};

impl<C: ReadContext> Reader<'_, C> {
    /// Whether `selection` may miss a document. A partition that is larger than a sample always may.
    pub(super) async fn may_omit(
        &mut self,
        selection: &Selection,
        omission: &Omission,
    ) -> Result<bool, ForwardError> {
        if let Some(id) = selection.partition.as_deref() {
            let found = self.finds_in_sample(selection.scan.collection, Some(id), omission.filter.clone());
            return Ok(found.await != Some(false));
        }
        let request = wire::IndexScan { checks_coverage: true, ..(*omission.rows).clone() };
        match self.check_coverage(&request).await? {
            Some(unknown) => self.has_fewer_rows(unknown, omission).await,
            None => Ok(true),
        }
    }

    /// Asks every shard. `None` if one is incomplete, and otherwise the shards that cannot tell.
    pub(super) async fn check_coverage(
        &mut self,
        request: &wire::IndexScan,
    ) -> Result<Option<Vec<ShardId>>, ForwardError> {
        let (mut due, mut unknown) = (self.shards(None)?, Vec::new());
        while !due.is_empty() {
            let scans: Vec<_> = due.drain(..).map(|shard| (shard, request.clone())).collect();
            for (shard, reply) in self.scatter(&scans).await? {
                match reply.coverage() {
                    Coverage::Complete => {}
                    Coverage::Incomplete => return Ok(None),
                    Coverage::Counting => due.push(shard),
                    Coverage::Unknown => unknown.push(shard),
                }
            }
        }
        Ok(Some(unknown))
    }

    /// Compares separate counts, for the shards that cannot compare them at one instant. The documents are counted before
    /// and after the rows, so that steady inserts or deletions do not pass for documents without a row.
    async fn has_fewer_rows(
        &mut self,
        shards: Vec<ShardId>,
        omission: &Omission,
    ) -> Result<bool, ForwardError> {
        let documents = wire::IndexScan { collection: omission.rows.collection, ..Default::default() };
        let before = self.sum(shards.clone(), documents.clone()).await?;
        let rows = self.sum(shards.clone(), (*omission.rows).clone()).await?;
        Ok(rows < before && rows < self.sum(shards, documents).await?)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use borough_proto::ClusterMap;
    use borough_proto::cluster::format;
    use borough_proto::rest::http_api::{IndexDefinition, IndexField};
    use borough_query::planner::search::Search;
    use serde_json::{from_value, json};
    use tokio::time::Instant;

    use super::*;
    use crate::Linearizable;
    use crate::scripted::{Act, Cluster};

    /// Whether an order is sorted, if shards with 10 documents and `rows` rows report `coverage` after some counting.
    async fn is_sorted(coverage: Coverage, rows: u64) -> bool {
        let asked = AtomicUsize::new(0);
        let cluster = Cluster::start(1, move |_, request| {
            let mut reply = wire::IndexScanReply { selected: true, folded: true, ..Default::default() };
            match &request.op {
                Some(wire::data_request::Op::IndexScan(scan)) if scan.checks_coverage => {
                    let is_first = asked.fetch_add(1, Ordering::Relaxed) == 0;
                    reply.set_coverage(if is_first { Coverage::Counting } else { coverage });
                }
                Some(wire::data_request::Op::IndexScan(scan)) if scan.count => {
                    reply.count = if scan.index == 0 { 10 } else { rows };
                }
                _ => {}
            }
            Act::Answer(wire::data_reply::Result::IndexScan(reply))
        })
        .await;
        let definition = IndexDefinition::new([IndexField::number("due")]);
        let index = wire::IndexInfo { id: 9, state: wire::IndexState::Ready.into(), ..definition.into() };
        let map =
            wire::ClusterMap { format: format::V4, indexes: vec![index], ..cluster.map.borrow().clone() };
        let map = ClusterMap::try_from(map).unwrap();
        let search = Search::new(from_value(json!({"orderBy": "due"})).unwrap()).unwrap();
        let selection = search.plan(&map, &wire::CollectionInfo::default(), None).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut reader = Reader { forwarder: &cluster.forwarder, map: &map, deadline, context: Linearizable };
        Box::pin(reader.select(&selection)).await.unwrap().unwrap().plan.sorted
    }

    #[tokio::test]
    async fn an_older_index_gives_the_order_only_if_it_has_every_document() {
        for (coverage, rows, expected) in [
            (Coverage::Complete, 0, false),
            (Coverage::Incomplete, 10, true),
            (Coverage::Unknown, 10, false),
            (Coverage::Unknown, 9, true),
        ] {
            assert_eq!(Box::pin(is_sorted(coverage, rows)).await, expected, "{coverage:?} with {rows} rows");
        }
    }
}
