//! Queries and counts while documents change, and while a plain, a unique and a global index are created and dropped.

use std::sync::atomic::Ordering;

use rand::RngExt as _;
use serde_json::{Value, json};

use super::owned::write;
use super::rest::{body, items};
use super::{Caller, End, number};
use crate::checker::listings::indexed::COLLECTION;
use crate::cluster::indexes;
use crate::http::{Answer, Http, segment};

const DOCUMENTS_PER_CALLER: usize = 30;
/// The field whose index always exists. Each index is named after its first field.
const PERMANENT: &str = "key";
/// A temporary index is dropped after about this many successful queries.
const QUERIES_PER_INDEX: u64 = 30;

fn definition(field: &str) -> Value {
    let (unique, scope) = (field == "unique", if field == "global" { "global" } else { "collection" });
    json!({"fields": [{"field": field}, {"field": "value", "type": "number"}], "unique": unique, "scope": scope})
}

/// Whether the global index is permanent too. Builds wait for splits, so only such a run queries it during them.
pub fn keeps_global(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

pub async fn prepare(http: &Http, with_global: bool) -> anyhow::Result<()> {
    http.create_collection(COLLECTION, &json!({})).await?;
    if with_global {
        indexes::create(http, COLLECTION, "global", &definition("global")).await?;
    }
    indexes::create(http, COLLECTION, PERMANENT, &definition(PERMANENT)).await
}

pub async fn step(caller: &mut Caller) {
    let (slot, key) = (caller.rng.random_range(1..DOCUMENTS_PER_CALLER), caller.key());
    match caller.rng.random_range(0..100) {
        0..10 => query(caller, "global", &key).await,
        10..16 => query(caller, PERMANENT, &key).await,
        16..21 => query(caller, "plain", &key).await,
        21..26 => query(caller, "unique", &key).await,
        26..32 => count(caller, Some(&key)).await,
        32..36 => count(caller, None).await,
        36..65 => write(caller, vec![(slot, Some(key))], None).await,
        65..88 => write(caller, vec![(slot, Some(key.clone())), (slot - 1, Some(key))], None).await,
        _ => write(caller, vec![(slot, None)], None).await,
    };
}

pub async fn last_read(caller: &mut Caller, key: &str) -> bool {
    query(caller, PERMANENT, key).await && count(caller, Some(key)).await && count(caller, None).await
}

fn filter(field: &str, key: &str) -> String {
    format!("?filter={}", segment(&format!("{field}=\"{key}\"")))
}

async fn query(caller: &mut Caller, field: &str, key: &str) -> bool {
    caller.begin("scan", key, json!(field));
    let values = values(caller, field, key).await;
    let answered = caller.finish("scan", key, json!(field), values);
    if answered
        && field != PERMANENT
        && !(field == "global" && keeps_global(caller.site.seed))
        && caller.site.generation.fetch_add(1, Ordering::Relaxed) % QUERIES_PER_INDEX == QUERIES_PER_INDEX - 1
    {
        let answer = caller.http().delete(&indexes::path(COLLECTION, field)).send().await;
        check_index_change(caller, answer);
    }
    answered
}

/// The values of all documents with this key, in ascending order. Creates a temporary index that is missing.
async fn values(caller: &mut Caller, field: &str, key: &str) -> Result<Value, End> {
    let (page_size, descending) = (caller.rng.random_range(3..40), caller.rng.random_bool(0.5));
    let order = if descending { "value%20desc" } else { "value" };
    let first_page = format!("/v1/{COLLECTION}{}&orderBy={order}&pageSize={page_size}", filter(field, key));
    let (mut path, mut values) = (first_page.clone(), Vec::new());
    loop {
        let answer = caller.http().get(&path).send().await;
        let answer = caller.judge(answer, if field == PERMANENT { &[200] } else { &[200, 400] })?;
        if answer.status == 400 {
            let created =
                caller.http().put(&indexes::path(COLLECTION, field), &definition(field)).send().await;
            check_index_change(caller, created);
            return Err(End::Fail(answer.to_string()));
        }
        for item in items(&answer)? {
            values.push(number(&item, "value")?);
        }
        match body(&answer)?.get("nextPageToken").and_then(Value::as_str) {
            None | Some("") => break,
            Some(token) => path = format!("{first_page}&pageToken={}", segment(token)),
        }
    }
    if descending {
        values.reverse();
    }
    Ok(json!(values))
}

fn check_index_change(caller: &mut Caller, answer: anyhow::Result<Answer>) {
    if let Err(End::Breach(error)) = caller.judge(answer, &[200, 202, 204]) {
        caller.site.breach(error);
    }
}

async fn count(caller: &mut Caller, key: Option<&str>) -> bool {
    let filter = key.map(|key| filter(PERMANENT, key)).unwrap_or_default();
    let key = key.unwrap_or(COLLECTION);
    caller.begin("count", key, Value::Null);
    let answer = caller.http().get(&format!("/v1/{COLLECTION}:count{filter}")).send().await;
    let count = caller.judge(answer, &[200]).and_then(|answer| number(&body(&answer)?, "count"));
    caller.finish("count", key, Value::Null, count.map(Value::from))
}
