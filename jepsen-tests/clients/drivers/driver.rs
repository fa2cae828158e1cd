//! Makes the scenarios' calls with the Rust client. `README.md` in the folder above describes the protocol.
//!
//! This client leaves two things to the application, so they are here: the compare-and-set loop, and splitting batches.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;
use std::time::{Duration, UNIX_EPOCH};

use borough_client::http_api::Aggregation;
use borough_client::{
    Client, Collection, Doc, DocumentKey, Edit, Error, Expand, ItemKey, Result, Search, Session, Sorted,
    Target, Transact, Transaction,
};
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::Notify;

const BATCH_ITEMS_MAX: usize = 100;

#[derive(Deserialize)]
struct Request {
    number: u64,
    client: Settings,
    call: Call,
}

#[derive(Clone, PartialEq, Eq, Hash, Deserialize)]
struct Settings {
    name: String,
    routers: Vec<String>,
    deadline_ms: u64,
    token: Option<String>,
    /// A token to continue from, or empty for a new session.
    session: Option<String>,
    #[serde(default)]
    cache_bytes: usize,
    #[serde(default)]
    follow_leader: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Call {
    op: String,
    collection: String,
    id: Option<String>,
    sort: Option<String>,
    deadline_ms: Option<u64>,
    key: Option<String>,
    if_match: Option<String>,
    if_absent: bool,
    /// A `put`, `patch`, `add` or `edit` with no other options asks for no document, and returns its ETag.
    minimal: bool,
    ttl_ms: Option<u64>,
    max_stale_seconds: Option<u64>,
    document: Value,
    merge: Option<Value>,
    field: String,
    amount: Value,
    at_least: Option<Value>,
    append: Map<String, Value>,
    or_create: Option<Value>,
    ids: Vec<String>,
    writes: Vec<Call>,
    /// What `hold` keeps for `replay`, or `together` makes at once.
    calls: Vec<Call>,
    /// What `together` starts first, and cancels at its end.
    abandoned: Vec<Call>,
    /// Further documents that a transaction reads.
    reads: Vec<Call>,
    #[serde(rename = "where")]
    conditions: Vec<(String, String, Value)>,
    order_by: Option<String>,
    descending: bool,
    page_size: Option<u32>,
    limit: Option<u32>,
    skip: Option<u32>,
    scan: bool,
    fields: Option<Vec<String>>,
    /// The fields to load, by reference. Each result is then a pair of the document and its targets.
    expand: BTreeMap<String, Vec<String>>,
    group_by: Vec<String>,
    select: BTreeMap<String, Aggregation>,
    from: Option<String>,
    token: Option<String>,
    count: usize,
    subscription: String,
    lease_ms: u64,
    /// Before a handler counts its job, and so before it can stop the worker.
    pause_ms: u64,
    handle_ms: u64,
    failures: u32,
}

impl Call {
    fn id(&self) -> &str {
        self.id.as_deref().unwrap_or_default()
    }

    fn item(&self) -> ItemKey {
        self.sort.as_ref().map_or_else(|| self.id().into(), |sort| (self.id(), sort).into())
    }

    fn collection_in<'a>(&'a self, call: &'a Self) -> &'a str {
        if self.collection.is_empty() { &call.collection } else { &self.collection }
    }

    fn key_in(&self, call: &Self) -> DocumentKey {
        let (collection, id) = (self.collection_in(call), self.id());
        self.sort.as_ref().map_or_else(|| (collection, id).into(), |sort| (collection, id, sort).into())
    }
}

#[derive(Clone)]
struct Handle {
    client: Client,
    session: Option<Session>,
}

impl Handle {
    fn new(settings: &Settings) -> Result<Self, Box<dyn std::error::Error>> {
        let mut builder = Client::builder()
            .routers(&settings.routers)
            .max_connections(100)
            .cache_bytes(settings.cache_bytes)
            .follow_leader(settings.follow_leader)
            .deadline(Duration::from_millis(settings.deadline_ms));
        if let Some(token) = &settings.token {
            builder = builder.bearer_token(token);
        }
        let client = builder.build()?;
        let session = match settings.session.as_deref() {
            None => None,
            Some("") => Some(client.session()),
            Some(token) => Some(client.resume(token)?),
        };
        Ok(Self { client, session })
    }

    fn collection(&self, name: &str) -> Collection<Value> {
        self.session.as_ref().map_or_else(|| self.client.collection(name), |session| session.collection(name))
    }

    fn sorted(&self, name: &str) -> Sorted<Value> {
        self.session.as_ref().map_or_else(|| self.client.sorted(name), |session| session.sorted(name))
    }
}

/// Calls each of the builder's methods whose value is `Some`.
macro_rules! with {
    ($builder:expr, $($method:ident: $value:expr),+) => {{
        let builder = $builder;
        $(let builder = match $value {
            Some(value) => builder.$method(value),
            None => builder,
        };)+
        builder
    }};
}

/// The calls that wait under one id, or the results that have replaced them.
#[derive(Default)]
struct Held {
    calls: Vec<Call>,
    results: Vec<Value>,
}

async fn answer(handle: &Handle, call: Call, held: &RefCell<HashMap<String, Held>>) -> Result<Value> {
    let id = call.id().to_owned();
    if call.op == "hold" {
        let earlier = held.borrow_mut().insert(id, Held { calls: call.calls, results: Vec::new() });
        return Ok(earlier.unwrap_or_default().results.into());
    }
    if call.op == "together" {
        let abandoned = results(handle, &call.abandoned).then(|_| std::future::pending());
        return Ok(tokio::select! {
            biased;
            never = abandoned => never,
            results = results(handle, &call.calls) => results,
        });
    }
    if call.op != "replay" {
        return Box::pin(run(handle, &call)).await;
    }
    let mut series = held.borrow_mut().remove(&id).unwrap_or_default();
    for call in &series.calls {
        series.results.push(Box::pin(run(handle, call)).await?);
    }
    held.borrow_mut().insert(id, series);
    Ok(Value::Null)
}

async fn results(handle: &Handle, calls: &[Call]) -> Value {
    join_all(calls.iter().map(|call| Box::pin(run(handle, call)).map(reply))).await.into()
}

async fn run(handle: &Handle, call: &Call) -> Result<Value> {
    let (documents, items) = (handle.collection(&call.collection), handle.sorted(&call.collection));
    let (id, sort, key) = (call.id(), call.sort.as_deref(), call.key.as_deref());
    let (deadline, ttl) =
        (call.deadline_ms.map(Duration::from_millis), call.ttl_ms.map(Duration::from_millis));
    let etag = call.if_match.as_deref();
    Ok(match call.op.as_str() {
        "get" => {
            let get = sort.map_or_else(|| documents.get(id), |sort| items.get(id, sort));
            let bound = call.max_stale_seconds.map(Duration::from_secs);
            with!(get, deadline: deadline, max_stale: bound).await?.map_or(Value::Null, found)
        }
        "put" if call.minimal => documents.put(id, &call.document).await?.etag.as_str().into(),
        "put" => {
            let put = match sort {
                None => documents.put(id, &call.document),
                Some(sort) => items.put(id, sort, &call.document),
            };
            let put = if call.if_absent { put.if_absent() } else { put };
            let written =
                with!(put, deadline: deadline, idempotency_key: key, if_match: etag, ttl: ttl).await?;
            json!({ "created": written.created, "etag": written.etag.as_str() })
        }
        "create" => {
            let create = documents.create(&call.document);
            json!({ "id": with!(create, deadline: deadline, idempotency_key: key).await?.id })
        }
        "patch" if call.minimal => {
            documents.patch(id, &call.merge).returning_nothing().await?.etag.as_str().into()
        }
        "add" | "edit" if call.minimal => {
            documents.update(id, edit(call)).returning_nothing().await?.etag.as_str().into()
        }
        "patch" => {
            let patch = documents.patch(id, &call.merge);
            found(with!(patch, deadline: deadline, idempotency_key: key, if_match: etag).await?)
        }
        "add" => {
            let add = documents.add(id, &call.field, &call.amount);
            found(with!(add, deadline: deadline, idempotency_key: key, at_least: &call.at_least).await?)
        }
        "edit" => {
            found(with!(documents.update(id, edit(call)), deadline: deadline, idempotency_key: key).await?)
        }
        "delete" => {
            let delete = sort.map_or_else(|| documents.delete(id), |sort| items.delete(id, sort));
            with!(delete, deadline: deadline, idempotency_key: key, if_match: etag).await?.into()
        }
        "delete_all" => with!(items.delete_all(id), deadline: deadline).await?.into(),
        "erase" => with!(items.delete_all(id).erase(), deadline: deadline).await?.into(),
        "modify" => modify(&documents, call).await?,
        "batch_get" => {
            let mut results = Vec::new();
            for ids in call.ids.chunks(BATCH_ITEMS_MAX) {
                for item in with!(documents.batch_get(ids), deadline: deadline).await? {
                    results.push(item?.map_or(Value::Null, found));
                }
            }
            results.into()
        }
        "batch_write" => batch_write(handle, call).await,
        "transact" => match &call.id {
            None => {
                let target = |write: &Call| DocumentKey::from((&write.collection, write.id()));
                transact(handle.client.transact(), call, target).await?
            }
            Some(id) => {
                let target = |write: &Call| Target::from(write.collection.as_str());
                transact(handle.client.partition(id).transact(), call, target).await?
            }
        },
        "transaction" => {
            let function = |tx| add_up(tx, call);
            let total = match deadline {
                Some(deadline) => handle.client.transaction_within(deadline, function).await?,
                None => handle.client.transaction(function).await?,
            };
            total.into()
        }
        "update_many" => {
            with!(search(&documents, call), deadline: deadline).update_many(edit(call)).await?.into()
        }
        "delete_many" => with!(search(&documents, call), deadline: deadline).delete_many().await?.into(),
        "snapshot" => {
            let read = handle.client.snapshot(call.ids.iter().map(|id| (&call.collection, id))).await?;
            read.into_iter().map(|document| document.map_or(Value::Null, found)).collect()
        }
        "list" => {
            let list = call.id.as_ref().map_or_else(|| documents.list(), |id| items.partition(id));
            let list = if call.descending { list.reverse() } else { list };
            with!(list, page_size: call.page_size).try_collect::<Vec<_>>().await?.into()
        }
        "query" => query(&documents, call).await?,
        "aggregate" => aggregate(&documents, call).await?,
        "count" => {
            let conditions = call.conditions.iter();
            let query = conditions
                .fold(documents.query(), |query, (field, _, value)| query.equals(field, value.clone()));
            query.count().await?.into()
        }
        "session_token" => handle.session.as_ref().and_then(Session::token).into(),
        "watch" => watch(&documents, call).await?,
        "work" => work(&handle.client, call).await?,
        other => panic!("unknown call {other}"),
    })
}

fn found(document: Doc<Value>) -> Value {
    let expires =
        document.expires.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).map(|since| since.as_secs());
    json!({ "etag": document.etag.as_str(), "document": document.value, "expires": expires })
}

fn edit(call: &Call) -> Edit {
    let mut edit = with!(Edit::new(), merge: &call.merge, or_create: &call.or_create);
    for (field, values) in &call.append {
        edit = edit.append(field, values.as_array().into_iter().flatten());
    }
    if call.field.is_empty() { edit } else { edit.add(&call.field, &call.amount) }
}

async fn modify(documents: &Collection<Value>, call: &Call) -> Result<Value> {
    let deadline = call.deadline_ms.map(Duration::from_millis);
    loop {
        let Some(mut document) = with!(documents.get(call.id()), deadline: deadline).await? else {
            return Ok(Value::Null);
        };
        let count = document.get(&call.field).and_then(Value::as_i64).unwrap_or(0);
        if let Some(members) = document.as_object_mut() {
            members.insert(call.field.clone(), json!(count + 1));
        }
        match with!(documents.put(call.id(), &document).if_match(&document), deadline: deadline).await {
            Ok(_) => return Ok(json!({ "document": document.value })),
            Err(Error::PreconditionFailed { .. }) => {}
            Err(error) => return Err(error),
        }
    }
}

async fn batch_write(handle: &Handle, call: &Call) -> Value {
    let mut results = Vec::new();
    let runs = call.writes.chunk_by(|one, next| one.collection == next.collection);
    for writes in runs.flat_map(|run| run.chunks(BATCH_ITEMS_MAX)) {
        let documents = handle.collection(writes.first().unwrap_or(call).collection_in(call));
        let batch = writes.iter().fold(documents.batch_write(), |batch, write| match write.op.as_str() {
            "put" if write.if_absent => batch.put(write.item(), &write.document).if_absent(),
            "put" => batch.put(write.item(), &write.document),
            "patch" => batch.patch(write.item(), &write.merge),
            "add" => with!(batch.add(write.item(), &write.field, &write.amount), at_least: &write.at_least),
            "edit" => batch.update(write.item(), edit(write)),
            "delete" => batch.delete(write.item()),
            other => panic!("unknown write {other}"),
        });
        match with!(batch, deadline: call.deadline_ms.map(Duration::from_millis)).await {
            Ok(items) => results.extend(items.into_iter().map(|item| reply(item.map(|_| json!(true))))),
            Err(error) => results.extend(std::iter::repeat_n(reply(Err(error)), writes.len())),
        }
    }
    results.into()
}

async fn transact<K>(empty: Transact<K>, call: &Call, target: impl Fn(&Call) -> K) -> Result<Value> {
    let transaction = call.writes.iter().fold(empty, |all, write| {
        let key = target(write);
        let all = match write.op.as_str() {
            "put" => all.put(key, &write.document),
            "patch" => all.patch(key, &write.merge),
            "add" => with!(all.add(key, &write.field, &write.amount), at_least: &write.at_least),
            "edit" => all.update(key, edit(write)),
            "delete" => all.delete(key),
            other => panic!("unknown write {other}"),
        };
        with!(all, if_match: write.if_match.as_deref())
    });
    let deadline = call.deadline_ms.map(Duration::from_millis);
    Ok(with!(transaction, deadline: deadline, idempotency_key: &call.key).commit().await?.len().into())
}

async fn add_up(tx: Transaction, call: &Call) -> Result<i64> {
    let mut total = 0;
    for id in &call.ids {
        let read = tx.get::<Value>((&call.collection, id)).await?;
        total += read.and_then(|document| document.value.get(&call.field)?.as_i64()).unwrap_or(0);
    }
    for read in &call.reads {
        tx.get::<Value>(read.key_in(call)).await?;
    }
    for write in &call.writes {
        let key = write.key_in(call);
        match write.op.as_str() {
            "put" => {
                let mut document = write.document.as_object().cloned().unwrap_or_default();
                document.insert(call.field.clone(), json!(total));
                tx.put(key, &document)?;
            }
            "patch" => tx.patch(key, &write.merge)?,
            "edit" => tx.update(key, edit(write))?,
            "delete" => tx.delete(key)?,
            other => panic!("unknown write {other}"),
        }
    }
    Ok(total)
}

fn search(documents: &Collection<Value>, call: &Call) -> Search<Value> {
    let search = call.conditions.iter().fold(documents.search(), |search, (field, operator, value)| {
        match operator.as_str() {
            "=" => search.equals(field, value.clone()),
            "!=" => search.differs(field, value.clone()),
            ">=" => search.range::<Value>(field, (Bound::Included(value.clone()), Bound::Unbounded)),
            "<" => search.range::<Value>(field, (Bound::Unbounded, Bound::Excluded(value.clone()))),
            "words" => search.matches(field.split(','), value.as_str().unwrap_or_default()),
            "in" => search.one_of(field, value.as_array().into_iter().flatten().cloned()),
            "contains" => search.contains(field, value.clone()),
            other => panic!("unknown operator {other}"),
        }
    });
    let search = match &call.order_by {
        Some(field) if call.descending => search.order_by_descending(field),
        Some(field) => search.order_by(field),
        None => search,
    };
    let search = if call.scan { search.scan() } else { search };
    with!(search, page_size: call.page_size)
}

async fn query(documents: &Collection<Value>, call: &Call) -> Result<Value> {
    let mut search: Search<Value> = with!(
        search(documents, call), page_size: call.page_size.or(call.limit), skip: call.skip, fields: call.fields.clone()
    );
    for (reference, fields) in &call.expand {
        search = search.expand(reference, Expand::only(fields.clone()));
    }
    let shown = |document: Doc<Value>| {
        let targets = document.expanded_json().and_then(|text| serde_json::from_str::<Value>(text).ok());
        match targets {
            Some(targets) => Value::Array(vec![document.value, targets]),
            None => document.value,
        }
    };
    let limit = call.limit.map_or(usize::MAX, |limit| limit as usize);
    Ok(search.stream().take(limit).map_ok(shown).try_collect::<Vec<_>>().await?.into())
}

async fn aggregate(documents: &Collection<Value>, call: &Call) -> Result<Value> {
    let group_by: Vec<_> = call.group_by.iter().map(String::as_str).collect();
    let select: Vec<_> = call.select.iter().map(|(name, value)| (name.as_str(), value.clone())).collect();
    let search = with!(search(documents, call), group_limit: call.limit);
    Ok(json!(search.aggregate(&group_by, &select).await?))
}

async fn watch(documents: &Collection<Value>, call: &Call) -> Result<Value> {
    let watch = match call.from.as_deref() {
        Some("oldest") => documents.watch().from_oldest(),
        Some("documents") => documents.watch().from_documents(),
        _ => documents.watch(),
    };
    let mut watch = with!(watch, resume: &call.token, page_size: call.page_size);
    let mut events = Vec::new();
    while events.len() < call.count
        && let Some(change) = watch.try_next().await?
    {
        let kind = format!("{:?}", change.kind).to_lowercase();
        events.push(json!({ "type": kind, "id": change.id, "document": change.document }));
    }
    Ok(json!({ "events": events, "token": watch.token() }))
}

async fn work(client: &Client, call: &Call) -> Result<Value> {
    let (started, handled, stop) = (RefCell::new(HashSet::new()), RefCell::new(Vec::new()), Notify::new());
    let (started, handled, stop) = (&started, &handled, &stop);
    let handler = move |job: borough_client::Job| async move {
        tokio::time::sleep(Duration::from_millis(call.pause_ms)).await;
        let succeeds = job.attempt > call.failures;
        let is_new = succeeds && started.borrow_mut().insert(job.id.clone());
        if is_new && started.borrow().len() == call.count {
            stop.notify_one();
        }
        tokio::time::sleep(Duration::from_millis(call.handle_ms)).await;
        handled.borrow_mut().push(json!({ "id": job.id, "attempt": job.attempt }));
        if succeeds { Ok(()) } else { Err("this attempt is meant to fail") }
    };
    let subscription = client.subscription(&call.subscription).lease(Duration::from_millis(call.lease_ms));
    subscription.run_until(10, stop.notified(), handler).await?;
    Ok(handled.take().into())
}

fn reply(result: Result<Value>) -> Value {
    let error = match result {
        Ok(value) => return json!({ "ok": value }),
        Err(error) => error,
    };
    let problem = error.problem();
    let count = if let Error::Incomplete { count, .. } = &error { *count } else { 0 };
    json!({ "error": {
        "outcome": error.outcome(),
        "type": problem.and_then(|problem| problem.kind.strip_prefix("urn:borough:problem:")),
        "field": problem.and_then(|problem| problem.field.as_ref()),
        "op": problem.and_then(|problem| problem.op),
        "rule": error.problem().and_then(|problem| problem.rule.as_ref()),
        "count": count,
        "id": error.stopped_at().map(|key| key.id()),
        "key": error.idempotency_key(),
        "message": error.to_string(),
    }})
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut handles = HashMap::new();
    let held = &RefCell::new(HashMap::new());
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            line = lines.next_line() => {
                let Some(line) = line? else { return Ok(()) };
                let Request { number, client, call } = serde_json::from_str(&line)?;
                let handle = handles.get(&client).cloned().map_or_else(|| Handle::new(&client), Ok)?;
                handles.insert(client, handle.clone());
                running.push(Box::pin(async move {
                    println!("{}", json!({ "number": number, "result": reply(Box::pin(answer(&handle, call, held)).await) }));
                }));
            }
            Some(()) = running.next() => {}
        }
    }
}
