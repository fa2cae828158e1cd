//! Sends the reader's requests, each after checking it against the caller's rights.
//!
//! No other file of the reader may send one, which `.ci/house` checks. The check looks at the request itself, and not
//! at the plan behind it. So a sample for a warning cannot see more than the query could, however it was planned.

#[cfg(test)]
mod tests;

use std::convert::Infallible;

use borough_net::exchange::forward::nothing_applied;
use borough_proto::{ClusterMap, CollectionId, NodeId, ShardId, wire};
use borough_query::index::row::{after, partition_prefix};
use tokio::time::Instant;

use super::{Answer, ForwardError, Forwarder, ReadContext, Reader, Why, failure};

/// The most keys in one read, so that even the largest documents fit into one message.
pub(super) const READ_KEYS_MAX: usize = 32;

type Answers<T> = Vec<Result<Answer<T>, ForwardError>>;

/// Keys of one shard, and how fresh their documents must be.
pub(super) struct Keys {
    pub shard: ShardId,
    pub freshness: Option<wire::Freshness>,
    pub keys: Vec<wire::DocumentKey>,
}

impl Keys {
    /// Divides `keys`, which are ordered by their shards, into requests, and keeps their order.
    pub fn split(
        keys: impl IntoIterator<Item = (ShardId, wire::DocumentKey)>,
        freshness: impl Fn(ShardId) -> Option<wire::Freshness>,
    ) -> Vec<Self> {
        let mut parts: Vec<Self> = Vec::new();
        for (shard, key) in keys {
            match parts.last_mut().filter(|part| part.shard == shard && part.keys.len() < READ_KEYS_MAX) {
                Some(part) => part.keys.push(key),
                None => parts.push(Self { shard, freshness: freshness(shard), keys: vec![key] }),
            }
        }
        parts
    }
}

impl<C: ReadContext> Reader<'_, C> {
    /// Whether the caller may read `id` in the collection of this name.
    pub(super) fn may_read(&self, collection: &str, id: &str) -> bool {
        self.context.readable_ids(collection).is_none_or(|ids| ids.contains(&id))
    }

    /// Sends index scans. `shards` has the shard and the freshness of each, and `nodes` may name the first node to ask.
    pub(super) async fn send_scans(
        &self,
        scans: &[(ShardId, wire::IndexScan)],
        shards: &[(ShardId, Option<wire::Freshness>)],
        nodes: &[Option<NodeId>],
        came: impl Fn(&wire::IndexScanReply) -> Result<(), ForwardError>,
    ) -> Result<Answers<wire::IndexScanReply>, ForwardError> {
        for (shard, scan) in scans {
            let checked = self.check(*shard, scan.collection, |ids| stays_within(self.map, scan, ids));
            // The index may have been deleted since the query was planned.
            checked.map_err(|error| if self.map.is_deleted(scan.index) { deleted(*shard) } else { error })?;
        }
        let is_restricted = scans.iter().any(|(shard, scan)| {
            scan.select.as_ref().is_some_and(|select| select.shortcut.is_some())
                && self.check(*shard, scan.collection, |_| false).is_err()
        });
        let request = |place: usize, freshness| {
            let mut scan = scans.get(place).map(|(_, scan)| scan.clone()).unwrap_or_default();
            if is_restricted {
                hide_other_words(&mut scan);
            }
            wire::data_request::Op::IndexScan(wire::IndexScan { freshness, ..scan })
        };
        self.forwarder.scatter(shards, nodes, request, came, self.deadline).await
    }

    /// Reads one document or claim.
    pub(super) async fn send_key(
        &self,
        shard: ShardId,
        key: wire::DocumentKey,
        freshness: Option<wire::Freshness>,
    ) -> Result<Answer<wire::ReadReply>, ForwardError> {
        self.check_key(shard, key.collection, &key.id)?;
        let read = wire::Read { keys: vec![key], freshness, ..Default::default() };
        self.forwarder.read(shard, read, self.deadline).await
    }

    /// Reads with one message to each node.
    pub(super) async fn send_keys(&self, parts: &[Keys]) -> Result<Answers<wire::ReadReply>, ForwardError> {
        let Ok(answers) = self.send_keys_while(parts, |_| Ok::<_, Infallible>(())).await?;
        Ok(answers)
    }

    /// Like [`Self::send_keys`], but ends at the first reply that `came` refuses.
    pub(super) async fn send_keys_while<E>(
        &self,
        parts: &[Keys],
        came: impl Fn(&wire::ReadReply) -> Result<(), E>,
    ) -> Result<Result<Answers<wire::ReadReply>, E>, ForwardError> {
        for part in parts {
            part.keys.iter().try_for_each(|key| self.check_key(part.shard, key.collection, &key.id))?;
        }
        let shards: Vec<_> = parts.iter().map(|part| (part.shard, part.freshness)).collect();
        let keys_of = |place: usize| parts.get(place).map(|part| part.keys.clone()).unwrap_or_default();
        Ok(self.forwarder.read_as_they_come(&shards, keys_of, came, self.deadline).await)
    }

    /// Runs a transaction of checks, which returns their documents.
    pub(super) async fn send_checks(
        &self,
        shard: ShardId,
        ops: Vec<wire::Op>,
    ) -> Result<Vec<wire::OpReply>, ForwardError> {
        ops.iter().try_for_each(|op| self.check_key(shard, op.collection, &op.id))?;
        let units = vec![wire::Unit { ops, ..Default::default() }];
        let answer = Box::pin(self.forwarder.write(shard, units, self.deadline)).await;
        Ok(answer.map_err(nothing_applied)?.body.units.pop().unwrap_or_default().ops)
    }

    /// Sends the batches of a write by filter. The right to write them is for its caller to check.
    pub(super) async fn send_units(
        &self,
        shard: ShardId,
        units: Vec<wire::Unit>,
    ) -> Result<Answer<wire::CommandReply>, ForwardError> {
        Box::pin(self.forwarder.write(shard, units, self.deadline)).await
    }

    /// The claims of an index are stored like a collection under its id, and can name any document.
    fn check_key(&self, shard: ShardId, collection: u32, id: &str) -> Result<(), ForwardError> {
        match self.map.index(collection) {
            Some(index) => self.check(shard, index.collection, |_| false),
            None => self.check(shard, collection, |ids| ids.contains(&id)),
        }
    }

    /// If the caller may read only some ids of `collection`, `is_within` says whether the request needs no others.
    fn check(
        &self,
        shard: ShardId,
        collection: u32,
        is_within: impl FnOnce(&[&str]) -> bool,
    ) -> Result<(), ForwardError> {
        let name = self.map.collection_by_id(CollectionId(collection)).map(|info| info.name.as_str());
        if self.context.readable_ids(name.unwrap_or_default()).is_none_or(|ids| is_within(&ids)) {
            return Ok(());
        }
        Err(match name {
            Some(_) => failure(shard, Why::Internal, "the read would exceed the caller's rights"),
            None => deleted(shard),
        })
    }
}

/// Whether all these shards answer a read of nothing in time.
pub(super) async fn are_available(
    forwarder: &Forwarder,
    shards: &[(ShardId, Option<wire::Freshness>)],
    until: Instant,
) -> bool {
    forwarder.read_many(shards, |_| Vec::new(), until).await.iter().all(Result::is_ok)
}

fn deleted(shard: ShardId) -> ForwardError {
    failure(shard, Why::UnknownCollection, "the collection or its index was deleted during the request")
}

/// Drops the prefix lookup from a shortcut through an index of the whole collection. Its cost would reveal how many
/// words in other partitions have that prefix.
fn hide_other_words(scan: &mut wire::IndexScan) {
    let shortcut = scan.select.as_mut().and_then(|select| select.shortcut.as_deref_mut());
    if let Some(wire::Shortcut { partition_scope: false, words: Some(words), .. }) = shortcut {
        words.prefix.clear();
    }
}

/// Whether `scan` can meet only the documents of these ids.
fn stays_within(map: &ClusterMap, scan: &wire::IndexScan, ids: &[&str]) -> bool {
    if scan.size {
        // No document has the empty id.
        return scan.partition.as_deref().is_some_and(|id| id.is_empty() || ids.contains(&id));
    }
    // Only these positions start with the partition.
    let is_by_partition =
        scan.index == 0 || map.index_or_successor(scan.index).is_some_and(|index| index.partition_scope);
    if !is_by_partition || scan.global {
        return false;
    }
    let prefixes: Vec<_> = ids.iter().map(|id| partition_prefix(id)).collect();
    let is_inside = |start: &[u8], end: &[u8]| {
        let has = |prefix: &Vec<u8>| prefix.as_slice() <= start && end <= after(prefix).as_slice();
        !end.is_empty() && prefixes.iter().any(has)
    };
    if let Some(select) = &scan.select {
        let is_own = |value: &bytes::Bytes| prefixes.iter().any(|prefix| value.starts_with(prefix));
        select.choices.first().is_some_and(|first| first.values.iter().all(is_own))
    } else if scan.index == 0 || scan.ranges.is_empty() {
        // It counts the whole collection or index.
        false
    } else {
        scan.ranges.iter().all(|range| is_inside(&range.start, &range.end))
    }
}
