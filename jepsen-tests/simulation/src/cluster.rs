//! Runs one schedule: all hosts, tick by tick, on one thread.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use borough_node::Config;
use borough_node::base::blocking;
use borough_node::base::config::EngineKind;
use borough_node_storage::store::Engine;
use borough_proto::ShardId;
use borough_proto::rest::http_api::ClusterDetails;
use futures::FutureExt as _;
use jepsen_tests::record::Kind;
use serde::{Deserialize, Serialize};

use self::loss::LossOutcome;
use self::takeover::TakeoverOutcome;
use crate::host::{End, Host, Process, Steps};
use crate::load::{self, NodeOrder, Shared};
use crate::network::{self, HostId, TICK_NS, Weather};
use crate::schedule::{Fault, Schedule, calm};
use crate::{disk, system, trace, verdict};

mod loss;
mod scenes;
mod takeover;

/// After the faults, everything must be whole again within this.
const WHOLE_MAX_NS: u64 = 120_000_000_000;
/// With one host out, the others must serve the callers within this.
const OUTAGE_MAX_NS: u64 = 30_000_000_000;
/// The cluster must be made within this.
const CREATE_MAX_NS: u64 = 30_000_000_000;
/// Replicas must be the same this long after the last call.
const EQUAL_MAX_NS: u64 = 30_000_000_000;
/// How often the replicas and the history are checked.
const CHECK_EVERY_NS: u64 = 250_000_000;

/// What came of a schedule.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    pub seed: u64,
    /// Of everything that happened.
    pub hash: String,
    pub events: u64,
    pub simulated_ms: u64,
    pub calls_ok: usize,
    pub calls_unknown: usize,
    /// Transfers that were acknowledged.
    pub transfers: usize,
    /// Shards at the end that a split or merge has created.
    pub new_shards: usize,
    pub faults: usize,
    /// How long the cluster took to serve the callers with one host out.
    pub outage_ms: u64,
    pub takeovers: Vec<TakeoverOutcome>,
    pub loss: Option<LossOutcome>,
    /// Takes of a scene that came to the situation which it is about.
    pub shown: usize,
    /// A key was too hard to decide.
    pub undecided: bool,
    pub violations: Vec<String>,
}

struct Cluster {
    schedule: Schedule,
    hosts: BTreeMap<HostId, Host>,
    clients: Steps,
    shared: Arc<Shared>,
    paused: BTreeMap<HostId, ()>,
    /// Somebody has asked for this one to be removed for good.
    removing: Option<HostId>,
    /// These are lost for good, as far as the operator knows.
    lost: Vec<HostId>,
    loss: Option<LossOutcome>,
    violations: Vec<String>,
    faults: usize,
    /// When a fault last began or ended, or a process ended by itself.
    last_fault_ns: u64,
    outage_ns: u64,
    takeovers: Vec<TakeoverOutcome>,
    shown: usize,
}

/// Runs `schedule` with its files in the current directory; with `lies`, disks acknowledge what they have not written.
///
/// # Errors
/// When the machine does not let it.
pub fn run(schedule: Schedule, lies: bool) -> anyhow::Result<Outcome> {
    blocking::run_inline_on_this_thread();
    let (seed, is_scene) = (schedule.load.seed, schedule.scene.is_some());
    network::begin(seed ^ 1, schedule.distances_ms.clone(), calm());
    disk::begin(seed ^ 2, lies)?;
    let mut cluster = Cluster::new(schedule)?;
    cluster.live()?;
    let Cluster { shared, mut violations, faults, outage_ns, takeovers, loss, shown, hosts, clients, .. } =
        cluster;
    let calls = std::mem::take(&mut *shared.calls.lock());
    let (hash, events) = trace::digest();
    let counts = jepsen_tests::checker::counts(&calls);
    let transfers = calls.iter().filter(|call| call.f == "transfer" && call.end == Kind::Ok).count();
    let map = shared.finished.lock().clone().unwrap_or_default();
    let new_shards = map.shards().iter().filter(|shard| map.was_target(ShardId(shard.id))).count();
    let has_history = !is_scene && !shared.holding.load(Ordering::Relaxed);
    let (broken, undecided) = if has_history { verdict::of_history(calls) } else { (Vec::new(), false) };
    violations.extend(broken);
    drop((hosts, clients));
    Ok(Outcome {
        seed,
        hash,
        events,
        simulated_ms: system::now_ns() / 1_000_000,
        calls_ok: counts.ok,
        calls_unknown: counts.info,
        transfers,
        new_shards,
        faults,
        outage_ms: outage_ns / 1_000_000,
        takeovers,
        loss,
        shown,
        undecided,
        violations,
    })
}

impl Cluster {
    fn new(schedule: Schedule) -> anyhow::Result<Self> {
        let mut hosts = BTreeMap::new();
        for id in 1..=schedule.load.hosts {
            let config = config(id, &schedule);
            let mut host = Host::new(id, config, schedule.load.seed ^ id as u64)?;
            host.vouches = schedule.load.vouches || schedule.scene.is_some();
            if id <= schedule.first_hosts {
                host.start()?;
            }
            hosts.insert(id, host);
        }
        let _ = network::start(0);
        let clients = Steps::new()?;
        let shared = Arc::new(Shared { holding: schedule.loss.is_some().into(), ..Shared::default() });
        clients.spawn(load::run(schedule.load, Arc::clone(&shared)));
        Ok(Self {
            schedule,
            hosts,
            clients,
            shared,
            paused: BTreeMap::new(),
            removing: None,
            lost: Vec::new(),
            loss: None,
            violations: Vec::new(),
            faults: 0,
            last_fault_ns: 0,
            outage_ns: 0,
            takeovers: Vec::new(),
            shown: 0,
        })
    }

    /// The cluster is made, suffers, is repaired and looked at.
    fn live(&mut self) -> anyhow::Result<()> {
        let ready = Arc::clone(&self.shared);
        if !self.tick_until(CREATE_MAX_NS, |_| ready.ready.load(Ordering::Relaxed))? {
            self.violations.push("the cluster could not be made".to_owned());
            return Ok(());
        }
        if let Some(scene) = self.schedule.scene {
            self.play(scene)?;
            self.repair(None)?;
            return self.await_explanations().map(drop);
        }
        if let Some(loss) = self.schedule.loss {
            self.lose_and_revive(loss)?;
            if !self.violations.is_empty() {
                return Ok(());
            }
            self.shared.holding.store(false, Ordering::Relaxed);
        }
        let mut faults: VecDeque<_> = std::mem::take(&mut self.schedule.faults).into();
        let (mut begin, end) = (system::now_ns(), self.schedule.end_ns);
        while system::now_ns() < begin + end {
            while let Some((_, fault)) = faults.pop_front_if(|(at, _)| begin + *at <= system::now_ns()) {
                // The schedule stands still during a takeover.
                let before = system::now_ns();
                self.suffer(fault)?;
                begin += system::now_ns() - before;
            }
            self.tick()?;
        }
        self.serve_with_outage()?;
        self.repair(None)?;
        self.shared.stopping.store(true, Ordering::Relaxed);
        let shared = Arc::clone(&self.shared);
        if !self.tick_until(WHOLE_MAX_NS, |_| shared.finished.lock().is_some())? {
            let why = self.shared.waits_for.lock().clone();
            self.violations
                .push(format!("not whole {} s after the last fault: {why}", WHOLE_MAX_NS / 1_000_000_000));
            return Ok(());
        }
        self.compare()
    }

    /// Checks that every operation ends or has a condition that explains it. Returns the status if so.
    fn await_explanations(&mut self) -> anyhow::Result<Option<ClusterDetails>> {
        let (load, shared) = (self.schedule.load, Arc::clone(&self.shared));
        self.await_or("operations are stuck", async move { load::explained(load, &shared).await })
    }

    /// Like [`Self::wait`], but it is a violation if `work` does not end.
    fn await_or<T: Send + 'static>(
        &mut self,
        violation: &str,
        work: impl Future<Output = T> + Send + 'static,
    ) -> anyhow::Result<Option<T>> {
        let task = self.clients.spawn(work);
        if !self.tick_until(WHOLE_MAX_NS, |_| task.is_finished())? {
            self.violations.push(format!("{violation}: {}", self.shared.waits_for.lock()));
        }
        Ok(task.now_or_never().transpose()?)
    }

    /// Checks that the cluster recovers and serves with one host out. The random faults cannot show that, because they
    /// overlap and may never leave a majority.
    fn serve_with_outage(&mut self) -> anyhow::Result<()> {
        let (load, (host, fault)) = (self.schedule.load, self.schedule.outage.clone());
        let replicated = self.clients.spawn(load::replicated(load));
        self.repair(Some(host))?;
        // The faults may have begun before the groups had three voters. Until then no host can be spared.
        if !replicated.is_finished() {
            self.repair(None)?;
            if !self.tick_until(WHOLE_MAX_NS, |_| replicated.is_finished())? {
                self.violations.push("the groups did not get all their replicas".to_owned());
                return Ok(());
            }
        }
        self.suffer(fault)?;
        let begin = system::now_ns();
        loop {
            self.tick_until(CHECK_EVERY_NS, |_| false)?;
            self.outage_ns = system::now_ns() - begin;
            let lacking = verdict::of_availability(&self.shared.calls.lock(), begin, load.callers);
            let Some(lacking) = lacking else { return Ok(()) };
            if self.outage_ns >= OUTAGE_MAX_NS {
                self.violations.push(format!("unavailable without h{host}: {lacking}"));
                return Ok(());
            }
        }
    }

    fn engines(&self) -> BTreeMap<HostId, Arc<dyn Engine>> {
        let held = |(&id, host): (&HostId, &Host)| host.held.lock().clone().map(|engine| (id, engine));
        self.hosts.iter().filter_map(held).collect()
    }

    /// Waits until the replicas are the same.
    fn compare(&mut self) -> anyhow::Result<()> {
        let engines = self.engines();
        let end = system::now_ns() + EQUAL_MAX_NS;
        loop {
            self.tick_until(CHECK_EVERY_NS, |_| false)?;
            let Some(map) = self.shared.finished.lock().clone() else { return Ok(()) };
            let unlike = verdict::of_replicas(&map, &engines);
            if unlike.is_empty() {
                return Ok(());
            }
            if system::now_ns() > end {
                self.violations.extend(unlike);
                return Ok(());
            }
        }
    }

    fn tick_until(&mut self, most_ns: u64, done: impl Fn(&Self) -> bool) -> anyhow::Result<bool> {
        let end = system::now_ns() + most_ns;
        while system::now_ns() < end {
            if done(self) {
                return Ok(true);
            }
            self.tick()?;
        }
        Ok(false)
    }

    /// Runs `work` on the clients' host, and everything else meanwhile.
    fn wait<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let task = self.clients.spawn(work);
        self.tick_until(WHOLE_MAX_NS, |_| task.is_finished())?;
        Ok(task.now_or_never().context("a task of the clients did not end")??)
    }

    /// Everything that happens within one tick.
    fn tick(&mut self) -> anyhow::Result<()> {
        network::deliver();
        let until = system::now_ns() + TICK_NS;
        self.clients.step(0, until, 0);
        let mut ended = Vec::new();
        for (&id, host) in &mut self.hosts {
            if !self.paused.contains_key(&id)
                && let Some(end) = host.step(until)
            {
                ended.push((id, end));
            }
            host.check_cache()?;
        }
        for (id, end) in ended {
            self.take_end(id, end)?;
        }
        system::set_now_ns(until);
        Ok(())
    }

    fn take_end(&mut self, id: HostId, end: End) -> anyhow::Result<()> {
        trace::event(format_args!("h{id} ended: {end:?}"));
        self.last_fault_ns = system::now_ns();
        let Some(host) = self.hosts.get_mut(&id) else { return Ok(()) };
        match end {
            End::Well => host.ended(true),
            End::Aborted(why) => {
                if !disk::was_cut(&host.root()) {
                    self.violations.push(format!("h{id} aborted: {why}"));
                }
                host.cut_power(0)?;
            }
            // Started once more after it was removed.
            End::Failed(why)
                if why.contains("was removed from the cluster")
                    && (self.removing == Some(id) || self.lost.contains(&id)) =>
            {
                host.ended(true);
            }
            End::Failed(why) => {
                self.violations.push(format!("h{id} ended by itself: {why}"));
                host.ended(false);
            }
        }
        Ok(())
    }

    fn suffer(&mut self, fault: Fault) -> anyhow::Result<()> {
        trace::event(format_args!("fault: {fault:?}"));
        self.faults += 1;
        if !matches!(fault, Fault::Takeover(_) | Fault::Order(_) | Fault::Drift(..)) {
            self.last_fault_ns = system::now_ns();
        }
        match fault {
            Fault::Takeover(takeover) => self.try_takeover(takeover)?,
            Fault::SlowFollowers(slow) => self.slow_down_followers(slow)?,
            Fault::SlowFsyncs { slow, failing } => self.fail_beside_slow_disk(slow, failing)?,
            Fault::Partition { side, one_way } => self.partition(&side, one_way),
            Fault::Heal => network::heal(),
            Fault::Weather(usual_ms, late_ms) => {
                network::set_weather(Weather { usual_ms, late_ms, ..calm() });
            }
            Fault::Order(order) => {
                if let NodeOrder::Remove(host) = order {
                    self.removing = Some(host);
                }
                self.shared.orders.lock().push(order);
            }
            Fault::Pause(host) => drop(self.paused.insert(host, ())),
            Fault::Resume(host) => drop(self.paused.remove(&host)),
            Fault::Kill(id, _)
            | Fault::CutPower(id, _)
            | Fault::CutPowerInSync(id)
            | Fault::Stop(id)
            | Fault::Start(id)
            | Fault::Disk(id, _)
            | Fault::Reads(id, _)
            | Fault::Copies(id, _)
            | Fault::Drift(id, _) => {
                if let Some(host) = self.hosts.get_mut(&id) {
                    to_host(host, &fault)?;
                }
            }
        }
        Ok(())
    }

    fn partition(&self, side: &[HostId], one_way: bool) {
        for &one in side {
            for other in (0..=self.schedule.load.hosts).filter(|other| !side.contains(other)) {
                network::block(one, other);
                if !one_way {
                    network::block(other, one);
                }
            }
        }
    }

    /// Ends every fault, and starts every host but `except`.
    fn repair(&mut self, except: Option<HostId>) -> anyhow::Result<()> {
        trace::event(format_args!("all is repaired, except {except:?}"));
        network::heal();
        network::set_weather(calm());
        self.paused.clear();
        for host in self.hosts.values_mut() {
            host.disk_ms.store(1, Ordering::Relaxed);
            host.set_reads(None);
            host.set_copy_time(Duration::ZERO);
            disk::cut_at_next_sync(&host.root(), false);
        }
        // One that was told to stop is on its way out.
        let ids: Vec<HostId> = self.hosts.keys().copied().filter(|&id| Some(id) != except).collect();
        let stopping =
            |host: &Host| matches!(&host.process, Process::Running(running) if running.stop.is_cancelled());
        self.tick_until(Duration::from_secs(20).as_nanos() as u64, |cluster| {
            !cluster.hosts.values().any(stopping)
        })?;
        // A power loss that met the last fsync of a process that was being killed ends the next one, at its begin: its files are
        // those of before the loss until then. So whoever has ended is started once more.
        for _ in 0..2 {
            for id in &ids {
                if let Some(host) = self.hosts.get_mut(id)
                    && !host.is_running()
                    && !host.is_removed()
                {
                    host.start()?;
                }
            }
            self.tick_until(Duration::from_secs(1).as_nanos() as u64, |_| false)?;
        }
        Ok(())
    }
}

fn to_host(host: &mut Host, fault: &Fault) -> anyhow::Result<()> {
    match *fault {
        Fault::Kill(_, kept) if host.is_running() => host.kill(kept),
        Fault::CutPower(_, kept) if host.is_running() => host.cut_power(kept)?,
        Fault::CutPowerInSync(_) => disk::cut_at_next_sync(&host.root(), true),
        Fault::Start(_) if !host.is_running() && !host.is_removed() => host.start()?,
        Fault::Disk(_, most) => host.disk_ms.store(most, Ordering::Relaxed),
        Fault::Reads(_, slow) => host.set_reads(slow),
        Fault::Copies(_, time) => host.set_copy_time(time),
        Fault::Drift(_, drift) => host.drift = drift,
        Fault::Stop(_) => {
            if let Process::Running(running) = &host.process {
                running.stop.cancel();
            }
        }
        _ => {}
    }
    Ok(())
}

fn config(id: HostId, schedule: &Schedule) -> Config {
    let mut config = Config {
        advertise: network::address(id),
        join: (1..=schedule.load.hosts).map(network::address).collect(),
        // The small ones overflow, so that misses, evictions and warming meet.
        cache_bytes: Some(match schedule.load.seed % 3 {
            0 if !schedule.load.has_bulk => 1 << 20,
            1 => 32 << 10,
            _ => 10 << 10,
        }),
        ..Config::default()
    };
    // The engine is always in memory, but its name decides whether splits are local.
    config.engine = if schedule.load.seed.is_multiple_of(4) { EngineKind::Sled } else { EngineKind::Fjall };
    config.log.segment_bytes = schedule.segment_bytes;
    config.log.purge_after_bytes = schedule.purge_after_bytes;
    config.log.cache_bytes = 64 << 10;
    config.raft.down_after = Duration::from_millis(schedule.down_after_ms);
    config.raft.suspect_after = Duration::from_secs(2);
    config.raft.lease_reads = schedule.lease_reads;
    if schedule.scene.is_some() {
        config.raft.heartbeat = Duration::from_millis(20);
        config.raft.election_timeout_min = Duration::from_millis(90);
        config.raft.election_timeout_max = Duration::from_millis(100);
    }
    config.placement.settle = Duration::from_secs(2);
    config.placement.keep_replaced = Duration::from_millis(schedule.keep_replaced_ms);
    config.limits.disk_free_bytes_min = 0;
    config.limits.engine_buffer_bytes_max = schedule.engine_buffer_bytes;
    // By default what the machine has would matter.
    config.threads = 1;
    config
}
