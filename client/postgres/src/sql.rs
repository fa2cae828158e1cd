//! Quotes names and text for SQL. Every name reaches a statement through this module.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail, ensure};

/// PostgreSQL silently truncates longer names.
const NAME_BYTES_MAX: usize = 63;

pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The result does not depend on `standard_conforming_strings`.
pub fn quote_literal(text: &str) -> String {
    let prefix = if text.contains('\\') { "E" } else { "" };
    format!("{prefix}'{}'", text.replace('\\', "\\\\").replace('\'', "''"))
}

/// A table and its schema. `Display` is for messages and files; statements need [`Self::quoted`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Deserialize, serde::Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct TableName {
    pub schema: String,
    pub name: String,
}

impl TableName {
    pub fn new(schema: impl Into<String>, name: impl Into<String>) -> Self {
        Self { schema: schema.into(), name: name.into() }
    }

    pub fn quoted(&self) -> String {
        format!("{}.{}", quote_identifier(&self.schema), quote_identifier(&self.name))
    }
}

/// Reads `table` or `schema.table` as SQL does: unquoted names become lower case. The default schema is `public`.
impl FromStr for TableName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        const FORM: &str = r#"a table's name must look like orders, shop.orders or shop."Order Lines""#;
        let (first, rest) = identifier(text).context(FORM)?;
        let table = match rest.strip_prefix('.').and_then(identifier) {
            Some((second, "")) => Self::new(first, second),
            None if rest.is_empty() => Self::new("public", first),
            _ => bail!(FORM),
        };
        for name in [&table.schema, &table.name] {
            ensure!(!name.is_empty() && !name.contains('\0'), FORM);
            ensure!(name.len() <= NAME_BYTES_MAX, "PostgreSQL's names have at most {NAME_BYTES_MAX} bytes");
        }
        Ok(table)
    }
}

/// The name at the start of `text`, and what follows it.
fn identifier(text: &str) -> Option<(String, &str)> {
    let (mut pieces, mut rest) = (Vec::new(), text);
    while let Some(quoted) = rest.strip_prefix('"') {
        let (piece, after) = quoted.split_once('"')?;
        pieces.push(piece);
        rest = after;
    }
    if !pieces.is_empty() {
        return Some((pieces.join("\""), rest));
    }
    let end = text.find(|c: char| !c.is_alphanumeric() && !"_$".contains(c));
    let (name, rest) = text.split_at(end.unwrap_or(text.len()));
    Some((name.to_ascii_lowercase(), rest))
}

impl fmt::Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [schema, name] = [&self.schema, &self.name].map(|name| {
            let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_'));
            if is_plain { name.clone() } else { quote_identifier(name) }
        });
        write!(f, "{schema}.{name}")
    }
}

impl TryFrom<String> for TableName {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<TableName> for String {
    fn from(table: TableName) -> Self {
        table.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_in_sql_and_survive_printing() {
        assert_eq!("Orders".parse::<TableName>().unwrap(), TableName::new("public", "orders"));
        for name in ["a", "A", "a.b", "\"", "a\"\"b", "é; --"] {
            let table = TableName::new(name, name);
            assert_eq!(table.to_string().parse::<TableName>().unwrap(), table);
            assert_eq!(table.quoted().parse::<TableName>().unwrap(), table);
        }
        for text in ["", "a.", ".a", "a.b.c", "a b", "\"a", "\"\"", &"a".repeat(64)] {
            assert!(text.parse::<TableName>().is_err(), "{text}");
        }
    }
}
