//! What happens when: a schedule is made from its seed alone, before anything runs.
//!
//! The random faults overlap, and can begin before a new cluster has all its replicas, so they may never
//! leave a quorum. Availability is therefore checked afterwards, while a single node is out.

use std::collections::BTreeSet;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::engine::SlowReads;
use crate::load::{Load, NodeOrder};
use crate::network::{HostId, TICK_NS, Weather};

mod loss;

pub use loss::Loss;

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

/// The cluster of a random schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// Three to five hosts.
    Small,
    /// So many hosts, a few of which join later.
    Nodes(usize),
    /// Three hosts that start small. The cluster decides on its splits as the others join.
    GrowingTo(usize),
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
    /// Reads of the host's engine become slow, or quick again.
    Reads(HostId, Option<SlowReads>),
    /// Reads become slow on every host but the leader of the first shard.
    SlowFollowers(SlowReads),
    /// One replica of the first shard gets fsyncs of seconds, and then another fails. Each is named by its position
    /// after the leader, which is 0.
    SlowFsyncs {
        slow: usize,
        failing: usize,
    },
    /// Each snapshot that the host receives takes so long.
    Copies(HostId, Duration),
    Weather(u64, u64),
    /// The host's monotonic clocks gain so many thousandths, or lose them.
    Drift(HostId, i64),
    Order(NodeOrder),
    Takeover(Takeover),
}

/// A host fails as soon as `doctor` promises that any may, and starts again when its shards have been taken over.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Takeover {
    /// `None` is the leader of the first shard.
    pub host: Option<HostId>,
    /// It loses power, so that no connection is reset.
    pub is_silent: bool,
    /// Given `delay` before `doctor` is first asked, so that the host may fail in the middle of it.
    pub order: Option<NodeOrder>,
    pub delay: Duration,
    /// How long `doctor` is asked.
    pub patience: Duration,
}

impl Takeover {
    fn random(host: HostId, patience_seconds: u64, rng: &mut StdRng) -> Self {
        let order = NodeOrder::Reshard { position: rng.random_range(0..60), merge: rng.random_bool(0.4) };
        Self {
            host: Some(host),
            is_silent: rng.random(),
            order: rng.random_bool(0.6).then_some(order),
            delay: Duration::from_millis(rng.random_range(50..600)),
            patience: Duration::from_secs(patience_seconds),
        }
    }
}

fn slow_reads(rng: &mut StdRng) -> SlowReads {
    SlowReads {
        latency: Duration::from_millis(rng.random_range(2..=20)),
        depth: 1 << rng.random_range(0..=3),
        cached_keys: 16 << rng.random_range(0..=4),
    }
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
    /// Played before the faults.
    pub loss: Option<Loss>,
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
        Self::of_size(seed, Size::Small)
    }

    pub fn of_size(seed: u64, size: Size) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (first_hosts, hosts, shards) = match size {
            Size::Small => {
                let first_hosts = rng.random_range(3..=4);
                (first_hosts, first_hosts + rng.random_range(0..=1), Some(rng.random_range(2..=4)))
            }
            Size::Nodes(hosts) => {
                let most = hosts as u32;
                (hosts - rng.random_range(1..=hosts / 5), hosts, Some(rng.random_range(most / 2..=most)))
            }
            Size::GrowingTo(hosts) => (3, hosts, None),
        };
        let load = Load {
            seed,
            shards,
            replicas: 3,
            callers: rng.random_range(4..=8),
            hosts,
            vouches: false,
            has_bulk: false,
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
            loss: None,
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
        for host in 1..=hosts {
            if rng.random_bool(0.3) {
                schedule
                    .faults
                    .push((rng.random_range(0..end_ns), Fault::Reads(host, Some(slow_reads(&mut rng)))));
            }
        }
        schedule.faults.sort_by_key(|(at, _)| *at);
        schedule.takeover(&mut rng);
        if shards.is_none() {
            schedule.leave_splits_to_the_cluster();
        }
        schedule
    }

    /// A cancelled split would rightly hold the growth back.
    fn leave_splits_to_the_cluster(&mut self) {
        self.faults.retain_mut(|(_, fault)| {
            if let Fault::Takeover(takeover) = fault {
                takeover.order = None;
            }
            !matches!(fault, Fault::Order(NodeOrder::Reshard { .. } | NodeOrder::Cancel))
        });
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
            load: Load {
                seed,
                shards: Some(1),
                replicas: hosts as u32,
                callers: 0,
                hosts,
                vouches: false,
                has_bulk: false,
            },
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
            load: Load {
                seed,
                shards: Some(2),
                replicas: 3,
                callers: 4,
                hosts,
                vouches: false,
                has_bulk: false,
            },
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

    /// Two takeovers after faults that leave replicas behind, and one while replicas move. With an even seed the replicas
    /// read slowly under bulk edits, and with an odd one they have missed a split, and in the end one has slow fsyncs.
    pub fn of_takeovers(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 5);
        let (first_hosts, joining, has_bulk) = (3, 4, seed.is_multiple_of(2));
        let (mut faults, mut at) = (Vec::new(), 2 * SECOND_NS);
        for _ in 0..2 {
            let host = rng.random_range(1..=first_hosts);
            if has_bulk {
                faults.push((at, Fault::SlowFollowers(slow_reads(&mut rng))));
                at += rng.random_range(4..=10) * SECOND_NS;
                faults.push((
                    at,
                    Fault::Takeover(Takeover { host: None, ..Takeover::random(host, 3, &mut rng) }),
                ));
                faults.extend((1..=first_hosts).map(|host| (at, Fault::Reads(host, None))));
            } else {
                let (absent, position) = (host % first_hosts + 1, rng.random_range(0..60));
                faults.push((at, Fault::Kill(absent, 0)));
                faults.push((at, Fault::Order(NodeOrder::Reshard { position, merge: false })));
                at += rng.random_range(4..=8) * SECOND_NS;
                faults.push((at, Fault::Copies(absent, Duration::from_secs(rng.random_range(2..=20)))));
                faults.push((at, Fault::Start(absent)));
                faults.push((at, Fault::Takeover(Takeover::random(host, 25, &mut rng))));
                faults.push((at, Fault::Copies(absent, Duration::ZERO)));
            }
            at += SECOND_NS;
        }
        let moving = Takeover::random(rng.random_range(1..=joining), 3, &mut rng);
        faults.push((at, Fault::Copies(joining, Duration::from_millis(rng.random_range(0..8000)))));
        faults.push((at, Fault::Start(joining)));
        faults.push((at, Fault::Takeover(Takeover { order: Some(NodeOrder::Rebalance), ..moving })));
        let shards = Some(rng.random_range(1..=3));
        if !has_bulk {
            let slow = rng.random_range(0..3);
            faults.push((at, Fault::Copies(joining, Duration::ZERO)));
            faults.push((at, Fault::SlowFsyncs { slow, failing: slow + rng.random_range(1..3) }));
        }
        Self {
            load: Load { seed, shards, replicas: 3, callers: 2, hosts: joining, vouches: false, has_bulk },
            first_hosts,
            // A follower that needs a snapshot would lose its backlog.
            purge_after_bytes: if has_bulk { 1 << 20 } else { 32 << 10 },
            engine_buffer_bytes: 64 << 10,
            down_after_ms: 60_000,
            distances_ms: vec![0; joining + 1],
            faults,
            end_ns: at + SECOND_NS,
            outage: outage(seed, joining),
            ..Self::of(seed)
        }
    }

    /// Adds a takeover, mostly at a moment when all hosts run. At other moments `doctor` seldom promises anything.
    fn takeover(&mut self, rng: &mut StdRng) {
        let mut down = BTreeSet::new();
        let mut places = Vec::new();
        for (place, (_, fault)) in self.faults.iter().enumerate().filter(|(_, (at, _))| *at < self.end_ns) {
            match *fault {
                Fault::Kill(host, _)
                | Fault::CutPower(host, _)
                | Fault::CutPowerInSync(host)
                | Fault::Stop(host)
                | Fault::Pause(host) => drop(down.insert(host)),
                Fault::Start(host) | Fault::Resume(host) => drop(down.remove(&host)),
                _ => {}
            }
            if down.is_empty() || rng.random_bool(0.05) {
                places.push(place);
            }
        }
        let takeover = Fault::Takeover(Takeover::random(rng.random_range(1..=self.load.hosts), 2, rng));
        if let Some(&place) = places.choose(rng)
            && let Some(&(at, _)) = self.faults.get(place)
        {
            self.faults.insert(place + 1, (at, takeover));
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
