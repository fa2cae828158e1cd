//! Reads a hash range for a copy, as it is stored: with expired documents, and without waiting for locks.

use std::ops::{Bound, RangeInclusive};

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::wire;
use bytes::Bytes;

use super::read;
use super::record::decode_document;
use crate::{View, dedup, keys};

/// What to copy.
#[derive(Debug, Clone)]
pub struct Selection {
    /// In ascending order.
    pub collections: Vec<u32>,
    pub hashes: RangeInclusive<u64>,
    /// The hashes of the whole shard.
    pub shard: RangeInclusive<u64>,
    /// A page ends with the record that exceeds this size.
    pub bytes_max: usize,
}

impl Selection {
    pub fn idempotency(&self, key: Bytes, value: Bytes) -> wire::CopyRecord {
        let (first, last) =
            dedup::hash_of(&value).map_or(self.shard.clone().into_inner(), |hash| (hash, hash));
        let record = wire::IdempotencyRecord { key, value, first, last };
        wire::CopyRecord { idempotency: Some(record), ..Default::default() }
    }

    /// In key order. Idempotency records are not ordered by hash, so they go with every part of the shard.
    fn ranges(&self) -> impl Iterator<Item = KeyRange> {
        let hashes = wire::HashRange { first: *self.hashes.start(), last: *self.hashes.end() };
        let documents = self.collections.iter().map(move |&collection| keys::hash_range(collection, hashes));
        documents.chain([keys::prefixed(&[keys::IDEMPOTENCY])])
    }

    /// The records after the key `cursor`, and the next cursor unless that was all.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn page<V: View + ?Sized>(
        &self,
        view: &V,
        cursor: &Bytes,
    ) -> Result<(Vec<wire::CopyRecord>, Option<Bytes>), StoreError> {
        let rest = self.ranges().map(|(from, to)| match from {
            Bound::Included(first) if first <= *cursor => (Bound::Excluded(cursor.clone()), to),
            from => (from, to),
        });
        let (mut records, mut bytes) = (Vec::new(), 0);
        for entry in rest.filter(|range| !read::is_empty(range)).flat_map(|range| view.scan(range, false)) {
            let (key, value) = entry?;
            bytes += key.len() + value.len();
            if let Some(collection) = keys::parse_collection(&key) {
                records.push(document(collection, decode_document(&key, &value)?));
            } else {
                let (outcome, claim) = dedup::claims::separate(&key, value);
                records.push(self.idempotency(key.clone(), outcome));
                records.extend(claim.map(|(key, value)| self.idempotency(key, value)));
            }
            if bytes >= self.bytes_max {
                return Ok((records, Some(key)));
            }
        }
        Ok((records, None))
    }
}

pub fn document(collection: u32, document: wire::Document) -> wire::CopyRecord {
    let wire::Document { id, sort, version, expires_ms, flags, body } = document;
    wire::CopyRecord { collection, id, sort, version, expires_ms, flags, body, ..Default::default() }
}
