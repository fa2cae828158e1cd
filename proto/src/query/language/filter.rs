//! Parses `orderBy` (AIP-132), and the filters that a single range can serve: comparisons joined by `AND`.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::value::RawValue;

use crate::limits::{FILTER_BYTES_MAX, FILTER_COMPARISONS_MAX, INDEX_FIELDS_MAX, NUMBER_DIGITS_MAX};
use crate::query::value::Value;
use crate::query::{Invalid, arrays, path, spelling};
use crate::wire::FieldKind;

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operand<'a> {
    Literal(Value<'a>),
    /// From `?FIELD=VALUE`. The index decides its type.
    Parameter(&'a str),
}

impl<'a> Operand<'a> {
    /// The value to compare a field of this type with; `None` if the types differ.
    pub fn as_kind(&self, kind: FieldKind) -> Option<Value<'a>> {
        let value = match self {
            Self::Literal(value) => value.clone(),
            Self::Parameter(text) if matches!(kind, FieldKind::String | FieldKind::Timestamp) => {
                return Value::Text(Cow::Borrowed(*text)).indexed_as(kind);
            }
            Self::Parameter(text) => Value::from_json(text).filter(|value| *value != Value::Null)?,
        };
        value.kind().is_none_or(|own| own == kind).then_some(value)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison<'a> {
    pub field: Cow<'a, str>,
    pub operator: Operator,
    pub operand: Operand<'a>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Order<'a> {
    pub field: Cow<'a, str>,
    pub descending: bool,
}

/// Which documents a query asks for, and in which order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Criteria<'a> {
    pub comparisons: Vec<Comparison<'a>>,
    pub order: Vec<Order<'a>>,
}

impl<'a> Criteria<'a> {
    /// Parses `filter`, `orderBy` and the `FIELD=VALUE` parameters. Each may be empty.
    ///
    /// # Errors
    /// Names the parameter, and the position of a syntax error.
    pub fn parse(filter: &'a str, order_by: &'a str, equal: &'a [(String, String)]) -> Result<Self, Invalid> {
        let mut comparisons = Parser::new("filter", filter)?.list(Parser::comparison, Parser::and)?;
        let order = Parser::new("orderBy", order_by)?.list(Parser::order, Parser::comma)?;
        for (field, value) in equal {
            path::validate_single(field, field)?;
            within(field, value.len(), FILTER_BYTES_MAX, "bytes")?;
            comparisons.push(Comparison {
                field: path::canonical(field),
                operator: Operator::Equal,
                operand: Operand::Parameter(value),
            });
        }
        list_within("filter", comparisons.len(), FILTER_COMPARISONS_MAX, "comparisons")?;
        within("orderBy", order.len(), INDEX_FIELDS_MAX, "fields")?;
        Ok(Self { comparisons, order })
    }

    pub fn is_empty(&self) -> bool {
        self.comparisons.is_empty() && self.order.is_empty()
    }
}

/// The paths of an `orderBy` as they are written. Empty if it is malformed.
pub(crate) fn written_order(order_by: &str) -> Vec<Cow<'_, str>> {
    let parser = Parser::new("orderBy", order_by);
    let paths = parser.and_then(|parser| parser.list(Parser::ordered_path, Parser::comma));
    paths.unwrap_or_default()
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
    fn new(parameter: &'static str, text: &'a str) -> Result<Self, Invalid> {
        Self::bounded(parameter, text, FILTER_BYTES_MAX)
    }

    pub fn bounded(parameter: &'static str, text: &'a str, bytes_max: usize) -> Result<Self, Invalid> {
        within(parameter, text.len(), bytes_max, "bytes")?;
        Ok(Self { parameter, text, rest: text.trim_start() })
    }

    fn list<T>(
        mut self,
        item: fn(&mut Self) -> Result<T, Invalid>,
        separator: fn(&mut Self) -> Result<(), Invalid>,
    ) -> Result<Vec<T>, Invalid> {
        let mut items = Vec::new();
        while !self.rest.is_empty() {
            if !items.is_empty() {
                separator(&mut self)?;
            }
            items.push(item(&mut self)?);
        }
        Ok(items)
    }

    fn comparison(&mut self) -> Result<Comparison<'a>, Invalid> {
        let field = canonical(self.field()?);
        let operator = self.operator().ok_or_else(|| self.expected("one of =, <, <=, > and >="))?;
        if path::has_each(&field) && self.token() != "null" {
            return Err(Invalid::new(self.parameter, arrays::explain(&field)));
        }
        if self.token().eq_ignore_ascii_case("TIMESTAMP") {
            return Err(self.expected("a JSON literal"));
        }
        Ok(Comparison { field, operator, operand: Operand::Literal(self.value(operator)?) })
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

    fn order(&mut self) -> Result<Order<'a>, Invalid> {
        let field = canonical(self.field()?);
        path::validate_single(&field, self.parameter)?;
        Ok(Order { field, descending: !self.keyword("asc") && self.keyword("desc") })
    }

    fn ordered_path(&mut self) -> Result<Cow<'a, str>, Invalid> {
        let path = { *self }.field()?;
        self.order().map(|_| path)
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

    fn and(&mut self) -> Result<(), Invalid> {
        if self.keyword("AND") {
            Ok(())
        } else {
            Err(self.misspelled("AND (OR and NOT are not supported)", spelling::of_connective))
        }
    }

    fn comma(&mut self) -> Result<(), Invalid> {
        if self.skip(",") { Ok(()) } else { Err(self.expected("asc, desc or a comma")) }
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
