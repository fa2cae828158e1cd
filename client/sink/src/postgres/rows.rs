//! Reads documents, and writes them so that one which does not fit its table fails alone.

use std::collections::BTreeMap;

use anyhow::{Error, Result, ensure};
use borough_client::Json;
use borough_client::http_api::Record;
use borough_postgres::errors::{DataError, is_about_server};
use borough_postgres::key::Key;
use borough_proto::limits::{BATCH_BYTES_MAX, BATCH_ITEMS_MAX, DOCUMENT_BYTES_MAX};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

pub const SAVE: &str = "SAVEPOINT attempt";
pub const KEEP: &str = "RELEASE attempt";
pub const UNDO: &str = "ROLLBACK TO attempt; RELEASE attempt";

#[derive(Clone, Copy)]
pub struct Source<'a> {
    pub client: &'a borough_client::Client,
    pub collection: &'a str,
}

/// Sizes each read by the documents of the last, because a full batch of large ones takes most of a router's memory for responses.
pub struct Batches<'a> {
    source: Source<'a>,
    rest: &'a [Key],
    document_bytes: usize,
}

impl<'a> Batches<'a> {
    pub fn new(source: Source<'a>, keys: &'a [Key]) -> Self {
        Self { source, rest: keys, document_bytes: DOCUMENT_BYTES_MAX }
    }

    /// The current documents of the next keys, and the keys that have none.
    pub async fn read(&mut self) -> Result<Option<(Vec<Record>, Vec<Key>)>> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let count = (BATCH_BYTES_MAX / self.document_bytes).clamp(1, BATCH_ITEMS_MAX);
        let (keys, rest) = self.rest.split_at(count.min(self.rest.len()));
        let Source { client, collection } = self.source;
        let request = if keys.iter().any(|key| key.sort.is_some()) {
            let keys = keys.iter().map(|key| (&key.id, key.sort.as_deref().unwrap_or_default()));
            client.sorted::<Json>(collection).batch_get(keys)
        } else {
            client.raw(collection).batch_get(keys.iter().map(|key| &key.id))
        };
        let results = request.records().await?;
        ensure!(results.len() == keys.len(), "got {} results for {} keys", results.len(), keys.len());
        let (mut present, mut absent) = (Vec::new(), Vec::new());
        for (key, result) in keys.iter().zip(results) {
            match result? {
                Some(record) => present.push(record),
                None => absent.push(key.clone()),
            }
        }
        self.rest = rest;
        self.document_bytes = present.iter().map(|record| record.text.len()).fold(1, usize::max);
        Ok(Some((present, absent)))
    }
}

pub fn key_of(record: &Record) -> Key {
    Key::new(record.id.clone(), record.sort.clone())
}

/// Ids and sort keys. An empty sort key stands for none.
pub fn arrays(keys: &[Key]) -> [Vec<&str>; 2] {
    keys.iter().map(|key| (key.id.as_str(), key.sort.as_deref().unwrap_or_default())).unzip().into()
}

/// Why a document cannot be a row. It prints without the document's values, so it can be logged.
#[derive(Debug, thiserror::Error)]
#[error("{cause:.500}")]
pub struct Refusal {
    cause: String,
    /// For `borough_rejects`. It may quote values.
    pub details: String,
    /// It can be a row once another row has changed.
    pub is_conflict: bool,
}

pub type Refusals = BTreeMap<Key, Refusal>;

impl Refusal {
    /// `cause` has none of the document's values.
    pub fn new(cause: &str) -> Self {
        Self { cause: cause.to_owned(), details: cause.to_owned(), is_conflict: false }
    }

    pub fn with_details(self, details: String) -> Self {
        Self { details, ..self }
    }

    pub fn conflict(self) -> Self {
        Self { is_conflict: true, ..self }
    }

    /// Fails unless the data caused the error.
    fn of(error: Error) -> Result<Self> {
        let cause = error.downcast_ref().and_then(tokio_postgres::Error::as_db_error);
        let Some(cause) = cause.filter(|cause| !is_about_server(cause)) else { return error.downcast() };
        let summary = DataError::from(cause);
        // Bad values, constraints, size limits, and types such as `tsvector` that report a syntax error.
        let is_data = ["22", "23", "54", "42601"].iter().any(|class| cause.code().code().starts_with(class));
        ensure!(is_data, summary);
        let is_conflict = [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION].contains(cause.code());
        Ok(Self { cause: summary.to_string(), details: cause.message().to_owned(), is_conflict })
    }
}

/// Checks the result of a delete. A constraint that keeps a row must not pass for a key that no row can have.
pub fn deleted(result: Result<u64, tokio_postgres::Error>) -> Result<()> {
    if let Some(cause) = result.as_ref().err().and_then(tokio_postgres::Error::as_db_error)
        && cause.code().code().starts_with("23")
        && cause.datatype().is_none()
    {
        return Err(Error::new(DataError::from(cause)).context("cannot delete a row; drop the constraint"));
    }
    Ok(result.map(drop)?)
}

/// Writes all items that can be written, by halving the batches that are refused. Returns the others.
pub async fn write_each<'a, T, F: Future<Output = Result<()>>>(
    session: &Client,
    items: &'a [T],
    write: impl Fn(&'a [T]) -> F,
) -> Result<Vec<(&'a T, Refusal)>> {
    let (mut batches, mut refused) = (vec![items], Vec::new());
    while let Some(batch @ [first, ..]) = batches.pop() {
        session.batch_execute(SAVE).await?;
        let refusal = write(batch).await.err().map(Refusal::of).transpose()?;
        session.batch_execute(if refusal.is_some() { UNDO } else { KEEP }).await?;
        match refusal {
            Some(refusal) if batch.len() == 1 => refused.push((first, refusal)),
            Some(_) => batches.extend(batch.rchunks(batch.len().div_ceil(2))),
            None => {}
        }
    }
    Ok(refused)
}
