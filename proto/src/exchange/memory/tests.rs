use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, poll};
use tokio::time::Instant;

use super::*;

const MIB: usize = 1 << 20;
const HEAVY: u64 = 1;
const OTHER: u64 = 2;

fn budget() -> Arc<Budget> {
    Budget::new(Amount { memory: 128 * MIB, ..Amount::UNLIMITED })
}

async fn reserve(budget: &Arc<Budget>, caller: u64, mib: usize) -> Result<Reservation, Limit> {
    budget.reserve(caller, Amount::memory(mib * MIB), Instant::now() + Duration::from_secs(1)).await
}

fn at_once(budget: &Arc<Budget>, caller: u64, mib: usize) -> Option<Reservation> {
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
