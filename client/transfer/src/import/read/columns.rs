//! Infers the types of CSV columns and converts their values to JSON.
//!
//! A column takes its type from `--columns`, else from an index on its field, else from stored documents, else from a
//! sample of its values. A value that does not fit rejects its row. A value with two likely meanings stops the import.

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
    /// `None` if the user has not said.
    pub escapes: Option<bool>,
    /// Whether it has tabs or no quoting, as the output of a database does.
    pub like_dump: bool,
    pub semicolons: bool,
    /// Whether the header has spaces around its names, which shows that such spaces are not data.
    pub padded: bool,
}

impl Dialect {
    fn has_escapes(&self) -> bool {
        self.escapes == Some(true)
    }

    /// A database neither pads nor omits a value, so its spaces and empty strings are data.
    pub fn is_exact(&self) -> bool {
        self.has_escapes() && self.like_dump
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

/// Why a row is not converted.
pub enum Fault {
    Row(String),
    /// The answer is a flag that changes how other rows are read too, so none should be written without it.
    Ambiguous(String),
}

impl From<String> for Fault {
    fn from(reason: String) -> Self {
        Self::Row(reason)
    }
}

pub struct Column {
    pub name: String,
    pub role: Role,
    pub source: Source,
    pub kind: ColumnType,
    /// Whether `kind` is that of stored documents, which a sample must not change.
    pub is_stored: bool,
    dialect: Dialect,
    /// A writer that quotes the header may quote everything, so its quotes carry no meaning.
    always_quoted: bool,
    points: Points,
    /// Whether the sample has a negative number, which shows that `+` is a sign.
    signed: bool,
    /// Whether the column is text although most of its sample looks like numbers.
    mixed: bool,
    /// Whether `--decimal` makes numbers of values that could all be phone numbers or IP addresses, or are stored as text.
    may_be_codes: bool,
    /// Whether an empty string was stored.
    has_empty_text: bool,
    /// Whether the user has been told that its JSON or dates stay text.
    is_explained: bool,
}

impl Column {
    pub fn new(name: String, dialect: Dialect, always_quoted: bool) -> Self {
        Self {
            name,
            role: Role::Data,
            source: Source::Pending,
            kind: ColumnType::Text,
            is_stored: false,
            dialect,
            always_quoted,
            points: Points::Unknown,
            signed: false,
            mixed: false,
            may_be_codes: false,
            has_empty_text: false,
            is_explained: false,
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
        let inferred = if all(ColumnType::Number) {
            ColumnType::Number
        } else if self.role == Role::Data && all(ColumnType::Boolean) {
            ColumnType::Boolean
        } else {
            ColumnType::Text
        };
        self.kind = if self.is_stored { self.kind } else { inferred };
        let numeric = values.iter().filter(|value| self.looks_numeric(value)).count();
        self.mixed = !self.is_stored && self.kind == ColumnType::Text && 2 * numeric > values.len();
        let has_groups = |value: &&str| value.matches(['.', ' ']).count() >= 2 && !value.contains(',');
        self.may_be_codes = inferred == ColumnType::Number
            && if self.is_stored {
                self.kind == ColumnType::Text && self.dialect.decimal.is_some()
            } else {
                values.iter().all(has_groups)
            };
    }

    /// In the syntax of `--columns`.
    pub fn describe(&self) -> String {
        self.describe_as(self.kind)
    }

    pub fn describe_as(&self, kind: ColumnType) -> String {
        format!("{}:{}", excerpt(&self.name), format!("{kind:?}").to_lowercase())
    }

    /// The field as JSON, or `None` if it is left out.
    pub fn json(&mut self, field: &Field, note: impl Fn(String)) -> Result<Option<String>, Fault> {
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
        let keeps_spaces = self.kind == ColumnType::Text && self.role == Role::Data && !self.dialect.padded;
        let text = if keeps_spaces { field.raw.as_slice() } else { text };
        let decoded =
            if self.dialect.has_escapes() { Cow::Owned(escapes::decode(text)?) } else { Cow::Borrowed(text) };
        let value = std::str::from_utf8(&decoded).map_err(|_| NOT_UTF8.to_owned())?;
        self.check_escapes(field, value)?;
        let json = self.convert(self.kind, value).ok_or_else(|| self.mismatch(value))?;
        self.check_meaning(value)?;
        if self.kind == ColumnType::Text {
            self.explain_text(value, note);
        }
        Ok(Some(json))
    }

    fn mismatch(&self, value: &str) -> String {
        let text = self.describe_as(ColumnType::Text);
        let source = match self.source {
            Source::Flag => String::new(),
            Source::Index => ", whose type comes from an index".to_owned(),
            Source::Pending | Source::Sample => {
                let source = if self.is_stored { "stored documents" } else { "earlier rows" };
                format!(
                    ", whose type comes from {source}; `--columns {text} --replace` stores all rows with text"
                )
            }
        };
        let advice = if self.kind == ColumnType::Number { self.readings(value) } else { String::new() };
        format!("{:?} does not fit the column {}{source}{advice}", excerpt(value), self.describe())
    }

    /// Escapes are never decoded on a guess: `C:\new` is also a path.
    fn check_escapes(&self, field: &Field, value: &str) -> Result<(), Fault> {
        let remedy = match value {
            _ if self.dialect.escapes.is_some() || field.quoted => return Ok(()),
            _ if value.as_bytes() == escapes::NULL => r"If it means null, add `--null '\N'`, or --escapes if",
            _ if self.dialect.like_dump && escapes::is_likely(value) => "Add --escapes if",
            _ => return Ok(()),
        };
        Err(Fault::Ambiguous(format!(
            "column `{}` has the value `{}`. {remedy} PostgreSQL or MySQL wrote the file. To keep backslashes as text, \
             add --escapes=false",
            excerpt(&self.name),
            excerpt(value)
        )))
    }

    /// Fails if `value` may well mean something other than what the column makes of it.
    fn check_meaning(&self, value: &str) -> Result<(), Fault> {
        let flags = || {
            [ColumnType::Text, ColumnType::Number]
                .map(|kind| format!("`--columns {}`", self.describe_as(kind)))
        };
        let question = if self.kind == ColumnType::Number
            && self.points != Points::Decimal
            && numbers::is_ambiguous(value)
        {
            format!(
                "the point in {value} can be a decimal point or separate thousands: add `--decimal point` for the \
                 first, or `--decimal comma` for the second"
            )
        } else if self.may_be_codes {
            let [text, number] = flags();
            format!("{} can be text or a number: add {text} or {number}", excerpt(value))
        } else if self.kind == ColumnType::Text
            && self.role == Role::Key
            && self.source != Source::Flag
            && let Some(integer) = without_zero_fraction(value)
        {
            let [text, number] = flags();
            format!("the key can be {:?} or {:?}: add {text} or {number}", excerpt(value), excerpt(integer))
        } else {
            return Ok(());
        };
        Err(Fault::Ambiguous(format!("column `{}`: {question}", excerpt(&self.name))))
    }

    /// Says how text that is stored as written could become a number, JSON or a time.
    fn explain_text(&mut self, value: &str, note: impl Fn(String)) {
        if self.mixed && (self.has_empty_text || self.number(value).is_none()) {
            self.mixed = false;
            let cause = if self.number(value).is_some() { "" } else { value };
            note(format!(
                "column `{}` is text because of the value {:?}{}",
                excerpt(&self.name),
                excerpt(cause),
                self.readings(value)
            ));
        }
        if self.is_explained || self.source == Source::Flag {
            return;
        }
        // `{}` is no sign of JSON, because PostgreSQL also writes an empty array that way.
        if self.role == Role::Data
            && value.starts_with(['{', '['])
            && value != "{}"
            && self.convert(ColumnType::Json, value).is_some()
        {
            self.is_explained = true;
            note(format!(
                "column `{}` keeps JSON as text; `--columns {}` stores arrays and objects",
                excerpt(&self.name),
                self.describe_as(ColumnType::Json)
            ));
        } else if self.role != Role::Expiry && is_local_date(value) {
            self.is_explained = true;
            note(format!(
                "column `{}` keeps dates such as {:?} as written; to compare them by time, write them as YYYY-MM-DD",
                excerpt(&self.name),
                excerpt(value)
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

    fn text<'a>(&self, field: &'a Field) -> &'a [u8] {
        let declared_text = self.source == Source::Flag && self.kind == ColumnType::Text;
        if declared_text || self.dialect.is_exact() { &field.raw } else { field.value() }
    }

    fn is_null(&self, field: &Field) -> bool {
        (self.dialect.has_escapes() && field.raw == escapes::NULL)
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
