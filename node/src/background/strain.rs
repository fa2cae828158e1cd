//! Measures how hard a node and its shards work, as evidence for splits in a cluster that started small.
//!
//! It counts CPU time, which a node does not get while it waits for a disk or for other programs on its machine.
//!
//! Saturation is never detected under a CPU quota below one CPU, or if only the threads of an embedded router
//! are at their limit.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use borough_proto::{ShardId, wire};
use tokio::time::Instant;

use crate::base::clock;
use crate::node::Node;

/// Rates follow about this many seconds, so that a brief stall does not end a long saturation.
const WINDOW_SECONDS: f64 = 30.0;

/// The moving average of a counter's growth per second.
#[derive(Clone, Copy, Default)]
struct Rate {
    total: Option<f64>,
    mean: f64,
}

impl Rate {
    /// Takes the counter's value, `seconds` after the last one.
    fn note(&mut self, total: f64, seconds: f64) -> f64 {
        let grown = (total - self.total.replace(total).unwrap_or(total)).max(0.0);
        self.mean += (grown - self.mean * seconds) / WINDOW_SECONDS.max(seconds);
        self.mean
    }
}

#[derive(Default)]
pub(super) struct Meter {
    at: Option<Instant>,
    cpus: Option<usize>,
    process: Rate,
    workers: Rate,
    /// Requests and the time spent on applying, by replica.
    replicas: HashMap<u64, [Rate; 2]>,
}

impl Meter {
    pub(super) fn add_to(&mut self, node: &Node, report: &mut wire::NodeReport) {
        let now = Instant::now();
        let seconds = self.at.replace(now).map_or(0.0, |at| now.duration_since(at).as_secs_f64());
        let cpus =
            *self.cpus.get_or_insert_with(|| std::thread::available_parallelism().map_or(1, usize::from));
        let runtime = tokio::runtime::Handle::current().metrics();
        let threads = runtime.num_workers();
        let awake: Duration = (0..threads).map(|worker| runtime.worker_total_busy_duration(worker)).sum();
        let process = self.process.note(clock::process_cpu_time().as_secs_f64(), seconds);
        report.busy = busy(process, cpus, self.workers.note(awake.as_secs_f64(), seconds), threads);

        let earlier = std::mem::take(&mut self.replicas);
        for replica in report.replicas.iter_mut().filter(|replica| !replica.meta) {
            let Some(shard) = node.shard(ShardId(replica.shard)) else { continue };
            let [mut requests, mut applying] = earlier.get(&replica.replica).copied().unwrap_or_default();
            let served = shard.machine.reads.load(Relaxed) + shard.machine.writes.load(Relaxed);
            let applied_for = Duration::from_nanos(shard.machine.apply_cpu_ns.load(Relaxed));
            replica.mean_requests_per_second = requests.note(served as f64, seconds);
            replica.applying = applying.note(applied_for.as_secs_f64(), seconds);
            self.replicas.insert(replica.replica, [requests, applying]);
        }
    }
}

/// The used share of the node's CPUs or of its threads for requests, whichever is higher. `process` is its CPU time and
/// `awake` the time in which those threads had work, both per second. A thread that waits for a CPU is awake too.
fn busy(process: f64, cpus: usize, awake: f64, threads: usize) -> f64 {
    (process / cpus as f64).max(awake.min(process) / threads as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_follows_lasting_load_and_ignores_a_stall() {
        let (mut rate, mut total) = (Rate::default(), 1e6);
        assert!(rate.note(total, 0.0) < 0.01, "what was counted earlier is no load");
        let mut run = |seconds: u32, per_second: f64| {
            for _ in 0..seconds * 2 {
                total += per_second / 2.0;
                rate.note(total, 0.5);
            }
            rate.mean
        };
        assert!(run(5, 1.0) < 0.2);
        assert!((0.99..=1.0).contains(&run(300, 1.0)));
        assert!(run(2, 0.0) > 0.9);
        assert!(run(120, 0.0) < 0.1);
    }

    #[test]
    fn only_cpu_time_makes_a_node_busy() {
        assert!(busy(3.9, 4, 3.0, 4) > 0.9, "all its CPUs");
        assert!(busy(1.2, 16, 1.0, 1) > 0.9, "its only thread");
        assert!(busy(0.5, 2, 2.0, 2) < 0.3, "other programs have the CPUs");
        assert!(busy(2.0, 16, 0.1, 1) < 0.2, "the engine compacts");
    }
}
