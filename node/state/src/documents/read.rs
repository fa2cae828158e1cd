//! Reads: one document, or a page of a collection or partition in key order.
//!
//! The caller supplies the time and never lets it go backwards, so a document that was seen to expire stays expired.

use std::ops::Bound;

use borough_node_storage::store::{KeyRange, StoreError};
use borough_proto::{limits, wire};
use bytes::Bytes;

use super::record::{Record, decode_document};
use crate::apply::bytes_u64;
use crate::index::document_or_claim;
use crate::{View, keys};

/// The document or claim, if it exists and has not expired at `now_ms`.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged` when the record cannot be read.
pub fn read<V: View + ?Sized>(
    view: &V,
    key: &wire::DocumentKey,
    now_ms: u64,
) -> Result<Option<wire::Document>, StoreError> {
    let Some(record) = document_or_claim(view, &keys::stored_key(key))? else {
        return Ok(None);
    };
    let Record { flags, version, expires_ms, body } = match Record::decode(&record)? {
        record if record.is_visible(now_ms) => record,
        _ => return Ok(None),
    };
    Ok(Some(wire::Document { id: key.id.clone(), sort: key.sort.clone(), version, expires_ms, flags, body }))
}

/// Consecutive documents of a collection or partition.
#[derive(Debug, Default)]
pub struct Page {
    pub items: Vec<wire::Document>,
    /// Another visible document follows.
    pub more: bool,
    /// The latest deadline among the expired documents that were skipped, or 0.
    pub newest_deadline: u64,
}

/// The items of a [`page`], and whether there are more.
///
/// # Errors
/// Those of [`page`].
pub fn scan<V: View + ?Sized>(
    view: &V,
    scan: &wire::Scan,
    now_ms: u64,
) -> Result<(Vec<wire::Document>, bool), StoreError> {
    page(view, scan, now_ms).map(|page| (page.items, page.more))
}

/// The page that `scan` asks for. A limit of 0 means the API's default, and one above the API's maximum is lowered
/// to it.
///
/// # Errors
/// [`StoreError`] of the engine, or `Damaged` when a record cannot be read.
pub fn page<V: View + ?Sized>(view: &V, scan: &wire::Scan, now_ms: u64) -> Result<Page, StoreError> {
    let mut page = Page::default();
    let range = scan_range(scan);
    if is_empty(&range) {
        return Ok(page);
    }
    let (limit, bytes_max) = page_limits(scan.limit, scan.limit_bytes);
    let mut bytes = 0_u64;
    for entry in view.scan(range, scan.reverse) {
        let (key, record) = entry?;
        let decoded = Record::decode(&record)?;
        if !decoded.is_visible(now_ms) {
            page.newest_deadline = page.newest_deadline.max(decoded.expires_ms.unwrap_or(0));
            continue;
        }
        if page.items.len() == limit || (!page.items.is_empty() && bytes > bytes_max) {
            page.more = true;
            break;
        }
        let document = decode_document(&key, &record)?;
        bytes = bytes.saturating_add(bytes_u64(document.body.len()));
        page.items.push(document);
    }
    Ok(page)
}

/// The most items and bytes of a page.
pub(crate) fn page_limits(items: u32, bytes: u32) -> (usize, u64) {
    let items = if items == 0 { limits::PAGE_SIZE_DEFAULT } else { items.min(limits::PAGE_SIZE_MAX) };
    let bytes = if bytes == 0 { limits::PAGE_BYTES_MAX } else { bytes.min(limits::PAGE_BYTES_MAX) };
    (usize::try_from(items).unwrap_or(usize::MAX), bytes.into())
}

/// The keys that `scan` asks for.
pub fn scan_range(scan: &wire::Scan) -> KeyRange {
    let (mut from, mut to) = match &scan.partition {
        None => keys::hash_range(scan.collection, scan.hashes.unwrap_or(wire::HashRange::ALL)),
        Some(id) => {
            let bound = |sort: &String| keys::document_key(scan.collection, id, Some(sort));
            let (first, last) = keys::prefixed(&keys::partition(scan.collection, id, 0));
            (
                scan.start.as_ref().map_or(first, |start| Bound::Included(bound(start))),
                scan.end.as_ref().map_or(last, |end| Bound::Excluded(bound(end))),
            )
        }
    };
    if let Some(after) = &scan.after {
        let after = keys::document_key(scan.collection, &after.id, after.sort.as_deref());
        // A continuation never widens the range it continues.
        if scan.reverse {
            if !excluded_by(&to, &after, false) {
                to = Bound::Excluded(after);
            }
        } else if !excluded_by(&from, &after, true) {
            from = Bound::Excluded(after);
        }
    }
    (from, to)
}

/// Whether `key` lies outside of the range that begins (or ends) at `bound`.
fn excluded_by(bound: &Bound<Bytes>, key: &Bytes, begins: bool) -> bool {
    match bound {
        Bound::Included(edge) => {
            if begins {
                key < edge
            } else {
                key > edge
            }
        }
        Bound::Excluded(edge) => {
            if begins {
                key <= edge
            } else {
                key >= edge
            }
        }
        Bound::Unbounded => false,
    }
}

/// Callers may send inverted ranges, which engines need not accept.
pub(crate) fn is_empty((from, to): &KeyRange) -> bool {
    match (from, to) {
        (Bound::Included(from), Bound::Included(to)) => from > to,
        (Bound::Included(from) | Bound::Excluded(from), Bound::Included(to) | Bound::Excluded(to)) => {
            from >= to
        }
        (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
    }
}
