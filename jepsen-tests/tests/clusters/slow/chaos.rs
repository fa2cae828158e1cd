//! Short runs of the chaos harness, besides those in `smoke.rs`. `cargo run -p jepsen-tests` makes longer ones.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use jepsen_tests::nemesis::Nemesis;
use jepsen_tests::runner::{Engine, Plan, plan_passes};
use jepsen_tests::workload::{Through, Workload};
use tempfile::TempDir;

use crate::size;

/// Of one round, which schedules at least one fault of each nemesis. Rounds repeat until the quota is met.
fn length() -> Duration {
    Duration::from_secs(size::pick(8, 15))
}

pub async fn passes(workload: Workload, nemeses: &[Nemesis], seed: u64) -> anyhow::Result<()> {
    passes_with(None, Through::Rest, workload, nemeses, seed).await.map(drop)
}

async fn passes_through(
    through: Through,
    workload: Workload,
    nemeses: &[Nemesis],
    seed: u64,
) -> anyhow::Result<()> {
    passes_with(None, through, workload, nemeses, seed).await.map(drop)
}

/// Answers the directory of the run's artefacts.
async fn passes_with(
    engine: Option<Engine>,
    through: Through,
    workload: Workload,
    nemeses: &[Nemesis],
    seed: u64,
) -> anyhow::Result<TempDir> {
    plan_passes(Plan { engine, through, ..Plan::new(workload, nemeses.to_vec(), length(), seed) }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_goes_on_until_it_has_its_quota() -> anyhow::Result<()> {
    // At this rate, one round has about four of the nine successes that the quota asks for.
    let plan = Plan::new(Workload::Set, vec![Nemesis::None], Duration::from_secs(3), 1);
    plan_passes(Plan { nodes: 1, shards: 1, callers: 1, rate: 1.2, ..plan }).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_consistent_while_meta_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Backup, &[Nemesis::KillMeta], 15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_miss_no_change_while_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Feed, &[Nemesis::KillLeader], 41).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_go_when_their_time_is_over_while_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Ttl, &[Nemesis::KillLeader], 20).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_writes_apply_once_over_lossy_links() -> anyhow::Result<()> {
    passes(Workload::Idempotent, &[Nemesis::LinkLoss], 13).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_with_an_old_map_lose_no_write_and_miss_no_document() -> anyhow::Result<()> {
    let plan = Plan::new(Workload::Register, vec![Nemesis::PartitionDefinitions], Duration::from_secs(4), 3);
    plan_passes(Plan { shards: 4, callers: 4, rate: 50.0, ..plan }).await.map(drop)
}

/// fjall once refused its directory here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_outlive_a_loss_of_power_with_the_other_engine() -> anyhow::Result<()> {
    passes_with(Some(Engine::Fjall), Through::Rest, Workload::Append, &[Nemesis::PowerLossAll], 2)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_cut_in_the_middle_count_once_while_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Counter, &[Nemesis::CutCallers, Nemesis::KillLeader], 15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_are_serializable_while_messages_overtake_each_other() -> anyhow::Result<()> {
    passes(Workload::Append, &[Nemesis::LinkReorder], 17).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sessions_of_the_client_read_their_own_writes_while_leaders_die() -> anyhow::Result<()> {
    passes_through(Through::Direct, Workload::Session, &[Nemesis::KillLeader], 18).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_as_fresh_as_they_say_while_clocks_drift_and_replicas_are_cut_off() -> anyhow::Result<()> {
    let nemeses = [Nemesis::ClockDrift, Nemesis::PartitionMajority];
    let artefacts = passes_with(None, Through::Rest, Workload::Stale, &nemeses, 7).await?;
    if cfg!(target_os = "linux") {
        let run = artefacts.path().join("stale-clock-drift+partition-majority-7");
        let met = wrong_times(&run.join("history.jsonl"))?;
        for kind in ["node", "router"] {
            let some = met.iter().any(|(process, times)| process.starts_with(kind) && *times > 0);
            assert!(some, "no {kind} was told a wrong time: {met:?}");
        }
    }
    Ok(())
}

/// How often processes were told a wrong time, in faults of clocks.
fn wrong_times(history: &Path) -> anyhow::Result<Vec<(String, u64)>> {
    let mut met = Vec::new();
    for line in std::fs::read_to_string(history)?.lines() {
        let record: serde_json::Value = serde_json::from_str(line)?;
        let of_clocks = record.get("f").and_then(|f| f.as_str()).is_some_and(|f| f.starts_with("clock-"));
        if let Some(times) = record.pointer("/value/met/times").filter(|_| of_clocks) {
            met.extend(serde_json::from_value::<BTreeMap<String, u64>>(times.clone())?);
        }
    }
    Ok(met)
}

/// Most clocks can be hours wrong, so nodes start with a wrong time and step back from it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_has_expired_stays_away_while_clocks_jump_and_leaders_die() -> anyhow::Result<()> {
    passes(Workload::Ttl, &[Nemesis::ClockJump, Nemesis::KillLeader], 7).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_are_atomic_while_coordinators_die() -> anyhow::Result<()> {
    passes(Workload::Transfer, &[Nemesis::KillLeader], 21).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unique_values_have_one_owner_while_coordinators_pause() -> anyhow::Result<()> {
    passes(Workload::Claims, &[Nemesis::PauseLeader], 22).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_and_partial_unique_indexes_hold_while_coordinators_pause() -> anyhow::Result<()> {
    let plan = Plan::new(Workload::Rules, vec![Nemesis::PauseLeader], Duration::from_secs(4), 24);
    plan_passes(Plan { shards: 4, callers: 4, rate: 50.0, ..plan }).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_indexes_share_a_cluster_while_coordinators_die() -> anyhow::Result<()> {
    passes(Workload::Mixed, &[Nemesis::KillLeader], 23).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watchers_miss_no_change_while_shards_split_and_merge() -> anyhow::Result<()> {
    passes(Workload::Feed, &[Nemesis::Reshard], 52).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_end_once_while_shards_split_and_merge() -> anyhow::Result<()> {
    passes(Workload::Queue, &[Nemesis::Reshard], 53).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_are_consistent_while_shards_split_and_merge() -> anyhow::Result<()> {
    passes(Workload::Backup, &[Nemesis::Reshard], 54).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resent_writes_apply_once_while_meta_leaders_die_in_splits_and_merges() -> anyhow::Result<()> {
    passes(Workload::Idempotent, &[Nemesis::Reshard, Nemesis::KillMeta], 55).await
}

/// The seed makes the restored cluster a single node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_features_agree_through_a_split_a_merge_a_move_and_a_restore() -> anyhow::Result<()> {
    let plan = Plan::new(Workload::Combined, vec![Nemesis::None], Duration::from_secs(3), 65);
    plan_passes(Plan { shards: 4, callers: 6, rate: 100.0, ..plan }).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registers_are_linearizable_with_one_shard_embedded_routers_and_leases() -> anyhow::Result<()> {
    let plan = Plan::new(Workload::Register, vec![Nemesis::PauseLeader], length(), 68).starting_small();
    plan_passes(Plan { embedded_router: true, lease_reads: true, ..plan }).await.map(drop)
}
