//! Reads documents, and writes them so that one which does not fit its table fails alone.

use std::collections::BTreeMap;

use anyhow::{Error, Result, bail, ensure};
use borough_client::Json;
use borough_client::http_api::Record;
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

/// Why a document cannot be a row.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    /// It can, once another row has changed.
    #[error("{0:.500}")]
    Conflict(String),
    #[error("{0:.500}")]
    Invalid(String),
}

pub type Refusals = BTreeMap<Key, Refusal>;

impl Refusal {
    pub fn is_conflict(&self) -> bool {
        matches!(self, Self::Conflict(_))
    }

    /// Gives the error back unless the data caused it.
    fn of(error: Error) -> Result<Self> {
        let Some(cause) = error.downcast_ref().and_then(tokio_postgres::Error::as_db_error) else {
            return error.downcast();
        };
        let message = cause.message().to_owned();
        if [SqlState::UNIQUE_VIOLATION, SqlState::EXCLUSION_VIOLATION].contains(cause.code()) {
            return Ok(Self::Conflict(message));
        }
        // Bad values, constraints, size limits, and types such as `tsvector` that report a syntax error.
        let is_data = ["22", "23", "54", "42601"].iter().any(|class| cause.code().code().starts_with(class));
        if is_data { Ok(Self::Invalid(message)) } else { Err(error) }
    }
}

/// Checks the result of a delete. A constraint that keeps a row must not pass for a key that no row can have.
pub fn deleted(result: Result<u64, tokio_postgres::Error>) -> Result<()> {
    if let Some(cause) = result.as_ref().err().and_then(tokio_postgres::Error::as_db_error)
        && cause.code().code().starts_with("23")
        && cause.datatype().is_none()
    {
        bail!("cannot delete a row: {}; drop the constraint", cause.message());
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
