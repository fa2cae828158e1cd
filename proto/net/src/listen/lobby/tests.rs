//! Who is evicted from a lobby, and when.

use futures::FutureExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

const TURN: Duration = Duration::from_millis(1);
const GRACE: Duration = Duration::from_millis(500);

async fn filled(seats: usize, count: usize) -> (Lobby, Vec<Seat>) {
    let lobby = Lobby::new(
        "test",
        Bound { bytes: seats * SEAT_BYTES * 8 / 7 + 8, connections: usize::MAX, turn: TURN },
    );
    let mut taken = Vec::new();
    for _ in 0..count {
        taken.push(lobby.enter().await);
    }
    (lobby, taken)
}

fn evicted(seats: &[Seat]) -> Vec<u64> {
    seats.iter().filter(|seat| seat.0.eviction.is_cancelled()).map(|seat| seat.0.id).collect()
}

fn page(bytes: usize) -> Response<String> {
    Response::new("x".repeat(bytes))
}

#[tokio::test(start_paused = true)]
async fn a_burst_waits_for_admissions_and_evicts_nobody() {
    let (lobby, mut seats) = filled(4, 4).await;
    for next in 0..100 {
        let mut entering = Box::pin(lobby.enter());
        assert!(futures::poll!(&mut entering).is_pending());
        seats[next].admit();
        seats.push(entering.now_or_never().unwrap());
    }
    assert_eq!(evicted(&seats), [0; 0]);
}

#[tokio::test(start_paused = true)]
async fn the_longest_wait_gives_way_and_progress_does_not_prolong_a_grace_period() {
    let start = Instant::now();
    let (lobby, seats) = filled(3, 3).await;
    tokio::time::advance(GRACE / 2).await;
    seats[0].respond(&page(0), false);
    tokio::time::advance(GRACE / 4).await;
    seats[1].respond(&page(0), false);
    seats[2].respond(&page(0), false);
    let _new = lobby.enter().await;
    assert_eq!((evicted(&seats), start.elapsed()), (vec![0], GRACE));
}

#[tokio::test(start_paused = true)]
async fn only_a_crowd_is_waited_for_to_make_way() {
    let (lobby, seats) = filled(8, 2).await;
    assert!(!lobby.make_way(3).await);
    assert!(lobby.make_way(2).await);
    assert!(lobby.make_way(3).await);
    assert!(!lobby.make_way(0).await);
    assert_eq!(evicted(&seats), [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn input_is_charged_and_the_largest_holder_loses_its_stream() {
    let (lobby, seats) = filled(8, 3).await;
    let (near, mut far) = tokio::io::duplex(1 << 20);
    let mut stream = Metered::new(near, seats[1].clone());
    far.write_all(&vec![0; 2 * SEAT_BYTES]).await.unwrap();
    stream.read_exact(&mut vec![0; 2 * SEAT_BYTES]).await.unwrap();
    assert_eq!(evicted(&seats), [0; 0]);
    let mut byte = [0];
    let (read, ()) = tokio::join!(stream.read(&mut byte), async { seats[2].hold(3 * SEAT_BYTES) });
    assert!(read.is_err() && stream.write(&byte).await.is_err());
    assert_eq!(evicted(&seats), [1]);
    drop((stream, seats));
    let state = lobby.0.state.lock();
    assert_eq!((state.bytes, state.guests.len(), state.leaving.len()), (0, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_response_is_charged_until_it_is_flushed() {
    let (lobby, seats) = filled(1000, 1).await;
    let charged = || lobby.0.state.lock().bytes;
    let mut stream = Metered::new(tokio::io::duplex(1).0, seats[0].clone());
    seats[0].respond(&page(1 << 20), true);
    assert_eq!(charged(), SEAT_BYTES);
    seats[0].respond(&page(1 << 20), false);
    assert!(charged() > 1 << 20);
    stream.flush().await.unwrap();
    assert_eq!(charged(), SEAT_BYTES);
    seats[0].admit();
    seats[0].respond(&page(1 << 20), false);
    assert_eq!(charged(), 0);
}

#[tokio::test(start_paused = true)]
async fn memory_that_evicted_connections_still_hold_is_not_given_out_again() {
    let (lobby, seats) = filled(100, 100).await;
    tokio::time::advance(100 * GRACE).await;
    let (silent, running) = seats.split_at(50);
    running.iter().for_each(|seat| seat.respond(&page(10 * SEAT_BYTES), false));
    // The silent ones have had no turn to free their memory, so most pages close their own connections instead.
    let unfreed = evicted(silent).len() * SEAT_BYTES;
    assert!((1..=lobby.0.bound.bytes / 4 + SEAT_BYTES).contains(&unfreed), "{unfreed}");
    assert!(evicted(running).len() > 40, "{:?}", evicted(running));
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_begins_to_be_served_outlasts_a_crowd() {
    let (_lobby, seats) = filled(100, 100).await;
    tokio::time::advance(100 * GRACE).await;
    let (caller, crowd) = seats.split_last().unwrap();
    crowd.iter().rev().take(50).for_each(|seat| seat.respond(&page(10 * SEAT_BYTES), false));
    caller.hold(12 * SEAT_BYTES);
    assert!(!caller.0.eviction.is_cancelled());
}
