//! Appends that are resent under one idempotency key: each takes effect once if acknowledged, never if refused, and at
//! most once otherwise, and elements keep their order: one that was lost and applied anew comes behind those that came
//! after it. One that was acknowledged and is sent again much later is answered as it was.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::elements::{self, Names};
use super::{Findings, Report, Verdict, by_key, describe, ok_end};
use crate::record::{Call, Kind};

/// An append that was acknowledged before is sent again: `input` is the entity tag of its first answer, `output` that of
/// this one.
pub const RESEND: &str = "resend";

const NAMES: Names = Names {
    checker: "idempotent",
    put: "append",
    lost: "lost append",
    vanished: "vanished append",
    doubled: "append applied twice",
    phantom: "phantom append",
    refused: "refused append applied",
    future: "append from the future",
};

/// Checks calls `append` of an element (those of the same element are one append, sent again), `read` of the list, and [`RESEND`], for each key.
pub fn check(calls: &[Call]) -> Report {
    let (resent, others): (Vec<Call>, Vec<Call>) = calls.iter().cloned().partition(|call| call.f == RESEND);
    let report = elements::check(&NAMES, &others);
    let mut findings = Findings::default();
    for call in &resent {
        match (call.end, call.error.as_deref()) {
            (Kind::Ok, _) if call.output != call.input => {
                findings.add("another outcome", &call.key, || describe(call));
            }
            // Against itself: what it replaced the first time is no longer there.
            (Kind::Fail, Some("precondition")) => {
                findings.add("forgotten request", &call.key, || describe(call));
            }
            _ => {}
        }
    }
    for (key, of_key) in by_key(&others) {
        let before = findings.count();
        order(key, &of_key, &mut findings);
        if findings.count() == before {
            times(key, &of_key, &mut findings);
        }
    }
    let found = findings.report(NAMES.checker, calls);
    let verdict = match (report.verdict, found.verdict) {
        (Verdict::Invalid(mut told), Verdict::Invalid(more)) => {
            told.extend(more);
            Verdict::Invalid(told)
        }
        (_, Verdict::Invalid(told)) => Verdict::Invalid(told),
        (verdict, _) => verdict,
    };
    Report { verdict, left_out: report.left_out + found.left_out, ..found }
}

/// What was acknowledged before another append began stands before it, wherever that one is seen.
fn times(key: &str, calls: &[&Call], findings: &mut Findings) {
    // All calls of an element are one append, sent again: the one that began first, and the one that was acknowledged first.
    let mut appends: HashMap<&Value, (&Call, &Call)> = HashMap::new();
    for &call in calls.iter().filter(|call| call.f == NAMES.put && call.end != Kind::Fail) {
        let (first, done) = appends.entry(&call.input).or_insert((call, call));
        if call.start_ns < first.start_ns {
            *first = call;
        }
        if ok_end(call).is_some_and(|end| ok_end(done).is_none_or(|before| end < before)) {
            *done = call;
        }
    }
    let mut acknowledged: Vec<(u64, &Call)> =
        appends.values().filter_map(|&(_, done)| Some((ok_end(done)?, done))).collect();
    acknowledged.sort_unstable_by_key(|&(end, _)| end);
    let reads = calls.iter().filter(|call| call.f == "read" && ok_end(call).is_some());
    for read in reads {
        // What was acknowledged before the read began is missed already.
        let seen: HashSet<&Value> = read.output.as_array().into_iter().flatten().collect();
        let latest = seen.iter().filter_map(|value| appends.get(value)).map(|(first, _)| *first);
        if let Some(latest) = latest.max_by_key(|first| first.start_ns)
            && let Some((_, missing)) = acknowledged
                .iter()
                .take_while(|(end, _)| *end < latest.start_ns)
                .find(|(end, done)| *end >= read.start_ns && !seen.contains(&done.input))
        {
            let detail =
                || format!("{} is not in {}, {} is", describe(missing), describe(read), describe(latest));
            return findings.add(NAMES.lost, key, detail);
        }
        let list = read.output.as_array().into_iter().flatten();
        let mut last: Option<&Call> = None;
        for (append, done) in list.filter_map(|value| appends.get(value).copied()) {
            if let Some(before) = last.filter(|last| ok_end(done).is_some_and(|end| end < last.start_ns)) {
                let detail = || format!("{} behind {}: {}", describe(done), describe(before), describe(read));
                // What one read has, those after it have too.
                return findings.add("another order", key, detail);
            }
            last = last.filter(|last| last.start_ns >= append.start_ns).or(Some(append));
        }
    }
}

/// Elements come at the end only: every read is a beginning of the longest, but for what is another violation, such as
/// elements that are there twice or no more.
fn order(key: &str, calls: &[&Call], findings: &mut Findings) {
    let reads = calls.iter().filter(|call| call.f == "read" && ok_end(call).is_some());
    let reads: Vec<(&Call, &Vec<Value>)> =
        reads.filter_map(|call| Some((*call, call.output.as_array()?))).collect();
    let Some((longest, measure)) = reads.iter().max_by_key(|(_, list)| list.len()) else { return };
    let mut places: HashMap<&Value, usize> = HashMap::new();
    for value in measure.iter() {
        let place = places.len();
        places.entry(value).or_insert(place);
    }
    for (read, list) in &reads {
        // Twice the same is another violation.
        let mut seen = vec![false; measure.len()];
        let mut common: Vec<usize> = list.iter().filter_map(|value| places.get(value).copied()).collect();
        common.retain(|&place| seen.get_mut(place).is_some_and(|seen| !std::mem::replace(seen, true)));
        if common.iter().enumerate().any(|(place, &there)| there != place) {
            let detail = || format!("{}, but {}", describe(read), describe(longest));
            findings.add("another order", key, detail);
        }
    }
}

#[cfg(test)]
mod tests;
