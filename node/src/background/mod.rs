//! The node's background tasks, one file for each job.

pub(crate) mod certificates;
pub mod changes;
pub(crate) mod confirm;
pub(crate) mod disk;
pub(crate) mod events;
pub mod housekeeping;
pub mod indexes;
pub mod join;
pub mod map_sync;
pub mod peer_watch;
pub(crate) mod pings;
pub mod raft_timers;
pub mod recovery;
pub mod report;
mod strain;
pub mod subscriptions;
pub(crate) mod time_repair;
pub(crate) mod warm;

use std::time::Duration;

use tokio::time::{Interval, MissedTickBehavior};

/// An interval that does not fire in a burst after the process was paused.
fn ticker(period: Duration) -> Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
