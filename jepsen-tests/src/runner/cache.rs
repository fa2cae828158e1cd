//! Keeps the nodes' caches overflowing during a run, and checks their size.
//!
//! A workload's own documents fit into the smallest cache, so evictions and warming would otherwise never meet a fault.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::Plan;
use crate::cluster::{Cluster, HEAL_LIMIT};
use crate::http::Http;
use crate::wait::until;
use crate::workload::Workload;

/// The lowest `cache-bytes` that a node accepts.
pub const BYTES_MAX: u64 = 1 << 20;
/// Together they are twice as large as the cache.
const DOCUMENTS: usize = 280;
const DOCUMENT_BYTES: usize = 7500;
const READ_EVERY: Duration = Duration::from_millis(10);
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A fault can hold up a request for as long as it lasts.
const REQUEST_LIMIT: Duration = Duration::from_millis(500);

/// Half of the runs of `register`, whose checker finds stale reads. Evictions could hide a planted defect.
pub fn overflows(plan: &Plan) -> bool {
    plan.workload == Workload::Register && plan.defect.is_none() && plan.seed.is_multiple_of(2)
}

pub struct Pressure {
    http: Http,
    metrics_urls: Vec<String>,
}

fn path(document: usize) -> String {
    format!("/v1/users/filler-{document}")
}

impl Pressure {
    /// Writes and reads documents until a cache is nearly full.
    pub async fn prepare(cluster: &Cluster) -> Result<Self> {
        let (http, body) = (cluster.http(), json!({"text": "x".repeat(DOCUMENT_BYTES)}));
        for document in 0..DOCUMENTS {
            until(HEAL_LIMIT, "a document for the caches", || async {
                http.put(&path(document), &body).send().await?;
                http.get(&path(document)).expect(200).await
            })
            .await?;
        }
        let metrics_urls =
            cluster.nodes.iter().map(|node| format!("http://{}/metrics", node.admin)).collect();
        let pressure = Self { http, metrics_urls };
        until(HEAL_LIMIT, "a cache to fill", || async {
            let bytes = pressure.largest_cache().await;
            ensure!(bytes > BYTES_MAX / 2, "the fullest cache has only {bytes} bytes");
            Ok(())
        })
        .await?;
        Ok(pressure)
    }

    /// Returns only when a cache is above its limit.
    pub async fn until_exceeded(&self) -> anyhow::Error {
        let reads = async {
            for document in (0..DOCUMENTS).cycle() {
                let _may_fail = timeout(REQUEST_LIMIT, self.http.get(&path(document)).send()).await;
                sleep(READ_EVERY).await;
            }
        };
        let checks = async {
            // The gauge adds up parts that change meanwhile, so a single reading can count an entry twice.
            while self.largest_cache().await <= BYTES_MAX || self.largest_cache().await <= BYTES_MAX {
                sleep(CHECK_EVERY).await;
            }
        };
        tokio::select! {
            () = reads => unreachable!("the reads never end"),
            () = checks => anyhow::anyhow!("a node's cache is above its limit of {BYTES_MAX} bytes"),
        }
    }

    /// Leaves out the nodes that do not respond.
    async fn largest_cache(&self) -> u64 {
        let mut largest = 0;
        for url in &self.metrics_urls {
            largest = largest.max(cache_bytes(url).await.unwrap_or(0));
        }
        largest
    }
}

async fn cache_bytes(metrics_url: &str) -> Option<u64> {
    let page = async { crate::http::raw_get(metrics_url).await?.text().await };
    let page = timeout(REQUEST_LIMIT, page).await.ok()?.ok()?;
    page.lines().find_map(|line| line.strip_prefix("borough_cache_bytes ")?.parse().ok())
}
