//! One run: random transactions on a few documents while a unique index is built, then the checks at rest.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Context as _, Result, ensure};
use borough_proto::ShardId;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, Outcome};
use borough_state::SweepLimits;
use borough_state::tests::{check, command, delete, given, merge, op, put, ttl, unit};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::try_join_all;
use serde_json::{Value, json};

use super::cluster::{Cluster, Leader, SHARDS, in_ms, sleep_ms};
use super::invariants;
use crate::transactions::{Host, backfill, claims, recovery};

pub const EMAIL_INDEX: u32 = 2;
const EMAILS: u64 = 4;
const CALLERS: usize = 4;
const CALLS: usize = 20;

#[derive(Clone, Copy, PartialEq)]
pub enum Faults {
    On,
    Off,
}

pub fn key(id: &str) -> wire::DocumentKey {
    wire::DocumentKey { collection: 1, id: id.to_owned(), sort: None }
}

pub fn email_index() -> wire::IndexInfo {
    let fields = vec![wire::IndexField { path: "email".to_owned(), ..Default::default() }];
    wire::IndexInfo { id: EMAIL_INDEX, collection: 1, fields, unique: true, ..Default::default() }
}

pub fn create_index(cluster: &Cluster) {
    let map = wire::ClusterMap { indexes: vec![email_index()], ..cluster.map.load().wire().clone() };
    cluster.map.store(Arc::new(map.try_into().unwrap()));
}

/// Runs `test` on a new cluster. Returns what it covered, or the first violation.
pub fn simulate(
    seed: u64,
    test: impl AsyncFnOnce(&Arc<Cluster>) -> Result<()>,
) -> Result<BTreeSet<String>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(async {
        let cluster = Cluster::new(seed);
        let result = tokio::time::timeout_at(in_ms(300_000), Box::pin(test(&cluster))).await;
        let mut oracle = cluster.oracle.lock();
        oracle.report(result.context("the run is stuck").and_then(|result| result));
        oracle.violation.take().map_or_else(|| Ok(oracle.seen.clone()), Err)
    })
}

pub fn run(seed: u64, faults: Faults) -> Result<BTreeSet<String>, String> {
    simulate(seed, async |cluster| {
        let ids: Vec<_> = (0..4 + cluster.below(4) as usize)
            .map(|n| cluster.id_in(n % SHARDS, &format!("d{n}-")))
            .collect();
        if faults == Faults::On {
            cluster.fault_percent.store(3 + cluster.below(10), Relaxed);
        }
        start_background(cluster);
        let build = async {
            sleep_ms(cluster.below(if faults == Faults::On { 1500 } else { 200 })).await;
            create_index(cluster);
            Ok(())
        };
        let callers = try_join_all((0..CALLERS).map(|_| caller(cluster, &ids, faults)));
        futures::try_join!(callers, build)?;
        cluster.fault_percent.store(0, Relaxed);
        come_to_rest(cluster, &ids).await
    })
}

fn random_op(cluster: &Cluster, id: &str) -> wire::Op {
    let email = match cluster.below(20) {
        0 => json!(7),
        1..6 => Value::Null,
        _ => json!(format!("e{}", cluster.below(EMAILS))),
    };
    let put = put(id, &json!({"email": email, "n": 1}).to_string());
    match cluster.below(16) {
        0..3 => put,
        3..6 => ttl(put, 1 + cluster.below(300)),
        6 => given(put, |condition| condition.if_absent = true),
        7..9 => merge(id, &json!({"email": email}).to_string()),
        9..12 => {
            let amount = (cluster.below(5) as i64 - 2).to_string();
            let field =
                wire::AddField { path: "n".into(), amount, at_least: Some("0".into()), at_most: None };
            op(id, Action::Add(wire::Add { fields: vec![field] }))
        }
        12 => delete(id),
        13 => given(check(id), |condition| condition.if_present = true),
        _ => check(id),
    }
}

pub fn locked_read(id: &str) -> wire::Op {
    op(id, Action::Check(wire::Check { return_bytes_max: 1000 }))
}

/// A transaction of up to three documents, of which the first is in `shard`.
fn random_unit(cluster: &Cluster, ids: &[String], shard: usize) -> wire::Unit {
    let mut ids = ids.to_vec();
    ids.sort_by_cached_key(|_| cluster.below(1000));
    let first = ids.iter().position(|id| cluster.shard_of(id) == shard).unwrap();
    ids.swap(0, first);
    ids.truncate(1 + cluster.below(3) as usize);
    let reads = cluster.below(8) == 0;
    unit(ids.iter().map(|id| if reads { locked_read(id) } else { random_op(cluster, id) }).collect())
}

async fn caller(cluster: &Arc<Cluster>, ids: &[String], faults: Faults) -> Result<()> {
    for _ in 0..CALLS {
        let shard = cluster.below(SHARDS as u64) as usize;
        let units: Vec<_> = (0..1 + cluster.below(5) / 3).map(|_| random_unit(cluster, ids, shard)).collect();
        let outcomes = call(cluster, units.clone()).await?;
        ensure!(faults == Faults::On || outcomes.iter().all(Option::is_some), "timed out: {units:?}");
        read(cluster, &ids[cluster.below(ids.len() as u64) as usize]).await?;
        let untouched = key(&cluster.id_in(shard, "untouched"));
        ensure!(cluster.read(&untouched).now_or_never().is_some(), "a read of an untouched document waited");
        let mut oracle = cluster.oracle.lock();
        ensure!(oracle.violation.is_none());
        if oracle.unique {
            oracle.seen.insert("online build".to_owned());
        }
    }
    Ok(())
}

pub async fn read(cluster: &Arc<Cluster>, id: &str) -> Result<()> {
    let began = cluster.oracle.lock().now;
    let found = cluster.read(&key(id)).await;
    cluster.oracle.lock().read(id, began, found.as_ref())
}

/// Sends a batch, and under faults retries it with its session or its idempotency key. Returns whether each unit
/// succeeded, if the caller found out.
pub async fn call(cluster: &Arc<Cluster>, mut units: Vec<wire::Unit>) -> Result<Vec<Option<bool>>> {
    let (call, keyed) = (cluster.oracle.lock().begin_call(&units), cluster.below(2) == 0);
    for (position, unit) in (0..).zip(&mut units) {
        unit.idempotency =
            keyed.then(|| wire::Idempotency { key: call.to_string(), position, ..Default::default() });
    }
    let (mut outcomes, mut in_doubt) = (vec![None; units.len()], false);
    let (mut request, faulty) = (command(0, units), cluster.fault_percent.load(Relaxed) > 0);
    let began = tokio::time::Instant::now();
    for _ in 0..if faulty { 1 + cluster.below(4) } else { 1 } {
        request.age_ms = if keyed { 0 } else { began.elapsed().as_millis() as u32 };
        if keyed || request.session.is_none() {
            request.session = Some(cluster.oracle.lock().begin_session(call));
        }
        let timeout_ms = if faulty { 10 + cluster.below(400) } else { 900 };
        let copies =
            (0..1 + usize::from(cluster.fault())).map(|_| cluster.write(request.clone(), in_ms(timeout_ms)));
        for result in futures::future::join_all(copies).await {
            in_doubt |= result.as_ref().is_err_and(|fault| fault.outcome() != Outcome::NotApplied);
            for (number, reply) in result.unwrap_or_default().0.units.iter().enumerate() {
                if !reply.is_blocked() {
                    cluster.oracle.lock().told(call, number, reply)?;
                    outcomes[number] = Some(reply.ops.iter().all(wire::OpReply::succeeded));
                }
            }
        }
        if outcomes.iter().all(Option::is_some) {
            break;
        }
    }
    for number in (0..outcomes.len()).filter(|&number| outcomes[number].is_none() && !in_doubt) {
        cluster.oracle.lock().told_not_applied(call, number)?;
    }
    Ok(outcomes)
}

/// Repeats `job` on the leader of each shard, after random pauses.
fn repeat<F: Future + Send + 'static>(cluster: &Arc<Cluster>, pause_ms_max: u64, job: fn(Leader) -> F) {
    for shard in 0..SHARDS {
        let shared = Arc::clone(cluster);
        cluster.spawn(async move {
            loop {
                sleep_ms(1 + shared.below(pause_ms_max)).await;
                job(shared.leader(shard)).await;
            }
        });
    }
}

fn start_background(cluster: &Arc<Cluster>) {
    repeat(cluster, 100, recover);
    repeat(cluster, 150, maintain_indexes);
    repeat(cluster, 500, |leader| async move { recovery::close_records(&leader).await });
    repeat(cluster, 2000, |leader| async move {
        let (header, limits) = (leader.machine().header(), SweepLimits::new(u64::MAX).documents_only());
        let sweep = borough_state::sweep_due(
            &leader.storage().space,
            &header,
            leader.now_ms(),
            limits,
            None,
            false,
            &[],
        )
        .unwrap();
        leader.propose(&mut wire::Command { sweep, ..Default::default() }, in_ms(1000)).await
    });
    repeat(cluster, 150, |Leader { cluster, shard, .. }| async move {
        if cluster.fault() {
            for _ in 0..2 {
                cluster.change_leader(shard, cluster.below(3) == 0);
                sleep_ms(cluster.below(100)).await;
            }
        }
    });
}

pub async fn recover(leader: Leader) {
    let prepared: Vec<_> = leader.machine().locks.table().prepared.values().cloned().collect();
    for orphans in prepared.chunk_by(|one, next| one.coordinator == next.coordinator) {
        let _ = recovery::inquire(&leader, ShardId(orphans[0].coordinator), orphans).await;
    }
}

pub async fn maintain_indexes(leader: Leader) -> Result<(), wire::Fault> {
    let applied = leader.cluster.shards[leader.shard].lock().log.len() as u64;
    claims::clean(&leader, EMAIL_INDEX, applied).await?;
    leader.machine().counted.lock().insert(1);
    backfill::sync_definitions(&leader).await?;
    let indexes: Vec<_> = leader.machine().indexes.load().all().cloned().collect();
    for index in indexes {
        backfill::step(&leader, &index, 2).await?;
        backfill::recheck(&leader, &index, Bytes::new()).await?;
    }
    Ok(())
}

/// Retries `check` for 30 simulated seconds.
async fn eventually(mut check: impl AsyncFnMut() -> Result<()>) -> Result<()> {
    for _ in 0..60 {
        sleep_ms(500).await;
        if check().await.is_ok() {
            return Ok(());
        }
    }
    check().await
}

async fn come_to_rest(cluster: &Arc<Cluster>, ids: &[String]) -> Result<()> {
    let write = async |op| anyhow::Ok(call(cluster, vec![unit(vec![op])]).await?[0]);
    // Repairing the documents that the build lists must be enough to finish it.
    eventually(async || {
        for shard in 0..SHARDS {
            let storage = cluster.leader(shard).storage();
            for (listed, _) in borough_state::index::violations(&storage.space, EMAIL_INDEX, &[], 100)? {
                let repaired = write(delete(&borough_state::parse_key(&listed).unwrap().id)).await;
                cluster.oracle.lock().report(repaired.map(drop));
            }
        }
        ensure!(cluster.oracle.lock().unique, "the index build did not finish");
        Ok(())
    })
    .await?;
    invariants::replicas(cluster)?;
    for id in ids {
        read(cluster, id).await?;
        write(delete(id)).await?.context("a document stayed locked")?;
    }
    for email in 0..EMAILS {
        let taken = write(put("last", &format!(r#"{{"email":"e{email}"}}"#))).await?;
        ensure!(taken == Some(true), "e{email} is blocked");
    }
    write(delete("last")).await?;
    eventually(async || {
        // Abort records are kept for two minutes.
        cluster.epoch_ms.fetch_add(200_000, Relaxed);
        invariants::nothing_left(cluster)
    })
    .await?;
    invariants::replicas(cluster)
}
