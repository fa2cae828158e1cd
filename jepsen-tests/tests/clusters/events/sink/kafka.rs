//! The Kafka sink against librdkafka's mock cluster, which kcat runs and reads back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::Cluster;
use jepsen_tests::cluster::process::Process;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::receiver::terminate_tls;
use super::{
    IDS, allow_one_attempt, check_rounds, closed_port, drained, logged, outlast, start, worker,
    worker_with_lease,
};
use crate::events::watch::write_round;
use crate::external::stdout;

/// Their lengths cover every remainder of the hash function's word size.
const KEYS: [&str; 8] =
    ["abc", "abcd", "abcde", "abcdef", "ü", "日本語", "user-12345678", "0198c0de-7a11-7000-8000"];

/// Starts three brokers with the topic `user-events`, and returns the address of one.
async fn start_brokers(dir: &Path) -> Result<(Process, String)> {
    // kcat requires `-b`, and the mock cluster replaces it.
    let args =
        ["-C", "-t", "user-events", "-b", "127.0.0.1:0", "-X", "test.mock.num.brokers=3"].map(str::to_owned);
    let kcat = Process::start_as(Some(Path::new("kcat")), "kafka", dir, &args, &[])?;
    logged(&kcat, "Reached end of topic").await?;
    let log = kcat.stderr();
    let first = log.split("replaced with ").nth(1).and_then(|list| list.split(',').next());
    Ok((kcat, first.context("no broker address")?.to_owned()))
}

fn sink(broker: &str, topic: &str) -> String {
    format!("[[kafka]]\nsubscription = 'out'\nbrokers = ['{broker}']\ntopic = '{topic}'\n")
}

/// The brokers advertise plain ports, so only the first connection can use TLS.
async fn check_connection_errors(cluster: &Cluster, broker: &str) -> Result<()> {
    let mut tasks = tokio::task::JoinSet::new();
    let proxy = terminate_tls(cluster.dir(), broker.parse()?, &mut tasks).await?;
    for (settings, text) in
        [("tls = true", "UnknownIssuer"), ("tls = true\nca = 'receiver.crt'", "Kafka has no topic absent")]
    {
        let refused = worker(cluster, "refused", &(sink(&proxy.to_string(), "absent") + settings))?;
        logged(&refused, text).await?;
    }
    Ok(())
}

fn read(broker: &str, topic: &str) -> Result<Vec<Value>> {
    let lines =
        stdout(Command::new("timeout").args(["60", "kcat", "-CeqJ", "-o", "0", "-b", broker, "-t", topic]))?;
    Ok(lines.lines().map(serde_json::from_str).collect::<Result<_, _>>()?)
}

fn header<'a>(record: &'a Value, name: &str) -> Option<&'a str> {
    record["headers"].as_array()?.chunks(2).find(|pair| pair[0] == name)?[1].as_str()
}

fn rounds(records: &[Value]) -> impl Iterator<Item = (String, u64)> {
    records.iter().filter_map(|record| {
        let document: Value = serde_json::from_str(record["payload"].as_str()?).ok()?;
        Some((record["key"].as_str()?.to_owned(), document["round"].as_u64()?))
    })
}

fn partitions(records: &[Value]) -> BTreeSet<(&str, u64)> {
    records.iter().filter_map(|record| record["key"].as_str().zip(record["partition"].as_u64())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kcat: .ci/full kafka"]
async fn records_arrive_in_order_in_the_partition_of_their_key() -> Result<()> {
    let cluster = start().await?;
    let (http, (kafka, broker)) = (&cluster.http(), start_brokers(cluster.dir()).await?);
    let config = sink(&broker, "user-events") + "tombstones = true\ntimeout = '3s'";
    write_round(http, "users", IDS, 0).await?;
    check_connection_errors(&cluster, &broker).await?;

    kafka.signal(Signal::SIGSTOP)?;
    let mut first = worker(&cluster, "first", &config)?;
    logged(&first, "Kafka did not answer").await?;
    kafka.signal(Signal::SIGCONT)?;
    logged(&first, "deliveries succeed again").await?;
    let second = worker(&cluster, "second", &config)?;
    write_round(http, "users", IDS, 1).await?;
    first.kill()?;
    write_round(http, "users", IDS, 2).await?;
    for key in KEYS {
        http.put(&format!("/v1/users/{key}"), &json!({})).expect(201).await?;
    }
    http.delete("/v1/users/abc").expect(204).await?;
    let large = json!({"id": "abcd", "text": "x".repeat(600_000)});
    let etag = http.put("/v1/users/abcd", &large).expect(200).await?.etag()?;
    drained(&cluster).await.with_context(|| second.log_tail(5))?;

    let records = read(&broker, "user-events")?;
    check_rounds(rounds(&records))?;
    let last: BTreeMap<_, _> =
        records.iter().filter_map(|record| Some((record["key"].as_str()?, record))).collect();
    check_eq!(
        (&last["abc"]["payload"], header(last["abc"], "ce_type")),
        (&Value::Null, Some("borough.document.deleted"))
    );
    check_eq!(
        ["ce_specversion", "ce_etag", "content-type"].map(|name| header(last["abcd"], name)),
        ["1.0", etag.as_str(), "application/json"].map(Some)
    );
    ensure!(
        last["abcd"]["payload"].as_str() == Some(large.to_string().as_str()),
        "the large document differs"
    );

    // librdkafka's Java-compatible partitioner is the reference.
    let keys = cluster.dir().join("keys");
    std::fs::write(&keys, last.keys().flat_map(|&key| [key, ":x\n"]).collect::<String>())?;
    let produce =
        ["60", "kcat", "-Pl", "-K:", "-X", "topic.partitioner=murmur2", "-b", &broker, "-t", "reference"];
    stdout(Command::new("timeout").args(produce).arg(keys))?;
    check_eq!(partitions(&records), partitions(&read(&broker, "reference")?));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs kcat: .ci/full kafka"]
async fn an_outage_makes_no_dead_letters() -> Result<()> {
    let cluster = start().await?;
    let (http, (kafka, broker)) = (&cluster.http(), start_brokers(cluster.dir()).await?);
    allow_one_attempt(&cluster).await?;
    let config = sink(&broker, "user-events") + "timeout = '2s'";
    write_round(http, "users", IDS, 0).await?;
    outlast(&cluster, &sink(&broker, "absent"), "Kafka has no topic", IDS).await?;
    let closed = closed_port()?;
    outlast(
        &cluster,
        &sink(&closed.local_addr()?.to_string(), "user-events"),
        "cannot connect to Kafka",
        IDS,
    )
    .await?;

    // The brokers stop answering on connections that are open.
    let running = worker_with_lease(&cluster, "running", "10m", &config)?;
    drained(&cluster).await?;
    kafka.signal(Signal::SIGSTOP)?;
    write_round(http, "users", IDS, 1).await?;
    write_round(http, "users", IDS, 2).await?;
    logged(&running, "Kafka did not answer").await?;
    kafka.signal(Signal::SIGCONT)?;
    drained(&cluster).await?;
    logged(&running, "deliveries succeed again").await?;

    check_eq!(http.get("/v1/letters").expect(200).await?.json()?["items"], json!([]));
    check_rounds(rounds(&read(&broker, "user-events")?))
}
