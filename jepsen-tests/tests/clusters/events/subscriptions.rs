//! Subscriptions on a real cluster, through REST, the Rust client and the command line.

#![expect(clippy::indexing_slicing, reason = "a field that JSON lacks is null, not a panic")]

mod clock;
mod definitions;
mod delivery;
#[path = "../../../../client/examples/job_queue/job_queue.rs"]
mod job_queue;
mod jobs;
mod limits;
mod worker;

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

const HELD_BYTES_MAX: u64 = 4 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn contract() -> Result<()> {
    let env = [("BYTES_MAX", 1 << 16), ("HELD_BYTES_MAX", HELD_BYTES_MAX)]
        .map(|(name, bytes)| (format!("BOROUGH_LIMITS__CHANGES_{name}"), bytes.to_string()))
        .into();
    // With one replica, stopping a node takes some of the shards down.
    let mut cluster =
        Cluster::start(Options { nodes: 2, shards: 4, replicas: 1, env, ..Options::failover() }).await?;
    let (http, mut cases) = (&cluster.http(), Cases::new());
    let client = &http.rust_client().build()?;
    cases.run("leases", delivery::leases(http)).await;
    cases.run("every kind of change", delivery::kinds(http)).await;
    cases.run("seeks", delivery::seeks(http)).await;
    cases.run("definitions", definitions::lifecycle(http)).await;
    cases.run("bad input", Box::pin(definitions::bad_input(http))).await;
    cases.run("commands", definitions::commands(http)).await;
    cases.run("the example", job_queue::run(client)).await;
    cases.run("workers", worker::run(http, client)).await;
    cases.run("dead letters", delivery::dead_letters(http)).await;
    cases.run("indexed dead letters", delivery::indexed_dead_letters(http)).await;
    cases.run("delayed jobs", Box::pin(jobs::delayed(&cluster))).await;
    cases.run("times that are none", Box::pin(jobs::unreadable_times(http))).await;
    cases.run("unstarted jobs", Box::pin(jobs::unstarted(http, client))).await;
    cases.run("a worker delays a retry", jobs::worker(http, client)).await;
    cases.run("redriving", Box::pin(jobs::redrive(http))).await;
    cases.run("a full backlog drops", limits::drops(&cluster)).await;
    cases.run("a full backlog refuses", limits::refuses(http)).await;
    cases.run("a full backlog admits removals", Box::pin(limits::removals(http))).await;
    cases.run("idle pulls", delivery::idle(&cluster)).await;
    cases.run("fairness, and a shard that is down", limits::shards(&mut cluster)).await;
    cases.finish().with_context(|| cluster.logs(10))?;
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

/// A collection and a subscription of the same name.
pub struct Queue<'a> {
    http: &'a Http,
    name: &'a str,
    path: String,
}

impl<'a> Queue<'a> {
    pub async fn new(http: &'a Http, name: &'a str, mut options: Value) -> Result<Self> {
        http.create_collection(name, &json!({})).await?;
        if let Some(dead) = options["deadLetters"].as_str() {
            http.create_collection(dead, &json!({"sortKey": true})).await?;
        }
        options["collection"] = name.into();
        // Tests need not wait for retries.
        if options["retryDelay"].is_null() {
            options["retryDelay"] = "0s".into();
        }
        let queue = Self::at(http, name);
        http.put(&queue.path, &options).expect(201).await?;
        Ok(queue)
    }

    /// One that exists already, or that a restore creates.
    pub fn at(http: &'a Http, name: &'a str) -> Self {
        Self { http, name, path: format!("/admin/v1/subscriptions/{name}") }
    }

    pub async fn add(&self, id: &str, n: impl Into<Value>) -> Result<()> {
        let answer =
            self.http.put(&format!("/v1/{}/{id}", self.name), &json!({"n": n.into()})).send().await?;
        ensure!(answer.status < 300, "{answer}");
        Ok(())
    }

    fn call(&self, method: &str, mut body: Value) -> Call<'a> {
        body["subscription"] = self.name.into();
        self.http.post(&format!("/v1/{}:{method}", self.name), &body)
    }

    async fn items(&self, method: &str, body: Value) -> Result<Vec<Value>> {
        self.call(method, body).expect(200).await?.json()?["items"].as_array().cloned().context("items")
    }

    /// Waits for `count` events.
    pub async fn take(&self, count: usize) -> Result<Vec<Value>> {
        let mut items = Vec::new();
        while items.len() < count {
            let more = self
                .items("pull", json!({"max": count - items.len(), "lease": "10m", "wait": "20s"}))
                .await?;
            ensure!(!more.is_empty(), "only {} of {count} events arrived", items.len());
            items.extend(more);
        }
        Ok(items)
    }

    /// Returns the statuses.
    pub async fn acknowledge(&self, items: &[Value]) -> Result<Vec<Value>> {
        Ok(each(&self.items("acknowledge", json!({"ackIds": each(items, "/ackId")})).await?, "/status"))
    }

    pub async fn extend(&self, items: &[Value], lease: &str) -> Result<Vec<Value>> {
        Ok(each(
            &self.items("extendLease", json!({"ackIds": each(items, "/ackId"), "lease": lease})).await?,
            "/status",
        ))
    }

    /// Returns the number of events afterwards.
    async fn seek(&self, body: Value) -> Result<Value> {
        Ok(self.http.post(&format!("{}:seek", self.path), &body).expect(200).await?.json()?["backlog"]["events"].take())
    }

    pub async fn backlog(&self, member: &str) -> Result<u64> {
        self.http.get(&self.path).expect(200).await?.json()?["backlog"][member].as_u64().context("backlog")
    }

    pub async fn wait_at_most(&self, member: &str, max: u64) -> Result<()> {
        until(HEAL_LIMIT, member, || async {
            let found = self.backlog(member).await?;
            ensure!(found <= max, "{found}");
            Ok(())
        })
        .await
    }
}

pub fn each(items: &[Value], pointer: &str) -> Vec<Value> {
    items.iter().map(|item| item.pointer(pointer).cloned().unwrap_or_default()).collect()
}

/// What [`Queue::add`] wrote.
pub fn numbers(items: &[Value]) -> Vec<Value> {
    each(items, "/event/data/document/n")
}
