//! The real coordinator, participants and state machines, over a simulated log and network with a paused clock.
//!
//! A seed decides the transactions, leader changes, restarts and clock skew, and which messages and entries
//! are late, duplicated or lost. Only these tests catch the planted defects `no-fence`, `finish-any-version`,
//! `propose-half`, `copy-replaces` and `trust-clocks`.

mod builds;
mod cases;
mod cluster;
mod fairness;
mod invariants;
mod oracle;
mod workload;

use borough_node_storage::fault::defect::{Defect, PLANTED};

use workload::{Faults, run};

fn check_seeds(seeds: std::ops::Range<u64>, faults: Faults) {
    let mut seen = std::collections::BTreeSet::new();
    for seed in seeds {
        seen.extend(run(seed, faults).unwrap_or_else(|violation| panic!("seed {seed}: {violation}")));
    }
    for event in ["Created", "Merged", "Checked", "Taken", "OutOfBounds", "expiry", "online build"] {
        assert!(seen.contains(event), "no run covered {event}: {seen:?}");
    }
}

#[test]
fn transactions_are_strictly_serializable_under_faults() {
    check_seeds(0..16, Faults::On);
}

/// Without faults, a single timeout counts as a violation.
#[test]
fn conflicting_transactions_neither_deadlock_nor_starve() {
    check_seeds(0..8, Faults::Off);
}

#[test]
fn a_seed_repeats_its_violation() {
    PLANTED.set(Some(Defect::CommitByGuess));
    let first = || (0..100).find_map(|seed| run(seed, Faults::On).err()).unwrap();
    assert_eq!(first(), first());
}

/// The other defects of transactions and indexes have fixed schedules in [`cases`].
#[test]
fn random_schedules_catch_planted_defects() {
    use Defect::*;
    let defects = [
        CommitByGuess,
        ForgetReservation,
        ReadPastReservation,
        FinishAnyVersion,
        RowLeftBehind,
        ClaimWithoutOwnerCheck,
        ForgetDecisionEarly,
        ProposeHalf,
        RefuseUnrecorded,
        CommitOnRepeat,
        CopyReplaces,
    ];
    let is_missed = |defect: &Defect| {
        PLANTED.set(Some(*defect));
        let caught = (0..100).find_map(|seed| Some((seed, run(seed, Faults::On).err()?)));
        println!("{defect:?}: {caught:?}");
        caught.is_none()
    };
    assert_eq!(Vec::from_iter(defects.into_iter().filter(is_missed)), []);
}

mod long {
    use super::{Faults, check_seeds};

    #[test]
    #[ignore = "slow: 500 schedules"]
    fn guarantees_hold_for_many_seeds() {
        check_seeds(100..500, Faults::On);
        check_seeds(100..200, Faults::Off);
    }
}
