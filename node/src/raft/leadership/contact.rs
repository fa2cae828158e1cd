//! Decides when to start an election: the leader has been silent for long enough, and no other candidate is
//! about to win.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a candidate waits for a voter to save its vote.
pub const VOTE_MAX: Duration = Duration::from_secs(30);

/// A replica's recent contact with leaders and candidates.
#[derive(Debug)]
pub struct Contact(Mutex<Times>);

#[derive(Debug)]
struct Times {
    /// When the replica was opened.
    opened: Instant,
    /// When a leader's message was last accepted. Initially the time at which the replica was opened.
    heard: Instant,
    /// When this replica last started an election or granted a vote.
    elected: Instant,
    /// A random addition to the wait before this replica repeats its election.
    jitter: Duration,
    /// When its latest vote was first seen on its way to the disk. `None` once a leader is heard or an election starts.
    saving_since: Option<Instant>,
    /// The value of `heard` when the last silence was reported.
    reported: Option<Instant>,
    /// The number of vote requests being handled.
    voting: u32,
    /// When this replica was first seen to be the leader.
    leading: Option<Instant>,
}

/// A guard for a vote request that is being handled.
#[derive(Debug)]
pub struct Voting<'a>(&'a Contact);

/// A voter's turn to start an election, from its position among the voters. A voter that could not serve
/// at once, as with a full disk or a long backlog, comes after all others.
pub fn rank(position: usize, voters: usize, is_unfit: bool) -> u32 {
    u32::try_from(if is_unfit { voters + position } else { position }).unwrap_or(u32::MAX)
}

impl Contact {
    pub fn new(now: Instant) -> Self {
        Self(Mutex::new(Times {
            opened: now,
            heard: now,
            elected: now,
            jitter: Duration::ZERO,
            saving_since: None,
            reported: None,
            voting: 0,
            leading: None,
        }))
    }

    /// Records that a leader's message was accepted.
    pub fn heard(&self, now: Instant) {
        let mut times = self.0.lock();
        (times.heard, times.saving_since) = (now, None);
    }

    /// Whether it has neither heard a leader nor taken part in an election since it was opened.
    pub fn is_fresh(&self) -> bool {
        let times = self.0.lock();
        times.heard == times.opened && times.elected == times.opened
    }

    /// Whether a leader has reached this replica since it was opened, or it has been the leader itself.
    pub fn has_heard(&self) -> bool {
        let times = self.0.lock();
        times.heard > times.opened
    }

    /// When a leader was last heard, or else when the replica was opened.
    pub fn last_heard(&self) -> Instant {
        self.0.lock().heard
    }

    /// Whether this is the first call since a leader was last heard.
    pub(crate) fn is_new_silence(&self) -> bool {
        let mut times = self.0.lock();
        let heard = times.heard;
        times.reported.replace(heard) != Some(heard)
    }

    /// Records that this replica is the leader.
    pub fn leads(&self, now: Instant) {
        let mut times = self.0.lock();
        (times.heard, times.saving_since) = (now, None);
        times.leading.get_or_insert(now);
    }

    /// Records that this replica is not the leader.
    pub fn follows(&self) {
        self.0.lock().leading = None;
    }

    /// How long this replica has led without a break.
    pub fn led_for(&self, now: Instant) -> Option<Duration> {
        self.0.lock().leading.map(|since| now.saturating_duration_since(since))
    }

    /// Records that a vote request is being handled. Granting it takes an fsync.
    pub fn asked(&self) -> Voting<'_> {
        self.0.lock().voting += 1;
        Voting(self)
    }

    /// Whether a vote request is being handled.
    pub fn is_voting(&self) -> bool {
        self.0.lock().voting > 0
    }

    /// Records that a vote, for itself or another, is still on its way to the disk.
    pub fn saves_vote(&self, now: Instant) {
        let mut times = self.0.lock();
        times.elected = now;
        times.saving_since.get_or_insert(now);
    }

    /// Whether to start an election now; if so, records it as started. Rank 0 is due `lease` after the last
    /// message from a leader, and each further rank one `pause` later. A replica that is voting or has just
    /// voted gives that candidate time to win. Otherwise candidates would keep disrupting each other whenever
    /// a vote takes longer than `pause`. A repeat waits up to two more pauses at random, because candidates that
    /// happen to start together, as after a restart, would otherwise split the vote for ever. It also backs off by twice
    /// the time that its own vote took to save: the other disks may be as slow, and in the middle of a flush.
    pub fn is_due(&self, now: Instant, lease: Duration, pause: Duration, rank: u32) -> bool {
        let mut times = self.0.lock();
        let due = times.heard + lease + pause.saturating_mul(rank);
        let saved_in = times.saving_since.map(|since| times.elected.saturating_duration_since(since));
        let back_off = (saved_in.unwrap_or_default() * 2).min(VOTE_MAX);
        let repeat = times.elected + (lease / 2).max(pause * 2) + back_off + times.jitter;
        if times.voting > 0 || now < due || now < repeat {
            return false;
        }
        (times.elected, times.saving_since) = (now, None);
        times.jitter = (pause * 2).mul_f64(rand::random());
        true
    }
}

impl Voting<'_> {
    /// Records that the vote was granted.
    pub fn granted(&self, now: Instant) {
        self.0.0.lock().elected = now;
    }
}

impl Drop for Voting<'_> {
    fn drop(&mut self) {
        self.0.0.lock().voting -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(1000);
    const PAUSE: Duration = Duration::from_millis(120);

    #[test]
    fn elections_are_due_by_rank_and_repeat() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let contact = Contact::new(start);
        contact.heard(at(500));
        assert!(!contact.is_due(at(1499), LEASE, PAUSE, 0));
        assert!(!contact.is_due(at(1739), LEASE, PAUSE, 2));
        assert!(contact.is_due(at(1740), LEASE, PAUSE, 2));
        assert!(!contact.is_due(at(2239), LEASE, PAUSE, 2), "it has just asked");
        assert!(contact.is_due(at(2480), LEASE, PAUSE, 2));
        contact.heard(at(2500));
        assert!(!contact.is_due(at(3499), LEASE, PAUSE, 0));
    }

    #[test]
    fn a_replica_is_fresh_until_its_first_leader_or_election() {
        let start = Instant::now();
        let [led, elected] = [(); 2].map(|()| Contact::new(start));
        assert!(!elected.is_due(start + PAUSE, LEASE, PAUSE, 0) && elected.is_fresh());
        assert!(elected.is_due(start + PAUSE, Duration::ZERO, Duration::ZERO, 0));
        led.heard(start + PAUSE);
        assert!(!led.is_fresh() && !elected.is_fresh());
    }

    #[test]
    fn an_election_on_slow_links_is_not_repeated_before_it_can_end() {
        let (start, pause) = (Instant::now(), Duration::from_millis(720));
        let at = |ms| start + Duration::from_millis(ms);
        let contact = Contact::new(start);
        contact.heard(at(1000));
        assert!(contact.is_due(at(2000), LEASE, pause, 0));
        assert!(!contact.is_due(at(3439), LEASE, pause, 0));
        assert!(contact.is_due(at(4880), LEASE, pause, 0));
    }

    #[test]
    fn candidates_that_start_together_drift_apart() {
        let start = Instant::now();
        let candidates = [Contact::new(start), Contact::new(start)];
        let is_alone = |tick: u64| {
            let now = start + LEASE * 10 + Duration::from_millis(50 * tick);
            candidates[0].is_due(now, LEASE, PAUSE, 0) != candidates[1].is_due(now, LEASE, PAUSE, 1)
        };
        assert!(!is_alone(0));
        assert!((1..1000).any(is_alone));
    }

    #[test]
    fn a_silence_is_reported_once() {
        let start = Instant::now();
        let contact = Contact::new(start);
        assert_eq!([contact.is_new_silence(), contact.is_new_silence()], [true, false]);
        contact.heard(start + LEASE);
        assert_eq!([contact.is_new_silence(), contact.is_new_silence()], [true, false]);
    }

    #[test]
    fn a_voter_with_a_full_disk_campaigns_last() {
        let ranks = |full: [bool; 3]| [0, 1, 2].map(|position| rank(position, 3, full[position]));
        assert_eq!(ranks([false; 3]), [0, 1, 2]);
        assert_eq!(ranks([true, false, false]), [3, 1, 2]);
        assert_eq!(ranks([true; 3]), [3, 4, 5], "one of them has to");
    }

    #[test]
    fn granting_a_vote_delays_the_next_election() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let contact = Contact::new(start);
        let voting = contact.asked();
        assert!(!contact.is_due(at(1500), LEASE, PAUSE, 0), "the vote is on its way to the disk");
        voting.granted(at(1600));
        drop(voting);
        assert!(!contact.is_due(at(2099), LEASE, PAUSE, 0));
        assert!(contact.is_due(at(2100), LEASE, PAUSE, 0), "that candidate has not won");
        // A refused vote delays nothing once the reply is sent.
        drop(contact.asked());
        assert!(contact.is_due(at(2840), LEASE, PAUSE, 0));
    }

    #[test]
    fn a_slow_vote_delays_only_the_election_that_follows_it() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let [candidate, follower] = [(); 2].map(|()| Contact::new(start));
        for contact in [&candidate, &follower] {
            contact.saves_vote(at(1000));
            contact.saves_vote(at(4000));
        }
        assert!(!candidate.is_due(at(10_499), LEASE, PAUSE, 0));
        assert!(candidate.is_due(at(10_500), LEASE, PAUSE, 0));
        assert!(candidate.is_due(at(11_240), LEASE, PAUSE, 0), "its pre-vote has failed");
        follower.heard(at(4100));
        assert!(follower.is_due(at(5100), LEASE, PAUSE, 0));
    }

    #[test]
    fn time_as_leader_counts_from_the_election() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let contact = Contact::new(start);
        assert_eq!(contact.led_for(at(1)), None);
        contact.leads(at(10));
        contact.leads(at(20));
        assert_eq!(contact.led_for(at(50)), Some(Duration::from_millis(40)));
        assert!(!contact.is_due(at(1019), LEASE, PAUSE, 0), "it hears itself");
        contact.follows();
        assert_eq!(contact.led_for(at(60)), None);
    }
}
