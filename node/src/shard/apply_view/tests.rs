use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_node_storage::store::snapshot::VersionedSpace;
use borough_node_storage::store::{
    Batch, Engine as _, KeyRange, MemoryEngine, Scan, Space, SpaceId, StoreError,
};
use borough_proto::{ReplicaId, wire};
use borough_state::tests::{command, merge, put, unit};
use borough_state::{decode_document, document_key, parse_key};
use bytes::Bytes;
use prost::Message as _;

use crate::base::cache::Cache;
use crate::raft::Machine as _;
use crate::shard::ShardMachine;

#[derive(Debug)]
struct Disk {
    space: Arc<dyn Space>,
    document_reads: AtomicUsize,
    /// The next batch is written, but reports an error.
    fails: AtomicBool,
}

impl Space for Disk {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.document_reads.fetch_add(usize::from(parse_key(key).is_some()), Relaxed);
        self.space.get(key)
    }

    fn scan(&self, range: KeyRange, reverse: bool) -> Scan<'_> {
        self.space.scan(range, reverse)
    }

    fn apply(&self, batch: Batch) -> Result<(), StoreError> {
        self.space.apply(batch)?;
        let failure = StoreError::Engine { operation: "apply", space: String::new(), detail: String::new() };
        if self.fails.swap(false, Relaxed) { Err(failure) } else { Ok(()) }
    }

    fn flush(&self) -> Result<(), StoreError> {
        self.space.flush()
    }
}

struct Replica {
    machine: Arc<ShardMachine>,
    disk: Arc<Disk>,
    space: VersionedSpace,
    index: u64,
}

impl Replica {
    /// Its cache has the document `a`, as `json`.
    fn with(json: &str) -> Self {
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let disk = Arc::new(Disk { space, document_reads: 0.into(), fails: false.into() });
        let machine = ShardMachine::new(ReplicaId(1), Arc::new(Cache::new(1 << 20)));
        let mut replica =
            Self { machine, space: VersionedSpace::new(Arc::clone(&disk) as _), disk, index: 0 };
        replica.machine.load(&replica.space).unwrap();
        replica.apply(put("a", json)).unwrap();
        replica
    }

    fn apply(&mut self, op: wire::Op) -> Result<(), StoreError> {
        self.index += 1;
        let entry = (self.index, command(1, vec![unit(vec![op])]).encode_to_vec().into());
        self.machine.apply(&self.space, &[entry], ("r/applied".into(), Bytes::new())).map(drop)
    }

    /// Merges a field into the document, and returns what the engine then has.
    fn edited(&mut self) -> Bytes {
        self.apply(merge("a", r#"{"edited":1}"#)).unwrap();
        let key = document_key(1, "a", None);
        decode_document(&key, &self.disk.space.get(&key).unwrap().unwrap()).unwrap().body
    }
}

#[test]
fn a_cached_document_is_not_read_from_the_engine_nor_ahead() {
    let mut replica = Replica::with(r#"{"n":1}"#);
    let reads = replica.disk.document_reads.load(Relaxed);
    assert_eq!(replica.edited(), r#"{"n":1,"edited":1}"#);
    assert_eq!(replica.disk.document_reads.load(Relaxed), reads);
    let entry = command(1, vec![unit(vec![put("a", "{}"), put("b", "{}")])]).encode_to_vec();
    assert_eq!(replica.machine.keys_read_by(entry.into()), [document_key(1, "b", None)]);
}

#[test]
fn a_snapshot_outdates_the_cached_documents() {
    for (defect, n) in [(None, 2), (Some(Defect::CacheOutlivesSnapshot), 1)] {
        PLANTED.set(defect);
        let mut replica = Replica::with(r#"{"n":1}"#);
        replica.disk = Replica::with(r#"{"n":2}"#).disk;
        replica.space = VersionedSpace::new(Arc::clone(&replica.disk) as _);
        replica.machine.load(&replica.space).unwrap();
        assert_eq!(replica.edited(), format!(r#"{{"n":{n},"edited":1}}"#));
    }
}

#[test]
fn a_failed_batch_ends_the_use_of_the_cache() {
    let mut replica = Replica::with(r#"{"n":1}"#);
    replica.disk.fails.store(true, Relaxed);
    replica.apply(put("a", r#"{"n":2}"#)).unwrap_err();
    replica.apply(put("b", "{}")).unwrap();
    assert_eq!(replica.edited(), r#"{"n":2,"edited":1}"#);
}
