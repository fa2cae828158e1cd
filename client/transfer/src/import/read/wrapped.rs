//! Recognises an export that wraps all its documents in one object, such as CouchDB's `{"rows": [...]}`.

use super::members::{Members, quote};
use crate::import::rows::excerpt;

/// Elasticsearch has its documents at the second level, and GraphQL at the third.
const DEPTH_MAX: usize = 3;

/// The warning for an input whose only row is `json`, if that seems to hold the documents.
pub fn warning(json: &str) -> Option<String> {
    let path = documents_in(json, DEPTH_MAX)?;
    let path = if path.is_empty() { "." } else { &path };
    Some(format!(
        "warning: the whole input became one document; if it wraps the documents, extract them first, as with \
         `jq '{path}[]'`"
    ))
}

/// The jq path of an array of objects, or of an object of several objects, that is most of `json`.
fn documents_in(json: &str, depth: usize) -> Option<String> {
    if let Some(elements) = json.strip_prefix('[') {
        return elements.trim_start().starts_with('{').then(String::new);
    }
    let Members(members) = Members::parse(json).ok()?;
    let (name, largest) = members.iter().max_by_key(|(_, value)| value.len())?;
    if depth > 0
        && 2 * largest.len() > json.len()
        && let Some(rest) = documents_in(largest, depth - 1)
    {
        return Some(format!(".{}{rest}", quote(&excerpt(name))));
    }
    (members.len() > 1 && members.iter().all(|(_, value)| value.starts_with('{'))).then(String::new)
}
