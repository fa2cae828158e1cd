//! Edits of more documents than a small cache holds. They only make work, so their results are not part of the history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borough_client::Client;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::load::{BULK, PAUSE, Shared};

pub const WRITERS: u64 = 2;
const DOCUMENTS: u32 = 1000;
/// Together they are several times as large as the write buffer.
const TEXT_BYTES: usize = 200;
const BATCH: u32 = 16;

pub async fn store(client: &Client) {
    let document = json!({"text": "x".repeat(TEXT_BYTES)});
    for first in (0..DOCUMENTS).step_by(100) {
        let batch = || {
            let empty = client.collection::<Value>(BULK).batch_write();
            (first..first + 100).fold(empty, |batch, id| batch.put(id.to_string(), &document))
        };
        while batch().await.is_err() {
            sleep(PAUSE).await;
        }
    }
}

pub async fn edit(client: Client, seed: u64, shared: Arc<Shared>) {
    let mut rng = StdRng::seed_from_u64(seed);
    while !shared.stopping.load(Ordering::Relaxed) {
        let mut batch = client.collection::<Value>(BULK).batch_write();
        let first = rng.random_range(0..DOCUMENTS - BATCH);
        for id in first..first + BATCH {
            batch = batch.add(id.to_string(), "edits", 1);
        }
        let _any_outcome = batch.await;
        sleep(Duration::from_millis(rng.random_range(10..50))).await;
    }
}
