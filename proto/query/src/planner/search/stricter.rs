//! Whether a write's `if` can stand in for a filter. An `if` knows no indexes, so it compares text as it is written.

use borough_proto::cluster::format::Feature;
use borough_proto::wire::{FieldKind, IdOrder};

use super::scope::Scope;
use crate::language::expression::Test;
use crate::language::filter::Operator;
use crate::{Case, Expression};

/// Whether the filter may leave out a document for which the same text holds as an `if`.
pub(super) fn than_if(scope: &Scope<'_>, text: &str) -> bool {
    let Ok(filter) = Expression::parse(text) else { return true };
    // Below data format 8, an `if` compares such a bound as the document stores its id.
    let is_stored = filter.quoted_number().is_some() && !scope.map.has(Feature::TextBounds);
    if is_stored || scope.id_order() == IdOrder::Numeric {
        return true;
    }
    let tests = filter.signed_tests();
    let is_reinterpreted = |field: usize| {
        let path = filter.fields.get(field).map(|field| &field.path);
        let indexes = scope.map.indexes_of(scope.collection.id);
        let mut declared = indexes.flat_map(|index| &index.fields).filter(|own| Some(&own.path) == path);
        declared.any(|own| own.kind() == FieldKind::Timestamp)
            || path.is_some_and(|path| filter.says_time(path) || scope.case(path) != Case::Exact)
    };
    tests.iter().any(|&(field, test, is_negated)| {
        let reads_text =
            !matches!(test, Test::Time(_)) && (test.needs_single_value() || matches!(test, Test::Has(_)));
        // Equal texts are also equal in any case, and as times.
        let is_range = matches!(test, Test::Compare(operator, _) if *operator != Operator::Equal);
        reads_text && (is_negated || is_range) && is_reinterpreted(field)
    })
}
