//! One chaos run for each main kind of fault, for the README's test command. `clusters/slow/chaos.rs` has the others.
//!
//! This is a target of its own, so that the command need not compile all cluster tests.

use std::time::Duration;

use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::runner::{Plan, plan_passes};
use jepsen_tests::workload::{Through, Workload};

/// A round injects the fault at least once. Rounds repeat until enough requests have succeeded.
const ROUND: Duration = Duration::from_secs(8);

async fn passes(workload: Workload, nemesis: Nemesis, seed: u64) -> anyhow::Result<()> {
    plan_passes(Plan::new(workload, vec![nemesis], ROUND, seed)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listings_are_complete_while_nodes_come_and_go() -> anyhow::Result<()> {
    let plan = Plan::new(Workload::Scan, vec![Nemesis::Membership], ROUND, 14);
    plan_passes(Plan { through: Through::Client, ..plan }).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_are_linearizable_while_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Register, Nemesis::KillLeader, 11).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_serializable_across_partitions() -> anyhow::Result<()> {
    passes(Workload::Append, Nemesis::PartitionMajority, 12).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_items_outlive_a_loss_of_power() -> anyhow::Result<()> {
    passes(Workload::Set, Nemesis::PowerLossAll, 15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_indexes_hold_while_shards_split_and_merge() -> anyhow::Result<()> {
    passes(Workload::Mixed, Nemesis::Reshard, 51).await
}
