//! Replicas of different releases store the same bytes for the same log (I5).
//!
//! `jepsen-tests/compat/logs` has logs of each data format from 5 on, with the hash of what that format's release stored
//! after each entry. If a hash differs, replicas would differ during a rolling upgrade. Never record a released format
//! again: put the new behaviour behind a `Feature` of the newest format.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "helpers of tests")]

mod kinds;
mod log;
mod record;
mod written;

use std::collections::BTreeSet;

use borough_proto::cluster::format;
use borough_proto::wire::hint::Code;
use bytes::Bytes;
use prost::Message as _;

use kinds::Kinds;
use log::{Applied, Log, Outcome};

/// The newest format may have no logs until it is released.
fn recorded_formats() -> impl Iterator<Item = u32> {
    (format::V5..=format::CURRENT).filter(|&number| number < format::CURRENT || log::path(number).exists())
}

fn all_logs_in_the_newest_format() -> impl Iterator<Item = Log> {
    recorded_formats().flat_map(log::read).map(|log| log.in_format(format::CURRENT))
}

#[test]
fn every_entry_stores_the_bytes_that_its_release_stored() {
    let mut kinds = Kinds::default();
    for number in recorded_formats() {
        for log in log::read(number) {
            for (entry, applied) in log.entries.iter().zip(log.apply()) {
                assert!(
                    applied.hash == entry.hash,
                    "format {number}: entry {} of {} stores other bytes than its release did: {:.2000}",
                    entry.index,
                    log.name,
                    describe(&applied.outcome),
                );
                kinds.add(&applied.outcome);
            }
        }
    }
    let missing = kinds.missing(recorded_formats().max().unwrap());
    assert!(
        missing.is_empty(),
        "no log has {missing:?}; add a unit test or an entry in written.rs, and run jepsen-tests/compat/logs/record"
    );
}

fn describe(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Shard(command, reply) => format!("{reply:?} for {command:?}"),
        Outcome::Meta(command, reply, _) => format!("{reply:?} for {command:?}"),
    }
}

/// The runs of at least four lower-case words in `bytes`. Each lacks its first and last word, which may have taken a
/// letter from the encoding around them.
fn phrases(bytes: &[u8]) -> impl Iterator<Item = String> {
    let runs = bytes.split(|byte| !byte.is_ascii_lowercase() && *byte != b' ');
    runs.filter(|run| run.len() > 12).filter_map(|run| {
        let (_, rest) = str::from_utf8(run).ok()?.trim().split_once(' ')?;
        let (inner, _) = rest.rsplit_once(' ')?;
        inner.trim().contains(' ').then(|| inner.trim().to_owned())
    })
}

/// The subject of an unconfirmed change, such as `index email of users`, is a key that routers of every release look up.
/// It can therefore never be reworded, which the hashes enforce.
fn stored_without_keys(applied: Applied) -> Vec<Bytes> {
    let Outcome::Meta(_, _, mut catalog) = applied.outcome else { return applied.stored };
    catalog.map.iter_mut().for_each(|map| map.unconfirmed.clear());
    vec![catalog.encode_to_vec().into()]
}

/// The first phrase that apply stores although the log does not have it.
fn own_words(log: &Log) -> Option<String> {
    let given: Vec<_> = log.catalog.iter().chain(log.entries.iter().map(|entry| &entry.command)).collect();
    let is_given =
        |phrase: &String| given.iter().any(|bytes| String::from_utf8_lossy(bytes).contains(phrase));
    let stored: Vec<_> = log.apply().into_iter().flat_map(stored_without_keys).collect();
    let phrases: BTreeSet<String> = stored.iter().flat_map(|value| phrases(value)).collect();
    phrases.into_iter().find(|phrase| !is_given(phrase))
}

#[test]
fn from_format_6_apply_stores_no_words_of_its_own() {
    assert!(log::read(format::V5).iter().any(|log| own_words(log).is_some()), "format 5 stores some");
    for log in all_logs_in_the_newest_format() {
        assert_eq!(own_words(&log), None, "store a `Hint` instead; the log is from {}", log.name);
    }
}

#[test]
fn the_logs_have_every_hint() {
    let mut seen = BTreeSet::new();
    for applied in all_logs_in_the_newest_format().flat_map(|log| log.apply()) {
        match applied.outcome {
            Outcome::Shard(_, reply) => {
                let ops = reply.units.into_iter().flat_map(|unit| unit.ops);
                seen.extend(ops.filter_map(|op| op.hint).map(|hint| hint.code()));
            }
            Outcome::Meta(_, _, catalog) => {
                seen.extend(
                    catalog.operations.iter().flat_map(|operation| &operation.hints).map(|hint| hint.code()),
                );
            }
        }
    }
    assert_eq!(seen, (1..10_000).filter_map(|number| Code::try_from(number).ok()).collect());
}
