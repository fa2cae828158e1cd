//! What goes wrong during a run, and when.
//!
//! The schedule follows from the seed alone; which node a fault meets also depends on who leads when it comes. Each nemesis
//! has a schedule of its own, and faults of several overlap. Everything is undone before the final reads.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

mod addresses;
mod conversion;
mod copies;
mod damage;
mod definitions;
mod director;
mod field;
mod machine;
mod membership;
mod partitions;
mod processes;
mod purge;
mod recovery;
mod reorder;
mod reshape;
mod resharding;
mod router_links;
mod wrong_clock;
pub(crate) mod zones;

pub use director::Director;

/// Marks an error as a violation by Borough, as opposed to a fault that could not be injected.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProductFailure(String);

/// A kind of fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Nemesis {
    None,
    KillMinority,
    KillLeader,
    KillMeta,
    KillAll,
    KillRouter,
    Pause,
    PauseLeader,
    PartitionMajority,
    PartitionMinority,
    PartitionOneWay,
    PartitionRing,
    PartitionBridge,
    PartitionDefinitions,
    LinkDelay,
    LinkLoss,
    LinkReorder,
    CutCallers,
    Membership,
    RollingRestart,
    DiskFull,
    SlowFsync,
    FailingFsync,
    PowerLoss,
    PowerLossAll,
    BitFlip,
    ClockJump,
    ClockDrift,
    WrongClock,
    Upgrade,
    CopiedDirectory,
    NewAddresses,
    RouterLinks,
    Zones,
    Split,
    Reshard,
    Convert,
    Purge,
    Mix,
}

/// Begin or end of a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Begin,
    End,
}

/// A line of the schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// Since the begin of the load.
    pub at: Duration,
    /// Which of the nemeses given it belongs to: each goes through its own events beside the others.
    pub lane: usize,
    /// Number of the fault; its begin and end share it.
    pub fault: usize,
    pub nemesis: Nemesis,
    pub phase: Phase,
    /// Decides what the fault meets.
    pub pick: u64,
}

impl Nemesis {
    pub const ALL: [Self; 39] = [
        Self::None,
        Self::KillMinority,
        Self::KillLeader,
        Self::KillMeta,
        Self::KillAll,
        Self::KillRouter,
        Self::Pause,
        Self::PauseLeader,
        Self::PartitionMajority,
        Self::PartitionMinority,
        Self::PartitionOneWay,
        Self::PartitionRing,
        Self::PartitionBridge,
        Self::PartitionDefinitions,
        Self::LinkDelay,
        Self::LinkLoss,
        Self::LinkReorder,
        Self::CutCallers,
        Self::Membership,
        Self::RollingRestart,
        Self::DiskFull,
        Self::SlowFsync,
        Self::FailingFsync,
        Self::PowerLoss,
        Self::PowerLossAll,
        Self::BitFlip,
        Self::ClockJump,
        Self::ClockDrift,
        Self::WrongClock,
        Self::Upgrade,
        Self::CopiedDirectory,
        Self::NewAddresses,
        Self::RouterLinks,
        Self::Zones,
        Self::Split,
        Self::Reshard,
        Self::Convert,
        Self::Purge,
        Self::Mix,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::KillMinority => "kill-minority",
            Self::KillLeader => "kill-leader",
            Self::KillMeta => "kill-meta",
            Self::KillAll => "kill-all",
            Self::KillRouter => "kill-router",
            Self::Pause => "pause",
            Self::PauseLeader => "pause-leader",
            Self::PartitionMajority => "partition-majority",
            Self::PartitionMinority => "partition-minority",
            Self::PartitionOneWay => "partition-one-way",
            Self::PartitionRing => "partition-ring",
            Self::PartitionBridge => "partition-bridge",
            Self::PartitionDefinitions => "partition-definitions",
            Self::LinkDelay => "link-delay",
            Self::LinkLoss => "link-loss",
            Self::LinkReorder => "link-reorder",
            Self::Membership => "membership",
            Self::RollingRestart => "rolling-restart",
            Self::DiskFull => "disk-full",
            Self::SlowFsync => "slow-fsync",
            Self::FailingFsync => "failing-fsync",
            Self::PowerLoss => "power-loss",
            Self::PowerLossAll => "power-loss-all",
            Self::BitFlip => "bit-flip",
            Self::ClockJump => "clock-jump",
            Self::ClockDrift => "clock-drift",
            Self::WrongClock => "wrong-clock",
            Self::Upgrade => "upgrade",
            Self::CutCallers => "cut-callers",
            Self::CopiedDirectory => "copied-directory",
            Self::NewAddresses => "new-addresses",
            Self::RouterLinks => "router-links",
            Self::Zones => "zones",
            Self::Split => "split",
            Self::Reshard => "reshard",
            Self::Convert => "convert",
            Self::Purge => "purge",
            Self::Mix => "mix",
        }
    }

    /// What it does.
    pub fn about(self) -> &'static str {
        match self {
            Self::None => "nothing",
            Self::KillMinority => "kill -9 of a minority of the nodes, restarted later",
            Self::KillLeader => "kill -9 of the leader of a random shard",
            Self::KillMeta => "kill -9 of the node that leads the meta group",
            Self::KillAll => "kill -9 of all nodes at once",
            Self::KillRouter => "kill -9 of a router",
            Self::Pause => "SIGSTOP of a node for longer than an election, then SIGCONT",
            Self::PauseLeader => "pause the leader of a random shard",
            Self::PartitionMajority => {
                "a minority of the nodes, sometimes with a router, is cut off from the majority"
            }
            Self::PartitionMinority => "every node is cut off from all other nodes; routers still reach them",
            Self::PartitionOneWay => "one node loses its incoming or its outgoing traffic",
            Self::PartitionRing => "each node reaches only its neighbours on a ring (five nodes)",
            Self::PartitionBridge => "two halves connected only through one node (five nodes)",
            Self::PartitionDefinitions => {
                "two of five nodes and a router are cut off while an index is deleted and a collection recreated"
            }
            Self::LinkDelay => "slow links between some nodes and routers",
            Self::LinkLoss => "connections between nodes and routers break at random",
            Self::LinkReorder => "requests and responses are reordered on some or all nodes",
            Self::Membership => {
                "a node joins, the replica count may change, and a node is drained and removed"
            }
            Self::RollingRestart => "graceful restart of each node, then each router",
            Self::DiskFull => "the disk is full on some or all nodes",
            Self::SlowFsync => "each fsync takes up to 1.5 s longer on some nodes, or on all",
            Self::FailingFsync => "fsync fails on some or all nodes, sometimes followed by power loss",
            Self::PowerLoss => "kill -9 of a node; unsynced writes are lost or torn",
            Self::PowerLossAll => "power loss on all nodes at once",
            Self::BitFlip => "a bit flips in the log or engine of one or two nodes, running or killed",
            Self::ClockJump => "the wall clocks of some nodes and routers jump by up to 3 h, and back",
            Self::ClockDrift => "the clocks of some nodes and routers run up to 10% slow or fast",
            Self::WrongClock => {
                "the clocks of a minority of the nodes step for a while, and are wrong at boot"
            }
            Self::CutCallers => "client connections break during a request, after it, or during the response",
            Self::CopiedDirectory => {
                "nodes start from copied and outdated data directories and must be refused"
            }
            Self::NewAddresses => "one node, then a majority, then all restart on new ports",
            Self::RouterLinks => "routers cannot reach a leader; writes must resume within 5 s",
            Self::Zones => "three zones with uneven delays between them; one is killed or isolated",
            Self::Split => "shards are split one after another",
            Self::Reshard => "shards are split and merged in turns, sometimes with a pause or a cancel",
            Self::Convert => "the storage engine changes back and forth, sometimes with a pause or a cancel",
            Self::Purge => "deleted data is purged from all files, sometimes with a pause or a cancel",
            Self::Upgrade => "a rolling upgrade from --other-binary, and a rollback later",
            Self::Mix => {
                "a random sequence of the above, except upgrade, bit-flip, clock faults, copied-directory, \
                 new-addresses, router-links, partition-definitions, zones, convert and purge; ring and bridge need five \
                 nodes, disk faults need Linux"
            }
        }
    }

    /// The nemesis of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|nemesis| nemesis.name() == name)
    }

    /// Whether links must pass proxies for it.
    pub fn needs_links(self) -> bool {
        match self {
            Self::PartitionMajority
            | Self::PartitionMinority
            | Self::PartitionOneWay
            | Self::PartitionRing
            | Self::PartitionBridge
            | Self::LinkDelay
            | Self::LinkLoss
            | Self::RouterLinks
            | Self::PartitionDefinitions
            | Self::Zones
            | Self::Mix => true,
            Self::None
            | Self::KillMinority
            | Self::KillLeader
            | Self::KillMeta
            | Self::KillAll
            | Self::KillRouter
            | Self::Pause
            | Self::PauseLeader
            | Self::LinkReorder
            | Self::CutCallers
            | Self::Membership
            | Self::RollingRestart
            | Self::Upgrade
            | Self::DiskFull
            | Self::SlowFsync
            | Self::FailingFsync
            | Self::PowerLoss
            | Self::PowerLossAll
            | Self::BitFlip
            | Self::ClockJump
            | Self::ClockDrift
            | Self::WrongClock
            | Self::CopiedDirectory
            | Self::NewAddresses
            | Self::Split
            | Self::Reshard
            | Self::Convert
            | Self::Purge => false,
        }
    }

    /// Whether callers must pass proxies for it.
    pub fn needs_callers(self) -> bool {
        matches!(self, Self::CutCallers | Self::Mix)
    }

    /// Whether callers that use no routers cannot meet it.
    pub fn meets_routers_alone(self) -> bool {
        matches!(self, Self::CutCallers | Self::KillRouter | Self::RouterLinks)
    }

    /// Whether callers of embedded routers cannot meet it.
    pub fn needs_separate_routers(self) -> bool {
        matches!(self, Self::KillRouter | Self::RouterLinks)
    }

    /// Whether it takes another build.
    pub fn needs_other_build(self) -> bool {
        matches!(self, Self::Upgrade)
    }

    /// Whether nodes and routers must run with a library preloaded for it. `mix` goes without where there is none.
    pub fn needs_preload(self) -> bool {
        matches!(self, Self::DiskFull | Self::SlowFsync) || self.needs_journal() || self.needs_clocks()
    }

    /// Whether what is not synced must be kept note of.
    pub fn needs_journal(self) -> bool {
        matches!(self, Self::FailingFsync | Self::PowerLoss | Self::PowerLossAll)
    }

    /// Whether clocks of nodes and routers are wrong under it.
    pub fn needs_clocks(self) -> bool {
        matches!(self, Self::ClockJump | Self::ClockDrift | Self::WrongClock)
    }

    /// Whether `mix` includes it. Bit flips cost a node, wrong clocks change the checkers' bounds, the checks after
    /// operator mistakes and changed definitions assume that no other fault is active, and zones are slow for the whole run.
    /// A conversion would leave the engine that the run is meant to test, and a purge waits for every absent node.
    fn mixes(self) -> bool {
        !matches!(self, Self::None | Self::Mix | Self::BitFlip | Self::Zones | Self::Convert | Self::Purge)
            && !matches!(self, Self::CopiedDirectory | Self::NewAddresses | Self::RouterLinks)
            && self != Self::PartitionDefinitions
            && !self.needs_clocks()
            && !self.needs_other_build()
    }

    /// Fewest nodes with which it means anything.
    pub fn nodes_min(self) -> usize {
        match self {
            Self::PartitionRing | Self::PartitionBridge | Self::PartitionDefinitions => 5,
            _ if self == Self::None => 1,
            _ => 3,
        }
    }

    /// Fewest nodes with which it is all that it can be.
    pub fn nodes_wanted(self) -> usize {
        match self {
            Self::Mix => Self::ALL
                .into_iter()
                .filter(|nemesis| nemesis.mixes())
                .map(Self::nodes_min)
                .max()
                .unwrap_or(3),
            _ => self.nodes_min(),
        }
    }

    /// Whether nodes join and leave, so that replicas are to move without delay.
    pub fn changes_members(self) -> bool {
        matches!(self, Self::Membership | Self::BitFlip | Self::Mix)
    }

    /// Whether it may split or merge shards.
    pub fn changes_shards(self) -> bool {
        matches!(self, Self::Split | Self::Reshard | Self::Mix)
    }

    /// Whether it undoes itself and takes as long as it takes.
    pub fn ends_by_itself(self) -> bool {
        matches!(
            self,
            Self::Membership
                | Self::RollingRestart
                | Self::CopiedDirectory
                | Self::NewAddresses
                | Self::RouterLinks
                | Self::PartitionDefinitions
                | Self::Split
                | Self::Reshard
                | Self::Convert
                | Self::Purge
                | Self::WrongClock
        )
    }

    /// Whether it takes its time to begin.
    pub fn takes_time(self) -> bool {
        self.ends_by_itself() || self == Self::Upgrade
    }

    /// How long a fault lasts, in milliseconds.
    fn length_ms(self) -> std::ops::Range<u64> {
        match self {
            Self::None | Self::Mix => 0..1,
            Self::KillMinority | Self::KillLeader | Self::KillMeta => 500..5000,
            Self::KillAll | Self::KillRouter => 100..2500,
            // Longer than leases and election timeouts: it wakes up as an old leader.
            Self::Pause | Self::PauseLeader => 3000..8000,
            Self::PartitionMajority
            | Self::PartitionMinority
            | Self::PartitionOneWay
            | Self::PartitionRing
            | Self::PartitionBridge => 3000..9000,
            Self::LinkDelay | Self::LinkLoss | Self::LinkReorder | Self::CutCallers => 3000..7000,
            Self::DiskFull | Self::SlowFsync | Self::Zones => 2000..7000,
            Self::FailingFsync => 1000..4000,
            Self::PowerLoss => 300..4000,
            Self::PowerLossAll => 100..2500,
            Self::BitFlip => 300..2500,
            Self::ClockJump | Self::ClockDrift => 3000..9000,
            // From the end of the upgrade.
            Self::Upgrade => 2000..6000,
            // These take as long as they take.
            Self::Membership
            | Self::RollingRestart
            | Self::CopiedDirectory
            | Self::NewAddresses
            | Self::RouterLinks
            | Self::PartitionDefinitions
            | Self::Split
            | Self::Reshard
            | Self::Convert
            | Self::Purge
            | Self::WrongClock => 1000..2000,
        }
    }
}

/// From the begin of the load to the first fault, and between the end of a fault and the next of its nemesis.
const CALM_MS: std::ops::Range<u64> = 1500..3500;

/// What there is to make faults on.
#[derive(Debug, Clone, Copy)]
pub struct Means {
    pub nodes: usize,
    /// Whether nodes and routers run with the library for faults of disk and clocks.
    pub preload: bool,
    /// Whether callers go straight to nodes.
    pub past_routers: bool,
    /// Whether callers use the routers inside the nodes.
    pub embedded: bool,
}

/// Why callers that go straight to nodes meet no fault of routers.
pub const PAST_ROUTERS: &str = "direct clients bypass the routers";

/// Why callers of embedded routers meet no fault of separate ones.
pub const EMBEDDED: &str = "an embedded router shares its process and its links with its node";

/// All faults of a run of `length`, by time.
pub fn schedule(nemeses: &[Nemesis], seed: u64, length: Duration, means: Means) -> Vec<Event> {
    let mut events = Vec::new();
    let mut fault = 0;
    let end_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
    for (number, &nemesis) in nemeses.iter().enumerate().filter(|(_, nemesis)| **nemesis != Nemesis::None) {
        let mut rng = StdRng::seed_from_u64(seed.wrapping_add(number as u64 * 0x51_7CC1));
        let mut at_ms = rng.random_range(CALM_MS);
        // The first comes whatever the length: a run without a fault shows nothing.
        while at_ms + 1000 < end_ms || events.iter().all(|event: &Event| event.nemesis != nemesis) {
            let met = if nemesis == Nemesis::Mix { any(&mut rng, means) } else { nemesis };
            let lasts_ms = rng.random_range(met.length_ms()).min((end_ms / 2).max(500));
            let pick = rng.random();
            let event = |phase, ms| Event {
                at: Duration::from_millis(ms),
                lane: number,
                fault,
                nemesis: met,
                phase,
                pick,
            };
            events.extend([event(Phase::Begin, at_ms), event(Phase::End, at_ms + lasts_ms)]);
            fault += 1;
            at_ms += lasts_ms + rng.random_range(CALM_MS);
            if at_ms > end_ms {
                break;
            }
        }
    }
    // Stable: the begin of a fault stays before its end.
    events.sort_by_key(|event| event.at);
    events
}

/// What `mix` is made of, and whether these means allow it.
fn mixed(means: Means) -> impl Iterator<Item = (Nemesis, bool)> {
    let mixes = Nemesis::ALL.into_iter().filter(|nemesis| nemesis.mixes());
    mixes.map(move |nemesis| {
        let possible = nemesis.nodes_min() <= means.nodes
            && (means.preload || !nemesis.needs_preload())
            && !(means.past_routers && nemesis.meets_routers_alone())
            && !(means.embedded && nemesis.needs_separate_routers());
        (nemesis, possible)
    })
}

/// What `mix` does without, with these means; `no_preload` says why there is no library.
pub fn left_out(means: Means, no_preload: impl Fn() -> String) -> Vec<String> {
    let missing = mixed(means).filter(|(_, possible)| !possible);
    let told = missing.map(|(nemesis, _)| {
        let why = if nemesis.nodes_min() > means.nodes {
            format!("needs at least {} nodes", nemesis.nodes_min())
        } else if means.past_routers && nemesis.meets_routers_alone() {
            PAST_ROUTERS.to_owned()
        } else if nemesis.needs_separate_routers() {
            EMBEDDED.to_owned()
        } else {
            no_preload()
        };
        format!("{}: {why}", nemesis.name())
    });
    told.collect()
}

/// What `mix` does next.
fn any(rng: &mut StdRng, means: Means) -> Nemesis {
    let possible: Vec<Nemesis> =
        mixed(means).filter(|(_, possible)| *possible).map(|(nemesis, _)| nemesis).collect();
    let at = rng.random_range(0..possible.len().max(1));
    possible.get(at).copied().unwrap_or(Nemesis::KillLeader)
}

#[cfg(test)]
mod tests;
