//! The bound on unapplied work, at a leader whose log takes a second of a paused clock to write.

use borough_state::tests::{command, given, merge, put, unit};
use borough_state::txn::step_unit;

use super::*;
use crate::shard::tests::Alone;

const EVE: u64 = 1;
const BOB: u64 = 2;
const SHORT: Duration = Duration::from_millis(100);
const LONG: Duration = Duration::from_secs(60);

async fn start() -> Alone {
    let alone = Alone::start(Duration::from_secs(1)).await;
    alone.write(1, vec![put("large", &format!(r#"{{"text":"{}"}}"#, "x".repeat(1_000_000)))]).await;
    alone
}

/// Its estimate is above every limit, but its preconditions fail, so that the test takes no time.
fn costly() -> Vec<wire::Unit> {
    vec![unit(vec![given(merge("large", "{}"), |precondition| precondition.if_absent = true)]); 40]
}

fn cheap() -> Vec<wire::Unit> {
    vec![unit(vec![put("small", "{}")])]
}

/// One attempt. Returns the entry's log index.
async fn attempt(
    alone: &Alone,
    caller: u64,
    units: Vec<wire::Unit>,
    timeout: Duration,
) -> Result<u64, (FaultCode, Outcome)> {
    let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap().on_behalf_of(caller);
    let mut command = command(0, units);
    let proposed = Box::pin(leader.propose(&mut command, Instant::now() + timeout)).await;
    proposed.map(|(_, index)| index).map_err(|fault| (fault.code(), fault.outcome()))
}

#[tokio::test(start_paused = true)]
async fn a_timed_out_write_stays_charged_and_a_light_one_passes_the_next() {
    let alone = start().await;
    let before = alone.shard.group.state.applied();
    let timed_out = attempt(&alone, EVE, costly(), SHORT).await;
    assert_eq!(timed_out, Err((FaultCode::DeadlineExceeded, Outcome::Unknown)));
    assert!(alone.node.admission.proposed_bytes.load(Ordering::Acquire) > 0);
    assert_eq!(attempt(&alone, EVE, costly(), SHORT).await, Err((FaultCode::Busy, Outcome::NotApplied)));

    let patient = async {
        loop {
            let result = attempt(&alone, EVE, costly(), LONG).await;
            if result != Err((FaultCode::Contended, Outcome::NotApplied)) {
                return result;
            }
        }
    };
    let (heavy, light) = futures::future::join(patient, attempt(&alone, BOB, cheap(), LONG)).await;
    assert_eq!((light, heavy), (Ok(before + 2), Ok(before + 3)));
    assert_eq!(alone.node.admission.proposed_bytes.load(Ordering::Acquire), 0);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn resolves_and_the_nodes_own_writes_pass_a_full_shard() {
    let alone = start().await;
    let fill = |caller: u64| -> Vec<Charge> {
        let charges = std::iter::repeat_with(|| alone.shard.machine.unapplied.charge(caller, 1 << 19));
        charges.take_while(Charge::is_admitted).collect()
    };
    let _held = [EVE, BOB].map(fill);
    assert_eq!(attempt(&alone, EVE, cheap(), LONG).await, Err((FaultCode::Contended, Outcome::NotApplied)));
    let unnamed = attempt(&alone, caller::UNNAMED, cheap(), LONG).await;
    assert_eq!(unnamed, Err((FaultCode::Contended, Outcome::NotApplied)));
    let resolve = step_unit(wire::Txn::default(), Kind::Resolve(wire::Resolve::default()));
    attempt(&alone, EVE, vec![resolve], LONG).await.unwrap();
    attempt(&alone, caller::NODE, cheap(), LONG).await.unwrap();
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn only_costly_writes_wait_for_the_entries_of_an_earlier_leader() {
    let alone = start().await;
    assert!(!alone.shard.is_behind_inherited(usize::MAX));
    // Raft does not know of these, so they stay unapplied.
    let log = alone.shard.group.state.log();
    let (term, last) = log.last().unwrap();
    let blank = |term, index| borough_node_storage::wal::Record { term, index, payload: vec![0_u8].into() };
    log.append(vec![blank(term, last + 1), blank(term + 1, last + 2)], Box::new(|_| {}));
    assert_eq!(attempt(&alone, EVE, costly(), LONG).await, Err((FaultCode::Contended, Outcome::NotApplied)));
    assert!(!alone.shard.is_behind_inherited(1));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_proposal_gives_its_room_back() {
    let alone = start().await;
    attempt(&alone, EVE, costly(), SHORT).await.unwrap_err();
    let mut next = alone.shard.machine.unapplied.charge(EVE, usize::MAX);
    assert!(!next.is_admitted());
    // As when the leader has lost its quorum.
    alone.shard.group.state.deaf.send_replace(true);
    let applied = alone.shard.group.state.applied();
    tokio::time::timeout(LONG, next.admitted()).await.unwrap();
    assert_eq!(alone.shard.group.state.applied(), applied);
    assert_eq!(alone.node.admission.proposed_bytes.load(Ordering::Acquire), 0);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_times_out_at_the_barrier_is_never_logged() {
    let alone = start().await;
    let (group, before) = (&alone.shard.group, alone.shard.group.state.applied());
    assert!(group.barrier.close((1, 1)).is_some());
    let held = attempt(&alone, EVE, costly(), SHORT).await;
    assert_eq!(held, Err((FaultCode::DeadlineExceeded, Outcome::NotApplied)));
    group.barrier.open((1, 1));
    assert_eq!(attempt(&alone, EVE, costly(), LONG).await, Ok(before + 1));
    alone.end().await;
}
