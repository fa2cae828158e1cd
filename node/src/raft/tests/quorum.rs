//! A group of five replicas with real logs, whose commit index never passes what a quorum has.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use borough_net::exchange::channel::ChannelSettings;
use borough_node_storage::wal::Options;
use borough_proto::NodeId;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{
    AnyError, Config as RaftSettings, Raft, RaftMetrics, RaftNetworkFactory, RaftNetworkV2, SnapshotPolicy,
};
use parking_lot::{Condvar, Mutex};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::*;
use crate::raft::leadership::confirm::Confirmer;
use crate::raft::log_storage::LogStorage;
use crate::raft::types::{LogId, Member, TypeConfig};
use crate::raft::{AddressBook, Group, Peers};

type GroupRaft = Raft<TypeConfig, StateMachine>;

/// An in-process network. A follower receives no entry beyond its gate.
#[derive(Clone, Default)]
struct Gated {
    from: u64,
    rafts: Arc<Mutex<BTreeMap<u64, GroupRaft>>>,
    gates: Arc<Mutex<BTreeMap<u64, watch::Sender<u64>>>>,
    /// Replicas that can neither send nor receive.
    cut_off: Arc<Mutex<BTreeSet<u64>>>,
}

struct Wire {
    gated: Gated,
    to: u64,
}

impl Gated {
    fn gate(&self, voter: u64) -> watch::Sender<u64> {
        self.gates.lock().entry(voter).or_insert_with(|| watch::Sender::new(u64::MAX)).clone()
    }

    fn raft(&self, voter: u64) -> GroupRaft {
        self.rafts.lock()[&voter].clone()
    }

    /// The target of a message, unless either end is cut off.
    fn reach(&self, voter: u64) -> Result<GroupRaft, RPCError<TypeConfig>> {
        let cut_off = self.cut_off.lock();
        let is_lost = cut_off.contains(&voter) || cut_off.contains(&self.from);
        if is_lost { Err(lost("one of both is cut off")) } else { Ok(self.raft(voter)) }
    }
}

impl RaftNetworkFactory<TypeConfig> for Gated {
    type Network = Wire;

    async fn new_client(&mut self, to: u64, _: &Member) -> Wire {
        Wire { gated: self.clone(), to }
    }
}

fn lost(error: impl ToString) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(error.to_string())))
}

impl RaftNetworkV2<TypeConfig> for Wire {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if let Some(first) = rpc.entries.first() {
            let first = first.log_id.index;
            let mut gate = self.gated.gate(self.to).subscribe();
            let open = *gate.wait_for(|&open| open >= first).await.map_err(lost)?;
            rpc.entries.retain(|entry| entry.log_id.index <= open);
        }
        self.gated.reach(self.to)?.append_entries(rpc).await.map_err(lost)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.gated.reach(self.to)?.vote(rpc).await.map_err(lost)
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.gated.reach(self.to)?.handle_transfer_leader(rpc).await.map_err(lost)
    }

    async fn full_snapshot(
        &mut self,
        _: openraft::alias::VoteOf<TypeConfig>,
        _: openraft::alias::SnapshotOf<TypeConfig, SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        Err(StreamingError::Unreachable(Unreachable::new(&AnyError::error("no snapshots here"))))
    }
}

/// Lets a test block the leader's disk.
#[derive(Default)]
struct Disk {
    held: Mutex<bool>,
    changed: Condvar,
}

impl Disk {
    fn hold(&self, held: bool) {
        *self.held.lock() = held;
        self.changed.notify_all();
    }

    fn sync(&self, file: &std::fs::File) -> std::io::Result<()> {
        let mut held = self.held.lock();
        while *held {
            self.changed.wait(&mut held);
        }
        file.sync_data()
    }
}

/// A group of five replicas.
pub struct Five {
    gated: Gated,
    disk: Arc<Disk>,
    states: Vec<Arc<ReplicaState>>,
    wals: Vec<Wal>,
    _dir: tempfile::TempDir,
}

pub const LEADER: u64 = 1;
const TIMEOUT: Duration = Duration::from_secs(30);

/// An empty address book, because Raft's messages use the in-process network.
struct Nowhere;

impl AddressBook for Nowhere {
    fn address(&self, _: NodeId) -> Option<String> {
        None
    }
}

impl Five {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (gated, disk) = (Gated::default(), Arc::<Disk>::default());
        // There are no automatic heartbeats or elections.
        let settings = RaftSettings {
            heartbeat_interval: 20_000,
            election_timeout_min: 100_000,
            election_timeout_max: 200_000,
            enable_tick: false,
            enable_elect: false,
            snapshot_policy: SnapshotPolicy::Never,
            ..RaftSettings::default()
        };
        let settings = Arc::new(settings.validate().unwrap());
        let (mut wals, mut states) = (Vec::new(), Vec::new());
        for voter in 1..=5 {
            let held = Arc::clone(&disk);
            let mut options = Options::from(&log_config());
            options.sync = Arc::new(move |file: &std::fs::File| match voter {
                LEADER => held.sync(file),
                _ => file.sync_data(),
            });
            let (wal, _) = Wal::open(&dir.path().join(voter.to_string()), options).unwrap();
            let state = open_replica(voter, &engine(None, dir.path()), &wal);
            let network = Gated { from: voter, ..gated.clone() };
            let log = LogStorage::open(Arc::clone(&state)).await.unwrap();
            let machine = StateMachine(Arc::clone(&state));
            let raft = Raft::new(voter, Arc::clone(&settings), network, log, machine).await.unwrap();
            gated.rafts.lock().insert(voter, raft);
            wals.push(wal);
            states.push(state);
        }
        let members: BTreeMap<u64, Member> = (1..=5).map(|voter| (voter, Member::default())).collect();
        gated.raft(LEADER).initialize(members).await.unwrap();
        let five = Self { gated, disk, states, wals, _dir: dir };
        five.leader().wait(Some(TIMEOUT)).current_leader(LEADER, "elected").await.unwrap();
        five
    }

    fn leader(&self) -> GroupRaft {
        self.gated.raft(LEADER)
    }

    pub fn metrics(&self, voter: u64) -> RaftMetrics<TypeConfig> {
        self.gated.raft(voter).metrics().borrow_watched().clone()
    }

    /// Wraps that replica in a `Group`, as a node does.
    pub fn group(&self, voter: u64) -> Group {
        let state = self.states.iter().find(|state| state.id.get() == voter).unwrap();
        Self::wrap(self.gated.raft(voter), state)
    }

    /// A sixth replica: a witness whose log and engine name no members.
    pub async fn witness(&self) -> Group {
        let (id, drains) = (ReplicaId(6), Arc::new(Drains::new(1)));
        let (memory, log) = (Arc::new(MemoryEngine::new()), self.wals[1].group(id).unwrap());
        self.run(&ReplicaState::open_witness(id, GROUP, memory, log, drains).unwrap()).await
    }

    /// Stops a replica's Raft and opens its log again, with an empty engine.
    pub async fn restart(&self, voter: u64) -> Group {
        self.gated.raft(voter).shutdown().await.unwrap();
        let memory = buffered(Arc::new(MemoryEngine::new()));
        self.run(&open_replica(voter, &memory, &self.wals[voter as usize - 1])).await
    }

    async fn run(&self, state: &Arc<ReplicaState>) -> Group {
        let (id, settings) = (state.id.get(), Arc::clone(self.leader().config()));
        let (log, machine) =
            (LogStorage::open(Arc::clone(state)).await.unwrap(), StateMachine(Arc::clone(state)));
        let network = Gated { from: id, ..self.gated.clone() };
        let raft = Raft::new(id, settings, network, log, machine).await.unwrap();
        self.gated.rafts.lock().insert(id, raft.clone());
        Self::wrap(raft, state)
    }

    fn wrap(raft: GroupRaft, state: &Arc<ReplicaState>) -> Group {
        let tasks = TaskTracker::new();
        let settings = ChannelSettings::default();
        let peers = Peers::new(Arc::new(Nowhere), settings, tasks.clone(), CancellationToken::new());
        let confirmer = Confirmer::new(Arc::clone(&peers), tasks);
        Group::new(raft, Arc::clone(state), peers, confirmer)
    }

    /// From now on no entry beyond `index` reaches any follower.
    pub fn hold_followers_at(&self, index: u64) {
        for voter in 2..=5 {
            self.gated.gate(voter).send_replace(index);
        }
    }

    /// From now on no flush of the first leader ends.
    pub fn hang_disk(&self) {
        self.disk.hold(true);
    }

    pub fn cut_off(&self, voter: u64) {
        self.gated.cut_off.lock().insert(voter);
    }

    /// Cuts the leader off, so that the others elect `next`.
    pub async fn elect_without_the_leader(&self, next: u64) {
        self.cut_off(LEADER);
        let (vote, raft) = (self.leader().metrics().borrow_watched().vote, self.gated.raft(next));
        // Use a leadership transfer, because the others would refuse to vote so soon after hearing a leader.
        raft.handle_transfer_leader(TransferLeaderRequest::new(vote, next, None)).await.unwrap().unwrap();
        raft.wait(Some(TIMEOUT)).current_leader(next, "elected").await.unwrap();
    }

    pub fn last(&self) -> u64 {
        self.leader().metrics().borrow_watched().last_log_index.unwrap()
    }

    /// Waits until the leader counts `index` for `voter`.
    async fn acknowledged(&self, voter: u64, index: u64) {
        let counted =
            |id: Option<&Option<LogId>>| id.and_then(Option::as_ref).is_some_and(|id| id.index >= index);
        self.leader()
            .wait(Some(TIMEOUT))
            .metrics(|m| m.replication.as_ref().is_some_and(|all| counted(all.get(&voter))), "acknowledged")
            .await
            .unwrap_or_else(|error| panic!("voter {voter} at {index}: {error}"));
    }

    pub async fn let_have(&self, voter: u64, index: u64) {
        self.gated.gate(voter).send_replace(index);
        self.acknowledged(voter, index).await;
    }

    pub async fn propose(&self, count: u64) {
        let last = self.last();
        for n in 0..count {
            let command = wire::Command { stamp_ms: n, ..Default::default() };
            self.leader().client_write_ff(proposal(&command), None).await.unwrap();
        }
        let appended = last + count;
        self.leader().wait(Some(TIMEOUT)).log_index_at_least(Some(appended), "appended").await.unwrap();
    }

    /// The leader's commit index.
    fn committed(&self) -> u64 {
        self.leader().metrics().borrow_watched().cluster_committed.as_ref().map_or(0, |id| id.index)
    }

    pub async fn stop(self) {
        self.disk.hold(false);
        let rafts: Vec<GroupRaft> = self.gated.rafts.lock().values().cloned().collect();
        for raft in rafts {
            raft.shutdown().await.unwrap();
        }
        for wal in self.wals {
            wal.close();
        }
    }
}

/// The leader's own disk lags, one follower is far ahead of it, and the others follow. In this order,
/// a leader that forgets to re-sort would commit what only two of five have.
#[test]
fn five_voters_commit_nothing_that_only_two_have() {
    runtime().block_on(async {
        let five = Five::start().await;
        let base = five.last();
        for voter in 1..=5 {
            five.acknowledged(voter, base).await;
        }
        for voter in 2..=5 {
            five.gated.gate(voter).send_replace(base);
        }
        five.propose(5).await;
        five.acknowledged(LEADER, base + 5).await;
        five.disk.hold(true);
        five.propose(5).await;
        five.let_have(2, base + 3).await;
        assert_eq!(five.committed(), base);
        five.let_have(3, base + 4).await;
        assert_eq!(five.committed(), base + 3);
        five.let_have(3, base + 10).await;
        five.let_have(4, base + 6).await;
        // Leader 5, followers 3, 10, 6 and 0.
        assert_eq!(five.committed(), base + 5);
        five.disk.hold(false);
        five.acknowledged(LEADER, base + 10).await;
        assert_eq!(five.committed(), base + 6);
        five.let_have(5, base + 10).await;
        assert_eq!(five.committed(), base + 10);
        five.stop().await;
    });
}
