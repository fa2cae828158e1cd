//! A delayed job is never early, is not delivered once it is replaced, cancelled or done, and is otherwise delivered.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::checker::{Findings, describe};
use crate::record::{Call, Kind};

/// By how much workers postpone a job.
pub const DELAY_MS: u64 = 300;

/// One delivery. Its start is by the shard's time.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Fired {
    pub job: u64,
    pub due_ms: u64,
    pub start_ms: u64,
}

/// Checks the calls whose names start with `timer-`. `drained` says whether the backlog was empty at the end.
pub(super) fn check(calls: &[Call], drained: bool, findings: &mut Findings) {
    let mut changes: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    let mut deliveries: BTreeMap<u64, Vec<(Fired, &Call)>> = BTreeMap::new();
    for call in calls.iter().filter(|call| call.end != Kind::Fail) {
        match (call.f.as_str(), call.end) {
            ("timer-set" | "timer-cancel", _) => changes.entry(&call.key).or_default().push(call),
            ("timer-pull", Kind::Ok) => match Vec::<Fired>::deserialize(&call.output) {
                Ok(all) => all
                    .into_iter()
                    .for_each(|fired| deliveries.entry(fired.job).or_default().push((fired, call))),
                Err(_) => findings.not_understood(call),
            },
            _ => {}
        }
    }
    let ends =
        |call: &&Call| call.end == Kind::Ok && matches!(call.f.as_str(), "timer-done" | "timer-postpone");
    for call in calls.iter().filter(ends) {
        if check_end(call, &deliveries, findings).is_none() {
            findings.not_understood(call);
        }
    }
    for (id, changes) in changes {
        for (number, call) in changes.iter().enumerate() {
            let Some(job) = call.input.as_u64() else { continue };
            let (fired, next) = (deliveries.remove(&job).unwrap_or_default(), changes.get(number + 1));
            if fired.is_empty() && drained && next.is_none() && call.end == Kind::Ok {
                findings.add("lost job", id, || describe(call));
            }
            let withdrawn_ns = next.filter(|next| next.end == Kind::Ok).and_then(|next| next.end_ns);
            for (fired, pull) in fired {
                if fired.start_ms < fired.due_ms {
                    findings.add("early job", id, || describe(pull));
                }
                if withdrawn_ns.is_some_and(|end_ns| end_ns < pull.start_ns) {
                    findings.add("withdrawn job delivered", id, || describe(pull));
                }
            }
        }
    }
    for (_, pull) in deliveries.into_values().flatten() {
        findings.add("job that was never added", &pull.key, || describe(pull));
    }
}

/// No job comes back after its acknowledgement, or before the end of its delay.
fn check_end(
    call: &Call,
    deliveries: &BTreeMap<u64, Vec<(Fired, &Call)>>,
    findings: &mut Findings,
) -> Option<()> {
    let (name, pause_ms) = if call.f == "timer-done" {
        ("delivered after its acknowledgement", u64::MAX)
    } else {
        ("early job", DELAY_MS)
    };
    let (jobs, ends) =
        (Vec::<Fired>::deserialize(&call.input).ok()?, Vec::<Option<u64>>::deserialize(&call.output).ok()?);
    for (ended, end_ms) in jobs.into_iter().zip(ends).filter_map(|(ended, end_ms)| Some((ended, end_ms?))) {
        for (later, pull) in deliveries.get(&ended.job)? {
            if later.start_ms > ended.start_ms && later.start_ms < end_ms.saturating_add(pause_ms) {
                findings.add(name, &call.key, || format!("{}\n{}", describe(call), describe(pull)));
            }
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::checker::Report;
    use crate::checker::fixture::{assert_invalid, assert_valid, call, wrote};

    fn fired(job: u64, start_ms: u64) -> Value {
        json!([Fired { job, due_ms: 100, start_ms }])
    }

    fn pull(job: u64, start_ms: u64) -> Call {
        call(1, "timer-pull", (start_ms, start_ms + 1), Value::Null, fired(job, start_ms))
    }

    /// Of job 1, which is due at 100.
    fn checked(work: &[Call]) -> Report {
        let calls = [&[wrote(0, "timer-set", (0, 1), 1)][..], work].concat();
        let mut findings = Findings::default();
        check(&calls, true, &mut findings);
        findings.report("queue", &calls)
    }

    #[test]
    fn each_broken_promise_is_found() {
        let end = |f| call(1, f, (110, 111), fired(1, 100), json!([110]));
        let cancel = || wrote(0, "timer-cancel", (2, 3), Value::Null);
        assert_valid(&checked(&[pull(1, 100), end("timer-postpone"), pull(1, 110 + DELAY_MS)]));
        assert_valid(&checked(&[cancel()]));
        assert_valid(&checked(&[cancel().unknown(), pull(1, 100)]));
        for (name, work) in [
            ("lost job", vec![]),
            ("early job", vec![pull(1, 99)]),
            ("early job", vec![pull(1, 100), end("timer-postpone"), pull(1, 109 + DELAY_MS)]),
            ("withdrawn job delivered", vec![cancel(), pull(1, 100)]),
            ("withdrawn job delivered", vec![wrote(0, "timer-set", (2, 3), 2), pull(1, 100), pull(2, 100)]),
            ("delivered after its acknowledgement", vec![pull(1, 100), end("timer-done"), pull(1, 5000)]),
            ("job that was never added", vec![pull(1, 100), pull(2, 100)]),
        ] {
            assert_invalid(&checked(&work), &[name]);
        }
    }
}
