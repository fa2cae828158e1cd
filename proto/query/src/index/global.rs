//! The keys of global rows.
//!
//! A global index has the rows of an ordinary one, and a second, **global row** for each of them whose first value is
//! not null. That is a claim: its id comes from the first value, which selects its shard, and its sort key is the rest
//! of the row's position. Like any claim it can outlive its value, so it only names a candidate.
//!
//! The encoding is part of data format 3 and must never change.
//!
//! A global row holds no copy of its document. A copy would save a query's second read, but would turn every
//! write and every delete into a transaction across shards.

use borough_proto::limits::{ID_BYTES_MAX, INDEX_FIELDS_MAX, INDEX_VALUE_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::wire;

use crate::index::row::{Placed, id_of_values, key_position};

/// Starts the id of a global row, and that of no unique claim.
pub const ID_MARK: char = '@';
/// No global row has a longer sort key.
pub const ROW_SORT_BYTES_MAX: usize =
    2 * (INDEX_VALUE_BYTES_MAX + 2 * INDEX_FIELDS_MAX + 10 + ID_BYTES_MAX + SORT_BYTES_MAX);

/// The id of the rows whose position starts with this value. `None` for null, which would put them all in one shard.
pub fn id_of(first: &[u8]) -> Option<String> {
    // The encoding of null, in an ascending and in a descending field.
    (!matches!(first, [0x01 | 0xfe])).then(|| format!("{ID_MARK}{}", id_of_values(first)))
}

/// A part of a position as a part of a sort key: one character for each byte, which keeps the order.
pub fn to_sort(position: &[u8]) -> String {
    position.iter().copied().map(char::from).collect()
}

/// The inverse of [`to_sort`].
pub fn from_sort(sort: &[u8]) -> Vec<u8> {
    let mut position = Vec::with_capacity(sort.len());
    position
        .extend(String::from_utf8_lossy(sort).chars().filter_map(|character| u8::try_from(character).ok()));
    position
}

/// The key of the global row for a row of the document with this id and sort key, if it needs one.
pub fn row_key(
    index: &wire::IndexInfo,
    id: &str,
    sort: Option<&str>,
    row: &Placed,
) -> Option<wire::DocumentKey> {
    let (first, rest) = index.global.then(|| row.split_first())?;
    let sort = to_sort(&[rest, &key_position(id, sort)[..]].concat());
    Some(wire::DocumentKey { collection: index.id, id: id_of(first)?, sort: Some(sort) })
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::http_api::{IndexDefinition, IndexField};
    use proptest::prelude::*;

    use super::*;
    use crate::index::row::{Source, claims_of};

    fn claims(definition: IndexDefinition, body: &str) -> Vec<wire::DocumentKey> {
        claims_of(
            &definition.global().into(),
            Source { id: "p", sort: None, flags: 0, body: body.as_bytes() },
        )
    }

    #[test]
    fn only_the_first_field_must_have_a_value() {
        for first in [IndexField::string("a"), IndexField::string("a").descending()] {
            let definition = || IndexDefinition::new([first.clone(), IndexField::boolean("b")]);
            assert_eq!(claims(definition(), r#"{"b":true}"#).len(), 0);
            assert_eq!(claims(definition().unique(), r#"{"a":"x"}"#).len(), 1);
            let both = claims(definition().unique(), r#"{"a":"x","b":true}"#);
            assert!(both.len() == 2 && both[0].id != both[1].id, "{both:?}");
        }
    }

    #[test]
    fn the_encoding_is_fixed() {
        let definition =
            IndexDefinition::new([IndexField::string("a"), IndexField::boolean("b").descending()]);
        let key = claims(definition, r#"{"a":"x","b":true}"#).remove(0);
        let sort = key.sort.unwrap();
        assert_eq!(key.id, "@BXkA");
        assert!(
            sort.starts_with('\u{fc}') && sort.ends_with("\0\u{1}p") && sort.chars().count() == 12,
            "{sort:?}"
        );
    }

    proptest! {
        #[test]
        fn sort_keys_keep_the_order_of_positions(one: Vec<u8>, other: Vec<u8>) {
            prop_assert_eq!(to_sort(&one).cmp(&to_sort(&other)), one.cmp(&other));
            prop_assert_eq!(from_sort(to_sort(&one).as_bytes()), one);
        }
    }
}
