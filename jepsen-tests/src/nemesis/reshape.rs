//! One split, one merge and one replaced node in a healthy cluster, for a workload that must meet all three.

use anyhow::{Context as _, Result, ensure};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::field::Field;
use super::membership;
use crate::checker::combined::RESHAPES;
use crate::cluster::HEAL_LIMIT;
use crate::cluster::reshard;
use crate::record::{Kind, Recorder};
use crate::wait::until;

/// On a busy machine, a switch can take too long and be given up.
const ATTEMPTS: usize = 3;

/// The seed decides the order. Each attempt is a call in the history.
pub async fn run(field: &Field<'_>, recorder: &Recorder, seed: u64) -> Result<()> {
    let (mut rng, mut steps, process) = (StdRng::seed_from_u64(seed), RESHAPES, recorder.process());
    steps.shuffle(&mut rng);
    if field.with(|cluster| cluster.options().shards == 1) {
        // The only shard has no neighbour to merge with.
        steps.sort_by_key(|&step| step == "merge");
    }
    for f in steps {
        for attempt in 1..=ATTEMPTS {
            recorder.invoke(process, f, "cluster", Value::Null);
            let result = match f {
                "move" => replace_node(field, &mut rng).await,
                _ => replace_fullest_shard(field, f == "merge").await,
            };
            let error = result.as_ref().err().map(|error| format!("{error:#}"));
            let kind = if result.is_ok() { Kind::Ok } else { Kind::Fail };
            recorder.end(process, kind, f, "cluster", json!(result.as_ref().ok()), error);
            match result {
                Ok(_) => break,
                Err(error) if f == "move" || attempt == ATTEMPTS => return Err(error.context(f)),
                Err(_) => {}
            }
        }
    }
    Ok(())
}

async fn replace_node(field: &Field<'_>, rng: &mut StdRng) -> Result<Value> {
    let status = until(HEAL_LIMIT, "the cluster status", || field.status()).await?;
    let mut holders = Vec::new();
    for node in status.nodes.iter().filter(|node| node.replicas > 0) {
        holders.push(field.position(node.id)?);
    }
    let replaced = membership::replace_one(field, &holders, rng).await?;
    ensure!(replaced.get("gave") != Some(&json!(0)), "no replica moved: {replaced}");
    Ok(replaced)
}

async fn replace_fullest_shard(field: &Field<'_>, merge: bool) -> Result<Value> {
    let shard = field.status().await?.shards.iter().max_by_key(|shard| shard.keys).context("no shard")?.id;
    let router = field.routers().into_iter().next().context("no router is running")?;
    Ok(json!({"shard": shard, "into": reshard::run(&router, shard, merge).await?}))
}
