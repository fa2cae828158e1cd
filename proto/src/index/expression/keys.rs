//! Lets a condition on `id` or `sort` find a document by the key that reads report, whichever way the document
//! stores it. Data format 5.

use super::{Found, Operator, Test, Value, compares, contains};
use crate::decimal::Decimal;
use crate::format::Feature;

/// The number that is written exactly like this key.
fn integer(key: &str) -> Option<Value<'static>> {
    key.parse::<i128>().ok().filter(|number| number.to_string() == key)?;
    Decimal::parse(key).map(Value::Number)
}

impl<'a> Found<'a, '_> {
    /// The key as text if the field has a number, or as a number if the field has the id as text.
    pub(super) fn other_spelling(&self) -> Option<Value<'a>> {
        let (path, document) = (self.field.path.as_str(), self.subject.document);
        if !matches!(path, "id" | "sort") || !Feature::NumericKeys.is_in(self.subject.format) {
            return None;
        }
        let key = match (path, self.value(false)?, document.sort) {
            ("id", Value::Number(_), None) => self.json()?,
            ("id", Value::Number(_), Some(_)) => document.id,
            ("sort", Value::Number(_), Some(sort)) => sort,
            // In a sorted collection, a number asks for the items that have it as an id of their own.
            ("id", Value::Text(id), None) => return integer(id),
            _ => return None,
        };
        self.read(Value::Text(key.into()), false)
    }

    /// Whether the other spelling passes a comparison.
    pub(super) fn passes_as_key(&self, test: &Test) -> bool {
        let Some(key) = self.other_spelling() else { return false };
        match (test, &key) {
            // These ids are ordered as numbers, so `id > "9"` must find 10, or paging by id would skip it.
            (Test::Compare(operator, Value::Text(bound)), Value::Text(id))
                if *operator != Operator::Equal
                    && self.field.path == "id"
                    && integer(id).and(integer(bound)).is_some() =>
            {
                operator.holds(integer(id).cmp(&integer(bound)))
            }
            (Test::Compare(operator, value), _) => compares(&key, *operator, value),
            (Test::In(values), _) => contains(values, &key),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Expression, Source};
    use crate::document::DOCUMENT_ADD_ID;
    use crate::format::{V4, V5};

    #[test]
    fn a_reported_key_finds_its_document_from_format_5() {
        let number = Source { id: "10", sort: None, flags: 0, body: br#"{"id":10}"# };
        let added = Source { flags: DOCUMENT_ADD_ID, body: b"{}", ..number };
        let item = Source { id: "3", sort: Some("007"), flags: 0, body: br#"{"id":10,"sort":7}"# };
        // What holds in both formats, only from format 5 on, and in neither.
        for (document, always, new, never) in [
            (
                number,
                "id = 10; id IS NUMBER",
                r#"id = "10"; id IN ("2", "10"); id > "9"; id > ""; id LIKE "1%"; .id = "10""#,
                r#"id = "010"; id = "10.0"; id < "9"; id IS STRING; sort = "10""#,
            ),
            (added, r#"id = "10"; id < "9""#, "id = 10; id IN (1, 1e1); id > 9", "id = 1; id IS NUMBER"),
            (Source { id: "010", ..added }, r#"id = "010""#, "", "id = 10"),
            (item, "id = 10; sort = 7", r#"id = "3"; sort = "007"; sort < "1""#, r#"id = "10"; id = 3"#),
            (Source { sort: Some("a"), ..added }, r#"id = "10""#, "", "id = 10"),
        ] {
            for (texts, expected) in [(always, [true, true]), (new, [false, true]), (never, [false, false])] {
                for text in texts.split_terminator(';') {
                    let holds = |text: &str| {
                        [V4, V5].map(|format| {
                            Expression::parse(text).unwrap().matches_in_format(document, format)
                        })
                    };
                    assert_eq!(holds(text), expected, "{text} in {document:?}");
                    assert_eq!(holds(&format!("NOT {text}")), expected.map(|holds| !holds), "{text}");
                }
            }
        }
    }
}
