//! Each cluster check against a healthy cluster with one thing changed.

use serde_json::{Value, json};

use super::Level::{Error, Warning};
use super::*;
use crate::rest::http_api::{OperationStatus, ShardStatus, Token};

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
    let tls = json!({"exposed": false, "certificates": [{"use": "cluster", "expiresMs": 300 * DAY_MS}]});
    let node = json!({"id": 1, "clockOffsetMs": 1200, "clockErrorMs": 300, "engine": "sled", "engineCacheBytes": 9,
        "diskFull": false, "diskFullInSeconds": 90_000, "tls": tls,
        "idempotency": {"windowSeconds": 86_400, "bytes": 1, "bytesMax": 2, "explicitLimit": false, "refusing": false}});
    json!({
        "status": status,
        "required": true,
        "found": {"routerVersion": "", "routerClockMs": DAY_MS, "dataFormat": crate::cluster::format::CURRENT, "routerTls": tls, "nodes": [node], "unreachable": []},
        "expires": "2030-01-01T00:00:00Z",
    })
}

fn bare_evidence(
    status: Result<ClusterDetails, String>,
    diagnostics: Result<Diagnostics, String>,
) -> Evidence {
    Evidence {
        status,
        diagnostics,
        router_view: None,
        tokens: None,
        certificate_expired: None,
        router_certificate_expired: false,
    }
}

fn evidence(cluster: &Value) -> Evidence {
    let status = serde_json::from_value(cluster["status"].clone()).unwrap();
    let mut evidence =
        bare_evidence(Ok(status), Ok(serde_json::from_value(cluster["found"].clone()).unwrap()));
    let token = Token { expires: cluster["expires"].as_str().map(str::to_owned), ..Token::default() };
    evidence.tokens = Some((TokenList { items: vec![token] }, cluster["required"] == true));
    evidence
}

fn problems(evidence: &Evidence) -> Vec<(String, Level)> {
    let findings = Report::of_cluster(evidence, DAY_MS).findings.into_iter();
    findings.filter(|found| found.level > Level::Ok).map(|found| (found.check, found.level)).collect()
}

#[test]
fn the_checks_of_an_older_cluster_keep_their_names_and_order() {
    let checks = |cluster| -> Vec<String> {
        Report::of_cluster(&evidence(cluster), DAY_MS).findings.into_iter().map(|found| found.check).collect()
    };
    let (old, mut new) = (healthy(), healthy());
    new["status"]["conditions"] = json!([]);
    assert_eq!(
        checks(&old).join(", "),
        "status, nodes, shards, redundancy, zones, operations, connectivity, versions, data format, engines, disks, \
         retries, clocks, exposure, certificates, tokens"
    );
    assert!(checks(&new).starts_with(&checks(&old)) && checks(&new).contains(&"backups".to_owned()));
}

#[test]
fn a_build_that_is_unfit_for_production_is_named() {
    let build =
        |unoptimized: bool, test_hooks: bool| json!({"unoptimized": unoptimized, "testHooks": test_hooks});
    let findings = |node: Value, router: Value| -> Vec<(Level, String)> {
        let mut cluster = healthy();
        cluster["found"]["nodes"][0]["build"] = node;
        cluster["found"]["routerBuild"] = router;
        let all = Report::of_cluster(&evidence(&cluster), DAY_MS).findings.into_iter();
        all.filter(|found| found.check == "builds").map(|found| (found.level, found.problem)).collect()
    };
    let warning = |start: &str| (Level::Warning, format!("{start}, so it is unfit for production"));
    assert_eq!(findings(Value::Null, Value::Null), []);
    assert_eq!(findings(build(false, false), Value::Null), [(Level::Ok, String::new())]);
    assert_eq!(
        findings(build(false, true), build(false, false)),
        [warning("the build of node 1 has test hooks")]
    );
    assert_eq!(
        findings(build(true, false), build(true, false)),
        [warning("the build of node 1, the router is unoptimized")]
    );
}

#[test]
fn embedded_routers_are_listed_and_need_urls_of_their_own() {
    let check = |second_url: Value| {
        let mut cluster = healthy();
        let node = |id: u64, url: Value| {
            let mut node = healthy()["found"]["nodes"][0].clone();
            node["router"] = json!({"node": id, "listen": "0.0.0.0:80", "url": url});
            node
        };
        cluster["found"]["nodes"] = json!([node(1, json!("http://a")), node(2, second_url)]);
        let mut findings = Report::of_cluster(&evidence(&cluster), DAY_MS).findings.into_iter();
        findings.find(|found| found.check == "embedded routers").unwrap()
    };
    let apart = check(Value::Null);
    assert_eq!((apart.level, &*apart.detail), (Level::Ok, "http://a in node 1, 0.0.0.0:80 in node 2"));
    assert_eq!(check(json!("http://a")).level, Warning);
}

#[test]
fn an_expiring_token_is_found_once_whether_or_not_the_meta_leader_or_the_caller_knows_it() {
    let now_ms = 60 * DAY_MS;
    let raised = json!([Kind::TOKEN_EXPIRING.warning("token shop", "", "")]);
    for (conditions, is_admin, expected) in [
        (json!([]), true, vec![Warning]),
        (raised.clone(), true, vec![Warning]),
        (raised, false, vec![Warning]),
        (json!([]), false, vec![]),
    ] {
        let mut cluster = healthy();
        cluster["status"]["conditions"] = conditions;
        let info =
            wire::TokenInfo { name: "shop".into(), expires_ms: Some(90 * DAY_MS), ..Default::default() };
        let tokens = is_admin.then(|| (TokenList { items: vec![Token::from(&info)] }, true));
        let findings = Report::of_cluster(&Evidence { tokens, ..evidence(&cluster) }, now_ms).findings;
        let levels: Vec<_> = findings.iter().filter(|it| it.check == "tokens").map(|it| it.level).collect();
        assert_eq!(levels, expected, "{findings:?}");
    }
}

#[test]
fn a_node_that_applies_too_slowly_is_a_warning() {
    let mut cluster = healthy();
    cluster["found"]["nodes"][0]["shardsBehind"] = json!([0, 3]);
    assert_eq!(problems(&evidence(&cluster)), [("shards".to_owned(), Warning)]);
}

#[test]
fn redundancy_passes_only_if_a_node_may_fail_for_this_router_too() {
    for (pointer, value, level, start) in [
        ("/status/spareNodes", json!(1), Level::Ok, "the verdict"),
        ("/status/spareNodes", json!(null), Level::Ok, "the verdict"),
        ("/status/spareNodes", json!(0), Warning, "the verdict"),
        ("/found/unreachable", json!([2]), Warning, "while the router cannot reach node 2"),
        ("/found/routerTls/certificates/0/expiresMs", json!(1), Warning, "while the router has an expired"),
    ] {
        let mut cluster = healthy();
        cluster["status"]["survives"] = json!("the verdict");
        cluster["status"]["spareNodes"] = json!(1);
        *cluster.pointer_mut(pointer).unwrap() = value;
        let findings = Report::of_cluster(&evidence(&cluster), DAY_MS).findings;
        let found = findings.iter().find(|found| found.check == "redundancy").unwrap();
        assert!(found.level == level && found.detail.starts_with(start), "{pointer}: {found:?}");
    }
}

#[test]
fn a_large_sled_node_is_told_to_convert() {
    let fixes = |engine: &str, gib: u64| -> Vec<String> {
        let mut cluster = healthy();
        cluster["status"]["nodes"][0]["bytes"] = json!(gib << 30);
        cluster["found"]["nodes"][0]["engine"] = json!(engine);
        cluster["found"]["nodes"][0]["engineCacheBytes"] = json!(64_u64 << 30);
        let findings = Report::of_cluster(&evidence(&cluster), DAY_MS).findings.into_iter();
        findings.filter(|found| found.level > Level::Ok).map(|found| found.fix).collect()
    };
    assert_eq!(fixes("sled", 6), ["run `borough cluster set-engine fjall`"]);
    assert!(fixes("sled", 4).is_empty() && fixes("fjall", 6).is_empty());
}

#[test]
fn the_latency_check_shows_round_trips_and_names_settings_for_a_slow_link() {
    let mut cluster = healthy();
    cluster["status"]["conditions"] = json!([]);
    for (node, zone) in ["a", "b", "c"].into_iter().enumerate() {
        cluster["status"]["nodes"][node]["zone"] = json!(zone);
    }
    let mut latency = |ms: u64| {
        cluster["found"]["nodes"][0]["roundTrips"] =
            json!([{"peer": 2, "ms": 10, "msMax": 333}, {"peer": 3, "ms": ms, "msMax": 333}]);
        let findings = Report::of_cluster(&evidence(&cluster), DAY_MS).findings;
        findings.into_iter().find(|found| found.check == "latency").unwrap()
    };
    let (far, too_far) = (latency(300), latency(420));
    assert_eq!((far.level, too_far.level), (Level::Ok, Warning));
    assert_eq!(
        far.detail,
        r#"round trips take 10 ms between zones "a" and "b", 300 ms between zones "a" and "c""#
    );
    assert!(too_far.fix.contains("heartbeat=450ms") && too_far.fix.contains("max=1800ms"), "{too_far:?}");
}

#[test]
fn reported_conditions_appear_once_even_if_their_kind_is_unknown() {
    let mut cluster = healthy();
    let newer = Condition { check: "newer".to_owned(), ..Kind::BACKUP_STALE.warning("cluster", "", "") };
    cluster["status"]["conditions"] = json!([newer, Kind::DISK_FULL.error("node 1", "", "")]);
    cluster["found"]["nodes"][0]["diskFull"] = json!(true);
    assert_eq!(problems(&evidence(&cluster)), [("disks".to_owned(), Error), ("newer".to_owned(), Warning)]);
}

#[test]
fn without_a_quorum_no_check_passes_and_no_remedy_needs_one() {
    let mut cluster = healthy();
    cluster["status"]["shards"][0]["state"] = json!("unavailable");
    for node in [1, 2] {
        cluster["status"]["nodes"][node]["state"] = json!("down");
    }
    let view: ClusterStatus = serde_json::from_value(cluster["status"].clone()).unwrap();
    let replicas = (1..=3).map(|node| crate::wire::ReplicaInfo { node, ..Default::default() }).collect();
    let meta = crate::wire::ShardInfo { replicas, ..Default::default() };
    cluster["status"]["conditions"] =
        json!(conditions::of_status(&view, &Default::default(), Some(&meta), DAY_MS));
    let old_leader = evidence(&cluster);
    let no_leader =
        Evidence { status: Err("timed out".into()), router_view: Some(view), ..old_leader.clone() };
    for (evidence, cause) in
        [(old_leader, "2 of its 3 nodes"), (no_leader, "node 2 (), node 3 (), and 1 of 1")]
    {
        let Report { ok, findings } = Report::of_cluster(&evidence, DAY_MS);
        assert!(!ok && findings[0].check == "status" && findings[0].problem.contains(cause), "{findings:?}");
        assert!(findings.iter().all(|found| found.level == Error && !found.fix.contains("cluster remove")));
    }
}

#[test]
fn each_fault_gives_exactly_its_finding() {
    assert_eq!(problems(&evidence(&healthy())), []);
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
        ("/found/dataFormat", json!(6), "data format", Error),
        ("/found/dataFormat", json!(7), "data format", Warning),
        ("/found/unreachable", json!([2]), "connectivity", Warning),
        ("/found/nodes/0/diskFull", json!(true), "disks", Error),
        ("/found/nodes/0/diskFullInSeconds", json!(80_000), "disks", Warning),
        ("/found/nodes/0/idempotency/windowSeconds", json!(7200), "retries", Warning),
        ("/found/nodes/0/idempotency/explicitLimit", json!(true), "retries", Warning),
        ("/found/nodes/0/idempotency/refusing", json!(true), "retries", Error),
        ("/found/nodes/0/clockOffsetMs", json!(-1400), "clocks", Warning),
        ("/found/routerClockMs", json!(2 * DAY_MS), "clocks", Error),
        ("/found/nodes/0/tls/exposed", json!(true), "exposure", Warning),
        ("/found/nodes/0/tls/certificates/0/expiresMs", json!(10 * DAY_MS), "certificates", Warning),
        ("/found/routerTls/certificates/0/expiresMs", json!(2 * DAY_MS), "certificates", Error),
        ("/expires", json!(null), "tokens", Warning),
        ("/required", json!(false), "tokens", Warning),
    ] {
        let mut cluster = healthy();
        *cluster.pointer_mut(pointer).unwrap() = value;
        assert_eq!(problems(&evidence(&cluster)), [(check.to_owned(), level)], "{pointer}");
    }
}

#[test]
fn a_machine_of_serve_gets_one_warning_with_its_own_commands() {
    let mut cluster = healthy();
    let certificates = ["cluster", "rest"].map(|usage| json!({"use": usage, "expiresMs": 10 * DAY_MS}));
    let tls = json!({"exposed": false, "serveAddress": "db1", "certificates": certificates});
    cluster["found"]["routerTls"] = tls.clone();
    cluster["found"]["nodes"][0]["tls"] = tls;
    let findings = Report::of_cluster(&evidence(&cluster), DAY_MS).findings;
    let found: Vec<_> = findings.iter().filter(|found| found.check == "certificates").collect();
    assert!(matches!(found[..], [one] if one.fix.contains("`borough invite db1 --renew")), "{found:?}");
}

#[test]
fn an_expired_https_certificate_is_named_instead_of_the_routers_address() {
    let unanswered = bare_evidence(Err("refused".into()), Err("refused".into()));
    let evidence = Evidence { router_certificate_expired: true, ..unanswered };
    let findings = Report::of_cluster(&evidence, DAY_MS).findings;
    assert!(findings[0].fix.contains("`borough cert renew`"), "{findings:?}");
}

#[test]
fn the_words_of_an_error_do_not_count() {
    for (error, certificate_expired, expected) in [
        ("reworded", Some(true), true),
        ("TLS handshake failed: the node's certificate has expired", None, false),
        ("timed out", None, false),
    ] {
        let evidence =
            Evidence { certificate_expired, ..bare_evidence(Err(error.into()), Err(error.into())) };
        let findings = Report::of_cluster(&evidence, DAY_MS).findings;
        assert_eq!(findings[0].problem.contains("node certificates have expired"), expected, "{findings:?}");
    }
}
