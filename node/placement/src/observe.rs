//! The meta leader's view of the nodes, built from their reports. It is soft state, which a new leader
//! rebuilds within a second.
//!
//! How long each node has been silent survives a change of leader. The leader includes it in every reply to a
//! report, and the next leader continues from there. Nodes also repeat it in their reports, because the next
//! leader may have only just started.
//!
//! A node that is opening its data directory is silent too, but is not down while it makes progress. It tells
//! every member of the meta group, so each knows of it when it becomes the leader.
//!
//! The silences are not kept in the catalog, because every brief one would then cost a write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use borough_proto::cluster::membership::Wait;
use borough_proto::rest::http_api::StartProgress;
use borough_proto::text::units::millis;
use borough_proto::{GroupId, NodeId, ShardId, wire};
use tokio::time::Instant;

use super::disks;
use super::event_log::EventLog;
use super::plan::Outlook;
use super::stalls::Stalls;
pub use copy_lag::CopyLag;
use disk_space::DiskSpace;
use sizes::Sums;

mod copy_lag;
mod disk_space;
mod sizes;

/// A starting node reports at least twice in this time, even if some of its peers do not respond.
const START_REPORTS_DUE: Duration = Duration::from_secs(3);
/// How long replies repeat the list of full groups, unless a disk's level changes.
const FULL_GROUPS_FOR: Duration = Duration::from_millis(200);

type FullGroups = Vec<(GroupId, wire::DiskLevel)>;

/// A node's health as the meta leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    Up,
    /// Silent past `suspect-after`.
    Suspect,
    /// Silent past `down-after`, and no start of it has made progress in that time.
    Down,
}

impl Health {
    /// The name in the status document.
    pub fn name(self) -> &'static str {
        match self {
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Down => "down",
        }
    }
}

fn term((_, replica): &(NodeId, &wire::ReplicaReport)) -> u64 {
    replica.term
}

/// All that a replica stores.
pub fn size_of_replica(replica: &wire::ReplicaReport) -> u64 {
    replica.bytes.saturating_add(replica.other_bytes)
}

fn silence(node: NodeId, time: Duration) -> wire::Silence {
    wire::Silence { node: node.get(), ms: millis(time) }
}

/// The reports of one term of leadership.
#[derive(Debug, Clone)]
pub struct Observed {
    reports: BTreeMap<NodeId, (Instant, wire::NodeReport)>,
    /// The term in which this node leads the meta group.
    term: u64,
    /// For each shard, the nodes that report a replica of it, with the replica's index in their reports.
    by_shard: BTreeMap<u32, BTreeMap<NodeId, usize>>,
    /// For each node, the indexes of its replicas in its report.
    by_replica: BTreeMap<NodeId, BTreeMap<u64, usize>>,
    /// The node that last said it leads each shard, and when.
    led: BTreeMap<u32, (NodeId, Instant)>,
    /// For each shard and node, since when the node has reported that it is not the leader.
    not_leader_since: BTreeMap<u32, BTreeMap<NodeId, Instant>>,
    /// Since when each shard has been in service, as of the last tick, and the epoch of that tick's map.
    serving: (u64, BTreeMap<u32, Instant>),
    /// The last sign of life of nodes that have not reported in this term. It comes from the previous leader,
    /// or is when the node first appeared in the map.
    seen: BTreeMap<NodeId, Instant>,
    /// Whether `seen` was last set from another leader's reply.
    following: bool,
    /// The nodes that were silent at the last tick.
    silences: Vec<wire::Silence>,
    /// When this node started collecting reports.
    since: Instant,
    now: Instant,
    suspect_after: Duration,
    down_after: Duration,
    disk_space: DiskSpace,
    /// The last result of [`Self::full_groups`], and its time.
    full_groups: Option<(Instant, Option<FullGroups>)>,
    sums: Sums,
    leader_zones: Vec<String>,
    /// Whether all shards' leaders belong on one node now.
    pub keeps_leaders_together: bool,
    /// Why a move (operation, position) waits.
    waits: BTreeMap<(u64, u32), Wait>,
    /// How far each split or merge is behind the writes.
    copy_lags: BTreeMap<u64, copy_lag::LagHistory>,
    /// How long operations have waited.
    pub stalls: Stalls,
    /// The nodes that did not answer the latest call to their addresses, and since when.
    unanswered: BTreeMap<NodeId, Instant>,
    /// The epoch of the map with which each node has last come back from a silence.
    returned: BTreeMap<NodeId, u64>,
    /// The totals of the running operations. `None` until the first plan of this term.
    outlook: Option<Outlook>,
    /// The latest report of each node that is opening its data directory. They outlive the term.
    starts: BTreeMap<NodeId, (Instant, StartProgress)>,
    /// It outlives the term too.
    pub events: EventLog,
}

impl Observed {
    pub fn new(suspect_after: Duration, down_after: Duration) -> Self {
        let now = Instant::now();
        Self {
            reports: BTreeMap::new(),
            term: 0,
            by_shard: BTreeMap::new(),
            by_replica: BTreeMap::new(),
            led: BTreeMap::new(),
            not_leader_since: BTreeMap::new(),
            seen: BTreeMap::new(),
            following: false,
            silences: Vec::new(),
            since: now,
            now,
            suspect_after,
            down_after,
            disk_space: DiskSpace::default(),
            full_groups: None,
            sums: Sums::default(),
            leader_zones: Vec::new(),
            keeps_leaders_together: false,
            waits: BTreeMap::new(),
            copy_lags: BTreeMap::new(),
            serving: (0, BTreeMap::new()),
            stalls: Stalls::default(),
            unanswered: BTreeMap::new(),
            returned: BTreeMap::new(),
            outlook: None,
            starts: BTreeMap::new(),
            events: EventLog::default(),
        }
    }

    /// Sets the free disk space below which nodes refuse new data.
    #[must_use]
    pub fn with_disk_free_bytes_min(mut self, bytes: u64) -> Self {
        self.disk_space.free_bytes_min = bytes;
        self
    }

    /// Sets the zones in which leaders belong, the best first.
    #[must_use]
    pub fn with_leader_zones(mut self, zones: Vec<String>) -> Self {
        self.leader_zones = zones;
        self
    }

    pub fn leader_zones(&self) -> &[String] {
        &self.leader_zones
    }

    /// Records that this node leads the meta group in `term`. The first call in a new term discards the
    /// earlier reports, and keeps only which nodes were silent.
    pub fn lead(&mut self, term: u64) -> &mut Self {
        if self.term < term {
            self.term = term;
            self.begin(Instant::now());
        }
        self
    }

    /// Records the silent nodes that another node, the leader of `term`, listed in its reply to a report.
    pub fn hear_of(&mut self, term: u64, leader: NodeId, silences: &[wire::Silence]) {
        if term < self.term {
            return;
        }
        self.now = Instant::now();
        self.forget();
        let since = |silence: &wire::Silence| {
            let heard = self.now.checked_sub(Duration::from_millis(silence.ms)).unwrap_or(self.now);
            (NodeId(silence.node), heard)
        };
        self.seen = silences.iter().map(since).chain([(leader, self.now)]).collect();
        self.following = true;
    }

    /// The nodes that were not up at the last tick.
    pub fn silences(&self) -> &[wire::Silence] {
        &self.silences
    }

    /// On a node that is not the meta leader, the silent nodes that it was told of. It repeats them in its
    /// reports.
    pub fn told(&self) -> Vec<wire::Silence> {
        if !self.following {
            return Vec::new();
        }
        let now = Instant::now();
        let since = self.seen.iter().map(|(node, heard)| (*node, now.saturating_duration_since(*heard)));
        since
            .filter(|(_, time)| *time >= self.suspect_after)
            .map(|(node, time)| silence(node, time))
            .collect()
    }

    fn forget(&mut self) {
        self.reports.clear();
        self.by_shard.clear();
        self.by_replica.clear();
        self.led.clear();
        self.not_leader_since.clear();
        self.waits.clear();
        self.copy_lags.clear();
        self.serving.1.clear();
        self.stalls = Stalls::default();
        self.unanswered.clear();
        self.returned.clear();
        self.outlook = None;
        self.silences.clear();
        self.disk_space.forget();
        self.full_groups = None;
        self.sums = Sums::default();
    }

    /// Starts a term of leadership. Nodes that were silent stay silent, and the last signs of life that
    /// another leader reported still count.
    fn begin(&mut self, now: Instant) {
        let silent = self.reports.keys().copied().filter(|node| self.health(*node) != Health::Up);
        let silent: Vec<_> = silent.map(|node| (node, self.heard(node))).collect();
        self.seen.retain(|node, _| !self.reports.contains_key(node));
        self.seen.extend(silent);
        self.start_collecting(now);
    }

    /// Restarts after this process was paused and could receive no reports. Only nodes that were already
    /// silent stay silent.
    fn resume(&mut self, now: Instant) {
        let known = self.seen.keys().chain(self.reports.keys()).copied();
        let silent = known.filter(|node| self.health(*node) != Health::Up);
        self.seen = silent.map(|node| (node, self.heard(node))).collect();
        self.start_collecting(now);
    }

    fn start_collecting(&mut self, now: Instant) {
        self.forget();
        self.following = false;
        self.since = now;
        self.now = now;
    }

    /// Advances the clock, and detects whether this process was paused.
    fn advance_clock(&mut self) {
        let now = Instant::now();
        if now.saturating_duration_since(self.now) >= self.suspect_after {
            self.resume(now);
        }
        self.now = now;
    }

    /// Advances the clock and updates the health of the nodes in `map`.
    pub fn tick(&mut self, map: &wire::ClusterMap) {
        self.advance_clock();
        let present: BTreeSet<NodeId> = map.nodes.iter().map(|info| NodeId(info.id)).collect();
        self.seen.retain(|id, _| present.contains(id));
        self.reports.retain(|id, _| present.contains(id));
        for &node in &present {
            self.seen.entry(node).or_insert(self.now);
        }
        let (epoch, known) = &self.serving;
        if map.epoch > *epoch || known.is_empty() {
            let new = if known.is_empty() { self.since } else { self.now };
            let since = |info: &wire::ShardInfo| (info.id, known.get(&info.id).copied().unwrap_or(new));
            self.serving = (map.epoch, map.shards.iter().map(since).collect());
        }
        let up = self.reports.iter().filter(|(node, _)| self.health(**node) == Health::Up);
        let up: Vec<&wire::NodeReport> = up.map(|(_, (_, report))| report).collect();
        self.disk_space.update(self.now, &up);
        // Computed once per tick, because every reply to a report includes them.
        let members = map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed);
        let silent = members.map(|info| NodeId(info.id)).filter(|node| self.health(*node) != Health::Up);
        self.silences =
            silent.map(|node| silence(node, self.inactivity(node).max(self.suspect_after))).collect();
    }

    /// Records the progress of a node that is opening its data directory, whether or not this node leads.
    pub fn report_start(&mut self, node: NodeId, progress: StartProgress) {
        self.starts.insert(node, (Instant::now(), progress));
    }

    /// The node's progress, if it is opening its data directory and is not down.
    pub fn starting(&self, node: NodeId) -> Option<&StartProgress> {
        let (at, progress) = self.starts.get(&node)?;
        let is_fresh = self.now.saturating_duration_since(*at) < self.suspect_after.max(START_REPORTS_DUE);
        (is_fresh && self.health(node) != Health::Down).then_some(progress)
    }

    /// Records a node's report.
    pub fn report(&mut self, report: wire::NodeReport) {
        self.advance_clock();
        let (node, level) = (NodeId(report.node), disks::level(NodeId(report.node), self));
        if self.health(NodeId(report.node)) != Health::Up {
            self.returned.insert(NodeId(report.node), report.map_epoch);
        }
        for silence in &report.silences {
            // A report in this term overrides what other nodes were told about its sender.
            let node = NodeId(silence.node);
            if let Some(heard) = self.now.checked_sub(Duration::from_millis(silence.ms))
                && !self.reports.contains_key(&node)
            {
                let seen = self.seen.entry(node).or_insert(heard);
                *seen = heard.min(*seen);
            }
        }
        self.store_report(self.now, report);
        if disks::level(node, self) != level {
            self.full_groups = None;
        }
    }

    fn store_report(&mut self, heard: Instant, mut report: wire::NodeReport) {
        let node = NodeId(report.node);
        for replica in &mut report.replicas {
            replica.indexes.sort_by_key(|progress| progress.index);
        }
        self.starts.remove(&node);
        let role =
            |replica: &wire::ReplicaReport| (replica.meta, replica.shard, replica.replica, replica.leader);
        // Most reports differ from the last one only in their figures.
        if self
            .latest(node)
            .is_none_or(|old| !old.replicas.iter().map(role).eq(report.replicas.iter().map(role)))
        {
            self.index_report(heard, &report);
        }
        for replica in report.replicas.iter().filter(|replica| replica.leader && !replica.meta) {
            self.led.insert(replica.shard, (node, heard));
        }
        let both = self.latest(node).into_iter().chain([&report]).flat_map(|report| &report.replicas);
        let sized: BTreeSet<u32> =
            both.filter(|replica| replica.sizes.is_some()).map(|replica| replica.shard).collect();
        self.reports.insert(node, (heard, report));
        self.update_sums(|sums, observed| sized.into_iter().for_each(|shard| sums.count(shard, observed)));
    }

    /// Notes where the replicas are in a report that is about to replace its node's last one.
    fn index_report(&mut self, heard: Instant, report: &wire::NodeReport) {
        let node = NodeId(report.node);
        if let Some((_, old)) = self.reports.get(&node) {
            for replica in old.replicas.iter().filter(|replica| !replica.meta) {
                if let Some(nodes) = self.by_shard.get_mut(&replica.shard) {
                    nodes.remove(&node);
                }
            }
        }
        for (place, replica) in report.replicas.iter().enumerate().filter(|(_, replica)| !replica.meta) {
            self.by_shard.entry(replica.shard).or_default().insert(node, place);
            let not_leader_since = self.not_leader_since.entry(replica.shard).or_default();
            if replica.leader {
                not_leader_since.remove(&node);
            } else {
                not_leader_since.entry(node).or_insert(heard);
            }
        }
        for replica in self.reports.get(&node).iter().flat_map(|(_, old)| &old.replicas) {
            let held = self.by_shard.get(&replica.shard).is_some_and(|nodes| nodes.contains_key(&node));
            if !held && let Some(nodes) = self.not_leader_since.get_mut(&replica.shard) {
                nodes.remove(&node);
            }
        }
        self.by_replica
            .insert(node, report.replicas.iter().map(|replica| replica.replica).zip(0..).collect());
    }

    /// Records why a move of an operation is waiting, or that it is not.
    pub fn waits(&mut self, operation: u64, position: u32, why: Option<String>) {
        match why {
            Some(why) => self.record_wait(operation, position, why.into()),
            None => drop(self.waits.remove(&(operation, position))),
        }
    }

    pub fn record_wait(&mut self, operation: u64, position: u32, wait: Wait) {
        self.waits.insert((operation, position), wait);
    }

    /// Records the totals of the running operations.
    pub fn expects(&mut self, outlook: Outlook) {
        self.outlook = Some(outlook);
    }

    /// The totals of the running operations, as of the last plan of this term.
    pub fn outlook(&self) -> Option<&Outlook> {
        self.outlook.as_ref()
    }

    /// Forgets why moves of an operation waited.
    pub fn forget_waits(&mut self, operation: u64) {
        self.waits.retain(|(of, _), _| *of != operation);
        self.forget_copy_lag(operation);
    }

    /// Why a move of an operation waits, if it does.
    pub fn waiting(&self, operation: u64, position: u32) -> Option<&str> {
        self.wait(operation, position).map(|wait| wait.reason.as_str())
    }

    pub fn wait(&self, operation: u64, position: u32) -> Option<&Wait> {
        self.waits.get(&(operation, position))
    }

    /// Backdates a node's last report so that it counts as down.
    #[cfg(any(test, feature = "testing"))]
    pub fn lose(&mut self, node: NodeId) {
        let long_ago = self.now.checked_sub(self.down_after).unwrap_or(self.now);
        self.store_report(long_ago, wire::NodeReport { node: node.get(), ..Default::default() });
    }

    pub fn latest(&self, node: NodeId) -> Option<&wire::NodeReport> {
        self.reports.get(&node).map(|(_, report)| report)
    }

    /// The time of the node's last sign of life.
    fn heard(&self, node: NodeId) -> Instant {
        let report = self.reports.get(&node).map(|(at, _)| *at);
        report.or_else(|| self.seen.get(&node).copied()).unwrap_or(self.since)
    }

    pub(crate) fn silence(&self, node: NodeId) -> Duration {
        self.now.saturating_duration_since(self.heard(node))
    }

    /// The time since the node last reported or made progress with a start.
    fn inactivity(&self, node: NodeId) -> Duration {
        let stalled = self.starts.get(&node).map_or(Duration::MAX, |(at, progress)| {
            self.now.saturating_duration_since(*at).saturating_add(Duration::from_millis(progress.stalled_ms))
        });
        self.silence(node).min(stalled)
    }

    pub fn health(&self, node: NodeId) -> Health {
        if self.inactivity(node) >= self.down_after {
            Health::Down
        } else if self.silence(node) >= self.suspect_after {
            Health::Suspect
        } else {
            Health::Up
        }
    }

    /// Whether the node reported in this term and is not silent.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.reports.contains_key(&node) && self.health(node) == Health::Up
    }

    /// Records which of the nodes that are up have not answered a call to their addresses.
    pub fn note_unanswered(&mut self, nodes: impl Iterator<Item = NodeId>) {
        let since = |node| (node, self.unanswered.get(&node).copied().unwrap_or(self.now));
        self.unanswered = nodes.map(since).collect();
    }

    /// Whether the node reports, but takes no calls at its address, as behind a firewall. This rolls back the copies
    /// for it, so it takes longer than suspecting a node.
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        let is_long = |since: &Instant| self.now.saturating_duration_since(*since) / 3 >= self.suspect_after;
        self.unanswered.get(&node).is_some_and(is_long) && self.is_up(node)
    }

    /// Whether every node in the map has reported in this term, or has had time to. Earlier plans would rest
    /// on incomplete information.
    pub fn knows_all(&self, map: &wire::ClusterMap) -> bool {
        self.has_heard_all(map) || self.listens_for() >= self.suspect_after
    }

    /// Whether every node of the map has reported in this term.
    pub fn has_heard_all(&self, map: &wire::ClusterMap) -> bool {
        let mut nodes = map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed);
        nodes.all(|info| self.reports.contains_key(&NodeId(info.id)))
    }

    /// Whether a node has neither reported in this term nor had time to, as when it has just joined.
    pub fn awaits_report(&self, map: &wire::ClusterMap) -> bool {
        let nodes = map.nodes.iter().filter(|info| info.state() != wire::NodeState::Removed);
        let mut ids = nodes.map(|info| NodeId(info.id));
        ids.any(|node| !self.reports.contains_key(&node) && self.health(node) == Health::Up)
    }

    /// The groups that have no quorum without a full disk, for the reply to a report. `None` while a node's first report
    /// is due, because one full disk would then look like the lack of a quorum with room.
    pub fn full_groups(&mut self, map: &wire::ClusterMap) -> Option<FullGroups> {
        let fresh = self
            .full_groups
            .take()
            .filter(|(at, _)| self.now.saturating_duration_since(*at) < FULL_GROUPS_FOR);
        let found = fresh
            .unwrap_or_else(|| (self.now, (!self.awaits_report(map)).then(|| disks::full_groups(map, self))));
        self.full_groups.insert(found).1.clone()
    }

    /// How long this node has been collecting reports.
    pub fn listens_for(&self) -> Duration {
        self.now.saturating_duration_since(self.since)
    }

    /// Whether the node reports having lost a replica that the map assigns to it.
    pub fn has_lost(&self, node: NodeId, replica: u64) -> bool {
        self.latest(node).is_some_and(|report| report.lost.contains(&replica))
    }

    /// Whether the replica is gone, because its node is down or has lost it.
    pub fn is_gone(&self, replica: &wire::ReplicaInfo) -> bool {
        let node = NodeId(replica.node);
        self.health(node) == Health::Down || self.has_lost(node, replica.id)
    }

    /// Whether the node reports damage in a replica. It is not lost while it serves as its group's only voter.
    pub fn is_damaged(&self, node: NodeId, replica: u64) -> bool {
        self.latest(node)
            .is_some_and(|report| report.damaged.iter().any(|damaged| damaged.replica == replica))
    }

    /// Whether the replica's node is up, and reports neither its loss nor damage.
    pub fn is_intact(&self, replica: &wire::ReplicaInfo) -> bool {
        let node = NodeId(replica.node);
        self.is_up(node) && !self.has_lost(node, replica.id) && !self.is_damaged(node, replica.id)
    }

    /// Whether the replica could serve as its group's leader within seconds. A report that lacks it is from before the
    /// node opened it.
    pub fn can_take_over(&self, replica: &wire::ReplicaInfo) -> bool {
        self.is_intact(replica) && self.report_on(replica).is_some_and(|report| !report.behind)
    }

    /// Whether the replica is an intact copy of its group's data, although it may lag.
    pub fn has_data(&self, replica: &wire::ReplicaInfo) -> bool {
        self.is_intact(replica)
            && self.report_on(replica).is_some_and(|report| !report.behind || report.applied_index > 0)
    }

    /// Whether the replica's node knows it as a voter, and says that it cannot take over. Unlike [`Self::can_take_over`],
    /// this raises no alarm for a replica that has just moved in.
    pub(crate) fn is_voter_behind(&self, replica: &wire::ReplicaInfo) -> bool {
        self.latest(NodeId(replica.node)).is_some_and(|report| {
            // A node that has missed a split comes back with a map that lacks the replica, or does not call it a voter yet.
            let has_old_map = self.returned.get(&NodeId(replica.node)) == Some(&report.map_epoch);
            let is_unlisted =
                (report.catching_up || has_old_map) && self.report_on(replica).is_none_or(|own| own.behind);
            is_unlisted || report.voters_behind.contains(&replica.id)
        })
    }

    fn report_on(&self, replica: &wire::ReplicaInfo) -> Option<&wire::ReplicaReport> {
        let node = NodeId(replica.node);
        self.latest(node)?.replicas.get(*self.by_replica.get(&node)?.get(&replica.id)?)
    }

    /// Whether the replica can count towards a quorum now. A damaged one may, as a witness.
    pub fn votes(&self, replica: &wire::ReplicaInfo) -> bool {
        let node = NodeId(replica.node);
        self.is_up(node)
            && (!self.has_lost(node, replica.id) || self.witnesses(node).any(|id| id == replica.id))
    }

    fn witnesses(&self, node: NodeId) -> impl Iterator<Item = u64> {
        let damaged = self.latest(node).into_iter().flat_map(|report| &report.damaged);
        damaged.filter(|damaged| damaged.voting).map(|damaged| damaged.replica)
    }

    /// Whether the node has room on its disk for more replicas.
    pub fn has_room(&self, node: NodeId) -> bool {
        self.disk_space.has_room(node)
    }

    /// The free space below which the node of `report` refuses new data, as far as that is known.
    pub fn reserve_bytes(&self, report: &wire::NodeReport) -> u64 {
        let uses_sled = report.replicas.iter().any(|replica| replica.engine() == wire::StorageEngine::Sled);
        self.disk_space.free_bytes_min.max(if uses_sled { report.disk_reserve_bytes } else { 0 })
    }

    /// Whether the node refuses new data because its disk is full.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.latest(node).is_some_and(|report| self.disk_space.is_full(report))
    }

    pub(crate) fn has_slow_disk(&self, node: NodeId) -> bool {
        self.latest(node).is_some_and(|report| report.disk_slow)
    }

    /// Whether the node's disk has been full for `down-after`. Replicas on their way to it should then go
    /// elsewhere.
    pub fn stays_full(&self, node: NodeId) -> bool {
        let since = self.disk_space.full_since(node).filter(|_| self.is_full(node));
        since.is_some_and(|since| self.now.saturating_duration_since(since) >= self.down_after)
    }

    /// Whether the copy for a new replica has filled the node's disk.
    pub(crate) fn has_filled_disk(&self, node: NodeId, replica: u64) -> bool {
        let mut replicas = self.latest(node).into_iter().flat_map(|report| &report.replicas);
        replicas.any(|it| it.replica == replica && it.copy_filled_disk)
    }

    /// Whether the node's disk was full and has not had room for more replicas since, so it may soon be full
    /// again.
    pub fn was_full(&self, node: NodeId) -> bool {
        self.disk_space.full_since(node).is_some()
    }

    /// Whether the node has reported that it is shutting down.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.latest(node).is_some_and(|report| report.leaving)
    }

    /// The node that leads `shard`. If several claim to, the one with the highest term.
    pub fn leader(&self, shard: ShardId) -> Option<NodeId> {
        self.leading(GroupId::from(shard)).map(|(node, _)| node)
    }

    /// The map epoch that a group's leader had at its last report, and its report on the group.
    pub fn told_of(&self, group: GroupId) -> Option<(u64, &wire::ReplicaReport)> {
        let (node, replica) = self.leading(group)?;
        Some((self.latest(node)?.map_epoch, replica))
    }

    /// A group's leader, and its report on the group.
    pub fn leading(&self, group: GroupId) -> Option<(NodeId, &wire::ReplicaReport)> {
        match group.shard() {
            Some(shard) => self.replicas(shard).filter(|found| self.leads(found)).max_by_key(term),
            None => {
                let all = self.reports.iter().flat_map(|(&node, (_, report))| {
                    report.replicas.iter().filter(|replica| replica.meta).map(move |replica| (node, replica))
                });
                all.filter(|found| self.leads(found)).max_by_key(term)
            }
        }
    }

    /// What the shards' leaders report about the holds of backup chains.
    pub fn chain_holds<'a>(
        &'a self,
        map: &'a wire::ClusterMap,
    ) -> impl Iterator<Item = &'a wire::ChainHolds> {
        map.shards
            .iter()
            .filter_map(move |info| self.leading(ShardId(info.id).into())?.1.chain_holds.as_ref())
    }

    fn leads(&self, (node, replica): &(NodeId, &wire::ReplicaReport)) -> bool {
        replica.leader && self.health(*node) == Health::Up
    }

    /// The node that leads `shard`, or led it a moment ago. This bridges the gap between the old and the new
    /// leader's reports.
    pub fn last_leader(&self, shard: ShardId) -> Option<NodeId> {
        let recent = |(node, at): &(NodeId, Instant)| {
            self.now.saturating_duration_since(*at) < self.suspect_after && self.health(*node) == Health::Up
        };
        let before = || self.led.get(&shard.get()).copied().filter(recent).map(|(node, _)| node);
        self.leader(shard).or_else(before)
    }

    /// Whether `shard` has had no leader for longer than an election takes: every reporting replica has
    /// denied leading it for that long, and none has claimed to. The time is measured between a node's
    /// reports, so late reports prove nothing.
    pub fn is_leaderless(&self, shard: ShardId) -> bool {
        let not_leader_since = self.not_leader_since.get(&shard.get());
        let has_long_followed = |node: NodeId| {
            let (last, _) = self.reports.get(&node)?;
            let first = not_leader_since?.get(&node)?;
            Some(last.saturating_duration_since(*first) >= self.suspect_after)
        };
        // The last leader may have handed over and stopped before its successor reports.
        let led = self.led.get(&shard.get());
        let led = led.is_some_and(|(_, at)| self.now.saturating_duration_since(*at) < self.suspect_after);
        // The targets of a split have no leader until just before they serve, and the reports on them may be older.
        let (_, serving) = &self.serving;
        let is_recent = |since: &Instant| self.now.saturating_duration_since(*since) < self.suspect_after;
        let is_new = !serving.is_empty() && serving.get(&shard.get()).is_none_or(is_recent);
        self.leader(shard).is_none()
            && !is_new
            && !led
            && self
                .replicas(shard)
                .filter(|(node, _)| self.health(*node) == Health::Up)
                .all(|(node, _)| has_long_followed(node) == Some(true))
            && self.listens_for() >= self.suspect_after
    }

    /// The nodes' reports on their replicas of `shard`.
    pub fn replicas(&self, shard: ShardId) -> impl Iterator<Item = (NodeId, &wire::ReplicaReport)> {
        let nodes = self.by_shard.get(&shard.get()).into_iter().flatten();
        nodes.filter_map(|(&node, &place)| Some((node, self.reports.get(&node)?.1.replicas.get(place)?)))
    }

    /// What `shard` stores besides its documents. A replica that has just opened has not measured all of that.
    pub fn other_bytes(&self, shard: ShardId) -> u64 {
        self.replicas(shard).map(|(_, replica)| replica.other_bytes).max().unwrap_or(0)
    }

    /// Each node's inputs to placement, other than the catalog.
    pub fn standings(&self, map: &wire::ClusterMap) -> Vec<Standing> {
        let standing = |info: &wire::NodeInfo| {
            let node = NodeId(info.id);
            Standing {
                node,
                state: info.state,
                health: self.health(node),
                heard: self.reports.contains_key(&node),
                leaving: self.is_leaving(node),
                unreachable: self.is_unreachable(node),
                has_room: self.has_room(node),
                lost: self.latest(node).map(|report| report.lost.clone()).unwrap_or_default(),
                witnesses: self.witnesses(node).collect(),
            }
        };
        map.nodes.iter().map(standing).collect()
    }
}

/// The state of a node that matters for placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    node: NodeId,
    state: i32,
    health: Health,
    heard: bool,
    leaving: bool,
    unreachable: bool,
    has_room: bool,
    lost: Vec<u64>,
    witnesses: Vec<u64>,
}

#[cfg(test)]
mod tests;
