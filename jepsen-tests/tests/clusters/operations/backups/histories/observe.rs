//! Reads a cluster's documents, definitions and jobs, in the terms of the model.

use anyhow::{Context as _, Result, ensure};
use jepsen_tests::http::Http;
use serde_json::{Value, json};

use super::model::{Backlog, Collection, Document, Key, LISTS, MAIL, Model, REMIND};
use crate::events::subscriptions::each;

pub fn unique_index() -> Value {
    json!({"fields": [{"field": "code", "type": "string", "ignoreCase": false}], "unique": true})
}

pub fn reference() -> Value {
    json!({"field": "list", "to": LISTS, "onDelete": "cascade"})
}

pub fn rules(forbidden: Option<&str>) -> Value {
    forbidden.map_or_else(|| json!({}), |size| json!({"size": format!("size != \"{size}\"")}))
}

pub fn subscription(collection: &str, kind: &str) -> Value {
    let mut definition = json!({"collection": collection, "retryDelay": "0s"});
    if [MAIL, REMIND].contains(&kind) {
        definition["types"] = json!(["created"]);
    }
    if kind == REMIND {
        definition["notBefore"] = json!("at");
    }
    definition
}

async fn items(http: &Http, path: &str) -> Result<Vec<Value>> {
    http.get(path).expect(200).await?.json()?["items"].as_array().cloned().context("no items")
}

fn text(value: &Value) -> Result<String> {
    Ok(value.as_str().with_context(|| format!("{value} is no string"))?.to_owned())
}

fn ensure_shows(shown: &Value, definition: &Value) -> Result<()> {
    let mut members = definition.as_object().into_iter().flatten();
    ensure!(members.all(|(name, value)| shown[name] == *value), "expected {definition}, found {shown}");
    Ok(())
}

/// Whether the list at `path` has its one possible entry, which must be in the given state.
async fn has(http: &Http, path: &str, definition: &Value, state: &str) -> Result<bool> {
    let listed = items(http, path).await?;
    for shown in &listed {
        ensure_shows(shown, definition)?;
        ensure!(shown["state"] == state && listed.len() == 1, "{listed:?}");
    }
    Ok(!listed.is_empty())
}

fn document(shown: &Value) -> Result<(Key, Document)> {
    let mut fields: Document = serde_json::from_value(shown.clone())?;
    let key = fields.remove("id").zip(fields.remove("sort")).context("no key")?;
    Ok((key, fields))
}

/// Pulls all jobs of a subscription. Then it acknowledges them, or hands them back as if it had never pulled them.
pub async fn backlog(http: &Http, collection: &str, kind: &str, acknowledge: bool) -> Result<Backlog> {
    let name = format!("{collection}-{kind}");
    let shown = http.get(&format!("/admin/v1/subscriptions/{name}")).expect(200).await?.json()?;
    ensure_shows(&shown, &subscription(collection, kind))?;
    let count = |member: &str| shown["backlog"][member].as_u64().context("no backlog");
    let call = async |method: &str, mut body: Value| {
        body["subscription"] = json!(name);
        let answer = http.post(&format!("/v1/{collection}:{method}"), &body).expect(200).await?;
        answer.json()?["items"].as_array().cloned().context("no items")
    };
    let mut pulled = Vec::new();
    while (pulled.len() as u64) < count("events")? {
        let more = call("pull", json!({"max": 1000, "lease": "10m", "wait": "20s"})).await?;
        ensure!(!more.is_empty(), "only {} jobs arrived: {shown}", pulled.len());
        pulled.extend(more);
    }
    for ack_ids in each(&pulled, "/ackId").chunks(100) {
        let replies = match acknowledge {
            true => call("acknowledge", json!({"ackIds": ack_ids})).await?,
            false => {
                call("extendLease", json!({"ackIds": ack_ids, "lease": "0s", "unstarted": true})).await?
            }
        };
        ensure!(replies.iter().all(|reply| reply["status"] == 200), "{replies:?}");
    }
    let mut jobs = Vec::new();
    for event in each(&pulled, "/event") {
        let after = Some(&event["data"]["document"]).filter(|after| !after.is_null());
        let after = after.map(document).transpose()?.map(|(_, fields)| fields);
        jobs.push(((text(&event["subject"])?, text(&event["sortkey"])?), after));
    }
    jobs.sort();
    Ok(Backlog { jobs, waiting: count("waiting").unwrap_or(0) })
}

pub async fn cluster(http: &Http) -> Result<Model> {
    let mut model = Model::default();
    for mut shown in items(http, "/admin/v1/collections").await? {
        let options = shown.as_object_mut().context("no options")?;
        let name = text(&options.remove("name").unwrap_or_default())?;
        // Every new cluster has it.
        if name == "users" {
            continue;
        }
        let shown_rules = options.remove("rules").unwrap_or_else(|| json!({}));
        let forbidden = shown_rules["size"].as_str().and_then(|rule| rule.split('"').nth(1));
        ensure!(shown_rules == rules(forbidden), "{shown_rules}");
        let path = format!("/admin/v1/collections/{name}");
        let listed = items(http, &format!("/v1/{name}?pageSize=1000")).await?;
        let collection = Collection {
            options: options.clone().into_iter().filter(|(_, value)| !value.is_null()).collect(),
            forbidden: forbidden.map(str::to_owned),
            is_unique: has(http, &format!("{path}/indexes"), &unique_index(), "ready").await?,
            refers: has(http, &format!("{path}/references"), &reference(), "enforced").await?,
            documents: listed.iter().map(document).collect::<Result<_>>()?,
            ..Collection::default()
        };
        model.0.insert(name, collection);
    }
    for shown in items(http, "/admin/v1/subscriptions").await? {
        let name = text(&shown["name"])?;
        let (collection, kind) = name.split_once('-').context("an unknown subscription")?;
        let backlog = backlog(http, collection, kind, false).await?;
        model.0.get_mut(collection).context("no collection")?.subscriptions.insert(kind.to_owned(), backlog);
    }
    Ok(model)
}
