//! Derives the claims of unique and global indexes from a backup's documents, so that no index has to be built.
//!
//! Only the state of a document at the cut claims its values. These states satisfy the indexes, so the order of their
//! claims does not matter. A claim that an earlier cut has left is replaced, or else deleted by the nodes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use anyhow::Result;
use borough_proto::wire::{self, CopyRecord};
use borough_query::index::row::{Source, claims_of};
use bytes::Bytes;
use prost::Message as _;

use crate::Storage;
use crate::format::DataFile;

#[derive(Default)]
pub struct Claims {
    /// The cluster's indexes with claims, by their collection's id in the backup.
    indexes: HashMap<u32, Vec<wire::IndexInfo>>,
    /// The last version of each document that has changed, by the digest of its key.
    last_versions: HashMap<[u64; 2], u64>,
    hashers: [RandomState; 2],
}

impl Claims {
    /// Reads the `changes` that lead to the cut.
    pub async fn read(
        storage: &Storage,
        changes: &[DataFile],
        indexes: HashMap<u32, Vec<wire::IndexInfo>>,
    ) -> Result<Self> {
        let mut claims = Self { indexes, ..Self::default() };
        for file in if claims.indexes.is_empty() { &[] } else { changes } {
            for record in storage.read_records(file).await? {
                if claims.indexes.contains_key(&record.collection) {
                    claims.last_versions.insert(claims.digest(&record), record.version);
                }
            }
        }
        Ok(claims)
    }

    fn digest(&self, record: &CopyRecord) -> [u64; 2] {
        self.hashers.each_ref().map(|hasher| hasher.hash_one((record.collection, &record.id, &record.sort)))
    }

    /// The claims that a record of the backup needs at a cut of this time.
    pub fn of(&self, record: &CopyRecord, time_ms: u64) -> Vec<CopyRecord> {
        let Some(indexes) = self.indexes.get(&record.collection) else { return Vec::new() };
        let is_outdated =
            self.last_versions.get(&self.digest(record)).is_some_and(|&last| last > record.version);
        if is_outdated || record.removed || record.expires_ms.is_some_and(|at| at <= time_ms) {
            return Vec::new();
        }
        let CopyRecord { id, sort, flags, body, .. } = record;
        let document = Source { id, sort: sort.as_deref(), flags: *flags, body };
        let mut claims = Vec::new();
        for index in indexes {
            let owner =
                wire::DocumentKey { collection: index.collection, id: id.clone(), sort: sort.clone() };
            let body = Bytes::from(owner.encode_to_vec());
            claims.extend(claims_of(index, document).into_iter().map(
                |wire::DocumentKey { collection, id, sort }| CopyRecord {
                    collection,
                    id,
                    sort,
                    body: body.clone(),
                    claim: true,
                    ..Default::default()
                },
            ));
        }
        claims
    }
}
