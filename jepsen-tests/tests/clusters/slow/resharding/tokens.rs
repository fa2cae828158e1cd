//! What a client holds stays valid across a split and a merge.
//!
//! The cases run concurrently, each in its own collection, and share one split of the only shard and one merge.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use borough_backup::{BackupOptions, Point, Storage, Worker, connect, read_documents};
use borough_proto::data::document::parse_etag;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::headers;
use futures::future::{LocalBoxFuture, try_join_all};
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, indexes, replicas, reshard};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};
use tokio::sync::Barrier;

use super::{count, one_shard, shards};
use crate::events::subscriptions::Queue;
use crate::events::watch::{drain, record, write_round};

/// Enough for both halves to have some.
const DOCUMENTS: usize = 16;
/// The split and the merge.
const STEPS: Range<u64> = 0..2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_stays_valid_across_a_split_and_a_merge() -> Result<()> {
    // Tests share the machine, so a backup's cut may take long.
    let cluster = &one_shard(3, &[("BOROUGH_LIMITS__CUT_HOLD_MAX", "2s")]).await?;
    let http = &cluster.http();
    let steps = &Steps::new(http, 9);
    let cases: [(&str, LocalBoxFuture<'_, Result<()>>); 9] = [
        ("ETags", Box::pin(etags(http, steps))),
        ("session tokens", Box::pin(sessions(http, steps))),
        ("page tokens and counts", Box::pin(pages(http, steps))),
        ("feed tokens", Box::pin(feeds(http, steps))),
        ("ack ids", Box::pin(ack_ids(http, steps))),
        ("idempotency keys", Box::pin(keys(http, steps))),
        ("unique values", Box::pin(unique_values(http, steps))),
        ("TTL", Box::pin(expiry(http, steps))),
        ("backup chain", Box::pin(backup_chain(cluster, steps))),
    ];
    let cases = cases.map(|(name, case)| async move { case.await.context(name) });
    try_join_all(cases).await.with_context(|| cluster.logs(10))?;
    indexes::verify(cluster).await?;
    let equal = replicas::compare(cluster).await?;
    ensure!(equal.is_valid(), "{equal}");
    check_eq!(http.faults(), [""; 0]);
    Ok(())
}

/// Splits one shard, or merges two, once every case has asked for it.
pub struct Steps<'a> {
    http: &'a Http,
    barrier: Barrier,
}

impl<'a> Steps<'a> {
    pub fn new(http: &'a Http, cases: usize) -> Self {
        Self { http, barrier: Barrier::new(cases) }
    }

    async fn next(&self) -> Result<()> {
        self.next_after(async { Ok(()) }).await
    }

    /// Does `last` immediately before the step.
    async fn next_after(&self, last: impl Future<Output = Result<()>>) -> Result<()> {
        self.barrier.wait().await;
        last.await?;
        if self.barrier.wait().await.is_leader() {
            let old = shards(self.http).await?;
            let new = reshard::run(self.http, old[0], old.len() > 1).await?;
            until(HEAL_LIMIT, "the router to use the new shards", || async {
                let answer = self.http.get("/v1/users/absent").expect(404).await?;
                ensure!(new.contains(&answer.need(headers::SHARD)?.parse()?), "{:?}", answer.headers);
                Ok(())
            })
            .await?;
        }
        self.barrier.wait().await;
        Ok(())
    }
}

pub async fn etags(http: &Http, steps: &Steps<'_>) -> Result<()> {
    http.create_collection("tagged", &json!({})).await?;
    let mut etags = BTreeMap::new();
    for path in (0..DOCUMENTS).map(|id| format!("/v1/tagged/{id}")) {
        let etag = http.put(&path, &json!({})).expect(201).await?.etag()?;
        etags.insert(path, etag);
    }
    for _ in STEPS {
        steps.next().await?;
        let highest = etags.values().map(|etag| parse_etag(etag)).max().context("no ETags")?;
        for (path, etag) in &mut etags {
            check_eq!(http.get(path).expect(200).await?.etag()?, *etag);
            let replace = || http.put(path, &json!({})).header("if-match", etag);
            let new = replace().expect(200).await?.etag()?;
            ensure!(parse_etag(&new) > highest, "a version may repeat: {new} is not above {highest:x?}");
            replace().expect(412).await?;
            *etag = new;
        }
    }
    Ok(())
}

async fn sessions(http: &Http, steps: &Steps<'_>) -> Result<()> {
    http.create_collection("seen", &json!({})).await?;
    let mut token =
        http.put("/v1/seen/first", &json!({})).expect(201).await?.need(headers::SESSION)?.to_owned();
    for round in STEPS.start..=STEPS.end {
        let paths = || (0..DOCUMENTS).map(|id| format!("/v1/seen/{round}-{id}"));
        for path in paths() {
            let written = http.put(&path, &json!({})).header(headers::SESSION, &token).expect(201).await?;
            written.need(headers::SESSION)?.clone_into(&mut token);
        }
        if STEPS.contains(&round) {
            steps.next().await?;
        }
        for path in paths() {
            http.get(&path).header(headers::SESSION, &token).expect(200).await?;
        }
    }
    Ok(())
}

/// Pages of one document give a token for every position, including the boundary between two shards.
async fn pages(http: &Http, steps: &Steps<'_>) -> Result<()> {
    http.create_collection("listed", &json!({})).await?;
    indexes::create(http, "listed", "n", &json!({"fields": [{"field": "n", "type": "number"}]})).await?;
    for id in 0..DOCUMENTS {
        http.put(&format!("/v1/listed/{id}"), &json!({"n": id % 4})).expect(201).await?;
    }
    let mut remainders = Vec::new();
    for _ in STEPS {
        for query in ["", "orderBy=n&", "orderBy=n%20desc&"] {
            let path = format!("/v1/listed?{query}");
            let pages = walk(http, &format!("{path}pageSize=1"), "").await?;
            check_eq!(items(&pages).len(), DOCUMENTS, "{path}");
            remainders
                .extend((0..pages.len()).map(|at| (path.clone(), pages[at].0.clone(), items(&pages[at..]))));
        }
        steps.next().await?;
        for (path, token, rest) in &remainders {
            check_eq!(items(&walk(http, &format!("{path}pageSize=7"), token).await?), *rest, "{path}{token}");
        }
        check_eq!(count(http, "listed", "").await?, DOCUMENTS as u64);
        check_eq!(count(http, "listed", "filter=n%3D1").await?, DOCUMENTS as u64 / 4);
    }
    Ok(())
}

/// The token that a page was requested with, and its items.
type Page = (String, Vec<Value>);

async fn walk(http: &Http, path: &str, token: &str) -> Result<Vec<Page>> {
    let (mut pages, mut next) = (Vec::new(), Some(token.to_owned()));
    while let Some(token) = next {
        let page = http.get(&format!("{path}&pageToken={token}")).expect(200).await?.json()?;
        next = page["nextPageToken"].as_str().map(str::to_owned);
        pages.push((token, page["items"].as_array().context("no items")?.clone()));
        ensure!(pages.len() <= 2 * DOCUMENTS, "{path} does not end");
    }
    Ok(pages)
}

fn items(pages: &[Page]) -> Vec<Value> {
    pages.iter().flat_map(|(_, items)| items.clone()).collect()
}

async fn feeds(http: &Http, steps: &Steps<'_>) -> Result<()> {
    const PATH: &str = "/v1/fed:watch?pageSize=7";
    // Each token, and the first round that follows it.
    let mut tokens = vec![(record(http, "fed").await?, 0)];
    let mut rounds = 0;
    for _ in STEPS {
        // A token that is up to date, and one that is a round behind.
        for _ in 0..2 {
            write_round(http, "fed", DOCUMENTS, rounds).await?;
            rounds += 1;
            tokens.push((drain(http, PATH, &tokens[0].0).await?.1, rounds));
        }
        steps.next().await?;
        write_round(http, "fed", DOCUMENTS, rounds).await?;
        rounds += 1;
        for (token, first) in &tokens {
            has_rounds(&drain(http, PATH, token).await?.0, *first..rounds)
                .with_context(|| format!("from round {first}"))?;
        }
        has_rounds(&drain(http, &format!("{PATH}&from=oldest"), "").await?.0, 0..rounds)
            .context("from=oldest")?;
    }
    Ok(())
}

/// Every document has one event for each of `rounds`, in order.
fn has_rounds(events: &[Value], rounds: Range<u64>) -> Result<()> {
    for id in (0..DOCUMENTS).map(|id| id.to_string()) {
        let own = events.iter().filter(|event| event["subject"] == id);
        let found: Vec<_> = own.filter_map(|event| event["data"]["document"]["round"].as_u64()).collect();
        check_eq!(found, Vec::from_iter(rounds.clone()), "the events of {id}");
    }
    Ok(())
}

async fn ack_ids(http: &Http, steps: &Steps<'_>) -> Result<()> {
    let queue = Queue::new(http, "jobs", json!({})).await?;
    for round in STEPS {
        for id in 0..2 * DOCUMENTS {
            queue.add(&id.to_string(), round).await?;
        }
        let leased = queue.take(DOCUMENTS).await?;
        steps.next().await?;
        // If the leases had been lost, some of their events would come again here.
        let waiting = queue.take(DOCUMENTS).await?;
        for events in [leased, waiting] {
            check_eq!(queue.acknowledge(&events).await?, [200; DOCUMENTS]);
        }
        queue.wait_at_most("events", 0).await?;
    }
    Ok(())
}

pub async fn keys(http: &Http, steps: &Steps<'_>) -> Result<()> {
    http.create_collection("keyed", &json!({})).await?;
    write_round(http, "keyed", DOCUMENTS, 0).await?;
    let send = async |round: u64| {
        let add = |id: usize| json!({"collection": "keyed", "id": id.to_string(), "add": {"round": 1}});
        let mut requests = vec![
            http.post("/v1/keyed", &json!({})),
            http.post("/v1:transact", &json!({"ops": (0..DOCUMENTS).map(add).collect::<Value>()})),
        ];
        requests.extend(
            (0..DOCUMENTS).map(|id| http.post(&format!("/v1/keyed/{id}:add"), &json!({"add": {"round": 1}}))),
        );
        let mut etags = Vec::new();
        for (number, request) in requests.into_iter().enumerate() {
            let answer = request.key(&format!("{round}-{number}")).send().await?;
            ensure!(answer.status < 300, "{answer}");
            etags.push(answer.header("etag").map(str::to_owned));
        }
        Ok(etags)
    };
    let mut first = Vec::new();
    for round in STEPS {
        first.push(send(round).await?);
        let documents = http.document("/v1/keyed?pageSize=100").await?;
        steps.next().await?;
        for (round, etags) in (0..).zip(&first) {
            check_eq!(send(round).await.context("a retry")?, *etags, "a retry");
        }
        check_eq!(http.document("/v1/keyed?pageSize=100").await?, documents);
    }
    Ok(())
}

async fn unique_values(http: &Http, steps: &Steps<'_>) -> Result<()> {
    http.create_collection("members", &json!({})).await?;
    indexes::create(http, "members", "email", &json!({"fields": [{"field": "email"}], "unique": true}))
        .await?;
    let owner = |round: u64, email: usize| format!("/v1/members/{round}-{email}");
    let claim = |round, email| http.put(&owner(round, email), &json!({"email": format!("e{email}")}));
    for email in 0..DOCUMENTS {
        claim(0, email).expect(201).await?;
    }
    for round in STEPS {
        steps.next().await?;
        for email in 0..DOCUMENTS {
            claim(round + 1, email).refused(ProblemType::UniqueViolation).await?;
            http.delete(&owner(round, email)).expect(204).await?;
            claim(round + 1, email).expect(201).await?;
        }
    }
    Ok(())
}

async fn expiry(http: &Http, steps: &Steps<'_>) -> Result<()> {
    let start = record(http, "timed").await?;
    http.put("/v1/timed/long?ttl=3600s", &json!({})).expect(201).await?;
    let expires =
        async || anyhow::Ok(http.get("/v1/timed/long").expect(200).await?.need(headers::EXPIRES)?.to_owned());
    let before = expires().await?;
    for round in STEPS {
        let short = http.put(&format!("/v1/timed/{round}?ttl=3s"), &json!({}));
        steps.next_after(async { short.expect(201).await.map(drop) }).await?;
        check_eq!(expires().await?, before);
        // The event shows that the document was removed, and not only hidden.
        until(HEAL_LIMIT, "the expiry", || async {
            let events = drain(http, "/v1/timed:watch?", &start).await?.0;
            let expired = events.iter().filter(|event| event["type"] == "borough.document.expired");
            check_eq!(expired.count() as u64, round + 1);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn backup_chain(cluster: &Cluster, steps: &Steps<'_>) -> Result<()> {
    let (http, dir) = (&cluster.http(), cluster.dir().join("backup"));
    http.create_collection("saved", &json!({})).await?;
    std::fs::create_dir(&dir)?;
    let (storage, connection) =
        (Storage::directory(&dir)?, connect(cluster.seeds(), None, None, HEAL_LIMIT)?);
    let mut worker = Worker::new(&connection.client, &storage, BackupOptions::default(), &|_| ());
    Box::pin(worker.run()).await?;
    let mut expected = BTreeMap::new();
    for round in STEPS {
        // One cut has changes from both sides of the step.
        for id in 0..2 * DOCUMENTS {
            if id == DOCUMENTS {
                steps.next().await?;
            }
            let id = format!("saved-{round}-{id}");
            let etag = http.put(&format!("/v1/saved/{id}"), &json!({})).expect(201).await?.etag()?;
            expected.insert(id, parse_etag(&etag));
        }
        let (deleted, _) = expected.pop_first().context("no documents")?;
        http.delete(&format!("/v1/saved/{deleted}")).expect(204).await?;
        let summary = Box::pin(worker.run()).await?.context("no cut")?;
        ensure!(!summary.full, "the chain was broken");
        let documents = read_documents(&storage, Point::Cut(summary.cut)).await?;
        let saved = documents.values().filter(|record| record.id.starts_with("saved-"));
        check_eq!(
            saved.map(|record| (record.id.clone(), Some(record.version))).collect::<BTreeMap<_, _>>(),
            expected
        );
    }
    Ok(())
}
