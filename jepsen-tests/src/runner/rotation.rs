//! One run for each row of the matrix. The seed picks its workload and its kind of client, so that many seeds cover
//! what the whole matrix does.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::matrix::{cell, rows};
use super::{Engine, Plan};
use crate::nemesis::Nemesis;
use crate::workload::{Through, Workload};

/// The runs for `seed`, on clusters with the `settings`. They do not depend on the machine. A fault that embedded
/// routers cannot meet gets separate ones.
pub fn rotation(length: Duration, seed: u64, settings: impl Fn(Plan) -> Plan) -> Vec<Plan> {
    let mut rng = StdRng::seed_from_u64(seed);
    // The workload that has waited longest is first, so that each gets its share of the rows.
    let mut waiting = Workload::ALL.to_vec();
    waiting.shuffle(&mut rng);
    // In a fixed order, a workload that fits few rows would always get the same ones.
    let mut order: Vec<_> = rows().enumerate().collect();
    order.shuffle(&mut rng);
    let mut plans = BTreeMap::new();
    for (number, row) in order {
        let seed = u64::from(rng.random::<u32>());
        let chosen = waiting.iter().find_map(|&workload| {
            let plan = settings(cell(workload, &row, length, seed)?);
            variants(plan).choose(&mut rng).cloned()
        });
        if let Some(plan) = chosen {
            waiting.retain(|workload| *workload != plan.workload);
            waiting.push(plan.workload);
            plans.insert(number, plan);
        }
    }
    plans.into_values().collect()
}

/// The plan with each kind of client that can run it, and that tests its settings.
fn variants(mut plan: Plan) -> Vec<Plan> {
    plan.embedded_router &= !plan.nemeses.iter().any(|nemesis| nemesis.needs_separate_routers());
    // Only `register` has readers that stay with an isolated leader, where a lease that lasts too long would show.
    let tests_leases = plan.lease_reads && plan.nemeses == [Nemesis::ClockDrift, Nemesis::PartitionMajority];
    // Only `ttl` judges closely when documents expire. The runs on sled give the other workloads their turn.
    let tests_expiry = plan.engine == Some(Engine::Fjall) && plan.nemeses == [Nemesis::WrongClock];
    [Through::Rest, Through::Client, Through::Direct]
        .into_iter()
        .filter(|_| !tests_expiry || plan.workload == Workload::Ttl)
        .filter(|through| !(plan.embedded_router && *through == Through::Direct))
        .filter(|through| !tests_leases || plan.workload == Workload::Register && *through == Through::Rest)
        .map(|through| Plan { through, ..plan.clone() })
        .filter(|plan| plan.conflict().is_none())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The settings of `.ci/full release-check`.
    const MODES: [fn(Plan) -> Plan; 3] = [sled, fjall, best];

    fn sled(plan: Plan) -> Plan {
        Plan { engine: Some(Engine::Sled), ..plan }
    }

    fn fjall(plan: Plan) -> Plan {
        Plan { engine: Some(Engine::Fjall), ..plan }
    }

    fn best(plan: Plan) -> Plan {
        Plan { embedded_router: true, lease_reads: true, ..fjall(plan).starting_small() }
    }

    fn plans(seed: u64, mode: fn(Plan) -> Plan) -> Vec<Plan> {
        rotation(Duration::from_secs(10), seed, mode)
    }

    #[test]
    fn every_fault_and_workload_can_run_in_every_mode_with_any_seed() {
        for mode in MODES {
            for seed in (0..100).chain([u64::MAX]) {
                let plans = plans(seed, mode);
                assert!(plans.iter().map(|plan| plan.nemeses.clone()).eq(rows()), "seed {seed}");
                assert_eq!(plans.iter().find_map(Plan::conflict), None, "seed {seed}");
                let workloads: BTreeSet<Workload> = plans.iter().map(|plan| plan.workload).collect();
                assert_eq!(workloads.len(), Workload::ALL.len(), "seed {seed}");
            }
        }
    }

    #[test]
    fn only_faults_of_separate_routers_depart_from_the_best_settings() {
        for plan in (0..100).flat_map(|seed| plans(seed, best)) {
            assert!(plan.engine == Some(Engine::Fjall) && plan.start_small && plan.lease_reads, "{plan:?}");
            let separate = matches!(plan.nemeses[..], [Nemesis::KillRouter | Nemesis::RouterLinks]);
            assert_eq!(plan.embedded_router, !separate, "{plan:?}");
            assert_ne!(plan.through, Through::Direct, "{plan:?}");
        }
    }

    #[test]
    fn leases_meet_clock_drift_with_readers_at_an_isolated_leader() {
        for seed in 0..100 {
            let is_wanted = |plan: &Plan| {
                plan.name() == "register/clock-drift,partition-majority" && plan.through == Through::Rest
            };
            assert!(plans(seed, best).iter().any(is_wanted), "seed {seed}");
        }
    }

    #[test]
    fn wrong_clocks_meet_expiry() {
        for seed in 0..100 {
            assert!(plans(seed, fjall).iter().any(|plan| plan.name() == "ttl/wrong-clock"), "seed {seed}");
        }
    }

    #[test]
    fn many_seeds_reach_the_whole_matrix_and_every_kind_of_client() {
        let plans: Vec<Plan> = (0..500).flat_map(|seed| plans(seed, sled)).collect();
        let names: BTreeSet<String> = plans.iter().map(Plan::name).collect();
        assert_eq!(names, crate::runner::matrix(Duration::ZERO, 0).map(|plan| plan.name()).collect());
        for through in [Through::Rest, Through::Client, Through::Direct] {
            for row in rows() {
                let plan = Plan { through, ..Plan::new(Workload::Set, row.clone(), Duration::ZERO, 0) };
                let reached = plans.iter().any(|plan| plan.through == through && plan.nemeses == row);
                assert_eq!(reached, plan.conflict().is_none(), "{row:?} through {through:?}");
            }
        }
    }

    #[test]
    fn a_seed_repeats_its_runs_and_another_does_not() {
        let commands = |seed| plans(seed, fjall).iter().map(Plan::command).collect::<BTreeSet<_>>();
        assert_eq!(commands(7), commands(7));
        assert!(commands(7).is_disjoint(&commands(8)));
    }
}
