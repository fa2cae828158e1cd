//! The nemesis `purge`: an operator has the nodes retire their logs and rewrite their replicas.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::field::Field;
use super::resharding::router;
use crate::cluster::HEAL_LIMIT;
use crate::cluster::reshard;
use crate::wait::until;

/// A pause or a cancel comes this long after the start, so that it often meets a rewrite.
const DELAY_MS: std::ops::Range<u64> = 0..2000;

/// Runs a purge to its end. One in four is paused on the way, and one in four is cancelled.
pub async fn run(field: &Field<'_>, rng: &mut StdRng) -> Result<Value> {
    let started = until(HEAL_LIMIT, "a purge to start", || async {
        reshard::send(router(field)?.post("/admin/v1/cluster:purge", &json!({}))).await
    })
    .await?;
    let id = &started.id;
    let interruption = ["pause", "cancel"].get(rng.random_range(0..4)).copied();
    if let Some(method) = interruption {
        tokio::time::sleep(Duration::from_millis(rng.random_range(DELAY_MS))).await;
        // It may have ended already, or another fault may be in the way.
        let _ = async { reshard::control(&router(field)?, id, method).await }.await;
    }
    let ended =
        until(HEAL_LIMIT, "the purge to end", || async { reshard::poll_end(&router(field)?, id).await })
            .await?;
    ensure!(ended.state == "done" || interruption == Some("cancel"), "{ended:?}");
    Ok(json!({"state": ended.state, "nodes": ended.moves_done, "interruption": interruption}))
}
