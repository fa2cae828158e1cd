//! Prepares a document's values for `json_to_record`. PostgreSQL converts `hstore` to a JSON object, but not back.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::value::{RawValue, to_raw_value};
use tokio_postgres::Client;

use crate::sql::TableName;

/// The names that lead to each `hstore` of a table, through domains, arrays and composite types.
const PATHS: &str = r#"WITH RECURSIVE parts (kind, path) AS (
        SELECT reltype, '{}'::text[] COLLATE "C" FROM pg_class WHERE oid = $1::text::regclass
        UNION SELECT part.* FROM parts, LATERAL (
            SELECT unnest(ARRAY[typelem, typbasetype]), path FROM pg_type WHERE oid = kind
            UNION ALL SELECT atttypid, path || attname::text FROM pg_attribute
            WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = kind)
        ) part (kind, path) WHERE part.kind >= 16384)
    SELECT path FROM parts
    WHERE (SELECT proname FROM pg_type t JOIN pg_proc p ON p.oid = typoutput WHERE t.oid = kind) = 'hstore_out'"#;

/// The columns of a table, or the members of a composite type, that have an `hstore` in them.
#[derive(Debug, Default)]
pub struct Hstores(BTreeMap<String, Self>);

impl Hstores {
    /// # Errors
    /// When the catalog cannot be read.
    pub async fn read(client: &Client, table: &TableName) -> Result<Self> {
        let mut all = Self::default();
        for row in client.query(PATHS, &[&table.quoted()]).await? {
            all.add(row.try_get(0)?);
        }
        Ok(all)
    }

    fn add(&mut self, path: Vec<String>) {
        let mut level = self;
        for name in path {
            level = level.0.entry(name).or_default();
        }
    }

    pub(crate) fn has(&self, column: &str) -> bool {
        self.0.contains_key(column)
    }

    /// Replaces each object that stands for an `hstore` with its text. All other values keep their bytes.
    ///
    /// # Errors
    /// When such an object has a value that is neither a string nor null.
    pub fn convert(&self, column: &str, value: Box<RawValue>) -> Result<Box<RawValue>> {
        let Some(inner) = self.0.get(column) else { return Ok(value) };
        Ok(match value.get().chars().next() {
            Some('[') => {
                let items: Vec<Box<RawValue>> = serde_json::from_str(value.get())?;
                let items = items.into_iter().map(|item| self.convert(column, item));
                to_raw_value(&items.collect::<Result<Vec<_>>>()?)?
            }
            Some('{') if inner.0.is_empty() => to_raw_value(&text(value.get())?)?,
            Some('{') => RawValue::from_string(inner.convert_members(value.get())?)?,
            _ => value,
        })
    }

    /// Converts a JSON object of columns.
    pub(crate) fn convert_members(&self, object: &str) -> Result<String> {
        let mut members = BTreeMap::new();
        for (name, value) in serde_json::from_str::<BTreeMap<String, Box<RawValue>>>(object)? {
            let value = self.convert(&name, value)?;
            members.insert(name, value);
        }
        Ok(serde_json::to_string(&members)?)
    }
}

fn text(object: &str) -> Result<String> {
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    let pairs: BTreeMap<String, Option<String>> = serde_json::from_str(object)?;
    let pairs = pairs.iter().map(|(key, value)| {
        format!("{}=>{}", quote(key), value.as_deref().map_or_else(|| "NULL".to_owned(), quote))
    });
    Ok(pairs.collect::<Vec<_>>().join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_objects_on_a_path_become_text() {
        let mut hstores = Hstores::default();
        hstores.add(vec!["a".to_owned()]);
        hstores.add(vec!["b".to_owned(), "c".to_owned()]);
        let row = r#"{"a": [[{"k": null}], [null]], "b": [{"c": {}, "d": {"k": 1.0}}], "c": {"k": "v"}}"#;
        assert_eq!(
            hstores.convert_members(row).unwrap(),
            r#"{"a":[["\"k\"=>NULL"],[null]],"b":[{"c":"","d":{"k": 1.0}}],"c":{"k": "v"}}"#
        );
        assert!(hstores.convert_members(r#"{"a": {"k": 1}}"#).is_err());
    }
}
