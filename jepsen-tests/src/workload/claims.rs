//! Many callers compete for a few values of a unique index: they take, change, swap and delete them, or let them expire.

use rand::RngExt as _;
use serde_json::{Value, json};

use super::owned::{key_of, write};
use super::rest::items;
use super::{Caller, End, number};
use crate::cluster::indexes;
use crate::http::Http;

const COLLECTION: &str = "claims";

pub async fn prepare(http: &Http) -> anyhow::Result<()> {
    http.create_collection(COLLECTION, &json!({})).await?;
    indexes::create(http, COLLECTION, "key", &json!({"fields": [{"field": "key"}], "unique": true})).await
}

pub async fn step(caller: &mut Caller) {
    let (slot, key) = (caller.rng.random_range(0..2), caller.key());
    match caller.rng.random_range(0..100) {
        0..25 => look_up(caller, &key).await,
        25..62 => write(caller, vec![(slot, Some(key))], None).await,
        62..65 => write(caller, vec![(slot, Some(key))], Some(1)).await,
        65..74 => swap(caller, slot).await,
        // The second swap starts at a document that the first may still lock.
        74..80 => swap(caller, slot).await && swap(caller, 1 - slot).await,
        _ => write(caller, vec![(slot, None)], None).await,
    };
}

async fn swap(caller: &mut Caller, first: usize) -> bool {
    let keys = vec![(first, key_of(caller, 1 - first)), (1 - first, key_of(caller, first))];
    write(caller, keys, None).await
}

/// Tries to take the value, which shows that nothing blocks it. Returns whether both requests were answered.
pub async fn last_read(caller: &mut Caller, key: &str) -> bool {
    look_up(caller, key).await && write(caller, vec![(0, Some(key.to_owned()))], None).await
}

async fn look_up(caller: &mut Caller, key: &str) -> bool {
    caller.begin("read", key, Value::Null);
    let answer = caller.http().get(&format!("/v1/{COLLECTION}?key={key}")).send().await;
    let owner = caller.judge(answer, &[200]).and_then(|answer| match items(&answer)?.as_slice() {
        [] => Ok(Value::Null),
        [owner] => number(owner, "value").map(Value::from),
        _ => Err(End::Breach(format!("several owners: {answer}"))),
    });
    caller.finish("read", key, Value::Null, owner)
}
