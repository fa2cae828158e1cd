//! Fixed schedules, for limits and for races that random ones rarely reach.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, ensure};
use borough_node_storage::fault::defect::{Defect, PLANTED};
use borough_proto::wire::index_task::Task;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, FaultCode, OpStatus, Outcome, Txn};
use borough_state::UNITS_MAX;
use borough_state::tests::{check, command, put, statuses, ttl, unit};
use borough_state::txn::{locks_of, step_unit};
use prost::Message;
use tokio::time::Instant;

use super::cluster::{Cluster, Replica, SHARDS, in_ms, sleep_ms};
use super::workload::{
    EMAIL_INDEX, call, create_index, email_index, locked_read, maintain_indexes, read, recover, simulate,
};
use crate::shard::locks::Purpose;
use crate::transactions::{Host, backfill, coordinator, recovery};

const ADA: &str = r#"{"email":"ada"}"#;

fn step(nonce: u64, kind: Kind, ops: Vec<wire::Op>) -> wire::Unit {
    wire::Unit { ops, ..step_unit(Txn { nonce, expires_ms: u64::MAX }, kind) }
}

fn log_of(cluster: &Cluster, shard: usize) -> Vec<wire::Command> {
    cluster.shards[shard]
        .lock()
        .log
        .iter()
        .map(|(_, entry)| wire::Command::decode(entry.clone()).unwrap())
        .collect()
}

/// The schedule must pass, and must fail with the defect.
fn catches(defect: Defect, schedule: impl AsyncFn(&Arc<Cluster>) -> Result<()>) {
    simulate(0, &schedule).unwrap();
    PLANTED.set(Some(defect));
    println!("{}", simulate(0, &schedule).unwrap_err());
}

async fn write(cluster: &Arc<Cluster>, op: wire::Op) -> Result<()> {
    call(cluster, vec![unit(vec![op])]).await.map(drop)
}

/// Runs `meanwhile` after shard 0 has prepared `op` and before shard 1 commits it.
async fn before_commit(
    cluster: &Arc<Cluster>,
    op: wire::Op,
    meanwhile: impl Future<Output = ()>,
) -> Result<()> {
    let (coordinator, own) = (cluster.leader(1), put(&cluster.id_in(1, "own"), "{}"));
    let ahead = coordinator.machine().locks.request(
        Instant::now(),
        Purpose::Prepare,
        locks_of(&unit(vec![own.clone()])),
    );
    let interfere = async {
        sleep_ms(20).await;
        assert_eq!(cluster.leader(0).machine().locks.table().prepared.len(), 1);
        meanwhile.await;
        drop(ahead);
    };
    futures::join!(call(cluster, vec![unit(vec![own, op])]), interfere).0?;
    sleep_ms(50).await;
    Ok(())
}

async fn build_index(cluster: &Arc<Cluster>) {
    create_index(cluster);
    for shard in 0..SHARDS {
        maintain_indexes(cluster.leader(shard)).await.unwrap();
    }
}

#[test]
fn a_coordinator_that_leads_again_cannot_commit_what_was_aborted() {
    catches(Defect::NoFence, async |cluster| {
        let abort = async {
            cluster.change_leader(1, false);
            recover(cluster.leader(0)).await;
            cluster.change_leader(1, false);
        };
        before_commit(cluster, put(&cluster.id_in(0, "a"), "{}"), abort).await
    });
}

#[test]
fn a_transaction_aborts_if_a_participant_was_given_up_after_its_prepare() {
    simulate(0, async |cluster| {
        let (leader, own) = (cluster.leader(1), put(&cluster.id_in(1, "own"), "{}"));
        let ahead = leader.machine().locks.request(
            Instant::now(),
            Purpose::Prepare,
            locks_of(&unit(vec![own.clone()])),
        );
        let give_up = async {
            sleep_ms(20).await;
            assert_eq!(cluster.leader(0).machine().locks.table().prepared.len(), 1);
            let mut map = cluster.map.load().wire().clone();
            map.resharding.get_or_insert_default().revived.push(wire::ShardInfo::default());
            cluster.map.store(Arc::new(map.try_into().unwrap()));
            drop(ahead);
        };
        let both = command(0, vec![unit(vec![own, put(&cluster.id_in(0, "a"), "{}")])]);
        let (written, ()) = futures::join!(coordinator::write(&leader, both, in_ms(1000)), give_up);
        ensure!(written.is_err_and(|fault| fault.outcome() == Outcome::NotApplied));
        sleep_ms(50).await;
        ensure!(cluster.leader(0).machine().locks.table().prepared.is_empty());
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_backfill_waits_for_prepares_that_are_older_than_its_index() {
    catches(Defect::BuildSkipsReserved, async |cluster| {
        before_commit(cluster, put(&cluster.id_in(0, "a"), ADA), build_index(cluster)).await?;
        build_index(cluster).await;
        ensure!(cluster.oracle.lock().unique);
        Ok(())
    });
}

/// Builds the index in `round`, which only shard 0 learns if it is not the first.
async fn enter_round(cluster: &Arc<Cluster>, round: u32) {
    let indexes = vec![wire::IndexInfo { round, ..email_index() }];
    let map = wire::ClusterMap { indexes, ..cluster.map.load().wire().clone() };
    cluster.map.store(Arc::new(map.try_into().unwrap()));
    for shard in 0..SHARDS {
        maintain_indexes(cluster.leader(shard)).await.unwrap();
    }
    backfill::sync_rounds(&cluster.leader(0)).await.unwrap();
}

#[test]
fn a_transaction_with_a_misfit_is_awaited_or_held_by_an_even_round() {
    let schedule = async |cluster: &Arc<Cluster>| {
        let misfit = |name| put(&cluster.id_in(0, name), r#"{"email":7}"#);
        let state = || {
            let indexes = cluster.leader(0).machine().indexes.load_full();
            indexes.get(1, EMAIL_INDEX).map(|index| (index.info.awaits_prepares, index.violations))
        };
        enter_round(cluster, 1).await;
        let hold = async {
            enter_round(cluster, 2).await;
            assert_eq!(state(), Some((true, 0)));
        };
        before_commit(cluster, misfit("a"), hold).await?;
        enter_round(cluster, 2).await;
        assert_eq!(state(), Some((false, 1)));

        let release = async {
            sleep_ms(200).await;
            assert_eq!(state(), Some((false, 1)));
            enter_round(cluster, 3).await;
        };
        let [remote, local] =
            [1, 0].map(|shard| unit(vec![put(&cluster.id_in(shard, "c"), "{}"), misfit(["b", "d"][shard])]));
        let (remote, local, ()) =
            futures::join!(call(cluster, vec![remote]), call(cluster, vec![local]), release);
        assert_eq!([remote?, local?], [[Some(true)]; 2]);
        sleep_ms(50).await;
        assert_eq!(state(), Some((false, 3)));
        Ok(())
    };
    simulate(0, schedule).unwrap();
}

#[test]
fn nobody_sees_a_document_expire_before_its_check_commits() {
    for by_read in [true, false] {
        PLANTED.set(None);
        catches(Defect::TrustClocks, async |cluster| {
            let id = cluster.id_in(0, "a");
            write(cluster, ttl(put(&id, "{}"), 100)).await?;
            let observe = async {
                sleep_ms(150).await;
                if by_read { read(cluster, &id).await } else { write(cluster, check(&id)).await }
            };
            futures::try_join!(before_commit(cluster, check(&id), sleep_ms(200)), observe).map(drop)
        });
    }
}

#[test]
fn an_expired_owner_must_claim_its_value_again() {
    catches(Defect::ExpiredOwnerCounts, async |cluster| {
        build_index(cluster).await;
        write(cluster, ttl(put("first", ADA), 10)).await?;
        sleep_ms(20).await;
        write(cluster, put("second", ADA)).await?;
        write(cluster, put("first", ADA)).await
    });
}

#[tokio::test(start_paused = true)]
async fn a_document_that_stays_locked_is_contended_and_nothing_is_applied() {
    let cluster = Cluster::new(0);
    let [locked, beside, remote] =
        [(0, "a"), (0, "b"), (1, "c")].map(|(shard, id)| put(&cluster.id_in(shard, id), "{}"));
    cluster.append(0, &command(0, vec![step(1, Kind::Prepare(2), vec![locked.clone()])]));
    for ops in [vec![locked.clone()], vec![locked.clone(), remote.clone()], vec![remote, locked.clone()]] {
        let fault = cluster.write(command(0, vec![unit(ops)]), in_ms(5000)).await.unwrap_err();
        assert_eq!((fault.code(), fault.outcome()), (FaultCode::Contended, Outcome::NotApplied));
    }
    assert!((0..SHARDS).all(|shard| cluster.leader(shard).machine().header().documents == 0));
    for op in [beside, locked] {
        let (reply, _) = cluster.write(command(0, vec![unit(vec![op])]), in_ms(100)).await.unwrap();
        assert_eq!(statuses(&reply.units[0]), [OpStatus::Created]);
        recover(cluster.leader(0)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_prepare_without_a_reply_is_not_committed() {
    let cluster = Cluster::new(0);
    cluster.empty_replies.store(true, Relaxed);
    let ops = [0, 1].map(|shard| put(&cluster.id_in(shard, "a"), "{}"));
    let fault = cluster.write(command(0, vec![unit(ops.to_vec())]), in_ms(5000)).await.unwrap_err();
    assert_eq!((fault.code(), fault.outcome()), (FaultCode::Internal, Outcome::NotApplied));
    sleep_ms(100).await;
    for machine in [0, 1].map(|shard| cluster.leader(shard).replica.machine) {
        assert_eq!((machine.header().documents, machine.locks.table().lock_count()), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_follows_its_documents_when_a_participant_is_replaced() {
    let cluster = Cluster::new(0);
    let ops = [0, 1, 2].map(|shard| put(&cluster.id_in(shard, "a"), "{}"));
    // The coordinator's map still has the shard that shard 2 has replaced.
    let current = cluster.map.load_full();
    let mut outdated = current.wire().clone();
    outdated.shards[2].id = 9;
    cluster.map.store(Arc::new(outdated.try_into().unwrap()));
    let update = async {
        sleep_ms(50).await;
        cluster.map.store(current);
    };
    let (written, ()) =
        tokio::join!(cluster.write(command(0, vec![unit(ops.to_vec())]), in_ms(5000)), update);
    assert_eq!(statuses(&written.unwrap().0.units[0]), [OpStatus::Created; 3]);
    sleep_ms(50).await;
    assert!((0..SHARDS).all(|shard| cluster.leader(shard).machine().header().documents == 1));
}

#[tokio::test(start_paused = true)]
async fn a_locked_read_returns_documents_within_its_limit_and_logs_none() {
    let (cluster, large) = (Cluster::new(0), format!(r#"{{"text":"{}"}}"#, "x".repeat(1000)));
    let ids = [0, 1, 2].map(|shard| cluster.id_in(shard, "a"));
    for (id, body) in ids.iter().zip(["{}", ADA, &large]) {
        write(&cluster, put(id, body)).await.unwrap();
    }
    let request = command(0, vec![unit(ids.iter().map(|id| locked_read(id)).collect())]);
    let (reply, _) = cluster.write(request, in_ms(1000)).await.unwrap();
    assert_eq!(Vec::from_iter(reply.units[0].ops.iter().map(|op| op.document.clone())), ["{}", ADA, ""]);
    assert!(!format!("{:?}", log_of(&cluster, 0)).contains("email"));
}

#[tokio::test(start_paused = true)]
async fn only_the_final_value_of_a_document_must_be_unique() {
    let (cluster, bob) = (Cluster::new(0), r#"{"email":"bob"}"#);
    build_index(&cluster).await;
    write(&cluster, put("owner", ADA)).await.unwrap();
    for (first, last, status) in [(ADA, bob, OpStatus::Replaced), (bob, ADA, OpStatus::Taken)] {
        let request = command(0, vec![unit(vec![put("a", first), put("a", last)])]);
        assert_eq!(statuses(&cluster.write(request, in_ms(1000)).await.unwrap().0.units[0])[1], status);
    }
}

#[test]
fn a_locked_read_is_bounded_and_cannot_write() {
    let validate = |ops| borough_state::validate(&command(0, vec![unit(ops)]));
    validate(vec![locked_read("a"), locked_read("b")]).unwrap();
    assert!(validate(vec![locked_read("a"), put("b", "{}")]).unwrap_err().contains("cannot have writes"));
    let action = Some(wire::op::Action::Check(wire::Check { return_bytes_max: u32::MAX }));
    assert!(validate(vec![wire::Op { action, ..check("a") }]).unwrap_err().contains("the limit is"));
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_commit_records_is_closed_in_bounded_entries() {
    let cluster = Cluster::new(0);
    let commit =
        wire::Commit { participants: vec![wire::Participant { shard: 1, entry: 1 }], ..Default::default() };
    for nonce in 0..=2 * UNITS_MAX as u64 {
        cluster.append(0, &command(0, vec![step(nonce, Kind::Commit(commit.clone()), Vec::new())]));
    }
    recovery::close_records(&cluster.leader(0)).await.unwrap();
    // A commit drops finished records too.
    call(&cluster, vec![unit(vec![check(&cluster.id_in(0, "a")), check(&cluster.id_in(1, "a"))])])
        .await
        .unwrap();
    sleep_ms(50).await;
    recovery::close_records(&cluster.leader(0)).await.unwrap();
    assert!(cluster.leader(0).machine().locks.table().decisions.is_empty());
    for entry in [0, 1].into_iter().flat_map(|shard| log_of(&cluster, shard)) {
        assert!(entry.units.len().max(entry.forget.len()) <= UNITS_MAX);
    }
}

/// Otherwise a backfill could start without waiting for the prepare.
#[test]
fn an_index_is_published_after_the_locks_that_precede_it() {
    let prepare = command(0, vec![step(1, Kind::Prepare(1), vec![put("a", ADA)])]);
    let index_task = Some(Box::new(wire::IndexTask { task: Some(Task::Define(email_index())) }));
    let define = wire::Command { index_task, ..Default::default() };
    let log = [(1, prepare.encode_to_vec().into()), (2, define.encode_to_vec().into())];
    let mut replica = Replica::new();
    let machine = Arc::clone(&replica.machine);
    std::thread::scope(|scope| {
        // Stops apply just before it publishes the locks.
        let _table = machine.locks.table();
        let applying = scope.spawn(|| replica.catch_up(&log));
        while machine.writes.load(Relaxed) == 0 && !applying.is_finished() {
            std::thread::yield_now();
        }
        assert!(machine.indexes.load().is_empty());
    });
    assert!(!machine.indexes.load().is_empty() && machine.locks.in_use());
}

#[tokio::test(start_paused = true)]
async fn the_rehearsal_of_large_documents_waits_for_memory() {
    let (cluster, large) = (Cluster::new(0), format!(r#"{{"text":"{}"}}"#, "x".repeat(300_000)));
    let ids = [0, 1].map(|shard| cluster.id_in(shard, "a"));
    write(&cluster, put(&ids[0], &large)).await.unwrap();
    let request = || command(0, vec![unit(ids.iter().map(|id| put(id, "{}")).collect())]);
    let Replica { machine, storage, .. } = cluster.shards[0].lock().leader.clone();
    let views = std::iter::repeat_with(|| machine.rehearsal_view(&storage.space, None));
    let others: Vec<_> = views.take_while(|view| view.room.fits(1 << 20)).collect();
    let refused = cluster.write(request(), in_ms(1000)).await.unwrap_err();
    assert_eq!((refused.outcome(), log_of(&cluster, 1).len()), (Outcome::NotApplied, 0));

    let release = async {
        sleep_ms(100).await;
        drop(others);
    };
    let (written, ()) = tokio::join!(cluster.write(request(), in_ms(1000)), release);
    assert_eq!(statuses(&written.unwrap().0.units[0]), [OpStatus::Replaced, OpStatus::Created]);
}
