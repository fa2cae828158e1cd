//! Converts between the key columns of a row and the key of its document.
//!
//! The first column is the id. The others form the sort key, joined by `/`, with integers padded so that they sort by value.

use std::fmt;

/// Added to negative integers, so that -2 sorts before -1.
const NEGATIVE_OFFSET: i128 = 10_i128.pow(19);

/// The key of a document.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    pub id: String,
    pub sort: Option<String>,
}

impl Key {
    pub fn new(id: String, sort: Option<String>) -> Self {
        Self { id, sort }
    }

    /// `values` are in PostgreSQL's text format, and `integers` says which of the columns are integers.
    pub fn encode(values: &[impl AsRef<str>], integers: &[bool]) -> Self {
        let part = |(value, integer): (&str, &bool)| match value.parse::<i64>() {
            Ok(number @ 0..) if *integer => format!("{number:019}"),
            Ok(number) if *integer => format!("-{:019}", NEGATIVE_OFFSET + i128::from(number)),
            _ if values.len() == 2 => value.to_owned(),
            _ => value.replace('%', "%25").replace('/', "%2F"),
        };
        let mut columns = values.iter().map(AsRef::as_ref).zip(integers);
        let id = columns.next().map(|(value, _)| value.to_owned()).unwrap_or_default();
        Self { id, sort: (values.len() > 1).then(|| columns.map(part).collect::<Vec<_>>().join("/")) }
    }

    /// The values that [`Self::encode`] turns into this key, if there are any.
    pub fn decode(&self, integers: &[bool]) -> Option<Vec<String>> {
        let mut values = vec![self.id.clone()];
        let parts = self.sort.iter().flat_map(|sort| sort.splitn(integers.len().saturating_sub(1), '/'));
        for (part, integer) in parts.zip(integers.iter().skip(1)) {
            values.push(match (integer, part.strip_prefix('-')) {
                (true, Some(digits)) => {
                    (i128::from(digits.parse::<u64>().ok()?) - NEGATIVE_OFFSET).to_string()
                }
                (true, None) => part.parse::<i64>().ok()?.to_string(),
                (false, _) if integers.len() == 2 => part.to_owned(),
                (false, _) => part.replace("%2F", "/").replace("%25", "%"),
            });
        }
        (values.len() == integers.len() && Self::encode(&values, integers) == *self).then_some(values)
    }
}

/// Shortens long keys.
impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", format!("{:.80}", self.id))?;
        self.sort.iter().try_for_each(|sort| write!(f, "/{:?}", format!("{sort:.80}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_sort_by_value_and_every_key_decodes() {
        let integers = [false, true, false];
        let rows =
            [i64::MIN, -10, -9, -1, 0, 9, 10, i64::MAX].map(|n| ["a/b".into(), n.to_string(), "%2F/".into()]);
        let keys = rows.each_ref().map(|row| Key::encode(row, &integers));
        assert!(keys.is_sorted());
        assert_eq!(keys.map(|key| key.decode(&integers).unwrap()), rows);
    }

    #[test]
    fn a_key_that_no_row_has_does_not_decode() {
        for sort in [None, Some("7"), Some("x"), Some("0000000000000000007/1")] {
            assert_eq!(Key::new("a".into(), sort.map(Into::into)).decode(&[false, true]), None);
        }
    }
}
