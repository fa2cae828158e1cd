//! Millions of events pass through one node, beside a consumer that has stopped reading.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use serde_json::{Value, json};

use crate::operations::monitoring::metric;
use crate::size;

const MIB: u64 = 1 << 20;
const CHANGES_BYTES_MAX: u64 = MIB;
/// Batches of 100 writes that are sent together. The reader catches up after each round.
const BATCHES: usize = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: ten million events"]
async fn events_pass_in_bounded_memory_and_disk_beside_a_stalled_consumer() -> Result<()> {
    let env =
        [("BOROUGH_LIMITS__CHANGES_BYTES_MAX", CHANGES_BYTES_MAX), ("BOROUGH_ENGINE_CACHE_BYTES", 16 * MIB)];
    let env = env.map(|(name, bytes)| (name.to_owned(), bytes.to_string())).to_vec();
    let cluster =
        Cluster::start(Options { nodes: 1, replicas: 1, shards: 1, env, ..Options::default() }).await?;
    let http = cluster.http();
    http.create_collection("users", &json!({"changes": {"images": "after"}})).await?;
    let (client, url) =
        (jepsen_tests::http::raw_builder().build()?, format!("{}/v1/users:watch", http.base()));
    let open = || {
        client.get(format!("{url}?from=oldest&pageSize=1000")).header("accept", "application/x-ndjson").send()
    };
    let (_stalled, mut stream) = (open().await?.error_for_status()?, open().await?.error_for_status()?);
    let put = |id: u32| json!({"put": {"id": id.to_string(), "document": {"text": "@"}}});
    let batch = json!({"writes": (0..100).map(put).collect::<Value>()});
    let (rounds, mut received) = (size::pick(100_000, 10_000_000) / (BATCHES * 100), 0);
    for round in 1..=rounds {
        try_join_all((0..BATCHES).map(|_| http.post("/v1/users:batchWrite", &batch).expect(200))).await?;
        let reading = async {
            while received < round * BATCHES * 100 {
                // Only documents contain this character.
                received += stream
                    .chunk()
                    .await?
                    .context("the stream ended")?
                    .iter()
                    .filter(|&&byte| byte == b'@')
                    .count();
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(HEAL_LIMIT, reading).await.context("events are missing")??;
        ensure!(received == round * BATCHES * 100, "{received} events after {round} rounds");
        if round % (rounds / 10) == 0 {
            println!("{received} events: {}", check_bounds(&cluster).await?);
        }
    }
    Ok(())
}

/// Ten million of these events are 700 MB as records and 4 GB as JSON.
async fn check_bounds(cluster: &Cluster) -> Result<String> {
    let (node, router) = (&cluster.nodes.first().context("no node")?.admin, &cluster.router.addr);
    let mut figures = Vec::new();
    for (addr, name, most) in [
        (node, "borough_changes_bytes", CHANGES_BYTES_MAX + (64 << 10)),
        (node, "borough_engine_disk_bytes", 256 * MIB),
        (node, "borough_log_disk_bytes", 256 * MIB),
        (node, "process_resident_memory_bytes", 512 * MIB),
        (router, "process_resident_memory_bytes", 256 * MIB),
    ] {
        let bytes = metric(addr, name).await?;
        ensure!(bytes > 0.0 && bytes <= most as f64, "{name} at {addr} is {bytes}, and may be {most}");
        figures.push(format!("{name} {:.1} MB", bytes / 1e6));
    }
    Ok(figures.join(", "))
}
