//! Segment files: names, header, creation, positioned reads.
//!
//! The header: `magic [8], version u32, 0 u32, sequence u64, salt u64, oldest u64, previous_end u64,
//! capacity u64, 0 u32, crc u32`, little-endian, [`HEADER`] bytes.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::frame::{self, FRAME_HEADER, FrameHeader, Kind, crc, u32_at, u64_at};
use super::index::Loc;
use super::{Damage, Record, ReplicaId, WalError};
use crate::disk::PIECE_BYTES;
use crate::fault::defect::{self, Defect};
use bytes::Bytes;

pub(super) const HEADER: usize = 64;
const MAGIC: [u8; 8] = *b"BOROWAL\n";
const VERSION: u32 = 1;
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    pub sequence: u64,
    /// Chosen at random when the log is created, and the same in all its segments.
    pub salt: u64,
    /// The oldest segment that was needed when this one was started.
    pub oldest: u64,
    /// Where the segment before this one ends, in bytes; everything below was durable.
    pub previous_end: u64,
    /// The file's size at creation, in bytes.
    pub capacity: u64,
}

impl SegmentHeader {
    pub fn encode(&self) -> [u8; HEADER] {
        let mut out = [0; HEADER];
        let fields: [&[u8]; 9] = [
            &MAGIC,
            &VERSION.to_le_bytes(),
            &[0; 4],
            &self.sequence.to_le_bytes(),
            &self.salt.to_le_bytes(),
            &self.oldest.to_le_bytes(),
            &self.previous_end.to_le_bytes(),
            &self.capacity.to_le_bytes(),
            &[0; 4],
        ];
        let (body, place) = out.split_at_mut(HEADER - 4);
        let mut rest = &mut *body;
        for field in fields {
            let (here, tail) = rest.split_at_mut(field.len());
            here.copy_from_slice(field);
            rest = tail;
        }
        place.copy_from_slice(&crc(0, body).to_le_bytes());
        out
    }

    fn decode(bytes: &[u8]) -> Option<Result<Self, String>> {
        if bytes.get(..8)? != MAGIC {
            return Some(Err("not a log segment".to_owned()));
        }
        if crc(0, bytes.get(..HEADER - 4)?) != u32_at(bytes, HEADER - 4)? {
            return Some(Err("bad segment header".to_owned()));
        }
        let version = u32_at(bytes, 8)?;
        if version != VERSION {
            return Some(Err(format!("unsupported log segment version {version} (expected {VERSION})")));
        }
        Some(Ok(Self {
            sequence: u64_at(bytes, 16)?,
            salt: u64_at(bytes, 24)?,
            oldest: u64_at(bytes, 32)?,
            previous_end: u64_at(bytes, 40)?,
            capacity: u64_at(bytes, 48)?,
        }))
    }
}

pub(super) fn segment_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.seg"))
}

/// The sequence number in a segment's file name.
pub(super) fn sequence_of(path: &Path) -> Option<u64> {
    if path.extension()? != "seg" {
        return None;
    }
    let stem = path.file_stem()?.to_str()?;
    if stem.len() == 16 { u64::from_str_radix(stem, 16).ok() } else { None }
}

/// An open segment file. Only the writer thread writes to it.
#[derive(Debug)]
pub(super) struct Segment {
    pub sequence: u64,
    pub path: PathBuf,
    pub file: File,
    pub seed: u32,
    /// The intended size in bytes. A batch larger than a segment extends the file.
    pub capacity: u64,
}

impl Segment {
    /// Opens segment `sequence` and checks its header.
    pub fn open(dir: &Path, sequence: u64) -> Result<(Self, SegmentHeader), WalError> {
        Self::open_as(dir, sequence, true)
    }

    /// [`Self::open`], perhaps only for reading.
    pub fn open_as(dir: &Path, sequence: u64, writable: bool) -> Result<(Self, SegmentHeader), WalError> {
        let path = segment_path(dir, sequence);
        let file = match OpenOptions::new().read(true).write(writable).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(WalError::Damaged(Damage::new(&path, 0, "the segment is missing")));
            }
            Err(error) => return Err(WalError::io("open segment", &path)(error)),
        };
        let mut bytes = [0; HEADER];
        let refuse = |detail: String| WalError::Damaged(Damage::new(&path, 0, detail));
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(refuse("shorter than its header".to_owned()));
            }
            Err(error) => return Err(WalError::io("read segment", &path)(error)),
        }
        let header = match SegmentHeader::decode(&bytes) {
            Some(Ok(header)) => header,
            Some(Err(detail)) => return Err(refuse(detail)),
            None => return Err(refuse("bad segment header".to_owned())),
        };
        if header.sequence != sequence {
            return Err(refuse(format!("holds segment {:016x}", header.sequence)));
        }
        let seed = frame::seed(header.salt, sequence);
        Ok((Self { sequence, path, file, seed, capacity: header.capacity }, header))
    }

    pub fn file_bytes(&self) -> Result<u64, WalError> {
        Ok(self.file.metadata().map_err(WalError::io("inspect segment", &self.path))?.len())
    }

    /// Writes the bytes from `start` to `end` again, unchanged.
    pub fn rewrite(&self, start: u64, end: u64) -> Result<(), WalError> {
        let mut bytes = vec![0; usize::try_from(end.saturating_sub(start)).unwrap_or(0)];
        self.file
            .read_exact_at(&mut bytes, start)
            .and_then(|()| self.file.write_all_at(&bytes, start))
            .map_err(WalError::io("rewrite the last batch", &self.path))
    }

    /// Reads and verifies adjacent records of `replica`, starting at index `first`.
    pub fn read_records(
        &self,
        replica: ReplicaId,
        first: u64,
        locs: &[Loc],
        out: &mut Vec<Record>,
    ) -> Result<(), WalError> {
        let Some(start) = locs.first().map(|loc| loc.offset) else { return Ok(()) };
        let bytes: usize = locs.iter().map(|loc| loc.len as usize).sum();
        let mut buffer = vec![0; bytes];
        self.file.read_exact_at(&mut buffer, u64::from(start)).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                WalError::Damaged(Damage::new(&self.path, start.into(), "the file is too short").of(replica))
            }
            _ => WalError::io("read segment", &self.path)(error),
        })?;
        let mut rest = Bytes::from(buffer);
        for (loc, index) in locs.iter().zip(first..) {
            let bytes = rest.split_to((loc.len as usize).min(rest.len()));
            match self.check(&bytes, replica, index) {
                Some(header) => {
                    let payload = bytes.slice(FRAME_HEADER..);
                    out.push(Record { index, term: header.term, payload });
                }
                None => {
                    let detail = format!("record {index} does not match its checksum");
                    return Err(WalError::Damaged(
                        Damage::new(&self.path, loc.offset.into(), detail).of(replica),
                    ));
                }
            }
        }
        Ok(())
    }

    /// The term of the record at `loc`, if its header is intact.
    pub fn term_at(&self, loc: Loc) -> Option<u64> {
        let mut header = [0; FRAME_HEADER];
        self.file.read_exact_at(&mut header, loc.offset.into()).ok()?;
        frame::parse_frame(&header, self.seed).map(|header| header.term)
    }

    fn check(&self, bytes: &[u8], replica: ReplicaId, index: u64) -> Option<FrameHeader> {
        let header = frame::parse_frame(bytes, self.seed)?;
        let payload = bytes.get(FRAME_HEADER..)?;
        let record = matches!(header.kind, Kind::Append | Kind::Moved);
        let same = record && header.replica == replica && header.index == index;
        (same && header.len as usize == payload.len() && crc(0, payload) == header.payload_crc)
            .then_some(header)
    }
}

/// How the blocks of a new segment file are allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Blocks {
    /// Written with zeros, which makes `fdatasync` twice as fast as on blocks that were only allocated.
    #[default]
    Written,
    /// Allocated without writing, if the file system supports it. Used when batches are so large that writing
    /// every block twice would cost more than it saves.
    Allocated,
}

/// Creates and syncs a file of `bytes` zeros. The directory is not synced. After each piece it calls `rest`, and syncs
/// the piece if that returns true.
pub(super) fn create_zeroed(
    path: &Path,
    bytes: u64,
    blocks: Blocks,
    rest: &dyn Fn() -> bool,
) -> Result<File, WalError> {
    let write = || {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path)?;
        if blocks == Blocks::Written || !allocate(&file, bytes)? {
            let mut at = 0;
            while at < bytes {
                let chunk = usize::try_from(bytes - at).unwrap_or(usize::MAX).min(ZEROS.len());
                file.write_all_at(ZEROS.get(..chunk).unwrap_or(&ZEROS), at)?;
                at += chunk as u64;
                if at.is_multiple_of(PIECE_BYTES) && rest() {
                    file.sync_data()?;
                }
            }
        }
        file.sync_all()?;
        Ok(file)
    };
    // A partial file would keep the last free bytes from everything else.
    write().inspect_err(|_| drop(std::fs::remove_file(path))).map_err(WalError::io("allocate segment", path))
}

/// Allocates blocks that read as zeros. Returns `false` if that is impossible without writing them.
#[cfg(target_os = "linux")]
fn allocate(file: &File, bytes: u64) -> io::Result<bool> {
    use nix::errno::Errno;
    use nix::fcntl::{FallocateFlags, fallocate};
    let Ok(len) = i64::try_from(bytes) else { return Ok(false) };
    loop {
        match fallocate(file, FallocateFlags::empty(), 0, len) {
            Ok(()) => return Ok(true),
            Err(Errno::EINTR) => {}
            Err(Errno::EOPNOTSUPP | Errno::ENOSYS) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(not(target_os = "linux"))]
fn allocate(_file: &File, _bytes: u64) -> io::Result<bool> {
    Ok(false)
}

/// Makes names created, changed or removed in `dir` durable (I3).
pub(super) fn sync_dir(dir: &Path) -> Result<(), WalError> {
    if defect::has(Defect::SkipDirectorySync) {
        return Ok(());
    }
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(WalError::io("sync directory", dir))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn new_files_read_as_zeros_and_have_their_blocks() {
        const BYTES: u64 = 100_000;
        let dir = tempfile::tempdir().unwrap();
        for blocks in [Blocks::Written, Blocks::Allocated] {
            let path = dir.path().join(format!("{blocks:?}"));
            let file = create_zeroed(&path, BYTES, blocks, &|| false).unwrap();
            assert_eq!(std::fs::read(&path).unwrap(), vec![0; BYTES as usize]);
            assert!(
                file.metadata().unwrap().blocks() * 512 >= BYTES,
                "a full disk is met here, not by a write"
            );
        }
    }
}
