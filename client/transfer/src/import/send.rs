//! Writes, verifies or reads one batch, retrying until every document has a result.
//!
//! By default, a row is written only if its key is free, which costs a first import nothing. If the key is taken, the
//! stored document is read. An equal one counts as this row, so retries and repeated imports succeed.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use borough_client::{BatchGet, Client, Error, Etag, ItemKey, Json, ProblemType};
use borough_net::backoff::Backoff;
use borough_proto::rest::http_api::Record;
use tokio::sync::Semaphore;

use super::compare::compare;
use super::rows::{Body, Destination, Document, Item, Status};
use crate::cli::ImportArgs;
use crate::stdio::{erase_line, say};

/// A batch that makes no progress for this long ends the import.
pub const STALL_MAX: Duration = Duration::from_secs(120);
/// After this long without progress, the cause is printed.
const STALL_QUIET: Duration = Duration::from_secs(3);
/// Time for a new collection to become known everywhere.
const CREATED_MAX: Duration = Duration::from_secs(5);
const PAUSES: Backoff = Backoff { first: Duration::from_millis(50), max: Duration::from_secs(2) };
const PRECONDITION_REQUIRED: Option<u16> = Some(428);
/// How much too late a document can expire if its write was cut off before the router had made the time exact.
const EXPIRY_DRIFT_MS: u64 = 5000;
const REMEDY: &str = "--replace overwrites it, and --if-absent keeps it";

/// Stored documents that are read at once to compare them. Their sizes are unknown, so this bounds the memory.
static COMPARED: Semaphore = Semaphore::const_new(200);

/// Shared by all batches, because they usually stall together.
static STALLS: Stalls = Stalls(Mutex::new(None));

/// When a stall was last reported.
struct Stalls(Mutex<Option<Instant>>);

impl Stalls {
    /// The notice to print, at most once in the time that a stall can last.
    fn notice(&self, cause: &impl Display, progressed: Instant, now: Instant) -> Option<String> {
        let mut reported = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if now - progressed < STALL_QUIET || reported.is_some_and(|reported| now - reported < STALL_MAX) {
            return None;
        }
        *reported = Some(now);
        Some(format!("waiting, for up to {STALL_MAX:?} without progress: {cause}"))
    }
}

pub struct Sender<'a> {
    pub client: &'a Client,
    /// Compare instead of writing.
    pub verify: bool,
    pub existing: Existing,
    pub destination: &'a Destination,
}

/// What happens if a row's key already has a document.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    /// The row is rejected unless they are equal.
    Compare,
    Keep,
    Replace,
}

enum Condition {
    None,
    Absent,
    Present,
    Version(Etag),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Write,
    /// Compare with the document that has refused the write.
    Compare,
    /// Read the version of a document whose expiry time is to be corrected, and then compare again.
    ReadVersion,
    Verify,
    Read,
}

struct Task<'a> {
    item: &'a Item,
    action: Action,
    condition: Condition,
    /// The version of the document that has refused the write.
    version: Option<Etag>,
    status: Option<Status>,
    stored: Option<Record>,
}

type Results = Result<Vec<Result<Status, Error>>, Error>;

impl<'a> Sender<'a> {
    pub fn new(client: &'a Client, args: &ImportArgs, destination: &'a Destination) -> Self {
        let existing = match (args.replace, args.if_absent) {
            (true, _) => Existing::Replace,
            (false, true) => Existing::Keep,
            (false, false) => Existing::Compare,
        };
        Self { client, verify: args.verify, existing, destination }
    }

    /// The status of each document, and the error that left some without one.
    pub async fn send(&self, documents: &[Document]) -> (Vec<Option<Status>>, Result<()>) {
        let mut tasks = self.tasks(if self.verify { Action::Verify } else { Action::Write }, documents);
        let result = self.complete(&mut tasks).await;
        (tasks.into_iter().map(|task| task.status).collect(), result)
    }

    /// What is stored under the key of each document.
    pub async fn stored(&self, documents: &[Document]) -> Result<Vec<Option<Record>>> {
        let mut tasks = self.tasks(Action::Read, documents);
        self.complete(&mut tasks).await?;
        Ok(tasks.into_iter().map(|task| task.stored).collect())
    }

    fn tasks<'d>(&self, action: Action, documents: &'d [Document]) -> Vec<Task<'d>> {
        let condition =
            || if self.existing == Existing::Replace { Condition::None } else { Condition::Absent };
        let task =
            |item| Task { item, action, condition: condition(), version: None, status: None, stored: None };
        documents.iter().map(|row| task(&row.item)).collect()
    }

    async fn complete(&self, tasks: &mut [Task<'_>]) -> Result<()> {
        let mut batch = tasks.len();
        let mut progressed = Instant::now();
        let mut pauses = 0;
        loop {
            let Some(action) = tasks.iter().find(|task| task.status.is_none()).map(|task| task.action) else {
                return Ok(());
            };
            let mut pending: Vec<_> = tasks
                .iter_mut()
                .filter(|task| task.status.is_none() && task.action == action)
                .take(batch)
                .collect();
            let results = match action {
                Action::Write => self.write(&pending).await,
                Action::Compare => {
                    let _room = COMPARED.acquire_many(pending.len() as u32).await?;
                    self.read(&mut pending).await
                }
                Action::ReadVersion => {
                    let _room = COMPARED.acquire_many(pending.len() as u32).await?;
                    self.read_versions(&mut pending).await
                }
                Action::Verify => self.verify(&pending).await,
                Action::Read => self.read(&mut pending).await,
            };
            let results = match results {
                Ok(results) => results,
                Err(Error::Forbidden(_)) if action == Action::Compare => {
                    let reason = "already exists, and comparing it needs the `read` right";
                    for task in pending {
                        task.status =
                            Some(Status::Rejected(format!("{} {reason}; {REMEDY}", task.item.key())));
                    }
                    continue;
                }
                // One document may be the cause, and it must not keep the others out.
                Err(Error::Invalid(_)) if pending.len() > 1 => {
                    batch = 1;
                    continue;
                }
                Err(error) if is_transient(&error) || matches!(error, Error::Invalid(_)) => vec![Err(error)],
                Err(error) => return Err(error.into()),
            };
            let mut fault = None;
            for (task, result) in pending.iter_mut().zip(results) {
                fault = self.settle(task, result).or(fault);
            }
            if pending.iter().any(|task| task.status.is_some()) {
                progressed = Instant::now();
                pauses = 0;
            }
            let Some(fault) = fault else { continue };
            if is_collection_full(&fault) {
                return Err(fault.into());
            }
            let limit = if matches!(fault, Error::CollectionNotFound(_)) { CREATED_MAX } else { STALL_MAX };
            if progressed.elapsed() > limit {
                return Err(anyhow::Error::new(fault).context(format!("no progress for {limit:?}")));
            }
            if limit == STALL_MAX
                && let Some(notice) = STALLS.notice(&fault, progressed, Instant::now())
            {
                erase_line();
                say(&notice);
            }
            tokio::time::sleep(fault.retry_after().unwrap_or_default().max(PAUSES.pause(pauses))).await;
            pauses += 1;
        }
    }

    /// Applies one result to its task. Returns the error if the next attempt should wait.
    fn settle(&self, task: &mut Task<'_>, result: Result<Status, Error>) -> Option<Error> {
        match result {
            Ok(_) if task.action == Action::Compare => self.settle_comparison(task),
            Ok(_) if task.action == Action::ReadVersion => task.action = Action::Compare,
            Ok(status) => task.status = Some(status),
            Err(error) if is_transient(&error) || is_collection_full(&error) => return Some(error),
            Err(Error::AlreadyExists { current, .. }) => match self.existing {
                Existing::Compare => (task.action, task.version) = (Action::Compare, current),
                Existing::Keep => task.status = Some(Status::Kept),
                Existing::Replace => task.condition = Condition::Present,
            },
            // Where preconditions are required, a restore tries to create and then to replace.
            Err(error) if error.status() == PRECONDITION_REQUIRED && self.destination.restore => {
                task.condition = Condition::Absent
            }
            Err(error @ Error::PreconditionFailed { .. }) => {
                task.condition = Condition::Absent;
                return Some(error);
            }
            Err(error) if error.status() == PRECONDITION_REQUIRED => {
                let reason = format!("{} requires preconditions: remove --replace", self.destination.name);
                task.status = Some(Status::Rejected(reason));
            }
            Err(error @ Error::Taken { .. }) => task.status = Some(Status::Taken(error.to_string())),
            Err(error)
                if error.problem().and_then(ProblemType::of) == Some(ProblemType::MissingReference) =>
            {
                task.status = Some(Status::Dangling(error.to_string()));
            }
            Err(error) => {
                let mistyped = error.problem().and_then(ProblemType::of) == Some(ProblemType::IndexValue);
                let hint =
                    if mistyped && !self.destination.restore { "; in CSV, --columns sets types" } else { "" };
                task.status = Some(Status::Rejected(format!("{error}{hint}")));
            }
        }
        None
    }

    /// Decides on a row whose key was taken, once the stored document has been read.
    fn settle_comparison(&self, task: &mut Task<'_>) {
        let (stored, restore) = (task.stored.take(), self.destination.restore);
        let has_drifted = stored.as_ref().is_some_and(|stored| has_drifted(task.item, stored));
        match (compare(task.item, stored, restore), task.version.take()) {
            (Status::Valid, _) => task.status = Some(Status::Kept),
            (Status::Different(_), Some(version)) if has_drifted => {
                (task.action, task.condition) = (Action::Write, Condition::Version(version));
            }
            (Status::Different(_), None) if has_drifted => task.action = Action::ReadVersion,
            (Status::Different(difference), _) => {
                let reason = format!("{difference} in the collection or in an earlier row; {REMEDY}");
                task.status = Some(if restore { Status::Rejected(reason) } else { Status::Conflict(reason) });
            }
            // It has expired or was deleted meanwhile.
            _ => (task.action, task.condition) = (Action::Write, Condition::Absent),
        }
    }

    async fn write(&self, tasks: &[&mut Task<'_>]) -> Results {
        let mut batch = self.client.raw(&self.destination.name).batch_write();
        for task in tasks {
            let Item { id, sort, body } = task.item;
            batch = match (body, sort) {
                (Body::Plain(json), None) => batch.put(id.as_str(), json),
                (Body::Plain(json), Some(sort)) => batch.put(ItemKey::from((id, sort)), json),
                (Body::Timed { text, expires_ms }, _) => {
                    batch.restore(Record::new(id.clone(), sort.clone(), text.clone(), *expires_ms))
                }
            };
            batch = match &task.condition {
                Condition::None => batch,
                Condition::Absent => batch.if_absent(),
                Condition::Present => batch.if_match("*"),
                Condition::Version(version) => batch.if_match(version.clone()),
            };
        }
        let status = |created| if created { Status::Created } else { Status::Replaced };
        Ok(batch.await?.into_iter().map(|result| result.map(|written| status(written.created))).collect())
    }

    async fn verify(&self, tasks: &[&mut Task<'_>]) -> Results {
        let results = tasks.iter().zip(self.records(tasks).await?);
        let exact = self.destination.restore;
        Ok(results.map(|(task, stored)| stored.map(|stored| compare(task.item, stored, exact))).collect())
    }

    async fn read(&self, tasks: &mut [&mut Task<'_>]) -> Results {
        let mut results = Vec::new();
        for (stored, task) in self.records(tasks).await?.into_iter().zip(tasks.iter_mut()) {
            results.push(stored.map(|stored| task.stored = stored).map(|()| Status::Valid));
        }
        Ok(results)
    }

    async fn read_versions(&self, tasks: &mut [&mut Task<'_>]) -> Results {
        let request = self.batch_get(tasks);
        let mut results = Vec::new();
        for (found, task) in request.await?.into_iter().zip(tasks.iter_mut()) {
            let version = found.map(|found| found.map(|document| document.etag));
            results.push(version.map(|version| task.version = version).map(|()| Status::Valid));
        }
        Ok(results)
    }

    async fn records(&self, tasks: &[&mut Task<'_>]) -> Result<Vec<Result<Option<Record>, Error>>, Error> {
        self.batch_get(tasks).records().await
    }

    fn batch_get(&self, tasks: &[&mut Task<'_>]) -> BatchGet<Json> {
        let Destination { name, options, .. } = self.destination;
        let items = || tasks.iter().map(|task| task.item);
        if options.sort_key {
            let keys = items().map(|item| (&item.id, item.sort.as_deref().unwrap_or_default()));
            self.client.sorted::<Json>(name).batch_get(keys)
        } else {
            self.client.raw(name).batch_get(items().map(|item| &item.id))
        }
    }
}

/// Whether `stored` is this very row, but expires a moment later.
fn has_drifted(item: &Item, stored: &Record) -> bool {
    let Body::Timed { text, expires_ms: Some(wanted) } = &item.body else { return false };
    let drift = stored.expires_ms.and_then(|found| found.checked_sub(*wanted));
    *text == stored.text && drift.is_some_and(|drift| drift <= EXPIRY_DRIFT_MS)
}

/// It would reject every further row too, so the import stops where it can be resumed.
pub fn is_collection_full(error: &Error) -> bool {
    error.problem().and_then(ProblemType::of) == Some(ProblemType::CollectionQuotaExceeded)
}

/// Includes a missing collection, because a new one may not be known everywhere yet.
fn is_transient(error: &Error) -> bool {
    error.is_retryable() || matches!(error, Error::CollectionNotFound(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stall_is_explained_once_after_a_few_seconds() {
        let (stalls, start) = (Stalls(Mutex::new(None)), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        let notice = |progressed, now| stalls.notice(&"mailer is full", at(progressed), at(now));
        assert_eq!(notice(0, 1), None);
        assert!(notice(0, 4).unwrap().ends_with("mailer is full"));
        assert_eq!(notice(1, 5), None, "another batch");
        assert_eq!(notice(0, 119), None);
        assert_eq!(notice(300, 301), None);
        assert!(notice(300, 304).is_some());
    }
}
