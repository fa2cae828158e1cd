//! Every backup equals the database at one moment while it ran.
//!
//! Each writer owns its documents, numbers its transactions and sends one at a time. So a backup must hold a prefix of
//! each writer's transactions, and one moment must fit all those prefixes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{Findings, Report, by_key, describe, ok_end};
use crate::record::{Call, Kind};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Document {
    /// The transaction that wrote it, from 1.
    pub number: usize,
    pub version: u64,
    pub expires: bool,
}

/// The output of a `cut`, by id. An id starts with its writer's key and a dot.
pub type Contents = BTreeMap<String, Document>;
/// The output of a `write`, which puts at least one document.
pub type Changes = BTreeMap<String, Option<Document>>;

/// A writer's calls, and its documents after each number of them.
struct Writer<'a> {
    calls: Vec<&'a Call>,
    states: Vec<Contents>,
}

pub fn check(calls: &[Call]) -> Report {
    let (mut findings, mut writers) = (Findings::default(), BTreeMap::new());
    for (key, mut calls) in by_key(calls) {
        calls.retain(|call| call.f == "write");
        let (mut state, mut states) = (Changes::new(), vec![Contents::new()]);
        for call in &calls {
            match Changes::deserialize(&call.output) {
                Ok(changes) if call.end == Kind::Ok => state.extend(changes),
                _ => findings.not_understood(call),
            }
            states.push(state.iter().filter_map(|(id, document)| Some((id.clone(), (*document)?))).collect());
        }
        writers.insert(format!("{key}."), Writer { calls, states });
    }
    let cuts: Vec<_> = calls.iter().filter(|call| call.f == "cut" && call.end == Kind::Ok).collect();
    for cut in &cuts {
        match Contents::deserialize(&cut.output) {
            Ok(contents) => check_cut(cut, contents, &writers, &mut findings),
            Err(_) => findings.not_understood(cut),
        }
    }
    let last_write = calls.iter().filter(|call| call.f == "write").filter_map(ok_end).max();
    if !cuts.iter().any(|cut| cut.end_ns < last_write) {
        findings.unknown(|| "no backup finished under load".to_owned());
    }
    findings.report("backup", calls)
}

fn check_cut(
    cut: &Call,
    mut rest: Contents,
    writers: &BTreeMap<String, Writer<'_>>,
    findings: &mut Findings,
) {
    // The moment lies after the start of `included` and before the end of `excluded`.
    let (mut included, mut excluded) = (cut, cut);
    for (prefix, writer) in writers {
        let own: Contents;
        (own, rest) = rest.into_iter().partition(|(id, _)| id.starts_with(prefix));
        let count = own.values().map(|document| document.number).max().unwrap_or(0);
        let expected = writer.states.get(count);
        if expected != Some(&own) {
            findings.add("state that never existed", prefix, || {
                format!("{own:?} instead of {expected:?} in {}", describe(cut))
            });
            continue;
        }
        let last = count.checked_sub(1).and_then(|last| writer.calls.get(last).copied());
        included = last.filter(|call| call.start_ns > included.start_ns).unwrap_or(included);
        let ends_earlier = |call: &&Call| call.end == Kind::Ok && call.end_ns < excluded.end_ns;
        excluded = writer.calls.get(count).copied().filter(ends_earlier).unwrap_or(excluded);
    }
    if excluded.end_ns < Some(included.start_ns) {
        findings.add("no single moment", &cut.key, || {
            format!("{}\nis after {}\nand before {}", describe(cut), describe(included), describe(excluded))
        });
    }
    if !rest.is_empty() {
        findings.add("documents that nobody wrote", &cut.key, || format!("{rest:?}"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::fixture::{assert_invalid, assert_unknown, assert_valid, call};

    fn documents(ids: &[&str]) -> Value {
        ids.iter().map(|&id| (id, json!(Document { number: 1, version: 7, expires: false }))).collect()
    }

    fn with_cut(times: (u64, u64), ids: &[&str]) -> Report {
        let write =
            |key, start, ids| call(0, "write", (start, start + 5), Value::Null, documents(ids)).of(key);
        let cut = call(1, "cut", times, Value::Null, documents(ids));
        check(&[write("a", 10, &["a.0", "a.1"]), write("b", 20, &["b.0"]), write("c", 90, &["c.0"]), cut])
    }

    #[test]
    fn a_backup_is_one_moment_of_its_run() {
        for ids in [&[][..], &["a.0", "a.1"], &["a.0", "a.1", "b.0"]] {
            assert_valid(&with_cut((0, 30), ids));
        }
        assert_invalid(&with_cut((0, 30), &["a.0"]), &["state that never existed"]);
        assert_invalid(&with_cut((0, 30), &["b.0"]), &["no single moment"]);
        assert_invalid(&with_cut((16, 30), &[]), &["no single moment"]);
        assert_invalid(&with_cut((0, 9), &["a.0", "a.1"]), &["no single moment"]);
        assert_invalid(&with_cut((0, 9), &["x.0"]), &["documents that nobody wrote"]);
        assert_unknown(&with_cut((0, 99), &[]));
    }
}
