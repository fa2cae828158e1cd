//! Data files: a gzip stream of length-prefixed `CopyRecord` messages, encrypted if there are keys.
//!
//! Each file fits in memory and in one request, so no multipart upload is needed. zstd would be faster than
//! gzip, but would add a C library.

use std::io::{Read as _, Write as _};
use std::ops::RangeInclusive;

use anyhow::{Context as _, Result, ensure};
use borough_proto::cluster::key::hash_id;
use borough_proto::limits::MESSAGE_BYTES_MAX;
use borough_proto::wire::CopyRecord;
use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{Damage, FILE_BYTES_MAX, sha256};
use crate::keys::{Keys, SUFFIX};

/// A file ends with the batch that takes it past either of these.
const BYTES_TARGET: usize = 8 << 20;
const RECORDS_TARGET: u64 = 50_000;
const RECORDS_MAX: usize = 500_000;
// That batch is one message from a node, which a single idempotency record can almost fill.
const _: () = assert!(((BYTES_TARGET + MESSAGE_BYTES_MAX) as u64) < FILE_BYTES_MAX);

/// A file's name omits this many bits of a hash, so that it identifies no id.
const HIDDEN_BITS: u32 = 44;

/// A data file as a cut lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataFile {
    pub name: String,
    pub bytes: u64,
    pub records: u64,
    pub sha256: String,
}

/// Follows the chain in the names of the pages of restored collections.
pub(super) const RESTORED: &str = "/pages/restored-";

impl DataFile {
    /// Whether it holds pages of a collection that was restored after its chain began.
    pub(crate) fn is_of_restored(&self) -> bool {
        self.name.contains(RESTORED)
    }

    /// Whether the file may hold a document with this hash.
    pub(crate) fn may_hold(&self, hash: u64) -> bool {
        self.hashes().contains(&hash)
    }

    /// The hashes of the documents that the file may hold. Its name can limit them in two ways: by the `FIRST-LAST` range
    /// of a page, and by the `LOW_HIGH` digits of a file that has reached its target size.
    pub(crate) fn hashes(&self) -> RangeInclusive<u64> {
        let bounds = |part: &str, separator: char, hidden: u32| {
            let (low, high) = part.split_once(separator)?;
            let (low, high) = (u64::from_str_radix(low, 16).ok()?, u64::from_str_radix(high, 16).ok()?);
            Some((low << hidden, (high << hidden) | ((1 << hidden) - 1)))
        };
        let parts = self.name.rsplit('/').take(1).flat_map(|name| name.split('.'));
        let limits = parts.filter_map(|part| bounds(part, '-', 0).or(bounds(part, '_', HIDDEN_BITS)));
        limits.fold(0..=u64::MAX, |all, (low, high)| low.max(*all.start())..=high.min(*all.end()))
    }

    pub(crate) fn check_size(&self, size: Option<u64>) -> Result<(), Damage> {
        let size = size.ok_or_else(|| Damage::missing(&self.name))?;
        if size == self.bytes {
            return Ok(());
        }
        let problem = if size < self.bytes { "truncated" } else { "damaged" };
        Err(Damage::new(&self.name, format!("{problem}: {size} bytes instead of {}", self.bytes)))
    }

    pub fn check(&self, bytes: &[u8]) -> Result<(), Damage> {
        self.check_size(Some(bytes.len() as u64))?;
        if sha256(bytes) != self.sha256 {
            return Err(Damage::new(&self.name, "damaged: wrong checksum"));
        }
        Ok(())
    }

    /// Checks and decodes the file.
    pub fn decode(&self, bytes: &[u8], keys: &Keys) -> Result<Vec<CopyRecord>, Damage> {
        self.check(bytes)?;
        let plain =
            if keys.is_empty() { decompress(bytes) } else { decompress(&keys.decrypt(&self.name, bytes)?) };
        let records = plain.and_then(parse).and_then(|records| {
            ensure!(
                records.len() as u64 == self.records,
                "{} records instead of {}",
                records.len(),
                self.records
            );
            Ok(records)
        });
        records.map_err(|error| Damage::new(&self.name, format!("damaged: {error:#}")))
    }
}

pub fn decompress(bytes: &[u8]) -> Result<Bytes> {
    let mut plain = Vec::new();
    GzDecoder::new(bytes).take(FILE_BYTES_MAX + 1).read_to_end(&mut plain)?;
    ensure!(plain.len() as u64 <= FILE_BYTES_MAX, "expands to more than {} MiB", FILE_BYTES_MAX >> 20);
    Ok(plain.into())
}

pub fn parse(mut plain: Bytes) -> Result<Vec<CopyRecord>> {
    let mut records = Vec::new();
    while !plain.is_empty() {
        let number = records.len() + 1;
        ensure!(number <= RECORDS_MAX, "too many records");
        let record =
            CopyRecord::decode_length_delimited(&mut plain).with_context(|| format!("record {number}"))?;
        ensure!(
            record.idempotency.is_some() || record.backlog.is_some() || !record.id.is_empty(),
            "record {number} has no id"
        );
        records.push(record);
    }
    Ok(records)
}

/// Collects the records of one file.
#[derive(Default)]
pub struct Builder {
    plain: Vec<u8>,
    records: u64,
    /// The lowest and the highest hash of its documents.
    hashes: Option<(u64, u64)>,
}

impl Builder {
    pub fn extend(&mut self, records: &[CopyRecord]) -> Result<()> {
        self.records += records.len() as u64;
        for hash in records.iter().filter(|record| !record.id.is_empty()).map(|record| hash_id(&record.id)) {
            let (low, high) = self.hashes.unwrap_or((hash, hash));
            self.hashes = Some((low.min(hash), high.max(hash)));
        }
        Ok(records.iter().try_for_each(|record| record.encode_length_delimited(&mut self.plain))?)
    }

    pub(crate) fn append(&mut self, mut other: Self) {
        self.plain.append(&mut other.plain);
        self.records += other.records;
        let spans = self.hashes.into_iter().chain(other.hashes);
        self.hashes = spans.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1)));
    }

    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    pub fn is_full(&self) -> bool {
        self.plain.len() >= BYTES_TARGET || self.records >= RECORDS_TARGET
    }

    /// How many files of the usual size it counts as in memory.
    pub(crate) fn weight(&self) -> usize {
        (self.plain.len() / BYTES_TARGET).max(1)
    }

    /// The name includes part of the checksum, so that no retry or other worker replaces it with other content. The
    /// checksum is that of the encrypted file, so it needs no key and reveals nothing.
    pub fn finish(self, stem: &str, keys: &Keys) -> Result<(DataFile, Vec<u8>)> {
        // Level 1 has no dynamic Huffman codes, so it does little for JSON.
        let mut gzip = GzEncoder::new(Vec::new(), Compression::new(2));
        gzip.write_all(&self.plain)?;
        let bytes = gzip.finish()?;
        let (bytes, suffix) = if keys.is_empty() { (bytes, "") } else { (keys.encrypt(&bytes)?, SUFFIX) };
        let sha256 = sha256(&bytes);
        let (low, high) = self.hashes.unwrap_or((u64::MAX, 0));
        let span = if self.is_full() {
            format!("{:05x}_{:05x}.", low >> HIDDEN_BITS, high >> HIDDEN_BITS)
        } else {
            String::new()
        };
        let name = format!("{stem}.{span}{sha256:.12}.gz{suffix}");
        Ok((DataFile { name, bytes: bytes.len() as u64, records: self.records, sha256 }, bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_rules_out_the_hashes_that_its_file_cannot_have() {
        let file = |stem: &str, bytes: usize| {
            let mut records = Builder::default();
            records
                .extend(&[CopyRecord {
                    id: "a".to_owned(),
                    body: vec![0; bytes].into(),
                    ..Default::default()
                }])
                .unwrap();
            records.finish(&format!("1-2/pages/{stem}.0"), &Keys::default()).unwrap().0
        };
        let holds = |file: DataFile| [hash_id("a"), hash_id("b"), 5].map(|hash| file.may_hold(hash));
        assert_eq!(holds(file("all", 1)), [true, true, true]);
        assert_eq!(holds(file("all", BYTES_TARGET)), [true, false, false]);
        assert_eq!(holds(file("0000000000000000-0000000000000009", 1)), [false, false, true]);
    }
}
