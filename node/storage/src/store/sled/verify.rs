//! Verifies a sled database's file. sled has no call that reads past its page cache, so this module parses the file.
//!
//! The file is a series of segments. Each has a header with its position in sled's log, followed by messages:
//! `crc u32, kind u8, length, segment number, page`, the last three as variable-length integers, and the body.
//! The newest segment ends with arbitrary bytes, and every other one with padding. Where the messages break off, a
//! segment is therefore damaged if an intact message of its own follows, or if a newer segment exists. Free segments
//! are intact or all zeros, because sled clears them when it opens.
//!
//! The file also holds stale and torn bytes, so anything less certain does not count as damage: a false alarm
//! on every node would stop the shard. Verification must run before sled opens the file, because sled's
//! recovery clears the segments that it takes to be free, and with them the evidence.

use std::collections::HashMap;
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Weak;

use super::SledSpace;
use crate::store::files::failed;
use crate::store::{SpaceId, StoreError};

const SEGMENT_BYTES: usize = 512 << 10;
const SEGMENT_HEADER_BYTES: usize = 20;
/// How many segments the disk reads ahead of their verification at a start.
const SEGMENTS_AHEAD: usize = 8;
/// The kind of the padding that ends a segment.
const PADDING: u8 = 2;
/// A segment is full when less than this is left.
const MESSAGE_HEADER_BYTES_MAX: usize = 32;
const KINDS: RangeInclusive<u8> = 1..=11;
/// The kinds that replace a page. Higher ones add to a page, and lower ones concern none.
const WHOLE_PAGES: RangeInclusive<u8> = 4..=9;
const ZEROS: &[u8] = &[0; 4096];

/// What was found in a segment. Offsets are within it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Found {
    Unused,
    Whole {
        number: u64,
    },
    /// Nothing of its own follows `at`.
    Unfinished {
        number: u64,
        at: usize,
    },
    Damaged {
        number: Option<u64>,
        at: usize,
    },
}

/// Verifies one segment in each step, up to the first error.
pub(super) fn segments(space: Weak<SledSpace>) -> impl Iterator<Item = Result<usize, (SpaceId, StoreError)>> {
    let mut pass = Some(Pass::default());
    std::iter::from_fn(move || {
        let space = space.upgrade()?;
        let step = pass.as_mut()?.step(&space).transpose();
        pass.take_if(|_| !matches!(step, Some(Ok(_))));
        Some(step?.map_err(|error| (space.id, error)))
    })
}

#[derive(Default)]
struct Pass {
    offset: u64,
    /// The highest number so far, with the segment's offset if it is unfinished.
    newest: Option<(u64, Option<(u64, Found)>)>,
    /// Tells whether a rewrite has replaced the file, in which case the numbers start anew.
    inode: Option<u64>,
}

impl Pass {
    /// Returns the bytes read, or `None` at the end of the file.
    fn step(&mut self, space: &SledSpace) -> Result<Option<usize>, StoreError> {
        let offset = self.offset;
        self.offset += SEGMENT_BYTES as u64;
        let Some(segment) = self.read(space, offset)? else { return Ok(None) };
        let found = examine(&segment);
        let (number, unfinished) = match found {
            Found::Unused => return Ok(Some(segment.len())),
            Found::Damaged { .. } => return self.confirm(space, offset, found).map(|()| Some(segment.len())),
            Found::Whole { number } => (number, None),
            Found::Unfinished { number, .. } => (number, Some((offset, found))),
        };
        let older = match self.newest {
            Some((newest, _)) if newest > number => unfinished,
            _ => self.newest.replace((number, unfinished)).and_then(|(_, unfinished)| unfinished),
        };
        older.map_or(Ok(()), |(offset, found)| self.confirm(space, offset, found))?;
        Ok(Some(segment.len()))
    }

    /// Fails if the segment still looks the same after a flush. sled writes its buffers in any order, so one may have
    /// been in flight.
    fn confirm(&mut self, space: &SledSpace, offset: u64, found: Found) -> Result<(), StoreError> {
        space.with_open("verify", |open| Ok(open.db.flush()?))?;
        match self.read(space, offset)?.map(|segment| examine(&segment)).filter(|again| *again == found) {
            Some(Found::Unfinished { at, .. } | Found::Damaged { at, .. }) => {
                let (path, at) = (space.dir.join("db"), offset + at as u64);
                Err(space
                    .damaged_error(format!("{} at offset {at} does not match its checksum", path.display())))
            }
            Some(Found::Unused | Found::Whole { .. }) | None => Ok(()),
        }
    }

    fn read(&mut self, space: &SledSpace, offset: u64) -> Result<Option<Vec<u8>>, StoreError> {
        let path = space.dir.join("db");
        let mut read = || -> std::io::Result<_> {
            // A rewrite renames the directory.
            let _in_place = space.open.read();
            // The database is about to be restored, and its path may lead to any file.
            if !space.files.lock().lost().is_empty() {
                return Ok(None);
            }
            let file = File::open(&path)?;
            let inode = file.metadata()?.ino();
            crate::disk::uncache(&file, offset, SEGMENT_BYTES);
            let segment = read_at(&file, offset, SEGMENT_BYTES)?;
            Ok((!segment.is_empty() && *self.inode.get_or_insert(inode) == inode).then_some(segment))
        };
        read().map_err(failed("read", &path))
    }
}

/// Finds damage that sled would pass over when it opens the database in `dir`, and returns the segment's offset.
///
/// sled replays the segments since its last opening, and skips the rest of one after a bad message. Pages would then
/// have older values. Two kinds of bad segments are no damage, because a crash can tear them: those that were not
/// durable yet, and free ones, all of whose pages are written again later.
pub(super) fn skipped_damage(dir: &Path) -> std::io::Result<Option<u64>> {
    let mut first = 0;
    for entry in std::fs::read_dir(dir)? {
        let name = entry?.file_name();
        let position =
            name.to_str().and_then(|name| u64::from_str_radix(name.strip_prefix("snap.")?, 16).ok());
        first = first.max(position.unwrap_or(0) / SEGMENT_BYTES as u64);
    }
    let file = File::open(dir.join("db"))?;
    let offsets = (0..file.metadata()?.len()).step_by(SEGMENT_BYTES);
    // Otherwise the disk would get these small reads one at a time.
    offsets.clone().for_each(|offset| crate::disk::prefetch(&file, offset, SEGMENT_HEADER_BYTES));
    let (mut segments, mut durable) = (Vec::new(), 0);
    for offset in offsets {
        let number = match header_of(&read_at(&file, offset, SEGMENT_HEADER_BYTES)?) {
            Some((number, durable_before)) => {
                durable = durable.max(durable_before);
                Some(number)
            }
            None => messages(&read_at(&file, offset, SEGMENT_BYTES)?, None).next().map(|first| first.segment),
        };
        segments.extend(number.filter(|&number| number >= first).map(|number| (number, offset)));
    }
    segments.sort_unstable();
    let oldest_bad = oldest_bad(&file, &segments, durable)?;
    // The pages of bad segments that no later segment has replaced, with the offsets of those segments.
    let mut outdated = HashMap::new();
    for (number, offset) in segments.into_iter().skip(oldest_bad) {
        let segment = &read_at(&file, offset, SEGMENT_BYTES)?;
        let own = || messages(segment, Some(number));
        if !outdated.is_empty() {
            for message in own().filter(|message| WHOLE_PAGES.contains(&message.kind)) {
                outdated.remove(&message.page);
            }
        }
        if number < durable && !matches!(examine(segment), Found::Whole { .. }) {
            let pages = own().filter(|message| message.kind >= *WHOLE_PAGES.start());
            outdated.extend(pages.map(|message| (message.page, offset)));
        }
    }
    Ok(outdated.into_values().min())
}

/// The position of the first of `segments` that was durable and is not whole, or else their count.
///
/// It reads from the newest to the oldest, and sled then reads the other way. So sled begins with what the page cache
/// has, and only what does not fit there is read from the disk twice.
fn oldest_bad(file: &File, segments: &[(u64, u64)], durable: u64) -> std::io::Result<usize> {
    let newest_first = segments.iter().enumerate().rev().filter(|(_, (number, _))| *number < durable);
    // Segments are scattered over the file, so the kernel cannot guess the next one.
    let mut ahead = newest_first.clone().skip(SEGMENTS_AHEAD);
    let (mut oldest, mut buffer) = (segments.len(), vec![0; SEGMENT_BYTES]);
    for (position, &(_, offset)) in newest_first {
        if let Some((_, &(_, later))) = ahead.next() {
            crate::disk::prefetch(file, later, SEGMENT_BYTES);
        }
        let read = file.read_at(&mut buffer, offset)?;
        if !matches!(examine(buffer.get(..read).unwrap_or_default()), Found::Whole { .. }) {
            oldest = position;
        }
    }
    Ok(oldest)
}

/// Shorter than `bytes` at the end of the file.
fn read_at(file: &File, offset: u64, bytes: usize) -> std::io::Result<Vec<u8>> {
    let mut buffer = vec![0; bytes];
    let read = file.read_at(&mut buffer, offset)?;
    buffer.truncate(read);
    Ok(buffer)
}

/// The intact messages anywhere in `bytes`, of one segment if that is given.
fn messages(mut bytes: &[u8], segment: Option<u64>) -> impl Iterator<Item = Message> {
    // Much of a file can be free segments, and searching them byte by byte is far slower than reading them.
    if bytes.chunks(ZEROS.len()).all(|chunk| ZEROS.starts_with(chunk)) {
        bytes = &[];
    }
    std::iter::from_fn(move || {
        loop {
            let message = Message::parse(bytes, segment);
            bytes = bytes.get(message.as_ref().map_or(1, |message| message.bytes)..)?;
            if message.is_some() {
                return message;
            }
        }
    })
}

fn examine(segment: &[u8]) -> Found {
    let any_intact =
        |from: usize, number| messages(segment.get(from..).unwrap_or_default(), number).next().is_some();
    let Some((number, _)) = header_of(segment) else {
        return if any_intact(SEGMENT_HEADER_BYTES, None) {
            Found::Damaged { number: None, at: 0 }
        } else {
            Found::Unused
        };
    };
    let mut at = SEGMENT_HEADER_BYTES;
    while at + MESSAGE_HEADER_BYTES_MAX < SEGMENT_BYTES {
        match segment.get(at..).and_then(|rest| Message::parse(rest, Some(number))) {
            Some(message) if message.kind == PADDING => break,
            Some(message) => at += message.bytes,
            None if any_intact(at, Some(number)) => return Found::Damaged { number: Some(number), at },
            None => return Found::Unfinished { number, at },
        }
    }
    Found::Whole { number }
}

/// The segment's number, and that of the first one which was not durable then. `None` unless the header is intact.
fn header_of(segment: &[u8]) -> Option<(u64, u64)> {
    let (crc, header) = segment.get(..SEGMENT_HEADER_BYTES)?.split_first_chunk::<4>()?;
    // A position is negative while nothing is durable.
    let number = |bytes: &[u8; 8]| {
        u64::try_from(i64::from_le_bytes(*bytes) ^ i64::MAX).unwrap_or(0) / SEGMENT_BYTES as u64
    };
    let numbers = (number(header.first_chunk()?), number(header.last_chunk()?));
    (!u32::from_le_bytes(*crc) == crc32fast::hash(header)).then_some(numbers)
}

struct Message {
    kind: u8,
    segment: u64,
    page: u64,
    /// With its header.
    bytes: usize,
}

impl Message {
    /// `None` unless it is intact, and belongs to `segment` if that is given.
    fn parse(bytes: &[u8], segment: Option<u64>) -> Option<Self> {
        let (crc, checked) = bytes.split_first_chunk::<4>()?;
        let (&kind, mut rest) = checked.split_first().filter(|(kind, _)| KINDS.contains(*kind))?;
        let (length, number, page) = (integer(&mut rest)?, integer(&mut rest)?, integer(&mut rest)?);
        if segment.is_some_and(|segment| segment != number) {
            return None;
        }
        let header = checked.get(..checked.len() - rest.len())?;
        let body = rest.get(..usize::try_from(length).ok()?)?;
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(body);
        hasher.update(header);
        let intact = hasher.finalize() == !u32::from_le_bytes(*crc);
        intact.then_some(Self { kind, segment: number, page, bytes: crc.len() + header.len() + body.len() })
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

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: u8 = 4;
    const ADDITION: u8 = 10;

    /// A full segment whose messages have these kinds and pages, written when all earlier ones were durable.
    fn segment(number: u8, messages: &[(u8, u8)]) -> Vec<u8> {
        let position = ((i64::from(number) * SEGMENT_BYTES as i64) ^ i64::MAX).to_le_bytes();
        let checked = |bytes: &[u8]| [&(!crc32fast::hash(bytes)).to_le_bytes()[..], bytes].concat();
        let mut segment = checked(&[position, position].concat());
        for &(kind, page) in messages.iter().chain(&[(PADDING, 0)]) {
            segment.extend(checked(&[kind, 0, number, page]));
        }
        segment.resize(SEGMENT_BYTES, 0);
        segment
    }

    #[test]
    fn a_bad_segment_is_damage_unless_later_ones_replace_its_pages() {
        let dir = tempfile::tempdir().unwrap();
        let mut bad = segment(1, &[(PAGE, 1), (PAGE, 2), (ADDITION, 3)]);
        bad[SEGMENT_HEADER_BYTES] ^= 1;
        let check = |earlier: &[(u8, u8)], later: &[(u8, u8)]| {
            // Segments are reused, so the file has them in any order.
            let file = [segment(2, later), bad.clone(), segment(0, earlier)].concat();
            std::fs::write(dir.path().join("db"), file).unwrap();
            skipped_damage(dir.path()).unwrap()
        };
        let (both, damaged) = ([(PAGE, 2), (PAGE, 3)], Some(SEGMENT_BYTES as u64));
        assert_eq!(check(&[], &both), None);
        assert_eq!(check(&both, &[]), damaged);
        assert_eq!(check(&[], &[(PAGE, 2)]), damaged);
        assert_eq!(check(&[], &[(ADDITION, 2), (PAGE, 3)]), damaged);

        // A newer bad segment that is harmless does not hide an older one, nor does a free segment.
        let mut harmless = segment(2, &[(PAGE, 4), (PAGE, 5)]);
        harmless[SEGMENT_HEADER_BYTES] ^= 1;
        let file = [vec![0; SEGMENT_BYTES], bad, segment(3, &[(PAGE, 5)]), harmless].concat();
        std::fs::write(dir.path().join("db"), file).unwrap();
        assert_eq!(skipped_damage(dir.path()).unwrap(), damaged);
    }
}
