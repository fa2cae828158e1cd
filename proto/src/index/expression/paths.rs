//! The paths of a condition that may not mean what they appear to.

use super::{Expression, Source, Test};
use crate::format;
use crate::index::arrays::is_has;
use crate::index::path::{self, Lookup};
use crate::wire::{PathCheck, PathUse};

impl Expression {
    /// Those that were written without a leading dot.
    pub(crate) fn plain_paths(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().filter(|field| !field.is_extended).map(|field| field.path.as_str())
    }

    /// Like [`Self::matches_in`], for a write.
    ///
    /// # Errors
    /// From format 5 on, explains the first path that lacks the dot which this document needs.
    #[doc(hidden)]
    pub fn test_in<'a>(
        &self,
        document: Source<'a>,
        lookup: &Lookup<'a, '_>,
        format: u32,
    ) -> Result<bool, String> {
        let mut checked = self.plain_paths().filter(|_| format >= format::V5);
        let misread = checked.find_map(|path| path::misread(lookup, path));
        misread.map_or_else(|| Ok(self.matches_in(document, lookup, format)), Err)
    }

    /// What nodes must check if it is the filter of a query.
    pub(crate) fn checks(&self) -> Vec<PathCheck> {
        let used = |position: usize| {
            let (mut compares, mut searches, mut tests_type) = (false, false, false);
            self.root.for_each_test(&mut |field, test| {
                if field == position {
                    compares |= test.needs_single_value();
                    searches |= is_has(test);
                    tests_type |= matches!(test, Test::Is(_));
                }
            });
            match (compares, searches, tests_type) {
                (true, false, false) => PathUse::OneValue,
                (false, true, false) => PathUse::Elements,
                _ => PathUse::AnyValue,
            }
        };
        let plain = self.fields.iter().enumerate().filter(|(_, field)| !field.is_extended);
        plain.filter_map(|(position, field)| PathCheck::of(&field.path, "filter", used(position))).collect()
    }
}
