//! Indexed values and their order-preserving encoding: null, false, true, numbers, then text by its bytes.
//!
//! The encoding is part of data format 2 and must never change. An instant is the number of its Unix microseconds.

use std::borrow::Cow;

use borough_proto::cluster::format;
use borough_proto::data::decimal::Decimal;
use borough_proto::data::time::Time;
use borough_proto::data::work::{FOLDED_BYTE, Work};
use borough_proto::wire::FieldKind;

use crate::Case;
use crate::language::case::fold_case;

/// The value of one field.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Value<'a> {
    /// Also stands for a missing field.
    Null,
    Boolean(bool),
    Number(Decimal),
    Text(Cow<'a, str>),
}

impl<'a> Value<'a> {
    /// Parses a JSON literal. `None` for arrays, objects, malformed text and numbers beyond the limits.
    pub fn from_json(json: &'a str) -> Option<Self> {
        match json {
            "null" => Some(Self::Null),
            "true" => Some(Self::Boolean(true)),
            "false" => Some(Self::Boolean(false)),
            _ if !json.starts_with('"') => Decimal::parse(json).map(Self::Number),
            _ => match json.get(1..).and_then(|rest| rest.strip_suffix('"')).filter(|text| is_plain(text)) {
                Some(text) => Some(Self::Text(Cow::Borrowed(text))),
                None => serde_json::from_str(json).ok().map(|text| Self::Text(Cow::Owned(text))),
            },
        }
    }

    pub(crate) fn into_owned(self) -> Value<'static> {
        match self {
            Self::Null => Value::Null,
            Self::Boolean(value) => Value::Boolean(value),
            Self::Number(number) => Value::Number(number),
            Self::Text(text) => Value::Text(Cow::Owned(text.into_owned())),
        }
    }

    /// `None` for null, which fits every field.
    pub fn kind(&self) -> Option<FieldKind> {
        match self {
            Self::Null => None,
            Self::Boolean(_) => Some(FieldKind::Boolean),
            Self::Number(_) => Some(FieldKind::Number),
            Self::Text(_) => Some(FieldKind::String),
        }
    }

    /// What a document's value is in an index field of this type. `None` if it does not fit.
    pub(crate) fn indexed_as(self, kind: FieldKind) -> Option<Self> {
        self.indexed_in_format(kind, format::CURRENT)
    }

    /// The same with the times of this data format.
    pub(crate) fn indexed_in_format(self, kind: FieldKind, format: u32) -> Option<Self> {
        match (&self, kind) {
            (Self::Text(text), FieldKind::Timestamp) => {
                Decimal::parse(&Time::parse_in_format(text, format)?.unix_micros().to_string())
                    .map(Self::Number)
            }
            _ => self.kind().is_none_or(|own| own == kind).then_some(self),
        }
    }

    /// Gives text the one spelling of all that equal it.
    pub(crate) fn fold(&mut self, case: Case) {
        if let Self::Text(text) = self
            && case != Case::Exact
        {
            *text = Cow::Owned(fold_case(case, text).into_owned());
        }
    }

    /// Pays for folding it.
    pub(crate) fn pay(&self, case: Case, work: &Work) -> bool {
        let Self::Text(text) = self else { return true };
        case != Case::Unicode || text.is_ascii() || work.charge(FOLDED_BYTE, text.len())
    }

    /// Appends the encoding, which is not a prefix of any other value's.
    pub fn encode(&self, case: Case, out: &mut Vec<u8>) {
        match self {
            Self::Null => out.push(1),
            Self::Boolean(value) => out.push(2 + u8::from(*value)),
            Self::Number(number) => {
                out.push(4);
                number.encode(out);
            }
            Self::Text(text) => {
                out.push(5);
                // UTF-8 never contains 0xff, so shifting by one frees 0 for the terminator.
                out.extend(fold_case(case, text).bytes().map(|byte| byte + 1));
                out.push(0);
            }
        }
    }
}

/// The length of the [encoding](Value::encode) with which `bytes` start. `None` for null, or if it is cut short.
pub fn encoded_len(bytes: &[u8]) -> Option<usize> {
    let (start, terminator) = match bytes {
        [2 | 3, ..] => return Some(1),
        [4, 1, ..] => return Some(2),
        [4, 0, ..] => (4, u8::MAX),
        [4, ..] => (4, 0),
        [5, ..] => (1, 0),
        _ => return None,
    };
    Some(start + bytes.get(start..)?.iter().position(|&byte| byte == terminator)? + 1)
}

/// Whether a JSON string has this text as it is. It has no early exit, so that it is vectorized.
fn is_plain(text: &str) -> bool {
    text.bytes().fold(0, |found, byte| found | u8::from((byte == b'"') | (byte == b'\\') | (byte < b' ')))
        == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(values: &[Value<'_>], case: Case) -> Vec<u8> {
        let mut out = Vec::new();
        values.iter().for_each(|value| value.encode(case, &mut out));
        out
    }

    #[test]
    fn the_encoding_is_fixed() {
        let vectors: [(&str, &[u8]); 7] = [
            ("null", b"\x01"),
            ("false", b"\x02"),
            ("true", b"\x03"),
            ("-1.5", b"\x04\x00\x7f\xfe\xce\xca\xff"),
            ("-0.0", b"\x04\x01"),
            ("1200", b"\x04\x02\x80\x0412\x00"),
            (r#""A\u0000Ä""#, b"\x05b\x01\xc4\x85\x00"),
        ];
        assert!(vectors.is_sorted_by_key(|(_, bytes)| *bytes));
        for (json, bytes) in vectors {
            assert_eq!(encoded(&[Value::from_json(json).unwrap()], Case::Ascii), bytes, "{json}");
            let length = (json != "null").then_some(bytes.len());
            assert_eq!(encoded_len(&[bytes, b"\xff\0"].concat()), length, "{json}");
            assert_eq!(encoded_len(&bytes[..bytes.len() - 1]), None, "{json}");
        }
    }

    #[test]
    fn a_time_is_indexed_as_its_unix_microseconds() {
        let instant = |json: &'static str| Value::from_json(json).unwrap().indexed_as(FieldKind::Timestamp);
        assert_eq!(instant(r#""1970-01-01 01:00:01.5+01""#), Value::from_json("1500000"));
        assert_eq!(instant(r#""1969-12-31""#), Value::from_json("-864e8"));
        assert_eq!(instant("null"), Some(Value::Null));
        for json in ["1930118400", r#""1930118400""#, r#""infinity""#, r#""""#, "true"] {
            assert_eq!(instant(json), None, "{json}");
        }
    }

    proptest! {
        #[test]
        fn a_string_is_read_as_a_json_parser_reads_it(json in "\"[a\"\\\\n\né ]{0,4}\"?") {
            let expected = serde_json::from_str::<String>(&json).ok();
            prop_assert_eq!(Value::from_json(&json), expected.map(|text| Value::Text(text.into())));
        }

        #[test]
        fn tuples_of_text_sort_like_their_encodings(texts in prop::array::uniform4("[\0ab\u{10ffff}]{0,3}")) {
            let values = texts.each_ref().map(|text| Value::Text(text.into()));
            let bytes = encoded(&values[..2], Case::Exact).cmp(&encoded(&values[2..], Case::Exact));
            prop_assert_eq!(bytes, texts[..2].cmp(&texts[2..]));
        }
    }
}
