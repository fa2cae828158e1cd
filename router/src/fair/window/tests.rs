//! Who is parked and for how long, and the size under several loads.

use std::collections::VecDeque;
use std::pin::pin;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{advance, timeout};

use super::size::{PATIENCE_MIN, SIZE_MIN, Size};
use super::*;

const DELAY_MAX: Duration = Duration::from_millis(20);
const MS: Duration = Duration::from_millis(1);
// These have a row each, whatever multiplier was drawn.
const HEAVY: Client = Client(0);
const OTHER: Client = Client(1 << 62);
const LIGHT: Client = Client(1 << 63);

struct Sent<'a> {
    ticket: Ticket<'a>,
    turn: Option<Turn>,
}

impl Sent<'_> {
    fn is_forwarded(&mut self) -> bool {
        if self.turn.as_mut().is_some_and(|turn| turn.try_recv().is_ok()) {
            self.turn = None;
        }
        self.turn.is_none()
    }
}

fn send(window: &InFlightWindow, client: Client, weight: usize) -> Sent<'_> {
    let ticket = window.ticket(client);
    Sent { turn: ticket.enter(weight), ticket }
}

fn send_many(window: &InFlightWindow, client: Client, count: usize) -> Vec<Sent<'_>> {
    (0..count).map(|_| send(window, client, 1)).collect()
}

fn forwarded(sent: &mut [Sent<'_>]) -> usize {
    sent.iter_mut().map(|sent| usize::from(sent.is_forwarded())).sum()
}

/// An empty window of the smallest size that a light client has turned on.
fn turned_on(parked_max: usize) -> InFlightWindow {
    let window = InFlightWindow::new(DELAY_MAX, parked_max);
    drop((send(&window, HEAVY, LOAD_MIN), send(&window, LIGHT, 1)));
    assert_eq!(window.size(), Some(SIZE_MIN));
    window
}

fn assert_empty(window: &InFlightWindow) {
    assert!(window.queue.lock().is_empty());
    assert_eq!([window.total.load(Relaxed), window.clients.load(Relaxed), window.holdings.of(HEAVY)], [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_parked_without_a_light_client_beside_a_load() {
    let stays_off = |delay_max, clients: &[Client]| {
        let window = InFlightWindow::new(delay_max, 10_000);
        let mut sent: Vec<_> = clients.iter().map(|&client| send(&window, client, 1)).collect();
        forwarded(&mut sent) == clients.len() && window.size().is_none()
    };
    let beside = |load: usize| [vec![HEAVY; load], vec![LIGHT]].concat();
    assert!(stays_off(DELAY_MAX, &[HEAVY; 1000]));
    assert!(stays_off(DELAY_MAX, &[HEAVY, OTHER, LIGHT].repeat(500)), "equal clients");
    assert!(stays_off(DELAY_MAX, &beside(LOAD_MIN - 1)));
    assert!(stays_off(Duration::ZERO, &beside(1000)));
    assert!(!stays_off(DELAY_MAX, &beside(LOAD_MIN)));
}

#[tokio::test(start_paused = true)]
async fn a_light_client_passes_the_parked_requests_of_a_heavy_one() {
    let window = turned_on(1000);
    let mut heavy = send_many(&window, HEAVY, 100);
    assert_eq!((forwarded(&mut heavy), window.parked()), (SIZE_MIN, 100 - SIZE_MIN));
    heavy.remove(0);
    assert_eq!(forwarded(&mut heavy[..SIZE_MIN]), SIZE_MIN, "the oldest is next");
    let mut light = send_many(&window, LIGHT, SIZE_MIN / 2 + 1);
    assert_eq!(forwarded(&mut light), SIZE_MIN / 2, "its share");
    light.remove(0);
    assert_eq!((forwarded(&mut light), forwarded(&mut heavy)), (SIZE_MIN / 2, SIZE_MIN));
    drop((heavy, light));
    assert_empty(&window);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_comes_once_a_minute_finds_the_flood_parked() {
    let window = turned_on(1000);
    for _ in 0..5 {
        advance(Duration::from_secs(61)).await;
        let mut heavy = send_many(&window, HEAVY, 100);
        assert_eq!(forwarded(&mut heavy), SIZE_MIN);
        assert!(send(&window, LIGHT, 1).is_forwarded());
    }
}

#[tokio::test(start_paused = true)]
async fn one_batch_can_fill_the_window_but_never_keeps_a_light_client_out() {
    let window = turned_on(1000);
    let mut sent = [HEAVY, HEAVY, LIGHT].map(|client| send(&window, client, 4 * SIZE_MIN));
    assert_eq!(sent.each_mut().map(Sent::is_forwarded), [true, false, true]);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_enters_again_keeps_its_position() {
    let window = turned_on(1000);
    let mut sent = send_many(&window, HEAVY, SIZE_MIN + 2);
    assert_eq!(sent[0].ticket.leave(false), 1);
    sent[0].turn = sent[0].ticket.enter(1);
    let state = |sent: &mut [Sent<'_>]| [0, SIZE_MIN, SIZE_MIN + 1].map(|nth| sent[nth].is_forwarded());
    assert_eq!(state(&mut sent), [false, true, false]);
    sent[1].ticket.leave(true);
    assert_eq!(state(&mut sent), [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_leave_nothing_behind() {
    let window = turned_on(1000);
    let mut sent = send_many(&window, HEAVY, SIZE_MIN + 4);
    sent.pop();
    sent[SIZE_MIN + 2].ticket.stop_waiting();
    assert_eq!(window.parked(), 2);
    // Its turn comes just after it has stopped listening.
    sent[SIZE_MIN].turn = None;
    sent[0].ticket.leave(true);
    sent.remove(SIZE_MIN);
    assert!(sent[SIZE_MIN].is_forwarded());
    drop(sent);
    assert_empty(&window);
}

#[tokio::test(start_paused = true)]
async fn parking_is_bounded_and_leaves_room_for_others() {
    let window = turned_on(32);
    let (mut heavy, mut other) =
        (send_many(&window, HEAVY, 100), send_many(&window, OTHER, SIZE_MIN / 2 + 1));
    let last = |sent: &mut [Sent<'_>]| sent.last_mut().unwrap().turn.as_mut().unwrap().try_recv();
    assert_eq!((last(&mut heavy), last(&mut other)), (Err(TryRecvError::Closed), Err(TryRecvError::Empty)));
    assert_eq!(window.parked(), 33);
    drop((heavy, other));
    assert_empty(&window);
}

#[tokio::test(start_paused = true)]
async fn stuck_requests_lose_their_places_and_the_window_ends_after_the_light_client() {
    let window = turned_on(1000);
    let mut sent = send_many(&window, HEAVY, 100);
    let mut run = pin!(window.run());
    timeout(PATIENCE_MIN / 2, run.as_mut()).await.unwrap_err();
    assert_eq!(forwarded(&mut sent), SIZE_MIN);
    timeout(PATIENCE_MIN, run.as_mut()).await.unwrap_err();
    assert_eq!(forwarded(&mut sent), 2 * SIZE_MIN);
    sent[0].ticket.leave(true);
    assert_eq!(forwarded(&mut sent), 2 * SIZE_MIN, "a place is freed only once");
    advance(LINGER).await;
    timeout(SWEEP_EVERY, run.as_mut()).await.unwrap_err();
    assert_eq!((forwarded(&mut sent), window.size()), (100, None));
    assert!(send(&window, HEAVY, 1).is_forwarded());
    drop(sent);
    assert_empty(&window);
}

/// The node serves five requests a millisecond in order of arrival, so the target of 40 ms is a queue of 200.
#[tokio::test(start_paused = true)]
async fn floods_share_a_busy_node_equally_and_keep_its_queue_short() {
    let window = turned_on(10_000);
    let mut floods = [(HEAVY, 1500), (OTHER, 500)]
        .map(|(client, count)| VecDeque::from(send_many(&window, client, count)));
    let (mut node, mut served) = (VecDeque::new(), [0_usize; 2]);
    for ms in 0..3000 {
        let is_settled = ms >= 2000;
        for parked in &mut floods {
            while parked.front_mut().is_some_and(Sent::is_forwarded) {
                node.push_back(parked.pop_front().unwrap());
            }
        }
        assert!(!is_settled || (150..=250).contains(&node.len()), "{} are queued", node.len());
        if ms % 20 == 0 {
            let mut light = send(&window, LIGHT, 1);
            assert!(light.is_forwarded());
            node.push_back(light);
        }
        advance(MS).await;
        for done in node.drain(..5) {
            done.ticket.leave(true);
            if let Some(nth) = [HEAVY, OTHER].iter().position(|&client| client == done.ticket.client) {
                served[nth] += usize::from(is_settled);
                floods[nth].push_back(send(&window, done.ticket.client, 1));
            }
        }
    }
    assert!(served.iter().all(|count| (2200..=2800).contains(count)), "{served:?}");
}

/// A client that wants `demand` requests in flight, of which one is served each millisecond.
struct Load {
    size: Size,
    now: Instant,
}

impl Load {
    fn new() -> Self {
        Self { size: Size::new(DELAY_MAX), now: Instant::now() }
    }

    /// The size at each millisecond. `latency` is given the number of the request and how many are in flight.
    fn run(&mut self, seconds: u32, demand: usize, latency: impl Fn(u32, u32) -> Duration) -> Vec<usize> {
        let step = |nth| {
            let used = self.size.get().min(demand);
            self.now += MS;
            self.size.record(latency(nth, used as u32), used, self.now);
            self.size.get()
        };
        (0..seconds * 1000).map(step).collect()
    }
}

/// The latency of a cluster that is `distance_ms` away and takes `each_us` for a request.
fn cluster(distance_ms: u32, each_us: u64) -> impl Fn(u32, u32) -> Duration {
    move |_, used| (MS * distance_ms).max(Duration::from_micros(each_us) * used)
}

fn second_half_is(sizes: &[usize], expected: usize) -> bool {
    sizes[sizes.len() / 2..].iter().all(|&size| size == expected)
}

const FLOOD: usize = 100_000;

#[test]
fn the_size_is_what_the_cluster_serves_within_the_target() {
    for (each_us, expected) in [(800, 50), (200, 200), (10, 4000)] {
        assert!(second_half_is(&Load::new().run(30, FLOOD, cluster(1, each_us)), expected), "{each_us} µs");
    }
}

#[test]
fn a_slow_shard_and_a_quiet_time_do_not_shrink_the_window() {
    let mut load = Load::new();
    let with_slow =
        |nth: u32, used: u32| if nth.is_multiple_of(8) { MS * 1000 } else { cluster(1, 200)(nth, used) };
    assert!(second_half_is(&load.run(10, FLOOD, with_slow), 200));
    assert!(load.run(10, 3, cluster(1, 200)).last() >= Some(&200));
}

#[test]
fn distance_is_not_taken_for_a_queue() {
    for distance_ms in [70, 300] {
        assert!(
            second_half_is(&Load::new().run(120, 500, cluster(distance_ms, 100)), 1000),
            "{distance_ms} ms"
        );
    }
    let sizes = Load::new().run(120, FLOOD, cluster(70, 100));
    assert_eq!(sizes.iter().max(), Some(&1400), "two round trips");
    assert!(sizes.iter().filter(|&&size| size >= 700).count() > sizes.len() * 9 / 10, "probes are short");
}

#[test]
fn the_size_follows_leaders_that_move_away_and_back() {
    let mut load = Load::new();
    assert_eq!(load.run(10, FLOOD, cluster(1, 100)).last(), Some(&400));
    assert_eq!(load.run(10, FLOOD, cluster(70, 100)).last(), Some(&1400));
    assert_eq!(load.run(60, FLOOD, cluster(1, 100)).last(), Some(&400));
}
