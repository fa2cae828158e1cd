//! Shards of two replicas each. A vector stands in for Raft, and a seed decides every delay, duplicate and loss.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_node_storage::store::{Engine, MemoryEngine, SpaceId, StoreError, VersionedSpace};
use borough_proto::cluster::{format, key};
use borough_proto::wire::step::Kind;
use borough_proto::wire::{self, Fault, FaultCode, Outcome};
use borough_proto::{ClusterMap, ReplicaId, ShardId};
use borough_state::tests::command;
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use prost::Message;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::TaskTracker;

use super::invariants;
use super::oracle::Oracle;
use crate::base::cache::Cache;
use crate::raft::{Generation, Machine, Reply};
use crate::shard::{Clock, ShardMachine, holders_of};
use crate::transactions::{Entry, Host, participant, shard_of, write};

pub const SHARDS: usize = 3;

pub async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

pub fn in_ms(ms: u64) -> Instant {
    Instant::now() + Duration::from_millis(ms)
}

fn timed_out() -> Fault {
    Fault::new(FaultCode::DeadlineExceeded, "no reply")
}

#[derive(Clone)]
pub struct Replica {
    pub machine: Arc<ShardMachine>,
    pub storage: Arc<Generation>,
    applied: usize,
    clock_skew_ms: u64,
}

impl Replica {
    pub fn new() -> Self {
        let space = MemoryEngine::new().open_space(SpaceId { replica: ReplicaId(1), generation: 0 }).unwrap();
        let storage = Arc::new(Generation { number: 0, space: VersionedSpace::new(space) });
        Self { machine: Self::load(&storage), storage, applied: 0, clock_skew_ms: 0 }
    }

    fn load(storage: &Generation) -> Arc<ShardMachine> {
        let machine = ShardMachine::new(ReplicaId(1), Arc::new(Cache::new(1 << 16)));
        machine.load(&storage.space).unwrap();
        machine
    }

    /// Applies the rest of `log` in one batch.
    pub fn catch_up(&mut self, log: &[(u64, Bytes)]) -> Vec<Reply> {
        let entries = &log[std::mem::replace(&mut self.applied, log.len())..];
        self.machine.apply(&self.storage.space, entries, ("r/applied".into(), Bytes::new())).unwrap()
    }

    /// The stored document, even if it has expired.
    pub fn stored(&self, key: &wire::DocumentKey) -> Option<wire::Document> {
        borough_state::read(&self.storage.space, key, 0).unwrap()
    }
}

pub struct Shard {
    pub log: Vec<(u64, Bytes)>,
    pub leader: Replica,
    pub follower: Replica,
    term: u64,
}

pub struct Cluster {
    pub map: ArcSwap<ClusterMap>,
    pub shards: [Mutex<Shard>; SHARDS],
    pub oracle: Mutex<Oracle>,
    /// The chance of each fault, for each message and entry.
    pub fault_percent: AtomicU64,
    /// The bound on ordinary delays.
    pub delay_ms: AtomicU64,
    /// The wall clock at the start.
    pub epoch_ms: AtomicU64,
    /// Participants answer none of the steps in their replies.
    pub empty_replies: AtomicBool,
    started: Instant,
    rng: Mutex<StdRng>,
    tasks: TaskTracker,
}

impl Cluster {
    pub fn new(seed: u64) -> Arc<Self> {
        crate::base::blocking::run_inline_on_this_thread();
        let info = |(id, (first, last))| wire::ShardInfo { id, first, last, ..Default::default() };
        let map = wire::ClusterMap {
            format: format::CURRENT,
            shards: (0..).zip(key::ranges(SHARDS as u32)).map(info).collect(),
            ..Default::default()
        };
        let map = Arc::new(ClusterMap::try_from(map).unwrap());
        let shard = || Shard { log: Vec::new(), leader: Replica::new(), follower: Replica::new(), term: 0 };
        Arc::new(Self {
            oracle: Mutex::new(Oracle::new(Arc::clone(&map))),
            map: ArcSwap::new(map),
            shards: std::array::from_fn(|_| Mutex::new(shard())),
            fault_percent: AtomicU64::new(0),
            delay_ms: AtomicU64::new(4),
            epoch_ms: AtomicU64::new(1000),
            empty_replies: AtomicBool::new(false),
            started: Instant::now(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            tasks: TaskTracker::new(),
        })
    }

    pub fn below(&self, bound: u64) -> u64 {
        self.rng.lock().random_range(0..bound)
    }

    pub fn fault(&self) -> bool {
        self.below(100) < self.fault_percent.load(Relaxed)
    }

    async fn delay(&self) {
        sleep_ms(self.below(if self.fault() { 150 } else { self.delay_ms.load(Relaxed) })).await;
    }

    pub fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        let cluster = Arc::clone(self);
        self.tasks.spawn(AssertUnwindSafe(work).catch_unwind().map(move |result| {
            cluster.oracle.lock().report(result.map_err(|_| anyhow::anyhow!("a task panicked")));
        }));
    }

    pub fn shard_of(&self, id: &str) -> usize {
        shard_of(&self.map.load(), id).get() as usize
    }

    /// An id that belongs to `shard`.
    pub fn id_in(&self, shard: usize, prefix: &str) -> String {
        (0..1000).map(|number| format!("{prefix}{number}")).find(|id| self.shard_of(id) == shard).unwrap()
    }

    pub fn leader(self: &Arc<Self>, shard: usize) -> Leader {
        Leader { cluster: Arc::clone(self), shard, replica: self.shards[shard].lock().leader.clone() }
    }

    /// Elects the follower. Unless it restarts first, coordinators of its earlier terms can propose again.
    pub fn change_leader(&self, shard: usize, restart: bool) {
        let Shard { log, leader, follower, term } = &mut *self.shards[shard].lock();
        follower.catch_up(log);
        if restart {
            follower.machine = Replica::load(&follower.storage);
        }
        follower.clock_skew_ms = self.below(100);
        std::mem::swap(leader, follower);
        *term += 1;
    }

    /// Commits and applies an entry, then checks it.
    pub fn append(self: &Arc<Self>, shard: usize, command: &wire::Command) -> Entry {
        let (mut replies, index) = {
            let Shard { log, leader, .. } = &mut *self.shards[shard].lock();
            log.push((log.len() as u64 + 1, command.encode_to_vec().into()));
            (leader.catch_up(log), log.len() as u64)
        };
        let Some(Reply::Shard(reply)) = replies.pop() else { panic!("no reply to {command:?}") };
        let mut oracle = self.oracle.lock();
        let result = oracle.applied(shard, command, &reply);
        let result = result.and_then(|()| invariants::after_entry(&self.leader(shard), &mut oracle));
        oracle.report(result.map_err(|error| error.context(format!("entry {index} of shard {shard}"))));
        (reply, index)
    }

    /// Sends a request to a shard's leader. The request or its reply may be lost, and it is served even if it is late.
    async fn call<F>(
        self: &Arc<Self>,
        shard: usize,
        deadline: Instant,
        serve: impl FnOnce(Leader) -> F + Send + 'static,
    ) -> Result<Entry, Fault>
    where
        F: Future<Output = Result<Entry, Fault>> + Send + 'static,
    {
        let (cluster, (sender, receiver)) = (Arc::clone(self), oneshot::channel());
        self.spawn(async move {
            cluster.delay().await;
            if !cluster.fault() {
                let result = serve(cluster.leader(shard)).await;
                cluster.delay().await;
                let _ = sender.send(if cluster.fault() { Err(timed_out()) } else { result });
            }
        });
        timeout_at(deadline, receiver).await.map_err(|_| timed_out())?.map_err(|_| timed_out())?
    }

    /// One attempt of a write, as a router makes it.
    pub async fn write(self: &Arc<Self>, command: wire::Command, deadline: Instant) -> Result<Entry, Fault> {
        let shard = self.shard_of(&command.units[0].ops[0].id);
        self.call(shard, deadline, move |leader| async move { write(&leader, command, deadline).await }).await
    }

    async fn steps(
        self: Arc<Self>,
        shard: usize,
        steps: wire::Steps,
        deadline: Instant,
    ) -> Result<Entry, Fault> {
        let serve = move |leader: Leader| async move { participant::serve(&leader, steps, deadline).await };
        self.call(shard, deadline, serve).await
    }

    /// A linearizable read. It waits for nothing but locks.
    pub async fn read(self: &Arc<Self>, key: &wire::DocumentKey) -> Option<wire::Document> {
        loop {
            let leader = self.leader(self.shard_of(&key.id));
            let now_ms = leader.now_ms();
            let find = async {
                let stored = leader.replica.stored(key);
                let expired = stored.as_ref().and_then(|found| found.expires_ms).filter(|&ms| ms <= now_ms);
                Ok::<_, StoreError>((stored.filter(|_| expired.is_none()), expired.unwrap_or(0)))
            };
            let keys = std::slice::from_ref(key);
            let read = leader.machine().read_committed(Clock::Leader, |table| holders_of(table, keys), find);
            // A deposed leader may never see the lock released.
            match timeout_at(in_ms(100), read).await.map(Result::unwrap) {
                Ok(Some(found)) => return found,
                Ok(None) => drop(self.append(leader.shard, &command(now_ms, Vec::new()))),
                Err(_) => {}
            }
        }
    }
}

/// A replica that led its shard when this was made.
#[derive(Clone)]
pub struct Leader {
    pub cluster: Arc<Cluster>,
    pub shard: usize,
    pub replica: Replica,
}

impl Leader {
    /// The current term, while this replica leads.
    fn term(&self) -> Option<u64> {
        let shard = self.cluster.shards[self.shard].lock();
        Arc::ptr_eq(&shard.leader.machine, &self.replica.machine).then_some(shard.term)
    }

    async fn replicate(self, term: u64, command: wire::Command, reply: oneshot::Sender<Entry>) {
        self.cluster.delay().await;
        if self.term() != Some(term) {
            return;
        }
        let entry = self.cluster.append(self.shard, &command);
        self.cluster.delay().await;
        if self.term() == Some(term) {
            let _ = reply.send(entry);
        }
        // Steps between shards are resent without a session, so a log can hold them twice.
        let kind = command.units.first().and_then(|unit| unit.step.as_ref()?.kind.as_ref());
        if matches!(kind, Some(Kind::Prepare(_) | Kind::Resolve(_) | Kind::Inquire(_)))
            && self.cluster.fault()
        {
            self.cluster.delay().await;
            self.cluster.append(self.shard, &command);
        }
    }
}

impl Host for Leader {
    fn id(&self) -> ShardId {
        ShardId(self.shard as u32)
    }

    fn map(&self) -> Arc<ClusterMap> {
        self.cluster.map.load_full()
    }

    fn machine(&self) -> &ShardMachine {
        &self.replica.machine
    }

    fn storage(&self) -> Arc<Generation> {
        Arc::clone(&self.replica.storage)
    }

    fn now_ms(&self) -> u64 {
        let clock_ms =
            self.cluster.epoch_ms.load(Relaxed) + self.cluster.started.elapsed().as_millis() as u64;
        (clock_ms + self.replica.clock_skew_ms).max(self.machine().header().time_ms)
    }

    fn random(&self) -> u64 {
        self.cluster.below(u64::MAX)
    }

    async fn propose(&self, command: &mut wire::Command, deadline: Instant) -> Result<Entry, Fault> {
        let term = self.term().ok_or_else(|| Fault::not_leader(None))?;
        command.stamp_ms = self.now_ms();
        let (sender, receiver) = oneshot::channel();
        self.spawn(self.clone().replicate(term, command.clone(), sender));
        timeout_at(deadline, receiver).await.map_err(|_| timed_out())?.map_err(|_| timed_out())
    }

    async fn send(&self, shard: ShardId, steps: wire::Steps, deadline: Instant) -> Result<Entry, Fault> {
        if shard.get() as usize >= SHARDS {
            self.cluster.delay().await;
            return Ok((participant::answer_for_gone(&steps), 0));
        }
        let send = || Arc::clone(&self.cluster).steps(shard.get() as usize, steps.clone(), deadline).boxed();
        if self.cluster.fault() {
            let duplicate = send();
            self.spawn(sleep_ms(self.cluster.below(50)).then(|()| duplicate).map(drop));
        }
        let mut entry = send().await.map_err(|fault| fault.with_outcome(Outcome::NotApplied))?;
        if self.cluster.empty_replies.load(Relaxed) {
            entry.0.units.clear();
        }
        Ok(entry)
    }

    async fn read(&self, key: wire::DocumentKey, deadline: Instant) -> Result<Option<wire::Document>, Fault> {
        self.cluster.delay().await;
        let found = timeout_at(deadline, self.cluster.read(&key)).await;
        self.cluster.delay().await;
        found.map_err(|_| timed_out().with_outcome(Outcome::NotApplied))
    }

    async fn write_to(
        &self,
        _: ShardId,
        units: Vec<wire::Unit>,
        deadline: Instant,
    ) -> Result<wire::CommandReply, Fault> {
        Ok(self.cluster.write(command(0, units), deadline).boxed().await?.0)
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.cluster.spawn(work);
    }
}
