//! Documents with their key and expiry time, in the JSON form that full listings, restores and export files share.

use std::borrow::Cow;

use bytes::{BufMut as _, BytesMut};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use serde_json::value::RawValue;

use super::format_time;
use crate::wire;

/// Everything needed to restore a document exactly.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Record {
    pub id: String,
    /// Set in sorted collections.
    pub sort: Option<String>,
    /// The stored JSON text, including any white space around it.
    pub text: String,
    /// Milliseconds since the Unix epoch. `None` never expires, whatever the collection's default TTL.
    pub expires_ms: Option<u64>,
}

impl Record {
    pub fn new(id: String, sort: Option<String>, text: String, expires_ms: Option<u64>) -> Self {
        Self { id, sort, text, expires_ms }
    }

    /// Appends the JSON of a stored document's record. Its body is known to be valid, so it is not parsed.
    pub fn put_stored(out: &mut BytesMut, document: wire::Document) {
        // Writing to memory cannot fail, and a record always serialises.
        if document.body.is_empty() || !is_inline(&document.body) {
            let _ = serde_json::to_writer(out.writer(), &Self::from(document));
            return;
        }
        let wire::Document { id, sort, expires_ms, body, .. } = document;
        let (id, sort, expires) = (Cow::from(id), sort.map(Cow::from), expires_ms.map(format_time));
        let _ =
            serde_json::to_writer(out.writer(), &Encoded { id, sort, expires, document: None, text: None });
        out.truncate(out.len() - "}".len());
        for part in [&b",\"document\":"[..], &body[..], &b"}"[..]] {
            out.extend_from_slice(part);
        }
    }
}

impl From<wire::Document> for Record {
    fn from(document: wire::Document) -> Self {
        // Never lossy: only valid UTF-8 is stored.
        let text = String::from_utf8_lossy(&document.body).into_owned();
        Self::new(document.id, document.sort, text, document.expires_ms)
    }
}

/// A stored document with its key and expiry time. Exactly one of `document` and `text` is present.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Encoded<'a> {
    id: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sort: Option<Cow<'a, str>>,
    /// RFC 3339. Absent if the document never expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::rest::openapi::Document>))]
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<Box<RawValue>>,
    /// The document as a string, used when it has line breaks or surrounding white space.
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<Cow<'a, str>>,
}

/// Whether a document keeps its exact bytes as a JSON value on one line.
fn is_inline(text: &[u8]) -> bool {
    text.trim_ascii().len() == text.len() && !text.contains(&b'\n') && !text.contains(&b'\r')
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.text.as_str();
        let document = is_inline(text.as_bytes()).then(|| serde_json::from_str(text).ok()).flatten();
        Encoded {
            id: Cow::from(&self.id),
            sort: self.sort.as_ref().map(Cow::from),
            expires: self.expires_ms.map(format_time),
            text: document.is_none().then_some(text.into()),
            document,
        }
        .serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Encoded { id, sort, expires, document, text } = Encoded::deserialize(deserializer)?;
        let text = match (document, text) {
            (Some(document), None) => Box::<str>::from(document).into(),
            (None, Some(text)) => text.into_owned(),
            _ => return Err(D::Error::custom("a record needs exactly one of `document` and `text`")),
        };
        let invalid = || D::Error::custom("`expires` must be an RFC 3339 time such as 2030-01-31T12:00:00Z");
        let expires_ms = expires.map(|time| parse_time(&time).ok_or_else(invalid)).transpose()?;
        Ok(Self::new(id.into_owned(), sort.map(Cow::into_owned), text, expires_ms))
    }
}

#[cfg(feature = "openapi")]
impl utoipa::PartialSchema for Record {
    fn schema() -> utoipa::openapi::RefOr<utoipa::openapi::Schema> {
        Encoded::schema()
    }
}

#[cfg(feature = "openapi")]
impl utoipa::ToSchema for Record {}

/// The `restore` write of a `:batchWrite`: a put with exact bytes and an absolute expiry time.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct BatchRestore {
    pub record: Record,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub if_absent: bool,
}

impl BatchRestore {
    pub fn new(record: Record, if_match: Option<String>, if_absent: bool) -> Self {
        Self { record, if_match, if_absent }
    }
}

/// Parses a time with a UTC offset into milliseconds since the Unix epoch. Earlier times give 0.
pub fn parse_time(text: &str) -> Option<u64> {
    let time: jiff::Timestamp = text.parse().ok()?;
    Some(u64::try_from(time.as_millisecond()).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_document_is_written_as_its_record_is() {
        for body in [r#"{"a": "\n}"}"#, " {}", "{\n}", "{\r}", ""] {
            for (sort, expires_ms) in [(None, None), (Some("s".to_owned()), Some(1500))] {
                let (id, body) = ("a\"".to_owned(), body.into());
                let document = wire::Document { id, sort, expires_ms, body, ..Default::default() };
                let mut out = BytesMut::new();
                Record::put_stored(&mut out, document.clone());
                assert_eq!(out, serde_json::to_string(&Record::from(document)).unwrap());
            }
        }
    }
}
