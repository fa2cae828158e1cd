//! Numbers the rows and collects them into windows of bounded size.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::http_api::CollectionOptions;
use tokio::sync::mpsc;

use super::duplicates::{Duplicates, SortedExport};
use super::ids::{self, Ids};
use super::mongodb::Wrappers;
use super::{Findings, dynamodb, fields, wrapped};
use crate::cli::ImportArgs;
use crate::export::format::References;
use crate::import::progress::RowSet;
use crate::import::rows::{Body, Destination, Document, Item, Place, RowWindow, Status, counted};

/// Requests per window: enough that each request covers a narrow range of hashes, and so few shards.
const WINDOW_REQUESTS: usize = 512;
const WINDOW_BYTES_MAX: usize = 16 << 20;
const WINDOW_SETTLED_MAX: usize = 1000;
/// A window that can fill one request is sent at this age, so that slow input is not held back.
const WINDOW_AGE_MAX: Duration = Duration::from_millis(200);
/// Rows that are searched for DynamoDB's typed values.
const SEARCHED_ROWS: u64 = 100;

pub struct Sink {
    args: ImportArgs,
    /// Rows that an earlier run finished.
    done: RowSet,
    sender: mpsc::Sender<RowWindow>,
    note: Box<dyn Fn(&str) + Send>,
    destination: Arc<Destination>,
    rows: u64,
    sent_any: bool,
    hasher: RandomState,
    /// Only in a dry run.
    duplicates: Option<Duplicates>,
    sorted_export: SortedExport,
    ids: Option<Ids>,
    wrappers: Wrappers,
    /// How to extract the documents that the first row seems to wrap. It counts only if no other row follows.
    if_alone: Option<String>,
    pub(super) age_max: Duration,
    window: RowWindow,
    keys: HashSet<u64>,
    bytes: usize,
    opened: Instant,
    collections: Vec<Arc<Destination>>,
    pub(super) references: Vec<(String, References)>,
}

impl Sink {
    pub fn new(
        args: &ImportArgs,
        done: RowSet,
        sender: mpsc::Sender<RowWindow>,
        note: impl Fn(&str) + Send + 'static,
    ) -> Self {
        let name = args.collection().unwrap_or_default().to_owned();
        let options = CollectionOptions { sort_key: args.sort.is_some(), ..CollectionOptions::default() };
        Self {
            args: args.clone(),
            done,
            sender,
            note: Box::new(note),
            destination: Arc::new(Destination { name, options, ..Destination::default() }),
            rows: 0,
            sent_any: false,
            hasher: RandomState::new(),
            duplicates: (args.dry_run && !args.replace && !args.if_absent && args.generate_ids.is_none())
                .then(Duplicates::default),
            sorted_export: SortedExport::new(args),
            ids: args.generate_ids.as_deref().map(Ids::new),
            wrappers: Wrappers::new(args),
            if_alone: None,
            age_max: WINDOW_AGE_MAX,
            window: RowWindow::default(),
            keys: HashSet::new(),
            bytes: 0,
            opened: Instant::now(),
            collections: Vec::new(),
            references: Vec::new(),
        }
    }

    pub fn note(&self, text: &str) {
        (self.note)(text);
    }

    /// Sends the following rows to `destination`, which is created even if none follow.
    pub fn start_collection(&mut self, destination: Destination) -> Result<()> {
        self.flush()?;
        self.destination = Arc::new(destination);
        self.collections.push(Arc::clone(&self.destination));
        self.window.destination = Some(Arc::clone(&self.destination));
        Ok(())
    }

    /// Adds a row that is JSON in the input.
    pub fn json(&mut self, line: u64, json: &[u8]) -> Result<()> {
        let id = self.generate_id([json]);
        if self.rows < SEARCHED_ROWS
            && let Ok(text) = std::str::from_utf8(json)
        {
            if self.args.format.is_none() {
                dynamodb::refuse(text).with_context(|| format!("line {line}"))?;
            }
            if self.rows == 0 && !dynamodb::is_item(text) {
                self.if_alone = wrapped::advice(text);
            }
        }
        self.document(line, Ok(json), id)
    }

    /// With `--generate-ids`, the id of the next row.
    pub fn generate_id<'a>(&mut self, values: impl IntoIterator<Item = &'a [u8]>) -> Option<String> {
        self.ids.as_mut().map(|ids| ids.next(values))
    }

    /// Adds a row that was converted to JSON. Without a generated `id`, its key is in its own fields.
    pub fn document(&mut self, line: u64, json: Result<&[u8], String>, id: Option<String>) -> Result<()> {
        let item = json.and_then(|json| fields::item(json, id, &self.args, &mut self.wrappers));
        if let Ok(item) = &item {
            self.sorted_export.check(line, item)?;
            if let Some(note) = self.wrappers.check(item.text()).with_context(|| format!("line {line}"))? {
                self.note(&format!("note: line {line}: {note}"));
            }
        }
        self.row(line, item)
    }

    /// Rejects a row at once, because skipping the rest of it may take long.
    pub fn oversized(&mut self, line: u64) -> Result<()> {
        let advice = if self.rows == 0 { wrapped::GENERAL_ADVICE } else { "" };
        self.row(
            line,
            Err(format!("the document is too large; the limit is {DOCUMENT_BYTES_MAX} bytes{advice}")),
        )?;
        self.flush()
    }

    pub fn row(&mut self, line: u64, item: Result<Item, String>) -> Result<()> {
        let place = Place { row: self.rows, line };
        self.rows += 1;
        let item = match item {
            Ok(item) => item,
            Err(reason) => return self.settle(place, Status::Rejected(reason)),
        };
        let key_hash = self.hasher.hash_one((&self.destination.name, &item.id, &item.sort));
        let in_window = self.keys.contains(&key_hash);
        if has_expired(&item) {
            return self.settle(place, Status::Expired);
        }
        if let Some(duplicates) = &mut self.duplicates
            && duplicates.conflicts(key_hash, self.hasher.hash_one(item.text()))
        {
            let reason = format!(
                "{} has different content in an earlier row; --replace keeps the last row",
                item.key()
            );
            return self.settle(place, Status::Conflict(reason));
        }
        if self.done.contains(place.row) {
            return Ok(());
        }
        let (count, batch) = (self.window.documents.len(), usize::from(self.args.batch));
        // A repeated key starts a new window, which waits for the earlier write.
        if in_window
            || count >= batch * WINDOW_REQUESTS
            || self.bytes + item.bytes() > WINDOW_BYTES_MAX
            || (count >= batch && self.opened.elapsed() >= self.age_max)
        {
            self.flush()?;
        }
        if self.window.documents.is_empty() {
            self.opened = Instant::now();
            self.window.destination = Some(Arc::clone(&self.destination));
        }
        self.bytes += item.bytes();
        self.keys.insert(key_hash);
        self.window.documents.push(Document { place, key_hash, item });
        Ok(())
    }

    fn settle(&mut self, place: Place, status: Status) -> Result<()> {
        if !self.done.contains(place.row) {
            self.window.settled.push((place, status));
        }
        if self.window.settled.len() >= WINDOW_SETTLED_MAX { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<()> {
        self.keys.clear();
        (self.bytes, self.sent_any) = (0, true);
        self.sender
            .blocking_send(std::mem::take(&mut self.window))
            .map_err(|_| anyhow!("the import has stopped"))
    }

    /// Ends the input. `result` says whether it could be read to its end.
    pub fn finish(mut self, result: Result<()>) -> Findings {
        let result = result.and_then(|()| self.check_lone_row());
        let result = self.flush_last(result);
        if self.ids.as_ref().is_some_and(Ids::is_full) {
            self.note(&format!(
                "note: after the first {}, generated ids also depend on a row's position",
                counted(ids::ROWS_MAX as u64, "distinct row")
            ));
        }
        Findings { result, collections: self.collections, references: self.references }
    }

    /// A wrapper has no id and is rejected. With a generated id, it would become the only document.
    fn check_lone_row(&self) -> Result<()> {
        let Some(advice) = self.if_alone.as_ref().filter(|_| self.rows == 1) else { return Ok(()) };
        if matches!(self.window.settled.as_slice(), [(_, Status::Rejected(_))]) {
            self.note(&format!("note: {advice}"));
        } else if self.ids.is_some() && self.args.format.is_none() {
            bail!("{advice}. To store the whole input as one document, add --format json");
        }
        Ok(())
    }

    /// Sends the last window, unless the input proved unreadable before anything was sent.
    fn flush_last(&mut self, result: Result<()>) -> Result<()> {
        if !self.sent_any && result.is_err() {
            return result;
        }
        if !self.sent_any && self.rows == 0 && !self.args.all {
            // A script that copies an empty collection expects the copy to exist.
            self.window.destination = Some(Arc::clone(&self.destination));
        }
        self.flush()?;
        result
    }
}

fn has_expired(item: &Item) -> bool {
    let Body::Timed { expires_ms: Some(expires_ms), .. } = item.body else { return false };
    std::time::UNIX_EPOCH.elapsed().is_ok_and(|now| u128::from(expires_ms) <= now.as_millis())
}
