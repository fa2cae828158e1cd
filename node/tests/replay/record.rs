//! Records the logs of this build's data format, from the entries that the unit tests apply.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind};

use borough_proto::cluster::format;
use borough_proto::wire;
use bytes::Bytes;
use prost::Message;

use crate::kinds::Kinds;
use crate::log::{self, Applied, Entry, Log, Logs, Outcome};
use crate::written;

/// A test's first logs are kept even if they have nothing new, because tests differ in more than their kinds of commands.
const LOGS_PER_TEST: usize = 2;
/// A larger log is kept only for something new, so that the replay stays quick.
const SMALL_LOG_BYTES: usize = 32 << 10;
const SESSION: u64 = 0x5e55_1011;

/// One entry that a test has applied, as `node/state/src/tests/recording.rs` writes it.
#[derive(Message)]
struct Noted {
    #[prost(string, tag = "1")]
    test: String,
    #[prost(uint64, tag = "2")]
    shard: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    command: Bytes,
    #[prost(bytes = "bytes", optional, tag = "5")]
    catalog: Option<Bytes>,
}

/// Sorts the noted entries into logs. Tests also edit catalogs directly, so each entry of one is a log of its own.
fn noted_logs(mut notes: Bytes) -> Vec<Log> {
    let mut logs: Vec<Log> = Vec::new();
    let (mut by_shard, mut by_test) = (BTreeMap::new(), BTreeMap::new());
    while !notes.is_empty() {
        let Noted { test, shard, index, command, catalog } =
            Noted::decode_length_delimited(&mut notes).unwrap();
        let entry = Entry { index, command, hash: 0 };
        if catalog.is_some() {
            logs.push(Log { name: test, catalog, entries: vec![entry] });
            continue;
        }
        let last_index = |position: usize| logs[position].entries.last().map_or(0, |last| last.index);
        let own = by_shard.get(&(test.clone(), shard)).copied();
        // A shard is known by its address, which changes when a test's helper returns it.
        let mut candidates = own.into_iter().chain(by_test.get(&test).copied());
        let continued = candidates.find(|&position| last_index(position) + 1 == index);
        let position = continued.or(own.filter(|&position| last_index(position) < index));
        let position = position.unwrap_or_else(|| {
            logs.push(Log { name: test.clone(), catalog: None, entries: Vec::new() });
            logs.len() - 1
        });
        logs[position].entries.push(entry);
        by_shard.insert((test.clone(), shard), position);
        by_test.insert(test, position);
    }
    logs
}

/// Gives every command of a shard a session, so that its reply is stored, and is part of the hash.
fn with_sessions(mut log: Log) -> Log {
    for (sequence, entry) in (1..).zip(&mut log.entries).filter(|_| log.catalog.is_none()) {
        let mut command = wire::Command::decode(entry.command.clone()).unwrap();
        command.session.get_or_insert(wire::Session { id: SESSION, sequence, acknowledged: sequence - 1 });
        entry.command = command.encode_to_vec().into();
    }
    log
}

/// What makes a log worth keeping: its kinds of commands and refusals, and the texts that apply has chosen.
fn traits(applied: &[Applied]) -> BTreeSet<String> {
    let mut kinds = Kinds::default();
    let mut texts = BTreeSet::new();
    for Applied { outcome, .. } in applied {
        kinds.add(outcome);
        match outcome {
            Outcome::Shard(_, reply) => {
                texts.extend(reply.units.iter().flat_map(|unit| &unit.ops).map(|op| op.misread.clone()));
            }
            Outcome::Meta(_, reply, catalog) => {
                let refusal: String =
                    reply.refused.chars().filter(char::is_ascii_lowercase).take(40).collect();
                let last = catalog.operations.last().map(|operation| (operation.kind, operation.state));
                texts.insert(format!("{:?} {} {refusal} {last:?}", kinds.seen, reply.changed));
                texts.extend(catalog.operations.iter().map(|operation| operation.reason.clone()));
            }
        }
    }
    texts.into_iter().chain(kinds.seen).collect()
}

#[test]
#[ignore = "run by jepsen-tests/compat/logs/record"]
fn record_the_logs_of_this_format() {
    let notes = std::fs::read(std::env::var_os("JEPSEN_ENTRIES").unwrap()).unwrap();
    let mut noted = noted_logs(notes.into());
    // A large log then stays only if no smaller one has its traits.
    noted.sort_by_key(|log| log.encoded_len() > SMALL_LOG_BYTES);
    let mut known = BTreeSet::new();
    let mut counts = BTreeMap::<String, usize>::new();
    let mut logs = Vec::new();
    for log in written::logs().into_iter().chain(noted) {
        let mut log = with_sessions(log).in_format(format::CURRENT);
        // Some tests prepare their shard by writing to it directly, so that their entries make no sense without that.
        let Ok(applied) = catch_unwind(AssertUnwindSafe(|| log.apply())) else { continue };
        let traits = traits(&applied);
        let count = counts.entry(log.name.clone()).or_default();
        if !traits.is_subset(&known) || (*count < LOGS_PER_TEST && log.encoded_len() <= SMALL_LOG_BYTES) {
            *count += 1;
            known.extend(traits);
            log.entries.iter_mut().zip(applied).for_each(|(entry, applied)| entry.hash = applied.hash);
            logs.push(log);
        }
    }
    assert!(!logs.is_empty(), "the unit tests have noted no entries");
    let file = std::fs::File::create(log::path(format::CURRENT)).unwrap();
    let mut compressed = flate2::write::GzEncoder::new(file, flate2::Compression::best());
    compressed.write_all(&Logs { logs }.encode_to_vec()).unwrap();
    compressed.finish().unwrap();
}
