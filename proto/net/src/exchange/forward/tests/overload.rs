//! The retry budget, hedged reads and the breaker for silent nodes.

use futures::future::join_all;

use super::*;
use crate::exchange::pool::Caller;

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn only_callers_that_opt_in_have_a_retry_budget() {
    for caller in [Caller::Node, Caller::Client] {
        let cluster =
            Cluster::called_by(caller, LONG, 1, |_, _| fault(Fault::new(FaultCode::Busy, "busy"))).await;
        let started = Instant::now();
        for result in
            join_all((0..500).map(|_| cluster.forwarder.write(SHARD, units(), within(60_000)))).await
        {
            let error = result.unwrap_err();
            assert_eq!((error.why, error.outcome), (Why::Overloaded, Outcome::NotApplied));
        }
        let retries = cluster.seen.lock().len() as u64 - 500;
        let allowed =
            if caller == Caller::Node { 1000..=1000 } else { 100..=170 + 10 * started.elapsed().as_secs() };
        assert!(allowed.contains(&retries), "{caller:?}: {retries}");
    }
}

#[tokio::test]
async fn retries_during_an_election_need_no_budget() {
    let mut calls = 0;
    let electing = move |_, _: &wire::DataRequest| {
        calls += 1;
        if calls <= 2000 { fault(Fault::not_leader(None)) } else { written() }
    };
    let cluster = Cluster::called_by(Caller::Client, LONG, 3, electing).await;
    let results = join_all((0..500).map(|_| cluster.forwarder.write(SHARD, units(), within(60_000)))).await;
    assert!(results.iter().all(Result::is_ok));
}

#[tokio::test]
async fn stale_reads_are_hedged_and_then_avoid_the_silent_replica() {
    let script = |node, _: &wire::DataRequest| if node == 1 { Act::Silence } else { read_reply() };
    let cluster = Cluster::called_by(Caller::Client, LONG, 2, script).await;
    let stale =
        wire::Read { freshness: Some(wire::Freshness { max_stale_ms: Some(1), min_index: None }), ..read() };
    // More reads than the budget could hedge. An unhedged one would miss its deadline.
    for _ in 0..1000 {
        assert_eq!(
            cluster.forwarder.read(SHARD, stale.clone(), within(20_000)).await.unwrap().node,
            NodeId(2)
        );
    }
}

#[tokio::test]
async fn the_breaker_opens_for_a_silent_node_but_not_for_slow_requests() {
    let scenario = async |answers_probes: bool| {
        let script = move |node, request: &wire::DataRequest| {
            if node == 2 || (answers_probes && request.op.is_none()) { written() } else { Act::Silence }
        };
        let cluster = Cluster::called_by(Caller::Client, Duration::from_secs(6), 2, script).await;
        cluster.forwarder.watch().topology().set_leader(SHARD, NodeId(1));
        // The deadline ends before the attempt does, so only the breaker can save these writes.
        let results = join_all((0..30).map(|_| cluster.forwarder.write(SHARD, units(), within(5900)))).await;
        assert!(results.iter().all(|result| result.is_ok() != answers_probes), "{results:?}");
        assert_eq!(cluster.forwarder.pool().in_flight(NodeId(1)).is_some(), answers_probes);
    };
    tokio::join!(scenario(true), scenario(false));
}

#[tokio::test]
async fn calls_wait_in_a_long_queue_but_leave_a_node_that_falls_silent() {
    const CALLS: usize = 200;
    let delay = Arc::new(parking_lot::Mutex::new(Duration::ZERO));
    let current = Arc::clone(&delay);
    let script = move |node, _: &wire::DataRequest| match (node, *current.lock(), written()) {
        (1, Duration::MAX, _) => Act::Silence,
        (1, delay, Act::Answer(result)) => Act::Delay(delay, result),
        (_, _, answer) => answer,
    };
    let cluster = Cluster::called_by(Caller::Client, Duration::from_secs(2), 2, script).await;
    let retried = async |next_delay| {
        *delay.lock() = next_delay;
        cluster.forwarder.watch().topology().set_leader(SHARD, NodeId(1));
        let write = |_| cluster.forwarder.write(SHARD, units(), within(60_000));
        let answers = join_all((0..CALLS).map(write)).await;
        answers.into_iter().filter(|answer| answer.as_ref().unwrap().attempts > 1).count()
    };
    for millis in [200, 400, 800, 1500] {
        retried(Duration::from_millis(millis)).await;
    }
    // The first 20 find no queue, so they keep the configured timeout.
    let resent = retried(Duration::from_millis(2200)).await;
    assert!(resent <= 20, "{resent} of {CALLS} queued writes were sent again");
    assert_eq!(retried(Duration::MAX).await, CALLS);
}
