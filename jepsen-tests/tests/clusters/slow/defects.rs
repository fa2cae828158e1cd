//! The harness finds what it is there to find: nodes that break a rule on purpose do not pass.
//!
//! The binary has the defects built in (the feature `defects`, node/storage/src/fault/defect.rs), and each run tells all nodes to have one.
//! Whether a fault meets a call in the moment that shows it is chance, so a defect has a few seeds to show itself.

use std::time::Duration;

use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::runner::{Plan, Verdict, run};
use jepsen_tests::workload::Workload;

const LENGTH: Duration = Duration::from_secs(12);
const SEEDS: std::ops::RangeInclusive<u64> = 1..=12;

/// What a disk that lacks what was acknowledged shows: a node refuses its directory, or items are gone.
const LOST: &[&str] = &["data directory", "set: INVALID"];

/// Finds the defect in one of the seeds; what was said must contain one of `told`.
async fn found(defect: &str, workload: Workload, nemeses: &[Nemesis], told: &[&str]) -> anyhow::Result<()> {
    found_in(Plan::new(workload, nemeses.to_vec(), LENGTH, 0), defect, told).await
}

async fn found_in(plan: Plan, defect: &str, told: &[&str]) -> anyhow::Result<()> {
    let mut passed = Vec::new();
    for seed in SEEDS {
        let artefacts = tempfile::tempdir()?;
        let plan = Plan {
            artefacts: Some(artefacts.path().to_owned()),
            defect: Some(defect.to_owned()),
            seed,
            ..plan.clone()
        };
        let report = Box::pin(run(&plan)).await;
        match &report.verdict {
            Verdict::Violation(why) => {
                println!("{defect}: found with seed {seed}: {}", why.lines().next().unwrap_or_default());
                anyhow::ensure!(
                    told.iter().any(|told| why.contains(told)),
                    "{defect}: found by something else than {told:?}: {report}"
                );
                return Ok(());
            }
            Verdict::Passed => passed.push(seed),
            Verdict::Skipped(_) if !cfg!(target_os = "linux") => return Ok(()),
            Verdict::Skipped(_) | Verdict::Broken(_) => anyhow::bail!("{defect}: {report}"),
        }
    }
    anyhow::bail!("{defect} was not found with seeds {passed:?}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_acknowledgements_before_fsync() -> anyhow::Result<()> {
    found("answer-before-sync", Workload::Set, &[Nemesis::PowerLossAll], LOST).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detects_a_stale_cache() -> anyhow::Result<()> {
    found("stale-cache", Workload::Register, &[Nemesis::None], &["INVALID"]).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_missing_directory_fsync() -> anyhow::Result<()> {
        found("skip-directory-sync", Workload::Set, &[Nemesis::PowerLossAll], LOST).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_reads_without_a_quorum() -> anyhow::Result<()> {
        // Few keys, so that those who read through the router that is cut off with the leader find the ones that it leads.
        let length = Duration::from_secs(15);
        let plan =
            Plan { shards: 6, ..Plan::new(Workload::Register, vec![Nemesis::PartitionMajority], length, 0) };
        found_in(plan, "read-without-quorum", &["linearizable: INVALID"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_entries_applied_twice() -> anyhow::Result<()> {
        found("apply-twice", Workload::Register, &[Nemesis::None], &["INVALID"]).await?;
        // What is added is there before anybody has added it.
        found("apply-twice", Workload::Set, &[Nemesis::None], &["there before"]).await?;
        found("apply-twice", Workload::Scan, &[Nemesis::None], &["there before"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_idempotency_keys_lost_in_a_move() -> anyhow::Result<()> {
        // Of few shards, so that each writes more than the log that it keeps, and newcomers are sent a snapshot.
        let plan =
            Plan { shards: 2, ..Plan::new(Workload::Idempotent, vec![Nemesis::Membership], LENGTH, 0) };
        found_in(plan, "forget-requests", &["INVALID"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_broken_cuts_and_restores() -> anyhow::Result<()> {
        // Half a transaction in the restored cut also fails the restore's own checks.
        let torn = &["backup: INVALID", "was applied again"];
        for defect in ["cut-without-gate", "cut-without-confirm", "cut-with-open-decision", "tell-and-open"] {
            found(defect, Workload::Backup, &[Nemesis::None], torn).await?;
        }
        found("install-old-page", Workload::Backup, &[Nemesis::None], &["wrong document count"]).await?;
        found("reuse-versions", Workload::Backup, &[Nemesis::None], &["a version may repeat"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_ignored_session_tokens() -> anyhow::Result<()> {
        found("forget-session", Workload::Session, &[Nemesis::LinkDelay], &["session: INVALID"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_ignored_staleness_bounds() -> anyhow::Result<()> {
        found("forget-staleness", Workload::Stale, &[Nemesis::PartitionMajority], &["stale: INVALID"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_forgotten_lease() -> anyhow::Result<()> {
        found("forget-lease", Workload::Queue, &[Nemesis::None], &["overlapping leases"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_missing_and_phantom_change_events() -> anyhow::Result<()> {
        found("skip-change", Workload::Feed, &[Nemesis::None], &["lost event"]).await?;
        found("tell-aborted", Workload::Feed, &[Nemesis::None], &["phantom event", "wrong event"]).await?;
        found("finish-at-version", Workload::Feed, &[Nemesis::None], &["lost event", "watchers disagree"])
            .await?;
        found("trim-silently", Workload::Feed, &[Nemesis::None], &["watchers disagree at stalled"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_ignored_epochs() -> anyhow::Result<()> {
        found("ignore-epoch", Workload::Set, &[Nemesis::Membership], &["answer at an older epoch"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_return_to_an_older_map() -> anyhow::Result<()> {
        found("older-maps", Workload::Set, &[Nemesis::Membership], &["epoch went back"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_reads_that_ignore_locks() -> anyhow::Result<()> {
        found("read-past-reservation", Workload::Transfer, &[Nemesis::LinkReorder], &["transfer: INVALID"])
            .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_retry_that_commits_again() -> anyhow::Result<()> {
        found("commit-on-repeat", Workload::Transfer, &[Nemesis::LinkReorder], &["transfer: INVALID"]).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_forgotten_rejection() -> anyhow::Result<()> {
        // A later retry shows it, or a simultaneous one.
        let told = ["retry with a different result", "one key has two results"];
        found("refuse-unrecorded", Workload::Transfer, &[Nemesis::None], &told).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_stale_index_entries() -> anyhow::Result<()> {
        found("row-left-behind", Workload::Indexed, &[Nemesis::None], &["indexed: INVALID", "indexes differ"])
            .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_missing_global_rows() -> anyhow::Result<()> {
        let told = &["missed item", "indexes differ"];
        found("stale-global-rows", Workload::Indexed, &[Nemesis::None], told).await?;
        found("build-skips-global-rows", Workload::Indexed, &[Nemesis::None], told).await?;
        found("read-past-global-row", Workload::Indexed, &[Nemesis::LinkReorder], told).await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow: up to twelve chaos runs"]
    async fn detects_a_value_taken_from_its_owner() -> anyhow::Result<()> {
        found(
            "claim-without-owner-check",
            Workload::Claims,
            &[Nemesis::None],
            &["claims: INVALID", "indexes differ"],
        )
        .await
    }
}
