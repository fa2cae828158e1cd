//! Runs a caller's command to its end: waits for locks, prepares other shards, commits and resolves.
//!
//! The units of a command are separate transactions that travel together, in rounds. A round with several participants
//! first prepares them in parallel, without waiting for locks. Otherwise, and after a conflict, it goes through the
//! shards in order and waits in each one's queue. The order prevents deadlock, and serving the oldest call first
//! prevents starvation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_net::load::costly::in_place;
use borough_node_storage::fault::crash;
use borough_proto::ShardId;
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::key::hash_id;
use borough_proto::data::work::effort::REQUEST_PASSES;
use borough_proto::limits::{BATCH_ITEMS_MAX, TRANSACTION_CLAIMS_MAX};
use borough_proto::text::units;
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, Fault, FaultCode, HashRange, Outcome, Txn};
use borough_state::index::Indexes;
use borough_state::txn::{self, locks_of};
use borough_state::{Header, View, locked_for};
use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use tokio::time::{Instant, timeout_at};

use super::participant::{Wait, acquire, contended, merge_locks, quiescing};
use super::plan::{Attempt, Transaction, predict};
use super::recovery::{Resolution, resolve, take_finished};
use super::{Entry, Host, claims, unreadable};
use crate::base::apply_memory::{Reservation, Shortage};
use crate::shard::locks::{Purpose, Ticket};
use crate::shard::sealed;

/// How long a commit stays acceptable, in the shard's time. Well above the longest deadline.
pub(crate) const COMMIT_WITHIN_MS: u64 = 120_000;
/// Rounds without progress that are retried without a pause. Learning a value and taking over its claim need that many.
const IMMEDIATE_ROUNDS: u32 = 3;
/// Later rounds wait for a random time, whose bound doubles up to this.
const PAUSE_MS_MAX: u64 = 50;

/// Applies the command's units, each atomically.
///
/// # Errors
/// A fault whose outcome says whether anything may have been applied.
pub fn write<H: Host>(
    host: &H,
    command: wire::Command,
    deadline: Instant,
) -> impl Future<Output = Result<Entry, Fault>> {
    write_in_rounds(host, command, usize::MAX, deadline)
}

/// Like [`write`], with at most `units_max` units in each round.
pub(super) async fn write_in_rounds<H: Host>(
    host: &H,
    mut command: wire::Command,
    units_max: usize,
    deadline: Instant,
) -> Result<Entry, Fault> {
    let (mut earlier, age_ms) = (Entry::default(), std::mem::take(&mut command.age_ms));
    command.own_hashes = own_hashes(host, &command);
    if command.units.len() <= units_max && is_plain(host, &command) {
        earlier = host.propose(&mut command, deadline).await?;
        if !earlier.0.units.iter().any(wire::UnitReply::is_blocked) {
            return Ok(earlier);
        }
    }
    // It computes the claims of every put.
    let effort = command.encoded_len() * REQUEST_PASSES;
    let coordinator = in_place(effort, || Coordinator::new(host, command, earlier, age_ms, deadline));
    Box::pin(coordinator.run(age_ms > 0, units_max)).await
}

pub(super) fn has_claims(indexes: &Indexes, op: &wire::Op) -> bool {
    indexes.of(op.collection).any(|index| index.info.has_claims())
}

/// The shard's hashes, if the command may need claims, and all of them are probably there. Apply then takes them
/// itself, which saves a rehearsal and the locks.
fn own_hashes(host: &impl Host, command: &wire::Command) -> Option<HashRange> {
    let (indexes, mut ops) = (host.machine().indexes.load(), command.units.iter().flat_map(|unit| &unit.ops));
    if !ops.clone().any(|op| has_claims(&indexes, op)) {
        return None;
    }
    let map = host.map();
    let own = map.shard(host.id()).filter(|_| map.has(Feature::OwnClaims)).map(HashRange::of_shard)?;
    let is_single = ops.clone().nth(1).is_none();
    let stays_here = |op: &wire::Op| match &op.action {
        Some(Action::Delete(_) | Action::Check(_)) => true,
        _ if !indexes.of(op.collection).any(|index| claims::has_remote_claims(&map, &index.info)) => true,
        // The values of several documents are unlikely to be all here.
        Some(Action::Put(put)) if is_single && !op.if_exists() => {
            let changes = in_place(put.document.len() * REQUEST_PASSES, || predict(&map, op));
            changes.iter().flat_map(|change| &change.claim).all(|claim| own.contains(hash_id(&claim.id)))
        }
        _ => false,
    };
    ops.all(stays_here).then_some(own)
}

/// Whether one log entry will probably be enough. Apply checks again.
fn is_plain(host: &impl Host, command: &wire::Command) -> bool {
    let (locks, indexes) = (&host.machine().locks, host.machine().indexes.load());
    let mut order = Order::default();
    command.units.iter().all(|unit| {
        (command.units.len() == 1 || order.admits(unit, |collection| indexes.is_guarded(collection)))
            && (unit.ops.len() == 1 || !host.map().spans_shards(host.id(), unit))
            && (command.own_hashes.is_some()
                || unit.ops.iter().all(wire::Op::is_stepwise)
                || !unit.ops.iter().any(|op| has_claims(&indexes, op)))
            && (!locks.in_use() || locks.is_free(&locks_of(unit)))
    })
}

/// Keeps the deletions of targets in order with the other writes of their id. Locks cannot, because a cascade reaches
/// documents that its unit does not name.
#[derive(Default)]
struct Order {
    /// The ids of earlier units, each with whether it was a deletion.
    earlier: BTreeSet<(String, bool)>,
}

impl Order {
    /// Notes the next open unit, and returns whether it may share a round with the earlier ones. The units of a batch
    /// are all in one collection, so only those in a target collection matter.
    fn admits(&mut self, unit: &wire::Unit, is_target: impl Fn(u32) -> bool) -> bool {
        let ops = unit.ops.iter().filter(|op| is_target(op.collection));
        let deletes = |op: &wire::Op| matches!(op.action, Some(Action::Delete(_)));
        let waits = ops.clone().any(|op| self.earlier.contains(&(op.id.clone(), !deletes(op))));
        self.earlier.extend(ops.map(|op| (op.id.clone(), deletes(op))));
        !waits
    }
}

/// Each shard bounds its own part of a large transaction, but the claims of all parts can meet in one message.
fn admit_claims(unit: &wire::Unit, attempt: &Attempt) -> Result<(), Fault> {
    let steps = attempt.prepares.values().chain([&attempt.home]).filter_map(|part| part.step.as_ref());
    if unit.ops.len() > BATCH_ITEMS_MAX
        && steps.map(|step| step.claims.len()).sum::<usize>() > TRANSACTION_CLAIMS_MAX
    {
        let detail = format!(
            "the transaction has more than {TRANSACTION_CLAIMS_MAX} values in unique and global indexes; split it"
        );
        return Err(Fault::new(FaultCode::Invalid, detail));
    }
    Ok(())
}

struct Coordinator<'h, H> {
    host: &'h H,
    session: Option<wire::Session>,
    transactions: Vec<Transaction>,
    deadline: Instant,
    wait: Wait,
    /// Take locks shard by shard.
    in_order: bool,
    /// The log index of the last entry here.
    index: u64,
    /// The session has moved past this command.
    stale: bool,
    /// The shard's last time repair when the attempts were planned.
    repair: u64,
}

/// Tells participants that inquire to keep waiting, until it is dropped.
pub(super) struct RunningGuard<H: Host>(H, Vec<Txn>);

impl<H: Host> RunningGuard<H> {
    pub(super) fn new(host: &H, txns: Vec<Txn>) -> Self {
        host.machine().locks.running.lock().extend(&txns);
        Self(host.clone(), txns)
    }
}

impl<H: Host> Drop for RunningGuard<H> {
    fn drop(&mut self) {
        let mut running = self.0.machine().locks.running.lock();
        for txn in &self.1 {
            running.remove(txn);
        }
    }
}

impl<'h, H: Host> Coordinator<'h, H> {
    fn new(
        host: &'h H,
        command: wire::Command,
        (earlier, index): Entry,
        age_ms: u32,
        deadline: Instant,
    ) -> Self {
        let (map, mut earlier) = (host.map(), earlier.units.into_iter());
        let indexes = host.machine().indexes.load_full();
        let transaction = |unit| {
            let outcome = earlier.next().filter(|reply| !reply.is_blocked());
            let mut transaction = Transaction::new(&map, host.id(), unit, outcome);
            transaction.targets = indexes.targets_of(&transaction.unit.ops);
            transaction
        };
        let transactions = command.units.into_iter().map(transaction).collect();
        Self {
            host,
            session: command.session,
            transactions,
            deadline,
            wait: Wait::new(age_ms, deadline),
            in_order: false,
            index,
            stale: false,
            repair: host.machine().header().repair,
        }
    }

    fn done(&self) -> usize {
        self.transactions.iter().filter(|transaction| transaction.outcome.is_some()).count()
    }

    /// The budget that the finished units have left. Otherwise each round of a batch would get a whole one.
    fn work_left(&self) -> Option<u64> {
        let spent = self.transactions.iter().filter(|one| one.outcome.is_some()).map(|one| one.work);
        self.host.work_max().map(|max| spent.fold(max, u64::saturating_sub))
    }

    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.transactions.iter().filter_map(|transaction| transaction.attempt.as_ref())
    }

    /// Waits for an earlier attempt of the same command, and takes over its outcomes. Otherwise a transaction that
    /// outlasts the sender's timeout would compete with its own retries, and each of them would time out too.
    async fn join_earlier(&mut self, resent: bool) -> Result<Option<Ticket<'h>>, Fault> {
        let Some(session) = self.session else { return Ok(None) };
        // No document has such a key.
        let key = [&b"s"[..], &session.id.to_be_bytes(), &session.sequence.to_be_bytes()].concat();
        let turn = acquire(self.host, Purpose::Prepare, [(key.into(), true)].into(), self.wait).await?;
        if resent {
            let probe = self.propose(vec![None; self.transactions.len()]).await;
            probe.map_err(|fault| fault.with_outcome(Outcome::NotApplied))?;
        }
        Ok(Some(turn))
    }

    async fn run(mut self, resent: bool, units_max: usize) -> Result<Entry, Fault> {
        let _turn = match self.join_earlier(resent).await {
            Err(fault) if self.done() > 0 => return Err(fault.with_outcome(Outcome::Unknown)),
            result => result?,
        };
        let mut idle_rounds = 0_u32;
        loop {
            let before = self.done();
            match self.round(units_max).await {
                Ok(()) if self.stale || self.done() == self.transactions.len() => break,
                Ok(()) if self.done() - before >= units_max => {
                    idle_rounds = 0;
                    continue;
                }
                Ok(()) => {}
                Err(fault) if self.done() == 0 => return Err(fault),
                // Try again here, unless a reference has changed: only a resend checks the caller's rights anew.
                Err(fault)
                    if matches!(fault.code(), FaultCode::Contended | FaultCode::DeadlineExceeded)
                        && fault.outcome() == Outcome::NotApplied
                        && !self.host.is_check_outdated() => {}
                // Some units are applied. The session tells a retry which ones.
                Err(fault) => return Err(fault.with_outcome(Outcome::Unknown)),
            }
            metrics::counter!("borough_transaction_retries_total").increment(1);
            idle_rounds = if self.done() > before { 0 } else { idle_rounds + 1 };
            if let Some(pauses) = idle_rounds.checked_sub(IMMEDIATE_ROUNDS) {
                let bound_ms = 2_u64.saturating_pow(pauses).min(PAUSE_MS_MAX);
                let pause = Duration::from_millis(1 + self.host.random() % bound_ms);
                tokio::time::sleep_until(self.wait.until.min(Instant::now() + pause)).await;
            }
            if Instant::now() >= self.wait.until {
                break;
            }
        }
        if self.done() == 0 && !self.stale {
            return Err(contended());
        }
        let units =
            self.transactions.into_iter().map(|one| one.outcome.unwrap_or_else(|| txn::blocked(&one.unit)));
        Ok((
            wire::CommandReply { units: units.collect(), stale_duplicate: self.stale, ..Default::default() },
            self.index,
        ))
    }

    async fn round(&mut self, units_max: usize) -> Result<(), Fault> {
        let mut reserved = None;
        while let Some(shortage) = self.plan(reserved.take(), units_max)? {
            let waited = Box::pin(timeout_at(self.wait.until, shortage.wait())).await;
            let why = "large writes wait for the node's memory";
            reserved = waited
                .map_err(|_| Fault::new(FaultCode::Contended, why).with_outcome(Outcome::NotApplied))?;
        }
        let distributed = self.attempts().filter(|attempt| !attempt.prepares.is_empty());
        let running = RunningGuard::new(self.host, distributed.map(|attempt| attempt.txn).collect());
        // The commit would be refused, and its prepares would delay the transactions that the split waits for.
        if !running.1.is_empty() && self.host.machine().is_quiet() {
            return Err(quiescing());
        }
        let result = self.prepare_and_commit().await;
        // When the commit is in doubt, the participants inquire and the log decides.
        if !result.as_ref().is_err_and(|fault| fault.outcome() != Outcome::NotApplied) {
            self.resolve(running);
        }
        result?;
        let blocked = self.attempts().any(|attempt| attempt.blocked);
        self.in_order |= blocked;
        self.check_conflicts().await
    }

    /// Plans an attempt for each of the first `units_max` open units that does not depend on an earlier one. After a
    /// shortage, call it again.
    fn plan(&mut self, reserved: Option<Reservation>, units_max: usize) -> Result<Option<Shortage>, Fault> {
        let (map, storage, machine) = (self.host.map(), self.host.storage(), self.host.machine());
        let header = Header { time_ms: self.host.now_ms(), ..machine.header() };
        if header.is_closed() {
            return Err(sealed());
        }
        self.repair = header.repair;
        // The documents and claims of earlier units, and the targets that those name.
        let (mut used, mut named) = (BTreeMap::<Bytes, bool>::new(), BTreeSet::<Bytes>::new());
        let mut order = Order::default();
        let (mut budget, mut effort) = (self.work_left(), 0);
        let view = machine.rehearsal_view(&storage.space, reserved);
        self.transactions.iter_mut().for_each(|transaction| transaction.attempt = None);
        for transaction in self.transactions.iter_mut().filter(|one| one.outcome.is_none()).take(units_max) {
            transaction.follow_documents(&map);
            let mut keys = locks_of(&transaction.unit);
            if order.admits(&transaction.unit, |collection| machine.indexes.load().is_guarded(collection))
                && !keys.keys().any(|key| used.contains_key(key) || named.contains(key))
                && !transaction.targets.iter().any(|key| used.contains_key(key))
            {
                let own = transaction.unit_for(self.host.id());
                let rehearsal =
                    txn::Rehearsal::new(&view as &dyn View, header, machine.indexes.load_full(), &own);
                effort += rehearsal.effort;
                let before = budget;
                let rehearsed = in_place(effort, || rehearsal.run(&mut budget));
                if let Some(shortage) = view.room.shortage() {
                    return Ok(Some(shortage));
                }
                transaction.work = before.zip(budget).map_or(0, |(before, after)| before - after);
                let txn = Txn {
                    nonce: self.host.random(),
                    expires_ms: header.time_ms.saturating_add(COMMIT_WITHIN_MS),
                };
                let attempt =
                    transaction.plan(&map, txn, own, rehearsed.map_err(|error| unreadable(&error))?);
                admit_claims(&transaction.unit, &attempt)?;
                keys.extend(merge_locks(attempt.prepares.values().chain([&attempt.home])));
                transaction.attempt = (!keys.keys().any(|key| used.contains_key(key))).then_some(attempt);
            }
            used.extend(keys);
            named.extend(transaction.targets.iter().cloned());
        }
        Ok(None)
    }

    async fn prepare_and_commit(&mut self) -> Result<(), Fault> {
        let prepares = self.attempts().flat_map(|attempt| attempt.prepares.values());
        let claims = prepares.filter_map(|unit| unit.step.as_ref()).any(|step| !step.claims.is_empty());
        let _ticket = self.lock().await.map_err(|fault| fault.with_outcome(Outcome::NotApplied))?;
        let distributed = self.attempts().any(|attempt| !attempt.participants.is_empty());
        if distributed {
            crash::reached("prepared");
        }
        if distributed && claims {
            crash::reached("claimed");
        }
        // A revival may have compared the logs already, and would not report a prepare that only lost nodes have.
        let is_given_up = |&shard: &ShardId| self.host.map().is_given_up(shard);
        if self.attempts().flat_map(|attempt| attempt.participants.keys()).any(is_given_up) {
            return Err(contended().with_outcome(Outcome::NotApplied));
        }
        let proposals: Vec<_> = self.transactions.iter_mut().map(Transaction::proposal).collect();
        if proposals.iter().all(Option::is_none) {
            return Ok(());
        }
        self.propose(proposals).await?;
        if distributed && self.attempts().any(|attempt| attempt.committed) {
            crash::reached("committed");
        }
        Ok(())
    }

    /// Proposes one entry here. A unit without a proposal only learns the outcome that its session has recorded.
    async fn propose(&mut self, proposals: Vec<Option<wire::Unit>>) -> Result<(), Fault> {
        let skipped = || wire::Unit { step: Some(Box::default()), ..Default::default() };
        let mut command = wire::Command {
            session: self.session,
            units: proposals.into_iter().map(|unit| unit.unwrap_or_else(skipped)).collect(),
            forget: take_finished(self.host),
            work_max: self.work_left(),
            known_repair: Some(self.repair),
            ..Default::default()
        };
        let (reply, index) = self.host.propose(&mut command, self.deadline).await?;
        (self.index, self.stale) = (index, reply.stale_duplicate);
        self.transactions
            .iter_mut()
            .zip(reply.units)
            .for_each(|(transaction, reply)| transaction.applied(reply));
        Ok(())
    }

    /// Prepares the participants, and returns the ticket for the documents in this shard.
    async fn lock(&mut self) -> Result<Ticket<'h>, Fault> {
        let home = self.host.id();
        let shards: BTreeSet<ShardId> =
            self.attempts().flat_map(|attempt| attempt.prepares.keys()).copied().collect();
        let shards = Vec::from_iter(shards);
        let in_order = self.in_order || shards.len() == 1;
        let (before, after) =
            shards.split_at(if in_order { shards.partition_point(|&shard| shard < home) } else { 0 });
        for shard in before.chunks(1) {
            self.prepare(shard, true).await?;
        }
        let mut own = merge_locks(self.attempts().map(|attempt| &attempt.home));
        for op in self.attempts().flat_map(|attempt| &attempt.home.ops).filter(|op| op.deletes_all()) {
            own.extend(locked_for(&self.host.machine().locks.table(), op).into_iter().map(|key| (key, true)));
        }
        for transaction in &self.transactions {
            for target in transaction.attempt.iter().flat_map(|_| &transaction.targets) {
                own.entry(target.clone()).or_default();
            }
        }
        let ticket = acquire(self.host, Purpose::Apply, own, self.wait).await?;
        for shards in after.chunks(if in_order { 1 } else { usize::MAX }) {
            self.prepare(shards, in_order).await?;
        }
        Ok(ticket)
    }

    /// Sends the prepares for `shards` in parallel.
    async fn prepare(&mut self, shards: &[ShardId], wait: bool) -> Result<(), Fault> {
        let age_ms = units::millis_u32(self.wait.began.elapsed());
        let mut calls = Vec::with_capacity(shards.len());
        for &shard in shards {
            let attempts =
                self.transactions.iter_mut().filter_map(|transaction| transaction.attempt.as_mut());
            let units = attempts.filter_map(|attempt| {
                let unit = attempt.prepares.remove(&shard)?;
                attempt.participants.insert(shard, 0);
                Some(unit)
            });
            calls.push(self.host.send(
                shard,
                wire::Steps { units: units.collect(), wait, age_ms, ..Default::default() },
                self.wait.until,
            ));
        }
        for (&shard, result) in shards.iter().zip(join_all(calls).await) {
            let (reply, entry) = result?;
            let was_sent = |one: &&mut Transaction| {
                one.attempt.as_ref().is_some_and(|attempt| attempt.participants.contains_key(&shard))
            };
            let sent: Vec<_> = self.transactions.iter_mut().filter(was_sent).collect();
            if reply.units.len() != sent.len() {
                let detail = format!(
                    "shard {} answered {} of {} prepares",
                    shard.get(),
                    reply.units.len(),
                    sent.len()
                );
                return Err(Fault::new(FaultCode::Internal, detail));
            }
            for (transaction, reply) in sent.into_iter().zip(reply.units) {
                transaction.prepared(shard, entry, reply);
            }
        }
        Ok(())
    }

    /// Tells the participants the outcomes. The caller does not wait for that; readers of the documents do.
    fn resolve(&self, running: RunningGuard<H>) {
        let resolutions = self.attempts().flat_map(|attempt| {
            let resolution =
                |(&shard, &entry)| Resolution { txn: attempt.txn, shard, entry, commit: attempt.committed };
            attempt.participants.iter().map(resolution)
        });
        let resolutions: Vec<_> = resolutions.collect();
        if !resolutions.is_empty() {
            self.host.spawn(async move {
                resolve(&running.0, &resolutions).await;
                drop(running);
            });
        }
    }

    /// Finds out whether the owners of conflicting claims still have their values. No locks are kept meanwhile.
    async fn check_conflicts(&mut self) -> Result<(), Fault> {
        let (mut numbers, mut conflicts) = (Vec::new(), Vec::new());
        for (number, transaction) in self.transactions.iter_mut().enumerate() {
            conflicts.extend(transaction.end_attempt());
            numbers.resize(conflicts.len(), number);
        }
        let held = claims::are_held(self.host, &conflicts, self.wait.until).await?;
        for ((number, claim), held) in numbers.into_iter().zip(conflicts).zip(held) {
            match self.transactions.get_mut(number) {
                // Many documents may share a value, and each would otherwise take rounds of its own.
                Some(one) if held && one.is_backfill() => {
                    self.transactions.iter_mut().for_each(|one| one.refuse_value(&claim))
                }
                Some(one) if held => one.refuse_value(&claim),
                Some(one) => one.take_over(claim),
                None => {}
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claims_of_a_large_transaction_are_bounded_across_shards() {
        let part = |count: usize| {
            let step = wire::Step { claims: vec![wire::Claim::default(); count], ..Default::default() };
            wire::Unit { step: Some(Box::new(step)), ..Default::default() }
        };
        let admit = |ops: usize, at_home: usize| {
            let mut attempt = Attempt::default();
            attempt.prepares.insert(ShardId(1), part(TRANSACTION_CLAIMS_MAX - 1));
            attempt.home = part(at_home);
            let unit = wire::Unit { ops: vec![wire::Op::default(); ops], ..Default::default() };
            admit_claims(&unit, &attempt).map_err(|fault| fault.code())
        };
        assert_eq!(admit(BATCH_ITEMS_MAX + 1, 1), Ok(()));
        assert_eq!(admit(BATCH_ITEMS_MAX + 1, 2), Err(FaultCode::Invalid));
        assert_eq!(admit(BATCH_ITEMS_MAX, 2), Ok(()));
    }
}
