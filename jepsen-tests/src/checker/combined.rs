//! Feeds, queues, backups and a restored cluster all agree with one model: the changes of the acknowledged writes.
//!
//! Each writer owns its documents and repeats a write until it is acknowledged, so the model is exact. A history in
//! which a feature was not used, or a split, merge or move met no write, proves nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::backup::{self, Contents, Document};
use super::{Findings, Report, describe};
use crate::record::{Call, Kind};

/// The cluster under load, and the one that its backup is restored into. They start the keys of what is read there.
pub const SOURCE: &str = "source";
pub const RESTORED: &str = "restored";
/// The subscription that workers use throughout, and the one that nobody pulls before the end.
pub const BUSY: &str = "busy";
pub const IDLE: &str = "idle";
pub const FEED: &str = "feed";
/// The input of a pull whose events are not acknowledged.
pub const ABANDONED: &str = "abandoned";
/// What an operator does during the load.
pub const RESHAPES: [&str; 3] = ["split", "merge", "move"];

/// The last word of an event's type.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    #[default]
    Created,
    Replaced,
    Merged,
    Deleted,
    Expired,
    Current,
}

/// A change of one document. A removal has only `id`, `kind` and `previous`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Change {
    pub id: String,
    pub kind: ChangeKind,
    pub version: Option<u64>,
    /// The number of the write, which the document holds, and that of the document before it.
    pub number: Option<usize>,
    pub previous: Option<usize>,
    /// Its value in the unique index.
    pub key: Option<String>,
    pub padding_bytes: usize,
    pub expires: bool,
}

/// The output of a `write`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Write {
    pub writer: String,
    /// From 1, for each writer.
    pub number: usize,
    pub changes: Vec<Change>,
    /// The errors of its earlier attempts.
    pub failures: Vec<String>,
}

/// `events` and `documents` return lists of these.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    pub change: Change,
    pub expiry_time: Option<String>,
}

/// Whether a writer owns this id.
pub fn is_modelled(id: &str) -> bool {
    id.starts_with("writer-")
}

/// Whether this document is written once and expires during the run.
pub fn is_brief(id: &str) -> bool {
    id.contains(".brief-")
}

/// How many writes of `writer` a backup holds.
pub fn writes_in(cut: &Contents, writer: &str) -> usize {
    let own = cut.iter().filter(|(id, _)| id.split('.').next() == Some(writer));
    own.map(|(_, document)| document.number).max().unwrap_or(0)
}

/// The changes of each id, in order.
type Log = BTreeMap<String, Vec<Change>>;

fn log(changes: impl IntoIterator<Item = Change>) -> Log {
    let mut log = Log::new();
    for change in changes {
        log.entry(change.id.clone()).or_default().push(change);
    }
    log
}

fn add_expiries(log: &mut Log, expires: impl Fn(&str) -> bool) {
    for (id, changes) in log.iter_mut().filter(|(id, _)| expires(id)) {
        let previous = changes.last().and_then(|change| change.number);
        changes.push(Change { id: id.clone(), kind: ChangeKind::Expired, previous, ..Change::default() });
    }
}

/// Without `faults` other than splits, merges and moves, no attempt of a write may fail.
pub fn check(calls: &[Call], faults: bool) -> Report {
    let mut checker = Checker { calls, findings: Findings::default() };
    for call in calls.iter().filter(|call| call.f == "write" && call.end != Kind::Ok) {
        let error = call.error.as_deref().unwrap_or_default();
        checker.findings.add("unacknowledged write", &call.key, || format!("{error}: {}", describe(call)));
    }
    let writes: Vec<(&Call, Write)> = checker.outputs("write");
    if let Some((call, write)) = writes.iter().find(|(_, write)| !faults && !write.failures.is_empty()) {
        let detail = || format!("{:?} in {}", write.failures, describe(call));
        checker.findings.add("write failed without a fault", &call.key, detail);
    }
    let cuts: Vec<(&Call, Contents)> = checker.outputs("cut");
    checker.check_cuts(&writes, &cuts);
    checker.check_expiry_times();
    checker.check_source(&writes);
    for (_, restored) in checker.outputs::<Contents>("restore") {
        let cut = cuts.iter().rfind(|(_, cut)| *cut == restored);
        match cut.and_then(|(call, _)| call.end_ns) {
            Some(cut_end_ns) => checker.check_restored(&writes, &restored, cut_end_ns),
            None => checker.findings.unknown(|| "the restored cut is not in the history".to_owned()),
        }
    }
    checker.check_coverage(&writes);
    checker.findings.report("combined", calls)
}

struct Checker<'a> {
    calls: &'a [Call],
    findings: Findings,
}

impl<'a> Checker<'a> {
    /// The acknowledged calls of a function with their outputs, in the order of their ends.
    fn outputs<T: DeserializeOwned>(&mut self, f: &str) -> Vec<(&'a Call, T)> {
        let mut outputs = Vec::new();
        for call in self.calls.iter().filter(|call| call.f == f && call.end == Kind::Ok) {
            match T::deserialize(&call.output) {
                Ok(output) => outputs.push((call, output)),
                Err(_) => self.findings.not_understood(call),
            }
        }
        outputs.sort_by_key(|(call, _)| call.end_ns);
        outputs
    }

    /// What the `wanted` calls returned, without repeats.
    fn received(&mut self, f: &str, key: &str, wanted: impl Fn(&Call) -> bool) -> Vec<Change> {
        let (mut lists, mut seen) = (self.outputs::<Vec<Event>>(f), BTreeSet::new());
        lists.retain(|(call, _)| call.key == key && wanted(call));
        let changes = lists.into_iter().flat_map(|(_, events)| events).map(|event| event.change);
        changes.filter(|change| seen.insert(change.clone())).collect()
    }

    fn check_cuts(&mut self, writes: &[(&Call, Write)], cuts: &[(&Call, Contents)]) {
        let lasts = |id: &str| is_modelled(id) && !is_brief(id);
        let document = |change: &Change| {
            Some(Document { number: change.number?, version: change.version?, expires: change.expires })
        };
        let writes = writes.iter().map(|(call, write)| {
            let lasting = write.changes.iter().filter(|change| lasts(&change.id));
            let changes: BTreeMap<_, _> = lasting.map(|change| (&change.id, document(change))).collect();
            Call { output: json!(changes), ..(*call).clone() }
        });
        let cuts = cuts.iter().map(|(call, contents)| {
            let lasting: BTreeMap<_, _> = contents.iter().filter(|(id, _)| lasts(id)).collect();
            Call { output: json!(lasting), ..(*call).clone() }
        });
        self.findings.merge(backup::check(&writes.chain(cuts).collect::<Vec<_>>()));
    }

    /// A version has one expiry time, wherever it is read.
    fn check_expiry_times(&mut self) {
        let mut times = BTreeMap::new();
        for (call, events) in ["events", "documents"]
            .into_iter()
            .flat_map(|f| self.outputs::<Vec<Event>>(f))
            .collect::<Vec<_>>()
        {
            for Event { change, expiry_time } in events.into_iter().filter(|event| event.change.expires) {
                let first = times.entry((change.id.clone(), change.version)).or_insert(expiry_time.clone());
                if *first != expiry_time {
                    let detail =
                        || format!("{change:?} expires at {expiry_time:?}, and at {first:?} elsewhere");
                    self.findings.add("changed expiry time", &call.key, detail);
                }
            }
        }
    }

    fn check_source(&mut self, writes: &[(&Call, Write)]) {
        let mut expected = log(writes.iter().flat_map(|(_, write)| write.changes.clone()));
        self.check_documents(SOURCE, &expected);
        add_expiries(&mut expected, is_brief);
        for stream in [FEED, BUSY, IDLE] {
            let key = format!("{SOURCE}/{stream}");
            let received = self.received("events", &key, |_| true);
            self.compare("wrong events", &key, &expected, &log(received), &BTreeSet::new());
        }
    }

    /// The restored subscriptions deliver every event up to the cut that cannot have been acknowledged by then,
    /// and the later expiries.
    fn check_restored(&mut self, writes: &[(&Call, Write)], cut: &Contents, cut_end_ns: u64) {
        let included = writes.iter().filter(|(_, write)| write.number <= writes_in(cut, &write.writer));
        let mut expected = log(included.flat_map(|(_, write)| write.changes.clone()));
        self.check_documents(RESTORED, &expected);
        add_expiries(&mut expected, |id| is_brief(id) && cut.contains_key(id));
        for stream in [BUSY, IDLE] {
            let pulled = self.received("events", &format!("{SOURCE}/{stream}"), |pull| {
                pull.start_ns < cut_end_ns && pull.input != ABANDONED
            });
            let key = format!("{RESTORED}/{stream}");
            if !self.calls.iter().any(|call| call.key == key && call.end == Kind::Ok) {
                self.findings.add("lost subscription", &key, || "no pull succeeded".to_owned());
                continue;
            }
            let mut received = self.received("events", &key, |_| true);
            // A document that had expired at the cut may or may not have had its event by then.
            received.retain(|change| change.kind != ChangeKind::Expired || cut.contains_key(&change.id));
            self.compare("wrong events", &key, &expected, &log(received), &pulled.into_iter().collect());
        }
    }

    fn check_documents(&mut self, cluster: &str, changes: &Log) {
        let last = changes.values().filter_map(|changes| changes.last());
        let present = last.filter(|change| change.version.is_some() && !is_brief(&change.id));
        let expected =
            log(present.map(|change| Change { kind: ChangeKind::Current, previous: None, ..change.clone() }));
        let listed = log(self.received("documents", cluster, |_| true));
        self.compare("wrong documents", cluster, &expected, &listed, &BTreeSet::new());
    }

    /// Each id's changes must be the expected ones, except that its first ones may be missing if they are `optional`.
    fn compare(
        &mut self,
        name: &'static str,
        key: &str,
        expected: &Log,
        found: &Log,
        optional: &BTreeSet<Change>,
    ) {
        let of = |log: &Log, id: &str| log.get(id).cloned().unwrap_or_default();
        let ids: BTreeSet<_> = expected.keys().chain(found.keys()).collect();
        let mut differences = ids.into_iter().filter_map(|id| {
            let (expected, found) = (of(expected, id), of(found, id));
            let missing = expected.len().saturating_sub(found.len());
            let skipped =
                expected.iter().take(missing).take_while(|change| optional.contains(change)).count();
            let mut pairs =
                (0..expected.len().max(found.len())).map(|at| (expected.get(skipped + at), found.get(at)));
            let (expected, found) = pairs.find(|(expected, found)| expected != found)?;
            Some(format!("expected {expected:?}, found {found:?}"))
        });
        if let Some(first) = differences.next() {
            self.findings
                .add(name, key, || format!("{} ids differ; the first: {first}", 1 + differences.count()));
        }
    }

    fn check_coverage(&mut self, writes: &[(&Call, Write)]) {
        self.findings
            .require(self.calls, &["resend", "query", "look-up", "steal", "build", "cut", "restore"]);
        for f in RESHAPES {
            let meets_write = |call: &Call| {
                writes.iter().any(|(write, _)| {
                    Some(write.start_ns) < call.end_ns && Some(call.start_ns) < write.end_ns
                })
            };
            if !self.calls.iter().any(|call| call.f == f && call.end == Kind::Ok && meets_write(call)) {
                self.findings.unknown(|| format!("no {f} was completed under load"));
            }
        }
        type IsUse = fn(&Change) -> bool;
        let features: [(&str, IsUse); 6] = [
            ("a counter", |change| change.kind == ChangeKind::Merged),
            ("a delete", |change| change.kind == ChangeKind::Deleted),
            ("a short TTL", |change| is_brief(&change.id)),
            ("a long TTL", |change| change.expires && !is_brief(&change.id)),
            ("a unique value", |change| change.key.is_some() && change.previous.is_some()),
            ("a document of 1 MiB", |change| change.padding_bytes > 0),
        ];
        for (feature, is_use) in features {
            if !writes.iter().flat_map(|(_, write)| &write.changes).any(is_use) {
                self.findings.unknown(|| format!("no write used {feature}"));
            }
        }
    }
}

#[cfg(test)]
mod tests;
