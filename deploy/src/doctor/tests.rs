//! Each cluster check against a healthy cluster with one thing changed.

use borough_proto::http_api::{NodeStatus, OperationStatus, ShardStatus};
use serde_json::{Value, json};

use super::Level::{Error, Warning};
use super::*;

const DAY_MS: u64 = 86_400_000;

fn healthy() -> Value {
    let node = |id: u64| NodeStatus { id, state: "up".into(), zone: id.to_string(), ..Default::default() };
    let status = ClusterStatus {
        replication_factor: 3,
        nodes: (1..=3).map(node).collect(),
        shards: vec![ShardStatus { replicas: vec![1, 2, 3], state: "healthy".into(), ..Default::default() }],
        operations: vec![OperationStatus { started_ms: DAY_MS, ..Default::default() }],
        ..Default::default()
    };
    let tls = json!({"exposed": false, "certificates": [{"use": "cluster", "expiresMs": 30 * DAY_MS}]});
    let node = json!({"id": 1, "clockOffsetMs": 1200, "clockErrorMs": 300, "engine": "sled", "engineCacheBytes": 9,
        "diskFull": false, "diskFullInSeconds": 90_000, "tls": tls,
        "idempotency": {"windowSeconds": 86_400, "bytes": 1, "bytesMax": 2, "explicitLimit": false, "refusing": false}});
    json!({
        "status": status,
        "required": true,
        "found": {"routerVersion": "", "dataFormat": 3, "routerTls": tls, "nodes": [node], "unreachable": []},
        "tokens": {"items": [{"name": "ops", "expires": "2030-01-01T00:00:00Z"}]},
    })
}

fn problems(cluster: &Value) -> Vec<(&'static str, Level)> {
    let status: ClusterStatus = serde_json::from_value(cluster["status"].clone()).unwrap();
    let found = serde_json::from_value(cluster["found"].clone()).unwrap();
    let mut report = Report::default();
    cluster::check_status(&mut report, &status, DAY_MS);
    cluster::check_diagnostics(&mut report, &found, &status.nodes, DAY_MS);
    cluster::check_tokens(&mut report, &cluster["tokens"], cluster["required"] == true, DAY_MS);
    report.0.iter().filter(|found| found.level > Level::Ok).map(|found| (found.check, found.level)).collect()
}

#[test]
fn each_fault_gives_exactly_its_finding() {
    assert_eq!(problems(&healthy()), []);
    for (pointer, value, check, level) in [
        ("/status/nodes/0/state", json!("suspect"), "nodes", Error),
        ("/status/nodes/0/state", json!("removed"), "redundancy", Warning),
        ("/status/replicationFactor", json!(1), "redundancy", Warning),
        ("/status/shards/0/state", json!("unavailable"), "shards", Error),
        ("/status/shards/0/state", json!("underReplicated"), "shards", Error),
        ("/status/nodes/0/zone", json!("2"), "zones", Warning),
        ("/status/nodes/0/version", json!("9.0.0"), "versions", Warning),
        ("/status/nodes/0/bytes", json!(10), "engines", Warning),
        ("/status/operations/0/startedMs", json!(0), "operations", Warning),
        ("/found/dataFormat", json!(2), "data format", Warning),
        ("/found/dataFormat", json!(null), "data format", Warning),
        ("/found/unreachable", json!([2]), "connectivity", Warning),
        ("/found/nodes/0/diskFull", json!(true), "disks", Error),
        ("/found/nodes/0/diskFullInSeconds", json!(80_000), "disks", Warning),
        ("/found/nodes/0/idempotency/windowSeconds", json!(7200), "retries", Warning),
        ("/found/nodes/0/idempotency/explicitLimit", json!(true), "retries", Warning),
        ("/found/nodes/0/idempotency/refusing", json!(true), "retries", Error),
        ("/found/nodes/0/clockOffsetMs", json!(-1400), "clocks", Warning),
        ("/found/nodes/0/tls/exposed", json!(true), "exposure", Warning),
        ("/found/nodes/0/tls/certificates/0/expiresMs", json!(10 * DAY_MS), "certificates", Warning),
        ("/found/routerTls/certificates/0/expiresMs", json!(2 * DAY_MS), "certificates", Error),
        ("/tokens/items/0", json!({"name": "ops"}), "tokens", Warning),
        ("/tokens/items/0/expires", json!("1970-01-09T00:00:00Z"), "tokens", Warning),
        ("/required", json!(false), "tokens", Warning),
    ] {
        let mut cluster = healthy();
        *cluster.pointer_mut(pointer).unwrap() = value;
        assert_eq!(problems(&cluster), [(check, level)], "{pointer}");
    }
}
