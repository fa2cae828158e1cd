//! What the definition of an index says, as far as that needs no query language.

use crate::cluster::format::Feature;
use crate::limits::{ARRAY_ELEMENTS_MAX, UNIQUE_ARRAY_ELEMENTS_MAX};
use crate::wire::{self, FieldKind, IndexState, Tokenizer};

impl wire::IndexInfo {
    /// Whether its rows need claims, so that a write may involve other shards.
    pub fn has_claims(&self) -> bool {
        self.unique || self.global
    }

    /// Whether the rows have this field in the order of ids.
    pub fn has_ordered_ids(&self, field: &wire::IndexField) -> bool {
        self.orders_ids && field.path == "id"
    }

    /// The most distinct elements of its array field.
    pub fn elements_max(&self) -> usize {
        if self.has_claims() { UNIQUE_ARRAY_ELEMENTS_MAX } else { ARRAY_ELEMENTS_MAX }
    }

    pub fn has_field(&self, path: &str, kind: FieldKind) -> bool {
        self.fields.iter().any(|field| field.path == path && field.kind() == kind)
    }

    /// Until an index is ready, documents may have other values there.
    pub fn says_time(&self, path: &str) -> bool {
        self.state() == IndexState::Ready && self.has_field(path, FieldKind::Timestamp)
    }

    /// Whether it gets rows in the order of ids, as a new index of `map`. Queries have one order of ids, so it follows
    /// any index that has them as text. The catalog applies this (I5).
    pub fn may_order_ids(&self, map: &wire::ClusterMap) -> bool {
        let mut siblings = map
            .indexes
            .iter()
            .filter(|other| other.collection == self.collection && other.reference.is_none());
        map.has(Feature::IdOrder)
            && self.reference.is_none()
            && self.has_field("id", wire::FieldKind::String)
            && map.collections.iter().any(|info| info.id == self.collection && !info.sort_key)
            && !siblings.any(Self::has_ids_as_text)
    }

    pub fn has_ids_as_text(&self) -> bool {
        !self.orders_ids && self.has_field("id", wire::FieldKind::String)
    }

    /// Whether it refuses the documents in which it would misread a field.
    pub fn checks_paths(&self) -> bool {
        Feature::PathChecks.is_in(self.defined_in) && !self.literal_paths
    }

    /// Whether this word index has rows for the ids that items store.
    pub fn lists_own_ids(&self) -> bool {
        self.tokenizer() == Tokenizer::Format7 && !self.partition_scope
    }
}

impl Tokenizer {
    /// The tokenizer that conditions and new indexes use in this data format.
    pub fn of_format(format: u32) -> Self {
        if Feature::NormalizedWords.is_in(format) { Self::Format7 } else { Self::Format6 }
    }
}

impl wire::IdOrder {
    /// Whether this bound follows the order of ids.
    pub fn applies_to(self, bound: &str) -> bool {
        // The first page may ask for `id > ""`.
        self == Self::Numeric && !bound.is_empty()
    }
}
