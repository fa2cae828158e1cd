//! Two of three nodes are destroyed under load.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{command, options, recover};
use crate::events::subscriptions::Queue;
use crate::operations::backups::Shell;

const WRITERS: usize = 8;
const ACCOUNTS: u64 = 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_sled() -> Result<()> {
    Box::pin(run("sled")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_fjall() -> Result<()> {
    Box::pin(run("fjall")).await
}

async fn populate(http: &Http, shell: &Shell) -> Result<()> {
    for name in ["ledger", "accounts", "members"] {
        http.create_collection(name, &json!({})).await?;
    }
    http.create_collection("notes", &json!({"sortKey": true, "defaultTtl": "36000s"})).await?;
    Queue::new(http, "jobs", json!({})).await?;
    shell.ok("index create members email --field email --unique --wait").await?;
    http.put("/v1/members/first", &json!({"email": "taken"})).key("once").expect(201).await?;
    http.put("/v1/notes/a/large", &json!({"text": "x".repeat(1_000_000)})).expect(201).await?;
    for id in 0..ACCOUNTS {
        http.put(&format!("/v1/accounts/{id}"), &json!({"balance": 0})).expect(201).await?;
    }
    Ok(())
}

/// Transfers that also queue a job, and members who compete for a few addresses.
async fn write(http: &Http, started: &AtomicU64, done: &AtomicU64) {
    loop {
        let n = started.fetch_add(1, Relaxed);
        let (from, to) = (n % ACCOUNTS, (n + 1 + n % 7) % ACCOUNTS);
        let transfer = json!({"ops": [
            {"collection": "ledger", "id": format!("{n}-a"), "put": {}},
            {"collection": "ledger", "id": format!("{n}-b"), "put": {}},
            {"collection": "accounts", "id": from.to_string(), "add": {"balance": -1}},
            {"collection": "accounts", "id": to.to_string(), "add": {"balance": 1}},
            {"collection": "jobs", "id": n.to_string(), "put": {}},
        ]});
        if http.post("/v1:transact", &transfer).expect(200).await.is_ok() {
            done.fetch_add(1, Relaxed);
        }
        drop(
            http.put(&format!("/v1/members/{}", n % 7), &json!({"email": (n % 11).to_string()})).send().await,
        );
    }
}

/// The `COLLECTION/ID` of the documents in a full export that are never overwritten.
async fn exported(shell: &Shell, flags: &str) -> Result<BTreeSet<String>> {
    let (mut keys, mut collection) = (BTreeSet::new(), String::new());
    let printed = shell.says(&format!("export --all{flags}"), r#"{"end":"#).await?;
    for line in printed.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        if let Some(name) = line["collection"]["name"].as_str() {
            name.clone_into(&mut collection);
        }
        keys.extend(line["record"]["id"].as_str().map(|id| format!("{collection}/{id}")));
    }
    Ok(keys)
}

async fn run(engine: &str) -> Result<()> {
    let mut old = Cluster::start(options(3, 3, 4, engine)).await?;
    let (http, shell, survivor) = (old.http(), Shell::new(&old, "unused"), old.nodes[0].data_dir.clone());
    populate(&http, &shell).await?;
    let notes = shell.ok("export notes --full").await?;
    let (started, done) = (AtomicU64::new(0), AtomicU64::new(0));
    let destroy = async {
        until(HEAL_LIMIT, "transfers", || async {
            ensure!(done.load(Relaxed) >= 60);
            Ok(())
        })
        .await?;
        old.nodes[1..].iter_mut().try_for_each(|node| node.kill())?;
        old.nodes[1..].iter().try_for_each(|node| std::fs::remove_dir_all(&node.data_dir).context("remove"))
    };
    tokio::select! {
        destroyed = destroy => destroyed?,
        _ = join_all((0..WRITERS).map(|_| write(&http, &started, &done))) => {}
    }

    // Transactions are left with their locks, which no stale read may wait for.
    let applied = exported(&shell, " --stale").await?;
    ensure!(applied.len() > 100, "{applied:?}");
    until(HEAL_LIMIT, "the remedy", || shell.fails("doctor", "borough recover")).await?;
    shell.fails(&command(&[&survivor]), "stop its node first").await?;
    old.nodes[0].kill()?;
    let recovered = recover(&old, "recovered", &[&survivor], " --json").await?;

    old.router.kill()?;
    old.nodes[0].launch().await?;
    old.router.launch().await?;
    let after_restart = until(HEAL_LIMIT, "stale reads", || exported(&shell, " --stale")).await?;
    check_eq!(applied.difference(&after_restart).next(), None::<&String>);
    shell.says("export members --stale", "taken").await?;
    let bounded = http.get("/v1/members/first").header("cache-control", "max-stale=3600");
    ensure!(bounded.header("borough-timeout-ms", "300").send().await?.status > 500, "its age is unknown");
    let elections = old.nodes[0].process()?.stderr();
    let elections = elections.rsplit("opened the data directory").next().unwrap_or_default();
    ensure!(elections.matches("starting an election").count() <= 5, "{elections}");

    let event: Value = serde_json::from_str(recovered.printed.lines().last().context("no output")?)?;
    check_eq!(
        (&event["event"], &event["transactions"]),
        (&json!("recovered"), &recovered.report["transactions"])
    );
    ensure!(recovered.list("shards").iter().all(|shard| shard["complete"] == false), "{event}");
    for member in ["missingRanges", "unreadable", "damage", "notes"] {
        check_eq!(recovered.report[member], json!([]));
    }
    check_eq!(
        recovered.halves()?.difference(&recovered.reported("written")).next(),
        None::<&String>,
        "{event}"
    );
    let balances = recovered.documents.values().filter_map(|account| account["balance"].as_i64());
    let partial = recovered.list("transactions").iter().filter(|found| found["partial"] == true).count();
    ensure!(balances.sum::<i64>().unsigned_abs() <= partial as u64, "{event}");

    let new = Cluster::start(options(1, 1, 3, engine)).await?;
    let (http, shell) = (new.http(), Shell::new(&new, &recovered.backup));
    shell.says("restore --from @", "restored subscription jobs").await?;
    let restored = exported(&shell, "").await?;
    check_eq!(restored, recovered.documents.keys().cloned().collect::<BTreeSet<_>>());
    check_eq!(after_restart.difference(&restored).next(), None::<&String>);
    ensure!(shell.ok("export notes --full").await? == notes, "the bytes or the expiry differ");
    let jobs = restored.iter().filter(|key| key.starts_with("jobs/")).count();
    check_eq!(Queue::at(&http, "jobs").backlog("events").await?, jobs as u64);
    http.put("/v1/members/first", &json!({"email": "taken"})).key("once").expect(201).await?;
    if recovered.list("conflicts").is_empty() {
        http.put("/v1/members/twin", &json!({"email": "taken"})).expect(409).await?;
        shell.ok("cluster check --indexes").await?;
    }
    Ok(())
}
