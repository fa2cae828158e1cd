//! Slow shards, on which waits outlast the timeouts of single attempts.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, bail, ensure};
use borough_state::tests::{command, put, unit};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout_at};

use super::cluster::{Cluster, SHARDS, in_ms, sleep_ms};
use super::workload::simulate;

/// Writes the documents in one transaction, and retries as a router does.
async fn transact(
    cluster: &Arc<Cluster>,
    documents: impl IntoIterator<Item = usize>,
    attempt_ms: u64,
) -> Result<()> {
    let write = |n| put(&cluster.id_in(n % SHARDS, &format!("d{n}-")), "{}");
    let mut request = command(0, vec![unit(documents.into_iter().map(write).collect())]);
    let call = cluster.oracle.lock().begin_call(&request.units);
    request.session = Some(cluster.oracle.lock().begin_session(call));
    let (began, deadline) = (Instant::now(), in_ms(10_000));
    while Instant::now() < deadline {
        request.age_ms = began.elapsed().as_millis() as u32;
        if let Ok(Ok((reply, _))) =
            timeout_at(in_ms(attempt_ms), cluster.write(request.clone(), deadline)).await
        {
            return cluster.oracle.lock().told(call, 0, &reply.units[0]);
        }
    }
    bail!("a transaction of {} documents starved", request.units[0].ops.len())
}

#[test]
fn a_wide_transaction_is_not_starved_by_narrow_ones() {
    const CALLERS: usize = 24;
    let test = async |cluster: &Arc<Cluster>| {
        cluster.delay_ms.store(60, Relaxed);
        let (running, overtaken, wide_began) = (Cell::new(true), Cell::new(0), in_ms(3000));
        let narrow = (0..CALLERS).map(async |_| {
            while running.get() {
                let (first, is_later) = (cluster.below(12), Instant::now() > wide_began);
                transact(cluster, [first, first + 1 + cluster.below(11)].map(|n| n as usize % 12), 2000)
                    .await?;
                overtaken.set(overtaken.get() + usize::from(is_later));
            }
            anyhow::Ok(())
        });
        let wide = async {
            sleep_ms(3000).await;
            transact(cluster, 0..12, 2000).await?;
            running.set(false);
            ensure!(overtaken.get() <= 2 * CALLERS, "overtaken by {} transactions", overtaken.get());
            Ok(())
        };
        futures::try_join!(try_join_all(narrow), wide).map(drop)
    };
    for seed in 0..3 {
        simulate(seed, test).unwrap();
    }
}

#[test]
fn a_transaction_that_outlasts_an_attempt_is_prepared_once() {
    let result = simulate(0, async |cluster| {
        cluster.delay_ms.store(100, Relaxed);
        transact(cluster, 0..2, 200).await?;
        sleep_ms(10_000).await;
        ensure!(cluster.shards[0].lock().log.len() > 1, "there was no retry");
        ensure!(cluster.shards[1].lock().log.len() == 2, "expected one prepare and one resolve");
        Ok(())
    });
    result.unwrap();
}
