//! A counter that only grows: no increment lost, none counted twice.
//!
//! A read is at least what was added for sure before it began, and at least what another had read before it began with what was added
//! for sure in between; and at most what may have been added before it ended.

use serde_json::Value;

use super::{Findings, Report, by_key, describe, ok_end};
use crate::record::{Call, Kind};

/// Sums of what was added by a time.
struct Sums(Vec<(u64, u64)>);

impl Sums {
    fn new(mut added: Vec<(u64, u64)>) -> Self {
        added.sort_unstable();
        let mut sum = 0_u64;
        for (_, amount) in &mut added {
            sum = sum.saturating_add(*amount);
            *amount = sum;
        }
        Self(added)
    }

    fn before(&self, time: u64) -> u64 {
        self.upto(self.0.partition_point(|&(at, _)| at < time))
    }

    fn until(&self, time: u64) -> u64 {
        self.upto(self.0.partition_point(|&(at, _)| at <= time))
    }

    fn upto(&self, count: usize) -> u64 {
        count.checked_sub(1).and_then(|last| self.0.get(last)).map_or(0, |&(_, sum)| sum)
    }
}

/// Checks calls `add` of an amount that is not negative, and `read` of a count (null: 0), for each key.
pub fn check(calls: &[Call]) -> Report {
    let mut findings = Findings::default();
    let mut reads = 0_usize;
    for (key, of_key) in by_key(calls) {
        reads += check_key(key, &of_key, &mut findings);
    }
    if reads == 0 {
        findings.unknown(|| "no acknowledged read".to_owned());
    }
    findings.report("counter", calls)
}

fn check_key(key: &str, calls: &[&Call], findings: &mut Findings) -> usize {
    let (mut sure, mut possible) = (Vec::new(), Vec::new());
    let mut added: Vec<Added> = Vec::new();
    let mut reads: Vec<(u64, u64, u64, &Call)> = Vec::new();
    for &call in calls {
        match (call.f.as_str(), call.input.as_u64()) {
            ("add", Some(amount)) => {
                sure.extend(ok_end(call).map(|end| (end, amount)));
                added.extend(ok_end(call).map(|end| Added { start: call.start_ns, end, amount }));
                possible.extend((call.end != Kind::Fail).then_some((call.start_ns, amount)));
            }
            ("read", _) => {
                let Some(end) = ok_end(call) else { continue };
                let count = if call.output == Value::Null { Some(0) } else { call.output.as_u64() };
                match count {
                    Some(count) => reads.push((call.start_ns, end, count, call)),
                    None => findings.not_understood(call),
                }
            }
            _ => findings.not_understood(call),
        }
    }
    let (sure, possible) = (Sums::new(sure), Sums::new(possible));
    for &(start, end, count, read) in &reads {
        let (least, most) = (sure.before(start), possible.until(end));
        if count < least {
            let detail = || format!("{} though {least} were acknowledged before", describe(read));
            findings.add("lost increment", key, detail);
        } else if count > most {
            let detail = || format!("{} though at most {most} can have been added", describe(read));
            findings.add("increment counted twice", key, detail);
        }
    }
    backwards(key, &mut reads, added, findings);
    reads.len()
}

/// An acknowledged increment.
struct Added {
    start: u64,
    end: u64,
    amount: u64,
}

/// What a read saw that has ended, and what was added for sure since.
struct Floor<'a> {
    end: u64,
    read: &'a Call,
    since: u64,
    least: u64,
}

/// Tells reads that saw less than one that had ended before they began, with what was added in between.
fn backwards(
    key: &str,
    reads: &mut [(u64, u64, u64, &Call)],
    mut added: Vec<Added>,
    findings: &mut Findings,
) {
    let mut ended = reads.to_vec();
    ended.sort_unstable_by_key(|&(_, end, _, _)| end);
    reads.sort_unstable_by_key(|&(start, ..)| start);
    added.sort_unstable_by_key(|added| added.end);
    let (mut ended, mut added) = (ended.into_iter().peekable(), added.into_iter().peekable());
    // By their ends. What is added after a later one is added after an earlier one, too: so that matters only while it tells less.
    let mut floors: Vec<Floor<'_>> = Vec::new();
    for &(start, _, count, read) in reads.iter() {
        loop {
            let read_end = ended.peek().map(|&(_, end, ..)| end).filter(|&end| end < start);
            let add_end = added.peek().map(|added| added.end).filter(|&end| end < start);
            if add_end.is_some_and(|add| read_end.is_none_or(|read| add <= read)) {
                let Some(Added { start, amount, .. }) = added.next() else { break };
                let before = floors.partition_point(|floor| floor.end < start);
                for floor in floors.iter_mut().take(before) {
                    floor.since = floor.since.saturating_add(amount);
                    floor.least = floor.least.saturating_add(amount);
                }
                let least = before.checked_sub(1).and_then(|last| floors.get(last)).map(|floor| floor.least);
                let mut place = 0;
                floors.retain(|floor| {
                    place += 1;
                    place <= before || least.is_none_or(|least| floor.least > least)
                });
            } else if read_end.is_some() {
                let Some((_, end, count, read)) = ended.next() else { break };
                if floors.last().is_none_or(|last| last.least < count) {
                    floors.push(Floor { end, read, since: 0, least: count });
                }
            } else {
                break;
            }
        }
        let Some(floor) = floors.last().filter(|floor| count < floor.least) else { continue };
        if floor.since == 0 {
            let detail = || format!("{} after {}", describe(read), describe(floor.read));
            findings.add("counter went backwards", key, detail);
        } else {
            let (before, since) = (describe(floor.read), floor.since);
            let detail = || format!("{} though {since} were added since {before}", describe(read));
            findings.add("lost increment", key, detail);
        }
    }
}

#[cfg(test)]
mod tests;
