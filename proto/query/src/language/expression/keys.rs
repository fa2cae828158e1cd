//! Lets a condition on `id` or `sort` find a document by the key that reads report, whichever way the document
//! stores it. Data format 5.
//!
//! From format 6, the ids of an unsorted collection also have one order: those of digits by their number, then the
//! others as text. Only the bounds of a query that has this order follow it. Other strings compare the id as text,
//! because `id >= "2026" AND id < "2027"` must find `20260301`. Before format 8, a bound of digits compares numbers in
//! the documents that store their id as a number.

use std::cmp::Ordering;

use borough_proto::cluster::format::Feature;
use borough_proto::data::decimal::Decimal;
use borough_proto::limits::ID_BYTES_MAX;
use borough_proto::wire::IdOrder;

use super::{Expression, Found, Operator, Test, Value, compares, contains};
use crate::Case;

/// The number that is written exactly like this key.
fn integer(key: &str) -> Option<Value<'static>> {
    key.parse::<i128>().ok().filter(|number| number.to_string() == key)?;
    Decimal::parse(key).map(Value::Number)
}

/// The number of an id that consists of digits, perhaps after a minus sign. Unlike an [`integer`] it may start with
/// zeros, so that `099` stays before `100`.
pub(crate) fn number_of(id: &str) -> Option<i128> {
    if id.len() > ID_BYTES_MAX || id.starts_with('+') { None } else { id.parse().ok() }
}

/// Appends bytes that sort in the order of ids.
pub(crate) fn encode_id(id: &str, case: Case, out: &mut Vec<u8>) {
    if let Some(number) = number_of(id).and_then(|number| Decimal::parse(&number.to_string())) {
        Value::Number(number).encode(Case::Exact, out);
    }
    Value::Text(id.into()).encode(case, out);
}

/// The order of ids.
fn compare_ids(one: &str, other: &str) -> Ordering {
    let rank = |id: &str| {
        let number = number_of(id);
        (number.is_none(), number)
    };
    rank(one).cmp(&rank(other)).then_with(|| one.cmp(other))
}

/// A bound on `id` that is a string, but not the empty one.
#[derive(Debug, Clone)]
pub struct IdBound {
    /// The opposite of the written one, if that is negated.
    operator: Operator,
    pub text: String,
}

impl IdBound {
    pub fn is_lower(&self) -> bool {
        matches!(self.operator, Operator::Greater | Operator::AtLeast)
    }

    /// Whether it has the form that continues this order after a page's last id.
    pub fn is_cursor(&self, descending: bool) -> bool {
        self.operator == if descending { Operator::Less } else { Operator::Greater }
    }

    pub fn is_number(&self) -> bool {
        number_of(&self.text).is_some()
    }

    pub fn admits_as_text(&self, id: &str) -> bool {
        self.operator.holds(id.cmp(self.text.as_str()))
    }

    pub fn admits_in_order(&self, id: &str) -> bool {
        self.operator.holds(compare_ids(id, &self.text))
    }
}

/// The operator and the string of a range.
fn text_bound(test: &Test) -> Option<(Operator, &str)> {
    match test {
        Test::Compare(operator, Value::Text(bound)) if *operator != Operator::Equal => {
            Some((*operator, bound.as_ref()))
        }
        _ => None,
    }
}

impl Expression {
    /// Those for which the order of ids can matter.
    pub(crate) fn id_bounds(&self) -> Vec<IdBound> {
        let bound = |(field, test, is_negated): (usize, &Test, bool)| {
            self.fields.get(field).filter(|field| field.path == "id")?;
            let (written, text) = text_bound(test).filter(|(_, text)| !text.is_empty())?;
            let opposite = match written {
                Operator::Less => Operator::AtLeast,
                Operator::AtMost => Operator::Greater,
                Operator::Greater => Operator::AtMost,
                Operator::AtLeast => Operator::Less,
                Operator::Equal => return None,
            };
            Some(IdBound { operator: if is_negated { opposite } else { written }, text: text.to_owned() })
        };
        self.signed_tests().into_iter().filter_map(bound).collect()
    }

    /// Whether it compares `id` with a string, other than for equality.
    pub(crate) fn bounds_id(&self) -> bool {
        self.tests().into_iter().any(|(path, test)| path == "id" && text_bound(test).is_some())
    }

    /// Its first bound such as `id < "98"`, whose result before data format 8 depends on how a document stores its id.
    pub fn quoted_number(&self) -> Option<&str> {
        let bounds = self.tests().into_iter().filter(|&(path, _)| path == "id");
        bounds
            .filter_map(|(_, test)| text_bound(test))
            .map(|(_, text)| text)
            .find(|text| integer(text).is_some())
    }

    #[must_use]
    pub(crate) fn with_id_order(mut self, order: IdOrder) -> Self {
        self.fields.iter_mut().for_each(|field| field.id_order = Some(order));
        self
    }
}

impl<'a> Found<'a, '_> {
    /// The result of a bound on `id`, if the order of ids decides it.
    pub(super) fn passes_as_id(&self, test: &Test) -> Option<bool> {
        let document = self.subject.document;
        if self.field.path != "id" || document.sort.is_some() {
            return None;
        }
        let (operator, bound) = text_bound(test)?;
        // Other ids may ignore case.
        let decides =
            self.field.id_order?.applies_to(bound) && number_of(document.id).or(number_of(bound)).is_some();
        decides.then(|| operator.holds(compare_ids(document.id, bound)))
    }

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
        let is_text = match self.field.id_order {
            Some(order) => order == IdOrder::Text,
            None => Feature::TextBounds.is_in(self.subject.format),
        };
        match (test, &key) {
            (Test::Compare(operator, Value::Text(bound)), Value::Text(id))
                if !is_text
                    && *operator != Operator::Equal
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
    use borough_proto::cluster::format::{V4, V5, V6, V7, V8};
    use borough_proto::data::document::DOCUMENT_ADD_ID;
    use borough_proto::wire::IdOrder;

    use super::super::{Expression, Source};

    #[test]
    fn bounds_and_order_agree_however_an_id_is_stored() {
        let ids = ["-3", "0", "007", "7", "9", "10", "099", "100", "+1", "0a", "2026-03-01", "a"];
        assert!(ids.is_sorted_by_key(|id| {
            let mut encoded = Vec::new();
            super::encode_id(id, super::Case::Exact, &mut encoded);
            encoded
        }));
        for (place, id) in ids.into_iter().enumerate() {
            let mut bodies = vec![(DOCUMENT_ADD_ID, "{}".to_owned()), (0, format!(r#"{{"id":"{id}"}}"#))];
            bodies.extend(super::integer(id).map(|_| (0, format!(r#"{{"id":{id}}}"#))));
            for (flags, body) in bodies {
                let document = Source { id, sort: None, flags, body: body.as_bytes() };
                for (other, bound) in ids.into_iter().enumerate() {
                    let found = [">", "<", ">=", "<="].map(|operator| {
                        let parsed = Expression::parse(&format!(r#"id {operator} "{bound}""#)).unwrap();
                        parsed.with_id_order(IdOrder::Numeric).matches_stored(document)
                    });
                    let expected = [place > other, place < other, place >= other, place <= other];
                    assert_eq!(found, expected, "{id} in {body} and {bound}");
                }
            }
        }
    }

    #[test]
    fn conditions_compare_ids_as_text_in_every_format() {
        for (id, text, expected) in [
            ("10", r#"id > "9""#, [false, false]),
            ("20260301", r#"id >= "2026" AND id < "2027""#, [true, true]),
            ("2026-03-01", r#"id >= "2026" AND id < "2027""#, [true, true]),
            ("10", r#"id > "" AND id < "a""#, [true, true]),
        ] {
            let document = Source { id, sort: None, flags: DOCUMENT_ADD_ID, body: b"{}" };
            let parsed = Expression::parse(text).unwrap();
            assert_eq!([V5, V6].map(|format| parsed.matches_in_format(document, format)), expected, "{text}");
        }
    }

    #[test]
    fn a_quoted_bound_compares_text_however_an_id_is_stored_from_format_8() {
        let parsed = Expression::parse(r#"id < "98""#).unwrap();
        for (flags, body, before) in
            [(DOCUMENT_ADD_ID, "{}", true), (0, r#"{"id":"104"}"#, true), (0, r#"{"id":104}"#, false)]
        {
            let document = Source { id: "104", sort: None, flags, body: body.as_bytes() };
            assert_eq!(
                [V7, V8].map(|format| parsed.matches_in_format(document, format)),
                [before, true],
                "{body}"
            );
            assert!(parsed.clone().with_id_order(IdOrder::Text).matches_in_format(document, V7), "{body}");
        }
    }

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
