//! Defining subscriptions, and requests that are refused.

use anyhow::{Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::Queue;
use crate::commands::transfer::borough;

pub async fn lifecycle(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "life", json!({"deadLetters": "life-dead"})).await?;
    queue.add("a", 1).await?;
    let options = json!({"collection": "life", "deadLetters": "life-dead", "retryDelay": "2m"});
    let shown = http.put(&queue.path, &options).expect(200).await?.json()?;
    check_eq!(
        json!([shown["maxAttempts"], shown["retryDelay"], shown["backlog"]["events"]]),
        json!([5, "120s", 1])
    );
    for conflict in [
        http.put(&queue.path, &json!({"collection": "users"})),
        http.put("/admin/v1/collections/life", &json!({"changes": null})),
        http.delete("/admin/v1/collections/life-dead"),
        http.put(
            "/admin/v1/collections/life-dead/indexes/n",
            &json!({"fields": [{"field": "n"}], "unique": true}),
        ),
    ] {
        let problem = conflict.expect(409).await?.problem(409)?;
        ensure!(problem.detail.contains("subscription \"life\""), "{problem:?}");
    }
    let leased = queue.take(1).await?;
    http.delete(&queue.path).expect(204).await?;
    queue.call("pull", json!({})).expect(404).await?;
    check_eq!(http.put(&queue.path, &options).expect(201).await?.json()?["backlog"]["events"], 0);
    queue.call("acknowledge", json!({"ackIds": [leased[0]["ackId"]]})).expect(400).await?;
    http.delete("/admin/v1/collections/life").expect(204).await?;
    http.get(&queue.path).expect(404).await?;
    http.delete("/admin/v1/collections/life-dead").expect(204).await.map(drop)
}

pub async fn bad_input(http: &Http) -> Result<()> {
    let queue = Queue::new(http, "strict", json!({})).await?;
    let define = |member: &str, value: Value| {
        let mut options = json!({"collection": "strict"});
        options[member] = value;
        http.put(&queue.path, &options)
    };
    let seek = |time: &str| http.post("/admin/v1/subscriptions/strict:seek", &json!({"time": time}));
    let mut wrong = Vec::new();
    for (call, status, cause) in [
        (define("collection", json!("absent")), 404, "borough collection create"),
        (define("types", json!(["updated"])), 400, "replaced"),
        (define("maxAttempts", json!(0)), 400, "at least 1"),
        (define("maxAttempts", json!(3)), 400, "deadLetters"),
        (define("deadLetters", json!("absent")), 404, "sorted"),
        (define("deadLetters", json!("users")), 409, "sortKey"),
        (define("whenFull", json!("block")), 400, "refuse"),
        (define("whenIdle", json!("48h")), 400, "keep"),
        (define("whenIdle", json!("drop")), 400, "--when-full drop"),
        (define("retryDelay", json!("2h")), 400, "3600s"),
        (define("consumers", json!([])), 400, "null"),
        (define("consumers", json!(vec!["a"; 33])), 400, "1 to 32"),
        (define("consumers", json!("a")), 400, "sequence"),
        (define("consumers", json!(["a", "jwt:"])), 400, "consumers[1]"),
        (define("consumers", json!(["jwt@issuer"])), 400, "consumers[0]"),
        (define("consumers", json!(["a".repeat(260)])), 400, "259 bytes"),
        (define("consumers", json!(["bo_secret"])), 400, "not the token"),
        (define("notBefore", json!("")), 400, "field path"),
        (define("notBefore", json!("a..b")), 400, "field path"),
        (
            http.put(&queue.path, &json!({"collection": "strict", "notBefore": "at", "types": ["expired"]})),
            400,
            "cancels",
        ),
        (http.post("/admin/v1/subscriptions/strict:redrive", &json!({})), 409, "deadLetters"),
        (queue.call("extendLease", json!({"ackIds": [], "lease": "1s", "delay": "1s"})), 400, "0s"),
        (queue.call("extendLease", json!({"ackIds": [], "lease": "1s", "unstarted": true})), 400, "0s"),
        (queue.call("extendLease", json!({"ackIds": [], "lease": "0s", "delay": "13h"})), 400, "43200s"),
        (define("max_attempts", json!(3)), 400, "max_attempts"),
        (http.put("/admin/v1/subscriptions/a%20b", &json!({"collection": "strict"})), 400, "letters"),
        (http.delete(&queue.path).header("if-match", "*"), 400, "ETags"),
        (http.post("/admin/v1/subscriptions/strict:rewind", &json!({})), 404, ":seek"),
        (seek("2026-12-24 18:00"), 400, "offset"),
        (seek("2999-01-01T00:00:00Z"), 400, "in the future"),
        (http.get("/v1/strict:pull"), 405, "POST"),
        (http.post("/v1/strict:pull", &json!({})), 400, "subscription"),
        (http.post("/v1/users:pull", &json!({"subscription": "strict"})), 404, "has no subscription"),
        (queue.call("pull?wait=1s", json!({})), 400, "wait"),
        (queue.call("ack", json!({})), 404, ":acknowledge"),
        (queue.call("pull", json!({"max": 0})), 400, "1 to 1000"),
        (queue.call("pull", json!({"max": 1001})), 400, "1 to 1000"),
        (queue.call("pull", json!({"lease": "0s"})), 400, "longer"),
        (queue.call("pull", json!({"lease": "30"})), 400, "30s"),
        (queue.call("pull", json!({"lease": "99999999999999999999h"})), 400, "43200s"),
        (queue.call("pull", json!({"wait": "-1s"})), 400, "60s"),
        (queue.call("pull", json!({"wait": "61s"})), 400, "60s"),
        (queue.call("acknowledge", json!({"ackIds": ["é"]})), 400, "ackIds[0]"),
        (queue.call("acknowledge", json!({"ackIds": ["A".repeat(43)]})), 400, "ackIds[0]"),
        (queue.call("acknowledge", json!({"ackIds": vec![""; 1001]})), 400, "1000"),
        (queue.call("extendLease", json!({"ackIds": []})), 400, "lease"),
    ] {
        let answer = call.send().await?;
        if !answer.problem(status).is_ok_and(|problem| problem.detail.contains(cause)) {
            wrong.push(format!("expected {status} and {cause:?}: {answer}"));
        }
    }
    check_eq!(wrong, [""; 0]);
    seek("2020-12-24 18:00:00+01:00").expect(200).await.map(drop)
}

pub async fn commands(http: &Http) -> Result<()> {
    let create = "subscription create cli --collection users --type deleted,created";
    borough(http, create, "", 0).await?;
    http.put("/v1/users/1", &json!({})).expect(201).await?;
    for (line, expected) in [
        ("list", r#""name":"cli","collection":"users","types":["created","deleted"]"#),
        ("show cli", r#""retryDelay":"1s","whenFull":"refuse","backlog":{"events":1,"#),
        ("seek cli", r#""events":1,"#),
        ("seek cli --time now", r#""events":0,"#),
    ] {
        let out = borough(http, &format!("subscription {line}"), "", 0).await?.out;
        ensure!(out.contains(expected), "{line}: {out}");
    }
    http.create_collection("cli-dead", &json!({"sortKey": true})).await?;
    let mut expected = http.get("/admin/v1/subscriptions/cli").expect(200).await?.json()?;
    for (flags, changes) in [
        ("--dead-letters cli-dead --max-attempts 2", json!({"deadLetters": "cli-dead", "maxAttempts": 2})),
        ("--when-full drop", json!({"whenFull": "drop", "whenIdle": "keep"})),
        ("--when-idle drop", json!({"whenIdle": null})),
        ("--retry-delay 0s", json!({"retryDelay": "0s"})),
        ("--max-attempts 3", json!({"maxAttempts": 3})),
        ("--no-dead-letters", json!({"deadLetters": null, "maxAttempts": null})),
        ("--all-types", json!({"types": ["created", "replaced", "merged", "deleted", "expired"]})),
    ] {
        let out =
            borough(http, &format!("subscription create cli --collection users {flags}"), "", 0).await?.out;
        let shown: Value = serde_json::from_str(&out)?;
        for option in ["types", "deadLetters", "maxAttempts", "retryDelay", "whenFull", "whenIdle"] {
            if let Some(changed) = changes.get(option) {
                expected[option] = changed.clone();
            }
            check_eq!(&shown[option], &expected[option], "{option} after {flags}");
        }
    }
    let file = "[subscriptions.cli]\ncollection = 'users'";
    let applied = borough(http, "apply -", file, 0).await?.out;
    ensure!(applied.contains(r#"whenIdle = "drop""#) && applied.ends_with("no changes\n"), "{applied}");
    http.put("/v1/users/1", &json!({})).expect(200).await?;
    let deleted = borough(http, "subscription delete cli", "", 0).await?.says("unacknowledged events: 1")?;
    ensure!(deleted.out.is_empty(), "{}", deleted.out);
    borough(http, "subscription delete cli", "", 1).await?.says("no subscription")?;
    Ok(())
}
