//! Verifies a sled database's file. sled has no call that reads past its page cache, so this module parses the file.
//!
//! The file is a series of segments. Each has a header with its position in sled's log, followed by messages:
//! `crc u32, kind u8, length, segment number, page`, the last three as variable-length integers, and the body.
//! What follows a segment's last message is arbitrary. A message therefore counts as damaged only if its checksum
//! fails and an intact message of the same segment follows it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Weak;

use super::SledSpace;
use crate::store::files::failed;
use crate::store::{SpaceId, StoreError};

const SEGMENT_BYTES: usize = 512 << 10;
const SEGMENT_HEADER_BYTES: usize = 20;
/// The kind of the padding that ends a segment.
const PADDING: u8 = 2;

/// Verifies one segment in each step, up to the first error.
pub(super) fn segments(space: Weak<SledSpace>) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> {
    let mut next = Some(0);
    std::iter::from_fn(move || {
        let (space, offset) = (space.upgrade()?, next.take()?);
        match verify(&space, offset) {
            Ok(0) => None,
            Ok(bytes) => {
                next = Some(offset + SEGMENT_BYTES as u64);
                Some(Ok(bytes))
            }
            Err(error) => Some(Err((space.id, error))),
        }
    })
}

/// Returns the bytes read, which are 0 at the end of the file.
fn verify(space: &SledSpace, offset: u64) -> Result<usize, StoreError> {
    let path = space.dir.join("db");
    let read = || {
        // A rewrite renames the directory.
        let _in_place = space.open.read();
        let file = File::open(&path)?;
        crate::disk::uncache(&file, offset, SEGMENT_BYTES);
        let mut segment = vec![0; SEGMENT_BYTES];
        let bytes = file.read_at(&mut segment, offset)?;
        segment.truncate(bytes);
        Ok(segment)
    };
    let segment: Vec<u8> = read().map_err(failed("read", &path))?;
    if let Some(found) = find_damage(&segment) {
        // sled writes its buffers in any order, so the message may have been in flight.
        space.with_open("verify", |open| Ok(open.db.flush()?))?;
        if find_damage(&read().map_err(failed("read", &path))?) == Some(found) {
            let (path, at) = (path.display(), offset + found.1 as u64);
            return Err(space.damaged_error(format!("{path} at offset {at} does not match its checksum")));
        }
    }
    Ok(segment.len())
}

/// The segment's number and the offset of its first damaged message.
fn find_damage(segment: &[u8]) -> Option<(u64, usize)> {
    let (crc, header) = segment.get(..SEGMENT_HEADER_BYTES)?.split_first_chunk::<4>()?;
    if !u32::from_le_bytes(*crc) != crc32fast::hash(header) {
        return None;
    }
    let position = u64::from_le_bytes(*header.first_chunk()?) ^ (u64::MAX >> 1);
    let number = position / SEGMENT_BYTES as u64;
    let mut at = SEGMENT_HEADER_BYTES;
    loop {
        let message = Message::parse(segment.get(at..)?, number)?;
        if message.kind == PADDING && message.intact {
            return None;
        }
        if !message.intact {
            let next = Message::parse(segment.get(at + message.bytes..)?, number)?;
            return next.intact.then_some((number, at));
        }
        at += message.bytes;
    }
}

struct Message {
    kind: u8,
    /// With its header.
    bytes: usize,
    /// It matches its checksum and belongs to the segment.
    intact: bool,
}

impl Message {
    fn parse(bytes: &[u8], segment: u64) -> Option<Self> {
        let (crc, checked) = bytes.split_first_chunk::<4>()?;
        let (&kind, mut rest) = checked.split_first()?;
        let (length, number, _page) = (integer(&mut rest)?, integer(&mut rest)?, integer(&mut rest)?);
        let header = checked.get(..checked.len() - rest.len())?;
        let body = rest.get(..usize::try_from(length).ok()?)?;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(header);
        let intact = number == segment && hasher.finalize() == !u32::from_le_bytes(*crc);
        Some(Self { kind, bytes: crc.len() + header.len() + body.len(), intact })
    }
}

/// Takes a variable-length integer off `bytes`. Its first byte tells how many follow.
fn integer(bytes: &mut &[u8]) -> Option<u64> {
    let first = *bytes.split_off_first()?;
    let mut take = |count: u8| bytes.split_off(..usize::from(count));
    let append = |value: u64, byte: &u8| value << 8 | u64::from(*byte);
    Some(match first {
        0..=240 => first.into(),
        241..=248 => 240 + take(1)?.iter().fold(u64::from(first - 241), append),
        249 => 2288 + take(2)?.iter().fold(0, append),
        250.. => take(first - 247)?.iter().rev().fold(0, append),
    })
}
