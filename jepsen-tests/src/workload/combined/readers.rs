//! The reads of `combined`: queries, the change feed, the subscriptions and a listing.

use std::collections::BTreeMap;

use rand::RngExt as _;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::COLLECTION;
use super::writer::{has_owner, unique_values};
use crate::checker::combined::{ABANDONED, Change, ChangeKind, Event, FEED, SOURCE, is_modelled};
use crate::workload::backup::version;
use crate::workload::rest::{body, items};
use crate::workload::{Caller, End};

/// Finds the writer's documents through an index.
pub async fn query(caller: &mut Caller, writer: &str) {
    find(caller, "query", writer, &format!("owner={writer}"), has_owner).await;
}

/// Finds the owner of one of the writer's unique values.
pub async fn look_up(caller: &mut Caller, writer: &str) {
    let [one, other] = unique_values(writer);
    let key = if caller.rng.random_bool(0.5) { one } else { other };
    find(caller, "look-up", writer, &format!("key={key}"), |change| change.key.as_ref() == Some(&key)).await;
}

/// Only this caller writes the documents that match, so it knows the result.
async fn find(caller: &mut Caller, f: &str, writer: &str, filter: &str, matches: impl Fn(&Change) -> bool) {
    let matching = caller.documents.values().filter(|change| matches(change));
    let expected: BTreeMap<_, _> = matching.map(|change| (change.id.clone(), change.number)).collect();
    caller.begin(f, writer, json!(filter));
    let answer = caller.send(None, &[200], |http| http.get(&format!("/v1/{COLLECTION}?{filter}"))).await;
    let result = answer.and_then(|answer| {
        let found = items(&answer)?;
        let is_expected = |item: &Value| {
            expected.get(text(item, "/id").unwrap_or_default()) == Some(&number(item, "/number"))
        };
        if found.len() == expected.len() && found.iter().all(is_expected) {
            return Ok(Value::Null);
        }
        Err(End::Breach(format!("expected {expected:?}: {answer}")))
    });
    caller.finish(f, writer, json!(filter), result);
}

fn text<'a>(value: &'a Value, pointer: &str) -> Option<&'a str> {
    value.pointer(pointer)?.as_str()
}

fn number(value: &Value, pointer: &str) -> Option<usize> {
    value.pointer(pointer)?.as_u64()?.try_into().ok()
}

/// The events of the writers' documents.
fn events<'a>(all: impl IntoIterator<Item = &'a Value>) -> Result<Vec<Event>, End> {
    let parse = |event: &Value| {
        let kind = json!(text(event, "/type")?.strip_prefix("borough.document.")?);
        let expiry_time = text(event, "/expires").map(str::to_owned);
        let change = Change {
            id: text(event, "/subject")?.to_owned(),
            kind: ChangeKind::deserialize(kind).ok()?,
            version: text(event, "/etag").and_then(version),
            number: number(event, "/data/document/number"),
            previous: number(event, "/data/previous/number"),
            key: text(event, "/data/document/key").map(str::to_owned),
            padding_bytes: text(event, "/data/document/padding").map_or(0, str::len),
            expires: expiry_time.is_some(),
        };
        Some(Event { change, expiry_time })
    };
    let own = all.into_iter().filter(|event| text(event, "/subject").is_some_and(is_modelled));
    own.map(|event| parse(event).ok_or_else(|| End::Breach(format!("an incomplete event: {event:.400}"))))
        .collect()
}

fn note_expiries(caller: &Caller, events: &[Event]) {
    for event in events.iter().filter(|event| event.change.kind == ChangeKind::Expired) {
        caller.site.combined.progress().unexpired.remove(&event.change.id);
    }
}

/// A page of the feed, and the token after it.
async fn page(caller: &mut Caller, start: &str) -> Result<(Vec<Value>, String), End> {
    let path = format!("/v1/{COLLECTION}:watch?pageSize=1000&{start}");
    let answer = caller.send(None, &[200], |http| http.get(&path)).await?;
    let token = text(&body(&answer)?, "/nextPageToken").map(str::to_owned);
    Ok((items(&answer)?, token.ok_or_else(|| End::Breach(format!("no token in {answer}")))?))
}

/// Reads the next page of the feed, unless another caller is doing so. Returns the number of its events.
pub async fn follow(caller: &mut Caller) -> Option<usize> {
    let (site, key) = (caller.site.clone(), format!("{SOURCE}/{FEED}"));
    let mut token = site.combined.token.try_lock().ok()?;
    caller.begin("events", &key, Value::Null);
    let mut count = None;
    let result = page(caller, &format!("pageToken={token}")).await.and_then(|(page, next)| {
        let events = events(&page)?;
        note_expiries(caller, &events);
        (*token, count) = (next, Some(page.len()));
        Ok(json!(events))
    });
    caller.finish("events", &key, Value::Null, result);
    count
}

/// All documents, with their versions and expiry times.
pub async fn list(caller: &mut Caller) -> Result<Vec<Event>, End> {
    let (mut start, mut documents) = ("from=documents".to_owned(), Vec::new());
    loop {
        let (page, token) = page(caller, &start).await?;
        let end = page.iter().position(|event| text(event, "/type") == Some("borough.documents.complete"));
        documents.extend(events(page.iter().take(end.unwrap_or(page.len())))?);
        if end.is_some() {
            return Ok(documents);
        }
        start = format!("pageToken={token}");
    }
}

/// One pull of a worker.
#[derive(Clone, Copy)]
pub struct Work<'a> {
    pub cluster: &'a str,
    pub subscription: &'a str,
    pub max: u32,
    pub lease: &'a str,
    /// It acknowledges nothing.
    pub dies: bool,
}

/// Pulls events and acknowledges them. Returns how many it got.
pub async fn work(caller: &mut Caller, work: Work<'_>) -> Option<usize> {
    let Work { cluster, subscription, max, lease, dies } = work;
    let (key, path) = (format!("{cluster}/{subscription}"), format!("/v1/{COLLECTION}:pull"));
    let request = json!({"subscription": subscription, "max": max, "lease": lease});
    let input = json!(dies.then_some(ABANDONED));
    caller.begin("events", &key, input.clone());
    let answer = caller.send(None, &[200], |http| http.post(&path, &request)).await;
    let deliveries = answer.and_then(|answer| items(&answer));
    let pulled =
        deliveries.clone().and_then(|all| events(all.iter().filter_map(|delivery| delivery.get("event"))));
    note_expiries(caller, pulled.as_deref().unwrap_or_default());
    caller.finish("events", &key, input, pulled.map(|events| json!(events)));
    let deliveries = deliveries.ok()?;
    if !dies && !deliveries.is_empty() {
        let ack_ids: Vec<_> = deliveries.iter().filter_map(|delivery| delivery.get("ackId")).collect();
        let request = json!({"subscription": subscription, "ackIds": ack_ids});
        caller.begin("acknowledge", &key, json!(ack_ids.len()));
        let answer = caller
            .send(None, &[200], |http| http.post(&format!("/v1/{COLLECTION}:acknowledge"), &request))
            .await;
        caller.finish("acknowledge", &key, json!(ack_ids.len()), answer.map(|_| Value::Null));
    }
    Some(deliveries.len())
}
