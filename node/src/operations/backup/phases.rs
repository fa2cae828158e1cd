//! A shard leader's part in a cut.
//!
//! **Close** holds new writes, waits for earlier ones, and has all participants resolve the transactions committed here.
//! **Report** returns the position, which by then includes the transactions committed elsewhere. **Confirm** checks that
//! this replica led throughout and applied no write meanwhile. So all shards stood still at one moment, with every
//! transaction whole. The timer only limits how long writes wait: safety does not depend on it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::wire::barrier_request::Phase;
use borough_proto::{ShardId, wire};
use futures::future::join_all;
use tokio::time::Instant;

use crate::base::clock::now_ms;
use crate::base::fault::planted;
use crate::node::Node;
use crate::raft::barrier::Attempt;
use crate::raft::proposal;
use crate::transactions::{Host, Leader, recovery};

pub const HOLD_SECONDS: &str = "borough_cut_hold_duration_seconds";
const HOLD_MAX_NEAR: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("its leader changed")]
    NotLeader,
    #[error("it is being split or merged")]
    Sealed,
    #[error("another backup took over")]
    Superseded,
    #[error("a participant of a transaction did not respond")]
    Unresolved,
    #[error("it could not hold writes long enough; raise limits.cut-hold-max (now {0:.0?}) on all nodes")]
    Overrun(Duration),
}

/// How long an attempt may hold writes.
pub(super) fn hold_max(node: &Node) -> Duration {
    // The phases take six and a half round trips if a transaction has to be resolved.
    node.config.limits.cut_hold_max.unwrap_or_else(|| node.peers.round_trips.extend(HOLD_MAX_NEAR, 8))
}

/// Runs one phase in the requested shards.
pub async fn serve(node: &Arc<Node>, request: &wire::BarrierRequest) -> wire::BarrierReply {
    let phases: Vec<_> = request.shards.iter().map(|&shard| run(node, shard, request)).collect();
    let mut reply = wire::BarrierReply::default();
    for (shard, result) in request.shards.iter().zip(join_all(phases).await) {
        match result {
            Ok(report) => reply.shards.push(report),
            Err(_) if request.phase() == Phase::Locate => {}
            Err(refusal) => reply.refused = format!("shard {shard}: {refusal}"),
        }
    }
    reply
}

async fn run(
    node: &Arc<Node>,
    id: u32,
    request: &wire::BarrierRequest,
) -> Result<wire::ShardPosition, Refusal> {
    let shard = node.shard(ShardId(id)).ok_or(Refusal::NotLeader)?;
    let leader = Leader::new(node, shard).map_err(|_| Refusal::NotLeader)?;
    let (attempt, hold_max) = ((request.term, request.attempt), hold_max(node));
    let (group, mut report) = (&leader.shard.group, wire::ShardPosition { shard: id, ..Default::default() });
    match request.phase() {
        Phase::Locate => group.read_index().await.map(drop).map_err(|_| Refusal::NotLeader)?,
        Phase::Close => close(&leader, attempt, hold_max).await?,
        Phase::Report => {
            planted::delay_report(id, hold_max).await;
            let drained = group.barrier.drained(attempt).map_or(0, |(_, index)| index);
            let (applied, header) = (group.state.settle().await, leader.machine().header());
            // Confirm vouches only for the entries after the barrier's, so the position must include all before it (I15).
            assert!(
                applied >= drained,
                "shard {id} reports entry {applied}, before its barrier at {drained}"
            );
            // A sealed shard's log goes on, but its positions belong to its successors.
            if header.is_closed() {
                return Err(Refusal::Sealed);
            }
            (report.position, report.time_ms) = (header.end_of(applied), header.time_ms);
            report.backlogs = leader.machine().queues.borrow().reports().collect();
            if defect::has(Defect::TellAndOpen) {
                confirm(&leader, attempt, hold_max).await?;
            }
        }
        Phase::Confirm => confirm(&leader, attempt, hold_max).await?,
        Phase::Cancel => group.barrier.open(attempt),
    }
    Ok(report)
}

async fn close(leader: &Leader, attempt: Attempt, hold_max: Duration) -> Result<(), Refusal> {
    let (group, since) = (&leader.shard.group, Instant::now());
    let term = group.view().term;
    let (opened, timed) = (group.barrier.close(attempt).ok_or(Refusal::Superseded)?, Arc::clone(group));
    leader.spawn(async move {
        opened.run_until_cancelled(tokio::time::sleep_until(since + hold_max)).await;
        timed.barrier.open(attempt);
        metrics::histogram!(HOLD_SECONDS).record(since.elapsed());
    });
    crash::reached("gate-closed");
    if defect::has(Defect::CutWithoutGate) {
        group.barrier.open(attempt);
    }
    let empty = proposal(&wire::Command { stamp_ms: now_ms(), ..Default::default() });
    let (index, _) = group.propose_with(empty, true).await.map_err(|_| Refusal::NotLeader)?;
    if !defect::has(Defect::CutWithOpenDecision) && !recovery::deliver_commits(leader).await {
        return Err(Refusal::Unresolved);
    }
    group.barrier.set_drained(attempt, term, index);
    Ok(())
}

async fn confirm(leader: &Leader, attempt: Attempt, hold_max: Duration) -> Result<(), Refusal> {
    let group = &leader.shard.group;
    let (term, index) = group.barrier.drained(attempt).ok_or(Refusal::Superseded)?;
    let leadership = wire::Leadership {
        group: group.group.get(),
        leader: group.replica.get(),
        term,
        ..Default::default()
    };
    let leads = group.read_index().await.is_ok() && group.holds(&leadership);
    let written = leader.machine().last_write.load(Ordering::Acquire) > index;
    group.barrier.open(attempt);
    if !leads {
        Err(Refusal::NotLeader)
    } else if written && !defect::has(Defect::CutWithoutGate) {
        Err(Refusal::Overrun(hold_max))
    } else {
        Ok(())
    }
}
