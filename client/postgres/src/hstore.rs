//! Prepares a document's values for `json_to_record`. PostgreSQL converts `hstore` to a JSON object, but not back, and
//! it drops the offset of a time that it reads as a `timestamp`.

use std::collections::BTreeMap;

use anyhow::Result;
use borough_proto::data::time::Time;
use jiff::SignedDuration;
use jiff::civil::date;
use serde_json::value::{RawValue, to_raw_value};
use tokio_postgres::Client;

use crate::sql::TableName;

/// The names that lead to each `hstore` and `timestamp` of a table, through domains, arrays and composite types, and
/// whether it is the latter.
const PATHS: &str = r#"WITH RECURSIVE parts (kind, path) AS (
        SELECT reltype, '{}'::text[] COLLATE "C" FROM pg_class WHERE oid = $1::text::regclass
        UNION SELECT part.* FROM parts, LATERAL (
            SELECT unnest(ARRAY[typelem, typbasetype]), path FROM pg_type WHERE oid = kind
            UNION ALL SELECT atttypid, path || attname::text FROM pg_attribute
            WHERE attrelid = (SELECT typrelid FROM pg_type WHERE oid = kind)
        ) part (kind, path) WHERE part.kind >= 16384 OR part.kind IN ('timestamp'::regtype, 'timestamp[]'::regtype))
    SELECT path, kind = 'timestamp'::regtype FROM parts WHERE kind = 'timestamp'::regtype
        OR (SELECT proname FROM pg_type t JOIN pg_proc p ON p.oid = typoutput WHERE t.oid = kind) = 'hstore_out'"#;

/// The columns of a table, or the members of a composite type, that have an `hstore` or a `timestamp` in them.
#[derive(Debug, Default)]
pub struct Hstores {
    members: BTreeMap<String, Self>,
    is_time: bool,
}

impl Hstores {
    /// # Errors
    /// When the catalog cannot be read.
    pub async fn read(client: &Client, table: &TableName) -> Result<Self> {
        let mut all = Self::default();
        for row in client.query(PATHS, &[&table.quoted()]).await? {
            all.add(row.try_get(0)?, row.try_get(1)?);
        }
        Ok(all)
    }

    fn add(&mut self, path: Vec<String>, is_time: bool) {
        let mut level = self;
        for name in path {
            level = level.members.entry(name).or_default();
        }
        level.is_time = is_time;
    }

    /// Whether the column has an `hstore` in it.
    pub(crate) fn has(&self, column: &str) -> bool {
        self.members
            .get(column)
            .is_some_and(|inner| inner.is_hstore() || inner.members.keys().any(|member| inner.has(member)))
    }

    fn is_hstore(&self) -> bool {
        self.members.is_empty() && !self.is_time
    }

    /// Replaces each object that stands for an `hstore` with its text, and each `timestamp` that has an offset with its
    /// time in UTC. All other values keep their bytes.
    ///
    /// # Errors
    /// When such an object has a value that is neither a string nor null.
    pub fn convert(&self, column: &str, value: Box<RawValue>) -> Result<Box<RawValue>> {
        let Some(inner) = self.members.get(column) else { return Ok(value) };
        Ok(match value.get().chars().next() {
            Some('[') => {
                let items: Vec<Box<RawValue>> = serde_json::from_str(value.get())?;
                let items = items.into_iter().map(|item| self.convert(column, item));
                to_raw_value(&items.collect::<Result<Vec<_>>>()?)?
            }
            Some('{') if inner.is_hstore() => to_raw_value(&text(value.get())?)?,
            Some('{') => RawValue::from_string(inner.convert_members(value.get())?)?,
            Some('"') if inner.is_time => match in_utc(value.get()) {
                Some(time) => to_raw_value(&time)?,
                None => value,
            },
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

/// The instant that Borough's indexes and conditions see in a JSON string with an offset.
fn in_utc(json: &str) -> Option<String> {
    let text: String = serde_json::from_str(json).ok()?;
    let time = Time::parse(&text).filter(|time| time.has_offset())?;
    let since_epoch = SignedDuration::from_micros(time.unix_micros());
    Some(date(1970, 1, 1).at(0, 0, 0, 0).checked_add(since_epoch).ok()?.to_string())
}

fn text(object: &str) -> Result<String> {
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""));
    // The parser's error would quote the value.
    let pairs: BTreeMap<String, Option<String>> = serde_json::from_str(object)
        .map_err(|_| anyhow::anyhow!("each value of an hstore must be a string or null"))?;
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
        hstores.add(vec!["a".to_owned()], false);
        hstores.add(vec!["b".to_owned(), "c".to_owned()], false);
        let row = r#"{"a": [[{"k": null}], [null]], "b": [{"c": {}, "d": {"k": 1.0}}], "c": {"k": "v"}}"#;
        assert_eq!(
            hstores.convert_members(row).unwrap(),
            r#"{"a":[["\"k\"=>NULL"],[null]],"b":[{"c":"","d":{"k": 1.0}}],"c":{"k": "v"}}"#
        );
        assert!(hstores.convert_members(r#"{"a": {"k": 1}}"#).is_err());
    }

    #[test]
    fn a_timestamp_with_an_offset_becomes_utc() {
        let mut hstores = Hstores::default();
        hstores.add(vec!["a".to_owned()], true);
        let row =
            r#"{"a":["2021-01-01T12:00:00+02:00","2021-01-01 12:00","infinity"],"b":"2021-01-01T12:00Z"}"#;
        let expected = row.replace("12:00:00+02:00", "10:00:00");
        assert_eq!(hstores.convert_members(row).unwrap(), expected);
        assert!(!hstores.has("a"));
    }
}
