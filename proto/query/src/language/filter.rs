//! Parses `orderBy` (AIP-132), and the fields, operators and values of a filter.

use std::borrow::Cow;
use std::cmp::Ordering;

use borough_proto::limits::{FILTER_BYTES_MAX, INDEX_FIELDS_MAX, NUMBER_DIGITS_MAX};
use serde_json::value::RawValue;

use crate::Invalid;
use crate::index::value::Value;
use crate::language::{path, spelling};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operator {
    Equal,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

impl Operator {
    /// Whether it is true of two values of one type that compare like this.
    pub(crate) fn holds(self, order: Ordering) -> bool {
        match self {
            Self::Equal => order.is_eq(),
            Self::Less => order.is_lt(),
            Self::AtMost => order.is_le(),
            Self::Greater => order.is_gt(),
            Self::AtLeast => order.is_ge(),
        }
    }
}

/// Longer symbols come first.
const OPERATORS: [(&str, Operator); 5] = [
    ("<=", Operator::AtMost),
    (">=", Operator::AtLeast),
    ("<", Operator::Less),
    (">", Operator::Greater),
    ("=", Operator::Equal),
];

/// One field of an `orderBy`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order {
    /// The canonical path.
    pub field: String,
    /// The path as it is written.
    pub written: String,
    pub descending: bool,
}

/// Parses an `orderBy`, which may be empty.
///
/// # Errors
/// Gives the position of a syntax error, or the limit that is exceeded.
pub fn parse_order(order_by: &str) -> Result<Vec<Order>, Invalid> {
    parse_order_of(order_by, path::validate_single)
}

/// [`parse_order`] for the fields that `validate` accepts.
///
/// # Errors
/// Also those of `validate`.
pub fn parse_order_of(
    order_by: &str,
    validate: impl Fn(&str, &str) -> Result<(), Invalid>,
) -> Result<Vec<Order>, Invalid> {
    let (mut parser, mut order) = (Parser::bounded("orderBy", order_by, FILTER_BYTES_MAX)?, Vec::new());
    while !parser.rest.is_empty() {
        if !order.is_empty() && !parser.skip(",") {
            return Err(parser.expected("asc, desc or a comma"));
        }
        let written = parser.field()?.into_owned();
        let field = canonical(Cow::Borrowed(&written)).into_owned();
        validate(&field, "orderBy")?;
        order.push(Order { field, written, descending: !parser.keyword("asc") && parser.keyword("desc") });
    }
    within("orderBy", order.len(), INDEX_FIELDS_MAX, "fields")?;
    Ok(order)
}

pub(crate) fn within(parameter: &str, count: usize, limit: usize, unit: &str) -> Result<(), Invalid> {
    if count > limit {
        return Err(Invalid::new(parameter, format!("has {count} {unit}; the limit is {limit}")).limit(limit));
    }
    Ok(())
}

/// [`within`] for a list of a request's body. A router stops reading that beyond its limit, so its length is unknown.
pub(crate) fn list_within(member: &str, count: usize, limit: usize, unit: &str) -> Result<(), Invalid> {
    if count > limit {
        return Err(Invalid::new(member, format!("has too many {unit}; the limit is {limit}")).limit(limit));
    }
    Ok(())
}

pub(crate) fn canonical(field: Cow<'_, str>) -> Cow<'_, str> {
    if path::is_extended(&field) { Cow::Owned(path::canonical(&field).into_owned()) } else { field }
}

#[derive(Clone, Copy)]
pub(crate) struct Parser<'a> {
    parameter: &'static str,
    text: &'a str,
    /// The unread input, without leading white space.
    pub rest: &'a str,
}

impl<'a> Parser<'a> {
    pub fn bounded(parameter: &'static str, text: &'a str, bytes_max: usize) -> Result<Self, Invalid> {
        within(parameter, text.len(), bytes_max, "bytes")?;
        Ok(Self { parameter, text, rest: text.trim_start() })
    }

    pub fn operator(&mut self) -> Option<Operator> {
        OPERATORS.into_iter().find(|(symbol, _)| self.skip(symbol)).map(|(_, operator)| operator)
    }

    pub fn value(&mut self, operator: Operator) -> Result<Value<'a>, Invalid> {
        let token = self.token();
        let value = Value::from_json(token).ok_or_else(|| {
            let what = format!("a string in double quotes, a number of at most {NUMBER_DIGITS_MAX} digits, true, false or null");
            self.misspelled(&what, spelling::of_value)
        })?;
        if value == Value::Null && operator != Operator::Equal {
            return Err(self.expected("a value that has an order"));
        }
        self.skip(token);
        Ok(value)
    }

    /// A path as it is written.
    pub fn field(&mut self) -> Result<Cow<'a, str>, Invalid> {
        let token = self.token();
        let field = match Value::from_json(token) {
            Some(Value::Text(quoted)) => quoted,
            _ if token.is_empty() || token.starts_with('"') => {
                return Err(self.misspelled("a field name", spelling::of_field));
            }
            _ => token.into(),
        };
        path::validate(&field, self.parameter)?;
        self.skip(token);
        Ok(field)
    }

    /// The next JSON string, path with a leading dot or bare word, without consuming it. Empty if there is none.
    pub fn token(&self) -> &'a str {
        if path::is_extended(self.rest) {
            return self.rest.get(..path::extended_len(self.rest)).unwrap_or_default();
        }
        if self.rest.starts_with('"') {
            let string = serde_json::Deserializer::from_str(self.rest).into_iter::<&RawValue>().next();
            return string.and_then(Result::ok).map_or("", RawValue::get);
        }
        self.rest
            .split(|next: char| next.is_whitespace() || "=<>!(),\"'".contains(next))
            .next()
            .unwrap_or_default()
    }

    pub fn keyword(&mut self, word: &str) -> bool {
        let token = self.token();
        token.eq_ignore_ascii_case(word) && self.skip(token)
    }

    pub fn skip(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else { return false };
        self.rest = rest.trim_start();
        true
    }

    pub fn expected(&self, what: &str) -> Invalid {
        self.misspelled(what, |_, _| None)
    }

    /// The same, with the advice of a function in [`spelling`].
    pub fn misspelled(&self, what: &str, advise: fn(&str, &str) -> Option<String>) -> Invalid {
        let column = self.text.chars().count() - self.rest.chars().count() + 1;
        let found = match self.rest {
            "" => "the end".to_owned(),
            rest => format!("{:?}", rest.chars().take(20).collect::<String>()),
        };
        let of_path = path::mistakes::syntax_advice(self.text, self.rest);
        let advice = if self.parameter == "orderBy" {
            of_path.or_else(|| Some(spelling::ORDER.to_owned()))
        } else {
            let before = self.text.strip_suffix(self.rest).unwrap_or_default().trim_end();
            spelling::of_text(self.text).or_else(|| advise(before, self.rest)).or(of_path)
        };
        let advice = advice.map(|advice| format!("; {advice}")).unwrap_or_default();
        Invalid::new(self.parameter, format!("expected {what} at character {column}, found {found}{advice}"))
    }
}
