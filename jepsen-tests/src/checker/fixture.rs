//! Handmade calls for the tests of the checkers. Times are in nanoseconds.

use serde_json::{Value, json};

use super::{Report, Verdict};
use crate::record::{Call, Kind};

pub fn call(process: u64, f: &str, times: (u64, u64), input: Value, output: Value) -> Call {
    Call {
        process,
        f: f.to_owned(),
        key: "k".to_owned(),
        input,
        output,
        start_ns: times.0,
        end_ns: Some(times.1),
        end: Kind::Ok,
        error: None,
    }
}

/// A call that gave nothing but its acknowledgement.
pub fn wrote(process: u64, f: &str, times: (u64, u64), input: impl Into<Value>) -> Call {
    call(process, f, times, input.into(), Value::Null)
}

pub fn read(process: u64, times: (u64, u64), output: impl Into<Value>) -> Call {
    call(process, "read", times, Value::Null, output.into())
}

type Entry<'a> = Option<(&'a str, u64)>;

/// An `update` that changes documents from one index entry to another.
pub fn update(time: u64, changes: &[(Entry<'_>, Entry<'_>)]) -> Call {
    let entry = |entry: Entry<'_>| entry.map(|(key, value)| json!({"key": key, "value": value}));
    let changes =
        changes.iter().map(|&(from, to)| json!({"id": "d", "before": entry(from), "after": entry(to)}));
    wrote(0, "update", (time, time + 1), json!({"changes": changes.collect::<Value>()}))
}

impl Call {
    pub fn failed(self) -> Self {
        Self { end: Kind::Fail, ..self }
    }

    pub fn refused(self) -> Self {
        Self { end: Kind::Fail, error: Some("precondition".to_owned()), ..self }
    }

    pub fn unknown(self) -> Self {
        Self { end: Kind::Info, ..self }
    }

    pub fn of(self, key: &str) -> Self {
        Self { key: key.to_owned(), ..self }
    }
}

pub fn assert_valid(report: &Report) {
    assert_eq!(report.verdict, Verdict::Valid, "{report}");
}

pub fn assert_unknown(report: &Report) {
    assert!(matches!(report.verdict, Verdict::Unknown(_)), "{report}");
}

/// The names of the violations must be exactly these, in any order.
pub fn assert_invalid(report: &Report, names: &[&str]) {
    let Verdict::Invalid(violations) = &report.verdict else { panic!("expected {names:?}: {report}") };
    let mut found: Vec<&str> = violations.iter().map(|violation| violation.name).collect();
    let mut expected = names.to_vec();
    found.sort_unstable();
    expected.sort_unstable();
    assert_eq!(found, expected, "{report}");
}
