//! What a coordinator knows about one transaction, and the entries that follow from it. No I/O.
//!
//! An attempt prepares each shard once. When it finds that it lacks a claim, or that a claim must be taken over, it is
//! aborted, and the next attempt uses what it has learned.

use std::collections::{BTreeMap, BTreeSet};

use borough_node_storage::fault::defect::{self, Defect};
use borough_proto::wire::op::Action;
use borough_proto::wire::step::Kind;
use borough_proto::wire::step_reply::State;
use borough_proto::wire::value_change::Kind as Change;
use borough_proto::wire::{self, Claim, DocumentKey, OpStatus, Txn, ValueChange};
use borough_proto::{ClusterMap, ShardId};
use borough_query::index::row::{Source, claims_of};
use borough_state::txn::{self, covers, find_refusal, state_of};
use borough_state::{excess_returns, refused_at, status};
use bytes::Bytes;

use super::shard_of;

/// One unit of a caller's command.
pub(super) struct Transaction {
    pub unit: wire::Unit,
    home: ShardId,
    parts: BTreeMap<ShardId, Part>,
    /// Claims that may be taken over at the version that was seen. With an owner: only if this transaction makes it
    /// release the value.
    takeovers: Vec<Claim>,
    /// The outcome to record, once it is known to be a refusal.
    refusal: Option<Vec<wire::OpReply>>,
    pub attempt: Option<Attempt>,
    pub outcome: Option<wire::UnitReply>,
    /// What its last rehearsal took from the budget.
    pub work: u64,
    /// The storage keys of the targets that its documents probably name.
    pub targets: BTreeSet<Bytes>,
}

/// The operations in one shard.
#[derive(Default)]
struct Part {
    positions: Vec<u32>,
    /// What they do to unique values, as last predicted or reported.
    changes: Vec<ValueChange>,
}

#[derive(Default)]
pub(super) struct Attempt {
    pub txn: Txn,
    /// The entry for the coordinator's shard. Prepares fill in its commit.
    pub home: wire::Unit,
    /// The prepares that were not sent yet.
    pub prepares: BTreeMap<ShardId, wire::Unit>,
    /// Shards that may hold locks, with the log index of the prepare, or 0 while that is unknown.
    pub participants: BTreeMap<ShardId, u64>,
    /// Claims that belong to other documents.
    pub conflicts: Vec<Claim>,
    /// What the participants of a locked read returned, by position. It stays out of the log.
    documents: BTreeMap<u32, Bytes>,
    /// It cannot commit.
    failed: bool,
    /// A lock blocked it.
    pub blocked: bool,
    pub committed: bool,
}

impl Attempt {
    fn commit_mut(&mut self) -> Option<&mut wire::Commit> {
        match self.home.step.as_mut()?.kind.as_mut()? {
            Kind::Commit(commit) => Some(commit),
            _ => None,
        }
    }

    /// Takes the coordinator's entry. It may be proposed only once every participant has prepared (I12).
    fn take_home(&mut self) -> wire::Unit {
        let prepared = self.commit_mut().map_or(0, |commit| commit.participants.len());
        assert!(
            self.prepares.is_empty() && prepared == self.participants.len(),
            "{:?} commits with {prepared} prepares of {:?}, and {} unsent",
            self.txn,
            self.participants,
            self.prepares.len()
        );
        std::mem::take(&mut self.home)
    }
}

fn key_of(op: &wire::Op) -> DocumentKey {
    DocumentKey { collection: op.collection, id: op.id.clone(), sort: op.sort.clone() }
}

/// The claims of a put. Those of a patch in another shard are known only after a first attempt.
pub(super) fn predict(map: &ClusterMap, op: &wire::Op) -> Vec<ValueChange> {
    let (Some(Action::Put(put)), false) = (&op.action, op.if_exists()) else { return Vec::new() };
    let document = Source { id: &op.id, sort: op.sort.as_deref(), flags: put.flags, body: &put.document };
    let claims = map
        .indexes_of(op.collection)
        .filter(|index| index.has_claims())
        .flat_map(|index| claims_of(index, document));
    claims
        .map(|claim| ValueChange { claim: Some(claim), owner: Some(key_of(op)), kind: Change::Gained.into() })
        .collect()
}

impl Transaction {
    pub fn new(map: &ClusterMap, home: ShardId, unit: wire::Unit, outcome: Option<wire::UnitReply>) -> Self {
        let mut parts = BTreeMap::<ShardId, Part>::new();
        for (position, op) in (0..).zip(&unit.ops) {
            let shard = if position == 0 { home } else { shard_of(map, &op.id) };
            let part = parts.entry(shard).or_default();
            part.positions.push(position);
            if shard != home {
                part.changes.extend(predict(map, op));
            }
        }
        let (takeovers, targets) = (Vec::new(), BTreeSet::new());
        Self { unit, home, parts, takeovers, refusal: None, attempt: None, outcome, work: 0, targets }
    }

    /// Starts over if a participant was split or merged. Call it only between attempts.
    pub fn follow_documents(&mut self, map: &ClusterMap) {
        if self.parts.keys().any(|&shard| shard != self.home && map.shard(shard).is_none()) {
            let new = Self::new(map, self.home, std::mem::take(&mut self.unit), self.outcome.take());
            *self = Self { targets: std::mem::take(&mut self.targets), ..new };
        }
    }

    fn positions(&self, shard: ShardId) -> &[u32] {
        self.parts.get(&shard).map_or(&[], |part| &part.positions)
    }

    /// The operations in `shard` as a plain unit.
    pub fn unit_for(&self, shard: ShardId) -> wire::Unit {
        let ops = self
            .positions(shard)
            .iter()
            .filter_map(|&position| self.unit.ops.get(position as usize))
            .cloned()
            .collect();
        wire::Unit {
            ops,
            idempotency: self.unit.idempotency.clone().filter(|_| shard == self.home),
            filter: self.unit.filter.clone(),
            ..Default::default()
        }
    }

    fn changes(&self, kind: Change) -> impl Iterator<Item = &ValueChange> {
        self.parts.values().flat_map(|part| &part.changes).filter(move |change| change.kind() == kind)
    }

    /// The claims that are `wanted` or whose owners this transaction makes release their values, and the others.
    fn split_released(&self, claims: Vec<Claim>, wanted: fn(&Claim) -> bool) -> (Vec<Claim>, Vec<Claim>) {
        if claims.is_empty() {
            return Default::default();
        }
        let released: BTreeSet<_> =
            self.changes(Change::Released).map(|change| (&change.claim, &change.owner)).collect();
        claims.into_iter().partition(|claim| wanted(claim) || released.contains(&(&claim.key, &claim.owner)))
    }

    /// Whether this transaction writes the claim's owner, which did not have the value when that write was evaluated.
    fn may_release(&self, claim: &Claim) -> bool {
        // Only the last step of a deletion writes the document that it names.
        let writes = |op: &&wire::Op| {
            !matches!(op.action, Some(Action::Check(_) | Action::Reindex(_))) && op.in_steps().is_none()
        };
        let mut changes = self.parts.values().flat_map(|part| &part.changes);
        // A write by filter may have skipped the owner. If it is refused, its documents are written one by one.
        self.unit.filter.is_none()
            && self.unit.ops.iter().filter(writes).any(|op| Some(key_of(op)) == claim.owner)
            && !changes.any(|change| change.claim == claim.key && change.owner == claim.owner)
    }

    /// The changes in `shard` on which this attempt's claims rely.
    fn expected(&self, shard: ShardId) -> Vec<ValueChange> {
        let taken: BTreeSet<_> = self.takeovers.iter().map(|claim| (&claim.key, &claim.owner)).collect();
        let relied_on = |change: &&ValueChange| match change.kind() {
            Change::Gained => true,
            Change::Kept => false,
            Change::Released => taken.contains(&(&change.claim, &change.owner)),
        };
        self.parts.get(&shard).into_iter().flat_map(|part| &part.changes).filter(relied_on).cloned().collect()
    }

    /// Plans an attempt. `rehearsed` is the result of rehearsing `own`, the coordinator's share.
    pub fn plan(
        &mut self,
        map: &ClusterMap,
        txn: Txn,
        own: wire::Unit,
        rehearsed: Option<Vec<ValueChange>>,
    ) -> Attempt {
        let step = |kind, claims| Some(Box::new(wire::Step { txn: Some(txn), claims, kind: Some(kind) }));
        let mut attempt = Attempt { txn, home: own, ..Attempt::default() };
        let succeeds = rehearsed.is_some();
        let (home, changes) = (self.parts.entry(self.home).or_default(), rehearsed.unwrap_or_default());
        // A rehearsal ignores locks, so a refusal may rest on documents that a committed transaction had yet to change.
        if home.changes != changes {
            self.refusal = None;
        }
        home.changes = changes;
        let mut claims = if succeeds { self.claims(map) } else { BTreeMap::new() };
        if self.refusal.is_some() || (self.parts.len() == 1 && claims.is_empty()) {
            return attempt;
        }
        let count = self.unit.ops.len();
        if !succeeds {
            let operations = u32::try_from(count).unwrap_or(u32::MAX);
            let rehearse = wire::Rehearse { operations, positions: self.positions(self.home).to_vec() };
            attempt.home.step = step(Kind::Rehearse(rehearse), Vec::new());
            return attempt;
        }
        for &shard in self.parts.keys() {
            claims.entry(shard).or_default();
        }
        let replies = vec![status(OpStatus::Unspecified); count];
        let commit = wire::Commit { participants: Vec::new(), replies, expected: self.expected(self.home) };
        attempt.home.step = step(Kind::Commit(commit), claims.remove(&self.home).unwrap_or_default());
        for (shard, claims) in claims {
            attempt.prepares.insert(
                shard,
                wire::Unit { step: step(Kind::Prepare(self.home.get()), claims), ..self.unit_for(shard) },
            );
        }
        attempt
    }

    /// The claims to take, by shard. Refuses the transaction if two of its documents gain the same value.
    fn claims(&mut self, map: &ClusterMap) -> BTreeMap<ShardId, Vec<Claim>> {
        let takeovers = std::mem::take(&mut self.takeovers);
        self.takeovers = self.split_released(takeovers, |claim| claim.owner.is_none()).0;
        // The last takeover of a value counts.
        let mut versions = BTreeMap::new();
        versions.extend(self.takeovers.iter().map(|claim| (&claim.key, claim.replaces)));
        let mut claims = BTreeMap::<ShardId, Vec<Claim>>::new();
        let (mut owners, mut duplicate) = (BTreeMap::new(), None);
        for change in self.changes(Change::Gained) {
            let Some(key) = &change.claim else { continue };
            let claims = claims.entry(shard_of(map, &key.id)).or_default();
            if owners.insert(key, &change.owner).is_some_and(|other| *other != change.owner) {
                duplicate = Some(Claim { key: change.claim.clone(), ..Claim::default() });
            }
            let replaces = versions.get(&change.claim).copied().unwrap_or(0);
            claims.push(Claim { key: change.claim.clone(), owner: change.owner.clone(), replaces });
        }
        if let Some(duplicate) = duplicate {
            self.refuse_value(&duplicate);
        }
        claims
    }

    /// Records a participant's reply to its prepare.
    pub fn prepared(&mut self, shard: ShardId, entry: u64, mut reply: wire::UnitReply) {
        let (expected, positions) = (self.expected(shard), self.positions(shard).to_vec());
        let Some(attempt) = &mut self.attempt else { return };
        let Some(step) = reply.step else {
            // It stays a participant: the lock that blocked it may be that of a duplicate of this prepare.
            (attempt.failed, attempt.blocked) = (true, true);
            return;
        };
        attempt.failed |= step.state() != State::Prepared || !covers(&expected, &step.changes);
        match step.state() {
            State::Prepared => attempt.participants.insert(shard, entry),
            _ => attempt.participants.remove(&shard),
        };
        // Of several refusals, that of the earliest operation counts.
        let refusals = [self.refusal.take(), find_refusal(self.unit.ops.len(), &positions, &reply.ops)];
        self.refusal = refusals
            .into_iter()
            .flatten()
            .min_by_key(|ops| ops.iter().position(|op| op.status() != OpStatus::Aborted));
        // Documents with `return` go into the commit instead, so that a retry gets them too.
        let returned =
            positions.iter().zip(&mut reply.ops).filter(|(_, op)| !op.document.is_empty() && !op.returned);
        attempt
            .documents
            .extend(returned.map(|(&position, op)| (position, std::mem::take(&mut op.document))));
        if let Some(commit) = attempt.commit_mut() {
            commit.participants.push(wire::Participant { shard: shard.get(), entry });
            for (position, op) in positions.into_iter().zip(reply.ops) {
                if let Some(place) = commit.replies.get_mut(position as usize) {
                    *place = op;
                }
            }
            self.refusal = self.refusal.take().or_else(|| excess_returns(&commit.replies));
        }
        self.learn(shard, *step);
    }

    fn learn(&mut self, shard: ShardId, step: wire::StepReply) {
        if let Some(part) = self.parts.get_mut(&shard) {
            part.changes = step.changes;
        }
        if let Some(attempt) = &mut self.attempt {
            attempt.conflicts.extend(step.conflicts);
        }
    }

    /// The unit to propose in the coordinator's shard after all prepares, if any.
    pub fn proposal(&mut self) -> Option<wire::Unit> {
        let attempt = self.attempt.as_mut()?;
        let Some(replies) = self.refusal.clone() else {
            return (!attempt.failed).then(|| attempt.take_home());
        };
        if defect::has(Defect::RefuseUnrecorded) {
            self.outcome = Some(wire::UnitReply { ops: replies, ..Default::default() });
            return None;
        }
        // Through the log: an earlier attempt of the same call may have succeeded and so caused the refusal.
        let reject = txn::step_unit(attempt.txn, Kind::Reject(wire::Reject { replies }));
        Some(wire::Unit { idempotency: self.unit.idempotency.clone(), ..reject })
    }

    /// Records the reply from the coordinator's shard.
    pub fn applied(&mut self, mut reply: wire::UnitReply) {
        if let Some(attempt) = &mut self.attempt {
            // A replayed success was committed with prepares of its own.
            let repeats =
                defect::has(Defect::CommitOnRepeat) && reply.ops.iter().all(wire::OpReply::succeeded);
            attempt.committed = state_of(&reply) == State::Committed || repeats;
            debug_assert!(
                !(attempt.committed && attempt.failed) || repeats,
                "{:?} has committed, but one of {:?} did not prepare",
                attempt.txn,
                attempt.participants
            );
            for (position, document) in std::mem::take(&mut attempt.documents) {
                if let Some(op) = reply.ops.get_mut(position as usize).filter(|_| attempt.committed) {
                    op.document = document;
                }
            }
        }
        let step = reply.step.take();
        if !reply.is_blocked() {
            self.outcome.get_or_insert(reply);
        } else if let Some(step) = step {
            self.learn(self.home, *step);
        }
    }

    /// Ends the attempt, and returns the conflicting claims whose owners have to be read.
    pub fn end_attempt(&mut self) -> Vec<Claim> {
        // A blocked shard has not said whether it releases a value.
        let attempt = self.attempt.take().filter(|attempt| !attempt.blocked && self.outcome.is_none());
        let conflicts = attempt.map(|attempt| attempt.conflicts).unwrap_or_default();
        let (released, others) = self.split_released(conflicts, |_| false);
        self.takeovers.extend(released);
        others
    }

    /// The claim's owner no longer has the value.
    pub fn take_over(&mut self, claim: Claim) {
        self.takeovers.push(Claim { owner: None, ..claim });
    }

    /// The claim's owner has the value: refuses the transaction if it gives that value to another document.
    pub fn refuse_value(&mut self, claim: &Claim) {
        if self.refusal.is_some() || self.may_release(claim) {
            return;
        }
        let wanted = |change: &&ValueChange| change.claim == claim.key && change.owner != claim.owner;
        let owners: Vec<_> =
            self.changes(Change::Gained).filter(wanted).filter_map(|change| change.owner.as_ref()).collect();
        let last = owners.iter().filter_map(|&owner| Some((self.writer_of(owner)?, owner))).max();
        if let (Some((position, owner)), Some(key)) = (last, &claim.key) {
            let is_unset = self.unit.ops.iter().all(|op| key_of(op) != *owner);
            let culprit = is_unset.then(|| Box::new(owner.clone()));
            let taken = wire::OpReply { index: key.collection, culprit, ..status(OpStatus::Taken) };
            self.refusal = Some(refused_at(self.unit.ops.len(), position, taken));
        }
    }

    /// The position of the operation that writes `document`, itself or by unsetting a reference.
    fn writer_of(&self, document: &DocumentKey) -> Option<usize> {
        let may_unset = |op: &wire::Op| {
            op.id == document.id && matches!(op.action, Some(Action::Delete(_) | Action::DeleteAll(_)))
        };
        let ops = &self.unit.ops;
        ops.iter().rposition(|op| key_of(op) == *document).or_else(|| ops.iter().rposition(may_unset))
    }

    pub fn is_backfill(&self) -> bool {
        self.unit.ops.iter().all(|op| matches!(op.action, Some(Action::Reindex(_))))
    }
}
