//! Delayed jobs beside the others: callers schedule, replace and cancel them, and postpone some that they get.

use std::time::Duration;

use borough_proto::cluster::token::now_ms;
use borough_proto::rest::http_api::{Delivery, DeliveryList, LeaseStatusList, format_time, parse_time};
use rand::RngExt as _;
use serde_json::{Value, json};

use super::parse;
use crate::checker::queue::LEASE_MS;
use crate::checker::queue::timers::{DELAY_MS, Fired};
use crate::http::Http;
use crate::workload::{Caller, End};

const NAME: &str = "timers";
pub const SUBSCRIPTION: &str = "/admin/v1/subscriptions/timers";
const AHEAD_MS_MAX: u64 = 1500;

pub async fn prepare(http: &Http) -> anyhow::Result<()> {
    http.create_collection(NAME, &json!({})).await?;
    let options = json!({"collection": NAME, "notBefore": "runAt", "retryDelay": "0s"});
    http.put(SUBSCRIPTION, &options).header("borough-timeout-ms", "10000").expect(201).await.map(drop)
}

pub async fn step(caller: &mut Caller) {
    if caller.rng.random_bool(0.5) {
        let postpones = caller.rng.random_bool(0.3);
        return work(caller, 5, postpones).await;
    }
    let id = caller.unique();
    // After an unknown outcome, the order of the writes would be unknown too.
    if !schedule(caller, &id).await || caller.rng.random_bool(0.4) {
        return;
    }
    let pause = Duration::from_millis(caller.rng.random_range(0..50));
    tokio::time::sleep(pause).await;
    if caller.rng.random_bool(0.5) {
        schedule(caller, &id).await;
    } else {
        caller.begin("timer-cancel", &id, Value::Null);
        let result = caller.send(None, &[204], |http| http.delete(&format!("/v1/{NAME}/{id}"))).await;
        caller.finish("timer-cancel", &id, Value::Null, result.map(|_| Value::Null));
    }
}

async fn schedule(caller: &mut Caller, id: &str) -> bool {
    let (job, ahead_ms) = (caller.value(), caller.rng.random_range(0..AHEAD_MS_MAX));
    // A third are due at once, so that changes also meet jobs that are queued or leased.
    let due_ms = now_ms() + ahead_ms - AHEAD_MS_MAX / 3;
    let document = json!({"job": job, "runAt": format_time(due_ms)});
    caller.begin("timer-set", id, job.into());
    let result =
        caller.send(None, &[200, 201], |http| http.put(&format!("/v1/{NAME}/{id}"), &document)).await;
    caller.finish("timer-set", id, job.into(), result.map(|_| job.into()))
}

/// Pulls jobs, and acknowledges or postpones them.
pub async fn work(caller: &mut Caller, max: u32, postpones: bool) {
    let request =
        json!({"subscription": NAME, "max": max, "lease": format!("{LEASE_MS}ms"), "wait": "100ms"});
    caller.begin("timer-pull", NAME, Value::Null);
    let pulled =
        caller.send(None, &[200], |http| http.post("/v1/timers:pull", &request)).await.and_then(|answer| {
            let all: Option<Vec<_>> = parse::<DeliveryList>(&answer)?.items.into_iter().map(fired).collect();
            all.ok_or_else(|| End::Breach(format!("an incomplete event: {answer}")))
        });
    let (ack_ids, jobs): (Vec<String>, Vec<Fired>) = pulled.iter().flatten().cloned().unzip();
    caller.finish("timer-pull", NAME, Value::Null, pulled.map(|_| json!(jobs)));
    if ack_ids.is_empty() {
        return;
    }
    let (f, path, request) = if postpones {
        let delay = format!("{DELAY_MS}ms");
        let request = json!({"subscription": NAME, "ackIds": ack_ids, "lease": "0s", "delay": delay});
        ("timer-postpone", "/v1/timers:extendLease", request)
    } else {
        ("timer-done", "/v1/timers:acknowledge", json!({"subscription": NAME, "ackIds": ack_ids}))
    };
    caller.begin(f, NAME, json!(jobs));
    let ends = caller.send(None, &[200], |http| http.post(path, &request)).await.and_then(|answer| {
        let items = parse::<LeaseStatusList>(&answer)?.items.into_iter();
        Ok(items.map(|item| json!(item.lease_expires.as_deref().and_then(parse_time))).collect())
    });
    caller.finish(f, NAME, json!(jobs), ends);
}

fn fired(delivery: Delivery) -> Option<(String, Fired)> {
    let event: Value = serde_json::from_str(delivery.event.get()).ok()?;
    let fired = Fired {
        job: event.pointer("/data/document/job")?.as_u64()?,
        due_ms: parse_time(event.pointer("/data/document/runAt")?.as_str()?)?,
        start_ms: parse_time(&delivery.lease_expires)?.checked_sub(LEASE_MS)?,
    };
    Some((delivery.ack_id, fired))
}
