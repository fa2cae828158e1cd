//! The promise around splits, and after a cancelled conversion to the other engine.

use anyhow::{Context as _, Result, ensure};
use borough_client::http_api::StorageEngine;
use borough_proto::health::conditions::Kind;
use jepsen_tests::cluster::{HEAL_LIMIT, Options};
use jepsen_tests::fault::breakpoint::Breakpoint;
use jepsen_tests::fault::preload::layout::Word;
use jepsen_tests::wait::until;
use serde_json::json;

use super::{FULL_DISK_FREE_BYTES, Trial, admin, preloaded, restart};

pub const SPLITS: &[Kind] = &[Kind::SPLIT_LACKS_ROOM, Kind::OPERATION_WAITING, Kind::SHARDS_EXCESS];
pub const CONVERSION: &[Kind] = &[Kind::CONVERSION_UNFINISHED];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn no_room_for_a_split_and_a_needless_split() -> Result<()> {
    let mut untested = SPLITS.to_vec();
    let settings = [
        ("BOROUGH_ENGINE", "fjall"),
        ("BOROUGH_PLACEMENT__SPLIT_BYTES", "4000000"),
        ("BOROUGH_PLACEMENT__FIRST_SPLIT_BYTES", "16000000"),
        ("BOROUGH_LIMITS__DISK_FREE_BYTES_MIN", "1048576"),
    ];
    let options = Options { start_small: true, ..preloaded()? };
    let mut trial = Trial::start(options, &settings, &mut untested).await?;
    let (http, document) = (trial.cluster.http(), json!({"text": "x".repeat(100_000)}));
    for id in 0..50 {
        http.put(&format!("/v1/users/{id}"), &document).expect(201).await?;
    }
    // A copy needs 10 MB, and the warning begins once two do not fit.
    trial.first()?.shim()?.set(Word::FreeBytes, 18_000_000)?;
    trial.holds(&[Kind::SPLIT_LACKS_ROOM], 1..=1).await?;
    // The split is due now, but not even one copy fits above the reserve.
    trial.first()?.shim()?.set(Word::FreeBytes, 10_500_000)?;
    trial.holds(&[Kind::OPERATION_WAITING], 1..=1).await?;
    trial.first()?.shim()?.set(Word::FreeBytes, 0)?;
    trial.promised(&[], 1..=1).await?;
    let operator = trial.operator();
    until(HEAL_LIMIT, "the split", || operator.ok("cluster split 0 --wait")).await?;
    trial.survives(&[Kind::SHARDS_EXCESS], 1..=1).await?;
    trial.finish()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: kills nodes under health conditions"]
async fn a_node_with_both_engines() -> Result<()> {
    let mut untested = CONVERSION.to_vec();
    let mut trial = Trial::start(preloaded()?, &[("BOROUGH_ENGINE", "sled")], &mut untested).await?;
    trial.cluster.http().put("/v1/users/1", &json!({})).expect(201).await?;
    // A graceful stop empties the write buffers, so that both replicas have something in sled.
    restart(&mut trial.cluster, 1, &[]).await?;
    trial.first()?.wait_ready().await?;
    trial.promised(&[], 1..=1).await?;

    let admin = admin(&trial.cluster)?;
    let converted = Breakpoint::set(trial.first()?, "replica-converted")?;
    // The node may stop before the call is answered.
    let converting = Box::pin(async {
        until(HEAL_LIMIT, "the call", || async { Ok(admin.set_engine(StorageEngine::Fjall).await?) }).await?;
        tokio::time::sleep(HEAL_LIMIT).await;
        anyhow::Ok(())
    });
    ensure!(converted.hit_during(converting).await, "{}", trial.cluster.logs(10));
    trial.first()?.kill()?;
    let cancelling = until(HEAL_LIMIT, "the cancellation", || async {
        let operations = trial.cluster.status().await?.operations;
        let found = operations.iter().find(|found| found.kind == "engine").context("no conversion")?;
        admin.cancel(&found.id).await?;
        Ok(())
    });
    Box::pin(cancelling).await?;

    // It would go on converting until it gets the new map.
    trial.first()?.shim()?.set(Word::FreeBytes, FULL_DISK_FREE_BYTES)?;
    trial.first()?.launch().await?;
    trial.first()?.wait_ready().await?;
    trial.limited_by("node 1 has a full disk").await?;
    trial.first()?.shim()?.set(Word::FreeBytes, 0)?;
    trial.survives(CONVERSION, 1..=1).await?;
    trial.finish()
}
