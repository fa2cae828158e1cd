//! The running node: what its services and loops share.

mod admission;
mod control;
pub(crate) mod damage;
mod disk;
mod engine;
mod files;
pub(crate) mod given_up;
pub(crate) mod health;
mod membership;
pub(crate) mod quotas;
pub mod readiness;
mod reports;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use borough_net::exchange::pool::PoolSettings;
use borough_net::exchange::{ForwardSettings, Forwarder};
use borough_node_storage::fault::crash;
use borough_node_storage::store::Engine as _;
use borough_proto::cluster::run::Run;
use borough_proto::{ClusterMap, GroupId, NodeId, ReplicaId, ShardId, wire};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::base::cache::Cache;
use crate::base::clock;
use crate::base::config::Config;
use crate::base::registry::Standing;
use crate::cluster::fencing::{self, probe, runs};
use crate::cluster::map::MapCell;
use crate::cluster::traffic::warm;
use crate::raft::{Group, Groups, OpenError, Peers};
use crate::shard::{Shard, ShardMachine};

pub(crate) use admission::Admission;
pub(crate) use control::Control;
pub(crate) use disk::Disk;
pub use membership::Advertised;
pub(crate) use membership::Membership;
pub(crate) use reports::Reports;

/// The state that all tasks of the node share. A function that needs only one part takes that part.
pub struct Node {
    pub(crate) config: Config,
    pub(crate) disk: Disk,
    pub(crate) membership: Membership,
    pub(crate) admission: Admission,
    pub(crate) reports: Arc<Reports>,
    pub(crate) control: Control,
    pub(crate) map: MapCell,
    pub(crate) clock: Arc<clock::Standing>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) shards: ArcSwap<HashMap<ShardId, Shard>>,
    /// Held while replicas are opened and removed.
    pub(crate) reconciling: tokio::sync::Mutex<()>,
    pub(crate) cache: Arc<Cache>,
    pub(crate) peers: Arc<Peers>,
    /// The route to other shards, which is started by the first call of [`Self::forwarder`].
    pub(crate) forwarder: OnceLock<Arc<Forwarder>>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
}

impl Node {
    pub fn node_id(&self) -> NodeId {
        self.membership.node_id()
    }

    /// Whether the map records this process as the holder of its identity.
    pub fn is_admitted(&self) -> bool {
        Run::recorded(&self.map.get(), self.node_id()) == Some(self.membership.lineage.current())
    }

    /// Whether the map has this node at another address, where the original of a copy may still run.
    pub fn has_moved(&self) -> bool {
        let map = self.map.get();
        map.node(self.node_id())
            .zip(self.membership.advertised.get())
            .is_some_and(|(record, own)| record.addr != own.addr)
    }

    /// The addresses of the meta group and of the other replicas of this node's shards.
    pub fn peer_addresses(&self) -> BTreeSet<String> {
        let map = self.map.get();
        probe::peers_of(&map, self.node_id())
            .filter_map(|info| self.peers.address(NodeId(info.id)).ok())
            .collect()
    }

    /// Compares the log with what a leader says it acknowledged, and raises [`Membership::lost_writes`] if it has less.
    pub fn check_acknowledged(&self, acknowledged: &wire::Acknowledged) {
        // A snapshot is acknowledged a moment before the log shows it.
        let has_applied = self
            .groups
            .replica(ReplicaId(acknowledged.replica))
            .is_some_and(|group| *group.state.applied_index().borrow() >= acknowledged.index);
        if !fencing::is_enabled()
            || self.membership.lost_writes.is_cancelled()
            || has_applied
            || !fencing::lacks(&self.disk.wal, &self.disk.registry, acknowledged)
        {
            return;
        }
        let wire::Acknowledged { replica, term, index } = *acknowledged;
        tracing::error!(replica, term, index, "the log lacks entries that this node acknowledged");
        if !self.config.take_identity {
            if let Err(error) = runs::mark_outdated(&self.disk.dir, &self.membership.lineage) {
                tracing::error!(%error, "failed to mark the data directory as outdated");
            }
            self.membership.lost_writes.cancel();
        }
    }

    /// The request with which this node joins the cluster.
    pub fn join_request(&self, advertised: &Advertised) -> wire::JoinRequest {
        let identity = self.membership.identity.get();
        wire::JoinRequest {
            node: identity.map_or(0, |identity| identity.node.get()),
            cluster_id: identity.map(|identity| identity.cluster_id.clone()).unwrap_or_default(),
            addr: advertised.addr.clone(),
            admin_addr: advertised.admin.clone(),
            zone: self.config.zone.clone(),
            version: self.membership.version(),
            runs: self.membership.lineage.to_string(),
            incarnation: self.disk.dir.incarnation.clone(),
        }
    }

    pub fn shard(&self, shard: ShardId) -> Option<Shard> {
        self.shards.load().get(&shard).cloned()
    }

    /// The forwarder, through which the node reaches other shards the way a router does.
    pub fn forwarder(&self) -> &Forwarder {
        self.forwarder.get_or_init(|| {
            let own = self.membership.advertised.get().map(|own| own.addr.clone());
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

    /// Whether this node leads the meta group, as far as it knows.
    pub fn leads_meta(&self) -> bool {
        self.meta().is_some_and(|meta| meta.is_leader())
    }

    /// Sizes the page caches of the replicas that are opened from now on.
    pub fn share_engine_cache(&self, map: &ClusterMap) {
        self.disk.engine.share_cache(crate::base::cache_shares::of(map.wire(), self.node_id()));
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
            let newer = match self.disk.registry.standing(running.replica) {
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
            } else if self.disk.registry.standing(replica) != Standing::Removed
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
            .disk
            .registry
            .forget(&self.disk.dir, map)
            .and(self.disk.registry.record_format(&self.disk.dir, map.wire().format))
        {
            failures.push(error.to_string());
        }
        if self.config.raft.lease_reads {
            match self.disk.registry.record_leases(&self.disk.dir) {
                Ok(()) => self.groups.allow_leases(),
                Err(error) => tracing::warn!(%error, "leases stay off until the cluster map changes"),
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Creates the group of a first replica, if the process was killed between opening it and doing that.
    pub(crate) async fn finish_creating(&self, group: &Group, node: NodeId) -> Result<(), String> {
        if self.disk.registry.is_damaged(group.replica) || group.is_initialized().await {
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
        self.disk.registry.removed(&self.disk.dir, replica).map_err(|error| error.to_string())?;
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
        let opened = self.disk.registry.opened(&self.disk.dir, replica, epoch);
        opened.map_err(|source| OpenError::Registry { replica, source })?;
        let opened = match group.shard() {
            None => {
                let machine = Arc::clone(&self.control.catalog);
                self.groups.open(group, replica, machine).await
            }
            Some(shard) => {
                let (cache, scans) = (Arc::clone(&self.cache), Arc::clone(&self.admission.scans));
                let apply_memory = Arc::clone(&self.admission.apply_memory);
                let machine =
                    ShardMachine::on_node(replica, cache, scans, apply_memory, self.config.buffers());
                let opened = self.groups.open(group, replica, Arc::clone(&machine) as _).await;
                if let Ok(group) = &opened {
                    warm::send_before_transfers(group, shard, &self.admission.traffic, &self.peers);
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
