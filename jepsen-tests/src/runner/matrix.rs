//! All workloads under all nemeses, one run after the other.

use std::str::FromStr;
use std::time::Duration;

use super::{Plan, Report, Verdict, run};
use crate::nemesis::Nemesis;
use crate::workload::Workload;

/// How many times longer than the others runs of `mix` are, so that each meets several kinds of fault.
const MIX_LENGTHS: u32 = 3;
const PIECES_MAX: usize = 1000;

/// What the matrix has for each workload: every nemesis alone, two mixes whose faults overlap, and wrong clocks while leaders change:
/// by an election among those who are cut off, and as one is killed and starts with the wall clock that it finds.
/// Leaders are also killed during splits and merges, conversions meet kills, power loss and bit flips, and
/// purges meet kills and power loss.
pub(super) fn rows() -> impl Iterator<Item = Vec<Nemesis>> {
    let together = [
        vec![Nemesis::Mix; 2],
        vec![Nemesis::ClockJump, Nemesis::KillLeader],
        vec![Nemesis::ClockDrift, Nemesis::PartitionMajority],
        vec![Nemesis::Reshard, Nemesis::KillLeader],
        vec![Nemesis::Reshard, Nemesis::KillMeta],
        vec![Nemesis::Convert, Nemesis::KillMinority],
        vec![Nemesis::Convert, Nemesis::PowerLossAll],
        vec![Nemesis::Convert, Nemesis::BitFlip],
        vec![Nemesis::Purge, Nemesis::KillMinority],
        vec![Nemesis::Purge, Nemesis::PowerLossAll],
    ];
    Nemesis::ALL.into_iter().map(|nemesis| vec![nemesis]).chain(together)
}

/// The matrix's run of `workload` in a row, if it has one.
pub(super) fn cell(workload: Workload, row: &[Nemesis], length: Duration, seed: u64) -> Option<Plan> {
    // It takes long, and has splits, merges and moves of its own.
    let combines = |nemesis: &Nemesis| {
        matches!(nemesis, Nemesis::None | Nemesis::Reshard | Nemesis::Zones | Nemesis::Mix)
    };
    let left_out = workload == Workload::Combined && !row.iter().any(combines)
        || workload == Workload::Backup && row.contains(&Nemesis::NewAddresses);
    let longer = if row.contains(&Nemesis::Mix) { MIX_LENGTHS } else { 1 };
    (!left_out).then(|| Plan::new(workload, row.to_vec(), length * longer, seed))
}

/// Every workload under every nemesis, and under some at once, for runs of `length`. Each workload has a seed of its
/// own, or all would meet the same faults of a nemesis at the same times.
pub fn matrix(length: Duration, seed: u64) -> impl Iterator<Item = Plan> {
    Workload::ALL.into_iter().zip(0..).flat_map(move |(workload, number)| {
        rows().filter_map(move |row| cell(workload, &row, length, seed.wrapping_add(number)))
    })
}

/// Those of `only` that are part of no run's `WORKLOAD/NEMESIS`.
pub fn unmatched(only: &[String]) -> Vec<&str> {
    let names: Vec<String> = matrix(Duration::ZERO, 0).map(|plan| plan.name()).collect();
    only.iter().map(String::as_str).filter(|part| !names.iter().any(|name| name.contains(part))).collect()
}

/// One of several equal shares of the runs, written like `2/3`.
#[derive(Debug, Clone, Copy)]
pub struct Piece {
    /// From 1.
    number: usize,
    of: usize,
}

impl FromStr for Piece {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('/').and_then(|(number, of)| number.parse().ok().zip(of.parse().ok()));
        match parsed {
            Some((number, of)) if (1..=of).contains(&number) && of <= PIECES_MAX => Ok(Self { number, of }),
            _ => Err("expected NUMBER/COUNT, such as 2/3, with at most 1000 pieces"),
        }
    }
}

/// A piece of the plans whose `WORKLOAD/NEMESIS` contains one of `only`, or of all when there is none.
pub fn select(mut plans: Vec<Plan>, only: &[String], piece: Piece) -> Vec<Plan> {
    plans.retain(|plan| only.is_empty() || only.iter().any(|part| plan.name().contains(part.as_str())));
    // Consecutive runs, so that each piece has as many of the slow faults.
    let end = |number: usize| plans.len() * number / piece.of;
    let range = end(piece.number - 1)..end(piece.number);
    plans.drain(range).collect()
}

/// Carries the plans out one after the other, and tells of each.
pub async fn run_all(plans: impl Iterator<Item = Plan>) -> Vec<Report> {
    let mut reports = Vec::new();
    for plan in plans {
        let report = Box::pin(run(&plan)).await;
        crate::say(&report);
        reports.push(report);
    }
    reports
}

impl Report {
    /// Exit code for these runs: 1 when a promise was broken, 2 when the harness failed, else 0.
    pub fn exit_code(reports: &[Self]) -> u8 {
        let any = |wanted: fn(&Verdict) -> bool| reports.iter().any(|report| wanted(&report.verdict));
        match () {
            () if any(|verdict| matches!(verdict, Verdict::Violation(_))) => 1,
            () if any(|verdict| matches!(verdict, Verdict::Broken(_))) || reports.is_empty() => 2,
            () => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::nemesis::schedule;

    #[test]
    fn every_workload_has_a_seed_whatever_is_given() {
        let seeds =
            |first| matrix(Duration::ZERO, first).map(|plan| plan.seed).collect::<BTreeSet<_>>().len();
        assert_eq!([seeds(7), seeds(u64::MAX)], [Workload::ALL.len(); 2]);
    }

    #[test]
    fn pieces_partition_the_matrix_evenly() {
        let all: Vec<Plan> = matrix(Duration::ZERO, 1).collect();
        let names = |plans: &[Plan]| plans.iter().map(Plan::name).collect::<Vec<_>>();
        for of in [1, 3, 4, 7] {
            let piece = |number| select(all.clone(), &[], format!("{number}/{of}").parse().unwrap());
            let pieces: Vec<Vec<Plan>> = (1..=of).map(piece).collect();
            assert_eq!(names(&pieces.concat()), names(&all));
            assert!(pieces.iter().all(|piece| piece.len() <= all.len().div_ceil(of)));
        }
        for wrong in ["0/3", "4/3", "1/0", "3", "1/x", "1/1001"] {
            assert!(wrong.parse::<Piece>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn mixes_of_the_matrix_meet_most_kinds_of_fault_and_no_two_workloads_the_same() {
        let means = crate::nemesis::Means { nodes: 5, preload: true, past_routers: false, embedded: false };
        let mixes = matrix(Duration::from_secs(10), 7).filter(|plan| plan.nemeses.contains(&Nemesis::Mix));
        let made: Vec<Vec<Nemesis>> = mixes
            .map(|plan| {
                let events = schedule(&plan.nemeses, plan.seed, plan.length, means);
                events.iter().map(|event| event.nemesis).collect()
            })
            .collect();
        assert_eq!(made.len(), 2 * Workload::ALL.len());
        assert_eq!(made.iter().collect::<BTreeSet<_>>().len(), made.len());
        let kinds: BTreeSet<Nemesis> = made.into_iter().flatten().collect();
        assert!(kinds.len() >= 18, "{kinds:?}");
    }
}
