//! Orders the rows of a collection with unique indexes, which would otherwise race for their values.
//!
//! A window is sent in **waves**, each after the previous one has finished. A row waits for every earlier row that takes
//! or frees one of the values that it takes or frees, so the result is that of writing one row at a time.
//!
//! That needs the index definitions and the stored documents. If the token may not read them, rows that find their value
//! taken are retried instead. Every file that is valid in input order still imports, but real conflicts have no fixed
//! winner.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

use anyhow::Result;
use borough_client::Error;
use borough_proto::data::document::{flags, inspect};
use borough_proto::rest::http_api::Index;
use borough_proto::wire::IndexInfo;
use borough_query::index::row::{Source, claims_of};
use futures::{StreamExt as _, stream};

use super::rows::{Document, Item, Status};
use super::send::{Existing, Sender};

/// Stored documents per read, and concurrent reads. Their sizes are unknown, so these bound the memory.
const READ_KEYS: usize = 25;
const READS: usize = 8;
/// A wave ends at this many rows that must wait, so that planning a long chain of them takes linear time.
const WAITING_MAX: usize = 1000;
/// Retries of all refused rows at once. Rows that are still left form chains, and go one by one.
const PARALLEL_RETRIES: u32 = 3;

#[derive(Default)]
pub struct Order {
    unique: Vec<IndexInfo>,
    hasher: RandomState,
    /// Rows that are not sent yet, with the hashes of the values that they take or free.
    pending: VecDeque<(Document, Vec<u64>)>,
    /// Values that rows of this window hold. No key repeats in a window, so later rows fail on them in any order.
    won: HashSet<u64>,
    /// `None` while the waves are enough.
    retry: Option<RetryRounds>,
}

#[derive(Default)]
struct RetryRounds {
    refused: Vec<Document>,
    one_by_one: VecDeque<Document>,
    rounds: u32,
    /// The number of rows in the previous round.
    previous: usize,
    /// Whether a refusal is now final.
    last: bool,
}

impl Order {
    /// `indexes` is `None` if they are unknown.
    pub fn new(indexes: Option<Vec<Index>>) -> Self {
        let retry = indexes.is_none().then(RetryRounds::default);
        let unique = indexes.into_iter().flatten().filter(|index| index.unique);
        Self { unique: unique.map(|index| index.definition().into()).collect(), retry, ..Self::default() }
    }

    /// Whether a window may start while earlier rows are in flight.
    pub fn allows_overlap(&self) -> bool {
        self.unique.is_empty()
            && self.retry.as_ref().is_none_or(|retry| retry.refused.is_empty() && retry.rounds == 0)
    }

    /// Takes a window and returns its first wave.
    pub async fn start(&mut self, sender: &Sender<'_>, documents: Vec<Document>) -> Result<Vec<Document>> {
        if self.unique.is_empty() {
            return Ok(documents);
        }
        let mut values: Vec<_> =
            documents.iter().map(|row| self.values(&row.item, row.item.text())).collect();
        // Without `--replace`, no row frees a value.
        if self.retry.is_none() && sender.existing == Existing::Replace {
            match self.add_stored_values(sender, &documents, &mut values).await {
                Err(error) if matches!(error.downcast_ref(), Some(Error::Forbidden(_))) => {
                    self.retry = Some(RetryRounds::default());
                }
                result => result?,
            }
        }
        self.won.clear();
        self.pending = documents.into_iter().zip(values).collect();
        Ok(self.next_wave().unwrap_or_default())
    }

    async fn add_stored_values(
        &self,
        sender: &Sender<'_>,
        documents: &[Document],
        values: &mut [Vec<u64>],
    ) -> Result<()> {
        let reads = stream::iter(documents.chunks(READ_KEYS)).map(|chunk| sender.stored(chunk));
        let mut reads = std::pin::pin!(reads.buffered(READS));
        let mut rows = documents.iter().zip(values);
        while let Some(stored) = reads.next().await {
            for (stored, (row, values)) in stored?.into_iter().zip(&mut rows) {
                values.extend(stored.iter().flat_map(|stored| self.values(&row.item, &stored.text)));
            }
        }
        Ok(())
    }

    /// Hashes of the unique values that `text` has as the document of `item`.
    fn values(&self, item: &Item, text: &str) -> Vec<u64> {
        let (id, sort, body) = (item.id.as_str(), item.sort.as_deref(), text.as_bytes());
        let flags = inspect(body).and_then(|inspected| flags(&inspected, id, sort)).unwrap_or_default();
        let value = |(position, index): (usize, &IndexInfo)| {
            let claims = claims_of(index, Source { id, sort, flags, body }).into_iter();
            claims.map(move |claim| self.hasher.hash_one((position, claim.id, claim.sort)))
        };
        self.unique.iter().enumerate().flat_map(value).collect()
    }

    /// The rows to send now that none is in flight.
    pub fn next_wave(&mut self) -> Option<Vec<Document>> {
        if let Some(wave) = self.retry.as_mut().and_then(RetryRounds::next_wave) {
            return Some(wave);
        }
        let (mut wave, mut waiting, mut used) = (Vec::new(), Vec::new(), HashSet::new());
        while waiting.len() < WAITING_MAX
            && let Some((document, values)) = self.pending.pop_front()
        {
            let waits = values.iter().any(|value| used.contains(value) && !self.won.contains(value));
            used.extend(values.iter().copied());
            if waits {
                waiting.push((document, values));
            } else {
                wave.push(document);
            }
        }
        waiting.into_iter().rev().for_each(|row| self.pending.push_front(row));
        (!wave.is_empty()).then_some(wave)
    }

    /// Takes the result of a row. Returns both, unless the row will be sent again.
    pub fn settle(&mut self, document: Document, status: Status) -> Option<(Document, Status)> {
        if let (Status::Taken(_), Some(retry @ RetryRounds { last: false, .. })) = (&status, &mut self.retry)
        {
            retry.refused.push(document);
            return None;
        }
        if matches!(status, Status::Created | Status::Replaced) && !self.pending.is_empty() {
            let values = self.values(&document.item, document.item.text());
            self.won.extend(values);
        }
        Some((document, status))
    }
}

impl RetryRounds {
    fn next_wave(&mut self) -> Option<Vec<Document>> {
        if !self.refused.is_empty() {
            let mut rows = std::mem::take(&mut self.refused);
            // A round in which no row succeeded has freed no value for another one.
            self.last = std::mem::replace(&mut self.previous, rows.len()) == rows.len();
            self.rounds += 1;
            if self.last || self.rounds <= PARALLEL_RETRIES {
                return Some(rows);
            }
            rows.sort_by_key(|document| document.place.row);
            (self.one_by_one, self.last) = (rows.into(), true);
        }
        let next = self.one_by_one.pop_front();
        if next.is_none() {
            *self = Self::default();
        }
        next.map(|document| vec![document])
    }
}
