//! Which data format an index needs.

use super::{Feature, OLDEST};
use crate::data::field_path;
use crate::wire;

impl wire::IndexInfo {
    /// Whether it needs no more than data format 2: it is local, and has no array, descending, timestamp or words field.
    pub fn is_plain(&self) -> bool {
        !self.global
            && !self.has_times()
            && !self.has_many_rows()
            && !self.fields.iter().any(|field| field.descending)
    }

    /// Whether it is a word index.
    pub fn has_words(&self) -> bool {
        self.fields.iter().any(|field| field.kind() == wire::FieldKind::Words)
    }

    /// Whether it is the unfinished rebuild of another index, so that users do not see it.
    pub fn is_hidden(&self) -> bool {
        self.replaces != 0 && self.state() != wire::IndexState::Ready
    }

    /// Its id before any rebuild. Page tokens have this one, so that they stay valid.
    pub fn first_id(&self) -> u32 {
        [self.replaced_before, self.replaces].into_iter().find(|&id| id != 0).unwrap_or(self.id)
    }

    /// Whether a document has a row for each element of an array, or for each word.
    pub fn has_many_rows(&self) -> bool {
        self.has_words() || self.fields.iter().any(|field| field.array)
    }

    /// Whether it has a timestamp field, which a release before data format 4 would take for a string.
    pub fn has_times(&self) -> bool {
        self.fields.iter().any(|field| field.kind() == wire::FieldKind::Timestamp)
    }

    /// Whether it is partial, or has a timestamp or a path that starts with a dot.
    pub fn is_extended(&self) -> bool {
        let has_extended_paths = self.fields.iter().any(|field| field_path::is_extended(&field.path));
        !self.condition.is_empty() || self.has_times() || has_extended_paths
    }

    /// Whether it is a reference whose path has `[]`.
    pub fn refers_through_array(&self) -> bool {
        self.reference.is_some() && self.fields.iter().any(|field| field_path::has_each(&field.path))
    }

    /// The oldest served data format whose nodes, routers and backup jobs understand it.
    pub fn format(&self) -> u32 {
        let folds_unicode = self.fields.iter().any(|field| field.folds_unicode);
        if folds_unicode { Feature::UnicodeFolding.format() } else { OLDEST }
    }
}
