//! The controller in front of a simulated server, in steps of a millisecond.

use std::collections::VecDeque;

use super::*;

const STEP: Duration = Duration::from_millis(1);

struct Server {
    admission: Admission,
    now: Instant,
    /// What a request takes without a queue.
    latency: Duration,
    queue: VecDeque<Instant>,
    /// Spreads refusals evenly.
    debt: u32,
}

#[derive(Debug, Default)]
struct Totals {
    served: usize,
    refused: usize,
    slowest: Duration,
}

impl Server {
    fn new(latency_ms: u32) -> Self {
        let admission = Admission::new(QUEUE_DELAY_MAX, QUEUE_LENGTH_MIN, Delayed::Most);
        Self {
            now: admission.created,
            admission,
            latency: STEP * latency_ms,
            queue: VecDeque::new(),
            debt: 0,
        }
    }

    /// `offered` and `capacity` are requests per millisecond.
    fn run(&mut self, ms: u32, offered: usize, capacity: usize) -> Totals {
        let mut totals = Totals::default();
        for _ in 0..ms {
            self.now += STEP;
            for _ in 0..offered {
                self.debt += self.admission.shed_percent(self.queue.len(), || self.now);
                if self.debt >= 100 {
                    self.debt -= 100;
                    totals.refused += 1;
                } else {
                    self.queue.push_back(self.now);
                }
            }
            for _ in 0..capacity {
                let Some(arrived) = self.queue.pop_front_if(|at| *at + self.latency <= self.now) else {
                    break;
                };
                self.admission.served(1, self.now - arrived, self.now, self.queue.len());
                totals.served += 1;
                totals.slowest = totals.slowest.max(self.now - arrived);
            }
        }
        totals
    }
}

#[test]
fn at_three_times_the_capacity_the_server_stays_busy_and_fast_and_recovers() {
    for capacity in [4, 12, 100] {
        let mut server = Server::new(2);
        assert_eq!(server.run(2000, capacity, capacity).refused, 0);
        server.run(10_000, 3 * capacity, capacity);
        let totals = server.run(10_000, 3 * capacity, capacity);
        assert!(totals.served >= 9_900 * capacity && totals.slowest < STEP * 1000, "{capacity}: {totals:?}");
        server.run(2000, capacity / 2, capacity);
        let totals = server.run(1000, capacity / 2, capacity);
        assert_eq!((totals.refused, totals.slowest), (0, server.latency), "{capacity}");
    }
}

#[test]
fn a_sudden_overload_is_contained_before_requests_time_out() {
    for capacity in [2, 4, 12, 100] {
        let mut server = Server::new(2);
        server.run(2000, capacity / 2, capacity);
        let onset = server.run(3000, 3 * capacity, capacity);
        assert!(onset.slowest < STEP * 2200, "{capacity}: {onset:?}");
        server.run(1000, 3 * capacity, capacity);
        let totals = server.run(30_000, 3 * capacity, capacity);
        assert!(totals.served >= 29_900 * capacity && totals.slowest < STEP * 700, "{capacity}: {totals:?}");
    }
}

#[test]
fn a_burst_during_overload_does_not_refill_the_queue() {
    let mut server = Server::new(2);
    server.run(20_000, 6, 2);
    server.run(10, 800, 2);
    assert!(server.queue.len() < 2 * QUEUE_LENGTH_MIN, "{} are queued", server.queue.len());
}

#[test]
fn shedding_continues_when_overload_stalls_the_server() {
    let mut server = Server::new(2);
    server.run(5000, 6, 2);
    for _ in 0..3 {
        let stall = server.run(5000, 6, 0);
        assert!(stall.refused >= 5000 * 6 * 9 / 10, "{stall:?}");
        server.run(1, 6, 2);
    }
    server.run(5000, 1, 2);
    assert_eq!(server.run(1000, 1, 2).refused, 0);
}

#[test]
fn requests_stuck_behind_an_election_are_not_overload() {
    let admission = Admission::new(QUEUE_DELAY_MAX, QUEUE_LENGTH_MIN, Delayed::Some);
    for ms in 0..3000 {
        let now = admission.created + STEP * ms;
        admission.served(5, STEP * 50, now, 5000);
        assert_eq!(admission.shed_percent(5000, || now), 0);
    }
}

#[test]
fn light_traffic_on_a_slow_machine_is_admitted() {
    assert_eq!(Server::new(900).run(30_000, 1, 1).refused, 0);
}

#[test]
fn heavy_traffic_over_a_long_distance_is_admitted() {
    let mut server = Server::new(80);
    server.run(10_000, 1, 100);
    assert_eq!(server.run(5000, 50, 100).refused, 0);
}

#[test]
fn an_overload_over_a_long_distance_keeps_most_of_the_throughput() {
    let mut server = Server::new(80);
    server.run(10_000, 1, 100);
    server.run(4000, 300, 100);
    let totals = server.run(20_000, 300, 100);
    assert!(totals.served >= 20_000 * 80 && totals.slowest < STEP * 700, "{totals:?}");
    server.run(5000, 50, 100);
    assert_eq!(server.run(1000, 50, 100).refused, 0);
}

#[test]
fn the_backlog_of_a_pause_is_not_overload() {
    let mut server = Server::new(2);
    for pause_ms in [300, 1300, 5000, 1300] {
        assert_eq!(server.run(pause_ms, 2, 0).refused, 0);
        assert_eq!(server.run(2000, 2, 20).refused, 0, "after {pause_ms} ms");
    }
}

#[test]
fn a_zero_delay_turns_it_off() {
    let mut server = Server::new(2);
    server.admission.delay_max_us = 0;
    assert_eq!(server.run(5000, 12, 4).refused, 0);
}

#[test]
fn a_delayed_minority_is_overload_on_nodes_only_and_the_verdict_expires() {
    for (delayed, overloaded) in [(Delayed::Some, true), (Delayed::Most, false)] {
        let admission = Admission::new(QUEUE_DELAY_MAX, QUEUE_LENGTH_MIN, delayed);
        let at = |ms| admission.created + STEP * ms;
        for ms in 0..3000 {
            admission.served(10, STEP, at(ms), 2500);
            admission.served(5, STEP * 500, at(ms), 2500);
        }
        assert_eq!(admission.shed_percent(2500, || at(3000)) > 0, overloaded);
        assert_eq!(admission.shed_percent(2500, || at(6000)), 0);
    }
}
