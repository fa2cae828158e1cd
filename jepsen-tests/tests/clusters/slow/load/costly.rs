//! One caller repeats the costliest legal requests on three nodes, while another one works.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

use std::cell::Cell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::error::ProblemType;
use futures::future::try_join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, indexes};
use serde_json::{Map, Value, json};

use crate::operations::monitoring::env;

/// The connections on which the costly requests arrive.
const SENDERS: usize = 3;
const MEMORY_BYTES_MAX: u64 = 1 << 30;
const TRANSACT: &str = "/v1/partitions/eve:transact";

fn all_of(comparison: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..64).map(comparison)).join(" AND ")
}

fn patterns() -> String {
    all_of(|n| format!(r#"t NOT LIKE "%a_{n}%""#))
}

/// 64 paths that lead to the same array.
fn spellings() -> String {
    let steps = |bits: usize| String::from_iter((0..6).map(|bit| ["[]", "[0]"][(bits >> bit) & 1]));
    all_of(|bits| format!("NOT .a{}[]:2", steps(bits)))
}

fn times(count: usize, collection: &str, mut op: Value) -> Value {
    op["collection"] = collection.into();
    json!({"ops": vec![op; count]})
}

/// Also returns an id in each shard.
async fn start() -> Result<(Cluster, Vec<String>)> {
    let options = Options { shards: 2, env: env(&[("BOROUGH_THREADS", "2")]), ..Options::steady() };
    let cluster = Box::pin(Cluster::start(options)).await?;
    let others = cluster.ids_by_shard("other", 1).await?.into_values().flatten().collect();
    let http = &cluster.http();
    let (numbers, text) = (json!(vec![1; 500_000]), json!({"t": "a".repeat(1_000_000), "u": "x"}));
    let deep = (0..55).fold(numbers.clone(), |inner, _| Value::from_iter([("a", inner)]));
    let arrays = json!({"a": [[[[[[numbers]]]]]]});
    let documents =
        [("texts", text.clone()), ("unique", text), ("deep", deep), ("arrays", arrays), ("small", json!({}))];
    for (collection, document) in documents {
        http.create_collection(collection, &json!({})).await?;
        if collection == "unique" {
            indexes::create(http, collection, "u", &json!({"fields": [{"field": "u"}], "unique": true}))
                .await?;
        }
        http.put(&format!("/v1/{collection}/eve"), &document).expect(201).await?;
    }
    Ok((cluster, others))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_name_the_setting_and_change_nothing() -> Result<()> {
    let (cluster, others) = Box::pin(start()).await?;
    let http = &cluster.http();
    // Commas count as elements but take no time, so no step outlasts its timeout on a busy machine.
    let commas = json!({"some": [",".repeat(200_000)], "many": [",".repeat(600_000)], "u": "y"});
    for collection in ["texts", "unique"] {
        http.put(&format!("/v1/{collection}/commas"), &commas).expect(201).await?;
    }
    let costly = json!({"collection": "texts", "id": "commas", "update": {"remove": {"many": [1]}}});
    // The refusing shard is the coordinator or a participant.
    for (other, position) in others.iter().flat_map(|other| [(other, 0), (other, 1)]) {
        let mut ops = vec![json!({"collection": "small", "id": other, "put": {}})];
        ops.insert(position, costly.clone());
        let problem =
            http.post("/v1:transact", &json!({"ops": ops})).refused(ProblemType::WriteTooCostly).await?;
        ensure!(problem.detail.contains("limits.request-work-max"), "{problem:?}");
        check_eq!(problem.op, Some(position as u32));
        check_eq!(http.document(&format!("/v1/small/{other}")).await?, None::<Value>);
    }
    // Unique values make each item a log entry of its own.
    for collection in ["texts", "unique"] {
        let writes = json!({"writes": vec![json!({"update": {"id": "commas", "remove": {"some": [1]}}}); 4]});
        let items = http.post(&format!("/v1/{collection}:batchWrite"), &writes).expect(200).await?.json()?;
        check_eq!(
            [0, 1, 2, 3].map(|item| items["items"][item]["status"].clone()),
            [200, 200, 400, 400].map(Value::from)
        );
    }
    for (filter, expected) in [(patterns(), 2), (format!("NOT ({})", patterns()), 0)] {
        let query = json!({"filter": filter, "scan": true, "fields": ["u"]});
        let page = http.post("/v1/texts:query", &query).expect(200).await?.json()?;
        check_eq!(page["items"].as_array().map(Vec::len), Some(expected));
    }
    Ok(())
}

/// Paths and bodies.
fn costliest() -> Vec<(&'static str, Value)> {
    let (down, list) = (".a".repeat(55), vec!["1"; 450].join(","));
    let check = |condition: String| json!({"check": true, "if": condition});
    let set = Map::from_iter((0..64).map(|n| (format!("{down}[{}]", 9000 + n), json!(1))));
    let key = json!({"collection": "deep", "id": "eve", "fields": [format!("{down}[]")]});
    let lists = Map::from_iter((0..16).map(|n| (format!("list{n}"), json!(vec![1; 1000]))));
    vec![
        (TRANSACT, times(50, "small", json!({"update": {"addToSet": lists}}))),
        (TRANSACT, times(100, "arrays", check(spellings()))),
        (TRANSACT, times(100, "texts", check(patterns()))),
        (TRANSACT, times(50, "unique", json!({"patch": {}, "if": patterns()}))),
        (TRANSACT, times(100, "deep", check(all_of(|n| format!("{down}[{n}] = 1"))))),
        (TRANSACT, times(50, "deep", json!({"update": {"set": set}}))),
        (TRANSACT, times(100, "small", check(all_of(|_| format!("n NOT IN ({list})"))))),
        (TRANSACT, times(20, "arrays", json!({"get": true, "if": spellings()}))),
        ("/v1/arrays:query", json!({"filter": spellings(), "scan": true})),
        ("/v1:batchGet", json!({"keys": vec![key; 20]})),
    ]
}

async fn elections(cluster: &Cluster) -> Result<Vec<Option<f64>>> {
    try_join_all(cluster.nodes.iter().map(|node| node.metric("borough_elections_total"))).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by .ci/full release: a debug build takes longer than a request may to parse these"]
async fn the_costliest_requests_stop_no_server() -> Result<()> {
    let (mut cluster, others) = Box::pin(start()).await?;
    let (http, members) = (&cluster.http(), cluster.members(HEAL_LIMIT).await?);
    cluster.wait_even(&members, HEAL_LIMIT).await?;
    let (before, requests, is_over) = (elections(&cluster).await?, costliest(), Cell::new(false));
    let costly = async {
        for (path, body) in &requests {
            // Writes end by their budget, and reads by their deadline.
            let is_read = *path != TRANSACT || body["ops"][0]["get"] == true;
            let timeout = if is_read { "2000" } else { "60000" };
            let sent =
                (0..SENDERS).map(|_| http.post(path, body).header("borough-timeout-ms", timeout).send());
            for answer in try_join_all(sent).await? {
                if is_read {
                    ensure!([200, 400, 503].contains(&answer.status), "{}: {}", answer.what, answer.status);
                } else if answer.status != 200 {
                    answer.refused_as(&[ProblemType::WriteTooCostly, ProblemType::Overloaded])?;
                }
            }
        }
        is_over.set(true);
        anyhow::Ok(())
    };
    let ordinary = async {
        let (increment, mut slowest) =
            (json!({"add": {"n": 1}, "orCreate": {}, "if": "n > 0"}), Duration::ZERO);
        for other in others.iter().cycle().take_while(|_| !is_over.get()) {
            let (path, start) = (format!("/v1/small/{other}"), Instant::now());
            let answer = http.post(&format!("{path}:update"), &increment).send().await?;
            ensure!([200, 201].contains(&answer.status), "{}: {}", answer.what, answer.status);
            http.get(&path).expect(200).await?;
            slowest = slowest.max(start.elapsed());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        println!("the slowest ordinary write and read took {slowest:?}");
        anyhow::Ok(())
    };
    futures::future::try_join(Box::pin(costly), Box::pin(ordinary)).await.with_context(|| cluster.logs(5))?;
    check_eq!(elections(&cluster).await?, before);
    for pid in cluster.nodes.iter().map(|node| node.pid()).chain([cluster.router.pid()]) {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", pid.context("a process has exited")?))?;
        let kib =
            status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).context("no VmHWM")?;
        println!("a process needed {kib} KiB");
        ensure!(kib.parse::<u64>()? << 10 < MEMORY_BYTES_MAX, "a process needed {kib} KiB");
    }
    cluster.ends_are_explained()
}
