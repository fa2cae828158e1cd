//! Session guarantees (Terry et al., "Session guarantees for weakly consistent replicated data", 1994).
//!
//! A session is a process. For each key, what it reads is never older than what it wrote (read your writes) or read
//! before (monotonic reads). Writes follow reads, within a key, needs no rule of its own: a value read before a write
//! began was applied before it, so whoever sees the later and then the earlier breaks monotonic reads. Which of
//! two values is older is known where one was applied before the other's write began; beyond that, all that was seen and written
//! must fit one order of the writes (`order`).

mod order;

use std::collections::HashMap;

use order::Order;

use super::versions::{Seen, Version, Versions};
use crate::checker::{Findings, Report, by_key, describe, ok_end};
use crate::record::Call;

/// In the input of a read that has to see whatever was acknowledged before it, whoever wrote it.
pub const LINEARIZABLE: &str = "linearizable";

/// The youngest that a session has written and read.
#[derive(Debug, Default)]
struct Floor<'a> {
    wrote: Option<Version<'a>>,
    read: Option<Version<'a>>,
}

/// Checks calls `write` (of values not written twice to a key) and `read`, of a session or `{"linearizable": true}`: of none, whoever
/// makes it.
pub fn check(calls: &[Call]) -> Report {
    let mut findings = Findings::default();
    let mut compared = false;
    for (key, of_key) in by_key(calls) {
        let Some(versions) = Versions::new(&of_key, |call| Some(&call.input), &mut findings) else {
            continue;
        };
        let mut floors: HashMap<u64, Floor<'_>> = HashMap::new();
        let (mut order, before) = (Order::new(&versions), findings.count());
        for call in of_key {
            if ok_end(call).is_none() {
                continue;
            }
            let floor = floors.entry(call.process).or_default();
            if call.f == "write" {
                raise(&mut floor.wrote, versions.of(&call.input).copied());
                order.then(call, &call.input);
            } else if call.f == "read" {
                let version = match versions.seen(call, &mut findings) {
                    Seen::Nothing => None,
                    Seen::Version(version) => Some(version),
                    Seen::Impossible => continue,
                };
                if call.input.get(LINEARIZABLE).is_some_and(|value| value == true) {
                    if look_latest(key, call, version, &versions, &mut findings) {
                        order.latest(call, &call.output);
                    }
                    continue;
                }
                compared |= floor.wrote.is_some() || floor.read.is_some();
                look(key, call, version, floor, &mut findings);
                raise(&mut floor.read, version);
                order.then(call, &call.output);
            }
        }
        // What is wrong by itself is told already.
        if findings.count() == before
            && let Some(calls) = order.contradiction()
        {
            let detail = || calls.iter().map(|call| describe(call)).collect::<Vec<_>>().join("; ");
            findings.add("inconsistent write order", key, detail);
        }
    }
    if !compared {
        findings.unknown(|| "no session read anything after it had written or read".to_owned());
    }
    findings.report("session", calls)
}

fn raise<'a>(floor: &mut Option<Version<'a>>, version: Option<Version<'a>>) {
    if let Some(version) = version
        && floor.is_none_or(|floor| floor.start < version.start)
    {
        *floor = Some(version);
    }
}

/// Whether the read saw what had been applied before it began, or something that may be younger.
fn look_latest(
    key: &str,
    read: &Call,
    version: Option<Version<'_>>,
    versions: &Versions<'_>,
    findings: &mut Findings,
) -> bool {
    let Some(newest) = versions.youngest_before(read.start_ns) else { return true };
    let lost = version.is_none_or(|version| version.applied_by < newest.start);
    if lost {
        let detail = || format!("{} after {}", describe(read), describe(newest.call));
        findings.add("lost write", key, detail);
    }
    !lost
}

/// Tells a read that is not as young as the session must have it.
fn look(key: &str, read: &Call, version: Option<Version<'_>>, floor: &Floor<'_>, findings: &mut Findings) {
    // Before any write there was nothing.
    let applied_by = version.map_or(0, |version| version.applied_by);
    let older = |floor: &&Version<'_>| version.is_none() || applied_by < floor.start;
    if let Some(wrote) = floor.wrote.as_ref().filter(older) {
        let detail = || format!("{} after its own {}", describe(read), describe(wrote.call));
        findings.add("read your writes", key, detail);
    } else if let Some(before) = floor.read.as_ref().filter(older) {
        let detail = || {
            format!("{} after the process had read the result of {}", describe(read), describe(before.call))
        };
        findings.add("monotonic reads", key, detail);
    }
}

#[cfg(test)]
mod tests;
