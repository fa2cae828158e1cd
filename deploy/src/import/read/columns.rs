//! Infers the types of CSV columns and converts their values to JSON. Ambiguous values stay text.

use serde::de::IgnoredAny;

use super::csv::Field;
use super::fields::NOT_UTF8;
use super::members::{is_number, quote, whole_number};
use crate::cli::ColumnType;
use crate::import::rows::excerpt;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Data,
    Key,
    Expiry,
}

pub struct Column {
    pub name: String,
    pub role: Role,
    /// The type given with `--columns`.
    pub declared: Option<ColumnType>,
    kind: ColumnType,
    null: Option<String>,
    /// A writer that quotes the header may quote everything, so its quotes carry no meaning.
    always_quoted: bool,
    /// Whether the sample mixes numbers and text.
    mixed: bool,
    warned_type: bool,
    warned_spaces: bool,
    warned_key: bool,
}

impl Column {
    pub fn new(name: String, null: Option<String>, always_quoted: bool) -> Self {
        let (role, kind) = (Role::Data, ColumnType::Text);
        Self {
            name,
            role,
            declared: None,
            kind,
            null,
            always_quoted,
            mixed: false,
            warned_type: false,
            warned_spaces: false,
            warned_key: false,
        }
    }

    pub fn infer<'a>(&mut self, sample: impl Iterator<Item = &'a Field>, separator: u8) {
        let values = sample.filter(|field| !self.is_null(field) && !field.value().is_empty());
        let values: Vec<_> = values.filter_map(|field| std::str::from_utf8(field.value()).ok()).collect();
        let matching = |kind| values.iter().filter(|value| self.convert(kind, value).is_some()).count();
        let numbers = matching(ColumnType::Number);
        // Where semicolons separate fields, 1.234 often means 1234.
        let mut fractions = values.iter().filter_map(|value| value.split_once('.')).peekable();
        let thousands = separator == b';'
            && fractions.peek().is_some()
            && fractions.all(|(whole, fraction)| fraction.len() == 3 && whole != "0");
        self.kind = match self.declared {
            Some(kind) => kind,
            None if values.is_empty() || thousands => ColumnType::Text,
            None if numbers == values.len() => ColumnType::Number,
            None if self.role == Role::Data && matching(ColumnType::Boolean) == values.len() => {
                ColumnType::Boolean
            }
            None => ColumnType::Text,
        };
        self.mixed = self.declared.is_none() && self.kind == ColumnType::Text && 2 * numbers > values.len();
    }

    pub fn is_numeric(&self) -> bool {
        self.kind == ColumnType::Number
    }

    /// In the syntax of `--columns`.
    pub fn describe(&self) -> String {
        format!("{}:{}", excerpt(&self.name), format!("{:?}", self.kind).to_lowercase())
    }

    /// The field as JSON, or `None` if it is left out. Each kind of warning is given once.
    pub fn json(&mut self, field: &Field, warn: impl Fn(String)) -> Result<Option<String>, String> {
        let value = if self.declared == Some(ColumnType::Text) { &field.raw } else { field.value() };
        let value = std::str::from_utf8(value).map_err(|_| NOT_UTF8)?;
        if self.is_null(field) || (value.is_empty() && self.role == Role::Expiry) {
            return Ok(Some("null".to_owned()));
        }
        let is_text = self.kind == ColumnType::Text;
        if value.is_empty() {
            return Ok((is_text && field.quoted && !self.always_quoted).then(|| quote("")));
        }
        if is_text && value.len() < field.raw.len() && !std::mem::replace(&mut self.warned_spaces, true) {
            warn(format!("removed spaces around a value; `--columns {}` keeps them", self.describe()));
        }
        if self.mixed && self.convert(ColumnType::Number, value).is_none() {
            self.mixed = false;
            warn(format!(
                "column `{}` is text because of the value {:?}",
                excerpt(&self.name),
                excerpt(value)
            ));
        }
        if self.role == Role::Key
            && is_text
            && self.declared.is_none()
            && let Some(integer) = without_zero_fraction(value)
            && !std::mem::replace(&mut self.warned_key, true)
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
        if let Some(json) = self.convert(self.kind, value) {
            return Ok(Some(json));
        }
        let mismatch = format!("{:?} does not fit the column {}", excerpt(value), self.describe());
        if self.declared.is_some() {
            return Err(mismatch);
        }
        if !std::mem::replace(&mut self.warned_type, true) {
            warn(format!("{mismatch}; such values stay text (set the type with --columns)"));
        }
        Ok(Some(quote(value)))
    }

    fn is_null(&self, field: &Field) -> bool {
        (self.always_quoted || !field.quoted)
            && self.null.as_ref().is_some_and(|null| null.as_bytes() == field.value())
    }

    /// Numbers keep their digits exactly as written.
    fn convert(&self, kind: ColumnType, value: &str) -> Option<String> {
        let declared = self.declared.is_some();
        match kind {
            ColumnType::Text => Some(quote(value)),
            ColumnType::Number if self.role == Role::Key => whole_number(value).map(str::to_owned),
            ColumnType::Number => {
                // Codes such as 12E3 and very long digit strings are valid JSON numbers, but rarely meant as such.
                let likely =
                    value.trim_start_matches('-').contains(['.', '+', '-']) || whole_number(value).is_some();
                (is_number(value) && (declared || likely)).then(|| value.to_owned())
            }
            ColumnType::Boolean => match (value.to_ascii_lowercase().as_str(), declared) {
                ("true", _) | ("t" | "yes" | "y" | "1", true) => Some("true".to_owned()),
                ("false", _) | ("f" | "no" | "n" | "0", true) => Some("false".to_owned()),
                _ => None,
            },
            ColumnType::Json => serde_json::from_str::<IgnoredAny>(value).ok().map(|_| value.to_owned()),
        }
    }
}

/// `7` for `7.0`, however many digits it has.
fn without_zero_fraction(value: &str) -> Option<&str> {
    let (integer, fraction) = value.split_once('.')?;
    (fraction.bytes().all(|digit| digit == b'0') && is_number(value)).then_some(integer)
}
