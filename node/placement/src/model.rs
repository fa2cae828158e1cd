//! A cluster too large to run: the real catalog, planner and view of the nodes, with made-up reports.
//!
//! Time passes in **rounds**, each as long as the copy of one shard. The planner is much faster, so it runs until it
//! has nothing to add before each round. The results are the same on every machine.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use borough_proto::cluster::format;
use borough_proto::wire::catalog_command::Change;
use borough_proto::wire::{self, MoveStep, OperationKind, ReplicaRole};
use borough_proto::{GroupId, NodeId, ShardId};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::catalog::operations::is_open;
use crate::observe::Observed;
use crate::plan::{self, Act, Planner, Step};
use crate::{PlacementConfig, balance, catalog};

/// The size of every shard, a little below the limit for a split.
pub const SHARD_BYTES: u64 = 4_000_000_000;
/// The snapshots that a node sends at once, as in `node/src/raft/snapshot.rs`.
const SENDS_MAX: usize = 2;
/// So long that no node falls silent while a test runs.
const SUSPECT_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Longer than nodes and leaders need to settle.
const TICK: Duration = Duration::from_secs(60);
const TICKS_MAX: usize = 10_000;

/// What the cluster has done until it came to rest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Work {
    pub rounds: u64,
    pub bytes: u64,
}

pub struct Model {
    pub catalog: Arc<wire::Catalog>,
    pub observed: Observed,
    pub settings: PlacementConfig,
    zones: u64,
    planner: Planner,
    now: Instant,
    dead: BTreeSet<u64>,
    /// The replica that leads each group.
    leaders: BTreeMap<GroupId, u64>,
}

impl Model {
    /// A cluster at rest, with three replicas of each shard where the planner wants them.
    pub fn new(nodes: u64, shards: u32, zones: u64) -> Self {
        let mut model = Self {
            catalog: Arc::default(),
            observed: Observed::new(SUSPECT_AFTER, SUSPECT_AFTER * 2),
            settings: PlacementConfig::default(),
            zones,
            planner: Planner::default(),
            now: Instant::now(),
            dead: BTreeSet::new(),
            leaders: BTreeMap::new(),
        };
        model.observed.lead(1);
        model.commit(Change::Init(wire::InitCatalog {
            cluster_id: "model".to_owned(),
            shards,
            replicas: 3,
            node: Some(model.join_request(1)),
            meta_replica: 1,
            format: format::CURRENT,
            start_small: true,
            ..Default::default()
        }));
        model.join(nodes - 1);
        model.report();
        model.place();
        model.run(|_| {});
        model
    }

    /// Gives the shards their replicas without any moves.
    fn place(&mut self) {
        let Some(map) = &self.catalog.map else { return };
        let mut cluster = plan::cluster(&self.catalog, map, &self.observed);
        cluster.groups.iter_mut().for_each(|group| (group.replicas, group.leader) = (Vec::new(), None));
        let wire::Catalog { map: Some(map), next_replica, .. } = Arc::make_mut(&mut self.catalog) else {
            return;
        };
        let mut replicas: BTreeMap<GroupId, Vec<wire::ReplicaInfo>> = BTreeMap::new();
        for step in balance::plan(&cluster, &[]).moves {
            let (node, role) = (step.to.map_or(0, NodeId::get), ReplicaRole::Voter.into());
            replicas.entry(step.group).or_default().push(wire::ReplicaInfo { id: *next_replica, node, role });
            *next_replica += 1;
        }
        for info in &mut map.shards {
            info.replicas = replicas.remove(&ShardId(info.id).into()).unwrap_or_default();
        }
    }

    fn join_request(&self, node: u64) -> wire::JoinRequest {
        wire::JoinRequest {
            incarnation: format!("incarnation-{node}"),
            addr: format!("node-{node}.invalid:7070"),
            admin_addr: format!("node-{node}.invalid:7071"),
            zone: if self.zones > 1 { format!("zone-{}", node % self.zones) } else { String::new() },
            version: format!("0.0.0+f{}.0", format::CURRENT),
            ..Default::default()
        }
    }

    /// Applies a change, which must not be refused.
    pub fn commit(&mut self, change: Change) {
        let reply =
            catalog::apply(Arc::make_mut(&mut self.catalog), wire::CatalogCommand { change: Some(change) });
        assert_eq!(reply.refused, "");
    }

    pub fn join(&mut self, nodes: u64) {
        for _ in 0..nodes {
            self.commit(Change::Join(self.join_request(self.catalog.next_node)));
        }
    }

    /// Makes the node count as down.
    pub fn kill(&mut self, node: u64) {
        self.dead.insert(node);
        self.observed.lose(NodeId(node));
    }

    pub fn drain(&mut self, node: u64) {
        let kind = OperationKind::Drain.into();
        self.commit(Change::StartOperation(wire::StartOperation { kind, node, ..Default::default() }));
    }

    /// The reports of the live nodes. A group whose leader is gone elects any other voter.
    pub fn reports(&mut self) -> Vec<wire::NodeReport> {
        let Some(map) = &self.catalog.map else { return Vec::new() };
        let empty = |node| wire::NodeReport {
            node,
            map_epoch: map.epoch,
            disk_free_bytes: 1 << 40,
            ..Default::default()
        };
        let live = map.nodes.iter().map(|info| info.id).filter(|node| !self.dead.contains(node));
        let mut reports: BTreeMap<u64, wire::NodeReport> = live.map(|node| (node, empty(node))).collect();
        for (group, info) in map.groups() {
            let voters = info.replicas.iter().filter(|replica| replica.role() != ReplicaRole::Learner);
            let able = voters.clone().filter(|replica| !self.dead.contains(&replica.node));
            let leader = self.leaders.entry(group).or_default();
            if able.clone().all(|replica| replica.id != *leader) {
                *leader =
                    able.map(|replica| replica.id).min_by_key(|id| xxh3_64(&id.to_le_bytes())).unwrap_or(0);
            }
            for replica in &info.replicas {
                let Some(report) = reports.get_mut(&replica.node) else { continue };
                let has_data = replica.role() != ReplicaRole::Learner && group != GroupId::META;
                report.replicas.push(wire::ReplicaReport {
                    shard: info.id,
                    meta: group == GroupId::META,
                    replica: replica.id,
                    leader: replica.id == *leader,
                    term: 17,
                    applied_index: 123_456_789,
                    keys: if has_data { SHARD_BYTES / 1000 } else { 0 },
                    bytes: if has_data { SHARD_BYTES } else { 0 },
                    voters: voters.clone().map(|replica| replica.id).collect(),
                    ..Default::default()
                });
            }
        }
        reports.into_values().collect()
    }

    fn report(&mut self) {
        for report in self.reports() {
            self.observed.report(report);
        }
    }

    /// One tick of the meta leader. Nothing is carried out.
    pub fn plan(&mut self) -> Vec<Step> {
        self.now += TICK;
        self.planner.round(1, &self.catalog, &mut self.observed, &self.settings, (self.now, 0))
    }

    /// Plans and carries out all that needs no copy. Returns the steps that end the copies that are then running.
    pub fn begin_round(&mut self) -> Vec<wire::FinishMove> {
        let mut quiet = 0;
        for _ in 0..TICKS_MAX {
            self.report();
            let mut copies = Vec::new();
            quiet += 1;
            for step in self.plan() {
                match step {
                    Step::Move { act: Act::Wait(_), .. } | Step::Align { .. } => continue,
                    Step::Move { operation, position, epoch, group, act: Act::Switch { .. } }
                        if group != GroupId::META =>
                    {
                        copies.push(wire::FinishMove { operation, r#move: position, epoch });
                        continue;
                    }
                    Step::Transfer { group, to, .. } => self.leaders.extend([(group, to.get())]),
                    step => recorded(step).into_iter().for_each(|change| self.commit(change)),
                }
                quiet = 0;
            }
            // After a change, the first tick may only wait for it to settle.
            if quiet == 2 {
                return copies;
            }
        }
        unreachable!("the plan does not come to rest");
    }

    /// Runs until no copy is left. `look` sees each round while its copies run.
    pub fn run(&mut self, mut look: impl FnMut(&Self)) -> Work {
        let mut work = Work::default();
        loop {
            let copies = self.begin_round();
            if copies.is_empty() {
                assert!(!self.catalog.operations.iter().any(is_open), "an operation is stuck after {work:?}");
                return work;
            }
            look(self);
            work.rounds += 1;
            let mut sends: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
            for finish in copies {
                let operation = self.catalog.operations.iter().find(|it| it.id == finish.operation);
                let Some(step) = operation.and_then(|it| it.moves.get(finish.r#move as usize)) else {
                    continue;
                };
                let sender = self.observed.leading(GroupId(step.group)).map(|(node, _)| node);
                let sent = sends.entry(sender).or_default();
                if *sent < SENDS_MAX {
                    *sent += 1;
                    work.bytes += step.bytes;
                    self.commit(Change::FinishMove(finish));
                }
            }
        }
    }

    /// The moves of open operations that are at this step.
    pub fn moves(&self, at: MoveStep) -> impl Iterator<Item = &wire::Move> {
        let open = self.catalog.operations.iter().filter(|operation| is_open(operation));
        open.flat_map(|operation| &operation.moves).filter(move |step| step.step() == at)
    }
}

/// What the driver records once the step is made; `None` when there is nothing to record.
pub(crate) fn recorded(step: Step) -> Option<Change> {
    Some(match step {
        Step::Start(start) => Change::StartOperation(start),
        Step::End { operation } => {
            Change::EndOperation(wire::EndOperation { operation, stamp_ms: 1, ..Default::default() })
        }
        Step::Move { operation, position, epoch, act, .. } => match act {
            Act::Begin => Change::BeginMove(wire::BeginMove { operation, r#move: position, epoch }),
            Act::Switch { .. } => Change::FinishMove(wire::FinishMove { operation, r#move: position, epoch }),
            Act::TakeBack => {
                Change::UndoMove(wire::UndoMove { operation, r#move: position, undone: false, epoch: 0 })
            }
            Act::Undo { .. } => {
                Change::UndoMove(wire::UndoMove { operation, r#move: position, undone: true, epoch })
            }
            Act::Wait(_) => return None,
        },
        Step::Transfer { .. } | Step::Align { .. } => return None,
    })
}
