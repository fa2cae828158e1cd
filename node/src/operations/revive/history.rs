//! A shard's part in settling: reports what it knows of the lost shards' transactions, and commits those that it is told to.
//!
//! A successor reports all its transactions, from the survivor's log and then from its own. Any other shard reports only
//! those that a lost shard coordinates or takes part in.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use borough_proto::wire::op::Action;
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::revival_step_reply::{Decision, History, Prepare};
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, Fault, FaultCode, Txn};
use borough_proto::{NodeId, ReplicaId};
use borough_state::txn::{Table, step_unit};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::sleep;

use super::replica::{Stored, read_commands};
use crate::raft::{ProposeError, proposal};
use crate::transactions::{Host, Leader, scan};

const PAGE_BYTES: usize = 1 << 20;
/// How many entries are read before looking whether the page is full.
const READ_ENTRIES: u64 = 1024;
const RUNNING_POLL: Duration = Duration::from_millis(20);

/// Proposes `units` without a stamp, so that a successor keeps the time at which its survivor's log ends.
async fn propose(leader: &Leader, units: Vec<wire::Unit>) -> Result<u64, Fault> {
    let command = wire::Command { units, ..Default::default() };
    match leader.shard.group.propose_with(proposal(&command), true).await {
        Ok((index, _)) => Ok(index),
        Err(ProposeError::NotLeader { leader }) => Err(Fault::not_leader(leader)),
        Err(ProposeError::Unknown(detail)) => Err(Fault::new(FaultCode::OutcomeUnknown, detail)),
    }
}

/// Commits prepared transactions. Each gets an entry of its own, which has room for all its changes.
pub(super) async fn resolve(leader: &Leader, steps: wire::Steps) -> Result<(), Fault> {
    let proposals: Vec<_> = steps.units.into_iter().map(|unit| propose(leader, vec![unit])).collect();
    futures::future::try_join_all(proposals).await.map(drop)
}

/// Waits for the transactions that this shard coordinates now.
///
/// Any of them may have found its participants in service, and may still commit a prepare that only lost nodes have.
/// Later ones see the revival in the map and abort, so they are not waited for.
async fn wait_for_running(running: &Mutex<BTreeSet<Txn>>) {
    let mut earlier = running.lock().clone();
    while !earlier.is_empty() {
        sleep(RUNNING_POLL).await;
        earlier.retain(|txn| running.lock().contains(txn));
    }
}

/// One page of this shard's history. The first page also has the prepares and commit records that are still open.
pub(super) async fn read(leader: &Leader, wanted: wire::revival_step::History) -> Result<History, Fault> {
    let (map, machine) = (leader.map(), leader.machine());
    if wanted.from == 0 {
        wait_for_running(&machine.locks.running).await;
    }
    // No transaction with a lost shard can commit after this entry.
    let barrier = propose(leader, Vec::new()).await?;
    let is_own =
        |lost: &&wire::LostShard| lost.successor.as_ref().is_some_and(|info| info.id == leader.id().get());
    let own = map.wire().lost_shards().find(is_own).and_then(|lost| lost.survivor);
    let mut filter = Filter {
        lost: map.wire().lost_shards().map(|lost| lost.id).collect(),
        is_lost: own.is_some(),
        since_ms: wanted.since_ms,
        nonces: wanted.awaited.iter().map(|txn| txn.nonce).collect(),
    };
    let mut history = if wanted.from == 0 { filter.open(&machine.locks.table()) } else { History::default() };
    // The table may show the effects of a batch whose index is not published yet.
    let applied = leader.shard.group.state.settle().await.max(barrier);
    let (header, node, log) =
        (machine.header(), Arc::clone(leader.node()), leader.shard.group.state.log().clone());
    history.time_ms = header.time_ms;
    scan(leader, move |_| {
        let mut logs = Vec::new();
        match own {
            Some(survivor) if survivor.replica != 0 && NodeId(survivor.node) == node.node_id() => {
                let stored = Stored::open(&node, ReplicaId(survivor.replica))?;
                history.first_index = stored.logged.start;
                logs.push((stored.log, stored.logged));
            }
            Some(_) => {}
            None => history.first_index = log.first_index().unwrap_or(applied + 1),
        }
        let entries = log.first_index().unwrap_or(applied + 1)..applied + 1;
        logs.push((log, entries));
        let (mut first_stamp, mut inherited_ms, mut bytes) = (None, None, 0);
        let logs = logs.iter().filter(|_| header.has_tables);
        let parts = logs.flat_map(|(log, entries)| parts(entries, wanted.from).map(move |part| (log, part)));
        for (log, entries) in parts {
            if history.next != 0 {
                break;
            }
            read_commands(log, entries, &mut |index, command| {
                first_stamp = first_stamp.or(Some(command.stamp_ms).filter(|&stamp| stamp > 0));
                // What happened before a split or merge is in the logs of its sources.
                if let Some(Task::Finish(finish)) =
                    command.reshard_task.as_ref().and_then(|it| it.task.as_ref())
                {
                    inherited_ms = finish.sources.iter().map(|source| source.time_ms).max();
                }
                match filter.outline(&command).filter(|_| history.next == 0) {
                    Some(_) if bytes >= PAGE_BYTES => history.next = index,
                    Some(outline) => {
                        bytes += outline.encoded_len();
                        history.commands.push(outline);
                    }
                    None => {}
                }
                Ok(())
            })?;
        }
        let is_purged = history.first_index > 0 && header.has_tables;
        history.purged_ms = inherited_ms.max(is_purged.then(|| first_stamp.unwrap_or(header.time_ms)));
        Ok(history)
    })
    .await
}

/// Divides the `entries` from `from` on into ranges of at most [`READ_ENTRIES`].
fn parts(entries: &Range<u64>, from: u64) -> impl Iterator<Item = Range<u64>> + use<> {
    let end = entries.end;
    let starts = (entries.start.max(from)..end).step_by(READ_ENTRIES as usize);
    starts.map(move |start| start..end.min(start + READ_ENTRIES))
}

/// Selects what concerns the lost shards.
struct Filter {
    lost: BTreeSet<u32>,
    /// Whether this shard is a successor.
    is_lost: bool,
    since_ms: u64,
    /// The transactions that have been found to concern them.
    nonces: HashSet<u64>,
}

impl Filter {
    /// Leaves out the participants whose parts the coordinator's own recovery delivers.
    fn participants(&self, all: &[wire::Participant]) -> Vec<wire::Participant> {
        all.iter().filter(|one| self.is_lost || self.lost.contains(&one.shard)).copied().collect()
    }

    /// The prepares and records that are still open.
    fn open(&self, table: &Table) -> History {
        let prepared =
            table.prepared.values().filter(|one| self.is_lost || self.lost.contains(&one.coordinator));
        let prepared = prepared.map(|one| Prepare {
            txn: Some(one.txn),
            coordinator: one.coordinator,
            entry: one.entry,
            writes: one.locks.iter().filter(|(_, writes)| **writes).map(|(key, _)| key.clone()).collect(),
        });
        let decisions = table.decisions.values().filter_map(|one| {
            let participants = self.participants(&one.participants);
            (self.is_lost || !participants.is_empty() || self.nonces.contains(&one.txn.nonce))
                .then_some(Decision { txn: Some(one.txn), participants })
        });
        History { prepared: prepared.collect(), decisions: decisions.collect(), ..Default::default() }
    }

    fn knows(&self, txn: &Txn) -> bool {
        (self.is_lost && txn.expires_ms >= self.since_ms) || self.nonces.contains(&txn.nonce)
    }

    /// The steps of `command` that concern the lost shards, with only what a comparison reads. Call it in log order.
    fn outline(&mut self, command: &wire::Command) -> Option<wire::Command> {
        let units: Vec<_> = command.units.iter().filter_map(|unit| self.outline_unit(unit)).collect();
        let forget: Vec<_> = command.forget.iter().filter(|txn| self.knows(txn)).copied().collect();
        (!units.is_empty() || !forget.is_empty()).then(|| wire::Command {
            stamp_ms: command.stamp_ms,
            units,
            forget,
            ..Default::default()
        })
    }

    fn outline_unit(&mut self, unit: &wire::Unit) -> Option<wire::Unit> {
        let step = unit.step.as_ref()?;
        let txn = step.txn?;
        let is_recent = txn.expires_ms >= self.since_ms;
        let kind = match step.kind.as_ref()? {
            &Kind::Prepare(coordinator)
                if is_recent && (self.is_lost || self.lost.contains(&coordinator)) =>
            {
                Kind::Prepare(coordinator)
            }
            Kind::Commit(commit) if is_recent || self.knows(&txn) => {
                let participants =
                    Some(self.participants(&commit.participants)).filter(|all| !all.is_empty())?;
                let status =
                    |reply: &wire::OpReply| wire::OpReply { status: reply.status, ..Default::default() };
                let replies = commit.replies.iter().map(status).collect();
                Kind::Commit(wire::Commit { participants, replies, expected: Vec::new() })
            }
            &Kind::Resolve(resolve) if self.knows(&txn) => Kind::Resolve(resolve),
            _ => return None,
        };
        self.nonces.insert(txn.nonce);
        let writes =
            unit.ops.iter().filter(|op| !matches!(op.action, Some(Action::Check(_) | Action::Reindex(_))));
        let key = |op: &wire::Op| wire::Op {
            collection: op.collection,
            id: op.id.clone(),
            sort: op.sort.clone(),
            ..Default::default()
        };
        Some(wire::Unit { ops: writes.map(key).collect(), ..step_unit(txn, kind) })
    }
}

#[cfg(test)]
mod tests {
    use borough_state::tests::put;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_log_is_read_after_earlier_transactions_but_not_after_later_ones() {
        let txn = |nonce| Txn { nonce, expires_ms: 1 };
        let running = Mutex::new(BTreeSet::from([txn(1)]));
        let mut waiting = std::pin::pin!(wait_for_running(&running));
        assert!(tokio::time::timeout(RUNNING_POLL * 10, &mut waiting).await.is_err());
        *running.lock() = BTreeSet::from([txn(2)]);
        assert!(tokio::time::timeout(RUNNING_POLL * 10, &mut waiting).await.is_ok());
    }

    #[test]
    fn a_page_reads_no_entry_before_its_start() {
        assert_eq!(Vec::from_iter(parts(&(5..3000), 1000)), [1000..2024, 2024..3000]);
        assert_eq!(parts(&(5..3000), 0).next(), Some(5..1029));
        assert_eq!(parts(&(5..900), 1000).next(), None);
    }

    #[test]
    fn a_healthy_shard_tells_only_of_recent_transactions_with_a_lost_shard() {
        let mut filter = Filter { lost: [9].into(), is_lost: false, since_ms: 100, nonces: HashSet::new() };
        let commit = |shards: &[u32]| {
            let participants = shards.iter().map(|&shard| wire::Participant { shard, entry: 1 }).collect();
            Kind::Commit(wire::Commit { participants, ..Default::default() })
        };
        let resolve = || Kind::Resolve(wire::Resolve { commit: true, entry: 1 });
        for (nonce, expires_ms, kind, told) in [
            (1, 100, Kind::Prepare(9), Some(Kind::Prepare(9))),
            (1, 100, resolve(), Some(resolve())),
            (2, 100, Kind::Prepare(3), None),
            (2, 100, resolve(), None),
            (3, 99, Kind::Prepare(9), None),
            (4, 100, commit(&[3, 9]), Some(commit(&[9]))),
            (5, 100, commit(&[3]), None),
        ] {
            let unit = wire::Unit { ops: vec![put("a", "{}")], ..step_unit(Txn { nonce, expires_ms }, kind) };
            let outline = filter.outline_unit(&unit);
            assert!(outline.iter().flat_map(|unit| &unit.ops).all(|op| op.id == "a" && op.action.is_none()));
            assert_eq!(outline.and_then(|unit| unit.step?.kind), told, "transaction {nonce}");
        }
    }
}
