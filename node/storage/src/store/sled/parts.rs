//! Applies batches that are too large for one sled batch: staged first, applied in parts, and redone after a
//! crash.
//!
//! A sled batch is atomic, but a writer cannot pause inside it, as [`wait_for_log`] requires. A large batch
//! therefore takes four steps:
//! 1. Write a staged copy of it, in parts.
//! 2. Write a commit record, which says that the copy is complete.
//! 3. Apply its operations, in parts.
//! 4. Remove the record and the copy.
//!
//! sled's log preserves write order, so if recovery finds the record it finds the whole copy, and applying
//! that again is idempotent. Without the record, nothing has taken effect (I4).

use sled::{Batch, Tree};

use super::{CHUNK_BYTES, Fault, STAGED, STAGED_COMMIT};
use crate::store::value;

/// A change to one key, as stored in the tree. `None` removes the key.
pub(super) type Op = (Vec<u8>, Option<Vec<u8>>);

/// The largest [`weight`] that is given to sled as one batch.
pub(super) const BATCH_WEIGHT_MAX: usize = 128 << 10;
/// The [`weight`] of writes after which a writer waits for sled to write its log.
const WAIT_EVERY: usize = 64 << 10;
/// The approximate overhead of an operation in sled's log, beyond its key and value.
const OP_WEIGHT: usize = 64;

/// Waits until sled has written out its log. Callers must not rely on this for durability.
///
/// This prevents a deadlock. All databases share a FIFO pool of about seven threads that write buffers.
/// Shrinking a file is a task in the same pool. A thread that then needs a new segment at the file's end
/// waits for that task while holding the segment lock, which every completed write needs. If enough of this
/// database's writes are queued ahead of the task, all pool threads wait for the lock and the task never gets
/// a thread. Two new segments are allocated between queueing the task and waiting for it. Waiting for the
/// writes in between ensures that the task, which was queued before them, has started.
///
/// It also lets sled free segments promptly. Without it, files grow tenfold.
pub(super) fn wait_for_log(tree: &Tree) -> sled::Result<()> {
    tree.flush().map(drop)
}

/// Counts the weight written since the last wait for sled's log.
#[derive(Debug, Default)]
pub(super) struct Throttle(usize);

impl Throttle {
    /// Applies operations as one atomic batch.
    pub(super) fn write(&mut self, tree: &Tree, ops: Vec<Op>) -> sled::Result<()> {
        self.0 += weight(&ops);
        let mut ops = ops.into_iter();
        match (ops.next(), ops.len()) {
            (None, _) => {}
            // A single change is atomic without the global lock that sled takes for batches.
            (Some((key, Some(value))), 0) => drop(tree.insert(key, value)?),
            (Some((key, None)), 0) => drop(tree.remove(key)?),
            (Some(first), _) => {
                let mut batch = Batch::default();
                for (key, value) in std::iter::once(first).chain(ops) {
                    match value {
                        Some(value) => batch.insert(key, value),
                        None => batch.remove(key),
                    }
                }
                tree.apply_batch(batch)?;
            }
        }
        if self.0 >= WAIT_EVERY {
            wait_for_log(tree)?;
            self.0 = 0;
        }
        Ok(())
    }

    /// Applies operations in order, in as many batches as needed.
    pub(super) fn write_in_parts(
        &mut self,
        tree: &Tree,
        ops: impl IntoIterator<Item = Op>,
    ) -> sled::Result<()> {
        let (mut part, mut part_weight) = (Vec::new(), 0);
        for op in ops {
            part_weight += weight(std::slice::from_ref(&op));
            part.push(op);
            if part_weight >= WAIT_EVERY {
                self.write(tree, std::mem::take(&mut part))?;
                part_weight = 0;
            }
        }
        self.write(tree, part)
    }
}

/// The approximate size of `ops` in sled's log, in bytes.
pub(super) fn weight(ops: &[Op]) -> usize {
    ops.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len) + OP_WEIGHT).sum()
}

/// Writes a staged copy of `ops`, and then the commit record.
pub(super) fn stage(tree: &Tree, throttle: &mut Throttle, ops: &[Op]) -> sled::Result<()> {
    let copy = encode(ops);
    let pieces = copy.chunks(CHUNK_BYTES).zip(0_u32..).map(|(piece, number)| {
        let key = piece_key(number);
        let piece = value::encode(value::WHOLE, &key, piece);
        (key, Some(piece))
    });
    throttle.write_in_parts(tree, pieces)?;
    let mut whole = (copy.len() as u64).to_le_bytes().to_vec();
    whole.extend_from_slice(&crc32fast::hash(&copy).to_le_bytes());
    let key = vec![STAGED_COMMIT];
    let whole = value::encode(value::WHOLE, &key, &whole);
    throttle.write(tree, vec![(key, Some(whole))])
}

/// Removes what [`stage`] wrote, starting with the commit record.
pub(super) fn unstage(tree: &Tree, throttle: &mut Throttle) -> Result<(), Fault> {
    throttle.write(tree, vec![(vec![STAGED_COMMIT], None)])?;
    let pieces = tree.scan_prefix([STAGED]).keys().collect::<sled::Result<Vec<_>>>()?;
    // Removing data costs as much as writing it, because its pages are rewritten.
    for some in pieces.chunks(WAIT_EVERY / CHUNK_BYTES) {
        throttle.write(tree, some.iter().map(|key| (key.to_vec(), None)).collect())?;
        wait_for_log(tree)?;
    }
    Ok(())
}

/// Recovers after a crash: applies a completely staged batch, and discards an incomplete one.
pub(super) fn recover(tree: &Tree) -> Result<(), Fault> {
    let mut throttle = Throttle::default();
    let Some(stored) = tree.get([STAGED_COMMIT])? else {
        return match tree.scan_prefix([STAGED]).next().transpose()? {
            Some(_) => unstage(tree, &mut throttle),
            None => Ok(()),
        };
    };
    let damaged = || "a staged batch is incomplete".to_owned();
    let (bytes, crc) =
        value::decode_whole(&[STAGED_COMMIT], &stored)?.split_first_chunk().ok_or_else(damaged)?;
    let mut copy = Vec::new();
    for (piece, number) in tree.scan_prefix([STAGED]).zip(0_u32..) {
        let (key, piece) = piece?;
        if copy.len() as u64 >= u64::from_le_bytes(*bytes) {
            // The remaining pieces are left over from an earlier, larger batch.
            break;
        }
        if *key != piece_key(number) {
            return Err(damaged().into());
        }
        copy.extend_from_slice(value::decode_whole(&key, &piece)?);
    }
    if copy.len() as u64 != u64::from_le_bytes(*bytes) || crc32fast::hash(&copy).to_le_bytes() != crc {
        return Err(damaged().into());
    }
    throttle.write_in_parts(tree, decode(&copy).ok_or_else(damaged)?)?;
    unstage(tree, &mut throttle)
}

fn piece_key(number: u32) -> Vec<u8> {
    let mut key = vec![STAGED];
    key.extend_from_slice(&number.to_be_bytes());
    key
}

/// Encodes each operation as the key's length (`u32 LE`), the key, and then 0 for a removal, or 1, the
/// value's length and the value.
fn encode(ops: &[Op]) -> Vec<u8> {
    fn put(copy: &mut Vec<u8>, part: &[u8]) {
        let length = u32::try_from(part.len()).unwrap_or(u32::MAX);
        copy.extend_from_slice(&length.to_le_bytes());
        copy.extend_from_slice(part);
    }
    let mut copy = Vec::with_capacity(weight(ops));
    for (key, value) in ops {
        put(&mut copy, key);
        copy.push(u8::from(value.is_some()));
        if let Some(value) = value {
            put(&mut copy, value);
        }
    }
    copy
}

fn decode(mut copy: &[u8]) -> Option<Vec<Op>> {
    fn take(copy: &mut &[u8]) -> Option<Vec<u8>> {
        let (length, rest) = copy.split_first_chunk()?;
        let (part, rest) = rest.split_at_checked(usize::try_from(u32::from_le_bytes(*length)).ok()?)?;
        *copy = rest;
        Some(part.to_vec())
    }
    let mut ops = Vec::new();
    while !copy.is_empty() {
        let key = take(&mut copy)?;
        let (kind, rest) = copy.split_first()?;
        copy = rest;
        let value = match kind {
            0 => None,
            _ => Some(take(&mut copy)?),
        };
        ops.push((key, value));
    }
    Some(ops)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &std::path::Path) -> sled::Db {
        sled::Config::new().path(dir).flush_every_ms(None).open().unwrap()
    }

    fn ops() -> Vec<Op> {
        let put = |n: u8| (vec![0, n], Some(vec![n; 5_000]));
        (0..100)
            .map(put)
            .chain([(vec![0, 200], None), (vec![0, 3], None), (vec![0, 4], Some(vec![]))])
            .collect()
    }

    fn content(tree: &Tree) -> Vec<(sled::IVec, sled::IVec)> {
        tree.iter().collect::<sled::Result<_>>().unwrap()
    }

    #[test]
    fn operations_read_back() {
        assert_eq!(decode(&encode(&ops())).unwrap(), ops());
        let copy = encode(&ops());
        assert_eq!(decode(&copy[..copy.len() - 1]), None);
    }

    #[test]
    fn a_large_batch_is_atomic_wherever_it_is_interrupted() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        let ops = ops();
        let before: Vec<Op> =
            vec![(vec![0, 3], Some(b"old".to_vec())), (vec![0, 200], Some(b"old".to_vec()))];
        // Staged in part, staged, applied in part, applied.
        for (staged, applied) in [(0.5, 0), (1.0, 0), (1.0, 1), (1.0, 50), (1.0, ops.len())] {
            db.clear().unwrap();
            let mut throttle = Throttle::default();
            throttle.write(&db, before.clone()).unwrap();
            let old = content(&db);
            throttle.write_in_parts(&db, ops.clone()).unwrap();
            let new = content(&db);
            db.clear().unwrap();
            throttle.write(&db, before.clone()).unwrap();

            stage(&db, &mut throttle, &ops).unwrap();
            throttle.write_in_parts(&db, ops[..applied].iter().cloned()).unwrap();
            if staged < 1.0 {
                db.remove([STAGED_COMMIT]).unwrap();
                db.remove(piece_key(20)).unwrap();
            }
            assert_ne!(content(&db), old);
            recover(&db).unwrap();
            assert!(
                content(&db) == if staged < 1.0 { old } else { new },
                "staged {staged}, applied {applied}"
            );
        }
    }

    #[test]
    fn a_staged_batch_that_is_damaged_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let db = open(dir.path());
        stage(&db, &mut Throttle::default(), &ops()).unwrap();
        db.remove(piece_key(7)).unwrap();
        assert!(matches!(recover(&db), Err(Fault::Damaged(_))));
    }
}
