//! Transactions over lists within a partition: what is read is held to its entity tag by the same `:transact` that
//! appends, so the reads and the appends of an acknowledged transaction happened at one point.
//!
//! In `append-across`, each list has an id of its own, so a "partition" is a group of lists on several shards.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::document::{Op, Place, Read};
use super::rest::{TRANSACT, rejected};
use super::{Caller, End, Workload};

pub const COLLECTION: &str = "append";
/// Keys of a partition that are in use at once.
const KEYS: u64 = 3;
/// A list that is this long makes room for others.
const LENGTH_MAX: usize = 40;

#[derive(Debug, Clone)]
enum Step {
    Append(String, u64),
    Read(String),
}

impl Step {
    fn key(&self) -> &str {
        match self {
            Self::Append(key, _) | Self::Read(key) => key,
        }
    }
}

/// A list as it was read, and what changes.
struct Item {
    list: Vec<Value>,
    /// `None`: there was no item.
    etag: Option<String>,
    appended: bool,
}

pub async fn step(caller: &mut Caller) {
    let partition = caller.key();
    let generation = caller.site.generation.load(Ordering::Relaxed);
    let first = generation * KEYS;
    let mut steps = Vec::new();
    for _ in 0..caller.rng.random_range(1..=4) {
        let key = format!("k{}", first + caller.rng.random_range(0..KEYS));
        let appends = caller.rng.random_bool(0.5);
        steps.push(if appends { Step::Append(key, caller.value()) } else { Step::Read(key) });
    }
    caller.longest = 0;
    transact(caller, &partition, &steps).await;
    if caller.longest >= LENGTH_MAX {
        // Unless another caller was faster.
        let order = Ordering::Relaxed;
        let _ = caller.site.generation.compare_exchange(generation, generation + 1, order, order);
    }
}

/// A transaction that reads every list of the partition's last keys; whether it was answered.
pub async fn read(caller: &mut Caller, partition: &str) -> bool {
    let keys = (caller.site.generation.load(Ordering::Relaxed) + 1) * KEYS;
    let mut answered = true;
    for first in (0..keys).step_by(32) {
        let steps: Vec<Step> =
            (first..keys.min(first + 32)).map(|key| Step::Read(format!("k{key}"))).collect();
        answered &= transact(caller, partition, &steps).await;
    }
    answered
}

fn told(steps: &[Step], reads: &[Value]) -> Value {
    let mut reads = reads.iter();
    let told = steps.iter().map(|step| match step {
        Step::Append(key, value) => json!(["append", key, value]),
        Step::Read(key) => json!(["r", key, reads.next()]),
    });
    told.collect()
}

async fn transact(caller: &mut Caller, partition: &str, steps: &[Step]) -> bool {
    let input = told(steps, &[]);
    caller.begin("txn", partition, input.clone());
    let done = attempt(caller, partition, steps).await;
    let end = done.map_or_else(|end| end, |reads| End::Ok(told(steps, &reads)));
    caller.end("txn", partition, input, end)
}

/// What its reads gave.
async fn attempt(caller: &mut Caller, partition: &str, steps: &[Step]) -> Result<Vec<Value>, End> {
    let across = caller.site.workload == Workload::AppendAcross;
    let appends = steps.iter().any(|step| matches!(step, Step::Append(..)));
    if across && !appends && caller.rng.random_bool(0.5) {
        return snapshot(caller, partition, steps).await;
    }
    let mut items: BTreeMap<String, Item> = BTreeMap::new();
    for step in steps {
        if !items.contains_key(step.key()) {
            let item = fetch(caller, partition, step.key()).await;
            let item = item.map_err(|end| if appends { end.before_any_write() } else { end })?;
            items.insert(step.key().to_owned(), item);
        }
    }
    let mut reads = Vec::new();
    for step in steps {
        let Some(item) = items.get_mut(step.key()) else { continue };
        match step {
            Step::Append(_, value) => {
                item.list.push(json!(value));
                item.appended = true;
            }
            Step::Read(_) => reads.push(Value::from(item.list.clone())),
        }
    }
    let longest = items.values().map(|item| item.list.len()).max().unwrap_or(0);
    caller.longest = caller.longest.max(longest);
    let ops: Vec<Op<'_>> = items.iter().map(|(key, item)| item.op(key)).collect();
    if across {
        commit_across(caller, partition, ops).await?;
    } else {
        caller.transact(partition, &ops).await?;
    }
    Ok(reads)
}

fn id(group: &str, key: &str) -> String {
    format!("{group}.{key}")
}

async fn commit_across(caller: &mut Caller, group: &str, mut ops: Vec<Op<'_>>) -> Result<(), End> {
    // Vary the coordinator.
    ops.shuffle(&mut caller.rng);
    let ops = ops.iter().map(|op| op.to_json(json!({"collection": "users", "id": id(group, op.sort)})));
    let body = json!({"ops": ops.collect::<Value>()});
    let answer = caller.send(None, &[200, 412], |http| http.post(TRANSACT, &body)).await?;
    if answer.status == 200 { Ok(()) } else { Err(rejected(&answer, "precondition-failed")) }
}

/// Reads the lists with one read-only transaction.
async fn snapshot(caller: &mut Caller, group: &str, steps: &[Step]) -> Result<Vec<Value>, End> {
    let ids: BTreeMap<&str, String> = steps.iter().map(|step| (step.key(), id(group, step.key()))).collect();
    let places: Vec<_> = ids.values().map(|id| Place::user(id)).collect();
    let documents: BTreeMap<_, _> = ids.keys().copied().zip(caller.snapshot(&places).await?).collect();
    let list = |step: &Step| match documents.get(step.key()) {
        Some(Value::Null) => Ok(json!([])),
        found => {
            let list = found.and_then(|document| document.get("list")).cloned();
            list.ok_or_else(|| End::Breach(format!("no list in {found:?}")))
        }
    };
    steps.iter().map(list).collect()
}

async fn fetch(caller: &mut Caller, partition: &str, key: &str) -> Result<Item, End> {
    let id = id(partition, key);
    let place = if caller.site.workload == Workload::AppendAcross {
        Place::user(&id)
    } else {
        Place { collection: COLLECTION, id: partition, sort: Some(key) }
    };
    let Some((document, etag)) = caller.fetch(place, Read::default()).await? else {
        return Ok(Item { list: Vec::new(), etag: None, appended: false });
    };
    let list = document.get("list").and_then(Value::as_array).cloned();
    let list = list.ok_or_else(|| End::Breach(format!("no list in {document}")))?;
    Ok(Item { list, etag: Some(etag), appended: false })
}

impl Item {
    fn op<'a>(&'a self, sort: &'a str) -> Op<'a> {
        let put = self.appended.then(|| json!({"list": self.list}));
        Op { collection: COLLECTION, sort, put, etag: self.etag.as_deref() }
    }
}
