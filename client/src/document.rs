//! What calls answer: documents with their version, and receipts of writes.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::SystemTime;

use borough_proto::data::document::{etag, parse_etag};
use borough_proto::rest::error::Outcome;
use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};

/// A raw JSON document. `client.collection::<Json>("users")` reads and writes
/// documents without knowing their type, and without changing a byte inside them.
pub type Json = Box<serde_json::value::RawValue>;

/// A document's version: an entity tag (RFC 9110 §8.8.3), quotes included. It changes with every
/// write and never repeats for one key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Etag(String);

impl Etag {
    /// The header value, including quotes.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The version as a number; it grows with every write of the document's shard.
    pub fn version(&self) -> Option<u64> {
        parse_etag(&self.0)
    }

    /// The tag of a version.
    pub fn from_version(version: u64) -> Self {
        Self(etag(version))
    }
}

impl fmt::Display for Etag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<&str> for Etag {
    fn from(tag: &str) -> Self {
        Self(tag.to_owned())
    }
}

impl From<String> for Etag {
    fn from(tag: String) -> Self {
        Self(tag)
    }
}

impl From<&Etag> for Etag {
    fn from(tag: &Etag) -> Self {
        tag.clone()
    }
}

impl<T> From<&Doc<T>> for Etag {
    fn from(doc: &Doc<T>) -> Self {
        doc.etag.clone()
    }
}

impl From<&Written> for Etag {
    fn from(written: &Written) -> Self {
        written.etag.clone()
    }
}

/// A document and what the cluster said about it. Dereferences to the value.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Doc<T> {
    pub value: T,
    pub id: String,
    /// Set in sorted collections.
    pub sort: Option<String>,
    /// The version. Pass it to `if_match` for compare-and-set.
    pub etag: Etag,
    /// When the document expires. `None` if it never does, and in batch results.
    pub expires: Option<SystemTime>,
    /// Whether the read was served from a node's cache or the client's. `None` for writes and batches, also
    /// those into which the client combines concurrent reads.
    pub cache_hit: Option<bool>,
    /// The JSON object with the targets of its references.
    pub(crate) expanded: Option<Box<str>>,
}

impl<T> Doc<T> {
    /// The value alone.
    pub fn into_value(self) -> T {
        self.value
    }

    /// The version as a number, for comparing.
    pub fn version(&self) -> Option<u64> {
        self.etag.version()
    }
}

impl<T> Deref for Doc<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Doc<T> {
    fn deref_mut(&mut self) -> &mut T {
        &mut self.value
    }
}

/// The result of a write that is durable on a quorum of replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The document's id; generated when a `create` named none.
    pub id: String,
    pub sort: Option<String>,
    /// The new version.
    pub etag: Etag,
    /// When the document expires. `None` if it never does, and in batch results.
    pub expires: Option<SystemTime>,
    /// Whether there was no document before.
    pub created: bool,
    /// Whether an operation with [`if_exists`](crate::Transact::if_exists) found no document, and did nothing.
    pub skipped: bool,
    pub(crate) document: Option<Box<str>>,
}

impl Written {
    /// The document of an operation with [`returning`](crate::Transact::returning). `None` if it has none.
    ///
    /// # Errors
    /// [`Error::Decode`] if it is not a `T`.
    pub fn document<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        let document =
            self.document.as_deref().map(|text| crate::json::from_slice(text.as_bytes())).transpose();
        document.map_err(|source| Error::decode::<T>("transact", Outcome::Applied, source))
    }
}

/// A document as a transport hands it over.
#[derive(Debug, Clone)]
pub(crate) struct RawDoc {
    pub json: Bytes,
    pub etag: Etag,
    pub expires: Option<SystemTime>,
    pub cache_hit: Option<bool>,
}

impl RawDoc {
    /// The typed document. `outcome` is told in the error: a patch that was applied stays applied
    /// when its answer does not fit the caller's type.
    pub fn typed<T: DeserializeOwned>(
        self,
        operation: &str,
        id: String,
        sort: Option<String>,
        outcome: Outcome,
    ) -> Result<Doc<T>> {
        let value = crate::json::from_slice(&self.json)
            .map_err(|source| Error::decode::<T>(operation, outcome, source))?;
        Ok(Doc {
            value,
            id,
            sort,
            etag: self.etag,
            expires: self.expires,
            cache_hit: self.cache_hit,
            expanded: None,
        })
    }
}

/// Reads `Borough-Expires`: a time in RFC 3339.
pub(crate) fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<jiff::Timestamp>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use borough_proto::rest::http_api::format_time;

    use super::*;

    #[test]
    fn times_of_the_contract_are_read() {
        for ms in [
            0,
            1,
            951_782_400_000,
            951_868_799_999,
            1_700_000_000_123,
            4_102_444_799_999,
            253_402_200_000_001,
        ] {
            let expected = UNIX_EPOCH + Duration::from_millis(ms);
            assert_eq!(parse_time(&format_time(ms)), Some(expected), "{}", format_time(ms));
        }
        assert_eq!(parse_time("2023-11-14T22:13:20Z"), Some(UNIX_EPOCH + Duration::from_secs(1_700_000_000)));
        for bad in
            ["", "2023-11-14", "2023-13-14T22:13:20Z", "x-11-14T22:13:20Z", "2023-11-14T22:13:20.1xZ", "TZ"]
        {
            assert_eq!(parse_time(bad), None, "{bad}");
        }
    }
}
