//! Which checker a workload's history goes to, and what its answer means for the run.

use std::time::Duration;

use crate::checker::keys::linearizable::Bounds;
use crate::checker::keys::stale::Tolerance;
use crate::checker::keys::{claims, linearizable, session, stale, ttl};
use crate::checker::listings::{indexed, scan, set};
use crate::checker::transactions::{append, rules, transfer};
use crate::checker::{Findings, Report, Verdict, backup, combined, counter, feed, idempotent, queue};
use crate::nemesis::Nemesis;
use crate::record::{Call, NEMESIS, Record};
use crate::workload::Workload;

/// All processes read one clock; what is left is that stamps have milliseconds.
const TOLERANCE: Duration = Duration::from_millis(20);

/// A node with a wrong clock takes the time from its peers, which is off by up to half a round trip.
const OUTVOTED: Duration = Duration::from_secs(1);

/// By how much of what a read allows two nodes whose clocks go a tenth wrong, one too fast, one too slowly, misjudge it:
/// 1.1 / 0.9, and a little.
const DRIFTED: f64 = 0.25;

/// What the clocks that bounds of staleness are counted by may be wrong by.
fn tolerance(nemeses: &[Nemesis]) -> Tolerance {
    let drifted = nemeses.contains(&Nemesis::ClockDrift);
    Tolerance { fixed: TOLERANCE, share: if drifted { DRIFTED } else { 0.0 } }
}

/// Whether a write may fail under these nemeses. Planned changes of a cluster are no faults.
pub(super) fn has_faults(nemeses: &[Nemesis]) -> bool {
    use Nemesis::{Convert, Membership, Purge, Reshard, Split};
    let planned = [Nemesis::None, Split, Reshard, Membership, Convert, Purge];
    nemeses.iter().any(|nemesis| !planned.contains(nemesis))
}

/// The nemeses whose faults a history has.
pub fn nemeses_of(records: &[Record]) -> Vec<Nemesis> {
    let has = |nemesis: &Nemesis| {
        records.iter().any(|record| record.process == NEMESIS && record.f == nemesis.name())
    };
    Nemesis::ALL.iter().copied().filter(has).collect()
}

/// Judges the history of a workload that went on under `nemeses`, while the machine's wall clock strayed from its monotonic
/// one by as much as is told.
pub fn judge(workload: Workload, calls: &[Call], nemeses: &[Nemesis], strayed: Duration) -> Report {
    let tolerance = tolerance(nemeses);
    // These can hit most nodes, and then nobody knows the time.
    let wrong = nemeses.iter().any(|nemesis| matches!(nemesis, Nemesis::ClockJump | Nemesis::ClockDrift));
    let outvoted = if nemeses.contains(&Nemesis::WrongClock) { OUTVOTED } else { Duration::ZERO };
    let of_expiry = Tolerance { fixed: tolerance.fixed + outvoted, ..tolerance };

    match workload {
        Workload::Register => linearizable::check(calls, Bounds::default()),
        Workload::Ttl if wrong => ttl::check(calls, None),
        Workload::Ttl => expiry(calls, of_expiry.fixed_ns(), strayed),
        Workload::Backup => backup::check(calls),
        Workload::Combined => combined::check(calls, has_faults(nemeses)),
        Workload::Set => set::check(calls),
        Workload::Counter => counter::check(calls),
        Workload::Idempotent => idempotent::check(calls),
        Workload::Append | Workload::AppendAcross => append::check(calls),
        Workload::Session => session::check(calls),
        Workload::Stale => stale::check(calls, tolerance),
        Workload::Scan => scan::check(calls),
        Workload::Feed => feed::check(calls),
        Workload::Transfer => transfer::check(calls),
        Workload::Queue => queue::check(calls),
        Workload::Claims => {
            let tolerance_ns = u64::try_from((of_expiry.fixed + strayed).as_nanos()).ok();
            claims::check(calls, tolerance_ns.filter(|_| !wrong))
        }
        Workload::Rules => rules::check(calls),
        Workload::Indexed => indexed::check(calls),
        Workload::Mixed => {
            let mut findings = Findings::default();
            for part in workload.parts() {
                let own: Vec<_> =
                    calls.iter().filter(|call| call.key.starts_with(part.name())).cloned().collect();
                findings.merge(judge(part, &own, nemeses, strayed));
            }
            findings.report("mixed", calls)
        }
    }
}

/// Nodes go by the wall clock, histories by the monotonic one. Where the machine's own went apart, as when a virtual one stood
/// still for a while, nobody can say whether a document went at its time, give or take as much. More than that stays a violation.
fn expiry(calls: &[Call], tolerance_ns: u64, strayed: Duration) -> Report {
    let report = ttl::check(calls, Some(tolerance_ns));
    let Verdict::Invalid(violations) = &report.verdict else { return report };
    if strayed.is_zero() {
        return report;
    }
    let strayed_ns = u64::try_from(strayed.as_nanos()).unwrap_or(u64::MAX);
    let beyond = ttl::check(calls, Some(tolerance_ns.saturating_add(strayed_ns)));
    if matches!(beyond.verdict, Verdict::Invalid(_)) {
        return beyond;
    }
    let first = violations.first().map(ToString::to_string).unwrap_or_default();
    let reason = format!(
        "inconclusive: the machine's wall clock drifted by {strayed:.1?} from its monotonic clock: {first}"
    );
    Report { verdict: Verdict::Unknown(reason), left_out: 0, ..report }
}
