//! Notes the entries that tests apply, from which `node/tests/replay` records the log of a data format.
//!
//! It does nothing unless the environment variable `JEPSEN_ENTRIES` names a file.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::sync::LazyLock;

use borough_proto::wire;
use parking_lot::Mutex;
use prost::Message;

/// Tests with random logs would otherwise note gigabytes.
const BYTES_PER_TEST_MAX: usize = 32 << 20;
const ENTRIES_PER_TEST_MAX: usize = 3000;

/// One entry that a test has applied. `node/tests/replay/record.rs` declares the same message.
#[derive(Message)]
struct Noted {
    #[prost(string, tag = "1")]
    test: String,
    /// Tells the shards of one test apart.
    #[prost(uint64, tag = "2")]
    shard: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes, tag = "4")]
    command: Vec<u8>,
    /// For an entry of the meta group, the catalog before it.
    #[prost(bytes, optional, tag = "5")]
    catalog: Option<Vec<u8>>,
}

#[derive(Default)]
struct Usage {
    entries: usize,
    bytes: usize,
}

struct Notes {
    file: File,
    usage_by_test: BTreeMap<String, Usage>,
}

static NOTES: LazyLock<Option<Mutex<Notes>>> = LazyLock::new(|| {
    let file = File::options().create(true).append(true).open(std::env::var_os("JEPSEN_ENTRIES")?).unwrap();
    Some(Mutex::new(Notes { file, usage_by_test: BTreeMap::new() }))
});

fn note(entry: impl FnOnce() -> Noted) {
    let Some(notes) = &*NOTES else { return };
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let Notes { file, usage_by_test } = &mut *notes.lock();
    let usage = usage_by_test.entry(test.clone()).or_default();
    if usage.entries < ENTRIES_PER_TEST_MAX && usage.bytes < BYTES_PER_TEST_MAX {
        let bytes = Noted { test, ..entry() }.encode_length_delimited_to_vec();
        usage.entries += 1;
        usage.bytes += bytes.len();
        file.write_all(&bytes).unwrap();
    }
}

pub(crate) fn note_shard_entry<V: ?Sized>(view: &V, index: u64, command: &wire::Command) {
    let shard = std::ptr::from_ref(view).addr() as u64;
    note(|| Noted { shard, index, command: command.encode_to_vec(), ..Noted::default() });
}

pub fn note_catalog_entry(catalog: &wire::Catalog, command: &wire::CatalogCommand) {
    note(|| Noted {
        catalog: Some(catalog.encode_to_vec()),
        command: command.encode_to_vec(),
        ..Noted::default()
    });
}
