//! Compares index rows and counts with the documents, in one pass over a shard and in constant memory.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use borough_node_storage::store::StoreError;
use borough_proto::wire;
use borough_proto::wire::value_change::Kind;
use bytes::Bytes;

use super::references::{is_lasting, stored_targets};
use super::rows::ParsedKey;
use super::{ClaimRow, Indexes, is_claim_row, number};
use crate::documents::record::Record;
use crate::{View, keys};

/// A set of rows, summarised regardless of their order.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Digest {
    count: u64,
    sum: u64,
}

impl Digest {
    fn add(&mut self, row: &(Bytes, Bytes)) {
        let mut hasher = DefaultHasher::new();
        row.hash(&mut hasher);
        *self = Self { count: self.count + 1, sum: self.sum.wrapping_add(hasher.finish()) };
    }
}

/// A document that names a target for a reference that is ready. Both are storage keys.
#[derive(Debug)]
pub struct Link {
    pub reference: u32,
    pub referrer: Bytes,
    /// The referring document's.
    pub version: u64,
    pub target: Bytes,
}

/// Checks a shard's indexes. Feed it all of the shard's records as of one point in time.
#[derive(Debug, Default)]
pub struct Audit {
    indexes: Arc<Indexes>,
    expected: BTreeMap<u32, Digest>,
    found: BTreeMap<u32, Digest>,
    pub documents: u64,
    pub rows: u64,
    /// The claims that the documents so far need. The caller checks and removes them.
    pub claims: Vec<wire::ValueChange>,
    links: Vec<Link>,
}

impl Audit {
    /// Checks those of `indexes` that are built.
    pub fn new(indexes: Arc<Indexes>) -> Self {
        Self { indexes, ..Self::default() }
    }

    /// # Errors
    /// `Damaged` for a record that cannot be read.
    pub fn add(&mut self, entry: &(Bytes, Bytes)) -> Result<(), StoreError> {
        let Some(&[prefix, ref id @ ..]) = entry.0.first_chunk::<{ keys::SCOPE_BYTES }>() else {
            return Ok(());
        };
        let id = u32::from_be_bytes(*id);
        match prefix {
            keys::DOCUMENT if self.indexes.of(id).next().is_some() => self.add_document(entry)?,
            keys::ROW => {
                self.rows += 1;
                let found = self.found.entry(id).or_default();
                if is_claim_row(&entry.0) {
                    found.add(&ClaimRow::decode(&entry.0, &entry.1)?.as_row());
                } else {
                    found.add(entry);
                }
            }
            keys::COUNT => self.found.entry(id).or_default().count = number(Some(entry.1.clone()))?,
            _ => {}
        }
        Ok(())
    }

    fn add_document(&mut self, (key, record): &(Bytes, Bytes)) -> Result<(), StoreError> {
        let (subject, record) = (ParsedKey::parse(key)?, Record::decode(record)?);
        self.documents += 1;
        for index in self.indexes.of(subject.collection).filter(|index| index.built) {
            let expected = self.expected.entry(index.info.id).or_default();
            if index.is_counter() {
                expected.count += 1;
                continue;
            }
            if index.info.reference.is_some() && index.info.state() == wire::IndexState::Ready {
                let (reference, version) = (index.info.id, record.version);
                let link = |target| Link { reference, referrer: key.clone(), version, target };
                let targets = stored_targets(&index.info, key, &record).unwrap_or_default();
                self.links.extend(targets.into_iter().map(link));
            }
            for row in subject.rows(&index.info, &record).unwrap_or_default() {
                expected.add(&subject.entry(&index.info, &row, record.expires_ms));
                if index.violations == 0 {
                    self.claims.extend(subject.changes(&index.info, &row, Kind::Kept));
                }
            }
        }
        Ok(())
    }

    /// Forgets the links of the documents so far, and returns those whose target is missing from `view` or has a TTL.
    /// They dangle unless their documents have changed or expired.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn take_suspects<V: View + ?Sized>(&mut self, view: &V) -> Result<Vec<Link>, StoreError> {
        let (mut links, mut suspects) = (std::mem::take(&mut self.links), Vec::new());
        links.sort_by(|one, other| one.target.cmp(&other.target));
        // Many documents may share a large target.
        let mut found = Bytes::new();
        for link in links {
            if link.target == found || is_lasting(view.get(&link.target)?.as_ref())? {
                found = link.target;
            } else {
                suspects.push(link);
            }
        }
        Ok(suspects)
    }

    /// What differs, for each index or count.
    pub fn differences(&self) -> Vec<(wire::IndexInfo, String)> {
        let built = self.indexes.all().filter(|index| index.built && !index.dropped);
        let differences = built.filter_map(|index| {
            let [expected, found] = [&self.expected, &self.found]
                .map(|digests| digests.get(&index.info.id).copied().unwrap_or_default());
            let what =
                if index.is_counter() { "the count is wrong" } else { "the rows do not match the documents" };
            (expected != found).then(|| {
                (index.info.clone(), format!("{what} (found {}, expected {})", found.count, expected.count))
            })
        });
        differences.collect()
    }
}
