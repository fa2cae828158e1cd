use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, poll};
use tokio::time::Instant;

use super::*;

const MIB: usize = 1 << 20;
const HEAVY: u64 = 1;
const OTHER: u64 = 2;

fn budget() -> Arc<MemoryBudget> {
    MemoryBudget::new(Amount { memory: 128 * MIB, ..Amount::UNLIMITED })
}

async fn reserve(budget: &Arc<MemoryBudget>, caller: u64, mib: usize) -> Result<Reservation, Limit> {
    budget.reserve(caller, Amount::memory(mib * MIB), Instant::now() + Duration::from_secs(1)).await
}

fn at_once(budget: &Arc<MemoryBudget>, caller: u64, mib: usize) -> Option<Reservation> {
    reserve(budget, caller, mib).now_or_never()?.ok()
}

#[tokio::test(start_paused = true)]
async fn one_caller_gets_half_and_is_refused_after_a_short_wait() {
    let budget = budget();
    let held: Vec<_> = std::iter::from_fn(|| at_once(&budget, HEAVY, 16)).collect();
    assert_eq!(held.len(), 4);
    let mut waiting = pin!(reserve(&budget, HEAVY, 16));
    assert!(poll!(&mut waiting).is_pending());
    let other = at_once(&budget, OTHER, 32).unwrap();
    assert!(at_once(&budget, HEAVY, 1).is_some(), "a small request passes its caller's queue");
    assert!(budget.is_wanted_from(HEAVY) && !budget.is_wanted_from(OTHER));
    assert_eq!(waiting.await.err(), Some(Limit::Memory));
    assert!(!budget.is_crowding_out(HEAVY), "only its own requests lack room");
    drop((held, other));
    assert_eq!(budget.reserved(), Amount::default());
}

#[tokio::test(start_paused = true)]
async fn a_request_above_the_budget_runs_alone_and_callers_take_turns() {
    let budget = budget();
    let first = at_once(&budget, HEAVY, 1000).unwrap();
    let [mut second, mut other] =
        [(HEAVY, 1000), (OTHER, 40)].map(|(caller, mib)| Box::pin(reserve(&budget, caller, mib)));
    let mut third = Box::pin(reserve(&budget, HEAVY, 1000));
    let mut large = Box::pin(reserve(&budget, 4, 1000));
    assert!(poll!(&mut large).is_pending() && !budget.is_crowding_out(HEAVY));
    drop(large);
    assert!(
        poll!(&mut second).is_pending() && poll!(&mut third).is_pending() && poll!(&mut other).is_pending()
    );
    assert!(budget.is_crowding_out(HEAVY) && !budget.is_crowding_out(OTHER));
    assert!(at_once(&budget, 3, 8).is_some(), "a light caller waits for nobody");
    assert!(at_once(&budget, 3, 12).is_none(), "others do not pass the queue");
    drop(first);
    let second = second.await.unwrap();
    assert!(poll!(&mut other).is_pending());
    drop(second);
    assert!(poll!(&mut third).is_pending());
    // Its memory is released although it was never taken.
    drop(other);
    drop(third.await.unwrap());
    assert_eq!(budget.reserved(), Amount::default());
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_only_while_it_holds_nothing() {
    let (budget, deadline) = (budget(), Instant::now() + Duration::from_secs(4));
    let allowance = Allowance::new(&budget, HEAVY);
    let calls = async {
        let (mut first, mut second) = (Credit::of_task(), Credit::of_task());
        assert_eq!(first.offer(|| 4 * MIB), Some(4 * MIB as u64));
        assert_eq!(second.offer(|| 40 * MIB), Some(256 << 10));
        drop((first, second));

        let others = [2, 3].map(|caller| at_once(&budget, caller, 48).unwrap());
        let (mut first, mut second) = (Credit::of_task(), Credit::of_task());
        assert_eq!(first.offer(|| 4 * MIB), Some(SMALL_BYTES_MAX as u64));
        let [released, kept] = others;
        let release = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            drop(released);
        };
        assert_eq!(tokio::join!(first.raise(20 * MIB as u64, deadline), release).0, Ok(()));
        assert_eq!((first.offer(|| 0), allowance.waited()), (Some(20 * MIB as u64), Duration::from_secs(1)));
        assert_eq!(second.raise(20 * MIB as u64, deadline).now_or_never(), Some(Err(Limit::Memory)));
        assert_eq!(second.raise(10 * MIB as u64, deadline).now_or_never(), Some(Ok(())));
        drop(kept);
    };
    scope(Arc::clone(&allowance), calls).await;
    let response = allowance.respond(3 * MIB, Rule::Growth).unwrap();
    drop(allowance);
    assert_eq!(budget.reserved(), Amount::response(3 * MIB));
    drop(response);
    assert_eq!(budget.reserved(), Amount::default());
}

fn end_user(number: u64) -> u64 {
    crate::load::caller::name(number, true)
}

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(4)
}

#[tokio::test(start_paused = true)]
async fn a_body_holds_what_has_arrived_and_can_finish_when_others_fill_the_room() {
    let budget = budget();
    let uploads: Vec<_> = (0..16).map(|_| Allowance::new(&budget, HEAVY)).collect();
    for (earlier, upload) in uploads.iter().enumerate() {
        upload.receive_body(MIB, 8 * MIB, soon()).await.unwrap();
        assert_eq!(budget.reserved().memory, (earlier + 1) * MIB);
    }
    assert!(!uploads[15].must_give_way(true), "nobody lacks its memory");
    // There is no room for more of any body, so the first two get their turns, and the third waits for them.
    for upload in &uploads[..2] {
        upload.receive_body(4 * MIB, 8 * MIB, soon()).now_or_never().unwrap().unwrap();
    }
    let mut third = pin!(uploads[2].receive_body(4 * MIB, 8 * MIB, soon()));
    assert!(poll!(&mut third).is_pending());
    assert!(uploads[15].must_give_way(true) && !uploads[15].must_give_way(false));
    uploads[0].receive_body(8 * MIB, 8 * MIB, soon()).now_or_never().unwrap().unwrap();
    uploads[0].clear();
    third.await.unwrap();
    uploads.iter().for_each(|upload| upload.clear());
    assert_eq!(budget.reserved(), Amount::default());
}

#[tokio::test(start_paused = true)]
async fn a_body_that_outgrows_its_room_while_it_is_parsed_goes_first() {
    let budget = budget();
    let [first, second, third] = [(); 3].map(|()| Allowance::new(&budget, end_user(1)));
    for request in [&first, &second] {
        request.receive_body(8 * MIB, 8 * MIB, soon()).await.unwrap();
    }
    let mut later = pin!(third.receive_body(8 * MIB, 8 * MIB, soon()));
    assert!(poll!(&mut later).is_pending());
    assert_eq!(first.hold_parsed(200 * MIB), Err(Limit::Memory));
    let mut again = pin!(first.wait_to_parse(8 * MIB, 200 * MIB, soon()));
    assert!(poll!(&mut again).is_pending());
    later.await.unwrap();
    let fourth = Allowance::new(&budget, end_user(1));
    let mut last = pin!(fourth.receive_body(8 * MIB, 8 * MIB, soon()));
    assert!(poll!(&mut last).is_pending());
    second.clear();
    third.clear();
    again.await.unwrap();
    assert!(poll!(&mut last).is_pending());
    assert_eq!((first.hold_parsed(1000 * MIB), first.shortage()), (Ok(()), None));
}

#[tokio::test(start_paused = true)]
async fn a_small_body_that_was_parsed_can_still_wait_for_its_reply() {
    let budget = budget();
    let (request, other) = (Allowance::new(&budget, HEAVY), at_once(&budget, OTHER, 80).unwrap());
    request.hold_parsed(MIB).unwrap();
    assert_eq!(budget.reserved().memory, 81 * MIB);
    let mut reply = pin!(scope(request, async { Credit::of_task().raise(30 * MIB as u64, soon()).await }));
    assert!(poll!(&mut reply).is_pending());
    drop(other);
    reply.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn all_end_users_together_leave_room_and_turns_to_an_application() {
    let budget = budget();
    let mut held: Vec<_> = (0..200).map_while(|user| at_once(&budget, end_user(user), 4)).collect();
    assert_eq!(held.len(), 24);
    let mut waiting: Vec<_> = (100..150).map(|user| Box::pin(reserve(&budget, end_user(user), 40))).collect();
    for user in &mut waiting {
        assert!(poll!(user).is_pending());
    }
    assert!(at_once(&budget, OTHER, 32).is_some(), "a quarter is always free");
    assert!(!budget.holds_up_application(end_user(0)));

    let mut largest = pin!(reserve(&budget, OTHER, 1000));
    assert!(poll!(&mut largest).is_pending() && budget.holds_up_application(end_user(0)));
    held.truncate(16);
    assert!(at_once(&budget, end_user(99), 4).is_none(), "the room that is waited for stays free");
    held.clear();
    let first = waiting.remove(0).await.unwrap();
    assert!(poll!(&mut waiting[0]).is_pending());
    drop(first);
    assert!(poll!(&mut largest).is_ready(), "it waits behind only one end user");
}

#[test]
fn end_users_leave_a_part_of_every_limit() {
    let budget = MemoryBudget::new(Amount { replies: 64 * MIB, ..Amount::UNLIMITED });
    let respond = |caller, mib| Allowance::new(&budget, caller).respond(mib * MIB, Rule::Growth).ok();
    let held: Vec<_> = (0..200).map_while(|user| respond(end_user(user), 1)).collect();
    assert_eq!(held.len(), 56);
    assert!(respond(OTHER, 8).is_some());
}
