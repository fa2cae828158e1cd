//! Short chaos runs with operator mistakes: copied data directories, changed addresses and wrong firewall rules.

use std::time::Duration;

use anyhow::ensure;
use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::runner::{Plan, Report, Verdict, run};
use jepsen_tests::workload::Workload;

/// Enough for one fault to begin. It then runs through all its variants under load.
const LENGTH: Duration = Duration::from_secs(4);

fn plan(workload: Workload, nemesis: Nemesis) -> Plan {
    Plan { shards: 3, callers: 6, rate: 100.0, ..Plan::new(workload, vec![nemesis], LENGTH, 1) }
}

async fn expect(plan: Plan, expected: fn(&Report) -> bool) -> anyhow::Result<()> {
    let artefacts = tempfile::tempdir()?;
    let report = Box::pin(run(&Plan { artefacts: Some(artefacts.path().to_owned()), ..plan })).await;
    println!("{report}");
    ensure!(expected(&report), "{report}\nkept: {}", artefacts.keep().display());
    Ok(())
}

fn passed(report: &Report) -> bool {
    report.verdict == Verdict::Passed
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copied_directories_are_refused_and_lose_no_writes() -> anyhow::Result<()> {
    expect(plan(Workload::Set, Nemesis::CopiedDirectory), passed).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_harness_catches_a_copy_that_replaces_the_live_node() -> anyhow::Result<()> {
    let plan = Plan { defect: Some("copy-wins".to_owned()), ..plan(Workload::Set, Nemesis::CopiedDirectory) };
    expect(plan, |report| match &report.verdict {
        Verdict::Violation(why) => {
            why.contains("exited unexpectedly") || why.contains("the copy was not refused")
        }
        Verdict::Passed | Verdict::Broken(_) | Verdict::Skipped(_) => false,
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_stay_linearizable_when_nodes_change_addresses() -> anyhow::Result<()> {
    expect(plan(Workload::Register, Nemesis::NewAddresses), passed).await
}

/// Only Linux routes all of 127.0.0.0/8, which the proxies need.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_while_routers_cannot_reach_a_leader() -> anyhow::Result<()> {
    expect(plan(Workload::Register, Nemesis::RouterLinks), passed).await
}
