//! What several benchmarks need: medians, and an index that is ready.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use borough_launch::local_cluster::LocalCluster;
use serde_json::{Value, json};

const BUILD_LIMIT: Duration = Duration::from_secs(600);

pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Creates an index and waits until it is ready.
pub async fn create_index(
    cluster: &LocalCluster,
    collection: &str,
    fields: &[Value],
    unique: bool,
) -> Result<()> {
    let url = format!("{}/admin/v1/collections/{collection}/indexes/bench", cluster.router_url());
    let (client, started) = (crate::http().build()?, Instant::now());
    client.put(&url).json(&json!({"fields": fields, "unique": unique})).send().await?.error_for_status()?;
    loop {
        let index: Value = client.get(&url).send().await?.json().await?;
        if index.get("state") == Some(&json!("ready")) {
            return Ok(());
        }
        ensure!(started.elapsed() < BUILD_LIMIT, "the index is still not ready: {index}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
