//! The keys of a space. Each kind has a prefix byte, and numbers are big-endian so that they sort numerically.
//!
//! Documents are ordered by (collection, hash of id, id, sort key). A collection is therefore contiguous and in
//! hash order, and a partition is contiguous and in the byte order of its sort keys. The id is prefixed with its
//! length, so that no partition lies inside another.

use std::ops::Bound;

use borough_node_storage::store::KeyRange;
use borough_proto::cluster::key::hash_id;
use borough_proto::wire;
use bytes::{BufMut, Bytes, BytesMut};

pub(super) const DOCUMENT: u8 = b'd';
pub(super) const EXPIRY: u8 = b'x';
pub(super) const IDEMPOTENCY: u8 = b'i';
pub(super) const IDEMPOTENCY_AGE: u8 = b'j';
pub(super) const IDEMPOTENCY_BODY: u8 = b'B';
pub(super) const IDEMPOTENCY_CALLER: u8 = b'C';
pub(super) const SESSION: u8 = b's';
pub(super) const SESSION_PAGE: u8 = b'p';
pub(super) const SESSION_REPLY: u8 = b'o';
pub(super) const FILL: u8 = b'l';
pub(super) const PREPARED: u8 = b't';
pub(super) const INTENT: u8 = b'I';
pub(super) const DECISION: u8 = b'k';
pub(super) const INDEX: u8 = b'n';
pub(super) const ROW: u8 = b'v';
pub(super) const VIOLATION: u8 = b'w';
pub(super) const RELEASED: u8 = b'g';
pub(super) const SUBSCRIPTION: u8 = b'q';
pub(super) const COUNT: u8 = b'z';
pub(super) const COLLECTION_SIZE: u8 = b'S';
pub(super) const PARTITION_SIZE: u8 = b'P';
pub(super) const CHANGE: u8 = b'c';
pub(super) const RESERVED_CHANGE: u8 = b'K';
pub(super) const HOLD: u8 = b'h';
pub(super) const JOURNAL: u8 = b'u';
pub(super) const COPY_CURSOR: u8 = b'y';
pub(super) const ERASURE: u8 = b'E';
pub(super) const CLOSED: [u8; 1] = *b"X";
pub(super) const RULES: [u8; 1] = *b"f";
pub(super) const TIME_REPAIR: [u8; 1] = *b"R";
pub(super) const MEASURED_THROUGH: [u8; 1] = *b"T";
pub(super) const HEADER: [u8; 1] = *b"m";

/// Length of the prefix byte and the id of a collection or an index.
pub(super) const SCOPE_BYTES: usize = 1 + 4;
/// Prefix, collection, hash and length before the id of a document key.
pub(super) const BEFORE_ID: usize = 1 + 4 + 8 + 2;
/// Length of an [`idempotency_age`] key.
pub(super) const IDEMPOTENCY_AGE_BYTES: usize = 1 + 8 + 8 + 4;

/// Whether the record under `key` serves deduplication: it belongs to an idempotency key or a session.
pub fn is_memory_of_requests(key: &[u8]) -> bool {
    let kinds = [
        IDEMPOTENCY,
        IDEMPOTENCY_AGE,
        IDEMPOTENCY_BODY,
        IDEMPOTENCY_CALLER,
        SESSION,
        SESSION_PAGE,
        SESSION_REPLY,
    ];
    key.first().is_some_and(|kind| kinds.contains(kind))
}

/// The key under which a document is kept. An id is at most 65,535 bytes: apply refuses longer ones, and
/// [`validate`](crate::validate()) much shorter ones.
pub fn document_key(collection: u32, id: &str, sort: Option<&str>) -> Bytes {
    let mut key = partition(collection, id, sort.map_or(0, str::len));
    key.put_slice(sort.unwrap_or_default().as_bytes());
    key.freeze()
}

/// [`document_key`] of `key`.
pub fn stored_key(key: &wire::DocumentKey) -> Bytes {
    document_key(key.collection, &key.id, key.sort.as_deref())
}

/// The inverse of [`stored_key`].
pub fn parse_key(key: &[u8]) -> Option<wire::DocumentKey> {
    let (id, sort) = parse_document_key(key)?;
    Some(wire::DocumentKey {
        collection: parse_collection(key)?,
        id: id.to_owned(),
        sort: sort.map(str::to_owned),
    })
}

/// The keys of all documents of a collection.
pub fn collection_range(id: u32) -> KeyRange {
    prefixed(&collection(id))
}

/// A key that belongs to the collection or index `id`.
pub(super) fn scoped(prefix: u8, id: u32, rest: &[u8]) -> Bytes {
    [&[prefix][..], &id.to_be_bytes(), rest].concat().into()
}

/// The `rest` of a [`scoped`] key.
pub(super) fn unscoped(key: &[u8]) -> &[u8] {
    key.get(SCOPE_BYTES..).unwrap_or_default()
}

/// The length of the partition's prefix at the start of a document's [`unscoped`] key.
pub(super) fn partition_bytes(rest: &[u8]) -> Option<usize> {
    let &[.., high, low] = rest.first_chunk::<{ BEFORE_ID - SCOPE_BYTES }>()?;
    Some(BEFORE_ID - SCOPE_BYTES + usize::from(u16::from_be_bytes([high, low])))
}

/// Entry of the queue of claims whose values were released.
pub(super) fn released(claim: &[u8]) -> Bytes {
    [&[RELEASED][..], claim].concat().into()
}

pub(super) fn transaction(prefix: u8, txn: wire::Txn) -> Bytes {
    pair(prefix, txn.expires_ms, txn.nonce)
}

pub(super) fn intent(txn: wire::Txn, document: &[u8]) -> Bytes {
    [&transaction(INTENT, txn)[..], document].concat().into()
}

/// The prefix of all keys of `id`'s partition, with capacity for `more` bytes.
pub(super) fn partition(collection: u32, id: &str, more: usize) -> BytesMut {
    let mut key = BytesMut::with_capacity(BEFORE_ID + id.len() + more);
    key.put_u8(DOCUMENT);
    key.put_u32(collection);
    key.put_u64(hash_id(id));
    key.put_u16(u16::try_from(id.len()).unwrap_or(u16::MAX));
    key.put_slice(id.as_bytes());
    key
}

/// The [`partition`] that a document key lies in.
pub(super) fn partition_of(key: &[u8]) -> &[u8] {
    let Some(&[.., high, low]) = key.first_chunk::<BEFORE_ID>() else { return key };
    key.get(..BEFORE_ID + usize::from(u16::from_be_bytes([high, low]))).unwrap_or(key)
}

/// The prefix of all keys of a collection.
pub(super) fn collection(collection: u32) -> BytesMut {
    let mut key = BytesMut::with_capacity(5);
    key.put_u8(DOCUMENT);
    key.put_u32(collection);
    key
}

/// The id and sort key in a document key, or `None` for any other key.
pub(super) fn parse_document_key(key: &[u8]) -> Option<(&str, Option<&str>)> {
    let (head, rest) = key.split_at_checked(BEFORE_ID)?;
    let (&DOCUMENT, &[.., high, low]) = (head.first()?, head) else { return None };
    let (id, sort) = rest.split_at_checked(usize::from(u16::from_be_bytes([high, low])))?;
    let sort = std::str::from_utf8(sort).ok()?;
    Some((std::str::from_utf8(id).ok()?, Some(sort).filter(|sort| !sort.is_empty())))
}

/// The id of the collection or index in a [`scoped`] key.
pub(super) fn parse_scope(key: &[u8]) -> Option<u32> {
    key.get(1..)?.first_chunk().copied().map(u32::from_be_bytes)
}

/// The collection of a document key.
pub(super) fn parse_collection(key: &[u8]) -> Option<u32> {
    parse_scope(key).filter(|_| key.first() == Some(&DOCUMENT))
}

/// The number at the start of `bytes`.
pub(super) fn parse_number(bytes: &[u8]) -> Option<u64> {
    bytes.first_chunk().copied().map(u64::from_be_bytes)
}

/// The keys of a collection's documents with these hashes.
pub(super) fn hash_range(collection: u32, hashes: wire::HashRange) -> KeyRange {
    let prefix = |hash: u64| scoped(DOCUMENT, collection, &hash.to_be_bytes());
    (Bound::Included(prefix(hashes.first)), after_prefix(&prefix(hashes.last)))
}

/// Entry of the expiry index.
pub(super) fn expiry(expires_ms: u64, document_key: &[u8]) -> Bytes {
    let mut key = BytesMut::with_capacity(9 + document_key.len());
    key.put_u8(EXPIRY);
    key.put_u64(expires_ms);
    key.put_slice(document_key);
    key.freeze()
}

/// Deadline and document key of an expiry index entry.
pub(super) fn parse_expiry(key: &Bytes) -> Option<(u64, Bytes)> {
    let (&EXPIRY, rest) = key.split_first()? else { return None };
    let (expires_ms, _) = rest.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*expires_ms), key.slice(9..)))
}

/// Record of a caller's key. The position comes last and has a fixed width, so keys of any bytes stay distinct.
pub fn idempotency(key: &str, position: u32) -> Bytes {
    let mut bytes = BytesMut::with_capacity(5 + key.len());
    bytes.put_u8(IDEMPOTENCY);
    bytes.put_slice(key.as_bytes());
    bytes.put_u32(position);
    bytes.freeze()
}

/// The caller's key in the key of its record, or `None` for any other key.
pub(super) fn parse_idempotency(key: &[u8]) -> Option<&str> {
    let (text, _) = key.strip_prefix(&[IDEMPOTENCY])?.split_last_chunk::<4>()?;
    std::str::from_utf8(text).ok()
}

/// Entry of the age index of idempotency records. (index, unit) makes it unique.
pub(super) fn idempotency_age(stamp_ms: u64, index: u64, unit: u32) -> Bytes {
    let mut bytes = BytesMut::with_capacity(IDEMPOTENCY_AGE_BYTES);
    bytes.put_u8(IDEMPOTENCY_AGE);
    bytes.put_u64(stamp_ms);
    bytes.put_u64(index);
    bytes.put_u32(unit);
    bytes.freeze()
}

/// The same key under another prefix: entries of the age index and of the index of bodies differ only in that.
pub(super) fn with_prefix(prefix: u8, key: &[u8]) -> Bytes {
    [&[prefix], key.get(1..).unwrap_or_default()].concat().into()
}

/// The bytes that a caller's idempotency records take.
pub(super) fn idempotency_caller(caller: u64) -> Bytes {
    [&[IDEMPOTENCY_CALLER][..], &caller.to_be_bytes()].concat().into()
}

/// Stamp of an entry of the age index.
pub(super) fn parse_idempotency_age(key: &[u8]) -> Option<u64> {
    let (&IDEMPOTENCY_AGE, rest) = key.split_first()? else { return None };
    Some(u64::from_be_bytes(*rest.first_chunk::<8>()?))
}

pub(super) fn session(id: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(9);
    bytes.put_u8(SESSION);
    bytes.put_u64(id);
    bytes.freeze()
}

pub(super) fn parse_session(key: &[u8]) -> Option<u64> {
    let (&SESSION, rest) = key.split_first()? else { return None };
    Some(u64::from_be_bytes(*rest.first_chunk::<8>()?))
}

pub(super) fn session_page(id: u64, page: u64) -> Bytes {
    pair(SESSION_PAGE, id, page)
}

pub(super) fn session_reply(id: u64, sequence: u64) -> Bytes {
    pair(SESSION_REPLY, id, sequence)
}

fn pair(prefix: u8, first: u64, second: u64) -> Bytes {
    let mut bytes = BytesMut::with_capacity(17);
    bytes.put_u8(prefix);
    bytes.put_u64(first);
    bytes.put_u64(second);
    bytes.freeze()
}

/// All keys that start with `prefix`.
pub(super) fn prefixed(prefix: &[u8]) -> KeyRange {
    (Bound::Included(Bytes::copy_from_slice(prefix)), after_prefix(prefix))
}

/// The exclusive upper bound of the keys that start with `prefix`.
pub(super) fn after_prefix(prefix: &[u8]) -> Bound<Bytes> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return Bound::Excluded(Bytes::from(end));
        }
    }
    Bound::Unbounded
}

/// All entries of the index `prefix` with a number of at most `until`.
pub(super) fn numbered_until(prefix: u8, until: u64) -> KeyRange {
    let mut last = BytesMut::with_capacity(9);
    last.put_u8(prefix);
    last.put_u64(until);
    (Bound::Included(Bytes::copy_from_slice(&[prefix])), after_prefix(&last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partition_is_contiguous_and_sorts_by_bytes() {
        let keys: Vec<Bytes> = [None, Some("a"), Some("a\0"), Some("aa"), Some("b"), Some("ä")]
            .map(|sort| document_key(7, "u", sort))
            .into();
        assert!(keys.is_sorted());
        assert!(keys.iter().all(|key| key.starts_with(&partition(7, "u", 0))));
        assert!(!document_key(7, "ua", None).starts_with(&partition(7, "u", 0)));
        assert!(document_key(7, "z", Some("z")) < document_key(8, "a", None));
    }

    #[test]
    fn keys_parse_back_and_foreign_ones_are_refused() {
        assert_eq!(parse_document_key(&document_key(1, "u", None)), Some(("u", None)));
        assert_eq!(parse_document_key(&document_key(1, "ü", Some("s"))), Some(("ü", Some("s"))));
        let key = document_key(1, "user", Some("s"));
        for end in 0..key.len() - 1 {
            assert_eq!(parse_document_key(&key[..end]), None);
        }
        assert_eq!(parse_document_key(&expiry(1, &key)), None);
        assert_eq!(parse_expiry(&expiry(9, &key)), Some((9, key.clone())));
        assert_eq!(parse_expiry(&key.slice(..5)), None);
        assert_eq!(parse_session(&session(u64::MAX)), Some(u64::MAX));
        assert_eq!(parse_idempotency_age(&idempotency_age(5, 6, 7)), Some(5));
    }

    #[test]
    fn numbered_ranges_include_their_end() {
        let (_, Bound::Excluded(end)) = numbered_until(EXPIRY, 5) else { panic!() };
        assert!(expiry(5, b"zzz") < end && expiry(6, b"") >= end);
        let (_, Bound::Excluded(end)) = numbered_until(EXPIRY, u64::MAX) else { panic!() };
        assert!(expiry(u64::MAX, &[0xff; 9]) < end);
    }
}
