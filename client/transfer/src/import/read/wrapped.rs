//! Recognises an export that wraps all its documents in one object, such as CouchDB's `{"rows": [...]}` or Firebase's
//! `{"ID": {...}}`, and says how to extract them with their ids.

use super::members::{Members, quote};

/// Elasticsearch has its documents at the second level, and GraphQL at the third.
const DEPTH_MAX: usize = 3;

/// The end of the message about a first row that is too large to look into.
pub const GENERAL_ADVICE: &str = ". If it wraps the documents, extract them first. For an object keyed by id, use \
    `jq -c 'to_entries[] | {id: .key} + .value'`";

enum Shape {
    Array,
    /// Each member's name is an id. `own_ids` says that some documents have another value in their field `id`.
    Keyed {
        own_ids: bool,
        /// Whether some members are not documents, such as a count or the null of a deleted one.
        mixed: bool,
    },
}

/// The advice for an input whose only row is `json`, if that seems to hold the documents.
pub fn advice(json: &str) -> Option<String> {
    let (path, shape) = documents_in(json, DEPTH_MAX)?;
    let path = path.replace('\'', r"'\''");
    let mut entries =
        if path.is_empty() { "to_entries[]".to_owned() } else { format!("{path} | to_entries[]") };
    if matches!(shape, Shape::Keyed { mixed: true, .. }) {
        entries.push_str(" | select(.value | objects)");
    }
    Some(match shape {
        Shape::Array => {
            let path = if path.is_empty() { "." } else { &path };
            format!("the input seems to wrap the documents: extract them with `jq -c '{path}[]'`")
        }
        Shape::Keyed { own_ids: false, .. } => format!(
            "the input seems to be an object keyed by id: extract the documents with \
             `jq -c '{entries} | {{id: .key}} + .value'`, and import them without --generate-ids"
        ),
        Shape::Keyed { own_ids: true, .. } => format!(
            "the input seems to be an object keyed by id: extract the documents with \
             `jq -c '{entries} | {{_key: .key}} + .value'`, and import them with `--id _key --rename-id ownId`"
        ),
    })
}

/// The jq path of an array of objects, or of an object of several objects, that is most of `json`.
fn documents_in(json: &str, depth: usize) -> Option<(String, Shape)> {
    if let Some(elements) = json.strip_prefix('[') {
        return elements.trim_start().starts_with('{').then(|| (String::new(), Shape::Array));
    }
    let Members(members) = Members::parse(json).ok()?;
    let (name, largest) = members.iter().max_by_key(|(_, value)| value.len())?;
    let inner =
        (depth > 0 && 2 * largest.len() > json.len()).then(|| documents_in(largest, depth - 1)).flatten();
    let inner = inner.map(|(rest, shape)| (format!(".{}{rest}", quote(name)), shape));
    let (mut documents, mut document_bytes, mut others) = (Vec::new(), 0_usize, 0_usize);
    for (key, value) in &members {
        if let Ok(document) = Members::parse(value) {
            documents.push((key, document));
            document_bytes += key.len() + value.len();
        } else if value != "null" {
            others += 1;
        }
    }
    let [(_, first), (_, second), ..] = documents.as_slice() else { return inner };
    // One of several documents that share a field may be the largest only because of its own contents.
    let are_alike = first.0.iter().any(|(field, _)| second.get(field).is_some());
    let prevail = documents.len() > others || (are_alike && 2 * document_bytes > json.len());
    if !prevail || (inner.is_some() && (others > 0 || !are_alike)) {
        return inner;
    }
    let differs = |key: &str, id: &str| id != key && id != quote(key);
    let own_ids =
        documents.iter().any(|(key, document)| document.get("id").is_some_and(|id| differs(key, id)));
    Some((String::new(), Shape::Keyed { own_ids, mixed: documents.len() < members.len() }))
}
