//! Bounded staleness: a read may lag behind, but not by more than it allowed.
//!
//! A read that allows `s` must give a value that was current at some time from `s` before its start to its end, in some
//! order of the writes that their times allow. So it is a read of a register that began by as much earlier: what
//! single reads do not show is found by the zones of [`super::register`].

use std::time::Duration;

use serde_json::Value;

use super::versions::{Seen, Version, Versions};
use super::zones::Zones;
use crate::checker::{Findings, Report, by_key, describe, milliseconds, ok_end};
use crate::record::Call;

/// What clocks may be wrong by, as a replica measures its lag.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Tolerance {
    pub fixed: Duration,
    /// And this part of what a read allows.
    pub share: f64,
}

/// Nothing is wrong with them.
#[cfg(test)]
pub const EXACT: Tolerance = Tolerance { fixed: Duration::ZERO, share: 0.0 };

impl Tolerance {
    /// In nanoseconds, without the share.
    pub fn fixed_ns(self) -> u64 {
        u64::try_from(self.fixed.as_nanos()).unwrap_or(u64::MAX)
    }

    fn of(self, allowed: Duration) -> Duration {
        self.fixed + allowed.mul_f64(self.share)
    }
}

/// Checks calls `write` (of values not written twice to a key) and `read` of `{"maxStaleNs": s}`, or null for no
/// lag.
pub fn check(calls: &[Call], tolerance: Tolerance) -> Report {
    let mut findings = Findings::default();
    let mut reads = 0_usize;
    for (key, of_key) in by_key(calls) {
        let before = findings.count();
        let Some(versions) = Versions::new(&of_key, written, &mut findings) else { continue };
        let mut zones = Zones::new(&of_key, written);
        for read in of_key {
            if read.f != "read" || ok_end(read).is_none() {
                continue;
            }
            let allowed = if read.input.is_null() {
                Some(0)
            } else {
                read.input.get("maxStaleNs").and_then(|ns| ns.as_u64())
            };
            let Some(allowed) = allowed else {
                findings.not_understood(read);
                continue;
            };
            reads += 1;
            let lag = Duration::from_nanos(allowed);
            let lag = u64::try_from((lag + tolerance.of(lag)).as_nanos()).unwrap_or(u64::MAX);
            let since = read.start_ns.saturating_sub(lag);
            look(key, read, since, &versions, &mut findings);
            zones.read(read, since);
        }
        if findings.count() == before {
            zones.check(key, &mut findings);
        }
    }
    if reads == 0 {
        findings.unknown(|| "no acknowledged read".to_owned());
    }
    findings.report("stale", calls)
}

/// What a `write` wrote.
fn written(write: &Call) -> Option<&Value> {
    Some(&write.input)
}

fn look(key: &str, read: &Call, since: u64, versions: &Versions<'_>, findings: &mut Findings) {
    let applied_by = match versions.seen(read, findings) {
        Seen::Nothing => None,
        Seen::Version(Version { applied_by, .. }) => Some(applied_by),
        Seen::Impossible => return,
    };
    let Some(newer) = versions.youngest_before(since) else { return };
    if applied_by.is_none_or(|applied_by| applied_by < newer.start) {
        findings.add("too stale", key, || {
            format!(
                "{} returned a value that {} had overwritten before {}",
                describe(read),
                describe(newer.call),
                milliseconds(Some(since))
            )
        });
    }
}

#[cfg(test)]
mod tests;
