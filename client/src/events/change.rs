//! One event of a change feed, decoded from its CloudEvents form.

use std::time::SystemTime;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::document::{Etag, parse_time};

/// What an event reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub enum ChangeKind {
    #[serde(rename = "borough.document.created")]
    Created,
    #[serde(rename = "borough.document.replaced")]
    Replaced,
    /// A patch or a counter update.
    #[serde(rename = "borough.document.merged")]
    Merged,
    #[serde(rename = "borough.document.deleted")]
    Deleted,
    #[serde(rename = "borough.document.expired")]
    Expired,
    /// A document of the initial snapshot.
    #[serde(rename = "borough.document.current")]
    Current,
    /// The end of the initial snapshot. It names no document.
    #[serde(rename = "borough.documents.complete")]
    Complete,
    /// A type added by a newer version.
    #[serde(other)]
    Other,
}

impl ChangeKind {
    /// Whether the document was deleted or has expired.
    pub fn is_removal(self) -> bool {
        matches!(self, Self::Deleted | Self::Expired)
    }
}

/// A change to a document of type `T`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<T> {
    pub kind: ChangeKind,
    /// Identifies the event. A repeated delivery has the same id.
    pub event_id: String,
    pub collection: String,
    /// The document's id.
    pub id: String,
    pub sort: Option<String>,
    /// Orders the changes of one id, within one collection of one cluster.
    pub sequence: u64,
    pub time: Option<SystemTime>,
    /// The version after the change. Removals have none.
    pub etag: Option<Etag>,
    /// Shared by the events of one cross-shard transaction.
    pub transaction: Option<String>,
    /// Whether a restore in place made the change.
    pub restored: bool,
    /// The document after the change, if images are recorded.
    pub document: Option<T>,
    /// The document before the change, if both images are recorded.
    pub previous: Option<T>,
}

#[derive(Deserialize)]
struct CloudEvent<T> {
    #[serde(rename = "type")]
    kind: ChangeKind,
    id: String,
    source: String,
    partitionkey: Option<String>,
    sortkey: Option<String>,
    sequence: Option<String>,
    time: Option<String>,
    etag: Option<String>,
    transaction: Option<String>,
    #[serde(default)]
    restored: bool,
    data: Option<Data<T>>,
}

#[derive(Deserialize)]
struct Data<T> {
    document: Option<T>,
    previous: Option<T>,
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Change<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let event = CloudEvent::deserialize(deserializer)?;
        let sequence = event.sequence.map_or(Ok(0), |hex| u64::from_str_radix(&hex, 16));
        let (document, previous) = event.data.map_or((None, None), |data| (data.document, data.previous));
        Ok(Self {
            kind: event.kind,
            event_id: event.id,
            collection: event.source.split_once("/collections/").unwrap_or_default().1.to_owned(),
            id: event.partitionkey.unwrap_or_default(),
            sort: event.sortkey,
            sequence: sequence.map_err(D::Error::custom)?,
            time: event.time.as_deref().and_then(parse_time),
            etag: event.etag.map(Etag::from),
            transaction: event.transaction,
            restored: event.restored,
            document,
            previous,
        })
    }
}
