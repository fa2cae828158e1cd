//! Reads the shared database.
//!
//! The keyspace `data` has the records of all spaces, under keys that are prefixed by replica and generation. The keyspace
//! `spaces` is the registry: it has a space's state under its prefix, and its gaps under longer keys.
//!
//! fjall truncates a corrupt journal and may reopen with older data, which a space's applied position reveals (I2).
//! If it refuses a journal that a power loss has torn, `journal` truncates it.

use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::{fs, io};

use borough_proto::ReplicaId;
use bytes::Bytes;
use fjall::{Database, Keyspace, KeyspaceCreateOptions};

use super::journal;
use crate::store::files::failed;
use crate::store::fjall::gaps::Gap;
use crate::store::fjall::{Fault, manifest, run};
use crate::store::{Sorted, SpaceId, StoreError, value};

/// The subdirectory that holds one directory per keyspace.
const KEYSPACES: &str = "keyspaces";
const PREFIX_BYTES: usize = 16;
/// The state of a space whose removal has not begun.
pub(super) const LIVE: u8 = 1;

pub(super) struct Shared {
    pub data: Keyspace,
    registry: Keyspace,
    _database: Database,
    dir: PathBuf,
    /// The gaps that are not in the registry, between prefixed keys. They concern every space that they overlap.
    gaps: Vec<Gap>,
}

impl Shared {
    pub fn open(dir: &Path, gaps: &[Gap]) -> Result<Self, StoreError> {
        let open = || -> Result<Self, Fault> {
            if dir.join(KEYSPACES).try_exists()? {
                for keyspace in fs::read_dir(dir.join(KEYSPACES))? {
                    if let Some(damage) = manifest::damage(&keyspace?.path())? {
                        return Err(Fault::Damaged(damage));
                    }
                }
            }
            // Without workers, no compaction changes the tables or meets damage.
            let database = Database::builder(dir).worker_threads_unchecked(0).open()?;
            Ok(Self {
                data: database.keyspace("data", KeyspaceCreateOptions::default)?,
                registry: database.keyspace("spaces", KeyspaceCreateOptions::default)?,
                _database: database,
                dir: dir.to_owned(),
                gaps: gaps.to_vec(),
            })
        };
        match run("open", &"any", dir, open) {
            Err(StoreError::Damaged { .. })
                if journal::truncate_torn_tail(dir).map_err(failed("truncate the journal in", dir))? =>
            {
                run("open", &"any", dir, open)
            }
            opened => opened,
        }
    }

    /// The spaces that were not being removed.
    pub fn spaces(&self) -> Result<Vec<SpaceId>, StoreError> {
        run("list spaces", &"any", &self.dir, || {
            let mut spaces = Vec::new();
            for entry in self.registry.iter() {
                let (key, stored) = entry.into_inner()?;
                if key.len() <= PREFIX_BYTES && value::decode_whole(&key, &stored)? == [LIVE] {
                    spaces.push(
                        parse_prefix(&key).ok_or_else(|| "registry key has the wrong size".to_owned())?,
                    );
                }
            }
            Ok(spaces)
        })
    }

    /// Passes a space's readable records to `write`, a table's worth at a time. Returns the gaps between them.
    pub fn read(
        &self,
        id: SpaceId,
        write: impl Fn(&Sorted) -> Result<(), StoreError>,
    ) -> Result<Vec<Gap>, StoreError> {
        let mut gaps = run("read gaps", &id, &self.dir, || self.gaps_of(id))?;
        let mut entries = self.data.prefix(prefix(id));
        loop {
            let records = run("read", &id, &self.dir, || next_table(&mut entries, &mut gaps))?;
            if records.is_empty() {
                return Ok(gaps);
            }
            write(&records)?;
        }
    }

    /// A space's gaps, between its own keys.
    fn gaps_of(&self, id: SpaceId) -> Result<Vec<Gap>, Fault> {
        let (prefix, mut gaps) = (prefix(id), self.gaps.clone());
        for entry in self.registry.prefix(prefix) {
            let (key, stored) = entry.into_inner()?;
            if key.len() > PREFIX_BYTES {
                let gap = serde_json::from_slice::<Gap>(value::decode_whole(&key, &stored)?);
                gaps.push(gap.map_err(|error| error.to_string())?);
            }
        }
        let prefix = prefix.as_slice();
        gaps.retain(|gap| {
            gap.low.get(..PREFIX_BYTES) <= Some(prefix)
                && gap.overlaps(Bound::Included(prefix), Bound::Unbounded)
        });
        // An end with another prefix lies beyond the space.
        let own = |key: &[u8]| key.strip_prefix(prefix).map(<[u8]>::to_vec);
        let within = |gap: &Gap| Gap {
            low: own(&gap.low).unwrap_or_default(),
            high: gap.high.as_deref().and_then(own),
        };
        Ok(gaps.iter().map(within).collect())
    }
}

/// The next records outside the gaps, where older values could show. A value with a bad checksum becomes a gap.
fn next_table(entries: &mut fjall::Iter, gaps: &mut Vec<Gap>) -> Result<Sorted, Fault> {
    let mut records = Sorted::default();
    while !records.is_full()
        && let Some(entry) = entries.next()
    {
        let (key, stored) = entry.into_inner()?;
        let key = key.get(PREFIX_BYTES..).unwrap_or_default();
        if gaps.iter().any(|gap| gap.contains(key)) {
            continue;
        }
        match value::decode_whole(key, &stored) {
            Ok(value) => records
                .push(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
                .map_err(|error| error.to_string())?,
            Err(_) => gaps.push(Gap::between(key, key)),
        }
    }
    Ok(records)
}

pub(super) fn prefix(id: SpaceId) -> [u8; PREFIX_BYTES] {
    (u128::from(id.replica.0) << 64 | u128::from(id.generation)).to_be_bytes()
}

fn parse_prefix(key: &[u8]) -> Option<SpaceId> {
    let (replica, generation) = key.split_first_chunk::<8>()?;
    let generation = u64::from_be_bytes(<[u8; 8]>::try_from(generation).ok()?);
    Some(SpaceId { replica: ReplicaId(u64::from_be_bytes(*replica)), generation })
}

/// Whether a crash left a partly created database in `dir`, which fjall would refuse to open. It has a
/// journal but no version file, and therefore no keyspaces.
pub(super) fn is_partly_created(dir: &Path) -> io::Result<bool> {
    let is_versioned = fs::metadata(dir.join("version")).is_ok_and(|version| version.len() > 0);
    if is_versioned || !dir.join("0.jnl").exists() {
        return Ok(false);
    }
    match fs::read_dir(dir.join(KEYSPACES)) {
        Ok(mut keyspaces) => Ok(keyspaces.next().is_none()),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(e) => Err(e),
    }
}
