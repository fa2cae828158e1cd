//! Writes to indexed documents that only one caller changes, so it knows which index entries each write replaces.

use borough_proto::rest::http_api::headers;
use rand::RngExt as _;
use serde_json::{Value, json};

use super::rest::{TRANSACT, rejected};
use super::{Caller, End, Workload};
use crate::checker::listings::indexed::{Change, Entry, Update};
use crate::http::{Answer, Method};

/// A document that only its caller writes.
#[derive(Debug, Clone)]
pub struct Owned {
    id: String,
    /// `None` while it does not exist.
    entry: Option<Entry>,
}

/// The indexed key of the caller's document in `slot`.
pub fn key_of(caller: &Caller, slot: usize) -> Option<String> {
    Some(caller.owned.get(&slot)?.entry.as_ref()?.key.clone())
}

/// Atomically gives the document in each slot a key, or deletes it. Returns whether it was applied or rejected.
pub async fn write(
    caller: &mut Caller,
    keys: Vec<(usize, Option<String>)>,
    ttl_seconds: Option<u64>,
) -> bool {
    let (mut slots, mut changes) = (Vec::new(), Vec::new());
    for (slot, key) in keys {
        let (id, value) = (caller.unique(), caller.value());
        let Owned { id, entry: before } =
            caller.owned.entry(slot).or_insert(Owned { id, entry: None }).clone();
        if before.is_some() || key.is_some() {
            slots.push(slot);
            changes.push(Change { id, before, after: key.map(|key| Entry { key, value }) });
        }
    }
    if changes.is_empty() {
        return true;
    }
    let (collection, update) = (caller.site.workload.name(), Update { changes, ttl_seconds });
    caller.begin("update", collection, json!(update));
    let result = send(caller, collection, &update).await;
    let end = match &result {
        Ok(answer) if answer.status < 300 => End::Ok(Value::Null),
        Ok(answer) if caller.site.workload == Workload::Claims => rejected(answer, "unique-violation"),
        Ok(answer) => End::Breach(answer.to_string()),
        Err(end) => end.clone(),
    };
    for (slot, Change { id, after, .. }) in slots.into_iter().zip(update.changes.clone()) {
        match end {
            End::Fail(_) => continue,
            End::Ok(_) if ttl_seconds.is_none() => caller.owned.insert(slot, Owned { id, entry: after }),
            // The caller no longer knows the document's state, so it leaves it alone.
            End::Ok(_) | End::Info(_) | End::Breach(_) => caller.owned.remove(&slot),
        };
    }
    caller.end("update", collection, json!(update), end);
    result.is_ok()
}

/// `plain`, `unique` and `global` repeat the key for the indexes that `indexed` creates and drops.
fn document(Entry { key, value }: &Entry) -> Value {
    json!({"key": key, "plain": key, "unique": key, "global": key, "value": value})
}

async fn send(caller: &mut Caller, collection: &str, update: &Update) -> Result<Answer, End> {
    let patch = caller.rng.random_bool(0.5);
    let patches = |change: &Change| patch && change.before.is_some();
    let (method, path, body) = if let [change] = update.changes.as_slice() {
        let ttl = update.ttl_seconds.map(|seconds| format!("?ttl={seconds}s")).unwrap_or_default();
        let method = match change.after {
            None => Method::DELETE,
            Some(_) if patches(change) => Method::PATCH,
            Some(_) => Method::PUT,
        };
        (method, format!("/v1/{collection}/{}{ttl}", change.id), change.after.as_ref().map(document))
    } else {
        let op = |change: &Change| {
            let (action, value) = match &change.after {
                None => ("delete", json!(true)),
                Some(entry) => (if patches(change) { "patch" } else { "put" }, document(entry)),
            };
            json!({"collection": collection, "id": change.id, action: value})
        };
        let ops: Value = update.changes.iter().map(op).collect();
        (Method::POST, TRANSACT.to_owned(), Some(json!({"ops": ops})))
    };
    let content_type = if method == Method::PATCH { headers::MERGE_PATCH } else { "application/json" };
    let key = (caller.is_impatient() || caller.rng.random_bool(0.5)).then(|| caller.idempotency_key());
    let sent = caller.send(key.as_deref(), &[200, 201, 204, 404, 409, 412], |http| match &body {
        Some(body) => http.call(method.clone(), &path).body(content_type, body.to_string()),
        None => http.call(method.clone(), &path),
    });
    sent.await
}
