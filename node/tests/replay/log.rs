//! The file with a data format's logs, and how to apply one of them.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use borough_node_storage::store::{KeyRange, Scan, StoreError};
use borough_placement::catalog;
use borough_proto::wire;
use borough_proto::wire::catalog_command::Change;
use borough_state::{Memory, View};
use bytes::Bytes;
use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A file is this message, compressed with gzip.
#[derive(Message)]
pub struct Logs {
    #[prost(message, repeated, tag = "1")]
    pub logs: Vec<Log>,
}

/// The entries of one shard, which starts empty, or of the meta group.
#[derive(Clone, Message)]
pub struct Log {
    /// The unit test that the entries come from.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Only for the meta group: the catalog before the first entry.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub catalog: Option<Bytes>,
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<Entry>,
}

#[derive(Clone, Message)]
pub struct Entry {
    #[prost(uint64, tag = "1")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "2")]
    pub command: Bytes,
    /// The hash of all that the format's release stores after this entry.
    #[prost(fixed64, tag = "3")]
    pub hash: u64,
}

/// What one entry has done.
pub struct Applied {
    pub hash: u64,
    /// The values that it has written.
    pub stored: Vec<Bytes>,
    pub outcome: Outcome,
}

pub enum Outcome {
    Shard(Box<wire::Command>, wire::CommandReply),
    /// With the catalog after it.
    Meta(Box<wire::CatalogCommand>, wire::CatalogReply, Box<wire::Catalog>),
}

pub fn path(format: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../jepsen-tests/compat/logs/format-{format}.pb.gz"))
}

pub fn read(format: u32) -> Vec<Log> {
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(std::fs::File::open(path(format)).unwrap()).read_to_end(&mut bytes).unwrap();
    Logs::decode(Bytes::from(bytes)).unwrap().logs
}

/// A shard's records, with a hash that is kept up to date.
#[derive(Default)]
struct Records {
    records: BTreeMap<Bytes, Bytes>,
    hash: u64,
}

impl Records {
    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        let seed = xxh3_64(&key);
        let hash = |value: &Option<Bytes>| value.as_ref().map_or(0, |value| xxh3_64_with_seed(value, seed));
        self.hash = self.hash.wrapping_add(hash(&value));
        let old = match value {
            Some(value) => self.records.insert(key, value),
            None => self.records.remove(&key),
        };
        self.hash = self.hash.wrapping_sub(hash(&old));
    }
}

impl View for Records {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.records.get(key).cloned())
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        let found = self.records.range(range).map(|(key, value)| Ok((key.clone(), value.clone())));
        if reverse { Box::new(found.rev()) } else { Box::new(found) }
    }
}

impl Log {
    /// Applies every entry with the code of this build.
    pub fn apply(&self) -> Vec<Applied> {
        match &self.catalog {
            Some(start) => self.apply_to_catalog(wire::Catalog::decode(start.clone()).unwrap()),
            None => self.apply_to_shard(),
        }
    }

    fn apply_to_shard(&self) -> Vec<Applied> {
        let (mut shard, mut memory) = (Records::default(), Memory::default());
        let apply = |entry: &Entry| {
            let command = wire::Command::decode(entry.command.clone()).unwrap();
            let mut apply = borough_state::resume(
                &shard,
                borough_state::load_header(&shard).unwrap(),
                std::mem::take(&mut memory),
            );
            let reply = apply.apply(entry.index, &command).unwrap();
            let applied = apply.finish();
            memory = applied.memory;
            let stored = applied.batch.changes.iter().filter_map(|(_, value)| value.clone()).collect();
            applied.batch.changes.into_iter().for_each(|(key, value)| shard.set(key, value));
            Applied { hash: shard.hash, stored, outcome: Outcome::Shard(Box::new(command), reply) }
        };
        self.entries.iter().map(apply).collect()
    }

    fn apply_to_catalog(&self, mut state: wire::Catalog) -> Vec<Applied> {
        let apply = |entry: &Entry| {
            let command = wire::CatalogCommand::decode(entry.command.clone()).unwrap();
            let reply = catalog::apply(&mut state, command.clone());
            let bytes = Bytes::from(state.encode_to_vec());
            let outcome = Outcome::Meta(Box::new(command), reply, Box::new(state.clone()));
            Applied { hash: xxh3_64(&bytes), stored: vec![bytes], outcome }
        };
        self.entries.iter().map(apply).collect()
    }

    /// The same commands, as a cluster with data format `format` would log them. Its hashes are then meaningless.
    pub fn in_format(mut self, format: u32) -> Self {
        let version = format!("0.{format}.0+f{format}.run");
        let Some(start) = &mut self.catalog else {
            for entry in &mut self.entries {
                let command = wire::Command::decode(entry.command.clone()).unwrap();
                entry.command = wire::Command { format, ..command }.encode_to_vec().into();
            }
            return self;
        };
        let mut catalog = wire::Catalog::decode(start.clone()).unwrap();
        if let Some(map) = &mut catalog.map {
            map.format = format;
            map.nodes.iter_mut().for_each(|node| node.version.clone_from(&version));
        }
        *start = catalog.encode_to_vec().into();
        for entry in &mut self.entries {
            let mut command = wire::CatalogCommand::decode(entry.command.clone()).unwrap();
            if let Some(Change::Init(init)) = &mut command.change {
                init.format = format;
            }
            entry.command = command.encode_to_vec().into();
        }
        self
    }
}
