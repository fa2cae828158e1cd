//! A list that can be larger than memory (I8).
//!
//! All but its end goes to a temporary file. That file has no name, and its key exists only in this process, so the
//! documents of an encrypted backup never reach a disk in the clear.

use std::collections::{BTreeMap, btree_map};
use std::fs::File;
use std::io::Cursor;
use std::marker::PhantomData;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::{Context as _, Result, anyhow};
use bytes::Buf as _;
use prost::Message;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

const BLOCK_BYTES: usize = 256 << 10;
/// The most that [`Spill::combine`] keeps in memory.
const COMBINED_BYTES_MAX: usize = 32 << 20;
/// A list that exceeds this limit is divided by this many bits of its entries' hashes.
const SPLIT_BITS: u32 = 4;

/// An entry that may have been added in several parts, which share a key.
pub trait Combine: Message + Default {
    type Key: Ord;

    fn key(&self) -> Self::Key;
    /// Equal for equal keys. The lowest bits divide a list first.
    fn hash(&self) -> u64;
    /// About how much memory it takes.
    fn weight(&self) -> usize;
    fn absorb(&mut self, other: Self);
}

#[derive(Default)]
pub struct Spill<T> {
    blocks: Option<Box<Blocks>>,
    /// The encoded entries that follow the blocks.
    tail: Vec<u8>,
    count: u64,
    entry: PhantomData<T>,
}

impl<T: Message + Default> Spill<T> {
    pub fn count(&self) -> u64 {
        self.count
    }

    pub fn push(&mut self, entry: &T) -> Result<()> {
        entry.encode_length_delimited(&mut self.tail)?;
        self.count += 1;
        if self.tail.len() >= BLOCK_BYTES {
            let blocks = self.blocks.take().map_or_else(Blocks::create, Ok)?;
            self.blocks.insert(blocks).append(std::mem::take(&mut self.tail))?;
        }
        Ok(())
    }

    pub fn entries(&self) -> impl Iterator<Item = Result<T>> + '_ {
        let (mut offset, mut block, mut tail) = (0, Cursor::new(Vec::new()), Some(&self.tail));
        std::iter::from_fn(move || {
            if !block.has_remaining() {
                let next = match &self.blocks {
                    Some(blocks) if offset < blocks.end => blocks.read(&mut offset),
                    _ => Ok(tail.take()?.clone()),
                };
                match next {
                    Ok(next) => block = Cursor::new(next),
                    Err(error) => return Some(Err(error)),
                }
            }
            block.has_remaining().then(|| Ok(T::decode_length_delimited(&mut block)?))
        })
    }
}

impl<T: Combine> Spill<T> {
    /// Visits one entry for each key, which has absorbed all the others.
    pub fn combine(self, mut visit: impl FnMut(T) -> Result<()>) -> Result<()> {
        self.combine_within(COMBINED_BYTES_MAX, 0, &mut visit)
    }

    /// The hashes of the entries agree in their lowest `bits`.
    fn combine_within(self, limit: usize, bits: u32, visit: &mut impl FnMut(T) -> Result<()>) -> Result<()> {
        if let Some(all) = self.combined(if bits < u64::BITS { limit } else { usize::MAX })? {
            return all.into_values().try_for_each(visit);
        }
        let mut parts = BTreeMap::<u64, Self>::new();
        for entry in self.entries() {
            let entry = entry?;
            parts.entry((entry.hash() >> bits) % (1 << SPLIT_BITS)).or_default().push(&entry)?;
        }
        drop(self);
        parts.into_values().try_for_each(|part| part.combine_within(limit, bits + SPLIT_BITS, visit))
    }

    /// `None` if they take more than `limit`.
    fn combined(&self, limit: usize) -> Result<Option<BTreeMap<T::Key, T>>> {
        let (mut all, mut bytes) = (BTreeMap::<_, T>::new(), 0);
        for entry in self.entries() {
            let entry = entry?;
            match all.entry(entry.key()) {
                btree_map::Entry::Vacant(free) => bytes += free.insert(entry).weight(),
                btree_map::Entry::Occupied(mut held) => {
                    bytes -= held.get().weight();
                    held.get_mut().absorb(entry);
                    bytes += held.get().weight();
                }
            }
            if bytes > limit {
                return Ok(None);
            }
        }
        Ok(Some(all))
    }
}

/// Encrypted blocks, each after its length.
struct Blocks {
    file: File,
    key: LessSafeKey,
    end: u64,
}

/// `/tmp` is only the last resort, because it is often in memory.
fn directory() -> PathBuf {
    let chosen = std::env::var_os("TMPDIR").filter(|path| !path.is_empty()).map(PathBuf::from);
    chosen.or_else(|| Some(PathBuf::from("/var/tmp")).filter(|path| path.is_dir())).unwrap_or("/tmp".into())
}

fn unusable() -> String {
    format!("cannot use a temporary file in {}; set TMPDIR to another directory", directory().display())
}

fn nonce(offset: u64) -> Nonce {
    let [a, b, c, d, e, f, g, h] = offset.to_le_bytes();
    Nonce::assume_unique_for_key([a, b, c, d, e, f, g, h, 0, 0, 0, 0])
}

impl Blocks {
    fn create() -> Result<Box<Self>> {
        let file = tempfile::tempfile_in(directory()).with_context(unusable)?;
        let key = UnboundKey::new(&CHACHA20_POLY1305, &rand::random::<[u8; 32]>());
        let key = LessSafeKey::new(key.map_err(|_| anyhow!("cannot make a key for a temporary file"))?);
        Ok(Box::new(Self { file, key, end: 0 }))
    }

    fn append(&mut self, mut block: Vec<u8>) -> Result<()> {
        let sealed = self.key.seal_in_place_append_tag(nonce(self.end), Aad::empty(), &mut block);
        sealed.map_err(|_| anyhow!("cannot encrypt a temporary file"))?;
        for bytes in [block.len().to_le_bytes().as_slice(), block.as_slice()] {
            self.file.write_all_at(bytes, self.end).with_context(unusable)?;
            self.end += bytes.len() as u64;
        }
        Ok(())
    }

    /// Returns the block at `offset`, and moves that to the next.
    fn read(&self, offset: &mut u64) -> Result<Vec<u8>> {
        let (start, mut length) = (*offset, [0; size_of::<usize>()]);
        self.file.read_exact_at(&mut length, start).with_context(unusable)?;
        let mut block = vec![0; usize::from_le_bytes(length)];
        self.file.read_exact_at(&mut block, start + length.len() as u64).with_context(unusable)?;
        *offset += (length.len() + block.len()) as u64;
        let opened = self.key.open_in_place(nonce(start), Aad::empty(), &mut block);
        let plain_bytes = opened.map_err(|_| anyhow!("a temporary file is damaged"))?.len();
        block.truncate(plain_bytes);
        Ok(block)
    }
}

#[cfg(test)]
mod tests {
    use borough_proto::cluster::key::hash_id;
    use borough_proto::wire::Document;

    use super::*;

    impl Combine for Document {
        type Key = String;

        fn key(&self) -> String {
            self.id.clone()
        }

        fn hash(&self) -> u64 {
            hash_id(&self.id)
        }

        fn weight(&self) -> usize {
            self.body.len()
        }

        fn absorb(&mut self, other: Self) {
            self.version += other.version;
        }
    }

    #[test]
    fn a_list_that_exceeds_its_memory_is_combined_in_parts() {
        let mut spill = Spill::default();
        for number in 0..3000 {
            let (id, body) = ((number % 1000).to_string(), "secret".repeat(100).into());
            spill.push(&Document { id, version: 1, body, ..Default::default() }).unwrap();
        }
        let mut stored = [0; 1000];
        spill.blocks.as_ref().unwrap().file.read_exact_at(&mut stored, 0).unwrap();
        assert!(!String::from_utf8_lossy(&stored).contains("secret"));
        assert!(spill.combined(10_000).unwrap().is_none());
        let mut versions = Vec::new();
        let mut visit = |document: Document| {
            versions.push(document.version);
            Ok(())
        };
        spill.combine_within(10_000, 0, &mut visit).unwrap();
        assert_eq!(versions, [3; 1000]);
    }
}
