//! Completes the transactions that a coordinator's shard has committed (I12), and reports all that may be partial.
//!
//! Each shard is a prefix of its own log, so any of them may lack its part of a transaction. Prepares and commit records
//! are dropped once they have served, so the logs are searched too:
//!
//! | Coordinator | Participant | Result |
//! |---|---|---|
//! | Committed | Prepared | Completed |
//! | Committed | Ends before the prepare | Partial |
//! | Ends before the commit | Applied its part | Partial |
//! | No outcome | Prepared | Left out, and in doubt |
//!
//! Claims do not count as parts, because a restore derives them from the documents.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use anyhow::Result;
use borough_node_storage::store::StoreError;
use borough_proto::rest::http_api::{DoubtfulTransaction, RevivalDocument, format_time};
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, OpStatus, Txn};
use borough_proto::{ClusterMap, ShardId};
use borough_state::parse_key;
use borough_state::txn::{Decision, LockSet, Prepared, Table, locks_of, step_unit};
use bytes::Bytes;
use prost::Message as _;

use super::report::{self, Report};
use super::shards::Shard;
use super::{Observer, Progress};
use crate::raft::stored::{self, Payload};
use crate::transactions::COMMIT_WITHIN_MS;

/// How far the nodes' clocks are assumed to differ at most. It matters only where a log has been purged.
const SKEW_MS: u64 = 1000;

fn began_ms(txn: Txn) -> u64 {
    txn.expires_ms.saturating_sub(COMMIT_WITHIN_MS)
}

/// What one shard knows of transactions.
#[derive(Default)]
pub(crate) struct History {
    pub complete: bool,
    pub time_ms: u64,
    /// The log has the entries from this index on.
    pub first_index: u64,
    /// Entries up to this time may be gone. `None` if none is.
    pub purged_ms: Option<u64>,
    pub prepared: BTreeMap<Txn, Arc<Prepared>>,
    pub decisions: BTreeMap<Txn, Arc<Decision>>,
    /// As a participant: the nonces of the transactions that it applied.
    pub applied: HashSet<u64>,
    /// As the coordinator: the nonces of dropped records, and whether they are known to be commit records.
    pub forgotten: HashMap<u64, bool>,
    /// The latest stamp of the entries that were added.
    pub stamp_ms: u64,
}

fn commands(shard: &Shard, from: u64) -> impl Iterator<Item = wire::Command> {
    // Without tables, it never had a part in a transaction.
    let log = shard.replicas.first().map(|best| &best.log).filter(|_| shard.header.has_tables);
    let records = (from..shard.next_index).map_while(move |index| log?.read(index));
    records.filter_map(|record| match stored::payload(&record.payload)? {
        Payload::Command(command) => wire::Command::decode(command).ok(),
        Payload::Blank | Payload::Membership(_) => None,
    })
}

fn steps(command: &wire::Command) -> impl Iterator<Item = (Txn, &Kind, &wire::Unit)> {
    command.units.iter().filter_map(|unit| {
        let step = unit.step.as_ref()?;
        Some((step.txn?, step.kind.as_ref()?, unit))
    })
}

impl History {
    fn read(shard: &Shard) -> Result<Self> {
        let Table { prepared, decisions, .. } = Table::load(&shard.view)?;
        let (complete, time_ms, next_index) = (shard.complete, shard.header.time_ms, shard.next_index);
        let first = shard.replicas.first().and_then(|best| best.log.readable_from(best.reached?.1));
        let first_index = first.unwrap_or(next_index);
        let mut history = Self { complete, time_ms, first_index, prepared, decisions, ..Self::default() };
        let mut stamps = commands(shard, first_index).map(|command| command.stamp_ms);
        if first != Some(0) && shard.header.has_tables {
            history.purged_ms = Some(stamps.find(|&stamp| stamp > 0).unwrap_or(time_ms));
        }
        commands(shard, first_index).for_each(|command| history.add(&command));
        Ok(history)
    }

    pub fn add(&mut self, command: &wire::Command) {
        self.stamp_ms = self.stamp_ms.max(command.stamp_ms);
        for txn in &command.forget {
            // An abort record is dropped only after its transaction has expired.
            *self.forgotten.entry(txn.nonce).or_default() |= self.stamp_ms <= txn.expires_ms;
        }
        for (txn, kind, _) in steps(command) {
            if matches!(kind, Kind::Resolve(wire::Resolve { commit: true, .. })) {
                self.applied.insert(txn.nonce);
            }
        }
        // What happened before a split or merge is in the logs of its sources.
        if let Some(Task::Finish(finish)) = command.reshard_task.as_ref().and_then(|task| task.task.as_ref())
        {
            self.purged_ms = self.purged_ms.max(finish.sources.iter().map(|source| source.time_ms).max());
        }
    }

    /// Whether it has committed `txn` as the coordinator. `None` if its record is gone and could have been either kind.
    fn has_committed(&self, txn: Txn) -> Option<bool> {
        match (self.decisions.get(&txn), self.forgotten.get(&txn.nonce)) {
            (Some(decision), _) if !decision.participants.is_empty() => Some(true),
            // An abort record proves nothing then, because a late inquiry writes one after the commit record is gone.
            (_, Some(&certain)) => certain.then_some(true),
            (_, None) => Some(false),
        }
    }

    /// Whether the log still has all that this shard did for `txn`.
    fn remembers(&self, txn: Txn) -> bool {
        self.purged_ms.is_none_or(|purged_ms| purged_ms.saturating_add(SKEW_MS) < began_ms(txn))
    }

    /// Whether it may end before the commit of `txn`, which a participant applied at `applied_ms`.
    fn may_end_before(&self, txn: Txn, applied_ms: u64) -> bool {
        !self.complete && self.time_ms <= txn.expires_ms && self.time_ms <= applied_ms.saturating_add(SKEW_MS)
    }
}

/// Compares the shards' logs.
pub(crate) struct Comparison<'a> {
    pub map: &'a ClusterMap,
    pub definitions: &'a wire::ClusterMap,
    pub shards: BTreeMap<u32, History>,
    /// The prepares to commit, with their shards.
    pub commits: Vec<(u32, Arc<Prepared>)>,
    pub found: BTreeMap<Txn, DoubtfulTransaction>,
}

/// Keeps `list` sorted and free of repeats.
fn add<T: Ord>(list: &mut Vec<T>, more: impl IntoIterator<Item = T>) {
    list.extend(more);
    list.sort();
    list.dedup();
}

impl Comparison<'_> {
    fn written(&self, locks: &LockSet) -> BTreeSet<RevivalDocument> {
        let keys = locks.iter().filter(|(_, writes)| **writes).filter_map(|(key, _)| parse_key(key));
        keys.filter_map(|key| report::document(self.definitions, key)).collect()
    }

    fn report(&mut self, txn: Txn, partial: bool, shard: u32) -> &mut DoubtfulTransaction {
        let found = self.found.entry(txn).or_default();
        found.time = format_time(began_ms(txn));
        found.partial |= partial;
        add(&mut found.shards, [shard]);
        found
    }

    /// Whether a shard that is not in the backup was replaced. Its transactions had ended by then (I16).
    fn was_replaced(&self, shard: u32) -> bool {
        let mut sources = self.map.wire().running_reshards().flat_map(|reshard| &reshard.sources);
        self.map.is_gone(ShardId(shard)) || sources.any(|info| info.id == shard)
    }

    /// Checks every transaction in the log of `shard` against the other shards.
    pub fn check(&mut self, shard: u32, commands: impl Iterator<Item = wire::Command>) {
        let mut records = self.shards.get(&shard).map(|own| own.decisions.clone()).unwrap_or_default();
        let (mut prepares, mut resolved) = (HashMap::new(), HashSet::new());
        for command in commands {
            for (txn, kind, unit) in steps(&command) {
                match kind {
                    Kind::Prepare(coordinator) => {
                        drop(prepares.insert(txn.nonce, (*coordinator, locks_of(unit))))
                    }
                    Kind::Resolve(resolve) => {
                        let prepare = prepares.remove(&txn.nonce);
                        if resolve.commit && resolved.insert(txn.nonce) {
                            self.check_coordinator(txn, shard, prepare, command.stamp_ms);
                        }
                    }
                    Kind::Commit(commit) if !commit.participants.is_empty() => {
                        records.remove(&txn);
                        // The coordinator's own operations have no reply yet.
                        let shared =
                            commit.replies.iter().any(|reply| reply.status() != OpStatus::Unspecified);
                        self.check_participants(
                            txn,
                            shard,
                            &commit.participants,
                            shared.then(|| locks_of(unit)),
                        );
                    }
                    Kind::Commit(_)
                    | Kind::Inquire(_)
                    | Kind::Reject(_)
                    | Kind::Rehearse(_)
                    | Kind::CloseIndex(_)
                    | Kind::CloseDeleted(_)
                    | Kind::Erase(_)
                    | Kind::RepairTime(_) => {}
                }
            }
        }
        for (txn, decision) in records {
            self.check_participants(txn, shard, &decision.participants, Some(LockSet::new()));
        }
    }

    /// `own` are the coordinator's documents, or `None` if the participants have only claims.
    fn check_participants(
        &mut self,
        txn: Txn,
        shard: u32,
        named: &[wire::Participant],
        own: Option<LockSet>,
    ) {
        let committed = self.shards.get(&shard).and_then(|history| history.has_committed(txn));
        if committed == Some(false) {
            return;
        }
        for &wire::Participant { shard, entry } in named {
            let lacks = match self.shards.get_mut(&shard) {
                Some(history) => match history.prepared.get(&txn).filter(|one| one.entry == entry).cloned() {
                    Some(prepared) if committed.is_some() => {
                        history.prepared.remove(&txn);
                        history.applied.insert(txn.nonce);
                        self.commits.push((shard, prepared));
                        false
                    }
                    Some(_) => true,
                    // Also if it has aborted, because the commit was in a tail that a later leader replaced.
                    None => entry >= history.first_index && !history.applied.contains(&txn.nonce),
                },
                None => !self.was_replaced(shard),
            };
            if let Some(own) = own.as_ref().filter(|_| lacks) {
                let written = self.written(own);
                add(&mut self.report(txn, committed.is_some(), shard).written, written);
            }
        }
    }

    /// `shard` has applied its part. `prepare` has the coordinator and the documents, unless that entry is gone.
    fn check_coordinator(&mut self, txn: Txn, shard: u32, prepare: Option<(u32, LockSet)>, applied_ms: u64) {
        if self.shards.values().any(|history| history.has_committed(txn) != Some(false)) {
            return;
        }
        let Some((coordinator, locks)) = prepare else {
            let others = self
                .shards
                .iter()
                .filter(|(id, other)| **id != shard && other.may_end_before(txn, applied_ms));
            for other in Vec::from_iter(others.map(|(&id, _)| id)) {
                self.report(txn, false, other);
            }
            return;
        };
        let partial = match self.shards.get(&coordinator) {
            Some(history) if history.remembers(txn) || history.time_ms < began_ms(txn) => true,
            Some(history) if history.may_end_before(txn, applied_ms) => false,
            None if !self.was_replaced(coordinator) => true,
            Some(_) | None => return,
        };
        let written = self.written(&locks);
        if !written.is_empty() {
            add(&mut self.report(txn, partial, coordinator).written, written);
        }
    }

    /// Reports the prepares that are left, unless they are known to be aborted or to be late duplicates.
    pub fn check_prepares(&mut self) {
        let mut open = Vec::new();
        for (&shard, own) in &self.shards {
            for (&txn, prepared) in own.prepared.iter().filter(|(txn, _)| !own.applied.contains(&txn.nonce)) {
                let aborted = self.shards.get(&prepared.coordinator).is_some_and(|coordinator| {
                    let never_committed = coordinator.complete
                        && coordinator.has_committed(txn) == Some(false)
                        && (own.complete || coordinator.remembers(txn));
                    never_committed || coordinator.decisions.contains_key(&txn)
                });
                if !aborted {
                    open.push((shard, Arc::clone(prepared)));
                }
            }
        }
        open.into_iter().for_each(|(shard, prepared)| self.report_unwritten(shard, &prepared, false));
    }

    fn report_unwritten(&mut self, shard: u32, prepared: &Prepared, partial: bool) {
        let unwritten = self.written(&prepared.locks);
        if !unwritten.is_empty() {
            add(&mut self.report(prepared.txn, partial, shard).unwritten, unwritten);
        }
    }

    /// The time up to which other shards may have forgotten transactions that `shard` lacks.
    pub fn unchecked_until_ms(&self, shard: u32) -> Option<u64> {
        let own = self.shards.get(&shard).filter(|own| !own.complete)?;
        let others = self.shards.iter().filter(|(id, _)| **id != shard);
        let until_ms = others.filter_map(|(_, other)| other.purged_ms).max()?.saturating_add(SKEW_MS);
        (until_ms >= own.time_ms).then_some(until_ms)
    }
}

pub(super) fn resolve(
    map: &ClusterMap,
    definitions: &wire::ClusterMap,
    shards: &mut [Shard],
    report: &mut Report,
    observer: Observer<'_>,
) -> Result<()> {
    let mut comparison =
        Comparison { map, definitions, shards: BTreeMap::new(), commits: Vec::new(), found: BTreeMap::new() };
    for shard in &*shards {
        observer(Progress::Working)?;
        comparison.shards.insert(shard.id, History::read(shard)?);
    }
    for shard in &mut *shards {
        observer(Progress::Working)?;
        let from = comparison.shards.get(&shard.id).map_or(0, |history| history.first_index);
        comparison.check(shard.id, commands(shard, from));
        shard.unchecked_until_ms = comparison.unchecked_until_ms(shard.id);
    }
    comparison.check_prepares();
    let mut completed = BTreeSet::new();
    for (id, prepared) in std::mem::take(&mut comparison.commits) {
        let Some(shard) = shards.iter_mut().find(|shard| shard.id == id) else { continue };
        if commit(shard, &prepared)? {
            completed.insert(prepared.txn);
        } else {
            comparison.report_unwritten(id, &prepared, true);
        }
    }
    report.transactions_completed =
        completed.iter().filter(|&txn| !comparison.found.contains_key(txn)).count() as u64;
    report.transactions = comparison.found.into_values().collect();
    Ok(())
}

/// Returns whether the best replica could apply it. The others get it too, because they may fill its gaps.
fn commit(shard: &mut Shard, prepared: &Prepared) -> Result<bool> {
    let unit = step_unit(prepared.txn, Kind::Resolve(wire::Resolve { commit: true, entry: prepared.entry }));
    let command = wire::Command { units: vec![unit], ..Default::default() };
    // A replica of an older term may have a longer log.
    let ends = shard.replicas.iter().filter_map(|replica| replica.reached).map(|(_, index)| index + 1);
    let entry = [(ends.fold(shard.next_index, u64::max), Bytes::from(command.encode_to_vec()))];
    shard.next_index = entry[0].0 + 1;
    let mut applied = true;
    for (rank, replica) in shard.replicas.iter().enumerate() {
        match replica.apply(&entry) {
            Err(StoreError::Damaged { .. }) => applied &= rank > 0,
            result => result?,
        }
    }
    Ok(applied)
}
