//! What a sink remembers of its failed deliveries: how long to wait, who is to blame, and whether any id still fails.

use std::collections::BTreeMap;
use std::time::Duration;

use borough_proto::cluster::key::hash_id;
use borough_proto::limits::RETRY_DELAY_MAX;
use tokio::time::Instant;

use crate::{PAUSE_MAX, RETRY, backoff};

/// While every delivery fails, each failure slows the whole sink down by this much, up to [`PAUSE_MAX`].
const PAUSE_STEP: Duration = Duration::from_millis(10);
const IDS_MAX: usize = 100_000;

#[derive(Default)]
pub struct Failures {
    in_a_row: u32,
    /// Since all deliveries last succeeded.
    total: u64,
    /// By the hash of the id.
    failing: BTreeMap<u64, Failing>,
    /// When the latest delivery that succeeded was sent. A receiver that is stopping still finishes the requests that it has.
    delivered: Option<Instant>,
    /// The first id that has found the receiver unavailable since it last worked, when, and whether it is the only one.
    turned_away: Option<(u64, Instant, bool)>,
}

struct Failing {
    count: u32,
    /// An event that has not come back by then has gone to another worker or to the dead letters.
    until: Instant,
    suspect: Option<Suspect>,
}

/// An event that has found the receiver unavailable.
#[derive(Clone, Copy)]
struct Suspect {
    event: u64,
    first_sent: Instant,
    last_failed: Instant,
}

impl Failures {
    /// Whether an event that found the receiver unavailable seems to be the cause. It does if the receiver has taken
    /// another event between two of its failures. In a quiet queue, one such delivery must do for all attempts, so any
    /// since the event was first sent is enough while no other event fails.
    pub fn blames(&mut self, id: &str, event_id: &str, sent: Instant, now: Instant) -> bool {
        let (key, event) = (hash_id(id), hash_id(event_id));
        let (first, since, is_alone) = self.turned_away.unwrap_or((key, now, true));
        let is_alone = is_alone && first == key;
        self.turned_away = Some((first, since, is_alone));
        let suspect = &mut self.entry(key, now).suspect;
        let earlier = suspect.filter(|earlier| earlier.event == event);
        let first_sent = earlier.map_or(sent, |earlier| earlier.first_sent);
        *suspect = Some(Suspect { event, first_sent, last_failed: now });
        earlier.zip(self.delivered).is_some_and(|(earlier, delivered)| {
            delivered > if is_alone { first_sent } else { earlier.last_failed }
        })
    }

    fn entry(&mut self, key: u64, now: Instant) -> &mut Failing {
        if self.failing.len() >= IDS_MAX && !self.failing.contains_key(&key) {
            self.failing.pop_first();
        }
        self.failing.entry(key).or_insert(Failing { count: 0, until: now, suspect: None })
    }

    /// Returns the pause that keeps a large backlog from hitting a failing destination at full speed, and the id's backoff.
    pub fn add(&mut self, id: &str, is_outage: bool, now: Instant) -> (Duration, Duration) {
        let pause = PAUSE_MAX.min(PAUSE_STEP * self.in_a_row);
        (self.in_a_row, self.total) = (self.in_a_row.saturating_add(1), self.total + 1);
        let failing = self.entry(hash_id(id), now);
        failing.count = if failing.until > now { failing.count.saturating_add(1) } else { 1 };
        // Only a failed attempt is followed by the subscription's `retryDelay`.
        failing.until = now + RETRY.1 * 2 + if is_outage { Duration::ZERO } else { RETRY_DELAY_MAX };
        (pause, backoff(failing.count))
    }

    /// Records a success. If it ends the failures, returns their number.
    pub fn succeed(&mut self, id: &str, sent: Instant, now: Instant) -> Option<u64> {
        self.in_a_row = 0;
        self.turned_away.take_if(|(_, since, _)| sent > *since);
        self.delivered = self.delivered.max(Some(sent));
        self.failing.remove(&hash_id(id));
        while let Some(forgotten) = self.failing.first_entry().filter(|first| first.get().until <= now) {
            forgotten.remove();
        }
        (self.total > 0 && self.failing.is_empty()).then(|| std::mem::take(&mut self.total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deliveries_succeed_again_only_when_no_id_fails() {
        let (mut failures, now) = (Failures::default(), Instant::now());
        assert_eq!(failures.succeed("a", now, now), None);
        assert_eq!(failures.add("a", false, now), (Duration::ZERO, RETRY.0));
        assert_eq!(failures.add("a", false, now), (PAUSE_STEP, RETRY.0 * 2));
        failures.add("b", true, now);
        assert_eq!(
            [failures.succeed("b", now, now), failures.succeed("c", now, now + RETRY_DELAY_MAX)],
            [None, None]
        );
        assert_eq!([failures.succeed("a", now, now), failures.succeed("a", now, now)], [Some(3), None]);

        failures.add("taken by another worker", true, now);
        assert_eq!(
            [failures.succeed("a", now, now), failures.succeed("a", now, now + RETRY.1 * 2)],
            [None, Some(1)]
        );
    }

    /// Each step is an id. A capital letter is delivered, and a small one finds the receiver unavailable. The steps in
    /// brackets are sent together. Returns the failures that cost an attempt.
    fn blamed(steps: &str) -> String {
        let (mut failures, mut now, mut blamed) = (Failures::default(), Instant::now(), String::new());
        let mut together = None;
        for step in steps.chars() {
            now += Duration::from_secs(2);
            let (id, sent) = (step.to_lowercase().to_string(), together.unwrap_or(now - RETRY.0));
            match step {
                '[' => together = Some(now),
                ']' => together = None,
                'A'..='Z' => _ = failures.succeed(&id, sent, now),
                _ => {
                    let is_blamed = failures.blames(&id, "event", sent, now);
                    failures.add(&id, !is_blamed, now);
                    blamed.extend(is_blamed.then_some(step));
                }
            }
        }
        blamed
    }

    #[test]
    fn an_unavailable_receiver_costs_attempts_only_while_other_events_get_through() {
        for (steps, expected) in [
            // Outages, also one that begins amid deliveries.
            ("aaaa", ""),
            ("Xaaaa", ""),
            ("abababAB", ""),
            ("[XabY]ababab", ""),
            ("[aX]aaaa", ""),
            // Events that crash the receiver.
            ("aaXaaa", "aaa"),
            ("abBacCaa", "aaa"),
            ("abXabYab", "abab"),
            // An outage follows.
            ("aXabababa", "a"),
        ] {
            assert_eq!(blamed(steps), expected, "{steps}");
        }
    }

    #[test]
    fn an_event_inherits_no_blame_from_the_dead_letter_before_it() {
        let (mut failures, start) = (Failures::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        failures.blames("a", "first", at(0), at(1));
        failures.add("a", true, at(1));
        failures.succeed("b", at(2), at(3));
        assert!(failures.blames("a", "first", at(4), at(5)));
        assert!(
            !failures.blames("a", "second", at(6), at(7)) && !failures.blames("a", "second", at(8), at(9))
        );
    }
}
