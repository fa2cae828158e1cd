//! Times to live: what was written is there until its time is over, and never after.
//!
//! The clock of a time to live is read somewhere between the start of the write and the time by which it was
//! applied, so a value is surely there until start + ttl and surely gone after that time + ttl, give or take what
//! clocks differ by. Whenever that is, what a read no longer found does not come back.

use serde_json::Value;

use super::versions::{Seen, Version, Versions};
use super::zones::Zones;
use crate::checker::{Findings, Report, by_key, describe, milliseconds, ok_end};
use crate::record::Call;

/// Checks calls `write` of `{"value": n, "ttlNs": t}` (t null: for ever; no n written twice to a key) and `read`.
/// `tolerance_ns` is what the clocks of the nodes may differ by. Without one they may say anything: when something goes is
/// not judged then, and still nothing comes back.
pub fn check(calls: &[Call], tolerance_ns: Option<u64>) -> Report {
    let (mut findings, timeless) = (Findings::default(), tolerance_ns.is_none());
    let tolerance_ns = tolerance_ns.unwrap_or(u64::MAX);
    let (mut reads, mut late) = (0_usize, false);
    for (key, of_key) in by_key(calls) {
        let Some(versions) = Versions::new(&of_key, written, &mut findings) else { continue };
        let (mut zones, before) = (Zones::new(&of_key, written), findings.count());
        let expiries = expiries(&versions, tolerance_ns);
        let looks = Looks::new(&of_key);
        for read in of_key {
            let Some(end) = ok_end(read).filter(|_| read.f == "read") else { continue };
            reads += 1;
            // Of all that were there for sure before the read, the one begun last.
            let newest = versions.youngest_before(read.start_ns);
            let expiry = newest.and_then(|newest| gone_by(newest, tolerance_ns));
            late |= expiry.is_some_and(|gone_by| gone_by < read.start_ns);
            match versions.seen(read, &mut findings) {
                Seen::Impossible => {}
                Seen::Version(version) => {
                    // Whenever its time is over: until then it was current once.
                    zones.read(read, read.start_ns);
                    let before = findings.count();
                    look(key, read, version, newest, tolerance_ns, &mut findings);
                    if findings.count() == before {
                        looks.back(read, version, &mut findings);
                    }
                }
                Seen::Nothing => {
                    late |= timeless && newest.is_some();
                    let expired = latest_expired(&expiries, end);
                    // Who came last of writes that overlapped, a read may have shown.
                    if let Some((earlier, seen)) = looks.last_before(read.start_ns)
                        && let Some(there) = versions.of(&seen.output)
                        && expires_from(there, tolerance_ns).is_none_or(|from| from > end)
                        && expired.is_none_or(|by| by < earlier)
                    {
                        let detail = || {
                            let (read, seen) = (describe(read), describe(seen));
                            format!("{read} after {seen}, though {} had not expired", describe(there.call))
                        };
                        findings.add("expired too early", key, detail);
                        continue;
                    }
                    if let Some(newest) = newest.filter(|newest| expired.is_none_or(|by| by < newest.start)) {
                        let detail = || {
                            format!("{} although {} had not expired", describe(read), describe(newest.call))
                        };
                        findings.add("expired too early", key, detail);
                    }
                }
            }
        }
        if findings.count() == before {
            zones.check(key, &mut findings);
        }
    }
    if reads == 0 {
        findings.unknown(|| "no acknowledged read".to_owned());
    } else if !late {
        findings.unknown(|| "no read happened after a TTL elapsed".to_owned());
    }
    findings.report("ttl", calls)
}

/// The acknowledged reads of a key.
struct Looks<'a> {
    /// By their starts, each with the two first ends of unlike values among it and those after it.
    first_ends: Vec<(u64, [Option<&'a Call>; 2])>,
    /// By their ends, each with the one that began last of all up to it.
    last_starts: Vec<(u64, &'a Call)>,
}

impl<'a> Looks<'a> {
    fn new(calls: &[&'a Call]) -> Self {
        let mut reads: Vec<&Call> =
            calls.iter().copied().filter(|call| call.f == "read" && ok_end(call).is_some()).collect();
        reads.sort_by_key(|read| read.end_ns);
        let mut last_starts: Vec<(u64, &Call)> = Vec::with_capacity(reads.len());
        for &read in &reads {
            let before = last_starts.last().map(|&(_, before)| before);
            let last = before.filter(|before| before.start_ns > read.start_ns).unwrap_or(read);
            last_starts.push((ok_end(read).unwrap_or(u64::MAX), last));
        }
        reads.sort_by_key(|read| read.start_ns);
        let mut first: [Option<&Call>; 2] = [None, None];
        let mut first_ends: Vec<(u64, [Option<&Call>; 2])> = Vec::with_capacity(reads.len());
        for read in reads.into_iter().rev() {
            let mut all: Vec<&Call> = first.into_iter().flatten().chain([read]).collect();
            all.sort_by_key(|read| read.end_ns);
            let one = all.first().copied();
            let other = all.into_iter().find(|read| one.is_some_and(|one| one.output != read.output));
            first = [one, other];
            first_ends.push((read.start_ns, first));
        }
        first_ends.reverse();
        Self { first_ends, last_starts }
    }

    /// Of the reads that ended before `time` the one that began last, and when.
    fn last_before(&self, time: u64) -> Option<(u64, &'a Call)> {
        let count = self.last_starts.partition_point(|&(end, _)| end < time);
        self.last_starts.get(count.checked_sub(1)?).map(|&(_, read)| (read.start_ns, read))
    }

    /// Tells a read of what was there before another one that did not find it any more.
    fn back(&self, read: &Call, version: Version<'_>, findings: &mut Findings) {
        let after = self.first_ends.partition_point(|&(start, _)| start <= version.applied_by);
        let Some((_, first)) = self.first_ends.get(after) else { return };
        let gone = first.iter().flatten().find(|other| other.output != read.output);
        if let Some(gone) = gone.filter(|gone| gone.end_ns.is_some_and(|end| end < read.start_ns)) {
            let detail = || format!("{} although it was gone for {}", describe(read), describe(gone));
            findings.add("reappeared after expiry", &read.key, detail);
        }
    }
}

/// Of each version the first time at which it may have expired, by that; with the latest `applied_by` of all up to it.
fn expiries(versions: &Versions<'_>, tolerance_ns: u64) -> Vec<(u64, u64)> {
    let mut expiries: Vec<(u64, u64)> = Vec::new();
    for version in versions.iter() {
        let Some(at) = expires_from(version, tolerance_ns) else { continue };
        expiries.push((at, version.applied_by));
    }
    expiries.sort_unstable();
    let mut latest = 0;
    for (_, applied_by) in &mut expiries {
        latest = latest.max(*applied_by);
        *applied_by = latest;
    }
    expiries
}

/// Of all that may have expired by `time`, the latest time by which one was applied.
fn latest_expired(expiries: &[(u64, u64)], time: u64) -> Option<u64> {
    let count = expiries.partition_point(|&(at, _)| at <= time);
    expiries.get(count.checked_sub(1)?).map(|&(_, applied_by)| applied_by)
}

/// What a `write` wrote.
fn written(write: &Call) -> Option<&Value> {
    write.input.get("value")
}

fn ttl(write: &Call) -> Option<u64> {
    write.input.get("ttlNs").and_then(Value::as_u64)
}

/// Until this time it is surely there, unless something else is.
fn expires_from(version: &Version<'_>, tolerance_ns: u64) -> Option<u64> {
    Some(version.start.saturating_add(ttl(version.call)?).saturating_sub(tolerance_ns))
}

/// After this time it is surely not there any more.
fn gone_by(version: &Version<'_>, tolerance_ns: u64) -> Option<u64> {
    Some(version.applied_by.saturating_add(ttl(version.call)?).saturating_add(tolerance_ns))
}

fn look(
    key: &str,
    read: &Call,
    version: Version<'_>,
    newest: Option<&Version<'_>>,
    tolerance_ns: u64,
    findings: &mut Findings,
) {
    if let Some(gone_by) = gone_by(&version, tolerance_ns).filter(|&gone_by| gone_by < read.start_ns) {
        let detail = || {
            let write = describe(version.call);
            format!("{} saw {write}, gone by {}", describe(read), milliseconds(Some(gone_by)))
        };
        findings.add("read after expiry", key, detail);
    } else if let Some(newest) = newest.filter(|newest| version.applied_by < newest.start) {
        let detail = || format!("{} although {} came later", describe(read), describe(newest.call));
        findings.add("stale read or lost write", key, detail);
    }
}

#[cfg(test)]
mod tests;
