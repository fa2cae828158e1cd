//! The promise while a node holds more data than sled suits.

use std::time::Duration;

use anyhow::{Result, ensure};
use borough_proto::health::conditions::Kind;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use jepsen_tests::cluster::{HEAL_LIMIT, Options};
use jepsen_tests::wait::until;
use serde_json::json;

use super::{Trial, admin, env, preloaded};

pub const KINDS: &[Kind] = &[Kind::ENGINE_OUTGROWN];

/// Documents of 1 MB, just over 5 GiB together.
const DOCUMENTS: u32 = 5400;
/// For sled to take all of them at 5 MB/s.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(DOCUMENTS as u64 / 5);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: stores 5 GiB"]
async fn a_node_that_has_outgrown_sled() -> Result<()> {
    let mut untested = KINDS.to_vec();
    let options = Options { nodes: 1, replicas: 1, shards: 8, ..preloaded()? };
    let mut trial = Trial::start(options, &[("BOROUGH_ENGINE", "sled")], &mut untested).await?;
    // The other two compress the documents. That saves disk space, and they outrun the first node where it follows them.
    for _ in 0..2 {
        let mut node = trial.cluster.another_node()?;
        node.launch.env.extend(env(&[("BOROUGH_ENGINE", "fjall")]));
        node.launch().await?;
        trial.cluster.nodes.push(node);
    }
    let operator = trial.operator();
    until(HEAL_LIMIT, "the call", || operator.ok("cluster set-replicas 3")).await?;
    trial.promised(&[], 1..=1).await?;

    let (http, document) = (trial.cluster.http(), json!({"text": "x".repeat(1_000_000)}));
    let store = async |id: u32| {
        let path = format!("/v1/users/{id}");
        // Writes are refused while the disks catch up.
        let writing = until(HEAL_LIMIT, "a write", || async {
            let answer = http.put(&path, &document).send().await?;
            ensure!(answer.status < 300, "{answer}");
            Ok(())
        });
        Box::pin(writing).await
    };
    stream::iter(0..DOCUMENTS).map(Ok).try_for_each_concurrent(4, store).await?;
    // One slow follower slows no writes, so most of its work may still lie ahead.
    let admin = admin(&trial.cluster)?;
    let catching_up = until(CATCH_UP_LIMIT, "the node on sled to catch up", || async {
        let raised = admin.conditions().await?;
        let has = |kind| raised.iter().any(|found| found.is(kind));
        ensure!(has(Kind::ENGINE_OUTGROWN) && !has(Kind::SHARDS_UNDER_REPLICATED), "{raised:?}");
        Ok(())
    });
    Box::pin(catching_up).await?;
    trial.survives(KINDS, 1..=1).await?;
    // Every shard now needs the node on sled, and some may be led by it.
    stream::iter(0..64).map(Ok).try_for_each_concurrent(4, store).await?;
    trial.finish()
}
