//! Divides a source's records at a checkpoint into **seeds**, the first contents of the targets of a local split.
//!
//! A seed is what a target would hold after it had been copied up to the checkpoint, so the journal continues from there.
//! Documents, change records, index rows and expiry entries keep their bytes and their order, and go straight into tables.
//! The other records need entries elsewhere in the key space, and are installed as the pages of a copy are.
//!
//! A seed depends only on the checkpoint and its records, and not on how they were read (I5). Its hash covers all that
//! is written to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_node_storage::fault::defect::{self, Defect};
use borough_node_storage::store::{Batch, Sorted, Space, StoreError};
use borough_proto::cluster::format::Feature;
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::{self, HashRange};
use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::Xxh3;

use super::source::journal_key;
use super::{Owner, Phase, owner_of};
use crate::apply::bytes_u64;
use crate::documents::record::{Borrowed, CLAIM, Record};
use crate::documents::size::{Usage, document_bytes};
use crate::index::{self, Index};
use crate::subscriptions::{self, Queues};
use crate::{Applied, Header, begin, changes, damaged, dedup, keys};

/// The size of a page. It decides the log indexes in a seed's records, so all replicas must agree on it.
const PAGE_BYTES: usize = 256 << 10;
/// The most bytes that wait for the tables of all seeds together (I8).
const TABLES_BYTES_MAX: usize = 32 << 20;

/// The log entry at which every replica of a source starts to write the seeds.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    /// The id of the split.
    pub reshard: u64,
    pub index: u64,
    pub create: wire::CreateTarget,
}

impl Checkpoint {
    /// The checkpoint that the entry `index` asks for, if any.
    pub fn of(index: u64, command: &wire::Command) -> Option<Self> {
        let task = command.reshard_task.as_deref()?;
        let Some(Task::Checkpoint(create)) = &task.task else { return None };
        Some(Self { reshard: task.id, index, create: create.clone() })
    }

    /// Whether the journal of a source with this header has all changes after the checkpoint.
    pub fn is_journaled(&self, header: &Header) -> bool {
        header.reshard == self.reshard && header.phase() == Phase::Journaling
    }
}

/// A target, with the empty space for its seed.
pub struct Target {
    pub hashes: HashRange,
    pub space: Arc<dyn Space>,
}

/// A complete and durable seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seeded {
    /// The target's log must continue after this index.
    pub index: u64,
    pub hash: Bytes,
}

/// Writes the seeds of all targets in one pass. Its methods block.
pub struct Seeder {
    origin: Origin,
    /// The indexes whose rows are copied.
    indexes: BTreeSet<u32>,
    /// The source's queues. Their keys precede those of their entries.
    queues: Queues,
    /// The seeds, in the order of their hashes.
    seeds: Vec<Seed>,
    table_bytes: usize,
    other_bytes: u64,
}

struct Origin {
    shard: u32,
    checkpoint: Checkpoint,
    header: Header,
}

struct Seed {
    target: Target,
    header: Header,
    /// The log index of the last page. Each page takes the place of one log entry.
    index: u64,
    table: Sorted,
    page: Vec<wire::StoredRecord>,
    /// The keys and records of the page's claims that rows have stood for.
    claims: Vec<(Bytes, Bytes)>,
    /// It has got such a claim, so only rows and expiry entries wait for the table.
    has_claims: bool,
    page_bytes: usize,
    /// The sizes of the records in tables, by collection.
    usage: BTreeMap<u32, Usage>,
    hasher: Xxh3,
}

fn refused(detail: String) -> StoreError {
    StoreError::Engine { operation: "split", space: "of the shard".to_owned(), detail }
}

impl Seeder {
    /// `get` reads the source `shard` at the checkpoint. The `targets` are in the order of their hashes.
    ///
    /// # Errors
    /// Those of `get`, `Damaged`, or `Engine` if the source lacks the rows of an index.
    pub fn new(
        shard: u32,
        checkpoint: Checkpoint,
        get: impl Fn(&[u8]) -> Result<Option<Bytes>, StoreError>,
        targets: Vec<Target>,
    ) -> Result<Self, StoreError> {
        debug_assert!(
            targets.is_sorted_by(|earlier, later| earlier.hashes.last < later.hashes.first),
            "the targets of shard {shard} overlap, or are out of order"
        );
        let indexes: BTreeSet<u32> = checkpoint.create.indexes.iter().map(|info| info.id).collect();
        for &id in &indexes {
            let stored = get(&keys::scoped(keys::INDEX, id, &[]))?.map(Index::decode).transpose();
            let index = stored.map_err(|error| damaged("index definition", &error))?;
            // The index may have been deleted just before the checkpoint. The next checkpoint does not list it.
            if !index.is_some_and(|index| index.is_complete()) {
                return Err(refused(format!("index {id} is incomplete")));
            }
        }
        let source = Header::decode(get(&keys::HEADER)?.unwrap_or_default());
        let source = source.map_err(|error| damaged("shard header", &error))?;
        let header = Header {
            format: source.format.max(Feature::LocalSplits.format()),
            reshard: checkpoint.reshard,
            phase: Phase::Filling.into(),
            measured: true,
            ..Header::default()
        };
        Ok(Self {
            origin: Origin { shard, checkpoint, header: source },
            indexes,
            queues: Queues::default(),
            seeds: targets.into_iter().map(|target| Seed::new(target, header)).collect(),
            table_bytes: 0,
            other_bytes: 0,
        })
    }

    /// Takes the source's next record, in key order.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`. The seeds are then unusable.
    pub fn add(&mut self, key: &Bytes, value: Bytes) -> Result<(), StoreError> {
        let kind = key.first().copied().unwrap_or_default();
        if subscriptions::is_deferred_expiry(key) {
            return self.add_deferred_expiry(value);
        }
        let (value, claim) = dedup::claims::separate(key, value);
        if let Some((key, value)) = claim {
            self.add(&key, value)?;
        }
        if index::is_claim_row(key) && !defect::has(Defect::ClaimRowUncopied) {
            self.add_claim_of(key, &value)?;
        }
        self.queues.load_record(key, &value)?;
        let Some(owner) = self.owner(kind, key, &value)? else { return Ok(()) };
        let value = self.queues.for_copy(key, value)?;
        let is_sorted = matches!(kind, keys::CHANGE | keys::DOCUMENT | keys::ROW | keys::EXPIRY);
        for seed in owning(&mut self.seeds, owner) {
            self.table_bytes -= seed.table.bytes();
            if is_sorted {
                seed.append(key, &value)?;
            } else {
                seed.add_to_page(&self.origin, key, &value)?;
            }
            self.table_bytes += seed.table.bytes();
            if kind != keys::DOCUMENT {
                self.other_bytes += bytes_u64(key.len() + value.len());
            }
        }
        if self.table_bytes > TABLES_BYTES_MAX
            && let Some(largest) = self.seeds.iter_mut().max_by_key(|seed| seed.table.bytes())
        {
            self.table_bytes -= largest.table.bytes();
            largest.write_table()?;
        }
        Ok(())
    }

    /// [`Header::owner_of`], but also for the records that a copy through the log derives from the documents.
    fn owner(&self, kind: u8, key: &Bytes, value: &Bytes) -> Result<Option<Owner>, StoreError> {
        Ok(match kind {
            keys::ROW => {
                let row = index::owner_of_row(key, value)?;
                self.indexes.contains(&row.index).then_some(Owner::Hash(row.hash))
            }
            keys::EXPIRY => keys::parse_expiry(key).and_then(|(_, document)| owner_of(&document)),
            keys::IDEMPOTENCY => match dedup::hash_of(value) {
                _ if defect::has(Defect::ForgetKeys) => None,
                hash => Some(hash.map_or(Owner::All, Owner::Hash)),
            },
            keys::DOCUMENT if defect::has(Defect::SeedLosesDocuments) => {
                owner_of(key).filter(|owner| matches!(owner, Owner::Hash(hash) if hash.is_multiple_of(2)))
            }
            _ => self.origin.header.owner_of(key),
        })
    }

    /// Stores the claim that a row stands for, unless the target of the claim gets that row.
    fn add_claim_of(&mut self, key: &[u8], value: &[u8]) -> Result<(), StoreError> {
        let (row, owner) = (index::ClaimRow::decode(key, value)?, index::owner_of_row(key, value)?);
        let claim = row.claim_key()?;
        for seed in owner_of(&claim).map(|owner| owning(&mut self.seeds, owner)).unwrap_or_default() {
            if !(self.indexes.contains(&owner.index) && seed.target.hashes.contains(owner.hash)) {
                self.table_bytes -= seed.table.bytes();
                seed.add_claim(&self.origin, claim.clone(), row.claim_record())?;
                self.table_bytes += seed.table.bytes();
            }
        }
        Ok(())
    }

    /// A restore has moved this entry out of the expiry index, and no target would move it back.
    fn add_deferred_expiry(&mut self, entry: Bytes) -> Result<(), StoreError> {
        let Some(owner) = self.owner(keys::EXPIRY, &entry, &Bytes::new())? else { return Ok(()) };
        let batch = Batch { changes: vec![(entry, Some(Bytes::new()))] };
        owning(&mut self.seeds, owner).iter_mut().try_for_each(|seed| seed.write(batch.clone()))
    }

    /// The bytes of documents that each target has got so far.
    pub fn document_bytes(&self) -> impl Iterator<Item = u64> {
        self.seeds.iter().map(|seed| seed.header.document_bytes)
    }

    /// About what all targets together have got besides documents.
    pub fn other_bytes(&self) -> u64 {
        self.other_bytes
    }

    /// Completes the seeds after the source's last record.
    ///
    /// # Errors
    /// [`StoreError`] of the engine, or `Damaged`.
    pub fn finish(self) -> Result<Vec<Seeded>, StoreError> {
        let waiting: usize = self.seeds.iter().map(|seed| seed.table.bytes()).sum();
        assert_eq!(waiting, self.table_bytes, "the bytes that wait for tables are miscounted");
        let finish = |mut seed: Seed| -> Result<Seeded, StoreError> {
            seed.install_page(&self.origin, true)?;
            seed.target.space.flush()?;
            let hash = Bytes::copy_from_slice(&seed.hasher.digest128().to_be_bytes());
            Ok(Seeded { index: seed.index, hash })
        };
        self.seeds.into_iter().map(finish).collect()
    }
}

/// The seeds that get a record of `owner`.
fn owning(seeds: &mut [Seed], owner: Owner) -> &mut [Seed] {
    let range = match owner {
        Owner::All => 0..seeds.len(),
        Owner::First => 0..1,
        Owner::Hash(hash) => {
            let first = seeds.partition_point(|seed| seed.target.hashes.last < hash);
            first..seeds.partition_point(|seed| seed.target.hashes.first <= hash)
        }
    };
    seeds.get_mut(range).unwrap_or_default()
}

impl Seed {
    fn new(target: Target, header: Header) -> Self {
        Self {
            target,
            header,
            index: 0,
            table: Sorted::default(),
            page: Vec::new(),
            claims: Vec::new(),
            has_claims: false,
            page_bytes: 0,
            usage: BTreeMap::new(),
            hasher: Xxh3::new(),
        }
    }

    fn hash(&mut self, key: &[u8], value: Option<&[u8]>) {
        // The lengths are hashed too, so that moving a byte between key and value changes the hash.
        let lengths = [bytes_u64(key.len()), value.map_or(u64::MAX, |value| bytes_u64(value.len()))];
        self.hasher.update(lengths.map(u64::to_le_bytes).as_flattened());
        self.hasher.update(key);
        self.hasher.update(value.unwrap_or_default());
    }

    /// Adds a record to the next table, and counts it as apply would.
    fn append(&mut self, key: &Bytes, value: &Bytes) -> Result<(), StoreError> {
        if let Some(collection) = keys::parse_collection(key) {
            let record = Borrowed::decode(value)?;
            let bytes = document_bytes(key, record.body.len());
            self.header.document_bytes += bytes;
            if record.flags & CLAIM == 0 {
                self.header.documents += 1;
                let usage = self.usage.entry(collection).or_default();
                usage.bytes += bytes;
                usage.documents += u64::from(self.header.has(Feature::Counts));
            }
        } else if key.first() == Some(&keys::CHANGE) {
            changes::count_seeded(&mut self.header, &mut self.usage, key, value);
        }
        self.hash(key, Some(&value[..]));
        self.table.push(key.clone(), value.clone()).map_err(|error| refused(error.to_string()))?;
        if self.table.is_full() { self.write_table() } else { Ok(()) }
    }

    fn write_table(&mut self) -> Result<(), StoreError> {
        self.target.space.ingest(std::mem::take(&mut self.table))
    }

    fn add_to_page(&mut self, origin: &Origin, key: &Bytes, value: &Bytes) -> Result<(), StoreError> {
        self.page_bytes += key.len() + value.len();
        self.page.push(wire::StoredRecord { key: key.clone(), value: Some(value.clone()) });
        if self.page_bytes >= PAGE_BYTES { self.install_page(origin, false) } else { Ok(()) }
    }

    fn add_claim(&mut self, origin: &Origin, key: Bytes, record: Bytes) -> Result<(), StoreError> {
        if !std::mem::replace(&mut self.has_claims, true) && !self.table.is_empty() {
            // The pages look for stored claims.
            self.write_table()?;
        }
        self.page_bytes += key.len() + record.len();
        self.claims.push((key, record));
        if self.page_bytes >= PAGE_BYTES { self.install_page(origin, false) } else { Ok(()) }
    }

    /// The last page also stores what was counted, the indexes, and the cursor at which the journal is read.
    fn install_page(&mut self, origin: &Origin, is_last: bool) -> Result<(), StoreError> {
        // A page's keys lie all over the space, and a table that overlaps them has to be compacted.
        if !self.table.is_empty() && (is_last || !self.has_claims) {
            self.write_table()?;
        }
        let Origin { shard, checkpoint, .. } = origin;
        let page = wire::CopyPage {
            source: *shard,
            after: Bytes::new(),
            next: if is_last { journal_key(checkpoint.index, 0) } else { Bytes::new() },
            records: std::mem::take(&mut self.page),
        };
        self.index += 1;
        self.page_bytes = 0;
        let task = wire::ReshardTask { id: checkpoint.reshard, task: Some(Task::Copy(page)) };
        let command = wire::Command { reshard_task: Some(Box::new(task)), ..Default::default() };
        let mut apply = begin(&*self.target.space, self.header);
        apply.apply_entry(self.index, &command)?;
        for (key, record) in self.claims.drain(..) {
            // A stored claim has replaced that of the row.
            if apply.stored(&key)?.is_none() {
                apply.replace(key, None, Some(&Record::decode(&record)?))?;
            }
        }
        if is_last {
            apply.create_target(checkpoint.reshard, &checkpoint.create);
            for (&collection, &usage) in &self.usage {
                *apply.shard.sizes.edit(collection) = usage;
            }
        }
        let Applied { batch, header, .. } = apply.finish();
        self.header = header;
        self.write(batch)
    }

    fn write(&mut self, batch: Batch) -> Result<(), StoreError> {
        for (key, value) in &batch.changes {
            self.hash(key, value.as_deref());
        }
        self.target.space.apply_and_drain(batch)
    }
}
