//! The nemeses `split` and `reshard`: an operator splits and merges shards, one after another.
//!
//! These nemeses count as having taken effect only if a split or merge completes.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::http_api::OperationStatus;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::field::Field;
use crate::cluster::{HEAL_LIMIT, reshard};
use crate::http::Http;
use crate::wait::until;

/// A series goes on for this long, so that other faults are likely to meet one of its operations.
const SERIES: Duration = Duration::from_secs(3);
const OPERATIONS_MAX: usize = 6;
/// `split` adds at most this many shards.
const GROWTH_MAX: usize = 24;
/// Longer than other faults keep a node down.
const START_LIMIT: Duration = Duration::from_secs(15);
const END_LIMIT: Duration = Duration::from_secs(30);
/// Longer than the meta leader takes to start an automatic split that is due.
const QUIET: Duration = Duration::from_secs(5);
/// The same for a split that has failed once or twice.
const QUIET_AFTER_FAILURE: Duration = Duration::from_secs(25);
/// Before and after a pause or a cancel, and between operations.
const DELAY_MS: Range<u64> = 0..500;

/// Splits shards. With `in_turns` it also merges them, so that their number stays within one of the original.
pub async fn series(field: &Field<'_>, in_turns: bool, rng: &mut StdRng) -> Result<Value> {
    let original = usize::try_from(field.with(|cluster| cluster.options().shards))?;
    let (begun, mut outcomes, mut completed) = (Instant::now(), Vec::new(), false);
    while outcomes.len() < OPERATIONS_MAX && (begun.elapsed() < SERIES || !completed) {
        let merge_from = original + if in_turns { rng.random_range(0..=1) } else { GROWTH_MAX };
        match operate(field, merge_from.max(2), in_turns, rng).await {
            Ok(ended) => {
                completed |= ended.state == "done";
                let shards: Vec<_> = ended.moves.iter().flatten().map(|target| target.shard).collect();
                outcomes.push(
                    json!({"kind": ended.kind, "into": shards, "state": ended.state, "why": ended.waits}),
                );
            }
            Err(error) => {
                outcomes.push(json!(format!("{error:#}")));
                break;
            }
        }
        delay(rng).await;
    }
    let outcomes = Value::from(outcomes);
    ensure!(completed, "no split or merge completed: {outcomes}");
    Ok(outcomes)
}

/// Merges two shards if there are at least `merge_from`, or else splits one, and waits for the end.
async fn operate(
    field: &Field<'_>,
    merge_from: usize,
    interrupts: bool,
    rng: &mut StdRng,
) -> Result<OperationStatus> {
    let pick: u64 = rng.random();
    let started = until(START_LIMIT, "a split or merge to start", || async {
        let shards = field.status().await?.shards;
        // Mostly one that the workload uses.
        let shard = shards.choose_weighted(&mut StdRng::seed_from_u64(pick), |shard| 1 + 10 * shard.keys)?.id;
        reshard::send(reshard::request(&router(field)?, shard, shards.len() >= merge_from)).await
    })
    .await?;
    if let Some(method) = ["pause", "cancel"].get(rng.random_range(0..5)).filter(|_| interrupts) {
        delay(rng).await;
        // It may have ended already, or another fault may be in the way.
        let _ = async { reshard::control(&router(field)?, &started.id, method).await }.await;
        delay(rng).await;
    }
    until(END_LIMIT, "the split or merge to end", || async {
        reshard::poll_end(&router(field)?, &started.id).await
    })
    .await
}

async fn delay(rng: &mut StdRng) {
    tokio::time::sleep(Duration::from_millis(rng.random_range(DELAY_MS))).await;
}

/// A random one, because another fault may have cut one off.
pub(super) fn router(field: &Field<'_>) -> Result<Http> {
    field.routers().choose(&mut rand::rng()).cloned().context("no router is running")
}

/// Waits for the splits and merges that other faults have held up, and keeps failed ones from starting again.
pub async fn finish(field: &Field<'_>) -> Result<()> {
    until(HEAL_LIMIT, "splits and merges to end", || async {
        for operation in field.status().await?.operations {
            if !matches!(operation.kind.as_str(), "split" | "merge") || operation.state == "done" {
                continue;
            }
            reshard::poll_end(&router(field)?, &operation.id).await?;
            // It is refused unless the operation would start again.
            let _ = reshard::control(&router(field)?, &operation.id, "cancel").await;
        }
        Ok(())
    })
    .await
}

/// In a cluster that started small, waits until no split has started for a while. One that was cancelled is not repeated
/// for an hour, so the number of shards cannot tell.
pub async fn finish_automatic(field: &Field<'_>) -> Result<()> {
    if !field.with(|cluster| cluster.options().start_small) {
        return Ok(());
    }
    let newest = || async {
        let mut operations = field.status().await?.operations;
        // A workload may go on building indexes.
        operations.retain(|it| it.kind != "index");
        let open = operations.iter().find(|it| it.ended_ms.is_none());
        ensure!(open.is_none(), "{open:?}");
        anyhow::Ok(operations.first().map(|it| (it.id.clone(), it.state == "failed")))
    };
    until(HEAL_LIMIT, "automatic splits to end", || async {
        let before = newest().await?;
        let has_failed = matches!(before, Some((_, true)));
        tokio::time::sleep(if has_failed { QUIET_AFTER_FAILURE } else { QUIET }).await;
        ensure!(newest().await? == before, "another operation has run");
        Ok(())
    })
    .await
}
