//! Callers add jobs and work on them. Workers acknowledge, extend, give back, stall past their leases or forget them.

mod timers;

use borough_proto::rest::http_api::{Delivery, DeliveryList, LeaseStatusList, parse_time};
use rand::RngExt as _;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::rest::{TRANSACT, body, items};
use super::{Caller, End, number};
use crate::checker::queue::{LEASE_MS, Lease, MAX_ATTEMPTS};
use crate::http::{Answer, Http};

const NAME: &str = "queue";
const SUBSCRIPTION: &str = "/admin/v1/subscriptions/queue";

pub async fn prepare(http: &Http) -> anyhow::Result<()> {
    timers::prepare(http).await?;
    for collection in [NAME, "queue-dead"] {
        http.create_collection(collection, &json!({"sortKey": true})).await?;
    }
    let options = json!({"collection": NAME, "maxAttempts": MAX_ATTEMPTS, "deadLetters": "queue-dead", "retryDelay": "0s"});
    http.put(SUBSCRIPTION, &options).header("borough-timeout-ms", "10000").expect(201).await.map(drop)
}

pub async fn step(caller: &mut Caller) {
    if caller.leases.is_empty() && caller.rng.random_bool(0.25) {
        return Box::pin(timers::step(caller)).await;
    }
    if caller.rng.random_bool(0.3) {
        return enqueue(caller).await;
    }
    if caller.leases.is_empty() {
        let max = caller.rng.random_range(1..=6);
        caller.leases = pull(caller, max).await;
        return;
    }
    let leases = std::mem::take(&mut caller.leases);
    match caller.rng.random_range(0..100) {
        0..60 => {
            let (done, rest) = leases.split_at(caller.rng.random_range(1..=leases.len()));
            update(caller, "acknowledge", done).await;
            caller.leases = rest.to_vec();
        }
        60..70 => {
            update(caller, "extend", &leases).await;
            caller.leases = leases;
        }
        70..94 => update(caller, "give-back", &leases).await,
        94..97 => {
            let stall_ms = caller.rng.random_range(LEASE_MS * 3 / 4..LEASE_MS * 3 / 2);
            tokio::time::sleep(std::time::Duration::from_millis(stall_ms)).await;
            update(caller, "acknowledge", &leases).await;
        }
        // The worker dies.
        _ => {}
    }
}

/// Works until the backlog is empty, then lists the key's dead letters. Returns whether it got that far.
pub async fn last_read(caller: &mut Caller, key: &str) -> bool {
    if !is_empty(caller, timers::SUBSCRIPTION).await {
        Box::pin(timers::work(caller, 200, false)).await;
        return false;
    }
    if !is_empty(caller, SUBSCRIPTION).await {
        let leases = pull(caller, 200).await;
        update(caller, "acknowledge", &leases).await;
        return false;
    }
    caller.begin("dead", key, Value::Null);
    let jobs = dead_letters(caller, key).await;
    caller.finish("dead", key, Value::Null, jobs)
}

async fn is_empty(caller: &mut Caller, subscription: &str) -> bool {
    caller.begin("backlog", NAME, Value::Null);
    let left = caller.send(None, &[200], |http| http.get(subscription)).await.and_then(|answer| {
        let backlog = body(&answer)?.get("backlog").cloned().unwrap_or_default();
        let waiting = number(&backlog, "waiting").unwrap_or(0);
        Ok(number(&backlog, "events")? + number(&backlog, "unavailableShards")? + waiting)
    });
    caller.finish("backlog", NAME, Value::Null, left.clone().map(Value::from));
    left == Ok(0)
}

async fn dead_letters(caller: &mut Caller, key: &str) -> Result<Value, End> {
    let (mut jobs, mut token) = (Vec::new(), Some(String::new()));
    while let Some(page) = token {
        let path = format!("/v1/queue-dead/{key}?pageToken={page}");
        let answer = caller.send(None, &[200], |http| http.get(&path)).await?;
        jobs.extend(
            items(&answer)?
                .iter()
                .map(|item| json!([item.pointer("/event/data/document/job"), item.get("attempts")])),
        );
        token = body(&answer)?.get("nextPageToken").and_then(Value::as_str).map(str::to_owned);
    }
    Ok(jobs.into())
}

async fn enqueue(caller: &mut Caller) {
    let (key, job) = (caller.key(), caller.value());
    let (path, document) = (format!("/v1/{NAME}/{key}/{job}"), json!({"job": job}));
    caller.begin("enqueue", &key, job.into());
    let result = if caller.rng.random_bool(0.5) {
        caller.send(None, &[201], |http| http.put(&path, &document)).await
    } else {
        let ops = json!({"ops": [
            {"collection": "users", "id": caller.unique(), "put": {}},
            {"collection": NAME, "id": key, "sort": job.to_string(), "put": document},
        ]});
        caller.send(None, &[200], |http| http.post(TRANSACT, &ops)).await
    };
    caller.finish("enqueue", &key, job.into(), result.map(|_| job.into()));
}

/// Returns the ack ids.
async fn pull(caller: &mut Caller, max: u32) -> Vec<String> {
    let request =
        json!({"subscription": NAME, "max": max, "lease": format!("{LEASE_MS}ms"), "wait": "100ms"});
    caller.begin("pull", NAME, Value::Null);
    let leases =
        caller.send(None, &[200], |http| http.post("/v1/queue:pull", &request)).await.and_then(|answer| {
            let leases: Option<Vec<_>> =
                parse::<DeliveryList>(&answer)?.items.into_iter().map(lease).collect();
            leases.ok_or_else(|| End::Breach(format!("an incomplete event: {answer}")))
        });
    let ack_ids = leases.iter().flatten().map(|lease| lease.ack_id.clone()).collect();
    caller.finish("pull", NAME, Value::Null, leases.map(|leases| json!(leases)));
    ack_ids
}

fn lease(delivery: Delivery) -> Option<Lease> {
    let event: Value = serde_json::from_str(delivery.event.get()).ok()?;
    Some(Lease {
        ack_id: delivery.ack_id,
        id: event.get("subject")?.as_str()?.to_owned(),
        job: event.pointer("/data/document/job")?.as_u64()?,
        sequence: u64::from_str_radix(event.get("sequence")?.as_str()?, 16).ok()?,
        attempt: delivery.attempt,
        start_ms: parse_time(&delivery.lease_expires)?.checked_sub(LEASE_MS)?,
    })
}

/// Records the status of each ack id, and the new end of its lease.
async fn update(caller: &mut Caller, f: &str, ack_ids: &[String]) {
    let extend = |ms| {
        (
            "/v1/queue:extendLease",
            json!({"subscription": NAME, "ackIds": ack_ids, "lease": format!("{ms}ms")}),
        )
    };
    let (path, request) = match f {
        "extend" => extend(LEASE_MS),
        "give-back" => extend(0),
        _ => ("/v1/queue:acknowledge", json!({"subscription": NAME, "ackIds": ack_ids})),
    };
    caller.begin(f, NAME, json!(ack_ids));
    let result = caller.send(None, &[200], |http| http.post(path, &request)).await.and_then(|answer| {
        let items = parse::<LeaseStatusList>(&answer)?.items.into_iter();
        Ok(items
            .map(|item| json!([item.status, item.lease_expires.as_deref().and_then(parse_time)]))
            .collect())
    });
    caller.finish(f, NAME, json!(ack_ids), result);
}

fn parse<T: DeserializeOwned>(answer: &Answer) -> Result<T, End> {
    serde_json::from_slice(&answer.body).map_err(|error| End::Breach(format!("{error}: {answer}")))
}
