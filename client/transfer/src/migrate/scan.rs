//! Copies a table, and compares it with its collection in both directions.

use std::time::{Duration, Instant};

use anyhow::Result;
use borough_client::http_api::CollectionOptions;
use borough_client::{Client, Json};
use borough_postgres::key::Key;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::{Content, Table};
use borough_proto::limits::{BATCH_ITEMS_MAX, PAGE_SIZE_MAX};
use futures::{StreamExt as _, stream};
use serde::de::IgnoredAny;

use super::CONCURRENCY;
use super::lease::{Lease, Write};
use super::state::{Cursor, Phase, Progress};
use crate::import::requests::{side_by_side, split};
use crate::import::rows::{Body, Destination, Document, Item, Place, Status};
use crate::import::send::{Existing, Sender};

/// A step ends early once it has this many suspects.
const SUSPECTS_MAX: usize = 20_000;

struct Scan<'a> {
    client: &'a Client,
    source: &'a Source,
    table: &'a Table,
    until: Instant,
    rows: u64,
    suspects: Vec<Key>,
}

/// Continues the current phase for about `time`. Returns the keys whose documents may differ from their rows.
/// Only the copy needs the lease.
pub async fn step(
    client: &Client,
    lease: Option<&Lease>,
    source: &Source,
    table: &Table,
    progress: &mut Progress,
    time: Duration,
) -> Result<Vec<Key>> {
    let mut scan = Scan {
        client,
        source,
        table,
        until: Instant::now() + time,
        rows: progress.rows,
        suspects: Vec::new(),
    };
    (progress.phase, progress.rows) = match progress.phase.clone() {
        Phase::Copy(after) => match scan.rows(after, lease).await? {
            None => (Phase::Sweep(None), 0),
            after => (Phase::Copy(after), scan.rows),
        },
        Phase::Sweep(token) => match scan.documents(token).await? {
            None => (Phase::Verify(None), 0),
            token => (Phase::Sweep(token), scan.rows),
        },
        Phase::Verify(after) => match scan.rows(after, None).await? {
            None => (Phase::Done, scan.rows),
            after => (Phase::Verify(after), scan.rows),
        },
        Phase::Done => (Phase::Done, scan.rows),
    };
    if progress.rows == 0 {
        progress.total = scan.rows;
    }
    Ok(scan.suspects)
}

pub fn options(table: &Table) -> CollectionOptions {
    CollectionOptions { sort_key: table.mapping.is_sorted(), ..Default::default() }
}

impl Scan<'_> {
    fn is_over(&self) -> bool {
        Instant::now() > self.until || self.suspects.len() >= SUSPECTS_MAX
    }

    /// Writes the rows if there is a lease, and otherwise compares them.
    ///
    /// Reads a page while the previous one is sent. No page outlives the step, or it could undo a followed delete.
    async fn rows(&mut self, after: Cursor, lease: Option<&Lease>) -> Result<Cursor> {
        let Self { source, table, .. } = *self;
        let mut page = table.page(source, after.map(|(id, sort)| Key::new(id, sort)).as_ref()).await?;
        while let Some(last) = page.last().map(|(key, _)| key.clone()) {
            if self.is_over() {
                self.send(page, lease).await?;
                return Ok(Some((last.id, last.sort)));
            }
            ((), page) = tokio::try_join!(self.send(page, lease), table.page(source, Some(&last)))?;
        }
        Ok(None)
    }

    async fn send(&mut self, page: Vec<(Key, Content)>, lease: Option<&Lease>) -> Result<()> {
        let mut rows = Vec::new();
        for (key, content) in page {
            self.rows += 1;
            match content {
                Ok(json) => rows.push((key, json)),
                Err(_) => self.suspects.push(key),
            }
        }
        let Some(lease) = lease else { return self.compare(rows).await };
        let writes = rows.into_iter().map(|(key, json)| Write { key, document: Some(json) }).collect();
        let refused = lease.write(&self.table.collection, writes).await?;
        self.suspects.extend(refused.into_iter().map(|(write, _)| write.key));
        Ok(())
    }

    async fn compare(&mut self, rows: Vec<(Key, Json)>) -> Result<()> {
        let documents = rows.into_iter().map(|(key, json)| {
            let item = Item { id: key.id, sort: key.sort, body: Body::Plain(json) };
            Document { place: Place { row: 0, line: 0 }, key_hash: 0, item }
        });
        let (name, options) = (self.table.collection.clone(), options(self.table));
        let destination = &Destination { name, options, ..Destination::default() };
        let sender = &Sender { client: self.client, destination, verify: true, existing: Existing::Keep };
        let mut sent = stream::iter(side_by_side(split(documents.collect(), BATCH_ITEMS_MAX)))
            .map(|documents| async move { (sender.send(&documents).await, documents) })
            .buffer_unordered(CONCURRENCY);
        while let Some(((statuses, result), documents)) = sent.next().await {
            result?;
            for (Document { item, .. }, status) in documents.into_iter().zip(statuses) {
                if !matches!(status, Some(Status::Valid)) {
                    self.suspects.push(Key::new(item.id, item.sort));
                }
            }
        }
        Ok(())
    }

    async fn documents(&mut self, mut token: Option<String>) -> Result<Option<String>> {
        loop {
            let mut listing = self.client.collection::<IgnoredAny>(&self.table.collection).list().keyed();
            if let Some(token) = token {
                listing = listing.page_token(token);
            }
            let page = listing.page_size(PAGE_SIZE_MAX).page().await?;
            self.rows += page.items.len() as u64;
            let keys = page.items.into_iter().map(|item| Key::new(item.id, item.sort)).collect();
            self.suspects.extend(self.table.absent(self.source, keys).await?);
            token = page.next;
            if token.is_none() || self.is_over() {
                return Ok(token);
            }
        }
    }
}
