//! The running node: what its services and loops share.

pub(crate) mod damage;
mod engine;
mod files;
pub(crate) mod given_up;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use borough_proto::exchange::fence::{Lineage, Run};
use borough_proto::exchange::memory::{Amount, MemoryBudget};
use borough_proto::exchange::pool::PoolSettings;
use borough_proto::exchange::{ForwardSettings, Forwarder};
use borough_proto::format::Feature;
use borough_proto::{ClusterMap, GroupId, NodeId, ReplicaId, ShardId, wire};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::blocking::Scans;
use crate::cache::Cache;
use crate::certificates::Register;
use crate::clock;
use crate::config::Config;
use crate::disk_trend::DiskTrend;
use crate::fault::crash;
use crate::fencing::addresses::Addresses;
use crate::fencing::{self, probe, runs};
use crate::identity::{DataDir, Identity};
use crate::internals::{Internals, Reports};
use crate::map::MapCell;
use crate::pace::Pacer;
use crate::placement::catalog_machine::CatalogMachine;
use crate::placement::observe::Observed;
use crate::raft::{Group, Groups, OpenError, Peers, Reserve};
use crate::registry::{Registry, Standing};
use crate::shard::{Shard, ShardMachine};
use crate::store::{BufferedEngine, Engine as _};
use crate::traffic::{Traffic, warm};

/// The state that all tasks of the node share. New state goes into `internals.rs`, because a new field here would break
/// the public API.
pub struct Node {
    pub config: Config,
    /// `None` while TLS is off.
    pub tls: Option<Arc<borough_proto::tls::Credentials>>,
    pub dir: DataDir,
    /// Replicas that the directory has held.
    pub registry: Registry,
    pub identity: Arc<OnceLock<Identity>>,
    /// The runs of the data directory, ending with this one.
    pub lineage: Lineage,
    /// Cancelled when a leader proves that the directory lacks acknowledged writes. The node then exits.
    pub lost_writes: CancellationToken,
    pub addresses: Arc<Addresses>,
    /// Peers that do not answer probes, with the address that was tried.
    pub unreachable: Mutex<BTreeMap<NodeId, String>>,
    /// The addresses that peers are told, once the ports are bound.
    pub advertised: OnceLock<Advertised>,
    pub map: MapCell,
    pub groups: Arc<Groups>,
    pub peers: Arc<Peers>,
    /// The route to other shards, which is started by the first call of [`Self::forwarder`].
    pub forwarder: OnceLock<Arc<Forwarder>>,
    pub cache: Arc<Cache>,
    pub engine: Arc<BufferedEngine>,
    pub traffic: Arc<Traffic>,
    pub wal: crate::wal::Wal,
    pub catalog: Arc<CatalogMachine>,
    pub shards: ArcSwap<HashMap<ShardId, Shard>>,
    /// The reports that this node receives as meta leader.
    pub observed: Mutex<Observed>,
    pub tasks: TaskTracker,
    pub stop: CancellationToken,
    /// Whether the node is stopping. It then hands its leaderships over, and takes no new ones.
    pub leaving: AtomicBool,
    /// Whether all replicas that the map gives this node are running.
    pub ready: AtomicBool,
    /// The voters that have not caught up since the start. The node is not ready while there are any.
    pub behind: Mutex<BTreeSet<ReplicaId>>,
    /// Whether free space is below the limit. Writes are then refused, and reads continue.
    pub disk_full: AtomicBool,
    pub disk_free_bytes: AtomicU64,
    pub disk_trend: Mutex<DiskTrend>,
    pub requests: Semaphore,
    pub proposed_bytes: AtomicU64,
    /// The newest term of the meta group that this node has heard of: what an older leader decided is refused.
    pub meta_term: AtomicU64,
    /// A node that has a newer map than this one, which did not come by itself.
    pub newer_map: watch::Sender<Option<NodeId>>,
    /// Whether this node is running `cluster init`.
    pub creating: AtomicBool,
    /// Held while the cluster is created.
    pub initialising: tokio::sync::Mutex<()>,
    /// Held from the check of a call that changes operations until it is recorded, so that no two are checked against the
    /// same catalog.
    pub operating: tokio::sync::Mutex<()>,
    /// Held by the meta leader from the last check of a registration until it is applied.
    pub admitting: Arc<tokio::sync::Mutex<()>>,
    /// Held while replicas are opened and removed.
    pub reconciling: tokio::sync::Mutex<()>,
}

/// Where the node can be reached.
#[derive(Debug, Clone)]
pub struct Advertised {
    pub addr: String,
    pub admin: String,
}

impl Node {
    /// Created on demand, so that a `Node` can still be built from its public fields.
    fn internals(&self) -> &Internals {
        self.traffic.internals.get_or_init(|| Internals::new(&self.groups))
    }

    pub(crate) fn pacer(&self) -> &Pacer {
        &self.internals().pacer
    }

    pub(crate) fn reserve(&self) -> &Reserve {
        &self.internals().reserve
    }

    pub(crate) fn clock(&self) -> &clock::Standing {
        &self.internals().clock
    }

    pub(crate) fn scans(&self) -> &Arc<Scans> {
        &self.internals().scans
    }

    pub(crate) fn reports(&self) -> &Arc<Reports> {
        &self.internals().reports
    }

    pub(crate) fn certificates(&self) -> &Arc<Mutex<Register>> {
        &self.internals().certificates
    }

    /// Whether each of the node's voters has caught up once since the start.
    pub(crate) fn has_caught_up(&self) -> &AtomicBool {
        &self.internals().has_caught_up
    }

    /// The memory budget of the router in this process. It must be set before the first call of [`Self::memory`].
    pub(crate) fn router_memory(&self) -> &OnceLock<Arc<MemoryBudget>> {
        &self.internals().router_memory
    }

    /// The part of the memory budget that the router in this process leaves to the node.
    pub(crate) fn memory(&self) -> &Arc<MemoryBudget> {
        self.internals().memory.get_or_init(|| {
            let router = self.router_memory().get().map_or(0, |budget| budget.max().memory);
            let memory = self.config.effective_memory_budget_bytes() - router;
            MemoryBudget::new(Amount { memory, ..Amount::UNLIMITED })
        })
    }

    /// Records a caller's read or write of documents, to which background work and scans give way.
    pub(crate) fn answered(&self, write: bool, took: std::time::Duration) {
        self.pacer().answered(write, took);
        self.scans().note_other_request();
    }

    pub fn node_id(&self) -> NodeId {
        self.identity.get().map_or(NodeId(0), |identity| identity.node)
    }

    /// How full this node's disk was at the last check.
    pub(crate) fn disk_level(&self) -> wire::DiskLevel {
        if !self.disk_full.load(Ordering::Relaxed) {
            return wire::DiskLevel::Free;
        }
        self.reserve().level(self.disk_free_bytes.load(Ordering::Relaxed)).max(wire::DiskLevel::Full)
    }

    /// How full the disks are that an entry needs if this node proposes it to `group`.
    pub(crate) fn disk_level_of(&self, group: GroupId) -> wire::DiskLevel {
        self.disk_level().max(self.reserve().of_quorum(group))
    }

    /// Why the catalog cannot change, if that is for lack of disk space.
    pub(crate) fn catalog_lacks_space(&self) -> Option<&'static str> {
        (self.reserve().of_quorum(GroupId::META) == wire::DiskLevel::Exhausted).then_some(
            "the disks that hold the catalog are full, and their reserve is used up; grow the volumes",
        )
    }

    /// `VERSION+fFORMAT.RUN`, as the catalog records it.
    pub fn version(&self) -> String {
        format!(
            "{}+f{}.{}",
            env!("CARGO_PKG_VERSION"),
            borough_proto::format::CURRENT,
            self.lineage.current()
        )
    }

    /// Whether the map records this process as the holder of its identity.
    pub fn is_admitted(&self) -> bool {
        Run::recorded(&self.map.get(), self.node_id()) == Some(self.lineage.current())
    }

    /// Whether the map has this node at another address, where the original of a copy may still run.
    pub fn has_moved(&self) -> bool {
        let map = self.map.get();
        map.node(self.node_id())
            .zip(self.advertised.get())
            .is_some_and(|(record, own)| record.addr != own.addr)
    }

    /// The addresses of the meta group and of the other replicas of this node's shards.
    pub fn peer_addresses(&self) -> BTreeSet<String> {
        let map = self.map.get();
        probe::peers_of(&map, self.node_id())
            .filter_map(|info| self.peers.address(NodeId(info.id)).ok())
            .collect()
    }

    /// Compares the log with what a leader says it acknowledged, and raises [`Self::lost_writes`] if it has less.
    pub fn check_acknowledged(&self, acknowledged: &wire::Acknowledged) {
        // A snapshot is acknowledged a moment before the log shows it.
        let has_applied = self
            .groups
            .replica(ReplicaId(acknowledged.replica))
            .is_some_and(|group| *group.state.applied_index().borrow() >= acknowledged.index);
        if !fencing::is_enabled()
            || self.lost_writes.is_cancelled()
            || has_applied
            || !fencing::lacks(&self.wal, &self.registry, acknowledged)
        {
            return;
        }
        let wire::Acknowledged { replica, term, index } = *acknowledged;
        tracing::error!(replica, term, index, "the log lacks entries that this node acknowledged");
        if !self.config.take_identity {
            if let Err(error) = runs::mark_outdated(&self.dir, &self.lineage) {
                tracing::error!(%error, "failed to mark the data directory as outdated");
            }
            self.lost_writes.cancel();
        }
    }

    /// The request with which this node joins the cluster.
    pub fn join_request(&self, advertised: &Advertised) -> wire::JoinRequest {
        let identity = self.identity.get();
        wire::JoinRequest {
            node: identity.map_or(0, |identity| identity.node.get()),
            cluster_id: identity.map(|identity| identity.cluster_id.clone()).unwrap_or_default(),
            addr: advertised.addr.clone(),
            admin_addr: advertised.admin.clone(),
            zone: self.config.zone.clone(),
            version: self.version(),
            runs: self.lineage.to_string(),
            incarnation: self.dir.incarnation.clone(),
        }
    }

    pub fn shard(&self, shard: ShardId) -> Option<Shard> {
        self.shards.load().get(&shard).cloned()
    }

    /// The forwarder, through which the node reaches other shards the way a router does.
    pub fn forwarder(&self) -> &Forwarder {
        self.forwarder.get_or_init(|| {
            let own = self.advertised.get().map(|own| own.addr.clone());
            let pool = PoolSettings { channel: self.peers.settings, ..PoolSettings::default() };
            let settings = ForwardSettings { pool, ..ForwardSettings::default() };
            Forwarder::start(
                self.peer_addresses().into_iter().chain(own).collect(),
                settings,
                &self.tasks,
                &self.stop,
            )
        })
    }

    /// The replicas that this node leads and that serve requests, in no order.
    pub fn led_shards(&self) -> Vec<Shard> {
        let (map, shards) = (self.map.get(), self.shards.load());
        let led = shards.iter().filter(|(id, shard)| shard.group.is_leader() && map.is_in_service(**id));
        led.map(|(_, shard)| shard.clone()).collect()
    }

    /// This node's replica of the meta group, if it has one.
    pub fn meta(&self) -> Option<Arc<Group>> {
        self.groups.group(GroupId::META)
    }

    /// Sizes the page caches of the replicas that are opened from now on.
    pub fn share_engine_cache(&self, map: &ClusterMap) {
        self.engine.share_cache(crate::cache_shares::of(map.wire(), self.node_id()));
    }

    /// Opens replicas that the map gives this node and removes those it no longer gives.
    ///
    /// # Errors
    /// A message if a replica cannot be opened. The other replicas are still tried.
    pub async fn reconcile(&self, map: &ClusterMap) -> Result<(), String> {
        // A lost node keeps its replicas, which may have the only copy of some writes.
        if map.epoch() == 0 || map.is_lost(self.node_id()) {
            return Ok(());
        }
        let _one_at_a_time = self.reconciling.lock().await;
        let me = self.node_id();
        self.engine.set_format(map.wire().format);
        self.groups.receiver.set_format(map.wire().format);
        self.share_engine_cache(map);
        let mut wanted: HashMap<ReplicaId, (GroupId, bool)> = HashMap::new();
        for (group, info) in map.wire().groups() {
            // The first replica of a new group makes it; every other one is told by the leader.
            let first = info.replicas.len() == 1 && info.epoch == 1 && !map.starts_from_seed(group);
            for replica in info.replicas.iter().filter(|replica| replica.node == me.get()) {
                wanted.insert(
                    ReplicaId(replica.id),
                    (group, first && replica.role() == wire::ReplicaRole::Voter),
                );
            }
        }
        let left = Box::pin(self.leave_given_up(map, |replica| wanted.contains_key(&replica))).await;
        let mut failures = Vec::from_iter(left.err());
        for running in self.groups.all() {
            // A map that is older than the one which assigned the replica says nothing about it.
            let newer = match self.registry.standing(running.replica) {
                Standing::Held { epoch } => map.epoch() > epoch,
                Standing::New | Standing::Removed => true,
            };
            if !wanted.contains_key(&running.replica) && newer {
                tracing::info!(group = %running.group, replica = %running.replica, "removing a replica that is no longer assigned to this node");
                self.forget_shard(running.group);
                if let Err(error) = self.remove(running.replica).await {
                    failures.push(error);
                }
            }
        }
        for (replica, (group, first)) in wanted {
            if let Some(running) = self.groups.replica(replica) {
                if first {
                    failures.extend(self.finish_creating(&running, me).await.err());
                }
            } else if self.registry.standing(replica) != Standing::Removed
                && !self.groups.is_set_aside(replica)
                && !given_up::is_given_up(map, group)
                && let Err(error) =
                    self.open_or_set_aside(group, replica, first.then_some(me), map.epoch()).await
            {
                failures.push(error.to_string());
            }
        }
        for target in map.wire().all_targets() {
            if !map.starts_from_seed(ShardId(target.id).into()) {
                failures.extend(self.initialize_target(target).await.err());
            }
        }
        if let Err(error) = self
            .registry
            .forget(&self.dir, map)
            .and(self.registry.record_format(&self.dir, map.wire().format))
        {
            failures.push(error.to_string());
        }
        // Leases wait for the data format, because after a rollback an older version would forget a promise.
        if self.config.raft.lease_reads && Feature::LeaseReads.is_in(self.registry.format()) {
            match self.registry.record_leases(&self.dir) {
                Ok(()) => self.groups.allow_leases(),
                Err(error) => tracing::warn!(%error, "leases stay off until the cluster map changes"),
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Creates the group of a first replica, if the process was killed between opening it and doing that.
    pub(crate) async fn finish_creating(&self, group: &Group, node: NodeId) -> Result<(), String> {
        if self.registry.is_damaged(group.replica) || group.is_initialized().await {
            return Ok(());
        }
        group.initialize(node).await
    }

    /// The first replica of a target creates its group, with all members at once.
    async fn initialize_target(&self, target: &wire::ShardInfo) -> Result<(), String> {
        match target.replicas.first().and_then(|first| self.groups.replica(ReplicaId(first.id))) {
            Some(group) if !group.is_initialized().await => {
                group
                    .initialize_with(
                        target.replicas.iter().map(|voter| (ReplicaId(voter.id), NodeId(voter.node))),
                    )
                    .await
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Removes a replica for good. The registry records that first, so that a restart finishes the removal.
    async fn remove(&self, replica: ReplicaId) -> Result<(), String> {
        self.registry.removed(&self.dir, replica).map_err(|error| error.to_string())?;
        crash::reached("replica-given-up");
        self.groups.remove(replica).await.map_err(|error| error.to_string())
    }

    /// Opens one replica, which the map of `epoch` gave this node; `first` makes it the only member of its group, if it
    /// is not a member yet.
    ///
    /// # Errors
    /// [`OpenError`], which names the replica.
    pub async fn open(
        &self,
        group: GroupId,
        replica: ReplicaId,
        first: Option<NodeId>,
        epoch: u64,
    ) -> Result<(), OpenError> {
        self.groups.prepare(group, replica).await?;
        let opened = self.registry.opened(&self.dir, replica, epoch);
        opened.map_err(|source| OpenError::Registry { replica, source })?;
        let opened = match group.shard() {
            None => {
                let machine = Arc::clone(&self.catalog);
                self.groups.open(group, replica, machine).await
            }
            Some(shard) => {
                let (cache, scans) = (Arc::clone(&self.cache), Arc::clone(self.scans()));
                let machine = ShardMachine::on_node(replica, cache, scans, self.config.buffers());
                let opened = self.groups.open(group, replica, Arc::clone(&machine) as _).await;
                if let Ok(group) = &opened {
                    warm::send_before_transfers(group, shard, &self.traffic, &self.peers);
                    let served = Shard { group: Arc::clone(group), machine };
                    self.change_shards(|shards| {
                        shards.insert(shard, served);
                    });
                }
                opened
            }
        };
        let opened = opened?;
        crash::reached("replica-opened");
        if let Some(node) = first
            && !opened.is_initialized().await
        {
            let initialised = opened.initialize(node).await;
            initialised.map_err(|detail| OpenError::Raft {
                replica,
                detail: format!("initialise {group}: {detail}"),
            })?;
        }
        Ok(())
    }

    fn forget_shard(&self, group: GroupId) {
        if let Some(shard) = group.shard() {
            self.change_shards(|shards| {
                shards.remove(&shard);
            });
        }
    }

    fn change_shards(&self, change: impl FnOnce(&mut HashMap<ShardId, Shard>)) {
        // Only called while `reconciling` is held, or from one task before anything else runs.
        let mut shards = HashMap::clone(&self.shards.load());
        change(&mut shards);
        self.shards.store(Arc::new(shards));
    }
}
