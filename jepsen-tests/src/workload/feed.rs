//! Transactions, deletes and expiries, while watchers follow the change feed, disconnect and resume at any router.

mod watcher;

use std::collections::BTreeSet;
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::rest::{TRANSACT, items};
use super::{Caller, End, number};
use crate::checker::feed::{LATE, REFERENCE, STALLED};
use crate::http::Http;
pub use watcher::Watcher;

/// The nodes' `limits.changes-bytes-max`: minutes of this workload's writes.
pub const CHANGES_BYTES_MAX: usize = 4 << 20;
const COLLECTION: &str = "feed";
const FILLER: &str = "feed-filler";
/// The sort key of the only item of a partition that gets a TTL.
const EXPIRING: &str = "t";
/// The sort key of a partition's last write. All others require its absence, so none can land after it.
const SEAL: &str = "seal";
/// When the watcher that lists the documents starts.
const LATE_START: Duration = Duration::from_secs(2);

/// Each watcher covers all documents, in its own way.
pub async fn prepare(http: &Http, ids: &[String]) -> anyhow::Result<Vec<Mutex<Watcher>>> {
    http.create_collection(COLLECTION, &json!({"sortKey": true, "changes": {"images": "both"}})).await?;
    http.create_collection(FILLER, &json!({"changes": {"images": "both"}})).await?;
    let all = format!("/v1/{COLLECTION}:watch?");
    let mut watchers = vec![Mutex::new(Watcher::new(LATE, vec![all.clone()]))];
    let partitions: Vec<_> = ids.iter().map(|id| format!("/v1/partitions/{id}:watch?")).collect();
    for (name, paths) in [
        (REFERENCE, vec![all.clone()]),
        ("slices", (1..=3).map(|slice| format!("{all}slice={slice}/3&")).collect()),
        ("partitions", partitions.clone()),
        // A watch of the collection would not expire, because the filler cannot take its share of the records.
        (STALLED, partitions),
    ] {
        watchers.push(Mutex::new(Watcher::new(name, paths).start_now(http).await?));
    }
    Ok(watchers)
}

pub async fn step(caller: &mut Caller) {
    let site = caller.site.clone();
    if caller.rng.random_bool(0.3)
        && let Some(Ok(mut watcher)) = site.watchers.choose(&mut caller.rng).map(Mutex::try_lock)
        && watcher.name != STALLED
        && (watcher.name != LATE || site.begun.elapsed() > LATE_START)
    {
        return watcher.poll_randomly(caller).await;
    }
    let (value, mut ops, mut places) = (caller.value(), Vec::new(), BTreeSet::new());
    let mut id = caller.key();
    for _ in 0..caller.rng.random_range(1..4) {
        // Writes of the expiring item are rare enough for it to expire at times.
        let sort = ["a", "b", "a", "b", "a", "b", EXPIRING].choose(&mut caller.rng).copied().unwrap_or("a");
        let action = match caller.rng.random_range(0..10) {
            0 => json!({"delete": true}),
            1..4 => json!({"patch": {"value": value}}),
            _ if sort == EXPIRING => json!({"put": {"value": value}, "ttl": "1s"}),
            _ => json!({"put": {"value": value}}),
        };
        ops.extend(places.insert((id.clone(), sort)).then(|| op(&id, sort, action)));
        if places.insert((id.clone(), SEAL)) {
            ops.push(op(&id, SEAL, json!({"check": true, "ifAbsent": true})));
        }
        if caller.rng.random_bool(0.5) {
            id = caller.key();
        }
    }
    write(caller, value, ops).await;
}

fn op(id: &str, sort: &str, mut action: Value) -> Value {
    if let Some(fields) = action.as_object_mut() {
        let place = [("collection", COLLECTION), ("id", id), ("sort", sort)];
        fields.extend(place.map(|(name, text)| (name.to_owned(), json!(text))));
    }
    action
}

/// Records the ETag of each operation. Returns whether the transaction was applied or failed a precondition.
async fn write(caller: &mut Caller, value: u64, ops: Vec<Value>) -> bool {
    let (input, body) = (json!({"value": value, "ops": ops}), json!({"ops": ops}));
    caller.begin("write", COLLECTION, input.clone());
    let answer = caller.send(None, &[200, 412], |http| http.post(TRANSACT, &body)).await;
    let answered = answer.is_ok();
    let etags = answer.and_then(|answer| match answer.status {
        200 => Ok(items(&answer)?.iter().map(|item| json!(item.get("etag"))).collect()),
        _ => Err(End::Fail("precondition".to_owned())),
    });
    caller.finish("write", COLLECTION, input, etags);
    answered
}

/// Seals and reads a partition. After the last one, all watchers catch up.
pub async fn last_read(caller: &mut Caller, id: &str) -> bool {
    let site = caller.site.clone();
    for watcher in &site.watchers {
        if !watcher.lock().await.ensure_started(caller).await {
            return false;
        }
    }
    let value = caller.value();
    let put = |sort| op(id, sort, json!({"put": {"value": value}, "ifAbsent": sort == SEAL}));
    if !write(caller, value, vec![put(EXPIRING), put(SEAL)]).await || !read(caller, id).await {
        return false;
    }
    if site.keys.last().is_some_and(|last| last != id) {
        return true;
    }
    for watcher in &site.watchers {
        let mut watcher = watcher.lock().await;
        if (watcher.name == STALLED && !overflow(caller, id).await) || !watcher.catch_up(caller).await {
            return false;
        }
    }
    true
}

async fn read(caller: &mut Caller, id: &str) -> bool {
    caller.begin("read", id, Value::Null);
    let answer = caller.send(None, &[200], |http| http.get(&format!("/v1/{COLLECTION}/{id}"))).await;
    let checked = |item: Value| number(&item, "value").map(|_| item);
    let found = answer.and_then(|answer| items(&answer)?.into_iter().map(checked).collect());
    caller.finish("read", id, Value::Null, found)
}

/// Makes the shard of `id` trim everything that the stalled watcher has yet to read.
async fn overflow(caller: &mut Caller, id: &str) -> bool {
    let (path, document) = (format!("/v1/{FILLER}/{id}"), json!({"text": "x".repeat(CHANGES_BYTES_MAX / 8)}));
    for _ in 0..6 * caller.site.limit_factor {
        if caller.send(None, &[200, 201], |http| http.put(&path, &document)).await.is_err() {
            return false;
        }
    }
    true
}
