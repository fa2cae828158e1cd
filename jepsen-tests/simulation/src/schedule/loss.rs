//! Schedules in which two of seven hosts are lost for good, and a shard's quorum with them.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Fault, SECOND_NS, Schedule, Size};
use crate::load::NodeOrder;
use crate::network::HostId;

const HOSTS: usize = 7;

/// How two of a shard's three voters are lost. The third is the *survivor*.
#[derive(Debug, Clone, Copy)]
pub struct Loss {
    /// Of the shard in the map, modulo the number of shards.
    pub position: usize,
    pub survivor_leads: bool,
    /// For so long before, the survivor hears nothing from the two. It begins while the survivor has a prepare.
    pub lag: Option<Duration>,
    /// For so long before, only the clients hear from the two. It begins while the shard coordinates a prepare.
    pub isolation: Option<Duration>,
    /// The shard is told to split so long before all that.
    pub split: Option<Duration>,
    pub end: fn(HostId) -> Fault,
    /// From the loss until the operator's command.
    pub delay: Duration,
    /// So long after the command, a host loses power for a moment: the survivor if `true`, or else any other.
    pub interruption: Option<(Duration, bool)>,
    /// Whether the two come back after the revival.
    pub returns: bool,
}

impl Schedule {
    /// A loss and a revival, and then a few seconds of random faults for the revived shards. Any four seeds in a row
    /// have each combination of lag and isolation.
    pub fn of_loss(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 6);
        let mut millis = |least, most| Duration::from_millis(rng.random_range(least..most));
        let (split, lag, isolation) = (millis(0, 800), millis(200, 1500), millis(100, 600));
        let (delay, interruption) = (millis(1000, 6000), millis(0, 1500));
        let loss = Loss {
            position: rng.random_range(0..60),
            survivor_leads: seed.is_multiple_of(8),
            lag: (seed & 1 != 0).then_some(lag),
            isolation: (seed & 2 != 0).then_some(isolation),
            split: seed.is_multiple_of(5).then_some(split),
            end: match rng.random_range(0..3) {
                0 => |host| Fault::Kill(host, 0),
                1 => |host| Fault::CutPower(host, 0),
                // It comes back with all that it had in memory, perhaps as a leader.
                _ => Fault::Pause,
            },
            delay,
            interruption: rng.random_bool(0.4).then_some((interruption, rng.random())),
            returns: !seed.is_multiple_of(3),
        };
        let mut schedule = Self::of_size(seed, Size::Nodes(HOSTS));
        schedule.faults.retain(|(_, fault)| !matches!(fault, Fault::Order(NodeOrder::Remove(_))));
        schedule.load.shards = Some(rng.random_range(5..=8));
        Self {
            first_hosts: HOSTS,
            // With short logs, a report can say only that it may be incomplete.
            purge_after_bytes: if rng.random_bool(0.25) { schedule.purge_after_bytes } else { 16 << 20 },
            distances_ms: (0..=HOSTS).map(|_| rng.random_range(0..=3)).collect(),
            end_ns: 5 * SECOND_NS,
            loss: Some(loss),
            ..schedule
        }
    }
}
