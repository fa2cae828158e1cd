use super::vote::Answer;
use super::*;

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3600);
const START: Duration = Duration::from_secs(1_800_000_000);
const DAY: i64 = 86_400;
const YEAR: i64 = 365 * DAY;

fn start() -> (Clock, Reading) {
    let now = Reading { boot: HOUR, wall: START };
    (Clock::new(now), now)
}

/// A cluster of one node reads its clock now and after each of `seconds`. Returns how far node time moved forward.
fn run(clock: &mut Clock, now: &mut Reading, seconds: u32) -> Duration {
    let (before, alone) = (clock.time, Poll { answers: Vec::new(), members: 1, stored: Duration::ZERO });
    for passed in [Duration::ZERO].into_iter().chain((0..seconds).map(|_| SECOND)) {
        *now = Reading { boot: now.boot + passed, wall: now.wall + passed };
        clock.advance(*now);
        clock.follow(*now, &alone, true);
    }
    clock.time.saturating_sub(before)
}

#[test]
fn a_suspend_counts_at_once_for_expiry_but_not_for_retention() {
    let (mut clock, now) = start();
    let now = Reading { boot: now.boot + 8 * HOUR, wall: now.wall + 8 * HOUR };
    assert_eq!(clock.advance(now), now.wall);
    assert_eq!(clock.extend_retention(HOUR), 9 * HOUR);
}

#[test]
fn a_lasting_step_is_adopted() {
    for (step, hold) in [(5, 10), (DAY, 10), (40 * YEAR, 60), (-5, 10), (-YEAR, 10)] {
        let (mut clock, mut now) = start();
        now.wall = shifted(now.wall, step);
        assert_eq!(run(&mut clock, &mut now, hold - 1), (hold - 1) * SECOND);
        run(&mut clock, &mut now, 1);
        assert_eq!(clock.time, now.wall, "{step}");
    }
}

#[test]
fn a_small_step_is_slewed() {
    for (step, after_five_seconds_ms) in [(1, 5500), (-1, 4500)] {
        let (mut clock, mut now) = start();
        now.wall = shifted(now.wall, step);
        assert_eq!(run(&mut clock, &mut now, 5).as_millis(), after_five_seconds_ms);
        run(&mut clock, &mut now, 5);
        assert_eq!(clock.time, now.wall);
    }
}

#[test]
fn short_jumps_are_not_adopted_however_often_they_recur() {
    let (mut clock, mut now) = start();
    for _ in 0..5 {
        now.wall += HOUR;
        assert!(run(&mut clock, &mut now, 9) < 10 * SECOND);
        now.wall -= HOUR;
        run(&mut clock, &mut now, 9);
        assert_eq!(clock.time, now.wall);
    }
    for _ in 0..5 {
        now.wall += HOUR;
        assert!(run(&mut clock, &mut now, 9) < 10 * SECOND, "the wall clock is not steady");
    }
}

#[test]
fn a_wrong_reading_after_a_long_gap_is_ignored() {
    let (mut clock, now) = start();
    let wrong = Reading { boot: now.boot + 10 * HOUR, wall: now.wall + 20 * HOUR };
    assert_eq!(clock.advance(wrong), now.wall + 10 * HOUR);
}

#[test]
fn records_from_before_a_step_are_kept_for_their_full_retention() {
    let (mut clock, mut now) = start();
    let written = clock.time;
    let kept = |clock: &Clock| written >= clock.time - clock.extend_retention(HOUR);
    for _ in 0..2 {
        now.wall += 48 * HOUR;
        run(&mut clock, &mut now, 1790);
        assert!(kept(&clock));
    }
    run(&mut clock, &mut now, 30);
    assert!(!kept(&clock));
    run(&mut clock, &mut now, 3600);
    assert_eq!(clock.extend_retention(HOUR), HOUR);
}

#[test]
fn node_time_is_unix_time() {
    assert!(now_ms() > 1_600_000_000_000);
}

fn shifted(time: Duration, seconds: i64) -> Duration {
    let by = Duration::from_secs(seconds.unsigned_abs());
    if seconds < 0 { time - by } else { time + by }
}

struct Member {
    /// How far its wall clock is ahead, in seconds.
    error: i64,
    /// Its clock and whether that is confirmed, while it runs.
    running: Option<(Clock, bool)>,
    cut_off: bool,
}

/// Nodes that stored [`START`] as their shards' time.
struct Cluster {
    members: Vec<Member>,
    elapsed: Duration,
}

impl Cluster {
    fn stopped(errors: &[i64]) -> Self {
        let member = |&error| Member { error, running: None, cut_off: false };
        Self { members: errors.iter().map(member).collect(), elapsed: HOUR }
    }

    fn right(size: usize) -> Self {
        let mut cluster = Self::stopped(&vec![0; size]);
        (0..size).for_each(|at| cluster.boot(at));
        cluster.run(2);
        cluster
    }

    fn reading(&self, at: usize) -> Reading {
        Reading { boot: self.elapsed, wall: shifted(START + self.elapsed, self.members[at].error) }
    }

    fn boot(&mut self, at: usize) {
        self.members[at].running = Some((Clock::new(self.reading(at)), false));
        self.poll(at);
    }

    fn poll(&mut self, at: usize) {
        let answer = |(peer, member): (usize, &Member)| {
            let reachable = peer != at && !member.cut_off && !self.members[at].cut_off;
            let (clock, confirmed) = member.running.as_ref().filter(|_| reachable)?;
            let (wall, confirmed) = (self.reading(peer).wall, confirmed.then_some(clock.time));
            Some(Answer { asked: self.elapsed, answered: self.elapsed, wall, confirmed })
        };
        let answers = self.members.iter().enumerate().filter_map(answer).collect();
        let (poll, now) = (Poll { answers, members: self.members.len(), stored: START }, self.reading(at));
        if let Some((clock, confirmed)) = &mut self.members[at].running {
            *confirmed = clock.follow(now, &poll, *confirmed);
        }
    }

    fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.elapsed += SECOND;
            for at in 0..self.members.len() {
                let now = self.reading(at);
                if let Some((clock, _)) = &mut self.members[at].running {
                    clock.advance(now);
                }
            }
            (0..self.members.len()).for_each(|at| self.poll(at));
        }
    }

    /// How far each running node's time is ahead, in seconds.
    fn errors(&self) -> Vec<i64> {
        let error = |clock: &Clock| clock.time.as_secs() as i64 - (START + self.elapsed).as_secs() as i64;
        self.members.iter().filter_map(|member| Some(error(&member.running.as_ref()?.0))).collect()
    }

    #[track_caller]
    fn stays_right(&mut self) {
        for second in 0..100 {
            assert!(self.errors().iter().all(|&error| error == 0), "after {second} s: {:?}", self.errors());
            self.run(1);
        }
    }
}

const ERRORS: [i64; 5] = [YEAR, 7200, 5, -7200, -50 * YEAR];

#[test]
fn wrong_clocks_of_a_minority_or_of_one_of_two_move_no_node_time() {
    // Members, wrong clocks, and right nodes that are down.
    for (size, wrong, down) in [(2, 1, 0), (3, 1, 0), (3, 1, 1), (4, 1, 1), (5, 2, 0), (5, 2, 2)] {
        for (error, boots) in ERRORS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let mut cluster = Cluster::right(size);
            cluster.members.iter_mut().rev().take(down).for_each(|member| member.running = None);
            for at in 0..wrong {
                cluster.members[at].error = error;
                if boots {
                    cluster.boot(at);
                }
            }
            cluster.stays_right();
            cluster.members.iter_mut().for_each(|member| member.error = 0);
            cluster.stays_right();
        }
    }
}

#[test]
fn a_node_that_is_cut_off_adopts_no_step() {
    for error in ERRORS {
        let mut cluster = Cluster::right(3);
        (cluster.members[0].cut_off, cluster.members[0].error) = (true, error);
        cluster.stays_right();
        cluster.members[0].cut_off = false;
        cluster.stays_right();
    }
}

#[test]
fn a_wrong_node_that_starts_first_misleads_nobody() {
    for error in ERRORS {
        let mut cluster = Cluster::stopped(&[error, 0, 0]);
        cluster.boot(0);
        cluster.run(100);
        assert!(cluster.errors()[0] <= 0, "it adopted a step");
        let error = cluster.errors()[0];
        cluster.run(900);
        assert_eq!(cluster.errors(), [error], "its time runs on");
        cluster.boot(1);
        cluster.run(1);
        assert_eq!(cluster.errors(), [0, 0]);
        cluster.boot(2);
        cluster.stays_right();
    }
}

#[test]
fn a_majority_confirms_a_long_downtime() {
    let mut cluster = Cluster::stopped(&[0; 3]);
    cluster.elapsed = shifted(Duration::ZERO, YEAR);
    cluster.boot(0);
    assert_eq!(cluster.errors(), [-YEAR]);
    cluster.boot(1);
    cluster.run(1);
    cluster.stays_right();
    let (clock, _) = cluster.members[0].running.as_ref().unwrap();
    assert_eq!(clock.extend_retention(HOUR), HOUR);
}

#[test]
fn an_unconfirmed_time_is_in_doubt_while_any_clock_is_well_ahead_of_it() {
    let (soon, later) = (shifted(START, 300), shifted(START, 3 * DAY));
    // The members, this node's clock, its peers' clocks, the time that it takes, and whether that is in doubt.
    for (members, own, peers, time, in_doubt) in [
        (3, soon, &[][..], soon, false),
        (3, later, &[], START, true),
        (7, later, &[later], START, true),
        // One clock has stood still during a power cut, or the other has jumped.
        (3, later, &[START], START, true),
        (3, START, &[later], START, true),
        (3, later, &[Duration::ZERO], later, false),
    ] {
        let now = Reading { boot: HOUR, wall: own };
        let answer = |&wall| Answer { asked: HOUR, answered: HOUR, wall, confirmed: None };
        let (mut clock, answers) = (Clock::new(now), peers.iter().map(answer).collect());
        // It was alone at first.
        clock.follow(now, &Poll { answers: Vec::new(), members, stored: START }, false);
        let poll = Poll { answers, members, stored: START };
        assert!(!clock.follow(now, &poll, false));
        assert_eq!((clock.time, poll.has_clock_ahead_of(now, clock.time)), (time, in_doubt), "{peers:?}");
    }
}

#[test]
fn a_step_of_most_clocks_is_followed_once_it_lasts_and_so_is_its_correction() {
    for (size, stepped) in [(1, 1), (2, 2), (3, 2), (3, 3), (5, 3)] {
        let mut cluster = Cluster::right(size);
        cluster.members.iter_mut().take(stepped).for_each(|member| member.error = DAY);
        cluster.run(9);
        assert_eq!(cluster.errors(), vec![0; size]);
        cluster.run(3);
        assert_eq!(cluster.errors(), vec![DAY; size]);
        cluster.members.iter_mut().for_each(|member| member.error = 0);
        cluster.run(12);
        cluster.stays_right();
    }
}

#[test]
fn a_node_whose_clocks_stood_still_catches_up_at_once() {
    let mut cluster = Cluster::right(3);
    cluster.members[0].error = -600;
    cluster.members[0].running.as_mut().unwrap().0.time -= 600 * SECOND;
    cluster.run(1);
    cluster.stays_right();
}

#[test]
fn clocks_that_all_differ_settle_on_the_median() {
    let mut cluster = Cluster::stopped(&[90, 0, -40]);
    (0..3).for_each(|at| cluster.boot(at));
    cluster.run(1);
    cluster.stays_right();
}

#[test]
fn round_trips_and_the_age_of_answers_are_allowed_for() {
    let (clock, now) = start();
    // Both peers read their right clocks when they were asked, 3 s ago, and their replies took 2 s.
    let (asked, wall) = (now.boot - 3 * SECOND, now.wall - 3 * SECOND);
    let answer = || Answer { asked, answered: asked + 2 * SECOND, wall, confirmed: None };
    let poll = Poll { answers: vec![answer(), answer()], members: 3, stored: Duration::ZERO };
    assert_eq!(poll.count(now, &clock, true).time, now.wall);
}
