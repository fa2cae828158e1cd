//! Counter updates to large documents: one transaction, and the same updates as a batch right after it.
//!
//! The batch waits until the engine has stored the transaction's documents. That takes longest on sled,
//! which syncs after every 64 KiB.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use borough_launch::local_cluster::LocalCluster;
use serde_json::{Value, json};

use crate::requests::median;

/// Lets the engines finish the writes of the previous round.
const REST: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 24)]
    documents: usize,
    #[arg(long, default_value_t = 1_000_000)]
    value_bytes: usize,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The counters' first value. With 9, the first update makes them longer.
    #[arg(long, default_value_t = 1000)]
    from: u64,
}

pub async fn run(cluster: &LocalCluster, args: &Args) -> Result<()> {
    let (client, router) = (crate::http().build()?, cluster.router_url());
    let ids: Vec<String> = (0..args.documents).map(|number| format!("large-{number}")).collect();
    for id in &ids {
        let text: String = (0..args.value_bytes).map(|_| rand::random_range('a'..='z')).collect();
        let document = json!({"count": args.from, "text": text});
        client.put(format!("{router}/v1/users/{id}")).json(&document).send().await?.error_for_status()?;
    }
    let seconds = async |path: &str, body: &Value| {
        let start = Instant::now();
        let response = client.post(format!("{router}{path}")).json(body).send().await?.text().await?;
        ensure!(response.matches("\"status\":200").count() == ids.len(), "{path}: {response:.300}");
        Ok(start.elapsed().as_secs_f64())
    };
    let op = |id| json!({"collection": "users", "id": id, "add": {"count": 1}});
    let transaction = json!({"ops": ids.iter().map(op).collect::<Vec<_>>()});
    let write = |id| json!({"add": {"id": id, "add": {"count": 1}}});
    let batch = json!({"writes": ids.iter().map(write).collect::<Vec<_>>()});
    let (mut transactions, mut batches) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        tokio::time::sleep(REST).await;
        transactions.push(seconds("/v1:transact", &transaction).await?);
        batches.push(seconds("/v1/users:batchWrite", &batch).await?);
    }
    for (name, times) in [("transaction", transactions), ("batch", batches)] {
        println!("{name}: median {:.2} s of {times:.2?}", median(times.iter().copied()));
    }
    Ok(())
}
