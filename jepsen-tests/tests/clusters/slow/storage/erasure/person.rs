//! A partition with a marker in every place that can hold a user's data, and its neighbours.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use jepsen_tests::check_eq;
use jepsen_tests::cluster::indexes;
use jepsen_tests::cluster::{Cluster, HEAL_LIMIT};
use jepsen_tests::http::Http;
use jepsen_tests::wait::until;
use serde_json::{Value, json};

use super::search::{marker, markers_in};
use crate::events::subscriptions::Queue;

/// The markers that an erasure and a purge must remove.
pub const ERASED: &str = "backlog body deleted expired global indexed job large late letter overwritten refused \
                          released response shared unique";
/// Those that events and idempotency records may keep.
pub const KEYS: [&str; 2] = ["id", "sort"];
/// The neighbours' marker.
pub const KEPT: &str = "kept";

pub struct Person {
    http: Http,
    pub id: String,
    /// One id in each shard.
    pub neighbours: Vec<String>,
    /// The paths and bodies of the requests that had an idempotency key, which is their position here. Their bodies
    /// have no marker but the id, because a repeat is logged again.
    keyed: Vec<(String, Value)>,
}

impl Person {
    pub async fn define(cluster: &Cluster) -> Result<Self> {
        let http = cluster.http();
        for (name, sorted, images) in
            [("people", false, "both"), ("notes", true, "both"), ("files", false, "after")]
        {
            http.create_collection(name, &json!({"sortKey": sorted, "changes": {"images": images}})).await?;
        }
        for (name, definition) in [
            ("city", json!({"fields": [{"field": "city"}]})),
            ("email", json!({"fields": [{"field": "email"}], "unique": true})),
            ("team", json!({"fields": [{"field": "team"}], "scope": "global"})),
        ] {
            indexes::create(&http, "people", name, &definition).await?;
        }
        Queue::new(&http, "mail", json!({})).await?;
        Queue::new(&http, "later", json!({"notBefore": "at"})).await?;
        Queue::new(&http, "tasks", json!({"deadLetters": "failed", "maxAttempts": 1})).await?;
        let neighbours = cluster.ids_by_shard("neighbour", 1).await?.into_values().flatten().collect();
        Ok(Self { http, id: marker("id"), neighbours, keyed: Vec::new() })
    }

    /// Writes every marker but `late`.
    pub async fn write(&mut self) -> Result<()> {
        Box::pin(self.write_profiles()).await?;
        Box::pin(self.write_jobs()).await?;
        let (http, id) = (&self.http, &self.id);
        let (expired, deleted) = (format!("/v1/notes/{id}/old"), format!("/v1/notes/{id}/gone"));
        http.put(&format!("{expired}?ttl=1s"), &json!({"text": marker("expired")})).expect(201).await?;
        http.put(&deleted, &json!({"text": marker("deleted")})).expect(201).await?;
        http.delete(&deleted).expect(204).await?;
        let note = format!("/v1/notes/{id}/{}", marker("sort"));
        http.put(&note, &json!({"text": marker("overwritten")})).expect(201).await?;
        http.put(&note, &json!({"text": marker("body")})).expect(200).await?;
        http.put(&note, &json!({"text": marker("refused")})).header("if-none-match", "*").expect(412).await?;
        // It comes last, so that a small limit on change records moves the others into reserves and backlogs.
        let part = format!("{:x<1000}", marker("large"));
        let large = json!({"text": part.repeat(DOCUMENT_BYTES_MAX / part.len())});
        http.put(&format!("/v1/files/{id}"), &large).expect(201).await?;
        until(HEAL_LIMIT, "the note to expire", || http.get(&expired).expect(404)).await.map(drop)
    }

    async fn write_profiles(&mut self) -> Result<()> {
        let (http, id) = (self.http.clone(), self.id.clone());
        let path = format!("/v1/people/{id}");
        let first = json!({
            "city": marker("indexed"), "email": marker("released"), "team": marker("global"),
            "text": marker("response"),
        });
        http.put(&path, &first).expect(201).await?;
        self.send_keyed(format!("{path}:update"), json!({"add": {"visits": 1}, "orCreate": {}})).await?;
        http.patch(&path, &json!({"email": marker("unique"), "text": marker("shared")})).expect(200).await?;
        let visit = |id: &str| {
            let update = json!({"add": {"visits": 1}, "orCreate": {}});
            json!({"collection": "people", "id": id, "update": update, "return": true})
        };
        for other in self.neighbours.clone() {
            let profile = json!({"city": marker(KEPT), "email": other, "team": marker(KEPT)});
            http.put(&format!("/v1/people/{other}"), &profile).expect(201).await?;
            // The first operation's shard stores the response.
            for ops in [[visit(&other), visit(&id)], [visit(&id), visit(&other)]] {
                self.send_keyed("/v1:transact".to_owned(), json!({"ops": ops})).await?;
            }
            self.send_keyed(format!("/v1/people/{other}:update"), json!({"add": {"visits": 1}})).await?;
        }
        http.patch(&path, &json!({"text": null})).expect(200).await.map(drop)
    }

    async fn send_keyed(&mut self, path: String, body: Value) -> Result<()> {
        self.http.post(&path, &body).key(&self.keyed.len().to_string()).expect(200).await?;
        self.keyed.push((path, body));
        Ok(())
    }

    async fn write_jobs(&self) -> Result<()> {
        let (http, id) = (&self.http, &self.id);
        let (mail, tasks) = (Queue::at(http, "mail"), Queue::at(http, "tasks"));
        mail.add(id, marker("backlog")).await?;
        for other in &self.neighbours {
            mail.add(other, marker(KEPT)).await?;
        }
        let job = json!({"at": "2999-01-01T00:00:00Z", "text": marker("job")});
        http.put(&format!("/v1/later/{id}"), &job).expect(201).await?;
        tasks.add(id, marker("letter")).await?;
        check_eq!(tasks.extend(&tasks.take(1).await?, "0s").await?, [200]);
        until(HEAL_LIMIT, "the dead letter", || async {
            http.post("/v1/tasks:pull", &json!({"subscription": "tasks"})).expect(200).await?;
            let letters = http.get(&format!("/v1/failed/{id}")).expect(200).await?;
            ensure!(names(&letters.body).contains("letter"), "{letters}");
            Ok(())
        })
        .await
    }

    /// One transaction gives the person and every neighbour the field `late`.
    pub async fn write_late(&self) -> Result<()> {
        let patch =
            |id: &str, name| json!({"collection": "people", "id": id, "patch": {"late": marker(name)}});
        let mut ops = vec![patch(&self.id, "late")];
        ops.extend(self.neighbours.iter().map(|other| patch(other, KEPT)));
        self.http.post("/v1:transact", &json!({"ops": ops})).expect(200).await.map(drop)
    }

    pub async fn erase(&self) -> Result<()> {
        erase(&self.http, &self.id).await
    }

    /// The neighbours' documents and ETags.
    pub async fn neighbours_state(&self) -> Result<Vec<(Value, String)>> {
        let mut state = Vec::new();
        for other in &self.neighbours {
            for collection in ["people", "mail"] {
                let found = self.http.get(&format!("/v1/{collection}/{other}")).expect(200).await?;
                state.push((found.json()?, found.etag()?));
            }
        }
        Ok(state)
    }

    /// Repeats the keyed requests. Only those that did not involve the person must still have their documents.
    pub async fn repeat_requests(&self) -> Result<()> {
        for (key, (path, body)) in self.keyed.iter().enumerate() {
            let answer = self.http.post(path, body).key(&key.to_string()).expect(200).await?;
            ensure_erased(path, &answer.body)?;
            ensure!(!path.contains("neighbour") || names(&answer.body).contains(KEPT), "{answer}");
        }
        self.http.get(&format!("/v1/people/{}", self.id)).expect(404).await.map(drop)
    }

    pub async fn check_reads(&self) -> Result<()> {
        let collections = ["people", "notes", "files", "mail", "later", "tasks", "failed"];
        for name in collections {
            let listed = self.http.get(&format!("/v1/{name}")).expect(200).await?;
            ensure!(names(&listed.body).iter().all(|name| name == KEPT), "{listed}");
        }
        for name in ["cluster", "events", "findings", "diagnostics", "hot-keys", "query-shapes"] {
            ensure_erased(name, &self.http.get(&format!("/admin/v1/{name}")).expect(200).await?.body)?;
        }
        for field in ["city", "team"] {
            let query = json!({"filter": format!("{field} = \"{}\"", marker(KEPT))});
            let page = self.http.post("/v1/people:query", &query).expect(200).await?.json()?;
            check_eq!(page["items"].as_array().map(Vec::len), Some(self.neighbours.len()), "by {field}");
        }
        Ok(())
    }

    /// Reads a feed to its end, from the position that the parameter `start` names.
    pub async fn check_feed(&self, path: &str, mut start: String) -> Result<()> {
        let mut events = Vec::new();
        // Only a watcher that may wait is served from the router's memory.
        let mut wait = "20s";
        loop {
            let page = self.http.get(&format!("{path}?wait={wait}&{start}")).expect(200).await?.json()?;
            let items = page["items"].as_array().context("no items")?;
            if items.is_empty() {
                return self.check_events(path, &events);
            }
            events.extend(items.iter().cloned());
            start = format!("pageToken={}", page["nextPageToken"].as_str().context("no token")?);
            wait = "0s";
        }
    }

    /// Receives and acknowledges all events.
    pub async fn check_subscriptions(&self) -> Result<()> {
        for (name, others) in [("mail", self.neighbours.len()), ("tasks", 0)] {
            let (queue, mut events) = (Queue::at(&self.http, name), Vec::new());
            for _ in 0..queue.backlog("events").await? {
                let items = queue.take(1).await?;
                check_eq!(queue.acknowledge(&items).await?, [200]);
                events.push(items[0]["event"].clone());
            }
            self.check_events(name, &events)?;
            let whole = events.iter().filter(|event| event["data"]["document"]["n"] == marker(KEPT));
            check_eq!(whole.count(), others, "the neighbours' events in {name}");
        }
        check_eq!(Queue::at(&self.http, "later").backlog("waiting").await?, 0);
        Ok(())
    }

    /// The events must have no erased data, and the person's last one must be a deletion.
    fn check_events(&self, what: &str, events: &[Value]) -> Result<()> {
        ensure_erased(what, &serde_json::to_vec(events)?)?;
        let last = events.iter().rfind(|event| event["subject"] == self.id);
        ensure!(last.is_some_and(|event| event["type"] == "borough.document.deleted"), "{what}: {last:?}");
        Ok(())
    }
}

pub async fn erase(http: &Http, id: &str) -> Result<()> {
    let (path, body) = (format!("/v1/partitions/{id}:deleteAll"), json!({"erase": true}));
    until(HEAL_LIMIT, "the erasure", || async {
        let answer = http.post(&path, &body).expect(200).await?;
        ensure!(answer.json()?["done"] == true, "{answer}");
        Ok(())
    })
    .await
}

pub fn may_remain(name: &str) -> bool {
    name == KEPT || KEYS.contains(&name)
}

fn names(bytes: &[u8]) -> BTreeSet<String> {
    markers_in(bytes).into_iter().map(|(name, _)| name).collect()
}

fn ensure_erased(what: &str, response: &[u8]) -> Result<()> {
    let found = names(response);
    ensure!(found.iter().all(|name| may_remain(name)), "{what} returned the markers {found:?}");
    Ok(())
}
