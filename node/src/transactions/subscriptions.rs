//! The leader's side of subscriptions: serves routers' calls, and keeps the shard in step with the catalog.

mod dead_letter;
mod redrive;

use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::store::StoreError;
use borough_node_storage::store::snapshot::VersionedSpace;
use borough_proto::limits::{LEASE_MAX, PULL_EVENTS_MAX};
use borough_proto::wire::subscription_call::Call;
use borough_proto::wire::subscription_task::Task;
use borough_proto::wire::{self, Fault, FaultCode, LeaseOutcome, SubscriptionInfo, SubscriptionReply};
use borough_proto::{ClusterMap, CollectionId};
use borough_state::subscriptions::{self as state, Entry, LockedJobs, Queue, Selection};
use tokio::time::Instant;

use crate::base::clock;
use crate::node::Node;
use crate::transactions::{Host, Leader, scan};

/// How long a subscription without workers keeps events, if it is set to drop them.
const IDLE_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// A health condition names the time of the oldest event from this age on.
const IDLE_WARNING: Duration = Duration::from_secs(12 * 3600);
/// How long that warning lasts at least. After a cluster was stopped, nobody has seen it and no worker could come.
const WARNED_MIN: Duration = Duration::from_secs(3600);
/// A health condition warns of a backlog that is this full.
const FILLING_PERCENT: u64 = 50;

/// The time that is `age` ago, not counting jumps of the clock.
fn ago_ms(age: Duration) -> u64 {
    let now_ms = clock::now_ms();
    now_ms.saturating_sub(clock::extend_retention(age).as_secs().saturating_mul(1000))
}

/// One subscription in a shard that this node leads.
pub struct Subscription<'a> {
    pub node: &'a Arc<Node>,
    pub leader: &'a Leader,
    pub id: u64,
    pub deadline: Instant,
}

impl Subscription<'_> {
    /// # Errors
    /// A fault for the caller.
    pub async fn serve(&self, call: wire::SubscriptionCall) -> Result<SubscriptionReply, Fault> {
        let map = self.leader.map();
        if map.epoch() < call.revision {
            return Err(Fault::new(FaultCode::NotFresh, "this node has not received the subscription yet"));
        }
        let mut reply = SubscriptionReply::default();
        let Some(info) = map.subscription_by_id(self.id) else { return Ok(reply) };
        if self.leader.machine().indexes.load().closed().contains(info.collection) {
            return Err(Fault::new(FaultCode::NotFresh, crate::shard::CLOSED));
        }
        if info.names_consumers() && !call.checks_consumers && !matches!(call.call, Some(Call::Peek(_))) {
            let detail = "this router is too old to check the subscription's consumers; upgrade it";
            return Err(Fault::new(FaultCode::OutdatedNode, detail));
        }
        self.define(info).await?;
        if info.restoring && call.call != Some(Call::Peek(0)) {
            return Err(crate::transactions::closed_by_restore(
                &map,
                &format!("subscription {:?}", info.name),
            ));
        }
        let allowed = |lease_ms| Duration::from_millis(lease_ms) <= LEASE_MAX;
        match call.call {
            Some(Call::Peek(max)) => reply.backlog = Some(self.backlog(&map, max).await?),
            Some(Call::Pull(pull)) if allowed(pull.lease_ms) => {
                let outcome = self.propose(Task::Pull(pull), call.session).await?;
                // The events are leased by now, and a resend gets the same ones.
                let records = self.records(outcome.leases.clone()).await;
                reply.records = records.map_err(|fault| fault.with_outcome(wire::Outcome::Unknown))?;
                reply.outcome = Some(outcome);
            }
            Some(Call::Update(update))
                if update.leases.len() <= PULL_EVENTS_MAX
                    && update.extend_ms.is_none_or(allowed)
                    && update.delay_ms.is_none_or(allowed) =>
            {
                reply.outcome = Some(self.propose(Task::Update(update), call.session).await?);
            }
            Some(Call::Redrive(page)) => {
                reply.redrive = Some(Box::pin(self.redrive(&map, info, page)).await?);
            }
            Some(_) | None => {
                return Err(Fault::new(FaultCode::Invalid, "the call is unknown or exceeds a limit"));
            }
        }
        Ok(reply)
    }

    /// Does one step of a deletion or seek, queues jobs that are due, or drops events that exceed a limit. Returns
    /// whether there was any work.
    ///
    /// # Errors
    /// When a proposal fails.
    pub async fn maintain(&self, map: &ClusterMap) -> Result<bool, Fault> {
        let info = map.subscription_by_id(self.id);
        if let Some(info) = info {
            self.define(info).await?;
        }
        let Some(queue) = self.queue() else { return Ok(false) };
        // An older map cannot tell a deleted subscription from a new one.
        let task = if info.is_none() && map.epoch() >= self.id {
            Task::Remove(true)
        } else if queue.is_seeking() {
            Task::Seek(true)
        } else if queue.has_due_jobs(self.leader.now_ms()) {
            Task::Release(wire::ReleaseJobs::default())
        } else if let Some(limits) = self.exceeded_limits(Arc::clone(&queue)).await? {
            if queue.missing == 0 {
                let (subscription, shard) = (&queue.info.name, self.leader.id().get());
                tracing::warn!(
                    subscription,
                    shard,
                    "dropping events: the backlog is full or has had no worker for a day"
                );
            }
            Task::Drop(limits)
        } else {
            return Ok(false);
        };
        self.propose(task, None).await.map(|_| true)
    }

    /// Also notes the limits that it is about to exceed.
    async fn exceeded_limits(&self, queue: Arc<Queue>) -> Result<Option<wire::DropEvents>, Fault> {
        let risks = &self.leader.machine().backlog_risks;
        if queue.info.restoring || queue.bytes == 0 {
            risks.note(self.id, wire::BacklogRisk::default());
            return Ok(None);
        }
        let total_max = self.leader.shard.backlogs_bytes_max(&self.node.config.limits);
        let bytes_max = self.leader.machine().queues.borrow().bytes_max(&queue, total_max);
        let percent = queue.bytes.saturating_mul(100) / bytes_max.max(1);
        let full_percent = if percent >= FILLING_PERCENT { percent } else { 0 };
        if queue.refuses() {
            risks.note(self.id, wire::BacklogRisk { idle_since_ms: None, full_percent });
            return Ok(None);
        }
        let is_full = queue.bytes > bytes_max;
        let idle_since_ms = self.idle_since_ms(queue).await?;
        let warned_for = risks.note(self.id, wire::BacklogRisk { idle_since_ms, full_percent });
        let before_ms = if warned_for >= WARNED_MIN { ago_ms(IDLE_RETENTION) } else { 0 };
        let exceeded = is_full || idle_since_ms.is_some_and(|since_ms| since_ms < before_ms);
        Ok(exceeded.then_some(wire::DropEvents { bytes_max, before_ms }))
    }

    /// Since when the next event to be dropped for its age has waited for a worker, if that deserves a warning.
    async fn idle_since_ms(&self, queue: Arc<Queue>) -> Result<Option<u64>, Fault> {
        let (used_ms, before_ms) = (queue.used_ms, ago_ms(IDLE_WARNING));
        if !queue.info.drops_when_idle() || used_ms >= before_ms {
            return Ok(None);
        }
        let first_ms = self.read(move |space| state::first_ms(space, &queue)).await?;
        Ok(first_ms.filter(|&first_ms| first_ms < before_ms).map(|first_ms| first_ms.max(used_ms)))
    }

    /// Lets the documents of a restored collection expire, once all of them are installed.
    ///
    /// # Errors
    /// When a proposal fails.
    pub async fn resume_expiry(&self) -> Result<(), Fault> {
        while self.queue().is_some_and(|queue| queue.defers_expiry()) {
            self.propose(Task::ResumeExpiry(true), None).await?;
        }
        Ok(())
    }

    /// Brings the shard's definition up to `info`.
    ///
    /// # Errors
    /// When the proposal fails.
    pub async fn define(&self, info: &SubscriptionInfo) -> Result<(), Fault> {
        if self.queue().is_none_or(|queue| queue.info.revision < info.revision) {
            // The shard rewrites its copy with every event, and has no use for the consumers.
            self.propose(Task::Define(SubscriptionInfo { consumers: None, ..info.clone() }), None).await?;
        }
        Ok(())
    }

    /// Proposes nothing unless there are jobs to queue or remove, or dead letters to move.
    async fn backlog(&self, map: &ClusterMap, max: u32) -> Result<wire::ShardBacklog, Fault> {
        let (mut queue, mut found) = self.peek(max).await?;
        if !found.cancelled.is_empty() || queue.has_due_jobs(self.leader.now_ms()) {
            let release = wire::ReleaseJobs { cancelled: std::mem::take(&mut found.cancelled) };
            self.propose(Task::Release(release), None).await?;
            (queue, found) = self.peek(max).await?;
        }
        if !found.exhausted.is_empty() {
            self.move_dead_letters(map, &queue.info, &found.exhausted).await?;
            (queue, found) = self.peek(max).await?;
        }
        let retry_at_ms = found.retry_at_ms.into_iter().chain(queue.next_release_ms()).min();
        let retry_in_ms = retry_at_ms.map(|at_ms| at_ms.saturating_sub(self.leader.now_ms()));
        Ok(wire::ShardBacklog {
            version: queue.version,
            events: queue.events,
            waiting: queue.waiting,
            bytes: queue.bytes,
            leased: found.leased,
            missing: queue.missing,
            oldest_ms: found.oldest_ms,
            seeking: queue.is_seeking(),
            ready: found.ready.len() as u32,
            ready_bytes: found.ready_bytes,
            retry_in_ms: if found.exhausted.is_empty() { retry_in_ms } else { Some(100) },
        })
    }

    async fn peek(&self, max: u32) -> Result<(Arc<Queue>, Selection), Fault> {
        let (queue, now_ms) = (self.queue().unwrap_or_default(), self.leader.now_ms());
        if queue.events == 0 {
            return Ok((queue, Selection::default()));
        }
        let pull = wire::Pull { max, bytes_max: u64::MAX, lease_ms: 0 };
        let locks = &self.leader.machine().locks;
        let locked =
            if locks.in_use() { LockedJobs::new(&locks.table(), &queue) } else { LockedJobs::default() };
        let (machine, id) = (Arc::clone(&self.leader.shard.machine), self.id);
        self.read(move |space| machine.peek(space, id, &pull, now_ms, &locked)).await
    }

    async fn move_dead_letters(
        &self,
        map: &ClusterMap,
        info: &SubscriptionInfo,
        entries: &[Entry],
    ) -> Result<(), Fault> {
        let collection = info.dead_letters;
        let Some(target) = map.collection_by_id(CollectionId(collection)) else { return Ok(()) };
        let ttl_ms = target.default_ttl_ms;
        let put = wire::Op {
            collection,
            ttl_ms,
            action: Some(wire::op::Action::Put(Default::default())),
            ..Default::default()
        };
        if map.restore_of(collection).is_some() || self.leader.admit_events(std::iter::once(&put)).is_err() {
            return Ok(());
        }
        let leases: Vec<_> = entries.iter().map(Entry::last_lease).collect();
        let records = self.records(leases.clone()).await?;
        let indexes =
            self.leader.machine().indexes.load().of(collection).map(|index| index.info.clone()).collect();
        let writer = dead_letter::Writer { map, name: &info.name, indexes };
        let items =
            leases.into_iter().zip(&records).map(|(lease, record)| writer.item(lease, record)).collect();
        let outcome =
            self.propose(Task::DeadLetters(wire::DeadLetters { collection, ttl_ms, items }), None).await?;
        let stored = outcome.accepted.iter().filter(|&&stored| stored).count();
        metrics::counter!("borough_subscription_dead_letters_total").increment(stored as u64);
        if stored < outcome.accepted.len() {
            let (subscription, collection) = (&info.name, &target.name);
            tracing::warn!(
                subscription,
                collection,
                "a dead letter is locked or violates an index; will retry"
            );
        }
        Ok(())
    }

    fn queue(&self) -> Option<Arc<Queue>> {
        self.leader.machine().queues.borrow().get(self.id).cloned()
    }

    async fn records(&self, leases: Vec<wire::Lease>) -> Result<Vec<wire::ChangeRecord>, Fault> {
        let id = self.id;
        self.read(move |space| state::records(space, id, &leases)).await
    }

    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&VersionedSpace) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Fault> {
        scan(self.leader, move |storage| read(&storage.space)).await
    }

    async fn propose(&self, task: Task, session: Option<wire::Session>) -> Result<LeaseOutcome, Fault> {
        // Recording must be on, with the current images, from the entry after which the queue gets events.
        let change_task = matches!(task, Task::Define(_) | Task::ResumeExpiry(_)).then(|| {
            let settings = Some(self.leader.map().change_settings().clone());
            Box::new(wire::ChangeTask {
                settings,
                limits: self.leader.shard.change_limits(&self.leader.map(), &self.node.config.limits),
                ..Default::default()
            })
        });
        let task = wire::SubscriptionTask { subscription: self.id, task: Some(task) };
        let mut command = wire::Command {
            session,
            change_task,
            subscription_task: Some(Box::new(task)),
            ..Default::default()
        };
        let (mut reply, _) = Box::pin(self.leader.propose(&mut command, self.deadline)).await?;
        let outcome = reply.units.pop().and_then(|unit| unit.leases).map(|outcome| *outcome);
        outcome.ok_or_else(|| {
            Fault::new(FaultCode::DeadlineExceeded, "the shard no longer has the result of this call")
        })
    }
}
