//! The nemesis `convert`: an operator changes the storage engine, back and forth.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::http_api::{ClusterDetails, OperationStatus};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::field::Field;
use super::resharding::router;
use crate::cluster::{HEAL_LIMIT, reshard};
use crate::wait::until;

/// Longer than other faults keep a node down, and than a damaged replica waits for its repair.
const LIMIT: Duration = Duration::from_secs(60);
/// A pause or a cancel comes this long after the start, so that it often meets a node that is converting.
const DELAY_MS: std::ops::Range<u64> = 0..2000;

/// Converts the cluster to the engine that it does not use. One conversion in four is paused on the way, and one in
/// four is cancelled and started again.
pub async fn convert(field: &Field<'_>, rng: &mut StdRng) -> Result<Value> {
    let from = until(LIMIT, "the cluster's engine", || async {
        let status = router(field)?.get("/admin/v1/cluster").expect(200).await?;
        serde_json::from_slice::<ClusterDetails>(&status.body)?.engine.context("it names none")
    })
    .await?;
    let to = if from == "sled" { "fjall" } else { "sled" };
    let mut id = start(field, to).await?.id;
    let interruption = ["pause", "cancel"].get(rng.random_range(0..4)).copied();
    if let Some(method) = interruption {
        tokio::time::sleep(Duration::from_millis(rng.random_range(DELAY_MS))).await;
        // It may have ended already, or another fault may be in the way.
        let _ = async { reshard::control(&router(field)?, &id, method).await }.await;
        id = start(field, to).await?.id;
    }
    let ended =
        until(LIMIT, "the conversion to end", || async { reshard::poll_end(&router(field)?, &id).await })
            .await?;
    ensure!(ended.state == "done", "{ended:?}");
    Ok(json!({"to": to, "nodes": ended.moves_done, "interruption": interruption}))
}

async fn start(field: &Field<'_>, engine: &str) -> Result<OperationStatus> {
    until(LIMIT, "a conversion to start", || async {
        reshard::send(router(field)?.post("/admin/v1/cluster:setEngine", &json!({"engine": engine}))).await
    })
    .await
}

/// Waits for the conversions and purges that other faults have held up.
pub async fn finish(field: &Field<'_>) -> Result<()> {
    until(HEAL_LIMIT, "conversions and purges to end", || async {
        for operation in field.status().await?.operations {
            if matches!(&*operation.kind, "engine" | "purge") && operation.ended_ms.is_none() {
                reshard::poll_end(&router(field)?, &operation.id).await?;
            }
        }
        Ok(())
    })
    .await
}
