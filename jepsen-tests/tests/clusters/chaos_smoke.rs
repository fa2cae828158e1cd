//! One chaos run for each main kind of fault, in the README's test command. `chaos` has the others.

use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::workload::Workload;

use crate::slow::chaos::passes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_are_linearizable_while_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Register, &[Nemesis::KillLeader], 11).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_serializable_across_partitions() -> anyhow::Result<()> {
    passes(Workload::Append, &[Nemesis::PartitionMajority], 12).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_items_outlive_a_loss_of_power() -> anyhow::Result<()> {
    passes(Workload::Set, &[Nemesis::PowerLossAll], 15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_indexes_hold_while_shards_split_and_merge() -> anyhow::Result<()> {
    passes(Workload::Mixed, &[Nemesis::Reshard], 51).await
}
