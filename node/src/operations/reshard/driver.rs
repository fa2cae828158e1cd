//! Takes one split or merge from its start to its commit. All progress is in the shards, so a new meta leader starts
//! from the top.
//!
//! If the meta group loses its quorum during the switch, the sources' hash range is unavailable until the
//! quorum returns.

mod indexes;
mod local;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use borough_node_storage::fault::crash;
use borough_node_storage::fault::defect::{self, Defect};
use borough_placement::catalog::operations::is_open;
use borough_placement::operations::reshard::journal::Journal;
use borough_placement::operations::reshard::{check_replicas, room, seeds};
use borough_proto::ShardId;
use borough_proto::text::units;
use borough_proto::wire::reshard_change::Action;
use borough_proto::wire::reshard_request::Call;
use borough_proto::wire::reshard_task::Task;
use borough_proto::wire::{self, FaultCode, HashRange, OperationKind, OperationState};
use borough_state::reshard::source::{is_in_journal, journal_index};
use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use prost::Message;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{PAGE_BYTES_MAX, QUIESCE_MAX, QUIESCE_MIN, call, catalog_change, record, request};
use crate::base::fault::planted;
use crate::base::pace::{Allowance, StepSize};
use crate::control::admission::REPORTS_DUE;
use crate::control::operate::hear_all;
use crate::node::Node;

const RETRY: Duration = Duration::from_millis(20);
/// A call to a target may fail for this long before that is reported. The targets begin by electing their leaders.
const ELECTION_MAX: Duration = Duration::from_secs(2);
const PAUSED_POLL: Duration = Duration::from_millis(200);
const PAGE_BYTES_MIN: usize = 64 << 10;
/// The sources are sealed once a round of copying finds one page for each target, or takes less than this.
const LAST_ROUND_MAX: Duration = Duration::from_millis(100);
/// Rounds stop getting shorter if the same documents change in each. The last round may then take up to this much longer.
const STALLED_ROUND_MAX: Duration = Duration::from_secs(2);
/// If the switch takes longer, a shard has lost its quorum. Giving up lets the other sources serve again.
const SWITCH_MAX: Duration = Duration::from_secs(8);
/// Added to the pause between attempts to quiesce the sources, each of which holds their transactions up.
const QUIESCE_PAUSE: Duration = Duration::from_secs(1);
/// The operation fails when this many attempts have found an unfinished transaction.
const QUIESCE_ATTEMPTS_MAX: u32 = 8;
pub(super) const SWITCH_SECONDS: &str = "borough_reshard_switch_duration_seconds";

/// The error is the reason why the split or merge fails.
type Result<T> = std::result::Result<T, String>;

/// The copy from one source to one target.
struct Stream {
    source: u32,
    target: u32,
    hashes: HashRange,
    /// A guess at first. The target corrects it.
    cursor: Bytes,
    /// The source's log index at which this round ends, or 0 until the round has reached the journal. Without an end, a
    /// round would last for as long as writes keep changing more than one page.
    through: u64,
}

/// The sources, once their journals have started.
struct Begun<'a> {
    journal: Journal<'a>,
    /// An earlier driver has sealed a source already.
    is_sealed: bool,
}

pub(super) struct Driver<'a> {
    pub node: &'a Arc<Node>,
    pub reshard: &'a wire::Reshard,
}

impl Driver<'_> {
    pub async fn run(&self) {
        let operation = self.reshard.operation;
        self.node.control.observed.lock().forget_waits(operation);
        let action = match self.next_action().await {
            Ok(action) => action,
            // It was cancelled, and its sources have noticed first.
            Err(_) if self.node.map.get().wire().reshard(self.reshard.id) != Some(self.reshard) => return,
            Err(reason) => {
                tracing::warn!(operation, reason, "split or merge failed; the shards stay as they are");
                Action::Fail(reason)
            }
        };
        record(self.node, catalog_change(self.reshard.id, action)).await;
    }

    /// Works until the catalog has something to record. A choice of seeds changes the map, which starts the next driver.
    async fn next_action(&self) -> Result<Action> {
        if self.reshard.awaits_seeds() {
            return Box::pin(self.compare_passes()).await.map(Action::ChooseSeeds);
        }
        let sealed_at = self.prepare().await?;
        metrics::histogram!(SWITCH_SECONDS).record(sealed_at.elapsed());
        tracing::info!(operation = self.reshard.operation, "the new shards are complete; switching to them");
        crash::reached("adopted");
        Ok(Action::Commit(true))
    }

    /// Starts the sources' journals, unless they have started.
    async fn begin(&self, map: &wire::ClusterMap) -> Result<Begun<'_>> {
        let sources = &self.reshard.sources;
        // A new meta leader has no reports yet. It does not wait for dead nodes, because the sources may be sealed.
        if let Some(term) = self.node.meta().map(|meta| meta.view().term) {
            hear_all(self.node, term, REPORTS_DUE).await;
        }
        let journal = journal_of(self.node, map, sources);
        let begun = self.propose_to(sources, Task::Begin(journal.bytes_max)).await?;
        let is_sealed = begun.iter().any(|reply| reply.sealed.is_some());
        Ok(Begun { journal, is_sealed })
    }

    /// Makes the targets complete. Returns when the sealing of the sources began.
    async fn prepare(&self) -> Result<Instant> {
        let (map, wire::Reshard { sources, targets, .. }) = (self.node.map.get(), self.reshard);
        let Begun { journal, is_sealed } = self.begin(map.wire()).await?;
        let pairs = sources.iter().flat_map(|source| targets.iter().map(move |target| (source.id, target)));
        let mut streams: Vec<_> = pairs
            .map(|(source, to)| Stream {
                source,
                target: to.id,
                hashes: HashRange::of_shard(to),
                cursor: Bytes::new(),
                through: 0,
            })
            .collect();
        // The indexes whose rows this driver knows the targets to have.
        let mut indexed = BTreeSet::new();
        if !is_sealed {
            // A seeded target ignores the entry, which then only waits for its first leader.
            let create =
                if self.reshard.local { wire::CreateTarget::default() } else { self.ready_indexes().await? };
            self.propose_to(targets, Task::Create(create)).await?;
            self.await_snapshots().await?;
            self.copy_and_quiesce(&mut streams, &journal, &mut indexed).await?;
        }
        let (since, switch_max) = (Instant::now(), self.node.peers.round_trips.extend(SWITCH_MAX, 20));
        timeout(switch_max, self.switch(&mut streams, &mut indexed)).await.map_err(|_| {
            let cause = self
                .node
                .control
                .observed
                .lock()
                .waiting(self.reshard.operation, 0)
                .map(|cause| format!(" ({cause})"));
            format!(
                "the switch to the new shards took more than {switch_max:.1?}{}",
                cause.unwrap_or_default()
            )
        })??;
        self.check_redundancy()?;
        Ok(since)
    }

    /// Copies until little is left. Stored records are paced, but the journal has to outrun the writes.
    async fn catch_up(&self, streams: &mut [Stream], journal: &Journal<'_>) -> Result<()> {
        let operation = self.reshard.operation;
        self.node.control.observed.lock().forget_copy_lag(operation);
        loop {
            let round = Instant::now();
            let follows: Vec<_> = streams.iter_mut().map(|stream| self.follow(stream, journal)).collect();
            let short = try_join_all(follows).await?.into_iter().all(|short| short);
            // A page is read and proposed by two calls, each of which needs a quorum. A stream may need two pages.
            let trips = u32::try_from(streams.len() * 8).unwrap_or(u32::MAX);
            let lag = self.node.control.observed.lock().copy_lag(operation);
            let extra = lag.map_or(Duration::ZERO, |lag| (lag.stalled / 2).min(STALLED_ROUND_MAX));
            let round_max = self.node.peers.round_trips.extend(LAST_ROUND_MAX, trips) + extra;
            if (short || round.elapsed() < round_max) && !self.is_paused() {
                self.node.control.observed.lock().forget_copy_lag(operation);
                return Ok(());
            }
        }
    }

    /// Copies until the target has what the source had when this round reached the journal. Returns whether one page was enough.
    ///
    /// The next page of stored records is read while the target installs this one. If its records change meanwhile, the
    /// journal names them at a later position than the page's cursor.
    async fn follow(&self, stream: &mut Stream, journal: &Journal<'_>) -> Result<bool> {
        let mut size = StepSize::new(PAGE_BYTES_MIN..=PAGE_BYTES_MAX);
        let mut step = Duration::ZERO;
        let mut ahead = None;
        let mut is_first_page = true;
        loop {
            while self.is_paused() {
                ahead = None;
                self.node.control.observed.lock().forget_copy_lag(self.reshard.operation);
                self.check_disks()?;
                sleep(PAUSED_POLL).await;
            }
            let started = Instant::now();
            let wanted = size.within(step).min(self.node.admission.pacer.piece());
            let mut read = match ahead.take() {
                Some(read) => read,
                None => self.read_page(stream, stream.cursor.clone(), wanted).await?,
            };
            let page = read.page.take().unwrap_or_default();
            let (bytes, next) = (page.encoded_len(), page.next.clone());
            let installing = Box::pin(self.install_page(stream, page));
            let reading = Box::pin(self.read_ahead(stream, next.clone(), wanted));
            let (cursor, following) = try_join(installing, reading).await?;
            stream.cursor = cursor;
            if stream.cursor == next {
                self.note_page(stream, &read);
                if read.caught_up {
                    stream.through = 0;
                    return Ok(is_first_page);
                }
                ahead = following;
            }
            is_first_page = false;
            if !is_in_journal(&stream.cursor) {
                size.record(bytes, started.elapsed());
                step = self.pace(started, bytes, &read, journal).await.step();
            }
        }
    }

    /// Fixes the end of the round at its first page of the journal, and reports how much the installed page has left.
    fn note_page(&self, stream: &mut Stream, read: &wire::ReshardReply) {
        let Some(reached) = journal_index(&stream.cursor) else { return };
        if stream.through == 0 {
            stream.through = read.index;
        }
        let left = read.index.saturating_sub(if read.caught_up { stream.through } else { reached });
        self.node.control.observed.lock().note_copy_lag(
            self.reshard.operation,
            (stream.source, stream.target),
            left,
        );
    }

    /// Waits after a page of stored records. The copy gives way to the requests of this node and of the one that has
    /// sent `read`, until their writes start to fill the journal.
    async fn pace(
        &self,
        started: Instant,
        bytes: usize,
        read: &wire::ReshardReply,
        journal: &Journal<'_>,
    ) -> Allowance {
        let pacer = &self.node.admission.pacer;
        let allowance = pacer.note_work_with(read.share_percent, read.has_requests);
        let is_filling = journal.is_filling(&self.node.control.observed.lock());
        if is_filling {
            pacer.wait_at_full_rate(bytes).await;
            return Allowance { share: 1.0, ..allowance };
        }
        pacer.idle_within(allowance, started).await;
        pacer.wait(bytes).await;
        allowance
    }

    fn is_paused(&self) -> bool {
        self.node.control.catalog.operation_state(self.reshard.operation) == Some(OperationState::Paused)
    }

    /// Returns when all sources can be sealed. Sealing one while another cannot follow would stop it in vain.
    async fn copy_and_quiesce(
        &self,
        streams: &mut [Stream],
        journal: &Journal<'_>,
        indexed: &mut BTreeSet<u32>,
    ) -> Result<()> {
        let (mut wait, mut attempts) =
            (self.node.peers.round_trips.extend(QUIESCE_MIN, 6).min(QUIESCE_MAX), 0);
        loop {
            self.catch_up(streams, journal).await?;
            Box::pin(self.index_ahead(streams, journal, indexed)).await?;
            // Transactions run for at least as long as they were held up.
            let next_attempt = Instant::now() + wait * 2 + QUIESCE_PAUSE;
            let quiesce_ms = units::millis_u32(wait);
            let calls = self.reshard.sources.iter().map(|source| {
                call(
                    self.node,
                    wire::ReshardRequest { quiesce_ms, ..request(source.id, Call::Quiesce(true)) },
                )
            });
            let fault = try_join_all(calls).await.err();
            self.report_wait(fault.as_ref().map(|fault| fault.detail.clone()));
            let Some(fault) = fault else { return Ok(()) };
            if fault.code() == FaultCode::Contended {
                (wait, attempts) = ((wait * 2).min(QUIESCE_MAX), attempts + 1);
            }
            if attempts == QUIESCE_ATTEMPTS_MAX {
                return Err(format!(
                    "{} after {attempts} waits of up to {QUIESCE_MAX:?}; check that every shard has a leader, or try again under less load",
                    fault.detail
                ));
            }
            sleep_until(next_attempt).await;
        }
    }

    async fn switch(&self, streams: &mut [Stream], indexed: &mut BTreeSet<u32>) -> Result<()> {
        self.propose_to(&self.reshard.sources, Task::Seal(true)).await?;
        crash::reached("released");
        let sealed = try_join_all(streams.iter_mut().map(|stream| self.copy_rest(stream))).await?;
        Box::pin(self.index_rest(&sealed, indexed)).await?;
        let finishes = self.reshard.targets.iter().map(|target| {
            let own = streams.iter().zip(&sealed).filter(|(stream, _)| stream.target == target.id);
            let sources = own.map(|(_, source)| source.clone()).collect();
            self.propose(
                target.id,
                Task::Finish(wire::FinishTarget { hashes: Some(HashRange::of_shard(target)), sources }),
            )
        });
        try_join_all(finishes).await.map(drop)
    }

    async fn copy_rest(&self, stream: &mut Stream) -> Result<wire::SealedSource> {
        loop {
            let wire::ReshardReply { page, caught_up, sealed, .. } =
                self.read_page(stream, stream.cursor.clone(), PAGE_BYTES_MIN).await?;
            let page = page.unwrap_or_default();
            let next = page.next.clone();
            stream.cursor = self.install_page(stream, page).await?;
            if let Some(sealed) = sealed.filter(|_| caught_up && stream.cursor == next) {
                return Ok(sealed);
            }
        }
    }

    async fn read_page(&self, stream: &Stream, after: Bytes, bytes: usize) -> Result<wire::ReshardReply> {
        let page_bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let (id, hashes, through) = (self.reshard.id, Some(stream.hashes), stream.through);
        let read = wire::ReadSource { id, hashes, after, page_bytes, through };
        self.call(stream.source, Call::Read(read)).await
    }

    /// The journal is not read ahead, because a later read has more of it.
    async fn read_ahead(
        &self,
        stream: &Stream,
        after: Bytes,
        bytes: usize,
    ) -> Result<Option<wire::ReshardReply>> {
        if is_in_journal(&after) { Ok(None) } else { self.read_page(stream, after, bytes).await.map(Some) }
    }

    /// Returns the target's cursor.
    async fn install_page(&self, stream: &Stream, page: wire::CopyPage) -> Result<Bytes> {
        if page.next == stream.cursor {
            return Ok(page.next);
        }
        let page = wire::CopyPage { source: stream.source, ..page };
        if defect::has(Defect::InstallOldPage) {
            let (node, late) =
                (Arc::clone(self.node), planted::late_page(self.reshard.id, stream.target, page.clone()));
            self.node.tasks.spawn(async move { call(&node, late.await).await });
        }
        Ok(self.propose(stream.target, Task::Copy(page)).await?.page.unwrap_or_default().next)
    }

    async fn propose_to(&self, shards: &[wire::ShardInfo], task: Task) -> Result<Vec<wire::ReshardReply>> {
        try_join_all(shards.iter().map(|shard| self.propose(shard.id, task.clone()))).await
    }

    async fn propose(&self, shard: u32, task: Task) -> Result<wire::ReshardReply> {
        self.call(shard, Call::Propose(wire::ReshardTask { id: self.reshard.id, task: Some(task) })).await
    }

    /// Retries until the call succeeds or never can.
    async fn call(&self, shard: u32, wanted: Call) -> Result<wire::ReshardReply> {
        let (mut failed, started) = (false, Instant::now());
        let is_target = self.reshard.targets.iter().any(|info| info.id == shard);
        loop {
            self.check_redundancy()?;
            self.check_disks()?;
            match call(self.node, request(shard, wanted.clone())).await {
                Err(fault) if fault.code() == FaultCode::Invalid => return Err(fault.detail),
                Err(fault) => {
                    self.check_targets(shard)?;
                    if !is_target || started.elapsed() > ELECTION_MAX {
                        self.report_wait(Some(fault.detail));
                    }
                }
                Ok(reply) => {
                    if failed {
                        self.report_wait(None);
                    }
                    return Ok(reply);
                }
            }
            failed = true;
            sleep(RETRY).await;
        }
    }

    /// The sources may gain replicas or be repaired meanwhile, but the targets keep those that they started with.
    fn check_redundancy(&self) -> Result<()> {
        let (map, observed) = (self.node.map.get(), self.node.control.observed.lock());
        let mut sources = self.reshard.sources.iter().filter_map(|source| map.shard(ShardId(source.id)));
        let checked = sources.try_for_each(|source| {
            self.reshard
                .targets
                .iter()
                .try_for_each(|target| check_replicas(map.wire(), &observed, source, target))
        });
        drop(observed);
        // A change of the replica count promises nothing until it ends, and it waits for the new shards.
        let changes_count = |it: &wire::Operation| it.kind() == OperationKind::Replicas && is_open(it);
        match checked {
            Err(_) if self.node.control.catalog.catalog().operations.iter().any(changes_count) => Ok(()),
            checked => checked,
        }
    }

    /// Waiting would keep the copy, and with it the disk full.
    fn check_disks(&self) -> Result<()> {
        room::check_disks(&self.node.control.observed.lock(), &self.reshard.targets)
    }

    /// Nothing repairs a target, and its nodes cannot be drained while it waits.
    fn check_targets(&self, failing: u32) -> Result<()> {
        let observed = self.node.control.observed.lock();
        // Any replica with a seed can become the first leader.
        if self.reshard.local {
            return seeds::check_installed(self.reshard, &observed);
        }
        let target = self.reshard.targets.iter().filter(|target| target.id == failing);
        let is_lost = |replica: &&wire::ReplicaInfo| observed.is_gone(replica);
        // An election after the loss of one replica is no reason to give up.
        let is_leaderless = || {
            observed.leader(ShardId(failing)).is_none() && observed.last_leader(ShardId(failing)).is_none()
        };
        match target.flat_map(|target| &target.replicas).find(is_lost).filter(|_| is_leaderless()) {
            Some(lost) => Err(format!(
                "the new shard {failing} has no leader, and lost its replica on node {}",
                lost.node
            )),
            None => Ok(()),
        }
    }

    fn report_wait(&self, cause: Option<String>) {
        self.node.control.observed.lock().waits(self.reshard.operation, 0, cause);
    }
}

fn journal_of<'a>(node: &Node, map: &wire::ClusterMap, sources: &'a [wire::ShardInfo]) -> Journal<'a> {
    let limits = &node.config.limits;
    Journal::new(
        map,
        &node.control.observed.lock(),
        sources,
        limits.disk_free_bytes_min,
        limits.changes_held_bytes_max,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::tests::Alone;

    #[tokio::test(start_paused = true)]
    async fn the_copy_idles_only_for_the_sources_requests_and_until_writes_fill_the_journal() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let (node, map, step) = (&alone.node, wire::ClusterMap::default(), Duration::from_millis(100));
        let reshard = wire::Reshard { sources: vec![wire::ShardInfo::default()], ..Default::default() };
        let driver = Driver { node, reshard: &reshard };
        let journal = journal_of(node, &map, &reshard.sources);
        let cases = [(1000, 100, false), (1000, 50, true), (1_000_000, 50, false)];
        for (applied_index, share_percent, idles) in cases {
            let started = Instant::now();
            sleep(step).await;
            let replicas = vec![wire::ReplicaReport { applied_index, ..Default::default() }];
            node.control.observed.lock().report(wire::NodeReport { node: 1, replicas, ..Default::default() });
            let read = wire::ReshardReply { share_percent, ..Default::default() };
            driver.pace(started, 0, &read, &journal).await;
            assert_eq!(started.elapsed() >= step * 2, idles, "{applied_index} entries, {share_percent}%");
        }
        alone.end().await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_copy_does_not_wait_for_a_full_disk() {
        let alone = Alone::start(Duration::from_millis(1)).await;
        let replicas = vec![wire::ReplicaInfo { node: 1, ..Default::default() }];
        let targets = vec![wire::ShardInfo { id: 1, replicas, ..Default::default() }];
        let reshard = wire::Reshard { targets, ..Default::default() };
        alone.node.control.observed.lock().report(wire::NodeReport {
            node: 1,
            disk_full: true,
            ..Default::default()
        });
        let driver = Driver { node: &alone.node, reshard: &reshard };
        let called = timeout(SWITCH_MAX, Box::pin(driver.call(1, Call::Inspect(true)))).await;
        assert!(called.unwrap().unwrap_err().contains("the disk of node 1"));
        alone.end().await;
    }
}
