//! Splits the cluster's shards before a restore, because none can split while it runs.
//!
//! The number of shards depends on the size of the documents at the cut. The size of the backup's files does not tell
//! that, because they have every write to a document. Remembering each document would take unbounded memory, so
//! [`SizeEstimate`] samples them by the hash of their keys, and halves the sampling rate whenever the sample is full.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use anyhow::Result;
use borough_net::exchange::backup::{BackupClient, BackupError};
use borough_proto::health::conditions::text;
use borough_proto::wire::{self, CopyRecord};
use borough_query::index::row::{Source, claims_of};
use tokio::time::{Instant, sleep};

use super::POLL_EVERY;
use crate::{Event, Observer};

/// The most documents that a [`SizeEstimate`] remembers.
const SAMPLE_MAX: usize = 1 << 16;
/// How long a refusal is waited out, for example while a new cluster's replicas are still being added.
const REFUSED_MAX: Duration = Duration::from_secs(30);

/// Estimates the bytes of the documents at a cut, with their claims: their unique values and global index rows.
pub(super) struct SizeEstimate {
    /// Each collection's indexes that have claims.
    collections: HashMap<u32, Vec<wire::IndexInfo>>,
    /// Documents that expire by then do not count.
    time_ms: u64,
    /// By the hash of their keys, the documents whose hash ends with `halvings` zero bits.
    sample: BTreeMap<u64, Sampled>,
    /// The sample has one in 2^`halvings` documents.
    halvings: u32,
}

/// The newest version of a document so far. It has no bytes if it is deleted or expired.
#[derive(Default)]
struct Sampled {
    version: u64,
    bytes: u64,
}

impl SizeEstimate {
    pub(super) fn new(mut collections: HashMap<u32, Vec<wire::IndexInfo>>, time_ms: u64) -> Self {
        collections.values_mut().for_each(|indexes| indexes.retain(wire::IndexInfo::has_claims));
        Self { collections, time_ms, sample: BTreeMap::new(), halvings: 0 }
    }

    pub(super) fn add(&mut self, record: &CopyRecord) {
        let CopyRecord { collection, id, sort, version, .. } = record;
        let is_document = record.idempotency.is_none() && record.backlog.is_none();
        let Some(indexes) = self.collections.get(collection).filter(|_| is_document) else { return };
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((collection, id, sort));
        if hash.trailing_zeros() < self.halvings {
            return;
        }
        let is_gone = record.removed || record.expires_ms.is_some_and(|at| at <= self.time_ms);
        let bytes = if is_gone { 0 } else { stored_bytes(record, indexes) };
        let sampled = self.sample.entry(hash).or_default();
        if sampled.version <= *version {
            *sampled = Sampled { version: *version, bytes: bytes as u64 };
        }
        while self.sample.len() > SAMPLE_MAX {
            self.halvings += 1;
            assert!(self.halvings < u64::BITS, "{} distinct hashes end with 63 zero bits", self.sample.len());
            self.sample.retain(|hash, _| hash.trailing_zeros() >= self.halvings);
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        let sample_bytes: u64 = self.sample.values().map(|sampled| sampled.bytes).sum();
        sample_bytes.saturating_mul(1 << self.halvings)
    }
}

/// A claim is stored like a document, whose body is the key of its owner.
fn stored_bytes(record: &CopyRecord, indexes: &[wire::IndexInfo]) -> usize {
    let key_bytes = |id: &str, sort: Option<&str>| id.len() + sort.map_or(0, str::len);
    let source =
        Source { id: &record.id, sort: record.sort.as_deref(), flags: record.flags, body: &record.body };
    let own_key = key_bytes(source.id, source.sort);
    let claims = indexes.iter().flat_map(|index| claims_of(index, source));
    let claims: usize = claims.map(|claim| key_bytes(&claim.id, claim.sort.as_deref()) + own_key).sum();
    own_key + record.body.len() + claims
}

/// Waits for one split after the other, until the shards are enough for `bytes`. If they cannot be, it only warns,
/// because a restore is urgent and shards can split later.
pub(super) async fn create(client: &BackupClient, bytes: u64, observer: Observer<'_>) -> Result<()> {
    let mut last_progress = Instant::now();
    let mut is_announced = false;
    let reason = loop {
        let shards_before = client.map().await?.shards().len();
        let operation = match client.split_for(bytes).await {
            Ok(None) => return Ok(()),
            Ok(Some(operation)) => operation,
            Err(BackupError::Refused(reason)) if last_progress.elapsed() > REFUSED_MAX => break reason,
            Err(BackupError::Refused(_)) => {
                sleep(POLL_EVERY).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if !is_announced {
            is_announced = true;
            observer(Event::Notice(format!(
                "splitting shards for about {} of documents",
                text::bytes(bytes)
            )));
        }
        while client.map().await?.wire().running_reshard().is_some_and(|split| split.operation == operation) {
            sleep(POLL_EVERY).await;
        }
        if client.map().await?.shards().len() <= shards_before {
            break format!("operation {operation} failed or was cancelled");
        }
        last_progress = Instant::now();
    };
    observer(Event::Warning(format!("the shards will split only after the restore: {reason}")));
    Ok(())
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::{IndexDefinition, IndexField};

    use super::*;

    /// 100 bytes with its id.
    fn document(number: usize, version: u64) -> CopyRecord {
        let (id, body) = (format!("{number:010}"), vec![b'x'; 90].into());
        CopyRecord { collection: 1, id, version, body, ..Default::default() }
    }

    #[test]
    fn only_the_documents_at_the_cut_count() {
        let mut size = SizeEstimate::new([(1, Vec::new())].into(), 50);
        let records = [
            document(0, 1),
            document(0, 2),
            CopyRecord { sort: Some("a".to_owned()), ..document(0, 1) },
            document(1, 1),
            CopyRecord { removed: true, ..document(1, 2) },
            // A page can be newer than a change.
            CopyRecord { expires_ms: Some(50), ..document(2, 2) },
            document(2, 1),
            CopyRecord { expires_ms: Some(51), ..document(3, 1) },
            CopyRecord { collection: 2, ..document(4, 1) },
        ];
        records.iter().for_each(|record| size.add(record));
        assert_eq!(size.bytes(), 301);
    }

    #[test]
    fn unique_values_and_global_rows_count() {
        let bytes = |define: fn(IndexDefinition) -> IndexDefinition| {
            let index = define(IndexDefinition::new([IndexField::string("a")]));
            let mut size = SizeEstimate::new([(1, vec![index.into()])].into(), 0);
            size.add(&CopyRecord { body: r#"{"a":"value"}"#.into(), ..document(0, 1) });
            size.bytes()
        };
        assert_eq!(bytes(|index| index), 23);
        assert!(bytes(IndexDefinition::unique) >= 38 && bytes(IndexDefinition::global) >= 48);
    }

    #[test]
    fn a_large_backup_is_sampled() {
        let (mut size, count) = (SizeEstimate::new([(1, Vec::new())].into(), 0), 3 * SAMPLE_MAX);
        (0..count).for_each(|number| size.add(&document(number, 1)));
        assert!(size.sample.len() <= SAMPLE_MAX);
        assert!(size.bytes().abs_diff(100 * count as u64) < 5 * count as u64, "{}", size.bytes());
    }
}
