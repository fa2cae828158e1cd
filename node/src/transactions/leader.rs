//! A shard that this node leads: admits and proposes entries, and reaches other shards the way a router does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_net::exchange::{ForwardError, Why};
use borough_net::load::caller;
use borough_node_storage::store::Space as _;
use borough_proto::cluster::format::Feature;
use borough_proto::data::subscription::unreadable_time;
use borough_proto::wire::command_reply::Ignored;
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, Fault, FaultCode, Outcome};
use borough_proto::{ClusterMap, CollectionId, ShardId};
use borough_query::index::row::Source;
use tokio::time::{Instant, timeout_at};

use super::{Entry, Host, participant, reserve, shard_of, unreadable};
use crate::base::clock::now_ms;
use crate::node::Node;
use crate::raft::{Generation, ProposeError, Reply, proposal};
use crate::shard::cost::Estimate;
use crate::shard::unapplied::Charge;
use crate::shard::{CLOSED, Shard, ShardMachine, sealed, stamp};

#[cfg(test)]
mod tests;

/// Bytes of a command beyond its documents, for the bound on proposed bytes.
const COMMAND_OVERHEAD_BYTES: u64 = 256;
/// One attempt's longest wait for room. It ends before the sender suspects this node, so the outcome stays known.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(1);
/// A sender resends a contended write if it has this much time left.
const RESEND_TIME: Duration = Duration::from_millis(300);

/// An entry's share of the limits on unapplied work. Dropping it frees that share.
struct Admission {
    _estimate: Estimate,
    _charge: Charge,
}

/// A replica that led its shard when this was made.
#[derive(Clone)]
pub struct Leader {
    node: Arc<Node>,
    id: ShardId,
    pub shard: Shard,
    /// Who is charged for its entries.
    caller: u64,
    /// The epoch whose references the caller's right to cascade was checked against. No other revision may cascade.
    checked_epoch: u64,
    /// Its entries are parts of a command that has passed [`Self::admit_writes`] as a whole.
    is_admitted: bool,
}

/// The latest epoch whose references the shard is known to have.
fn epoch_of_references(map: &Arc<ClusterMap>, machine: &ShardMachine) -> u64 {
    let is_behind = map.revised_references().next().is_some() && machine.index_work(map).lacks_revision;
    machine.indexes.load().revision().max(if is_behind { 0 } else { map.epoch() })
}

impl Leader {
    /// # Errors
    /// `NotLeader`, or `Internal` if `shard` holds the meta group.
    pub fn new(node: &Arc<Node>, shard: Shard) -> Result<Self, Fault> {
        if !shard.group.is_leader() {
            return Err(Fault::not_leader(shard.group.leader_node()));
        }
        let id = shard
            .group
            .group
            .shard()
            .ok_or_else(|| Fault::new(FaultCode::Internal, "the meta group is not a shard"))?;
        let checked_epoch = epoch_of_references(&node.map.get(), &shard.machine);
        Ok(Self {
            node: Arc::clone(node),
            id,
            shard,
            caller: caller::NODE,
            checked_epoch,
            is_admitted: false,
        })
    }

    /// Makes its entries, and its steps in other shards, the work of `caller` instead of the node's own.
    pub(crate) fn on_behalf_of(self, caller: u64) -> Self {
        Self { caller, ..self }
    }

    /// Makes this leader a participant in `steps`. It takes the coordinator's epoch, because only the coordinator has
    /// checked the caller's rights.
    pub(crate) fn serving(self, steps: &wire::Steps) -> Self {
        Self { checked_epoch: steps.checked_epoch, ..self }
    }

    /// The open shards that the node leads and that `wanted` selects, in order.
    pub fn all(node: &Arc<Node>, wanted: impl Fn(&ShardMachine) -> bool) -> Vec<Self> {
        let (map, shards) = (node.map.get(), node.shards.load());
        let led = shards.iter().filter(|(_, shard)| wanted(&shard.machine) && shard.group.is_leader());
        let led = led.filter(|(id, shard)| map.is_in_service(**id) && !shard.machine.header().is_closed());
        let mut leaders: Vec<_> = led
            .map(|(&id, shard)| Self {
                node: Arc::clone(node),
                id,
                shard: shard.clone(),
                caller: caller::NODE,
                checked_epoch: epoch_of_references(&map, &shard.machine),
                is_admitted: false,
            })
            .collect();
        leaders.sort_by_key(Self::id);
        leaders
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// The fault to report when another shard fails. Nothing is applied before the commit.
    fn remote_fault(&self, error: ForwardError) -> Fault {
        let fault =
            Fault::new(fault_code(error.why), format!("shard {}: {}", error.shard.get(), error.detail));
        Fault { leader_node: self.node.node_id().get(), ..fault }.with_outcome(Outcome::NotApplied)
    }

    /// The fault for an entry that the shard has ignored.
    fn ignored(&self, why: Ignored) -> Fault {
        let not_fresh = |detail: &str| Fault::new(FaultCode::NotFresh, detail);
        match why {
            Ignored::Reshard(_) => sealed(),
            Ignored::Repair(_) => not_fresh("the shard's time was repaired meanwhile"),
            Ignored::ClosedCollection(id) if self.map().is_deleted(id) => {
                Fault::new(FaultCode::UnknownCollection, "there is no such collection")
            }
            Ignored::ClosedCollection(_) => not_fresh(CLOSED),
            Ignored::RulesEpoch(_) => not_fresh("this node has not received the latest rules yet"),
        }
    }

    /// What the deletions of `command` may do to other documents.
    ///
    /// Writes and confirmations are sent again until the shard has the references' revisions from `map`. A shard that a
    /// split or merge has made may start without them.
    fn cascades_of(&self, command: &wire::Command, map: &ClusterMap) -> Result<Vec<wire::Op>, Fault> {
        let indexes = self.shard.machine.indexes.load();
        let cascades = indexes.cascades_of(command);
        let relies_on_them = |unit: &wire::Unit| {
            let kind = unit.step.as_ref().and_then(|step| step.kind.as_ref());
            !unit.ops.is_empty() || matches!(kind, Some(wire::step::Kind::CloseDeleted(_)))
        };
        let is_behind = map.revised_references().any(|info| indexes.lacks(info))
            && (!cascades.is_empty() || command.units.iter().any(relies_on_them));
        let changing = |code| Err(Fault::new(code, "a reference is being changed"));
        // A coordinator does not resend its steps after this code. The caller starts again, with a new check of its rights.
        if !cascades.is_empty() && self.checked_epoch < indexes.revision() {
            return changing(FaultCode::Contended);
        }
        if is_behind || (!cascades.is_empty() && self.checked_epoch > map.epoch()) {
            return changing(FaultCode::NotFresh);
        }
        Ok(cascades)
    }

    /// # Errors
    /// `ChangesFull` if one of `ops` would add to a full subscription that refuses writes.
    pub fn admit_events<'a>(&self, ops: impl Iterator<Item = &'a wire::Op> + Clone) -> Result<(), Fault> {
        let queues = self.shard.machine.queues.borrow();
        let Some(name) = queues.refusing(ops, self.shard.backlogs_bytes_max(&self.node.config.limits)) else {
            return Ok(());
        };
        let has_waiting = queues.all().any(|queue| queue.info.name == name && queue.waiting > 0);
        let detail = format!(
            "the backlog of subscription {name:?} is full; start or add workers, or raise limits.changes-held-bytes-max; \
             if nobody needs its events, run `borough subscription delete {name}`{}",
            if has_waiting {
                "; jobs that are not due yet count too, until their documents are deleted"
            } else {
                ""
            }
        );
        Err(Fault::new(FaultCode::ChangesFull, detail))
    }

    /// Until the data format lets apply refuse a job's unreadable time, this finds those in puts and merge patches.
    fn admit_job_times<'a>(&self, ops: impl Iterator<Item = &'a wire::Op>) -> Result<(), Fault> {
        let queues = self.shard.machine.queues.borrow();
        if queues.is_empty() || self.map().has(Feature::CheckedJobTimes) {
            return Ok(());
        }
        let format = self.map().wire().format;
        for op in ops {
            let (flags, body) = match &op.action {
                Some(wire::op::Action::Put(put)) => (put.flags, &put.document),
                Some(wire::op::Action::Merge(merge)) => (0, &merge.patch),
                Some(_) | None => continue,
            };
            let document = Source { id: &op.id, sort: op.sort.as_deref(), flags, body };
            if let Some((info, path)) = queues.unable_to_schedule(op.collection, document, format).next() {
                return Err(Fault::new(FaultCode::Invalid, unreadable_time(&info.name, path)));
            }
        }
        Ok(())
    }

    /// Admits `command` for several entries. A refusal after the first would leave its sender without an outcome.
    pub(super) fn admitting(&self, command: &wire::Command) -> Result<Self, Fault> {
        self.admit_writes(command).map(|()| Self { is_admitted: true, ..self.clone() })
    }

    /// The refusals that last, so that a resend would not help.
    fn admit_writes(&self, command: &wire::Command) -> Result<(), Fault> {
        let level = self.node.disk.level_of(self.shard.group.group);
        if level != wire::DiskLevel::Free && level > reserve::allowed_until(command) {
            let lacks_files = self.node.disk.dir.keeper().lacks_files();
            let why = if lacks_files { reserve::LACKS_FILES } else { reserve::refusal(level) };
            let fault = Fault::new(FaultCode::DiskFull, why);
            // No other node can accept the write until leadership moves.
            return Err(Fault { retry_after_ms: 1000, leader_node: self.node.node_id().get(), ..fault });
        }
        let ops = command.units.iter().flat_map(|unit| &unit.ops);
        self.admit_events(ops.clone())?;
        self.admit_job_times(ops)
    }

    fn admit(&self, command: &wire::Command, cascades: &[wire::Op]) -> Result<(), Fault> {
        if !self.is_admitted {
            self.admit_writes(command)?;
        }
        if borough_state::txn::spans_shards(command) && self.shard.machine.is_quiet() {
            return Err(participant::quiescing());
        }
        // A node time that is in doubt may step far forward, which would expire the new document at once.
        if self.node.clock.in_doubt.load(Ordering::Acquire) && sets_ttl(command) {
            let why = "a TTL needs the time, and no majority of the nodes' clocks confirms it; start the other nodes, or correct the clocks";
            return Err(Fault { retry_after_ms: 1000, ..Fault::new(FaultCode::Busy, why) });
        }
        // A collection that is newer than this node's map may have rules.
        if cascades.iter().any(|op| op.stores() && op.collection >= self.map().wire().next_collection) {
            return Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"));
        }
        let mut ops = command.units.iter().flat_map(|unit| &unit.ops);
        // Apply would ignore the mark, and run the jobs again.
        let is_marked_early =
            ops.any(|op| op.restored().is_some()) && !self.map().has(Feature::RestoredEvents);
        // Replicas of release 0.7 would ignore a filter.
        let is_filtered_early = command.units.iter().any(|unit| unit.filter.is_some())
            && !self.map().has(Feature::WritesByFilter);
        // And they would store the document.
        let is_minimal_early = command.units.iter().flat_map(|unit| &unit.ops).any(wire::Op::omits_document)
            && !self.map().has(Feature::MinimalEdits);
        if is_marked_early || is_filtered_early || is_minimal_early {
            return Err(Fault::new(FaultCode::NotFresh, "this node has not received the cluster map yet"));
        }
        admit_session(&self.shard, command)?;
        admit_outcome(&self.shard, command)
    }

    /// Waits until the caller and the shard have room for more unapplied work. The result holds that room.
    async fn take_room(
        &self,
        command: &wire::Command,
        deadline: Instant,
    ) -> Result<Option<Admission>, Fault> {
        if self.caller == caller::NODE {
            return Ok(None);
        }
        let debt = || self.shard.group.state.space().space.compaction_debt();
        // As with locks, a sender keeps trying after `Contended`.
        if !self.shard.machine.throttle.admit(command, debt, deadline).await {
            return Err(Fault::new(FaultCode::Contended, "bulk writes wait for the shard's compactions"));
        }
        let wait_until = || {
            let now = Instant::now();
            // A write that is logged just before its deadline would end as unknown.
            let half = deadline.saturating_duration_since(now) / 2;
            // A refused commit would be planned and prepared again, while a resend only waits for it.
            now + if commits(command) { half } else { half.min(ROOM_WAIT_MAX) }
        };
        let refusal = |why| {
            let has_time = Instant::now() + RESEND_TIME < deadline;
            Fault::new(if has_time { FaultCode::Contended } else { FaultCode::Busy }, why)
        };
        let all_lag = || self.shard.group.all_followers_lag();
        // Other shards' writes wait for the locks of a transaction that has been prepared.
        let ends_transaction = || {
            borough_state::txn::releases_locks(command)
                || (commits(command) && borough_state::txn::spans_shards(command))
        };
        if all_lag()
            && !ends_transaction()
            && !Box::pin(self.shard.machine.backpressure.admit(command, all_lag, wait_until())).await
        {
            return Err(refusal("writes wait for the shard's followers to catch up"));
        }
        let map = self.map();
        let estimated =
            timeout_at(deadline, self.shard.estimate(&map, &self.node.config.limits, command)).await;
        let Some(estimate) = estimated.map_err(|_| late().with_outcome(Outcome::NotApplied))? else {
            return Ok(None);
        };
        let mut charge = self.shard.machine.unapplied.charge(self.caller, estimate.cost);
        let inherits = self.shard.is_behind_inherited(estimate.cost);
        if inherits || !charge.is_admitted() {
            let admitted = async {
                if inherits {
                    self.shard.inherited_applied().await;
                }
                charge.admitted().await;
            };
            if timeout_at(wait_until(), Box::pin(admitted)).await.is_err() {
                return Err(refusal("too much work waits to be applied in the shard"));
            }
        }
        Ok(Some(Admission { _estimate: estimate, _charge: charge }))
    }
}

fn late() -> Fault {
    Fault::new(FaultCode::DeadlineExceeded, "the deadline passed")
}

fn commits(command: &wire::Command) -> bool {
    let mut steps = command.units.iter().filter_map(|unit| unit.step.as_deref());
    steps.any(|step| matches!(step.kind, Some(Kind::Commit(_))))
}

/// The fault code for the failure of another shard.
pub fn fault_code(why: Why) -> FaultCode {
    match why {
        Why::Contended => FaultCode::Contended,
        Why::Overloaded => FaultCode::Busy,
        Why::ChangesFull => FaultCode::ChangesFull,
        Why::DiskFull => FaultCode::DiskFull,
        Why::Restoring => FaultCode::Restoring,
        Why::Invalid => FaultCode::Invalid,
        Why::UnknownCollection => FaultCode::UnknownCollection,
        Why::Internal | Why::OutdatedNode => FaultCode::Internal,
        Why::Unavailable | Why::DeadlineExceeded | Why::Forgotten => FaultCode::DeadlineExceeded,
    }
}

impl Host for Leader {
    fn id(&self) -> ShardId {
        self.id
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.node.map.get()
    }

    fn machine(&self) -> &ShardMachine {
        &self.shard.machine
    }

    fn storage(&self) -> Arc<Generation> {
        self.shard.group.state.space()
    }

    fn now_ms(&self) -> u64 {
        now_ms().max(self.shard.machine.header().time_ms)
    }

    fn work_max(&self) -> Option<u64> {
        Some(self.node.config.limits.request_work_max)
    }

    fn is_check_outdated(&self) -> bool {
        // A participant can have a revision before this shard does.
        self.checked_epoch < self.shard.machine.indexes.load().revision()
            || self.map().revised_references().any(|info| self.checked_epoch < info.revision)
    }

    async fn propose(&self, command: &mut wire::Command, deadline: Instant) -> Result<Entry, Fault> {
        // First, so that the checks and the stamp are not outdated by the wait.
        let room = self.take_room(command, deadline).await?;
        let urgent = borough_state::txn::releases_locks(command);
        let map = self.map();
        let cascades = self.cascades_of(command, &map)?;
        if !urgent {
            self.admit(command, &cascades)?;
        }
        stamp(command, &map, now_ms());
        command.quotas = crate::node::quotas::of_command(&self.node, &map, self.id(), command);
        command.rules = rules_of(&map, command, &cascades);
        // A coordinator gives what its earlier entries have left.
        let budget = self.work_max().filter(|_| command.units.iter().any(|unit| !unit.ops.is_empty()));
        command.work_max = budget.map(|max| command.work_max.unwrap_or(max).min(max));
        resolve_expiry(&self.shard, command);
        let proposal = proposal(&*command);
        let proposed = ProposedBytes::take(&self.node, proposal.0.len() as u64 + COMMAND_OVERHEAD_BYTES);
        if proposed.is_none() && !urgent {
            return Err(Fault::new(
                FaultCode::Busy,
                "too many bytes of writes in flight (limits.proposed-bytes-max)",
            ));
        }
        let group = Arc::clone(&self.shard.group);
        // Here and not in the proposal, which outlives its deadline.
        if !urgent && group.barrier.is_closed() {
            let _ = Box::pin(timeout_at(deadline, group.barrier.opened())).await;
        }
        if Instant::now() >= deadline {
            return Err(late().with_outcome(Outcome::NotApplied));
        }
        let mut applying = Box::pin(async move {
            let _held = (proposed, room);
            group.propose_with(proposal, true).await
        });
        let applied = timeout_at(deadline, applying.as_mut()).await;
        match applied {
            Err(_) => {
                // The entry stays in the log, so it stays charged until it is applied or lost (I8).
                self.spawn(async move {
                    let _ = applying.await;
                });
                // Its outcome is unknown (I9).
                Err(late())
            }
            Ok(Ok((index, Reply::Shard(reply)))) => {
                reply.ignored.map_or(Ok((reply, index)), |why| Err(self.ignored(why)))
            }
            Ok(Ok((_, Reply::None | Reply::Catalog(_) | Reply::Undecodable))) => {
                Err(Fault::new(FaultCode::Internal, "failed to decode the log entry"))
            }
            Ok(Err(ProposeError::NotLeader { leader })) => Err(Fault::not_leader(leader)),
            Ok(Err(ProposeError::Unknown(detail))) => Err(Fault::new(FaultCode::OutcomeUnknown, detail)),
        }
    }

    async fn send(&self, shard: ShardId, steps: wire::Steps, deadline: Instant) -> Result<Entry, Fault> {
        if self.map().is_gone(shard) {
            return Ok((participant::answer_for_gone(&steps), 0));
        }
        // Lost nodes that have returned could still answer for it.
        let check_given_up = || {
            if !self.map().is_given_up(shard) {
                return Ok(());
            }
            let fault =
                Fault::new(FaultCode::DeadlineExceeded, format!("shard {} is being revived", shard.get()));
            Err(Fault { leader_node: self.node.node_id().get(), ..fault }.with_outcome(Outcome::NotApplied))
        };
        check_given_up()?;
        let steps =
            wire::Steps { checked_epoch: self.checked_epoch, node: self.node.node_id().get(), ..steps };
        if let Some(local) = self.node.shard(shard).and_then(|shard| Self::new(&self.node, shard).ok()) {
            let local = local.on_behalf_of(self.caller).serving(&steps);
            match participant::serve(&local, steps.clone(), deadline).await {
                Err(fault)
                    if matches!(
                        fault.code(),
                        FaultCode::NotLeader | FaultCode::OutcomeUnknown | FaultCode::Sealed
                    ) => {}
                result => return result,
            }
        }
        let answer = caller::scope(self.caller, self.node.forwarder().steps(shard, steps, deadline)).await;
        check_given_up()?;
        answer.map(|answer| (answer.body, answer.index)).map_err(|error| self.remote_fault(error))
    }

    async fn read(&self, key: wire::DocumentKey, deadline: Instant) -> Result<Option<wire::Document>, Fault> {
        let shard = shard_of(&self.map(), &key.id);
        let answer = self
            .node
            .forwarder()
            .read(shard, wire::Read { keys: vec![key], for_claim: true, ..Default::default() }, deadline)
            .await;
        Ok(answer.map_err(|error| self.remote_fault(error))?.body.items.pop().and_then(|item| item.document))
    }

    async fn write_to(
        &self,
        shard: ShardId,
        units: Vec<wire::Unit>,
        deadline: Instant,
    ) -> Result<wire::CommandReply, Fault> {
        let answer = caller::scope(self.caller, self.node.forwarder().write(shard, units, deadline)).await;
        answer.map(|answer| answer.body).map_err(|error| self.remote_fault(error))
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.node.tasks.spawn(self.node.stop.clone().run_until_cancelled_owned(work));
    }
}

/// Counts a proposal's bytes as in flight until it is dropped (I8).
struct ProposedBytes {
    node: Arc<Node>,
    bytes: u64,
}

impl ProposedBytes {
    fn take(node: &Arc<Node>, bytes: u64) -> Option<Self> {
        let before = node.admission.proposed_bytes.fetch_add(bytes, Ordering::AcqRel);
        let taken = Self { node: Arc::clone(node), bytes };
        // A command above the limit is admitted if it is the only one.
        let fits = before == 0 || before + bytes <= node.config.limits.proposed_bytes_max;
        fits.then_some(taken)
    }
}

impl Drop for ProposedBytes {
    fn drop(&mut self) {
        let before = self.node.admission.proposed_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
        assert!(before >= self.bytes, "{} of {before} proposed bytes are released", self.bytes);
    }
}

/// Refuses a new session beyond the limit, because apply cannot refuse an entry (I8).
fn admit_session(shard: &Shard, command: &wire::Command) -> Result<(), Fault> {
    let Some(session) = &command.session else { return Ok(()) };
    let sessions_max = borough_state::SESSIONS_MAX * shard.machine.limit_factor();
    if shard.machine.header().sessions < sessions_max {
        return Ok(());
    }
    match borough_state::has_session(&shard.group.state.space().space, session.id) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let mut fault = Fault::new(
                FaultCode::Busy,
                format!("the shard has reached its limit of {sessions_max} sessions"),
            );
            fault.retry_after_ms = 1000;
            Err(fault)
        }
        Err(error) => Err(unreadable(&error)),
    }
}

/// Refuses a command whose outcome would be too large to store, for the same reason.
fn admit_outcome(shard: &Shard, command: &wire::Command) -> Result<(), Fault> {
    match borough_state::outcome_fits(&shard.group.state.space().space, command) {
        Ok(true) => Ok(()),
        Ok(false) => Err(Fault::new(
            FaultCode::Invalid,
            format!(
                "the patched documents exceed {} bytes in total: patch fewer in one request",
                borough_state::OUTCOME_BYTES_MAX
            ),
        )),
        Err(error) => Err(unreadable(&error)),
    }
}

/// The rules for what the command's units and their `cascades` store. Restores, standbys and dead letters write without
/// units, and callers can send nothing else.
fn rules_of(map: &ClusterMap, command: &wire::Command, cascades: &[wire::Op]) -> BTreeMap<u32, wire::Rules> {
    let mut all = BTreeMap::new();
    for op in command.units.iter().flat_map(|unit| &unit.ops).chain(cascades).filter(|op| op.stores()) {
        if let Some(rules) =
            map.collection_by_id(CollectionId(op.collection)).and_then(|info| info.rules.as_ref())
        {
            all.entry(op.collection).or_insert_with(|| rules.clone());
        }
    }
    all
}

fn sets_ttl(command: &wire::Command) -> bool {
    command.units.iter().flat_map(|unit| &unit.ops).any(|op| {
        let creates =
            matches!(&op.action, Some(wire::op::Action::Update(update)) if update.create_ttl_ms.is_some());
        creates || (op.ttl_ms.is_some() && op.expires_ms.is_none())
    })
}

/// Converts absolute expiry times to TTLs, the only form that the log holds.
///
/// If an entry with a later stamp gets ahead in the log, the document expires that much later. The reply carries the
/// actual time, so the sender can correct it.
fn resolve_expiry(shard: &Shard, command: &mut wire::Command) {
    for op in command.units.iter_mut().flat_map(|unit| &mut unit.ops) {
        if let Some(expires_ms) = op.expires_ms.take() {
            let header = shard.machine.header();
            command.known_repair.get_or_insert(header.repair);
            let applied_at = command.stamp_ms.max(header.time_ms);
            op.ttl_ms = Some(expires_ms.saturating_sub(applied_at));
        }
    }
}
