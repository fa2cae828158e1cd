//! Bulk writes at a leader whose log takes a millisecond of a paused clock to write.

use borough_proto::wire::OpStatus;
use borough_state::tests::{command, delete, given, merge, put, unit};
use futures::future::join_all;

use super::*;
use crate::shard::tests::Alone;

const LONG: Duration = Duration::from_secs(30);

async fn start() -> (Alone, Leader) {
    let alone = Alone::start(Duration::from_millis(1)).await;
    let leader = Leader::new(&alone.node, alone.shard.clone()).unwrap().on_behalf_of(1);
    (alone, leader)
}

fn answer_request(alone: &Alone) {
    alone.node.admission.answered(false, Duration::ZERO);
}

/// Creates a hundred documents, and costs several steps.
fn batch(sequence: u64) -> wire::Command {
    let document = format!(r#"{{"text":"{}"}}"#, "x".repeat(4000));
    let create = |item| given(put(&format!("{sequence}-{item}"), &document), |it| it.if_absent = true);
    let session = Some(wire::Session { id: 1, sequence, ..Default::default() });
    wire::Command { session, ..command(0, (0..100).map(|item| unit(vec![create(item)])).collect()) }
}

/// Returns the log index of the batch's last entry.
async fn create(leader: &Leader, command: wire::Command) -> u64 {
    let (reply, index) = Box::pin(write(leader, command, Instant::now() + LONG)).await.unwrap();
    let statuses = reply.units.iter().flat_map(|unit| &unit.ops).map(wire::OpReply::status);
    assert_eq!(Vec::from_iter(statuses), [OpStatus::Created; 100]);
    index
}

#[tokio::test(start_paused = true)]
async fn a_batch_is_divided_only_beside_requests_and_applied_once() {
    let (alone, leader) = start().await;
    let before = alone.shard.group.state.applied();
    assert_eq!(create(&leader, batch(1)).await, before + 1);

    answer_request(&alone);
    let entries = create(&leader, batch(2)).await - before - 1;
    assert!((2..=ENTRIES_MAX as u64).contains(&entries), "{entries} entries");

    // Resends get the first results, however they are divided.
    create(&leader, batch(1)).await;
    sleep(LONG).await;
    create(&leader, batch(2)).await;
    assert_eq!(alone.shard.machine.header().documents, 200);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_by_filter_ends_early_only_beside_requests() {
    let (alone, leader) = start().await;
    let delete_all = async || {
        let ids = || (0..200).map(|id: u32| id.to_string());
        alone.write(1, ids().map(|id| put(&id, "{}")).collect()).await;
        let filtered =
            wire::Unit { filter: Some(Box::default()), ..unit(ids().map(|id| delete(&id)).collect()) };
        let (reply, _) =
            Box::pin(write(&leader, command(0, vec![filtered]), Instant::now() + LONG)).await.unwrap();
        let left = reply.units[0].ops.iter().filter(|op| op.more).count();
        assert_eq!(alone.shard.machine.header().documents, left as u64);
        left
    };
    let map =
        wire::ClusterMap { epoch: 1, format: borough_proto::cluster::format::CURRENT, ..Default::default() };
    assert!(alone.node.map.offer(std::sync::Arc::new(map.try_into().unwrap())));
    assert_eq!(delete_all().await, 0);
    answer_request(&alone);
    let left = delete_all().await;
    assert!((1..=200 - OPERATIONS_MIN).contains(&left), "{left} are left");
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_job_rests_between_small_batches_only_while_requests_suffer() {
    let (alone, leader) = start().await;
    let time_of_batch = async || {
        answer_request(&alone);
        let (started, pair) = (Instant::now(), ["a", "b"].map(|id| unit(vec![put(id, "{}")])));
        Box::pin(write(&leader, command(0, pair.into()), started + LONG)).await.unwrap();
        started.elapsed()
    };
    let usual = time_of_batch().await;
    sleep(LONG).await;
    crate::base::pace::tests::make_writes_suffer(&alone.node.admission.pacer).await;
    assert!(time_of_batch().await > usual);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_very_costly_batch_is_not_divided() {
    let (alone, leader) = start().await;
    alone.write(1, vec![put("large", &format!(r#"{{"text":"{}"}}"#, "x".repeat(1_000_000)))]).await;
    // The preconditions fail, so that the test takes no time.
    let patch = given(merge("large", "{}"), |it| it.if_absent = true);
    let costly = command(0, vec![unit(vec![patch]); 40]);
    let before = alone.shard.group.state.applied();
    answer_request(&alone);
    let (_, index) = Box::pin(write(&leader, costly, Instant::now() + LONG)).await.unwrap();
    assert_eq!(index, before + 1);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_request_passes_the_batches_that_wait() {
    let (alone, leader) = start().await;
    answer_request(&alone);
    let batches = join_all((1..=8).map(|sequence| create(&leader, batch(sequence))));
    let request = async {
        sleep(Duration::from_micros(1)).await;
        alone.write(1, vec![put("single", "{}")]).await;
        alone.shard.machine.header().documents
    };
    let (_, documents) = tokio::join!(batches, request);
    assert!(documents < 100, "it has waited for {documents} documents");
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn only_a_write_with_time_is_refused_for_lack_of_a_turn() {
    let (alone, leader) = start().await;
    let turn = alone.shard.machine.throttle.turns.acquire().await;
    for (time, expected) in
        [(LONG, Err((FaultCode::Contended, Outcome::NotApplied))), (REQUEST_DEADLINE_MAX, Ok(100))]
    {
        answer_request(&alone);
        let written = Box::pin(write(&leader, batch(1), Instant::now() + time)).await;
        let written = written.map(|_| alone.shard.machine.header().documents);
        assert_eq!(written.map_err(|fault| (fault.code(), fault.outcome())), expected);
    }
    drop(turn);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fills_refuses_only_whole_batches() {
    let (alone, leader) = start().await;
    answer_request(&alone);
    let fill = async {
        let mut applied = alone.shard.group.state.applied_index();
        applied.wait_for(|_| alone.shard.machine.header().documents > 0).await.unwrap();
        assert!(alone.shard.machine.header().documents < 100);
        alone.node.disk.full.store(true, std::sync::atomic::Ordering::Relaxed);
    };
    tokio::join!(create(&leader, batch(1)), fill);
    let refused = Box::pin(write(&leader, batch(2), Instant::now() + LONG)).await.unwrap_err();
    assert_eq!((refused.code(), refused.outcome()), (FaultCode::DiskFull, Outcome::NotApplied));
    assert_eq!(alone.shard.machine.header().documents, 100);
    alone.end().await;
}

#[tokio::test(start_paused = true)]
async fn a_single_write_is_bulk_only_among_the_batches_of_a_job() {
    let (alone, leader) = start().await;
    let single = command(0, vec![unit(vec![put("single", "{}")])]);
    let is_bulk = |command, time| is_bulk(&leader.shard, command, Instant::now() + time);
    let batch = batch(1);
    assert!(!is_bulk(&batch, REQUEST_DEADLINE_MAX) && !is_bulk(&single, LONG));
    assert!(is_bulk(&batch, LONG) && is_bulk(&single, LONG));
    assert!(!is_bulk(&single, REQUEST_DEADLINE_MAX));
    sleep(LONG).await;
    assert!(!is_bulk(&single, LONG));
    alone.end().await;
}
