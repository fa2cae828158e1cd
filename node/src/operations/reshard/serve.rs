//! A shard leader's part in a split or merge.

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::ShardId;
use borough_proto::wire::reshard_request::Call;
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::{self, Fault, FaultCode, HashRange};
use borough_state::Header;
use borough_state::index::next_backfill;
use borough_state::reshard::{Phase, source, target};
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{CALL_MAX, PAGE_BYTES_MAX, QUIESCE_MIN, call_max, quiesce_wait};
use crate::base::clock::now_ms;
use crate::node::Node;
use crate::operations::backup::source::read;
use crate::raft::proposal;
use crate::transactions::{Host, Leader, recovery, unreadable};

/// Transactions are refused for this much longer than a wait for them, so that the seal arrives in time.
const QUIET_MARGIN: Duration = Duration::from_millis(750);
const QUIESCE_POLL: Duration = Duration::from_millis(2);
/// Well within the time that a node waits for the meta leader.
const INSPECT_MAX: Duration = Duration::from_secs(1);
/// A smaller shard may be split in advance, whatever it holds.
const SMALL_BYTES_MAX: u64 = 1 << 20;
/// No request waits for a target, so its steps can be longer than those of a build.
const INDEX_STEP_DOCUMENTS: usize = 1000;
const REOPEN_POLL: Duration = Duration::from_millis(200);

/// Answers a call of the meta leader.
pub async fn serve(node: &Arc<Node>, request: wire::ReshardRequest) -> wire::ReshardReply {
    let deadline = Instant::now() + call_max(node, &request);
    let served = timeout_at(deadline, Box::pin(answer(node, request, deadline))).await;
    let served = served.unwrap_or_else(|_| Err(Fault::new(FaultCode::DeadlineExceeded, "timed out")));
    served.unwrap_or_else(|fault| wire::ReshardReply { fault: Some(fault), ..Default::default() })
}

async fn answer(
    node: &Arc<Node>,
    request: wire::ReshardRequest,
    deadline: Instant,
) -> Result<wire::ReshardReply, Fault> {
    let shard = node.shard(ShardId(request.shard)).ok_or_else(|| Fault::not_leader(None))?;
    let (leader, wait) = (&Leader::new(node, shard)?, quiesce_wait(&request).max(QUIESCE_MIN));
    match request.call {
        Some(Call::Propose(wire::ReshardTask { id, task: Some(Task::Index(wanted)) })) => {
            Box::pin(index_step(leader, id, wanted, deadline)).await
        }
        Some(Call::Propose(task)) => propose(leader, task, deadline).await,
        Some(Call::Read(wanted)) => read_page(leader, wanted).await,
        Some(Call::Quiesce(_)) => quiesce(leader, wait).await.map(|()| wire::ReshardReply::default()),
        Some(Call::Inspect(_)) => inspect(node, leader).await,
        None => Err(Fault::new(FaultCode::Invalid, "this version does not support the call")),
    }
}

fn quiet_margin(leader: &Leader) -> Duration {
    leader.shard.group.extend_wait(QUIET_MARGIN, 2)
}

fn busy(detail: &str) -> Fault {
    Fault::new(FaultCode::Busy, detail)
}

fn own_hashes(leader: &Leader) -> Result<HashRange, Fault> {
    leader
        .map()
        .shard(leader.id())
        .map(HashRange::of_shard)
        .ok_or_else(|| busy("its leader's map is out of date"))
}

/// A source that has passed the state `header` can still be copied.
fn check(header: &Header, id: u64) -> Result<(), Fault> {
    let reason = match header.phase() {
        Phase::Journaling | Phase::Sealed if header.reshard == id => return Ok(()),
        Phase::Overflowed => {
            "the writes since the start have filled its journal; try again with fewer writes or more free disk space, or raise limits.changes-held-bytes-max"
        }
        Phase::Rewound => "a subscription was moved to another time meanwhile",
        _ => "it has stopped its journal",
    };
    Err(Fault::new(FaultCode::Invalid, reason))
}

async fn propose(
    leader: &Leader,
    task: wire::ReshardTask,
    deadline: Instant,
) -> Result<wire::ReshardReply, Fault> {
    let (id, seals) = (task.id, matches!(task.task, Some(Task::Seal(_))));
    let is_checkpoint = matches!(task.task, Some(Task::Checkpoint(_)));
    let copied = if let Some(Task::Copy(page)) = &task.task { Some(page.source) } else { None };
    if seals {
        // A transaction that was admitted just before the last quiesce may be as slow as any other.
        quiesce(leader, CALL_MAX).await?;
    }
    let (_, index) = leader
        .propose(&mut wire::Command { reshard_task: Some(Box::new(task)), ..Default::default() }, deadline)
        .await?;
    let (header, storage) = (leader.machine().header(), leader.storage());
    let sealed = header.reshard == id && header.phase() == Phase::Sealed;
    if is_checkpoint {
        check(&header, id)?;
    }
    if seals && !sealed {
        check(&header, id)?;
        return Err(busy("a transaction or a seek is unfinished"));
    }
    if seals {
        // In case the shard is reopened.
        *leader.machine().quiet_until.lock() = Some(Instant::now() + quiet_margin(leader));
    }
    let cursor = copied.map(|source| target::cursor(&storage.space, source)).transpose();
    let page =
        cursor.map_err(|error| unreadable(&error))?.map(|next| wire::CopyPage { next, ..Default::default() });
    Ok(wire::ReshardReply { page, sealed: sealed.then(Default::default), index, ..Default::default() })
}

/// Defines the `wanted` indexes in a target, and writes the next rows of one that is not built.
async fn index_step(
    leader: &Leader,
    id: u64,
    mut wanted: wire::IndexTarget,
    deadline: Instant,
) -> Result<wire::ReshardReply, Fault> {
    // After its finish, a target builds the rest like any other shard.
    let unbuilt = || {
        let is_filling = leader.machine().header().phase() == Phase::Filling;
        leader.machine().indexes.load().all().find(|index| is_filling && !index.built).cloned()
    };
    if let Some(index) = unbuilt() {
        let reading =
            read(leader, move |storage| next_backfill(&storage.space, &index, INDEX_STEP_DOCUMENTS));
        let ((step, _), _) = reading.await?;
        wanted.step = Some(step);
    }
    let reply = propose(leader, wire::ReshardTask { id, task: Some(Task::Index(wanted)) }, deadline).await?;
    Ok(wire::ReshardReply { caught_up: unbuilt().is_none(), ..reply })
}

async fn read_page(leader: &Leader, wanted: wire::ReadSource) -> Result<wire::ReshardReply, Fault> {
    let (own, group) = (own_hashes(leader)?, &leader.shard.group);
    let applied = group.read_index().await.map_err(|_| Fault::not_leader(group.leader_node()))?;
    let header = leader.machine().header();
    check(&header, wanted.id)?;
    let through = if wanted.through == 0 { applied } else { wanted.through.min(applied) };
    let reader = source::Reader { own, wanted: wanted.hashes.unwrap_or_default(), header, applied: through };
    let bytes = (wanted.page_bytes as usize).min(PAGE_BYTES_MAX);
    let reading = read(leader, move |storage| {
        let (page, caught_up) = reader.page(&storage.space, wanted.after, bytes)?;
        let is_last = caught_up && header.phase() == Phase::Sealed;
        let sealed = is_last.then(|| source::sealed(&storage.space, &header, own)).transpose()?;
        Ok(wire::ReshardReply { page: Some(page), caught_up, sealed, ..Default::default() })
    });
    let (reply, _) = reading.await?;
    check(&leader.machine().header(), wanted.id)?;
    // The source's requests arrive here, and the meta leader may see none of them.
    let allowance = leader.node().admission.pacer.note_work();
    Ok(wire::ReshardReply {
        share_percent: allowance.percent(),
        has_requests: allowance.has_requests,
        index: applied,
        ..reply
    })
}

/// Refuses new prepares and commit records, and waits up to `wait` until the shard has none.
async fn quiesce(leader: &Leader, wait: Duration) -> Result<(), Fault> {
    let machine = leader.machine();
    if machine.queues.borrow().all().any(|queue| queue.is_seeking()) {
        return Err(busy("a subscription is being moved to another time"));
    }
    if defect::has(Defect::ReleaseReserved) {
        return Ok(());
    }
    *machine.quiet_until.lock() = Some(Instant::now() + wait + quiet_margin(leader));
    let settled = async {
        while !machine.locks.table().is_settled() {
            recovery::close_records(leader).await?;
            sleep(QUIESCE_POLL).await;
        }
        Ok(())
    };
    let unfinished = |_| Err(Fault::new(FaultCode::Contended, "a transaction is unfinished"));
    let result = timeout(wait, settled).await.unwrap_or_else(unfinished);
    result.inspect_err(|_| *machine.quiet_until.lock() = None)
}

async fn inspect(node: &Node, leader: &Leader) -> Result<wire::ReshardReply, Fault> {
    let (bytes, until) = (leader.machine().header().document_bytes, Instant::now() + INSPECT_MAX);
    let in_time = move || Instant::now() < until;
    let (large_id, _) = read(leader, move |storage| source::large_id(&storage.space, bytes, in_time)).await?;
    let large_id = large_id.filter(|_| bytes > SMALL_BYTES_MAX.min(node.config.placement.split_bytes));
    let hot_id = node.admission.traffic.hot_keys.dominant_id(leader.id().get(), Instant::now());
    Ok(wire::ReshardReply {
        large_id: large_id.unwrap_or_default(),
        hot_id: hot_id.unwrap_or_default(),
        ..Default::default()
    })
}

/// Reopens the sources of abandoned splits and merges, and removes their journals. Runs until the node stops.
pub async fn reopen_sources(node: Arc<Node>) {
    let mut maps = node.map.watch();
    let rounds = async {
        loop {
            let map = node.map.get();
            let shards = node.shards.load_full();
            let aborts = map.shards().iter().filter_map(|info| {
                let shard = shards.get(&ShardId(info.id))?;
                let header = shard.machine.header();
                // A commit would have taken the shard out of this map.
                let is_abandoned =
                    || header.reshard <= map.epoch() && map.wire().reshard(header.reshard).is_none();
                let has_work =
                    !matches!(header.phase(), Phase::Idle | Phase::Filling) || header.journal_bytes > 0;
                (has_work && is_abandoned() && shard.group.is_leader()).then(|| {
                    let task = wire::ReshardTask { id: header.reshard, task: Some(Task::Abort(true)) };
                    let abort = wire::Command {
                        stamp_ms: now_ms(),
                        reshard_task: Some(Box::new(task)),
                        ..Default::default()
                    };
                    // Like a sweep, it is proposed even on a full disk.
                    timeout(CALL_MAX, shard.group.propose(proposal(&abort)))
                })
            });
            if !join_all(aborts).await.iter().any(|result| matches!(result, Ok(Ok(_)))) {
                let _ = timeout(REOPEN_POLL, maps.changed()).await;
            }
        }
    };
    node.stop.run_until_cancelled(Box::pin(rounds)).await;
}

#[cfg(test)]
mod tests {
    use borough_proto::wire::step::Kind;
    use borough_state::tests::{command, put};
    use borough_state::txn::step_unit;

    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn a_longer_wait_outlasts_a_slow_transaction_and_admits_no_new_one() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap();
        let step = async |nonce, kind, ops| {
            let unit = wire::Unit { ops, ..step_unit(wire::Txn { nonce, expires_ms: u64::MAX }, kind) };
            let deadline = Instant::now() + CALL_MAX;
            leader.propose(&mut command(0, vec![unit]), deadline).await.map_err(|fault| fault.code())
        };
        let quiesce = async |quiesce_ms| {
            let request = wire::ReshardRequest { shard: 0, call: Some(Call::Quiesce(true)), quiesce_ms };
            serve(&alone.node, request).await.fault.map(|fault| fault.code())
        };
        let (_, entry) = step(1, Kind::Prepare(1), vec![put("a", "{}")]).await.unwrap();
        assert_eq!(quiesce(0).await, Some(FaultCode::Contended));
        assert!(!leader.machine().is_quiet(), "a failed attempt admits transactions again");
        let finish = async {
            sleep(Duration::from_millis(3500)).await;
            assert_eq!(step(2, Kind::Prepare(1), vec![put("b", "{}")]).await, Err(FaultCode::Contended));
            step(1, Kind::Resolve(wire::Resolve { commit: true, entry }), Vec::new()).await.unwrap();
        };
        assert_eq!(tokio::join!(quiesce(4000), finish).0, None);
        alone.end().await;
    }
}
