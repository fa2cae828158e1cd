//! Changes of definitions that every shard must confirm, because a shard with a quorum serves by an old map too.
//!
//! The map lists them by subject until the meta leader has every shard's confirmation.
//!
//! The name of a deleted collection cannot be used again until every shard has confirmed the deletion.
//! Otherwise a shard with an old map could store a write to the new collection in the deleted one.

use crate::wire;

// Subjects are stored in the catalog, so their wording is part of the data format (I5).

/// The subject of a collection's changes.
pub fn collection(name: &str) -> String {
    format!("collection {name}")
}

/// The subject of an index's deletion.
pub fn index(collection: &str, name: &str) -> String {
    format!("index {name} of {collection}")
}

/// The subject of a reference's revision.
pub fn reference(collection: &str, name: &str) -> String {
    format!("reference {name} of {collection}")
}

/// The subject of a subscription's deletion.
pub fn subscription(name: &str) -> String {
    format!("subscription {name}")
}

/// Whether two versions of a collection treat a write differently. Quotas and change feeds are confirmed separately.
pub fn options_differ(one: &wire::CollectionInfo, other: &wire::CollectionInfo) -> bool {
    (one.default_ttl_ms, one.require_preconditions) != (other.default_ttl_ms, other.require_preconditions)
        || one.rules != other.rules
}

/// Why a request has to wait for the deletion of `subject`.
pub fn still_closing(subject: &str) -> String {
    format!("the earlier {subject} is still being deleted; its name is free once every shard is available")
}
