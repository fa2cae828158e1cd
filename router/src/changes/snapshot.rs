//! `from=documents`: lists the documents as `current` events.
//!
//! The cursor's positions are taken first and scans are linearizable, so whatever a scan misses follows as a change.

use borough_net::exchange::Forwarder;
use borough_net::exchange::cluster_time::now_ms;
use borough_proto::ShardId;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::format_time;
use borough_proto::wire::{self, ChangeRecord};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::batch::Batch;
use super::cursor::Snapshot;
use super::feed::Feed;
use crate::http::answer::put_json;
use crate::http::path::escape;
use crate::http::refusal::Refusal;

const COMPLETE: &str = "borough.documents.complete";

impl Feed {
    /// Lists documents until the batch is full or the snapshot is complete.
    pub async fn list(
        &mut self,
        nodes: &Forwarder,
        batch: &mut Batch,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        while let Some(place) = self.cursor.snapshot.clone().filter(|_| !batch.is_full()) {
            self.cursor.snapshot = self.scan(nodes, place, batch, deadline).await?;
        }
        Ok(())
    }

    /// Reads one page of one shard, and returns where to continue.
    async fn scan(
        &self,
        nodes: &Forwarder,
        mut place: Snapshot,
        batch: &mut Batch,
        deadline: Instant,
    ) -> Result<Option<Snapshot>, Refusal> {
        let (scope, range) = (&self.scope, self.scope.range);
        let Some(info) = scope.collections().find(|info| info.id >= place.collection) else {
            self.complete(batch);
            return Ok(None);
        };
        let collection = info.id;
        if collection != place.collection {
            place = Snapshot { collection, ..Snapshot::default() };
        }
        let shard = scope.map.shard_of_hash(place.hash.clamp(range.first, range.last));
        let shard =
            shard.ok_or_else(|| Refusal::new(ProblemType::Unavailable, "the cluster has no shards yet"))?;
        let (limit, limit_bytes) = batch.left();
        let scan = wire::Scan {
            collection,
            partition: scope.filter.partition.clone(),
            after: place.id.clone().map(|id| wire::DocumentKey { collection, id, sort: place.sort.clone() }),
            // A slice may begin inside the shard, and so may the place after a merge.
            hashes: Some(wire::HashRange { first: place.hash.max(range.first), ..range }),
            limit,
            limit_bytes,
            // A change that a stale page missed would never follow.
            allow_lease: false,
            ..Default::default()
        };
        let page = nodes.scan(ShardId(shard.id), scan, deadline).await?.body;
        let (now, next_collection) =
            (now_ms(), Snapshot { collection: collection + 1, ..Snapshot::default() });
        for record in page.items.into_iter().map(|document| ChangeRecord::current(collection, document, now))
        {
            let hash = record.id_hash();
            if hash > range.last {
                return Ok(Some(next_collection));
            } else if batch.is_full() {
                return Ok(Some(place));
            } else if range.contains(hash) {
                scope.write(batch, &info.name, &record, true);
            }
            place = Snapshot { collection, hash, id: Some(record.id), sort: record.sort };
        }
        Ok(Some(match (page.more, shard.last < range.last) {
            (true, _) => place,
            (false, true) => Snapshot { collection, hash: shard.last + 1, id: None, sort: None },
            (false, false) => next_collection,
        }))
    }

    fn complete(&self, batch: &mut Batch) {
        let subject = match &self.scope.filter.partition {
            Some(id) => format!("partitions/{}", escape(id)),
            None => format!("collections/{}", self.scope.collections().next().map_or("", |info| &info.name)),
        };
        let event = serde_json::json!({
            "specversion": "1.0",
            "type": COMPLETE,
            "source": format!("/clusters/{}/{subject}", self.scope.map.cluster_id()),
            "id": format!("complete-{:016x}", xxh3_64(self.cursor.encode(0).as_bytes())),
            "time": format_time(now_ms()),
        });
        batch.push(COMPLETE, |out| put_json(out, &event));
    }
}
