//! Ends a sort or an aggregate just before its deadline, if its own rounds have used up the time.
//!
//! At the deadline itself a round fails as if its shard were unavailable, and the caller would try again in vain.
//! A short deadline can pass in the first round, where a busy shard and a silent one look alike. So that round is sent
//! with a probe: a read of no keys, which every available shard answers at once.

use std::time::Duration;

use borough_net::exchange::ForwardError;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_query::Invalid;
use borough_query::planner::search::Selection;
use tokio::time::Instant;

/// A longer deadline has room for enough rounds to judge by their times.
const PROBED_DEADLINE_MAX: Duration = Duration::from_secs(1);

/// The times of one request's rounds.
pub(super) struct Pace {
    started: Instant,
    deadline: Instant,
    round_started: Instant,
    longest: Duration,
    probe_until: Option<Instant>,
    /// Every shard has answered the probe.
    pub was_available: bool,
}

impl Pace {
    pub fn new(now: Instant, deadline: Instant) -> Self {
        let allowed = deadline - now;
        Self {
            started: now,
            deadline,
            round_started: now,
            longest: Duration::ZERO,
            probe_until: (allowed <= PROBED_DEADLINE_MAX).then_some(now + allowed / 2),
            was_available: false,
        }
    }

    /// For a read that reports a passed deadline as it comes.
    pub fn without_probe(self) -> Self {
        Self { probe_until: None, ..self }
    }

    /// The deadline of the probe, if one is still to be sent.
    pub fn take_probe(&mut self) -> Option<Instant> {
        self.probe_until.take()
    }

    /// The problem, if a round failed only because available shards were still reading. Otherwise `error`.
    pub fn explain(&self, error: ForwardError, selection: &Selection) -> Result<Problem, ForwardError> {
        if self.was_available && error.is_plain_timeout() && Instant::now() >= self.deadline {
            return Ok(too_slow(selection));
        }
        Err(error)
    }

    /// Ends a round, and says whether the request is too costly for another one.
    pub fn is_spent_at(&mut self, now: Instant) -> bool {
        self.longest = self.longest.max(now - self.round_started);
        self.round_started = now;
        let (allowed, left) = (self.deadline - self.started, self.deadline - now);
        // The longest round may have waited for an election, which is not the query's fault.
        let worked = (now - self.started).saturating_sub(self.longest);
        worked >= allowed / 2 && left < self.longest * 2 + allowed / 20
    }
}

pub(super) fn too_slow(selection: &Selection) -> Problem {
    too_costly(selection, "reads many rows and needs more time than its deadline (Borough-Timeout-Ms) allows")
}

/// Adds the index to create, if one would help.
pub(super) fn too_costly(selection: &Selection, excess: &str) -> Problem {
    let detail = match &selection.advice {
        Some(advice) => format!("{excess}; it {advice}"),
        None => format!("{excess}; narrow the filter"),
    };
    let invalid = Invalid::new(if selection.sorts() { "orderBy" } else { "filter" }, detail);
    Problem::invalid(ProblemType::QueryTooCostly, invalid)
        .suggesting(selection.suggestion.as_deref().cloned())
}

#[cfg(test)]
mod tests {
    use borough_net::exchange::Why;
    use borough_proto::cluster::format;
    use borough_proto::{ClusterMap, wire};
    use borough_query::planner::aggregate::Aggregate;
    use borough_query::planner::search::Search;
    use bytes::Bytes;
    use serde_json::{from_value, json};

    use super::*;
    use crate::scripted::{Act, Cluster};
    use crate::{Linearizable, Reader};

    #[test]
    fn one_long_wait_is_not_the_cost_of_the_query() {
        let spent_at = |first_ms: u64| {
            let start = Instant::now();
            let mut pace = Pace::new(start, start + Duration::from_secs(5));
            (first_ms..5000).step_by(50).find(|&ms| pace.is_spent_at(start + Duration::from_millis(ms)))
        };
        assert_eq!(spent_at(50), Some(4700));
        assert_eq!(spent_at(3000), None);
    }

    /// How a sort and an aggregate end, if every scan meets `scan` and every probe `probe`.
    async fn endings(
        scan: fn() -> Act,
        probe: fn() -> Act,
        allowed: Duration,
    ) -> [Result<Option<Problem>, ForwardError>; 2] {
        let cluster = Cluster::start(1, move |_, request| match request.op {
            Some(wire::data_request::Op::Read(_)) => probe(),
            _ => scan(),
        })
        .await;
        let map = wire::ClusterMap { format: format::V4, ..cluster.map.borrow().clone() };
        let (map, info) = (ClusterMap::try_from(map).unwrap(), wire::CollectionInfo::default());
        let search = Search::new(from_value(json!({"orderBy": "n", "scan": true})).unwrap()).unwrap();
        let request = json!({"filter": "n = 1", "groupBy": ["g"], "scan": true});
        let aggregate = Aggregate::new(from_value(request).unwrap()).unwrap();
        let selection = search.plan(&map, &info, None).unwrap();
        let plan = aggregate.plan(&map, &info, None).unwrap();
        let deadline = Instant::now() + allowed;
        let reader = || Reader { forwarder: &cluster.forwarder, map: &map, deadline, context: Linearizable };
        let (mut sorting, mut grouping) = (reader(), reader());
        let (sorted, grouped) =
            tokio::join!(Box::pin(sorting.select(&selection)), Box::pin(grouping.aggregate(&plan)));
        [sorted.map(Result::err), grouped.map(Result::err)]
    }

    fn available() -> Act {
        Act::Answer(wire::data_reply::Result::Read(wire::ReadReply::default()))
    }

    #[tokio::test]
    async fn a_first_round_that_outlasts_the_deadline_is_too_costly_unless_connections_break() {
        let allowed = Duration::from_millis(300);
        // On a busy machine the probe may be late, which only takes another try.
        let costly = async {
            loop {
                if let [Ok(sorted), Ok(grouped)] =
                    Box::pin(endings(|| Act::Silence, available, allowed)).await
                {
                    break [sorted.unwrap(), grouped.unwrap()];
                }
            }
        };
        for problem in tokio::time::timeout(Duration::from_secs(60), costly).await.unwrap() {
            assert_eq!(ProblemType::of(&problem), Some(ProblemType::QueryTooCostly));
            assert!(problem.detail.contains("reads many rows"), "{}", problem.detail);
            assert!(problem.detail.contains("needs an index on (n)"), "{}", problem.detail);
        }
        for ending in Box::pin(endings(|| Act::Break, || Act::Break, allowed)).await {
            assert_eq!(ending.unwrap_err().why, Why::Unavailable);
        }
    }

    /// The count of a shard whose replies have these moments in turn. Each counts 1, and a pass takes three.
    async fn count_at(moments: &'static [u64]) -> Result<u64, ForwardError> {
        let mut moments = moments.iter().copied().cycle();
        let cluster = Cluster::start(1, move |_, request| {
            let Some(wire::data_request::Op::IndexScan(scan)) = &request.op else { return Act::Break };
            let resume = (scan.start.len() < 2).then(|| Bytes::from(vec![1; scan.start.len() + 1]));
            let moment = moments.next().unwrap();
            let reply = wire::IndexScanReply { count: 1, resume, moment, ..Default::default() };
            Act::Answer(wire::data_reply::Result::IndexScan(reply))
        })
        .await;
        let map = ClusterMap::try_from(cluster.map.borrow().clone()).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut reader = Reader { forwarder: &cluster.forwarder, map: &map, deadline, context: Linearizable };
        Box::pin(reader.count_all(1)).await
    }

    #[tokio::test]
    async fn a_count_starts_over_when_its_shard_has_lost_the_moment() {
        // A node of release 0.7 has no moments.
        let cases: [&[u64]; 4] = [&[5], &[0], &[5, 5, 6, 7, 7, 7], &[5, 0, 0, 0, 0]];
        for moments in cases {
            assert_eq!(Box::pin(count_at(moments)).await.unwrap(), 3, "{moments:?}");
        }
        assert_eq!(Box::pin(count_at(&[5, 6])).await.unwrap_err().why, Why::Overloaded);
    }

    #[tokio::test]
    async fn endless_rows_are_too_costly_and_a_silent_shard_is_unavailable() {
        let more = || {
            let (resume, groups) = (Some(Bytes::from_static(b"a")), Some(Box::default()));
            let reply = wire::IndexScanReply { folded: true, resume, groups, ..Default::default() };
            Act::Delay(Duration::from_millis(20), wire::data_reply::Result::IndexScan(reply))
        };
        for ending in Box::pin(endings(more, available, Duration::from_secs(4))).await {
            let problem = ending.unwrap().unwrap();
            assert_eq!(ProblemType::of(&problem), Some(ProblemType::QueryTooCostly));
            assert!(problem.detail.contains("needs an index on (n)"), "{}", problem.detail);
        }
        for ending in Box::pin(endings(|| Act::Silence, || Act::Silence, Duration::from_millis(100))).await {
            assert_eq!(ending.unwrap_err().why, Why::Unavailable);
        }
    }
}
