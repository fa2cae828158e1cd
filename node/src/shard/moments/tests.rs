//! Counts of a shard at one moment, in several requests with writes between them.

use borough_net::load::memory::MemoryBudget;
use borough_state::index::Selector;
use borough_state::tests::{delete, merge, put, ttl};

use super::*;
use crate::shard::tests::Alone;

const WAIT: Wait = Wait::ForOutcomes(Clock::Leader);

fn scan() -> wire::IndexScan {
    wire::IndexScan { collection: 1, count: true, ..Default::default() }
}

async fn moment(alone: &Alone, id: u64, now_ms: u64, budget: &Arc<MemoryBudget>) -> Arc<Moment> {
    let wanted = wire::Moment { id, reads: 1 };
    alone.shard.moment(&wanted, &scan(), now_ms, WAIT, || budget.reservation(0)).await.unwrap()
}

/// One request, which counts the matches among up to ten documents.
async fn round(
    alone: &Alone,
    moment: &Arc<Moment>,
    after: Option<Bytes>,
) -> Result<wire::IndexScanReply, ShardReadError> {
    let filter = "on = true".to_owned();
    let select = wire::Select { filter, after, rows_max: 10, bytes_max: u32::MAX, ..Default::default() };
    let selector = Arc::new(Selector::new(scan(), select).unwrap());
    Ok(alone.shard.select_with(&selector, 0, WAIT, Some(moment), &[]).await?.0)
}

fn on(number: u32) -> wire::Op {
    put(&number.to_string(), r#"{"on":true}"#)
}

#[tokio::test(start_paused = true)]
async fn a_moment_lasts_through_its_requests_and_no_longer() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let budget = &alone.node.admission.memory;
    alone.write(0, (0..50).map(on).collect()).await;
    let (mut after, mut count, mut stamps) = (None, 0, Vec::new());
    for turn in 0.. {
        let moment = moment(&alone, 7, 0, budget).await;
        let mut reply = round(&alone, &moment, after).await.unwrap();
        if let Some(keeping) = moment.sign(&mut reply) {
            alone.node.tasks.spawn(keeping);
        }
        count += reply.count;
        stamps.push(reply.moment);
        after = reply.resume;
        if after.is_none() {
            break;
        }
        let old = (turn * 10..turn * 10 + 10).map(|number: u32| match number % 2 {
            0 => delete(&number.to_string()),
            _ => merge(&number.to_string(), r#"{"on":false}"#),
        });
        alone.write(0, old.chain((0..30).map(|number| on(1000 + turn * 30 + number))).collect()).await;
    }
    assert_eq!((count, &stamps), (50, &vec![stamps[0]; 5]));

    // Its caller never comes back for the rest of this one.
    let abandoned = moment(&alone, 7, 0, budget).await;
    let mut reply = round(&alone, &abandoned, None).await.unwrap();
    alone.node.tasks.spawn(abandoned.sign(&mut reply).unwrap());
    assert_ne!(reply.moment, stamps[0]);
    tokio::time::sleep(2 * IDLE_MAX).await;
    assert!(alone.shard.machine.moments.0.lock().iter().all(|moment| moment.strong_count() == 0));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_moment_without_memory_is_lost_and_holds_up_no_write() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let budget = &alone.node.admission.memory;
    alone.write(0, vec![on(1), on(2)]).await;
    let lost = moment(&alone, 7, 0, budget).await;
    let mut others = [1, 2].map(|caller| budget.reservation(caller));
    others.iter_mut().for_each(|other| other.set(Amount::memory(budget.largest_bytes())));
    alone.write(0, vec![delete("1")]).await;
    assert!(matches!(round(&alone, &lost, None).await, Err(ShardReadError::NoMoment)));
    drop(others);
    let new = moment(&alone, 7, 0, budget).await;
    assert_ne!(new.stamp, lost.stamp);
    assert_eq!(round(&alone, &new, None).await.unwrap().count, 1);

    // It is also lost if it alone would outgrow the budget.
    let large = format!(r#"{{"a":"{}"}}"#, "x".repeat(900_000));
    alone.write(0, vec![put("large", &large)]).await;
    let small = MemoryBudget::new(Amount { memory: 1 << 20, ..Amount::UNLIMITED });
    let outgrown = moment(&alone, 8, 0, &small).await;
    alone.write(0, vec![delete("large")]).await;
    assert!(matches!(round(&alone, &outgrown, None).await, Err(ShardReadError::NoMoment)));
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_late_request_ends_early_and_says_where_to_continue() {
    let alone = Alone::start(Duration::from_millis(1)).await;
    for first in [0, 100, 200] {
        alone.write(0, (first..first + 100).map(on).collect()).await;
    }
    let select = wire::Select { rows_max: 1000, bytes_max: u32::MAX, ..Default::default() };
    let selector = Arc::new(Selector::new(scan(), select).unwrap());
    selector.hurry();
    let (reply, _) = alone.shard.select_with(&selector, 0, WAIT, None, &[]).await.unwrap();
    assert!(reply.resume.is_some() && (1..300).contains(&reply.count), "{reply:?}");
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_moment_has_a_document_whose_renewal_was_on_its_way_at_its_deadline() {
    let alone = Alone::start(Duration::from_secs(1)).await;
    alone.write(1_000, vec![ttl(on(1), 50), ttl(on(2), 50)]).await;
    let renewal = alone.write(1_049, vec![ttl(merge("1", "{}"), 100)]);
    let ((), moment) = tokio::join!(renewal, moment(&alone, 7, 1_060, &alone.node.admission.memory));
    assert_eq!(round(&alone, &moment, None).await.unwrap().count, 1);
    alone.end().await;
}
