//! `:updateMany` and `:deleteMany`, step by step.

use anyhow::{Context as _, Result, ensure};
use borough_client::Edit;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::error::{Outcome, Problem, ProblemType};
use borough_proto::rest::http_api::WriteManyReply;
use jepsen_tests::cases::Cases;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT, Options, indexes};
use jepsen_tests::http::{Call, Http};
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::{indexed, load, members, read, unique_email, wait_for};
use crate::events::watch::{drain, record};

/// A write by filter in progress.
pub struct Job<'a> {
    http: &'a Http,
    path: String,
    body: Value,
    /// The next one is the last.
    pub steps: Vec<Option<String>>,
    pub count: u64,
}

impl<'a> Job<'a> {
    /// `scope` is a collection, or a collection and an id.
    pub fn new(http: &'a Http, scope: &str, body: Value) -> Self {
        let verb = if body.get("update").is_some() { "updateMany" } else { "deleteMany" };
        Self { http, path: format!("/v1/{scope}:{verb}"), body, steps: vec![None], count: 0 }
    }

    /// The request for the next step.
    pub fn request(&self) -> Call<'a> {
        let mut body = self.body.clone();
        if let Some(Some(step)) = self.steps.last() {
            body["step"] = json!(step);
        }
        self.http.post(&self.path, &body).key("any")
    }

    /// Makes the next step, and retries it while the cluster cannot answer.
    pub async fn step(&mut self) -> Result<Result<(), Problem>> {
        let answer = until(HEAL_LIMIT, "a step", || async {
            let answer = self.request().send().await?;
            ensure!(![503, 504].contains(&answer.status), "{answer}");
            Ok(answer)
        })
        .await?;
        if answer.status != 200 {
            return Ok(Err(answer.problem(answer.status)?));
        }
        let reply: WriteManyReply = serde_json::from_value(answer.json()?)?;
        self.steps.pop();
        self.steps.extend(reply.steps.into_iter().rev().map(Some));
        self.count += reply.count;
        Ok(Ok(()))
    }

    /// Sends each step twice, as if the first response were lost.
    async fn run(&mut self) -> Result<Result<(), Problem>> {
        while !self.steps.is_empty() {
            self.request().send().await?;
            if let Err(problem) = self.step().await? {
                return Ok(Err(problem));
            }
        }
        Ok(Ok(()))
    }

    /// Returns the number of changed documents.
    pub async fn finish(mut self) -> Result<u64> {
        check_eq!(self.run().await?, Ok(()));
        Ok(self.count)
    }

    /// Returns that number, and the id or sort key of the refused document.
    async fn refused(mut self, kind: ProblemType) -> Result<(u64, String)> {
        let problem = self.run().await?.err().context("nothing was refused")?;
        ensure!(
            (problem.problem_type(), problem.outcome) == (Some(kind), Outcome::NotApplied),
            "{problem:?}"
        );
        let place = problem.stopped_at.clone().context("no document is named")?;
        Ok((self.count, place.sort.unwrap_or(place.id)))
    }

    /// Only finds the first matches.
    pub async fn begun(mut self) -> Result<Self> {
        check_eq!((self.step().await?, self.count), (Ok(()), 0));
        Ok(self)
    }
}

/// The number of matches, by a scan.
pub async fn matches(http: &Http, collection: &str, filter: &str) -> Result<Value> {
    let query = json!({"filter": filter, "scan": true, "strict": false, "totalSize": true, "pageSize": 1});
    Ok(http.post(&format!("/v1/{collection}:query"), &query).expect(200).await?.json()?["totalSize"].take())
}

fn by_number() -> Value {
    json!({"fields": [{"field": "n", "type": "number"}]})
}

fn raise(filter: &str, amount: i64) -> Value {
    json!({"filter": filter, "update": {"add": {"n": amount}}})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_by_filter() -> Result<()> {
    all_cases(&Cluster::start(Options { shards: 2, ..Options::steady() }).await?).await
}

pub async fn all_cases(cluster: &Cluster) -> Result<()> {
    let (http, mut cases) = (&cluster.http(), Cases::new());
    cases.run("a document that moves ahead in the index changes once", moving(http)).await;
    cases.run("a changed document is written only if it still matches", changed(http)).await;
    cases.run("rules and quotas refuse a document, and name it", refusals(http)).await;
    cases.run("unique values and global rows follow", claims(http)).await;
    cases.run("references restrict and cascade", references(http)).await;
    cases.run("events and times to live", events(http)).await;
    cases.run("the largest documents and updates", large(http)).await;
    cases.run("transactions lose no write", locks(cluster)).await;
    cases.run("mistakes are refused", mistakes(http)).await;
    cases.run("a direct client", direct(cluster)).await;
    cases.run("all indexes match their documents", indexes::verify(cluster)).await;
    cases.finish().with_context(|| cluster.logs(10))
}

async fn moving(http: &Http) -> Result<()> {
    indexed(http, "moving", &by_number()).await?;
    load(http, "moving", (0..1100).map(|n| json!({"n": n}))).await?;
    let job = |body| Job::new(http, "moving", body);
    check_eq!(job(raise("n >= 0", 2000)).finish().await?, 1100);
    check_eq!(job(raise("n < 2010 OR n >= 2005", 2000)).finish().await?, 1100);
    check_eq!(matches(http, "moving", "n >= 4000 AND n < 5100").await?, 1100);
    check_eq!(job(json!({"filter": "n >= 4050"})).finish().await?, 1050);
    // Without a key, the first request goes on by itself.
    let reply = http.post("/v1/moving:deleteMany", &json!({"filter": "n > 4000"})).expect(200).await?;
    check_eq!(reply.json()?, json!({"count": 49, "steps": []}));
    check_eq!(read(http, "/v1/moving:count", "count").await?, 1);
    Ok(())
}

async fn changed(http: &Http) -> Result<()> {
    indexed(http, "changed", &json!({"fields": [{"field": "name", "ignoreCase": true}]})).await?;
    for (filter, stays, leaves) in [(r#"name = "ann""#, "ANN", "ben"), (r#"name > "Al""#, "bo", "aa")] {
        for id in ["same", "stays", "leaves", "gone"] {
            http.put(&format!("/v1/changed/{id}"), &json!({"name": "Ann", "n": 1})).send().await?;
        }
        let job = Job::new(http, "changed", raise(filter, 10)).begun().await?;
        http.put("/v1/changed/stays", &json!({"name": stays, "n": 2})).expect(200).await?;
        http.put("/v1/changed/leaves", &json!({"name": leaves, "n": 3})).expect(200).await?;
        http.delete("/v1/changed/gone").expect(204).await?;
        check_eq!(job.finish().await?, 2);
        for (id, n) in [("same", 11), ("stays", 12), ("leaves", 3)] {
            check_eq!(read(http, &format!("/v1/changed/{id}"), "n").await?, n);
        }
    }
    Ok(())
}

async fn put_items(http: &Http, collection: &str, items: Vec<(String, Value)>) -> Result<()> {
    let put = |(sort, document): &(String, Value)| json!({"collection": collection, "sort": sort, "put": document, "ifAbsent": true});
    let ops: Vec<_> = items.iter().map(put).collect();
    http.post("/v1/partitions/a:transact", &json!({"ops": ops})).expect(200).await.map(drop)
}

async fn refusals(http: &Http) -> Result<()> {
    let options = json!({
        "sortKey": true, "rules": {"small": "n < 100"}, "maxPartitionBytes": 2000, "requirePreconditions": true,
    });
    http.create_collection("limited", &options).await?;
    put_items(http, "limited", [1, 99, 2].map(|n| (n.to_string(), json!({"n": n}))).into()).await?;
    let job = |body| Job::new(http, "limited/a", body);
    check_eq!(job(raise("n > 0", 1)).refused(ProblemType::RuleViolation).await?, (2, "99".to_owned()));
    let grow = job(json!({"update": {"set": {"text": "x".repeat(1200)}}}));
    check_eq!(grow.refused(ProblemType::PartitionQuotaExceeded).await?, (1, "2".to_owned()));
    check_eq!(job(json!({"start": "2"})).finish().await?, 2);
    check_eq!(read(http, "/v1/limited/a/1", "n").await?, 2);
    Ok(())
}

async fn claims(http: &Http) -> Result<()> {
    indexed(http, "claimed", &unique_email()).await?;
    let by_team = json!({"fields": [{"field": "team"}], "scope": "global"});
    indexes::create(http, "claimed", "byTeam", &by_team).await?;
    load(http, "claimed", (0..120).map(|n| json!({"email": n.to_string(), "team": "red"}))).await?;
    let set = |filter: &str, fields| {
        Job::new(http, "claimed", json!({"filter": filter, "update": {"set": fields}}))
    };
    check_eq!(set(r#"team = "red""#, json!({"team": "blue"})).finish().await?, 120);
    let pair = set(r#"email IN ("1", "2")"#, json!({"email": "same"}));
    check_eq!(pair.refused(ProblemType::UniqueViolation).await?.0, 1);
    check_eq!(Job::new(http, "claimed", json!({"filter": "team = \"blue\""})).finish().await?, 120);
    http.put("/v1/claimed/next", &json!({"email": "same"})).expect(201).await.map(drop)
}

async fn references(http: &Http) -> Result<()> {
    for collection in ["folders", "files"] {
        http.create_collection(collection, &json!({"sortKey": true})).await?;
    }
    for (collection, on_delete) in [("folders", "restrict"), ("files", "cascade")] {
        let path = format!("/admin/v1/collections/{collection}/references/parent");
        let reference = json!({"field": "parent", "to": "folders", "onDelete": on_delete});
        http.put(&path, &reference).expect(202).await?;
        wait_for(http, &path, "state", "enforced").await?;
    }
    // A chain that is longer than a batch, with parents first.
    let name = |n: u32| format!("{n:03}");
    let folders = (0..230_u32).map(|n| (name(n), json!({"n": n, "parent": n.checked_sub(1).map(name)})));
    put_items(http, "folders", folders.collect()).await?;
    for first in [0, 700] {
        let files = (first..first + 700).map(|n| (name(n), json!({"parent": name(220 + n % 10)})));
        put_items(http, "files", files.collect()).await?;
    }
    let orphan = json!({"start": "000", "end": "001", "update": {"set": {"parent": "none"}}});
    check_eq!(Job::new(http, "files/a", orphan).refused(ProblemType::MissingReference).await?, (0, name(0)));
    let job = |filter: &str| Job::new(http, "folders/a", json!({"filter": filter}));
    check_eq!(job("n = 5 OR n = 229").refused(ProblemType::StillReferenced).await?, (1, name(5)));
    check_eq!(job("n >= 0").finish().await?, 229);
    check_eq!(read(http, "/v1/files:count", "count").await?, 0);
    Ok(())
}

async fn events(http: &Http) -> Result<()> {
    indexed(http, "watched", &by_number()).await?;
    load(http, "watched", (0..6).map(|n| json!({"n": n}))).await?;
    let token = record(http, "watched").await?;
    let job = |body| Job::new(http, "watched", body);
    let expires = async |id: u32| -> Result<bool> {
        Ok(http.get(&format!("/v1/watched/{id}")).expect(200).await?.header("borough-expires").is_some())
    };
    check_eq!(job(json!({"filter": "n < 3", "update": {}, "ttl": "3600s"})).finish().await?, 3);
    check_eq!(job(json!({"filter": "n = 0", "update": {}, "ttl": "none"})).finish().await?, 1);
    check_eq!(job(raise("n IN (1, 3)", 10)).finish().await?, 2);
    check_eq!([expires(0).await?, expires(1).await?, expires(3).await?], [false, true, false]);
    check_eq!(job(json!({"filter": "n > 4"})).finish().await?, 3);
    let (events, _) = drain(http, "/v1/watched:watch?", &token).await?;
    let is_deletion = |event: &&Value| event["type"].as_str().is_some_and(|kind| kind.contains("deleted"));
    check_eq!((events.len(), events.iter().filter(is_deletion).count()), (9, 3));
    Ok(())
}

async fn large(http: &Http) -> Result<()> {
    http.create_collection("largest", &json!({"sortKey": true})).await?;
    put_items(http, "largest", (0..6).map(|n| (n.to_string(), json!({"n": 0}))).collect()).await?;
    let job = |body| Job::new(http, "largest/a", body);
    let set = |field: &str, bytes: usize| json!({"update": {"set": {field: "x".repeat(bytes)}}});
    check_eq!(job(set("text", DOCUMENT_BYTES_MAX - 100)).finish().await?, 6);
    check_eq!(job(raise("n = 0", 1)).finish().await?, 6);
    check_eq!(job(set("more", 200)).refused(ProblemType::TooLarge).await?, (0, "0".to_owned()));
    check_eq!(job(json!({"filter": "n = 1"})).finish().await?, 6);
    Ok(())
}

async fn locks(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    indexed(http, "locked", &by_number()).await?;
    let ids: Vec<_> = cluster.ids_by_shard("account", 1).await?.into_values().flatten().collect();
    for id in &ids {
        http.put(&format!("/v1/locked/{id}"), &json!({"n": 0})).expect(201).await?;
    }
    let ops: Vec<_> =
        ids.iter().map(|id| json!({"collection": "locked", "id": id, "add": {"m": 1}})).collect();
    let transactions = async {
        for _ in 0..30 {
            http.post("/v1:transact", &json!({"ops": ops})).expect(200).await?;
        }
        anyhow::Ok(())
    };
    let updates = async {
        for _ in 0..10 {
            check_eq!(Job::new(http, "locked", raise("n >= 0", 1)).finish().await?, 2);
        }
        anyhow::Ok(())
    };
    Box::pin(futures::future::try_join(transactions, updates)).await?;
    check_eq!(matches(http, "locked", "n = 10 AND m = 30").await?, 2);
    Ok(())
}

async fn mistakes(http: &Http) -> Result<()> {
    http.create_collection("mistaken", &json!({})).await?;
    load(http, "mistaken", [json!({"status": "open"})]).await?;
    let job = |body| Job::new(http, "mistaken", body);
    let step = job(json!({"scan": true})).begun().await?.steps.pop().flatten();
    for (verb, body, kind) in [
        ("deleteMany", json!({}), ProblemType::BadRequest),
        ("deleteMany", json!({"scan": true, "update": {}}), ProblemType::BadRequest),
        ("updateMany", json!({"scan": true}), ProblemType::BadRequest),
        ("deleteMany", json!({"filter": "status = \"open\""}), ProblemType::NoIndex),
        ("deleteMany", json!({"filter": "stauts != \"paid\"", "scan": true}), ProblemType::BadParameter),
        ("updateMany", json!({"scan": true, "update": {}, "step": step}), ProblemType::BadPageToken),
    ] {
        http.post(&format!("/v1/mistaken:{verb}"), &body).refused(kind).await?;
    }
    let backfill =
        json!({"filter": "plan.name = null", "scan": true, "update": {"merge": {"plan": {"name": "a"}}}});
    check_eq!(job(backfill).finish().await?, 1);
    check_eq!(members(&http.get("/v1/mistaken").expect(200).await?.json()?, "plan"), [json!({"name": "a"})]);
    Ok(())
}

async fn direct(cluster: &Cluster) -> Result<()> {
    let http = &cluster.http();
    indexed(http, "direct", &by_number()).await?;
    load(http, "direct", (0..10).map(|n| json!({"n": n}))).await?;
    let documents = http.rust_client().direct(cluster.seeds()).build()?.collection::<Value>("direct");
    check_eq!(documents.search().filter("n >= 5").update_many(Edit::new().add("n", 10)).await?, 5);
    check_eq!(documents.search().filter("n > 15").delete_many().await?, 4);
    Ok(())
}
