//! Whether an index field, and a query on that field, ignore the case of text.

use crate::wire::{self, FieldKind, IndexState};

/// Texts that are equal in one are also equal in each later one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Case {
    #[default]
    Exact,
    /// Treats A-Z as a-z.
    Ascii,
    /// Ignores case in all alphabets, and how a letter is composed.
    Unicode,
}

impl Case {
    fn of(ignore_case: bool, folds_unicode: bool) -> Self {
        match (ignore_case, folds_unicode) {
            (false, _) => Self::Exact,
            (true, false) => Self::Ascii,
            (true, true) => Self::Unicode,
        }
    }
}

impl wire::IndexField {
    pub fn case(&self) -> Case {
        Case::of(self.ignore_case, self.folds_unicode)
    }
}

impl wire::SortKey {
    pub fn case(&self) -> Case {
        Case::of(self.ignore_case, self.folds_unicode)
    }
}

impl wire::Select {
    pub fn case(&self, path: &str) -> Case {
        let is_among = |paths: &[String]| paths.iter().any(|own| own == path);
        Case::of(is_among(&self.ignore_case), is_among(&self.folds_unicode))
    }
}

impl crate::ClusterMap {
    /// How all queries compare the strings of a field: as its oldest index does. `None` until one of its indexes is ready.
    pub fn case_of(&self, collection: u32, path: &str) -> Option<Case> {
        let mut oldest = None;
        for index in self.indexes_of(collection) {
            let is_own = |field: &&wire::IndexField| field.path == path && field.kind() == FieldKind::String;
            let Some(field) = index.fields.iter().find(is_own) else { continue };
            oldest = oldest.or(Some(field.case()));
            if index.state() == IndexState::Ready {
                return oldest;
            }
        }
        None
    }
}
