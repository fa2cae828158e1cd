//! The round trips to this node's peers, which waits and pipelining follow. No guarantee depends on them.
//!
//! An estimate is the shortest of the last samples, so it measures the link and not a busy peer. A link below
//! [`SLOW_MIN`] counts as instant: among near nodes every wait keeps its fixed length, and messages are batched
//! instead of pipelined.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use borough_proto::NodeId;

const SLOW_MIN: Duration = Duration::from_millis(5);
/// The first samples include connecting, so there is no estimate without this many.
const SAMPLES_MIN: usize = 4;
const SAMPLES_MAX: usize = 8;
/// How many pipelined messages of one kind a link carries in a round trip.
const MESSAGES_PER_TRIP: u32 = 16;
const SPACING_MIN: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct RoundTrips(ArcSwap<BTreeMap<NodeId, Link>>);

#[derive(Debug, Default, Clone)]
struct Link {
    samples: VecDeque<Duration>,
    estimate: Option<Duration>,
}

impl RoundTrips {
    /// Adds a round of pings, and forgets the peers that are not in it. A peer that did not reply keeps its estimate.
    pub(crate) fn record(&self, pings: impl IntoIterator<Item = (NodeId, Option<Duration>)>) {
        let known = self.0.load();
        let links = pings.into_iter().map(|(peer, took)| {
            let mut samples = known.get(&peer).cloned().unwrap_or_default().samples;
            samples.extend(took);
            samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
            let estimate = samples.iter().min().copied().filter(|_| samples.len() >= SAMPLES_MIN);
            (peer, Link { samples, estimate })
        });
        self.0.store(Arc::new(links.collect()));
    }

    /// Every estimate, also those of near peers.
    pub(crate) fn measured(&self) -> Vec<(NodeId, Duration)> {
        self.0.load().iter().filter_map(|(&peer, link)| Some((peer, link.estimate?))).collect()
    }

    /// The round trip to `peer`, or zero if it is near or not measured yet.
    pub(crate) fn to(&self, peer: NodeId) -> Duration {
        self.0.load().get(&peer).map_or(Duration::ZERO, Link::slow)
    }

    /// A fixed wait, lengthened by `trips` round trips of the slowest link.
    pub(crate) fn extend(&self, wait: Duration, trips: u32) -> Duration {
        wait + self.0.load().values().map(Link::slow).max().unwrap_or_default() * trips
    }

    /// The time between pipelined messages to `peer`, or `None` if each should wait for the last one's reply.
    pub(crate) fn spacing(&self, peer: NodeId) -> Option<Duration> {
        let trip = self.to(peer);
        (!trip.is_zero()).then(|| (trip / MESSAGES_PER_TRIP).max(SPACING_MIN))
    }
}

impl Link {
    fn slow(&self) -> Duration {
        self.estimate.filter(|&trip| trip >= SLOW_MIN).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: NodeId = NodeId(1);
    const FAR: NodeId = NodeId(2);
    const WAIT: Duration = Duration::from_millis(50);

    fn record(trips: &RoundTrips, rounds: usize, near_ms: u64, far_ms: Option<u64>) {
        for _ in 0..rounds {
            trips.record([
                (NEAR, Some(Duration::from_millis(near_ms))),
                (FAR, far_ms.map(Duration::from_millis)),
            ]);
        }
    }

    #[test]
    fn only_a_link_that_stays_slow_lengthens_waits() {
        let trips = RoundTrips::default();
        record(&trips, SAMPLES_MIN - 1, 900, Some(900));
        assert_eq!(trips.extend(WAIT, 2), WAIT, "connecting is slow");
        record(&trips, 1, 1, Some(80));
        record(&trips, SAMPLES_MAX - 1, 300, Some(300));
        assert_eq!((trips.to(NEAR), trips.spacing(NEAR)), (Duration::ZERO, None), "it is only busy");
        assert_eq!(trips.spacing(FAR), Some(Duration::from_millis(5)));
        assert_eq!(trips.extend(WAIT, 2), Duration::from_millis(210));
        record(&trips, 1, 1, Some(300));
        assert_eq!(trips.to(FAR), Duration::from_millis(300));
    }

    #[test]
    fn a_silent_peer_keeps_its_estimate_until_it_is_no_peer() {
        let trips = RoundTrips::default();
        record(&trips, SAMPLES_MIN, 1, Some(80));
        record(&trips, SAMPLES_MAX, 1, None);
        assert_eq!(trips.to(FAR), Duration::from_millis(80));
        trips.record([(NEAR, None)]);
        assert_eq!(trips.measured(), [(NEAR, Duration::from_millis(1))]);
    }
}
