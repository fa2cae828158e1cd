//! Writes paths, patterns and times in the query language, so that users' text never becomes syntax.

use std::time::SystemTime;

use borough_query::language::path::{canonical, guess};
use serde_json::Value;

/// One step of a [`path`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Step<'a> {
    /// The member with this name, whatever characters it has.
    Member(&'a str),
    /// The element at this position of an array.
    Position(u32),
    /// Every element of an array.
    Each,
}

impl<'a> From<&'a str> for Step<'a> {
    fn from(name: &'a str) -> Self {
        Self::Member(name)
    }
}

/// A field path, for conditions, orders, `fields` and updates. It must start with a member.
///
/// ```
/// use borough_client::{Step, path};
///
/// assert_eq!(path(["hits", "example.org"]), r#".hits["example.org"]"#);
/// assert_eq!(path(["items".into(), Step::Each, "sku".into()]), ".items[].sku");
/// ```
pub fn path<'a>(steps: impl IntoIterator<Item = impl Into<Step<'a>>>) -> String {
    let mut text = ".".to_owned();
    for step in steps {
        let inside = match Into::<Step<'a>>::into(step) {
            Step::Member(name) => Value::from(name).to_string(),
            Step::Position(position) => position.to_string(),
            Step::Each => String::new(),
        };
        text.extend(["[", inside.as_str(), "]"]);
    }
    let short = canonical(&text).into_owned();
    // With its dot, a name such as `a[0]` is never taken for a mistake.
    if guess(&short).is_some() { text } else { short }
}

/// Whether a test of text tells upper from lower case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Case {
    /// It does, unless the oldest index on the field has `ignoreCase`.
    Sensitive,
    Insensitive,
}

/// What [`Search::is_type`](crate::Search::is_type) can test for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueType {
    String,
    Number,
    Boolean,
    Array,
    Object,
    /// A string that is a time.
    Timestamp,
}

impl ValueType {
    pub(crate) fn keyword(self) -> &'static str {
        match self {
            Self::String => "STRING",
            Self::Number => "NUMBER",
            Self::Boolean => "BOOLEAN",
            Self::Array => "ARRAY",
            Self::Object => "OBJECT",
            Self::Timestamp => "TIMESTAMP",
        }
    }
}

/// The pattern that matches only `text`.
pub(crate) fn escaped(text: &str) -> String {
    text.replace('\\', r"\\").replace('%', r"\%").replace('_', r"\_")
}

pub(crate) fn timestamp(time: SystemTime) -> String {
    // The cluster refuses the second form, which says which time is out of range.
    let text = jiff::Timestamp::try_from(time).map_or_else(|_| format!("{time:?}"), |time| time.to_string());
    format!("TIMESTAMP {}", Value::from(text))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use borough_query::Expression;

    use super::*;

    #[test]
    fn text_stays_text() {
        let text = r#"a.b"] OR %_\"#;
        let pattern = Value::from(escaped(text));
        let condition = format!("{} LIKE {pattern}", Value::from(path(["x", text])));
        let condition = Expression::parse(&condition).unwrap();
        for (value, matches) in [(text, true), (r#"a.b"] OR xy\"#, false)] {
            let document = serde_json::json!({"x": {text: value}}).to_string();
            assert_eq!(condition.matches(document.as_bytes()), matches, "{value}");
        }
        assert_eq!(path(["a", "b"]), "a.b");
    }

    #[test]
    fn a_time_keeps_its_microseconds_also_before_1970() {
        let time = UNIX_EPOCH - Duration::from_micros(1);
        assert_eq!(timestamp(time), r#"TIMESTAMP "1969-12-31T23:59:59.999999Z""#);
    }
}
