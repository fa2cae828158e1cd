//! The promise while jobs pile up, and while idempotency keys have no room.

use anyhow::Result;
use borough_proto::health::conditions::Kind;
use jepsen_tests::fault::preload::layout::Word;
use serde_json::json;

use super::Trial;
use crate::api::retries::{FREE_BYTES, refused_caller};
use crate::events::subscriptions::Queue;

pub const JOBS: &[Kind] = &[Kind::JOBS_HELD_BACK, Kind::JOBS_AT_RISK, Kind::BACKLOG_FILLING];
pub const KEYS: &[Kind] = &[Kind::KEYS_REFUSED];
const HELD_BYTES_MAX: usize = 4 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn jobs_that_pile_up() -> Result<()> {
    let (mut untested, held_bytes_max) = (JOBS.to_vec(), HELD_BYTES_MAX.to_string());
    let settings = [("BOROUGH_LIMITS__CHANGES_HELD_BYTES_MAX", held_bytes_max.as_str())];
    let mut trial = Trial::led_by_last(3, 3, &settings, &mut untested).await?;
    let http = &trial.cluster.http();
    let stalled = Queue::new(http, "stalled", json!({})).await?;
    let full = Queue::new(http, "full", json!({"whenFull": "drop"})).await?;
    for batch in 0..11 {
        let put = |n| json!({"put": {"id": format!("{batch}-{n}"), "document": {}}});
        let writes: Vec<_> = (0..100).map(put).collect();
        http.post("/v1/stalled:batchWrite", &json!({"writes": writes})).expect(200).await?;
    }
    // Only the oldest 1,000 jobs can be leased, and the leader notices the stall at the pull after that.
    for _ in 0..10 {
        stalled.take(100).await?;
    }
    http.post("/v1/stalled:pull", &json!({"subscription": "stalled"})).expect(200).await?;
    // A fourth would not fit into its half of the room.
    for n in 0..3 {
        full.add("a", n.to_string().repeat(HELD_BYTES_MAX / 7)).await?;
    }
    trial.survives(JOBS, 1..=1).await?;
    trial.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn refused_idempotency_keys() -> Result<()> {
    let mut untested = KEYS.to_vec();
    let mut trial = Trial::led_by_last(5, 5, &[], &mut untested).await?;
    trial.cluster.nodes.iter().try_for_each(|node| node.shim()?.set(Word::FreeBytes, FREE_BYTES))?;
    Box::pin(refused_caller(&trial.cluster.http())).await?;
    trial.survives(KEYS, 1..=1).await?;
    trial.finish()
}
