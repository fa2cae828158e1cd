//! The simulation itself: seeds repeat, promises hold, and planted defects and a disk that lies are found out.

#![expect(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic where it does not hold")]

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::{Value, json};

/// The outcome of each seed.
fn run(seeds: &str, more: &[&str]) -> BTreeMap<u64, Value> {
    run_with(None, seeds, more)
}

fn run_with(defect: Option<&str>, seeds: &str, more: &[&str]) -> BTreeMap<u64, Value> {
    let mut simulation = Command::new(env!("CARGO_BIN_EXE_borough-simulation"));
    simulation.envs(defect.map(|name| ("JEPSEN_DEFECT", name)));
    let output = simulation.args(["--json", "--seeds", seeds]).args(more).output().unwrap();
    let lines = String::from_utf8(output.stdout).unwrap();
    let outcomes = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    let outcomes: BTreeMap<u64, Value> =
        outcomes.map(|outcome| (outcome["seed"].as_u64().unwrap(), outcome)).collect();
    assert!(!outcomes.is_empty(), "{}", String::from_utf8_lossy(&output.stderr));
    outcomes
}

#[test]
fn a_seed_does_the_same_each_time_and_another_does_not() {
    let (first, second) = (run("7..8", &[]), run("7..8", &[]));
    assert_eq!(first, second);
    assert!(first[&7]["events"].as_u64().unwrap() > 1000, "{first:?}");
    assert_ne!(first[&7]["hash"], first[&8]["hash"]);
}

#[test]
fn schedules_keep_every_promise() {
    let outcomes = run("1..24", &[]);
    assert_eq!(outcomes.len(), 24);
    let broken: Vec<&Value> =
        outcomes.values().filter(|outcome| !outcome["violations"].as_array().unwrap().is_empty()).collect();
    assert!(broken.is_empty(), "{broken:#?}");
    let sum = |name: &str| outcomes.values().map(|outcome| outcome[name].as_u64().unwrap()).sum::<u64>();
    assert!(sum("calls_ok") > 13_000 && sum("transfers") > 1200 && sum("faults") > 200, "{outcomes:#?}");
    assert!(sum("new_shards") > 10, "{outcomes:#?}");
    assert!(outcomes.values().any(|outcome| outcome["takeovers"] != json!([])), "{outcomes:#?}");
}

#[test]
fn schedules_keep_every_promise_with_leases_and_vouches() {
    let outcomes = run("1..3", &["--lease-reads", "--vouch"]);
    assert_eq!(outcomes.len(), 3);
    for outcome in outcomes.values() {
        assert_eq!(outcome["violations"], json!([]), "{outcome}");
    }
}

#[test]
#[ignore = "slow: eight long schedules"]
fn shards_are_taken_over_whenever_doctor_promises_it() {
    let outcomes = run("1..8", &["--takeovers"]);
    assert!(outcomes.values().all(|outcome| outcome["violations"] == json!([])), "{outcomes:#?}");
    let takeovers: Vec<_> =
        outcomes.values().flat_map(|outcome| outcome["takeovers"].as_array().unwrap()).collect();
    assert!(takeovers.len() >= 12, "{takeovers:?}");
    for kind in ["split", "merge", "rebalance"] {
        let is_during = |takeover: &&Value| takeover["during"].as_array().unwrap().contains(&json!(kind));
        assert!(takeovers.iter().any(is_during), "none during a {kind}: {takeovers:?}");
    }
}

#[test]
#[ignore = "slow: eight long schedules"]
fn a_revival_loses_only_what_it_reports() {
    let outcomes = run("1..8", &["--revivals"]);
    assert!(outcomes.values().all(|outcome| outcome["violations"] == json!([])), "{outcomes:#?}");
    for count in
        ["lost_inside", "lost_outside", "partial", "coordinated", "taken_part", "duplicates", "returned"]
    {
        let has_some = |outcome: &Value| outcome["loss"][count].as_u64().unwrap() > 0;
        assert!(outcomes.values().any(has_some), "no schedule has {count}: {outcomes:#?}");
    }
    assert!(outcomes.values().all(|outcome| outcome["loss"]["served_meanwhile"] != 0), "{outcomes:#?}");
    // A quarter of the schedules have short logs.
    let excused = outcomes.values().filter(|outcome| outcome["loss"]["unlisted"] != 0).count();
    assert!(excused * 4 <= outcomes.len(), "{excused} reports omit partial transactions: {outcomes:#?}");
}

#[test]
fn a_deposed_leader_serves_no_stale_read() {
    for scene in ["isolation", "restart", "transfer", "freeze", "members", "vouch", "minority"] {
        let outcome = &run("1", &["--scene", scene])[&1];
        assert_eq!(outcome["violations"], json!([]), "{scene}: {outcome}");
        assert!(outcome["shown"].as_u64().unwrap() > 0, "{scene} has tested nothing: {outcome}");
    }
}

/// This also shows that the schedules have local splits.
#[cfg(feature = "defects")]
#[test]
#[ignore = "slow: a dozen schedules"]
fn seeds_that_lose_documents_are_found_out() {
    let outcomes = run_with(Some("seed-loses-documents"), "1..12", &[]);
    assert!(outcomes.values().any(|outcome| outcome["violations"] != json!([])), "{outcomes:#?}");
}

/// Whether any of `seeds` has a violation that contains `text`.
#[cfg(feature = "defects")]
fn is_found_out(defect: &str, mut seeds: impl Iterator<Item = u64>, more: &[&str], text: &str) -> bool {
    seeds.any(|seed| {
        run_with(Some(defect), &seed.to_string(), more)[&seed]["violations"].to_string().contains(text)
    })
}

#[cfg(feature = "defects")]
#[test]
#[ignore = "slow: schedules until all three defects have shown"]
fn replicas_that_cannot_take_over_are_found_out() {
    for (defect, first) in [("ignore-backlog", 2), ("count-empty-replica", 3), ("ignore-slow-disk", 1)] {
        assert!(is_found_out(defect, (first..30).step_by(2), &["--takeovers"], "no takeover"), "{defect}");
    }
}

#[cfg(feature = "defects")]
#[test]
#[ignore = "slow: schedules until the defect has shown"]
fn documents_that_were_cached_before_a_snapshot_are_found_out() {
    assert!(is_found_out("cache-outlives-snapshot", 1..30, &[], "hold other bytes"));
}

/// A scene almost always catches its defect. The seed can delay a pre-vote, so up to three are tried.
#[cfg(feature = "defects")]
#[test]
fn the_defects_of_leases_and_vouches_are_found_out() {
    for (defect, scene) in [
        ("break-promise", "isolation"),
        ("long-lease", "isolation"),
        ("lease-across-members", "members"),
        ("forget-promise", "restart"),
        ("transfer-with-lease", "transfer"),
        ("lease-for-claims", "freeze"),
        ("reuse-vouch", "vouch"),
        ("share-vouch", "vouch"),
        ("trust-any-vouch", "vouch"),
        ("vouch-is-quorum", "minority"),
    ] {
        let mut told = Vec::new();
        let is_found = ["1", "2", "3"].into_iter().any(|seed| {
            told.extend(run_with(Some(defect), seed, &["--scene", scene]).into_values());
            told.iter()
                .any(|outcome| outcome["violations"][0].as_str().is_some_and(|it| it.starts_with("stale")))
        });
        assert!(is_found, "{defect}: {told:#?}");
    }
}

#[test]
fn a_schedule_that_cannot_be_run_is_no_violation_and_no_success() {
    // Its process ends at the first byte that it writes to a file.
    let mut shell = Command::new("sh");
    let command = "ulimit -f 0; exec \"$0\" --json --seeds 7";
    let output = shell.args(["-c", command, env!("CARGO_BIN_EXE_borough-simulation")]).output().unwrap();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let outcome: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(outcome["seed"], 7);
    assert!(outcome["error"].as_str().unwrap().contains("signal"), "{outcome}");
}

mod long {
    use super::{json, run};

    /// Random faults seldom show this, because other replicas still have the write.
    #[test]
    #[ignore = "slow: up to seventeen schedules"]
    fn disks_that_acknowledge_before_they_have_written_are_found_out() {
        assert_eq!(run("1", &["--blackouts"])[&1]["violations"], json!([]));
        let mut violations = Vec::new();
        for seed in 1..=16 {
            let outcome = &run(&seed.to_string(), &["--blackouts", "--lying-disks"])[&seed];
            violations.extend(outcome["violations"].as_array().unwrap().clone());
            if violations.iter().any(|violation| violation.as_str().unwrap().starts_with("lost")) {
                return;
            }
        }
        panic!("no acknowledged write was missed: {violations:#?}");
    }
}
