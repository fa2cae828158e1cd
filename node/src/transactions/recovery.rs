//! Ends transactions: delivers outcomes, and recovers those whose coordinator is gone. No timeout decides an outcome.
//!
//! A resolve is not delayed to share the next prepare's log entry. That showed no gain, and made follower
//! reads and change feeds lag.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::ShardId;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::{self, Fault, Txn};
use borough_state::UNITS_MAX;
use borough_state::txn::{Decision, Prepared, in_state, state_of, step_unit};
use futures::future::join_all;

use super::participant::propose_steps;
use super::{Host, background_deadline};
use crate::base::fault::planted;

/// The outcome of one prepare.
pub(super) struct Resolution {
    pub txn: Txn,
    pub shard: ShardId,
    pub entry: u64,
    pub commit: bool,
}

/// Delivers outcomes, and marks the commit records that are no longer needed. Returns the participants' replies.
pub(super) async fn resolve(host: &impl Host, resolutions: &[Resolution]) -> Vec<wire::UnitReply> {
    let mut by_shard = BTreeMap::<ShardId, Vec<wire::Unit>>::new();
    for &Resolution { txn, shard, entry, commit } in resolutions {
        by_shard
            .entry(shard)
            .or_default()
            .push(step_unit(txn, Kind::Resolve(wire::Resolve { commit, entry })));
    }
    let mut finished: BTreeSet<Txn> =
        resolutions.iter().filter(|one| one.commit).map(|one| one.txn).collect();
    if defect::has(Defect::ForgetDecisionEarly) {
        host.machine().locks.finished.lock().extend(&finished);
    }
    planted::delay_resolves().await;
    // Tests crash a transaction's own coordinator, and not the redelivery of an earlier commit.
    let may_crash = cfg!(feature = "crash-points")
        && finished.iter().any(|txn| host.machine().locks.running.lock().contains(txn));
    let calls = by_shard.into_iter().map(|(shard, units)| async move {
        let result = send_in_batches(host, shard, &units).await;
        if may_crash {
            crash::reached("one-resolved");
        }
        (shard, result)
    });
    let mut replies = Vec::new();
    for (shard, result) in join_all(calls).await {
        match result {
            Ok(units) => replies.extend(units),
            Err(_) => {
                for undelivered in resolutions.iter().filter(|one| one.shard == shard) {
                    finished.remove(&undelivered.txn);
                }
            }
        }
    }
    host.machine().locks.finished.lock().extend(finished);
    replies
}

async fn send_in_batches(
    host: &impl Host,
    shard: ShardId,
    units: &[wire::Unit],
) -> Result<Vec<wire::UnitReply>, Fault> {
    let mut replies = Vec::with_capacity(units.len());
    for batch in units.chunks(UNITS_MAX) {
        let steps = wire::Steps { units: batch.to_vec(), ..Default::default() };
        replies.extend(host.send(shard, steps, background_deadline()).await?.0.units);
    }
    Ok(replies)
}

/// As a participant: asks the `coordinator` shard about `orphans`, and resolves those that have an outcome.
///
/// # Errors
/// When either shard does not answer.
pub async fn inquire(host: &impl Host, coordinator: ShardId, orphans: &[Arc<Prepared>]) -> Result<(), Fault> {
    let inquiry = |orphan: &Arc<Prepared>| {
        step_unit(
            orphan.txn,
            Kind::Inquire(wire::Participant { shard: host.id().get(), entry: orphan.entry }),
        )
    };
    let steps =
        wire::Steps { units: orphans.iter().take(UNITS_MAX).map(inquiry).collect(), ..Default::default() };
    let answers = if defect::has(Defect::CommitByGuess) {
        vec![in_state(State::Aborted); orphans.len()]
    } else {
        host.send(coordinator, steps, background_deadline()).await?.0.units
    };
    let mut units = Vec::new();
    for (orphan, state) in orphans.iter().zip(answers.iter().map(state_of)) {
        if matches!(state, State::Committed | State::Aborted) {
            let resolve = wire::Resolve { commit: state == State::Committed, entry: orphan.entry };
            units.push(step_unit(orphan.txn, Kind::Resolve(resolve)));
        }
    }
    report(host.id(), &propose_steps(host, units, background_deadline()).await?.0);
    Ok(())
}

/// As the coordinator's shard: delivers the commits that nobody is delivering, and drops the records that are no
/// longer needed.
///
/// # Errors
/// When this replica no longer leads.
pub async fn close_records(host: &impl Host) -> Result<(), Fault> {
    let (locks, now_ms) = (&host.machine().locks, host.now_ms());
    let mut forget = BTreeSet::from_iter(std::mem::take(&mut *locks.finished.lock()));
    let mut resolutions = Vec::new();
    for (&txn, decision) in &locks.table().decisions {
        if decision.participants.is_empty() && txn.expires_ms < now_ms {
            forget.insert(txn);
        } else if !locks.running.lock().contains(&txn) && !forget.contains(&txn) {
            resolutions.extend(commits_of(decision));
        }
    }
    for forget in Vec::from_iter(forget).chunks(UNITS_MAX) {
        let mut command = wire::Command { forget: forget.to_vec(), ..Default::default() };
        host.propose(&mut command, background_deadline()).await?;
    }
    report(host.id(), &resolve(host, &resolutions).await);
    Ok(())
}

/// Has all participants resolve the transactions that are committed here. Returns whether they did.
pub async fn deliver_commits(host: &impl Host) -> bool {
    let locks = &host.machine().locks;
    let finished = BTreeSet::from_iter(locks.finished.lock().iter().copied());
    let mut resolutions = Vec::new();
    for decision in locks.table().decisions.values().filter(|decision| !finished.contains(&decision.txn)) {
        resolutions.extend(commits_of(decision));
    }
    resolve(host, &resolutions).await.len() == resolutions.len()
}

fn commits_of(decision: &Decision) -> impl Iterator<Item = Resolution> {
    let txn = decision.txn;
    decision.participants.iter().map(move |to| Resolution {
        txn,
        shard: ShardId(to.shard),
        entry: to.entry,
        commit: true,
    })
}

/// As many finished commit records as one entry may drop.
pub(super) fn take_finished(host: &impl Host) -> Vec<Txn> {
    let mut finished = host.machine().locks.finished.lock();
    let kept = finished.len().saturating_sub(UNITS_MAX);
    finished.split_off(kept)
}

fn report(shard: ShardId, replies: &[wire::UnitReply]) {
    for (state, outcome) in [(State::Committed, "committed"), (State::Aborted, "aborted")] {
        let count = replies.iter().filter(|reply| state_of(reply) == state).count();
        if count > 0 {
            metrics::counter!("borough_transactions_recovered_total", "outcome" => outcome)
                .increment(count as u64);
            tracing::info!(%shard, outcome, count, "recovered transactions");
        }
    }
}
