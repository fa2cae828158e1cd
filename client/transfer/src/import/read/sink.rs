//! Numbers the rows and collects them into windows of bounded size.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use borough_proto::http_api::CollectionOptions;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use tokio::sync::mpsc;

use super::duplicates::{Duplicates, SortedExport};
use super::ids::{self, Ids};
use super::mongodb::Wrappers;
use super::{Findings, fields, wrapped};
use crate::cli::ImportArgs;
use crate::export::format::{NamedIndex, Quotas, References, Rules};
use crate::import::progress::RowSet;
use crate::import::rows::{Body, Destination, Document, Item, Place, RowWindow, Status, counted};

/// Requests per window: enough that each request covers a narrow range of hashes, and so few shards.
const WINDOW_REQUESTS: usize = 512;
const WINDOW_BYTES_MAX: usize = 16 << 20;
const WINDOW_SETTLED_MAX: usize = 1000;
/// A window that can fill one request is sent at this age, so that slow input is not held back.
const WINDOW_AGE_MAX: Duration = Duration::from_millis(200);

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
    duplicates: Duplicates,
    sorted_export: SortedExport,
    ids: Option<Ids>,
    wrappers: Wrappers,
    /// A warning that the first row seems to wrap the documents. It is shown only if no other row follows.
    if_alone: Option<String>,
    pub(super) age_max: Duration,
    window: RowWindow,
    keys: HashSet<u64>,
    bytes: usize,
    opened: Instant,
    pub(super) indexes: Vec<(String, NamedIndex)>,
    pub(super) quotas: Vec<(String, Quotas)>,
    pub(super) rules: Vec<(String, Rules)>,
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
            destination: Arc::new(Destination {
                name,
                options,
                changes: None,
                restore: false,
                indexes: Vec::new(),
            }),
            rows: 0,
            sent_any: false,
            hasher: RandomState::new(),
            duplicates: Duplicates::default(),
            sorted_export: SortedExport::new(args),
            ids: args.generate_ids.as_deref().map(Ids::new),
            wrappers: Wrappers::new(args),
            if_alone: None,
            age_max: WINDOW_AGE_MAX,
            window: RowWindow::default(),
            keys: HashSet::new(),
            bytes: 0,
            opened: Instant::now(),
            indexes: Vec::new(),
            quotas: Vec::new(),
            rules: Vec::new(),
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
        self.window.destination = Some(Arc::clone(&self.destination));
        Ok(())
    }

    /// Adds a row that is JSON in the input.
    pub fn json(&mut self, line: u64, json: &[u8]) -> Result<()> {
        let id = self.generate_id([json]);
        // This is only needed with generated ids. Without them, a wrapper is rejected for lacking an id.
        if id.is_some() && self.rows == 0 && json.len() <= DOCUMENT_BYTES_MAX {
            self.if_alone = std::str::from_utf8(json).ok().and_then(wrapped::warning);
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
            if let Some(warning) = self.wrappers.check(item.text()) {
                self.note(&format!("warning: line {line}: {warning}"));
            }
        }
        self.row(line, item)
    }

    /// Rejects a row at once, because skipping the rest of it may take long.
    pub fn oversized(&mut self, line: u64) -> Result<()> {
        self.row(line, Err(format!("the document is too large; the limit is {DOCUMENT_BYTES_MAX} bytes")))?;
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
        if self.ids.is_none() {
            self.duplicates.add(key_hash, in_window, line, &item);
        }
        if has_expired(&item) {
            return self.settle(place, Status::Expired);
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
        let result = self.flush_last(result);
        self.if_alone
            .iter()
            .filter(|_| self.rows == 1 && result.is_ok())
            .for_each(|warning| self.note(warning));
        self.duplicates.overflow().iter().for_each(|note| self.note(note));
        if self.ids.as_ref().is_some_and(Ids::is_full) {
            self.note(&format!(
                "note: after the first {}, generated ids also depend on a row's position",
                counted(ids::ROWS_MAX as u64, "distinct row")
            ));
        }
        Findings {
            result,
            duplicates: self.duplicates.describe(&self.args).filter(|_| self.sent_any),
            sorted_export: self.sorted_export.resemblance(),
            full_export: self.destination.restore,
            indexes: self.indexes,
            quotas: self.quotas,
            rules: self.rules,
            references: self.references,
        }
    }

    /// Sends the last window, unless the input proved unreadable before anything was sent.
    fn flush_last(&mut self, result: Result<()>) -> Result<()> {
        if !self.sent_any && result.is_err() {
            return result;
        }
        if !self.sent_any && self.rows == 0 && !self.args.all {
            self.note("warning: the input has no rows");
            // As released: a script that copies an empty collection expects the copy to exist.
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
