//! Sizes, quotas, rules and fair shares on a real cluster. No node has every shard, so sizes pass through the meta leader.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod quotas;
mod rules;
pub mod shares;

use anyhow::{Context as _, Result};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, Options};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use crate::events::watch::configure;
use crate::operations::monitoring::env;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_cannot_hurt_each_other() -> Result<()> {
    let env = env(&[
        ("BOROUGH_LIMITS__CHANGES_BYTES_MAX", "262144"),
        ("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s"),
        ("BOROUGH_LOG__PURGE_AFTER_BYTES", "65536"),
    ]);
    let options = Options { nodes: 2, replicas: 1, shards: 2, env, ..Options::default() };
    let mut cluster = Box::pin(Cluster::start(options)).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("a PUT keeps the quotas that it omits", quotas::options(http)).await;
    cases.run("every kind of write is refused, and deletes work", quotas::writes(&cluster)).await;
    cases.run("concurrent writes and transactions fill a partition exactly", quotas::races(&cluster)).await;
    cases.run("a full collection is reported, and the remedy works", quotas::collection(&cluster)).await;
    cases.run("a dead letter waits for room", quotas::dead_letters(http)).await;
    cases.run("backups, exports and imports", quotas::copies(&cluster)).await;
    cases.run("a caller gets watches from one that has them all", shares::watches(&cluster)).await;
    cases.run("a busy collection leaves a quiet one its changes", shares::changes(http)).await;
    cases.run("a PUT keeps the rules that it omits", rules::options(http)).await;
    cases.run("rules bind every write but deletes", rules::writes(&cluster)).await;
    cases.run("dead letters are exempt from rules", rules::dead_letters(http)).await;
    cases.run("rules and partial indexes are applied, copied and restored", rules::copies(&cluster)).await;
    cases.run("quotas hold across splits, restarts and snapshots", quotas::reshaped(&mut cluster)).await;
    cases.run("rules and partial indexes hold after splits", rules::reshaped(&cluster)).await;
    cases.finish().with_context(|| cluster.logs(5))?;
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

/// A document whose JSON has this many bytes.
fn document(bytes: usize) -> Value {
    json!({"a": "x".repeat(bytes - 8)})
}

async fn size(http: &Http, of: &str) -> Result<u64> {
    http.get(&format!("/v1/{of}:size")).expect(200).await?.json()?["bytes"].as_u64().context("no size")
}
