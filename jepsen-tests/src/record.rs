//! What was asked and what was answered, line by line as it happened: the history of a run.
//!
//! A line is an invocation or the end of one. Both are stamped under one lock, so a history is in the order of
//! its times, and a call's two stamps enclose the time in which it can have taken effect. Lines go to a file at once:
//! a run that is cut keeps what it had. The EDN form is in `record/edn.rs`, what Jepsen's checkers take in `record/tools.rs`.

mod edn;
pub mod tools;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use edn::{EdnError, read_edn, write_edn};

/// The process number of the one who makes the faults, -1 in JSON; its lines are no calls.
pub const NEMESIS: u64 = u64::MAX;

/// The function of the line of [`NEMESIS`] that says which workload a history is of.
const WORKLOAD: &str = "workload";

/// The function of the line of [`NEMESIS`] that says by how much the machine's wall clock strayed, in nanoseconds.
const STRAYED: &str = "wall-clock-strayed";

/// What a run found that did not pass, in its calls or besides them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Found {
    /// A promise was broken.
    Violation,
    /// The run itself was, and shows nothing.
    Broken,
}

impl Found {
    /// The function of the history's last line, which tells it.
    fn name(self) -> &'static str {
        match self {
            Self::Violation => "violation",
            Self::Broken => "broken",
        }
    }

    fn named(name: &str) -> Option<Self> {
        [Self::Violation, Self::Broken].into_iter().find(|found| found.name() == name)
    }
}

/// How a call ended, as its caller knows it (I9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Invoke,
    Ok,
    /// Surely not applied.
    Fail,
    /// Unknown: it may take effect at any later time, or never.
    Info,
}

/// One line of a history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub index: u64,
    /// Since the run began, in nanoseconds.
    #[serde(rename = "time", alias = "time_ns")]
    pub time_ns: u64,
    /// [`NEMESIS`] for a fault.
    #[serde(with = "process_number")]
    pub process: u64,
    #[serde(rename = "type", alias = "kind")]
    pub kind: Kind,
    pub f: String,
    pub key: String,
    pub value: Value,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

impl Record {
    /// Whether it tells of a fault.
    pub fn is_fault(&self) -> bool {
        let told = self.f == WORKLOAD || self.f == STRAYED || Found::named(&self.f).is_some();
        self.process == NEMESIS && !told
    }
}

/// The workload whose history it is; `None` where nothing says so, as in earlier histories and those written by hand.
pub fn workload_of(records: &[Record]) -> Option<&str> {
    let told = records.iter().find(|record| record.process == NEMESIS && record.f == WORKLOAD)?;
    told.value.as_str()
}

/// By how much the machine's wall clock strayed from its monotonic one during the run; zero where nothing says so.
pub fn strayed_in(records: &[Record]) -> Duration {
    let told = records.iter().find(|record| record.process == NEMESIS && record.f == STRAYED);
    Duration::from_nanos(told.and_then(|record| record.value.as_u64()).unwrap_or(0))
}

/// What the run itself found, which its calls alone need not show: replicas that differ, a node that ended, answers that were
/// nonsense, too few calls.
pub fn found_in(records: &[Record]) -> Option<(Found, &str)> {
    let mut told = records.iter().rev().filter(|record| record.process == NEMESIS);
    told.find_map(|record| Some((Found::named(&record.f)?, record.value.as_str()?)))
}

/// Adds to the history of a run that has ended what it found.
///
/// # Errors
/// The file cannot be written.
pub fn add_found(path: &Path, found: Found, told: &str) -> io::Result<()> {
    let records = read(path)?;
    let last = records.last();
    let record = Record {
        index: last.map_or(0, |last| last.index + 1),
        time_ns: last.map_or(0, |last| last.time_ns),
        process: NEMESIS,
        kind: Kind::Info,
        f: found.name().to_owned(),
        key: String::new(),
        value: told.into(),
        error: None,
    };
    let line = serde_json::to_string(&record)?;
    writeln!(File::options().append(true).open(path)?, "{line}")
}

/// Whatever reads histories takes processes for integers of 64 bits with a sign.
mod process_number {
    use serde::{Deserialize, Deserializer, Serializer, de};

    use super::NEMESIS;

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde's signature")]
    pub fn serialize<S: Serializer>(process: &u64, to: S) -> Result<S::Ok, S::Error> {
        if *process == NEMESIS { to.serialize_i64(-1) } else { to.serialize_u64(*process) }
    }

    /// Earlier histories have [`NEMESIS`] itself.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        let number = serde_json::Number::deserialize(from)?;
        if number.as_i64() == Some(-1) {
            return Ok(NEMESIS);
        }
        number.as_u64().ok_or_else(|| de::Error::custom(format!("{number} is not a process number")))
    }
}

/// A call: an invocation and its end.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    pub process: u64,
    pub f: String,
    pub key: String,
    pub input: Value,
    /// Null when it never ended.
    pub output: Value,
    pub start_ns: u64,
    /// `None`: it never ended.
    pub end_ns: Option<u64>,
    /// `Ok`, `Fail` or `Info`; `Info` when it never ended.
    pub end: Kind,
    pub error: Option<String>,
}

/// Why lines do not make calls. The harness is at fault, not what it tests.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PairError {
    #[error("line {index}: process {process} begins a call while another is in progress")]
    Busy { index: u64, process: u64 },
    #[error("line {index}: process {process} continues after a call whose outcome is unknown")]
    Crashed { index: u64, process: u64 },
    #[error("line {index}: process {process} ends a call that it has not begun")]
    NotBegun { index: u64, process: u64 },
    #[error("line {index}: process {process} began {begun} and ends {ended}")]
    Another { index: u64, process: u64, begun: String, ended: String },
    #[error("line {index} is out of order")]
    Order { index: u64 },
}

/// Pairs invocations with their ends by process, in the order of the invocations; faults are left out.
///
/// # Errors
/// The first line that breaks the rule that a process has one call at a time, and none after an unknown outcome.
pub fn calls(records: &[Record]) -> Result<Vec<Call>, PairError> {
    let mut calls: Vec<Call> = Vec::with_capacity(records.len() / 2 + 1);
    let mut open: HashMap<u64, usize> = HashMap::new();
    let mut crashed: HashSet<u64> = HashSet::new();
    let mut last: Option<(u64, u64)> = None;
    for record in records {
        let (index, process) = (record.index, record.process);
        if last.is_some_and(|(before, time_ns)| index <= before || record.time_ns < time_ns) {
            return Err(PairError::Order { index });
        }
        last = Some((index, record.time_ns));
        if process == NEMESIS {
            continue;
        }
        if crashed.contains(&process) {
            return Err(PairError::Crashed { index, process });
        }
        if record.kind == Kind::Invoke {
            if open.insert(process, calls.len()).is_some() {
                return Err(PairError::Busy { index, process });
            }
            calls.push(begun(record));
            continue;
        }
        let call = open.remove(&process).and_then(|at| calls.get_mut(at));
        let call = call.ok_or(PairError::NotBegun { index, process })?;
        end_call(call, record)?;
        if record.kind == Kind::Info {
            crashed.insert(process);
        }
    }
    Ok(calls)
}

fn begun(record: &Record) -> Call {
    Call {
        process: record.process,
        f: record.f.clone(),
        key: record.key.clone(),
        input: record.value.clone(),
        output: Value::Null,
        start_ns: record.time_ns,
        end_ns: None,
        end: Kind::Info,
        error: None,
    }
}

fn end_call(call: &mut Call, record: &Record) -> Result<(), PairError> {
    if call.f != record.f || call.key != record.key {
        return Err(PairError::Another {
            index: record.index,
            process: record.process,
            begun: format!("{} {}", call.f, call.key),
            ended: format!("{} {}", record.f, record.key),
        });
    }
    call.output = record.value.clone();
    call.end_ns = Some(record.time_ns);
    call.end = record.kind;
    call.error.clone_from(&record.error);
    Ok(())
}

/// Reads the JSON lines of a [`Recorder`]. Empty lines are left out, and a last one that was cut short, and so has no end.
///
/// # Errors
/// The file cannot be read, or a line with an end is no record.
pub fn read(path: &Path) -> io::Result<Vec<Record>> {
    let mut file = BufReader::new(File::open(path)?);
    let (mut records, mut line) = (Vec::new(), Vec::new());
    for number in 1_u64.. {
        line.clear();
        if file.read_until(b'\n', &mut line)? == 0 {
            break;
        }
        match serde_json::from_slice(&line) {
            Ok(record) => records.push(record),
            Err(_) if line.trim_ascii().is_empty() => {}
            Err(_) if line.last() != Some(&b'\n') => break,
            Err(error) => {
                let text = format!("read line {number} of history {}: {error}", path.display());
                return Err(io::Error::new(io::ErrorKind::InvalidData, text));
            }
        }
    }
    Ok(records)
}

/// Takes down the lines of a run. Clones write to the same history.
#[derive(Debug, Clone)]
pub struct Recorder(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    origin: Instant,
    processes: AtomicU64,
    lines: Mutex<Lines>,
}

#[derive(Debug)]
struct Lines {
    /// `None` once finished: what comes later is of calls that never ended.
    file: Option<File>,
    records: Vec<Record>,
    /// The first; told when the run is finished.
    failure: Option<io::Error>,
}

impl Recorder {
    /// [`Recorder::create`] for the history of a workload; its first line names it.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn of_workload(name: &str, path: &Path) -> io::Result<Self> {
        let recorder = Self::create(path)?;
        recorder.end(NEMESIS, Kind::Info, WORKLOAD, "", name.into(), None);
        Ok(recorder)
    }

    /// Begins a history whose lines go to `path`, time 0 being now.
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        let lines = Lines { file: Some(File::create(path)?), records: Vec::new(), failure: None };
        Ok(Self(Arc::new(Shared {
            origin: Instant::now(),
            processes: AtomicU64::new(0),
            lines: Mutex::new(lines),
        })))
    }

    /// Time since the run began.
    pub fn now_ns(&self) -> u64 {
        u64::try_from(self.0.origin.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// A number that no process has had.
    pub fn process(&self) -> u64 {
        self.0.processes.fetch_add(1, Ordering::Relaxed)
    }

    /// To be called before anything of the call is sent.
    pub fn invoke(&self, process: u64, f: &str, key: &str, value: Value) {
        self.push(process, Kind::Invoke, f, key, value, None);
    }

    /// To be called once the answer is known, with the `f` and `key` of the invocation. For a fault: process
    /// [`NEMESIS`], kind `Info`, no invocation before.
    pub fn end(&self, process: u64, kind: Kind, f: &str, key: &str, value: Value, error: Option<String>) {
        self.push(process, kind, f, key, value, error);
    }

    /// Takes down by how much the machine's wall clock strayed from its monotonic one.
    pub fn strayed(&self, by: Duration) {
        let nanos = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        self.end(NEMESIS, Kind::Info, STRAYED, "", nanos.into(), None);
    }

    /// The lines so far.
    pub fn records(&self) -> Vec<Record> {
        self.lines().records.clone()
    }

    /// Closes the file and gives all lines. Calls under way on other clones are left without an end.
    ///
    /// # Errors
    /// The first that occurred while writing the lines.
    pub fn finish(self) -> io::Result<Vec<Record>> {
        let mut lines = self.lines();
        if let Some(failure) = lines.failure.take() {
            return Err(failure);
        }
        if let Some(file) = lines.file.take() {
            file.sync_all()?;
        }
        Ok(std::mem::take(&mut lines.records))
    }

    fn push(&self, process: u64, kind: Kind, f: &str, key: &str, value: Value, error: Option<String>) {
        let (f, key) = (f.to_owned(), key.to_owned());
        let mut lines = self.lines();
        let index = lines.records.len() as u64;
        // Stamped under the lock, so that the order of the lines is the order of their times.
        let record = Record { index, time_ns: self.now_ns(), process, kind, f, key, value, error };
        lines.push(record);
    }

    fn lines(&self) -> MutexGuard<'_, Lines> {
        self.0.lines.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Lines {
    fn push(&mut self, record: Record) {
        let Some(file) = self.file.as_mut() else { return };
        let written = serde_json::to_vec(&record).map_err(io::Error::from).and_then(|mut line| {
            line.push(b'\n');
            file.write_all(&line)
        });
        if let Err(error) = written {
            self.failure.get_or_insert(error);
        }
        self.records.push(record);
    }
}

#[cfg(test)]
mod tests;
