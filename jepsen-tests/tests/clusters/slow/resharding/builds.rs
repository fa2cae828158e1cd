//! Builds of unique and global indexes, while their shards are split and their documents change.

use anyhow::Result;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{indexes, reshard};
use serde_json::{Value, json};

use super::{FJALL, count, one_shard};

/// Several steps of a build in each shard.
const USERS: usize = 1500;
const CHANGED: usize = 20;

fn user(number: usize) -> Value {
    json!({"email": format!("v{number}"), "phone": format!("v{number}")})
}

/// The first build begins with all of its claims in one shard, and the second one with some in another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_unique_build_claims_every_value_during_a_split() -> Result<()> {
    let cluster = one_shard(1, &[FJALL]).await?;
    let http = &cluster.http();
    for first in (0..USERS).step_by(100) {
        let put = |number: usize| json!({"put": {"id": format!("u{number}"), "document": user(number)}});
        let writes: Value = (first..first + 100).map(put).collect();
        let batch = http.post("/v1/users:batchWrite", &json!({"writes": writes}));
        batch.header("borough-timeout-ms", "60000").expect(200).await?;
    }
    let mut shard = 0;
    for (round, field) in ["email", "phone"].into_iter().enumerate() {
        let split = reshard::start(http, shard, false).await?;
        let definition = json!({"fields": [{"field": field}], "unique": true, "scope": "global"});
        http.put(&indexes::path("users", field), &definition).expect(202).await?;
        for number in 0..CHANGED {
            let changed = user((round + 1) * USERS + number);
            let put = http.put(&format!("/v1/users/u{number}"), &changed);
            put.header("borough-timeout-ms", "60000").expect(200).await?;
        }
        shard = reshard::wait_for(http, &split, "done").await?[0];
        indexes::wait_ready(http, "users", field).await?;
        indexes::verify(&cluster).await?;
        for number in (CHANGED..USERS).step_by(USERS / 10) {
            check_eq!(count(http, "users", &format!("{field}=v{number}")).await?, 1);
            let duplicate = Value::from_iter([(field, format!("v{number}"))]);
            http.put("/v1/users/rival", &duplicate).expect(409).await?;
        }
    }
    // The values that were given up are free.
    http.put("/v1/users/rival", &user(0)).expect(201).await.map(drop)
}
