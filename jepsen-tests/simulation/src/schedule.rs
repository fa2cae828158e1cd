//! What happens when: a schedule is made from its seed alone, before anything runs.
//!
//! The random faults overlap, and can begin before a new cluster has all its replicas, so they may never
//! leave a quorum. Availability is therefore checked afterwards, while a single node is out.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::load::{Load, NodeOrder};
use crate::network::{HostId, TICK_NS, Weather};

const SECOND_NS: u64 = 1_000_000_000;
/// In thousandths. The slowest and the fastest clock then differ by nearly the 10 % that leases allow.
pub const DRIFT_MAX: i64 = 45;

/// A script that takes one rule of leases or vouching to its limit. Random faults seldom do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Scene {
    /// A leader with a lease is cut off.
    Isolation,
    /// The voter that has promised restarts.
    Restart,
    /// A leader with a lease transfers its leadership, and hears nothing more.
    Transfer,
    /// A leader's clock stands still, which leases do not allow for.
    Freeze,
    /// The voters that have promised are removed.
    Members,
    /// A deposed leader gets early and late vouches.
    Vouch,
    /// One of five voters vouches for a deposed leader.
    Minority,
}

impl Scene {
    pub fn hosts(self) -> usize {
        if matches!(self, Self::Members | Self::Minority) { 5 } else { 3 }
    }
}

/// Something done to the cluster.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// `kill -9`; of what the engine has not flushed, so many batches are left.
    Kill(HostId, usize),
    /// The power goes.
    CutPower(HostId, usize),
    /// The power goes in the middle of the next `fsync`.
    CutPowerInSync(HostId),
    /// Told to end, as by `SIGTERM`.
    Stop(HostId),
    /// Starts what does not run.
    Start(HostId),
    /// What a host's process does not get to do for a while, as by `SIGSTOP`.
    Pause(HostId),
    Resume(HostId),
    /// Nothing comes through between these and all others, or only not from these.
    Partition {
        side: Vec<HostId>,
        one_way: bool,
    },
    Heal,
    /// Each `fsync` takes up to so many milliseconds.
    Disk(HostId, u64),
    Weather(u64, u64),
    /// The host's monotonic clocks gain so many thousandths, or lose them.
    Drift(HostId, i64),
    Order(NodeOrder),
}

/// A cluster, a load and what is done to it.
#[derive(Debug)]
pub struct Schedule {
    pub load: Load,
    /// Hosts that are there from the beginning; the others join.
    pub first_hosts: usize,
    pub segment_bytes: u64,
    pub purge_after_bytes: u64,
    /// From where engines are written now and then to where they are written only when they are flushed.
    pub engine_buffer_bytes: u64,
    /// When a silent node counts as down, in milliseconds.
    pub down_after_ms: u64,
    /// How long replaced shards forward requests, in milliseconds.
    pub keep_replaced_ms: u64,
    /// By host, the clients' first. Slow links make the nodes pipeline their messages.
    pub distances_ms: Vec<u64>,
    /// By the time since the cluster was made, in nanoseconds.
    pub faults: Vec<(u64, Fault)>,
    /// Then everything is repaired, apart from the outage.
    pub end_ns: u64,
    /// The host that the cluster must do without after `end_ns`, and how it fails.
    pub outage: (HostId, Fault),
    pub lease_reads: bool,
    /// Played instead of the faults.
    pub scene: Option<Scene>,
}

/// Chunks arrive soon, some a little later.
pub fn calm() -> Weather {
    Weather { usual_ms: 1, late_ms: 8, late_share: 0.05 }
}

fn outage(seed: u64, hosts: usize) -> (HostId, Fault) {
    let mut rng = StdRng::seed_from_u64(!seed);
    let (host, kept) = (rng.random_range(1..=hosts), rng.random_range(0..30));
    let fault = match rng.random_range(0..5) {
        0 => Fault::Kill(host, kept),
        1 => Fault::CutPower(host, kept),
        2 => Fault::Pause(host),
        3 => Fault::Partition { side: vec![host], one_way: rng.random() },
        // It can send but not receive.
        _ => Fault::Partition { side: (0..=hosts).filter(|&other| other != host).collect(), one_way: true },
    };
    (host, fault)
}

impl Schedule {
    /// The schedule of this seed.
    pub fn of(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let first_hosts = rng.random_range(3..=4);
        let hosts = first_hosts + rng.random_range(0..=1);
        let load = Load {
            seed,
            shards: rng.random_range(2..=4),
            replicas: 3,
            callers: rng.random_range(4..=8),
            hosts,
            vouches: false,
        };
        let end_ns = rng.random_range(12..=25) * SECOND_NS;
        let mut schedule = Self {
            load,
            first_hosts,
            segment_bytes: 64 << 10,
            purge_after_bytes: rng.random_range(1..=6) * (16 << 10),
            engine_buffer_bytes: 0,
            down_after_ms: rng.random_range(4..=20) * 1000,
            keep_replaced_ms: 0,
            distances_ms: Vec::new(),
            faults: Vec::new(),
            end_ns,
            outage: outage(seed, hosts),
            lease_reads: false,
            scene: None,
        };
        schedule.membership(&mut rng);
        let mut at = SECOND_NS / 2;
        while at < end_ns {
            schedule.add(at, &mut rng);
            at += rng.random_range(200..2500) * TICK_NS;
        }
        // Drawn last, so that seeds from before it was drawn mean what they meant.
        schedule.engine_buffer_bytes = 1 << rng.random_range(16..=21);
        schedule.resharding(&mut rng);
        let far_ms = if rng.random_bool(0.5) { 30 } else { 0 };
        schedule.distances_ms =
            std::iter::once(0).chain((0..hosts).map(|_| rng.random_range(0..=far_ms))).collect();
        schedule.faults.sort_by_key(|(at, _)| *at);
        schedule
    }

    /// The same faults, with leases and drifting clocks or with vouches.
    pub fn with_reads(mut self, lease_reads: bool, vouches: bool) -> Self {
        (self.lease_reads, self.load.vouches) = (lease_reads, vouches);
        if lease_reads {
            let mut rng = StdRng::seed_from_u64(self.load.seed ^ 3);
            for at in (0..self.end_ns / SECOND_NS).step_by(4).map(|second| second * SECOND_NS) {
                for host in 1..=self.load.hosts {
                    self.faults.push((at, Fault::Drift(host, rng.random_range(-DRIFT_MAX..=DRIFT_MAX))));
                }
            }
            self.faults.sort_by_key(|(at, _)| *at);
        }
        self
    }

    /// One shard with a voter on every host, near links and no callers. The seed only varies the delays.
    pub fn of_scene(seed: u64, scene: Scene) -> Self {
        let hosts = scene.hosts();
        Self {
            load: Load { seed, shards: 1, replicas: hosts as u32, callers: 0, hosts, vouches: false },
            first_hosts: hosts,
            down_after_ms: 60_000,
            distances_ms: vec![0; hosts + 1],
            faults: Vec::new(),
            lease_reads: !matches!(scene, Scene::Vouch | Scene::Minority),
            scene: Some(scene),
            ..Self::of(seed)
        }
    }

    /// Three hosts under load that all lose power at once, again and again. Only their disks can keep a write then.
    pub fn of_blackouts(seed: u64) -> Self {
        let (hosts, blackouts, every_ns) = (3, 8, 4 * SECOND_NS);
        let mut faults = Vec::new();
        for at in (1..=blackouts).map(|number| number * every_ns) {
            faults.extend((1..=hosts).map(|host| (at, Fault::CutPower(host, 0))));
            faults.extend((1..=hosts).map(|host| (at + TICK_NS, Fault::Start(host))));
        }
        Self {
            load: Load { seed, shards: 2, replicas: 3, callers: 4, hosts, vouches: false },
            first_hosts: hosts,
            // An engine that was flushed just before a blackout would be ahead of its log, and its node would not start.
            purge_after_bytes: 16 << 20,
            engine_buffer_bytes: 16 << 20,
            distances_ms: vec![0; hosts + 1],
            faults,
            end_ns: blackouts * every_ns + SECOND_NS,
            outage: outage(seed, hosts),
            ..Self::of(seed)
        }
    }

    /// Splits and merges, some of which are cancelled.
    fn resharding(&mut self, rng: &mut StdRng) {
        self.keep_replaced_ms = 500 << rng.random_range(0..=6);
        for _ in 0..rng.random_range(0..=8) {
            let at = rng.random_range(0..self.end_ns);
            let order = NodeOrder::Reshard { position: rng.random_range(0..60), merge: rng.random_bool(0.4) };
            self.faults.push((at, Fault::Order(order)));
            if rng.random_bool(0.2) {
                self.faults.push((at + rng.random_range(0..500) * TICK_NS, Fault::Order(NodeOrder::Cancel)));
            }
        }
    }

    /// Hosts that join, and perhaps one that is removed then.
    fn membership(&mut self, rng: &mut StdRng) {
        for host in self.first_hosts + 1..=self.load.hosts {
            self.faults.push((rng.random_range(0..self.end_ns / 2), Fault::Start(host)));
        }
        if self.load.hosts > 3 && rng.random_bool(0.5) {
            let gone = rng.random_range(1..=self.load.hosts);
            let at = rng.random_range(self.end_ns / 4..self.end_ns);
            self.faults.push((at, Fault::Order(NodeOrder::Remove(gone))));
        }
        if rng.random_bool(0.3) {
            self.faults.push((rng.random_range(0..self.end_ns), Fault::Order(NodeOrder::Rebalance)));
        }
    }

    fn add(&mut self, at: u64, rng: &mut StdRng) {
        let host = rng.random_range(1..=self.load.hosts);
        let later = at + rng.random_range(50..4000) * TICK_NS;
        let kept = rng.random_range(0..30);
        let pair = match rng.random_range(0..100_u32) {
            0..18 => (Fault::Kill(host, kept), Fault::Start(host)),
            18..32 => (Fault::CutPower(host, kept), Fault::Start(host)),
            32..44 => (Fault::CutPowerInSync(host), Fault::Start(host)),
            44..50 => (Fault::Stop(host), Fault::Start(host)),
            50..58 => (Fault::Pause(host), Fault::Resume(host)),
            58..78 => (self.partition(rng), Fault::Heal),
            78..86 => (Fault::Disk(host, rng.random_range(20..300)), Fault::Disk(host, 1)),
            86..95 => {
                (Fault::Weather(rng.random_range(1..40), rng.random_range(50..500)), Fault::Weather(1, 8))
            }
            _ => {
                // All at once, as in a fire.
                for host in 1..=self.load.hosts {
                    let kept = rng.random_range(0..30);
                    self.faults.push((at, Fault::CutPower(host, kept)));
                    self.faults.push((later + rng.random_range(0..500) * TICK_NS, Fault::Start(host)));
                }
                return;
            }
        };
        self.faults.push((at, pair.0));
        self.faults.push((later, pair.1));
    }

    fn partition(&self, rng: &mut StdRng) -> Fault {
        let mut side: Vec<HostId> = (1..=self.load.hosts).filter(|_| rng.random_bool(0.4)).collect();
        if side.is_empty() {
            side.push(rng.random_range(1..=self.load.hosts));
        }
        // The clients are on some side, too: they reach those with whom they are.
        if rng.random_bool(0.2) {
            side.push(0);
        }
        Fault::Partition { side, one_way: rng.random_bool(0.3) }
    }
}
