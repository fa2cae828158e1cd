//! Transactions as functions: reads note their versions, writes wait, and one request commits both or starts over.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use borough_net::backoff::Backoff;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::TransactionOp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::batch::{no_ttl_text, raw, ttl_text};
use crate::client::Core;
use crate::document::{Doc, Etag, RawDoc};
use crate::error::{Error, Result};
use crate::request::named;
use crate::transport::{Call, Key};
use crate::writes::transaction::{DocumentKey, operation_on};
use crate::writes::update::Edit;

const PAUSES: Backoff = Backoff { first: Duration::from_millis(5), max: Duration::from_millis(200) };
/// An attempt with less time would only turn a known outcome into an unknown one.
const ATTEMPT_MIN: Duration = Duration::from_millis(100);

/// One run of the function of [`Client::transaction`](crate::Client::transaction). Writes are sent when the function
/// returns. Read a document before you write it, and write it only once.
#[derive(Debug, Clone)]
pub struct Transaction {
    core: Core,
    until: Instant,
    /// `None` once the function has returned.
    entries: Arc<Mutex<Option<Entries>>>,
    /// The number of writes so far.
    writes: Arc<AtomicUsize>,
}

type Entries = HashMap<Key, Entry>;

#[derive(Debug, Default)]
struct Entry {
    /// Checks are sent in the order in which their documents were first named.
    position: usize,
    /// The number of its write, from 1, or 0 if it was only read. Writes are sent in the caller's order, because a
    /// deletion cascades at once.
    write_number: usize,
    /// `Some(None)` if a read found no document.
    read: Option<Option<RawDoc>>,
    write: Option<TransactionOp>,
}

impl Transaction {
    /// Reads a document, which must be unchanged at the commit. A second read gives the same result.
    ///
    /// # Errors
    /// Those of a read, and [`Error::Invalid`] if the transaction has written this document.
    pub async fn get<T: DeserializeOwned>(&self, key: impl Into<DocumentKey>) -> Result<Option<Doc<T>>> {
        let key = Into::<DocumentKey>::into(key).key();
        let earlier = self.entry(&key, |entry| match entry.write {
            Some(_) => Err("read a document before you write it"),
            None => Ok(entry.read.clone()),
        })?;
        let call = self.read(&key);
        let found = match earlier {
            Some(found) => found,
            None => {
                let found = Box::pin(self.core.data().get(&call, &key)).await?;
                self.entry(&key, |entry| Ok(entry.read.get_or_insert(found).clone()))?
            }
        };
        found.map(|found| found.typed(&call.operation, key.id, key.sort, Outcome::NotApplied)).transpose()
    }

    /// Creates or replaces a document.
    ///
    /// # Errors
    /// If the value is not JSON, or the transaction has written this document.
    pub fn put<T: Serialize + ?Sized>(&self, key: impl Into<DocumentKey>, value: &T) -> Result<()> {
        let json = raw(&self.call(), value)?;
        self.write(key.into(), |op| op.put = Some(json))
    }

    /// Applies a merge patch (RFC 7396) to a document that must exist.
    ///
    /// # Errors
    /// If the patch is not JSON, or the transaction has written this document.
    pub fn patch<P: Serialize + ?Sized>(&self, key: impl Into<DocumentKey>, merge: &P) -> Result<()> {
        let json = raw(&self.call(), merge)?;
        self.write(key.into(), |op| op.patch = Some(json))
    }

    /// Makes several changes to a document, like [`Collection::update`](crate::Collection::update).
    ///
    /// # Errors
    /// If the edit is not valid, or the transaction has written this document.
    pub fn update(&self, key: impl Into<DocumentKey>, edit: Edit) -> Result<()> {
        let request = edit.request(&self.call())?;
        self.write(key.into(), |op| op.update = Some(request))
    }

    /// Removes a document, if there is one.
    ///
    /// # Errors
    /// If the transaction has written this document.
    pub fn delete(&self, key: impl Into<DocumentKey>) -> Result<()> {
        self.write(key.into(), |op| op.delete = true)
    }

    /// Sets the time to live of a document.
    ///
    /// # Errors
    /// Unless the transaction has put, patched or updated it.
    pub fn ttl(&self, key: impl Into<DocumentKey>, ttl: Duration) -> Result<()> {
        self.expiry(key.into(), ttl_text(ttl))
    }

    /// Removes the expiry time of a document.
    ///
    /// # Errors
    /// Unless the transaction has put, patched or updated it.
    pub fn no_ttl(&self, key: impl Into<DocumentKey>) -> Result<()> {
        self.expiry(key.into(), no_ttl_text())
    }

    fn expiry(&self, key: DocumentKey, ttl: String) -> Result<()> {
        self.entry(&key.key(), |entry| {
            let op = entry.write.as_mut().filter(|op| !op.delete);
            op.ok_or("a TTL must follow a put, patch or update")?.ttl = Some(ttl);
            Ok(())
        })
    }

    fn write(&self, key: DocumentKey, set: impl FnOnce(&mut TransactionOp)) -> Result<()> {
        let mut op = key.clone().operation();
        set(&mut op);
        self.entry(&key.key(), |entry| {
            if entry.write.is_some() {
                return Err("the document has been written already; make all changes in one update");
            }
            entry.write = Some(op);
            entry.write_number = self.writes.fetch_add(1, Ordering::Relaxed) + 1;
            Ok(())
        })
    }

    fn entry<R>(&self, key: &Key, visit: impl FnOnce(&mut Entry) -> Result<R, &'static str>) -> Result<R> {
        let operation = named("transaction on", key);
        key.check(&operation)?;
        let result = match self.lock().as_mut() {
            Some(entries) => {
                let position = entries.len();
                visit(entries.entry(key.clone()).or_insert_with(|| Entry { position, ..Entry::default() }))
            }
            None => Err("the transaction's function has returned"),
        };
        result.map_err(|detail| Error::refused(&operation, ProblemType::BadRequest, detail))
    }

    fn lock(&self) -> MutexGuard<'_, Option<Entries>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call(&self) -> Call {
        self.core.read("transaction".to_owned())
    }

    fn read(&self, key: &Key) -> Call {
        // A session or the cache could give an old version, which would only conflict.
        Call { session: None, cache: None, ..self.timed(self.core.read(named("get", key))) }
    }

    /// The documents that have been read, each with its version.
    fn versions(&self) -> Vec<(Key, Option<Etag>)> {
        let entries = self.lock();
        let reads = entries.iter().flatten().filter_map(|(key, entry)| Some((key, entry.read.as_ref()?)));
        reads.map(|(key, read)| (key.clone(), read.as_ref().map(|found| found.etag.clone()))).collect()
    }

    /// The conflict behind a refusal, if any. The cluster names one failure, which can hide an outdated read.
    async fn hidden_conflict(&self, versions: Vec<(Key, Option<Etag>)>) -> Result<Option<Error>> {
        for (key, before) in versions {
            let call = self.read(&key);
            let now = Box::pin(self.core.data().get(&call, &key)).await?;
            if now.map(|found| found.etag) != before {
                let operation = named("transaction on", &key);
                let detail = "the document has changed since it was read";
                return Ok(Some(Error::refused(&operation, ProblemType::PreconditionFailed, detail)));
            }
        }
        Ok(None)
    }

    fn timed(&self, call: Call) -> Call {
        Call { deadline: self.until.saturating_duration_since(Instant::now()), ..call }
    }

    /// Ends this run. Each operation comes with whether its failed precondition means that a read is outdated.
    fn finish(&self) -> (Vec<TransactionOp>, Vec<bool>) {
        let mut entries = Vec::from_iter(self.lock().take().unwrap_or_default());
        entries.sort_by_key(|(_, entry)| (entry.write_number, entry.position));
        let mut ops = Vec::from_iter(entries.into_iter().filter_map(|(key, entry)| operation(key, entry)));
        let mut deleted = HashSet::new();
        for (op, can_conflict) in &mut ops {
            // After a deletion under the same id, a failed precondition need not mean a conflict: the transaction's own
            // cascade may have deleted the document, and would do so in every retry.
            *can_conflict &= op.if_absent || !deleted.contains(&op.id);
            deleted.extend(op.delete.then(|| op.id.clone()));
        }
        ops.into_iter().unzip()
    }
}

fn operation(key: Key, Entry { read, write, .. }: Entry) -> Option<(TransactionOp, bool)> {
    let Some(read) = read else {
        let mut op = write?;
        op.if_exists = op.delete;
        return Some((op, false));
    };
    let mut op = write.filter(|op| !op.delete || read.is_some()).unwrap_or_else(|| {
        let mut op = operation_on(key.collection, Some(key.id), key.sort);
        op.check = true;
        op
    });
    (op.if_absent, op.if_match) = (read.is_none(), read.map(|found| found.etag.as_str().to_owned()));
    // A change of a document that was read as missing also fails while it is still missing.
    let needs_document =
        op.patch.is_some() || op.update.as_ref().is_some_and(|edit| edit.or_create.is_none());
    let can_conflict = !(op.if_absent && needs_document);
    Some((op, can_conflict))
}

fn is_conflict(error: &Error, can_conflict: &[bool]) -> bool {
    let Error::PreconditionFailed { op: Some(op), refusal, .. } = error else { return false };
    refusal.problem.outcome == Outcome::NotApplied
        && refusal.problem.field.as_deref() != Some("if")
        && can_conflict.get(*op as usize) == Some(&true)
}

pub(crate) async fn run<R, E, F>(
    core: &Core,
    deadline: Duration,
    mut function: impl FnMut(Transaction) -> F,
) -> Result<R, E>
where
    F: Future<Output = Result<R, E>>,
    E: From<Error>,
{
    let until = Instant::now() + deadline;
    let mut retries = 0;
    loop {
        let entries = Arc::new(Mutex::new(Some(Entries::new())));
        let transaction = Transaction { core: core.clone(), until, entries, writes: Arc::default() };
        let (value, versions, (ops, can_conflict)) = {
            let result = function(transaction.clone()).await;
            let (versions, finished) = (transaction.versions(), transaction.finish());
            (result?, versions, finished)
        };
        if ops.is_empty() {
            return Ok(value);
        }
        let call = transaction.timed(core.write("transaction".to_owned()));
        let Err(error) = Box::pin(core.data().transact(&call, None, ops)).await else { return Ok(value) };
        let conflict = if is_conflict(&error, &can_conflict) {
            error
        } else if error.outcome() != Outcome::NotApplied || error.is_retryable() {
            return Err(error.into());
        } else {
            Box::pin(transaction.hidden_conflict(versions)).await?.ok_or(error)?
        };
        let pause = PAUSES.pause(retries);
        if Instant::now() + pause + ATTEMPT_MIN >= until {
            return Err(conflict.into());
        }
        tokio::time::sleep(pause).await;
        retries += 1;
    }
}
