//! The rows that the reader hands to the sender, and what becomes of them.

use std::sync::Arc;

use borough_client::Json;
use borough_proto::rest::http_api::{ChangeOptions, CollectionOptions};
use indicatif::HumanCount;
use serde::{Deserialize, Serialize};

use crate::export::format::{NamedIndex, Quotas, Rules};

/// Where a row is in the input.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Place {
    /// From 0.
    pub row: u64,
    /// The line on which the row starts, from 1.
    pub line: u64,
}

/// A valid document with its key.
#[derive(Debug, Serialize, Deserialize)]
pub struct Item {
    pub id: String,
    pub sort: Option<String>,
    pub body: Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Body {
    /// Gets the collection's default TTL.
    Plain(Json),
    /// Expires at the given time, or never.
    Timed { text: String, expires_ms: Option<u64> },
}

impl Item {
    pub fn text(&self) -> &str {
        match &self.body {
            Body::Plain(json) => json.get(),
            Body::Timed { text, .. } => text,
        }
    }

    /// Approximate size in a request.
    pub fn bytes(&self) -> usize {
        let body = match &self.body {
            Body::Plain(json) => json.get().len(),
            // It may travel as a string, where escapes can double it.
            Body::Timed { text, .. } => 2 * text.len(),
        };
        body + self.id.len() + self.sort.as_ref().map_or(0, String::len)
    }

    /// The key, for messages.
    pub fn key(&self) -> String {
        match &self.sort {
            Some(sort) => format!("{:?}/{sort:?}", self.id),
            None => format!("{:?}", self.id),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Document {
    pub place: Place,
    /// Hash of the collection name and the key.
    pub key_hash: u64,
    pub item: Item,
}

/// The collection that rows go to.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Destination {
    pub name: String,
    pub options: CollectionOptions,
    pub changes: Option<ChangeOptions>,
    /// Whether the rows and options come from a full export.
    pub restore: bool,
    pub quotas: Quotas,
    pub rules: Rules,
    pub indexes: Vec<NamedIndex>,
}

/// Rows and where they go.
pub type Batch = (Arc<Destination>, Vec<Document>);

/// Consecutive rows for one collection. No key appears twice.
#[derive(Debug, Default)]
pub struct RowWindow {
    /// `None` if the window is no reason to create the collection.
    pub destination: Option<Arc<Destination>>,
    pub documents: Vec<Document>,
    /// Rows that need no request.
    pub settled: Vec<(Place, Status)>,
}

/// The result for one row. Failures carry their message.
#[derive(Debug, PartialEq, Eq)]
pub enum Status {
    Created,
    Replaced,
    /// An equal document is stored, or `--if-absent` found any.
    Kept,
    Expired,
    /// Passed `--dry-run` or `--verify`.
    Valid,
    Missing(String),
    Different(String),
    Rejected(String),
    /// Rejected because a different document or row has its key.
    Conflict(String),
    /// Rejected because another document has one of its unique values.
    Taken(String),
    /// Rejected because it names a missing target of an enforced reference.
    Dangling(String),
}

impl Status {
    /// Whether the collection now has a document with the row's key.
    pub fn is_stored(&self) -> bool {
        matches!(self, Self::Created | Self::Replaced | Self::Kept)
    }
}

/// "1 row", "2,000 rows".
pub fn counted(count: u64, noun: &str) -> String {
    format!("{} {noun}{}", HumanCount(count), if count == 1 { "" } else { "s" })
}

/// The start of some input, safe to print.
pub fn excerpt(text: &str) -> String {
    let mut shown: String = text.chars().take(40).map(|c| if c.is_control() { '?' } else { c }).collect();
    if text.chars().nth(40).is_some() {
        shown.push_str("...");
    }
    shown
}
