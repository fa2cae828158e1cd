//! Infers the types of CSV columns and converts their values to JSON. Ambiguous values stay text, with a warning.
//!
//! A column takes its type from `--columns`, else from an index on its field, else from a sample of its
//! values. A value that does not fit a type from the first two sources rejects its row. A value that does not
//! fit an inferred type stays text, with a warning.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::csv::Field;
use super::fields::NOT_UTF8;
use super::members::{is_number, quote, whole_number};
use super::{escapes, numbers};
use crate::cli::{ColumnType, DecimalMark};
use crate::import::rows::excerpt;

/// An integer with a plus sign and more characters than this is taken for a phone number.
const SIGNED_CHARS_MAX: usize = 7;

/// How a table writes its values.
#[derive(Clone)]
pub struct Dialect {
    pub null: Option<String>,
    pub decimal: Option<DecimalMark>,
    pub escapes: bool,
    /// Whether it has tabs or no quoting, as the output of a database does.
    pub like_dump: bool,
    pub semicolons: bool,
}

impl Dialect {
    /// A database neither pads nor omits a value, so its spaces and empty strings are data.
    pub fn is_exact(&self) -> bool {
        self.escapes && self.like_dump
    }
}

/// What the point in `1.500` probably is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Points {
    Decimal,
    Unknown,
    Thousands,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Data,
    Key,
    Expiry,
}

/// Where a column's type comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Nowhere yet: the column has had no value.
    Pending,
    Sample,
    Index,
    Flag,
}

/// The warnings that a column gives once each.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Warning {
    Type,
    Spaces,
    Key,
    Points,
    Escapes,
    Null,
    Date,
    Groups,
    Json,
}

pub struct Column {
    pub name: String,
    pub role: Role,
    pub source: Source,
    pub kind: ColumnType,
    dialect: Dialect,
    /// A writer that quotes the header may quote everything, so its quotes carry no meaning.
    always_quoted: bool,
    points: Points,
    /// Whether the sample has a negative number, which shows that `+` is a sign.
    signed: bool,
    /// Whether the column is text although most of its sample looks like numbers.
    mixed: bool,
    /// Whether it was taken for numbers, but its whole sample could be phone numbers or IP addresses.
    grouped: bool,
    /// Whether an empty string was stored.
    has_empty_text: bool,
    warned: Vec<Warning>,
}

impl Column {
    pub fn new(name: String, dialect: Dialect, always_quoted: bool) -> Self {
        Self {
            name,
            role: Role::Data,
            source: Source::Pending,
            kind: ColumnType::Text,
            dialect,
            always_quoted,
            points: Points::Unknown,
            signed: false,
            mixed: false,
            grouped: false,
            has_empty_text: false,
            warned: Vec::new(),
        }
    }

    /// The field's text, unless it says nothing about the type.
    pub fn sample<'a>(&self, field: &'a Field) -> Option<&'a str> {
        let is_value =
            |text: &&[u8]| !text.is_empty() || (self.dialect.is_exact() && self.role == Role::Data);
        let value = Some(self.text(field)).filter(|text| is_value(text) && !self.is_null(field))?;
        std::str::from_utf8(value).ok()
    }

    /// `points` is what the table as a whole suggests.
    pub fn infer(&mut self, values: &[&str], points: Points) {
        let certain = self.dialect.decimal.is_some() || numbers::mark_of(values) == Some(DecimalMark::Point);
        self.points = if certain { Points::Decimal } else { points };
        if self.source != Source::Pending || values.is_empty() {
            return;
        }
        self.source = Source::Sample;
        self.signed = values.iter().any(|value| value.starts_with(['-', '−']) && self.parse(value).is_some());
        let all =
            |kind| !self.has_empty_text && values.iter().all(|value| self.convert(kind, value).is_some());
        self.kind = if all(ColumnType::Number) {
            ColumnType::Number
        } else if self.role == Role::Data && all(ColumnType::Boolean) {
            ColumnType::Boolean
        } else {
            ColumnType::Text
        };
        let numeric = values.iter().filter(|value| self.looks_numeric(value)).count();
        self.mixed = self.kind == ColumnType::Text && 2 * numeric > values.len();
        let has_groups = |value: &&str| value.matches(['.', ' ']).count() >= 2 && !value.contains(',');
        self.grouped = self.kind == ColumnType::Number && values.iter().all(has_groups);
    }

    /// In the syntax of `--columns`.
    pub fn describe(&self) -> String {
        self.describe_as(self.kind)
    }

    pub fn describe_as(&self, kind: ColumnType) -> String {
        format!("{}:{}", excerpt(&self.name), format!("{kind:?}").to_lowercase())
    }

    /// The field as JSON, or `None` if it is left out.
    pub fn json(&mut self, field: &Field, warn: impl Fn(String)) -> Result<Option<String>, String> {
        let text = self.text(field);
        if self.is_null(field) || (text.is_empty() && self.role == Role::Expiry) {
            return Ok(Some("null".to_owned()));
        }
        if text.is_empty() && (self.kind == ColumnType::Text || !self.dialect.is_exact()) {
            let meant = (field.quoted && !self.always_quoted) || self.dialect.is_exact();
            let stored = meant && self.kind == ColumnType::Text;
            self.has_empty_text |= stored;
            return Ok(stored.then(|| quote("")));
        }
        let decoded =
            if self.dialect.escapes { Cow::Owned(escapes::decode(text)?) } else { Cow::Borrowed(text) };
        let value = std::str::from_utf8(&decoded).map_err(|_| NOT_UTF8)?;
        if self.kind == ColumnType::Text && text.len() < field.raw.len() && self.first(Warning::Spaces) {
            warn(format!("removed spaces around a value; `--columns {}` keeps them", self.describe()));
        }
        if !self.dialect.escapes && !field.quoted {
            self.check_escapes(value, &warn);
        }
        if self.kind == ColumnType::Text {
            self.check_text(value, &warn);
        }
        if let Some(json) = self.convert(self.kind, value) {
            if self.kind == ColumnType::Number
                && self.points != Points::Decimal
                && numbers::is_ambiguous(value)
                && self.first(Warning::Points)
            {
                warn(format!(
                    "column `{}`: the point in {value} was read as a decimal point. `--decimal point` confirms \
                     that; use `--decimal comma` if it separates thousands",
                    excerpt(&self.name)
                ));
            }
            if self.grouped && self.first(Warning::Groups) {
                let (value, text) = (excerpt(value), self.describe_as(ColumnType::Text));
                warn(format!(
                    "read {value} as the number {}; if it is a code, use `--columns {text}`",
                    excerpt(&json)
                ));
            }
            return Ok(Some(json));
        }
        let mismatch = format!("{:?} does not fit the column {}", excerpt(value), self.describe());
        let advice = if self.kind == ColumnType::Number { self.readings(value) } else { String::new() };
        match self.source {
            Source::Flag => return Err(format!("{mismatch}{advice}")),
            Source::Index => return Err(format!("{mismatch}, whose type comes from an index{advice}")),
            Source::Pending | Source::Sample => {}
        }
        if self.first(Warning::Type) {
            warn(format!("{mismatch}; such values stay text (set the type with --columns){advice}"));
        }
        Ok(Some(quote(value)))
    }

    /// Escapes are never decoded on a guess: `C:\new` is also a path.
    fn check_escapes(&mut self, value: &str, warn: impl Fn(String)) {
        if value.as_bytes() == escapes::NULL {
            if self.first(Warning::Null) {
                warn(format!(
                    r"column `{}` has the text \N; if that means null, use `--null '\N'`, or --escapes for the output of PostgreSQL or MySQL",
                    excerpt(&self.name)
                ));
            }
        } else if self.dialect.like_dump && escapes::is_likely(value) && self.first(Warning::Escapes) {
            warn(format!(
                "column `{}` keeps the backslashes in `{}`; if PostgreSQL or MySQL wrote them, use --escapes",
                excerpt(&self.name),
                excerpt(value)
            ));
        }
    }

    /// Explains text that could have been a number or JSON, or that will not sort as expected.
    fn check_text(&mut self, value: &str, warn: impl Fn(String)) {
        if self.mixed && (self.has_empty_text || self.number(value).is_none()) {
            self.mixed = false;
            let cause = if self.number(value).is_some() { "" } else { value };
            warn(format!(
                "column `{}` is text because of the value {:?}{}",
                excerpt(&self.name),
                excerpt(cause),
                self.readings(value)
            ));
        }
        // `{}` is no sign of JSON, because PostgreSQL also writes an empty array that way.
        if self.role == Role::Data
            && self.source != Source::Flag
            && value.starts_with(['{', '['])
            && value != "{}"
            && !self.warned.contains(&Warning::Json)
            && self.convert(ColumnType::Json, value).is_some()
        {
            self.warned.push(Warning::Json);
            warn(format!(
                "column `{}` keeps JSON as text. `--columns {}` confirms that; `--columns {}` stores arrays and objects",
                excerpt(&self.name),
                self.describe(),
                self.describe_as(ColumnType::Json)
            ));
        }
        if self.role != Role::Expiry
            && self.source != Source::Flag
            && is_local_date(value)
            && self.first(Warning::Date)
        {
            warn(format!(
                "column `{}` keeps dates such as {:?} as written; to compare them by time, write them as YYYY-MM-DD",
                excerpt(&self.name),
                excerpt(value)
            ));
        }
        if self.role == Role::Key
            && self.source != Source::Flag
            && let Some(integer) = without_zero_fraction(value)
            && self.first(Warning::Key)
        {
            let name = excerpt(&self.name);
            warn(format!(
                "column `{name}` is text, so the key is {:?}, not {:?}, and likewise in later rows. \
                 `--columns {name}:text` confirms that; `--columns {name}:number` drops the fraction \
                 and rejects keys that are not exact integers",
                excerpt(value),
                excerpt(integer)
            ));
        }
    }

    /// The flags that would make `value` a number, as the end of a message.
    fn readings(&self, value: &str) -> String {
        if self.role == Role::Key {
            return String::new();
        }
        let reading =
            |flag: &str, json: String| format!("; `{flag}` reads {} as {}", excerpt(value), excerpt(&json));
        if let Some(json) = self.parse(value) {
            return reading(&format!("--columns {}", self.describe_as(ColumnType::Number)), json);
        }
        [("--decimal point", DecimalMark::Point), ("--decimal comma", DecimalMark::Comma)]
            .into_iter()
            .filter_map(|(flag, mark)| Some(reading(flag, numbers::with_mark(value, mark)?)))
            .collect()
    }

    /// Whether this is the first time that `warning` applies.
    fn first(&mut self, warning: Warning) -> bool {
        let first = !self.warned.contains(&warning);
        self.warned.extend(first.then_some(warning));
        first
    }

    fn text<'a>(&self, field: &'a Field) -> &'a [u8] {
        let declared_text = self.source == Source::Flag && self.kind == ColumnType::Text;
        if declared_text || self.dialect.is_exact() { &field.raw } else { field.value() }
    }

    fn is_null(&self, field: &Field) -> bool {
        (self.dialect.escapes && field.raw == escapes::NULL)
            || ((self.always_quoted || !field.quoted)
                && self.dialect.null.as_ref().is_some_and(|null| null.as_bytes() == field.value()))
    }

    /// Whether the type is known instead of inferred, so that less common spellings are safe to accept.
    fn is_declared(&self) -> bool {
        matches!(self.source, Source::Flag | Source::Index)
    }

    /// The number that `value` spells, whether or not it is meant as one.
    fn parse(&self, value: &str) -> Option<String> {
        match self.dialect.decimal {
            Some(mark) => numbers::with_mark(value, mark),
            None if self.points == Points::Thousands
                && self.source != Source::Flag
                // Commas in another column are too weak a reason to reject the row.
                && (self.source != Source::Index || self.dialect.semicolons)
                && numbers::is_ambiguous(value) =>
            {
                None
            }
            None => numbers::plain(value),
        }
    }

    /// Numbers keep their digits exactly as written.
    fn number(&self, value: &str) -> Option<String> {
        let json = self.parse(value)?;
        if self.role == Role::Key {
            let unchanged = json == value || (self.dialect.decimal.is_some() && !value.starts_with('+'));
            return whole_number(&json).filter(|_| unchanged).map(str::to_owned);
        }
        // Codes such as 12E3, very long digit strings, phone numbers and ordinals are rarely meant as numbers.
        let likely = || {
            (json.trim_start_matches('-').contains(['.', '+', '-']) || whole_number(&json).is_some())
                && (!value.starts_with('+')
                    || (self.signed && (value.len() <= SIGNED_CHARS_MAX || json.contains('.'))))
                && !value.ends_with(['.', ','])
        };
        (self.is_declared() || likely()).then_some(json)
    }

    fn looks_numeric(&self, value: &str) -> bool {
        let unsigned = value.strip_prefix('+').filter(|_| value.len() > SIGNED_CHARS_MAX).unwrap_or(value);
        let is_code = unsigned.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let spelled = |mark| numbers::with_mark(numbers::undecorated(value), mark).is_some();
        let other_digits = !value.is_ascii()
            && value.starts_with(char::is_numeric)
            && value.chars().all(|c| c.is_numeric() || ".,．，".contains(c));
        self.number(value).is_some()
            || other_digits
            || (self.role != Role::Key
                && !is_code
                && (spelled(DecimalMark::Point) || spelled(DecimalMark::Comma)))
    }

    fn convert(&self, kind: ColumnType, value: &str) -> Option<String> {
        match kind {
            ColumnType::Text => Some(quote(value)),
            ColumnType::Number => self.number(value),
            ColumnType::Boolean => match (value.to_ascii_lowercase().as_str(), self.is_declared()) {
                ("true", _) | ("t" | "yes" | "y" | "1", true) => Some("true".to_owned()),
                ("false", _) | ("f" | "no" | "n" | "0", true) => Some("false".to_owned()),
                _ => None,
            },
            ColumnType::Json => serde_json::from_str::<IgnoredAny>(value).ok().map(|_| value.to_owned()),
        }
    }
}

/// Whether it starts like `31/01/2024`, `31.1.2024`, `31 Jan 2024` or `2024/01/31`.
fn is_local_date(value: &str) -> bool {
    const MONTHS: [&str; 12] =
        ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
    if !value.starts_with(|first: char| first.is_ascii_digit()) {
        return false;
    }
    let mut parts = value.split(['/', '.', '-', ' ']);
    let [first, second, third] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let is_day = |part: &str| matches!(part.parse::<u8>(), Ok(1..=31));
    let is_year = |part: &str| matches!(part.parse::<u16>(), Ok(1900..=2199));
    let is_month =
        second.get(..3).is_some_and(|name| MONTHS.iter().any(|month| month.eq_ignore_ascii_case(name)));
    (is_day(second) || is_month)
        && ((is_day(first) && is_year(third)) || (is_year(first) && is_day(third) && !value.contains('-')))
}

/// `7` for `7.0`, however many digits it has.
fn without_zero_fraction(value: &str) -> Option<&str> {
    let (integer, fraction) = value.split_once('.')?;
    (fraction.bytes().all(|digit| digit == b'0') && is_number(value)).then_some(integer)
}
