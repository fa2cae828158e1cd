//! The Rust client's worker loop.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_client::{Client, Error, Job};
use futures::FutureExt as _;
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};
use tokio::sync::{Mutex, Semaphore};

use super::Queue;

/// Long enough that a busy machine does not make a worker miss a renewal.
const LEASE: Duration = Duration::from_secs(6);

/// Two workers share ordered jobs. Job 1 of each id fails once, and one job outlasts its lease.
pub async fn run(http: &Http, client: &Client) -> Result<()> {
    let queue = Queue::new(http, "work", json!({})).await?;
    let ids = ["slow", "a", "b", "c", "d", "e", "f", "g"];
    for (id, n) in ids.iter().flat_map(|id| [(id, 0), (id, 1), (id, 2)]) {
        queue.add(id, n).await?;
    }
    let (seen, slots) = (&Mutex::new(Vec::new()), &Semaphore::new(6));
    let handler = |job: Job| async move {
        let n = job.document::<Value>()?.and_then(|document| document["n"].as_u64()).context("n")?;
        seen.lock().await.push((job.id.clone(), n, job.attempt));
        let _slot = slots.try_acquire()?;
        tokio::time::sleep(if (job.id.as_str(), n) == ("slow", 0) { LEASE * 13 / 12 } else { LEASE / 200 })
            .await;
        ensure!((n, job.attempt) != (1, 1));
        Ok(())
    };
    let subscription = client.subscription("work").lease(LEASE);
    let worker = || subscription.run_until(3, queue.wait_at_most("events", 0).map(drop), handler).boxed();
    tokio::try_join!(worker(), worker())?;
    let seen = seen.lock().await.clone();
    for id in ids {
        let own: Vec<_> = seen.iter().filter(|job| job.0 == id).map(|job| (job.1, job.2)).collect();
        check_eq!(own, [(0, 1), (1, 1), (1, 2), (2, 1)], "{id}");
    }
    let result = client.subscription("absent").run(1, handler).await;
    ensure!(matches!(result, Err(Error::NotFound(_))), "{result:?}");
    Ok(())
}
