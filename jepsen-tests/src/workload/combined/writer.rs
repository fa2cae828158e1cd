//! The writes of `combined`. Each is planned as the changes that it must make, and its request follows from those.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::headers;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use serde_json::{Value, json};

use super::{COLLECTION, path};
use crate::checker::combined::{Change, ChangeKind, Write, is_brief};
use crate::http::{Answer, Call, Http};
use crate::workload::backup::{WRITE_LIMIT, version};
use crate::workload::counter::PAUSE;
use crate::workload::rest::{TRANSACT, items};
use crate::workload::{Caller, End};

/// A writer's ordinary documents. The first has a long TTL and is never deleted.
const SLOTS: usize = 6;
const ACTIONS: usize = 6;
/// A writer's first write creates its documents, and the next ones take each action in turn.
pub const SCRIPTED_WRITES: usize = 1 + ACTIONS;
/// So long that only a stalled write fails, however busy the machine is.
const DEADLINE_MS: &str = "30000";

/// The values that some document of `writer` holds from its first write on.
pub fn unique_values(writer: &str) -> [String; 2] {
    ["a", "b"].map(|name| format!("{writer}-{name}"))
}

/// Whether the document is in the index `owner`.
pub fn has_owner(change: &Change) -> bool {
    !is_brief(&change.id) && change.padding_bytes == 0
}

/// Plans one write.
struct Planner<'a> {
    documents: &'a BTreeMap<String, Change>,
    number: usize,
}

impl Planner<'_> {
    fn key(&self, id: &str) -> Option<String> {
        self.documents.get(id)?.key.clone()
    }

    fn put(&self, id: &str, key: Option<String>) -> Change {
        let previous = self.documents.get(id).and_then(|held| held.number);
        Change {
            id: id.to_owned(),
            kind: if previous.is_some() { ChangeKind::Replaced } else { ChangeKind::Created },
            number: Some(self.number),
            previous,
            key,
            expires: id.ends_with(".0") || is_brief(id),
            ..Change::default()
        }
    }

    fn rewrite(&self, id: &str) -> Change {
        self.put(id, self.key(id))
    }

    fn add(&self, id: &str) -> Change {
        Change { kind: ChangeKind::Merged, ..self.rewrite(id) }
    }

    /// Deletes the document, or creates it if it is absent.
    fn toggle(&self, id: &str) -> Change {
        match self.documents.get(id).and_then(|held| held.number) {
            None => self.rewrite(id),
            previous => {
                Change { id: id.to_owned(), kind: ChangeKind::Deleted, previous, ..Change::default() }
            }
        }
    }

    /// A document of exactly the largest size.
    fn large(&self, id: &str) -> Change {
        let least = Change { padding_bytes: 1, ..self.rewrite(id) };
        Change { padding_bytes: 1 + DOCUMENT_BYTES_MAX - document(&least).to_string().len(), ..least }
    }
}

fn plan(caller: &mut Caller, writer: &str, number: usize) -> Vec<Change> {
    let planner = Planner { documents: &caller.documents, number };
    let (first, mut slots) =
        (format!("{writer}.0"), (1..SLOTS).map(|slot| format!("{writer}.{slot}")).collect::<Vec<_>>());
    slots.shuffle(&mut caller.rng);
    let (holders, free): (Vec<_>, Vec<_>) = slots.iter().partition(|id| planner.key(id).is_some());
    let (holder, free) =
        (holders.first().copied().unwrap_or(&first), free.first().copied().unwrap_or(&first));
    if number == 1 {
        let [one, other] = unique_values(writer);
        return vec![planner.put(&first, Some(one)), planner.put(free, Some(other))];
    }
    // Ever more rarely, so that a long run's backlogs stay within their limit.
    if caller.number == 0 && number.is_power_of_two() && number.ilog2().is_multiple_of(2) {
        return vec![planner.add(&first), planner.large(&format!("{writer}.large"))];
    }
    match if number <= SCRIPTED_WRITES { number - 2 } else { caller.rng.random_range(0..ACTIONS) } {
        0 => vec![planner.rewrite(free)],
        1 => vec![planner.add(holder)],
        2 => vec![planner.put(holder, None), planner.put(free, planner.key(holder))],
        3 => vec![planner.put(&first, planner.key(holder)), planner.put(holder, planner.key(&first))],
        4 => {
            let present =
                slots.iter().find(|id| planner.documents.contains_key(*id) && planner.key(id).is_none());
            vec![planner.toggle(present.unwrap_or(free)), planner.add(&first)]
        }
        _ => {
            let brief = format!("{writer}.brief-{number}");
            vec![planner.put(&brief, Some(brief.clone())), planner.add(holder)]
        }
    }
}

fn document(change: &Change) -> Value {
    let owner = change.id.split('.').next().filter(|_| has_owner(change));
    let padding = "x".repeat(change.padding_bytes);
    json!({"number": change.number, "serial": change.id, "owner": owner, "key": change.key, "padding": padding})
}

fn ttl(change: &Change) -> Option<&'static str> {
    change.expires.then(|| if is_brief(&change.id) { "5s" } else { "8640000s" })
}

/// Turns the previous number into the new one, unless it is added twice.
fn increment(change: &Change) -> Value {
    json!({"number": change.number.unwrap_or(0) - change.previous.unwrap_or(0)})
}

fn operation(change: &Change) -> Value {
    let id = &change.id;
    match (change.kind, ttl(change)) {
        (ChangeKind::Deleted, _) => json!({"collection": COLLECTION, "id": id, "delete": true}),
        (ChangeKind::Merged, _) => json!({"collection": COLLECTION, "id": id, "add": increment(change)}),
        (_, None) => json!({"collection": COLLECTION, "id": id, "put": document(change)}),
        (_, Some(ttl)) => json!({"collection": COLLECTION, "id": id, "put": document(change), "ttl": ttl}),
    }
}

/// A single change goes to its document's path, where the key has another scope than in a transaction.
fn request<'a>(http: &'a Http, write: &Write) -> Call<'a> {
    let call = match write.changes.as_slice() {
        [change] if change.kind == ChangeKind::Merged => {
            http.post(&format!("{}:add", path(&change.id)), &json!({"add": increment(change)}))
        }
        [change] if !change.expires => http.put(&path(&change.id), &document(change)),
        changes => http.post(TRANSACT, &json!({"ops": changes.iter().map(operation).collect::<Value>()})),
    };
    call.key(&format!("{}-{}", write.writer, write.number)).header(headers::TIMEOUT, DEADLINE_MS)
}

/// Sends the write once. Returns its changes, with the versions that the response gives them.
pub async fn send(caller: &mut Caller, write: &Write) -> Result<Vec<Change>, End> {
    let answer = request(&caller.http(), write).send().await;
    let answer = caller.judge(answer, &[200, 201, 404, 409, 412])?;
    let mut versions = versions(&answer).into_iter();
    let complete = |change: &Change| match (change.kind, versions.next().flatten()) {
        (ChangeKind::Deleted, _) => Ok(change.clone()),
        (_, version @ Some(_)) if answer.status < 300 => Ok(Change { version, ..change.clone() }),
        _ => Err(End::Breach(format!("write {} was not applied: {answer}", write.number))),
    };
    write.changes.iter().map(complete).collect()
}

fn versions(answer: &Answer) -> Vec<Option<u64>> {
    match answer.header("etag") {
        Some(etag) => vec![version(etag)],
        None => items(answer)
            .unwrap_or_default()
            .iter()
            .map(|item| version(item.get("etag")?.as_str()?))
            .collect(),
    }
}

/// Makes the writer's next write, and repeats it until it is acknowledged.
pub async fn write(caller: &mut Caller, writer: &str) {
    caller.values += 1;
    let (site, number, started) = (caller.site.clone(), caller.values as usize, Instant::now());
    let changes = plan(caller, writer, number);
    let mut write = Write { writer: writer.to_owned(), number, changes, failures: Vec::new() };
    let brief = write.changes.iter().map(|change| change.id.clone()).filter(|id| is_brief(id));
    site.combined.progress().unexpired.extend(brief);
    caller.begin("write", writer, json!(number));
    if caller.rng.random_bool(0.2) {
        // Hangs up early, so that the retry races with this attempt.
        let patience = Duration::from_millis(caller.rng.random_range(1..30));
        drop(tokio::time::timeout(patience, request(&caller.http(), &write).send()).await);
    }
    write.changes = loop {
        match send(caller, &write).await {
            Ok(changes) => break changes,
            Err(End::Fail(error) | End::Info(error)) if started.elapsed() < WRITE_LIMIT => {
                write.failures.push(error)
            }
            Err(end) => {
                caller.end("write", writer, json!(number), end);
                return;
            }
        }
        tokio::time::sleep(PAUSE).await;
    };
    caller.end("write", writer, json!(number), End::Ok(json!(write)));
    for change in write.changes.iter().filter(|change| !is_brief(&change.id)) {
        match change.version {
            Some(_) => caller.documents.insert(change.id.clone(), change.clone()),
            None => caller.documents.remove(&change.id),
        };
    }
    site.combined.progress().writes.entry(writer.to_owned()).or_default().push(write);
}

/// Repeats an acknowledged write, which must get its first result.
pub async fn resend(caller: &mut Caller, write: &Write) {
    caller.begin("resend", &write.writer, json!(write.number));
    let result = send(caller, write).await.and_then(|changes| {
        if changes == write.changes {
            return Ok(Value::Null);
        }
        Err(End::Breach(format!("{write:?} was applied again as {changes:?}")))
    });
    caller.finish("resend", &write.writer, json!(write.number), result);
}

/// Tries to take a unique value of the writer, which must be refused.
pub async fn steal(caller: &mut Caller, writer: &str) {
    let [one, other] = unique_values(writer);
    let document = json!({"number": 0, "key": if caller.rng.random_bool(0.5) { one } else { other }});
    caller.begin("steal", writer, document.clone());
    let answer = caller.send(None, &[200, 201, 409], |http| http.put(&path("thief"), &document)).await;
    let result = answer.and_then(|answer| match answer.refused_as(&[ProblemType::UniqueViolation]) {
        Ok(_) => Ok(Value::Null),
        Err(error) => Err(End::Breach(format!("a unique value has two owners: {error:#}"))),
    });
    caller.finish("steal", writer, document, result);
}
