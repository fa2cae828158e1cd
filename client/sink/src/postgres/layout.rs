//! A table's columns and key, and how a document becomes its row. This reverses the mapping of `borough migrate`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use borough_client::Json;
use borough_client::http_api::Record;
use borough_postgres::fallback::{self, Fallback, Fallbacks};
use borough_postgres::hstore::Hstores;
use borough_postgres::key::Key;
use borough_postgres::sql::{TableName, quote_identifier, quote_literal};
use serde::Deserialize;
use serde_json::value::to_raw_value;
use tokio_postgres::Client;

use super::rows::key_of;

/// A domain has the output function of its base type.
const CATALOG: &str = "
    SELECT json_build_object(
        'is_partitioned', relkind = 'p',
        'is_referenced', EXISTS (
            SELECT FROM pg_constraint WHERE contype = 'f' AND c.oid IN (confrelid, pg_partition_root(confrelid))),
        'may_update', has_table_privilege(c.oid, 'UPDATE'),
        'columns', ARRAY(
            SELECT json_build_object('name', attname, 'sql_type', format_type(atttypid, atttypmod), 'output', proname,
                                     'is_generated', attgenerated <> '', 'is_required', attnotnull,
                                     'is_fixed', attidentity = 'a', 'enum_type', (
                WITH RECURSIVE types AS (
                    SELECT t.oid, t.typbasetype WHERE proname = 'enum_out'
                    UNION ALL SELECT b.oid, b.typbasetype FROM types JOIN pg_type b ON b.oid = types.typbasetype)
                SELECT format_type(oid, -1) FROM types WHERE typbasetype = 0))
            FROM pg_attribute JOIN pg_type t ON t.oid = atttypid JOIN pg_proc p ON p.oid = typoutput
            WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
        'unique', ARRAY(
            SELECT json_build_array(indisprimary, ARRAY(
                SELECT attname FROM generate_series(0, indnkeyatts - 1) n, pg_attribute
                WHERE attrelid = c.oid AND attnum = indkey[n] ORDER BY n))
            FROM pg_index
            WHERE indrelid = c.oid AND indisunique AND indisvalid AND indpred IS NULL AND indexprs IS NULL)
    )::text FROM pg_class c WHERE c.oid = $1::text::regclass";

pub struct Mapping {
    /// Empty for the primary key.
    pub key: Vec<String>,
    /// Fields by column.
    pub rename: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct Catalog {
    is_partitioned: bool,
    is_referenced: bool,
    may_update: bool,
    columns: Vec<Column>,
    /// For each unique index, whether it is the primary key, and its columns.
    unique: Vec<(bool, Vec<String>)>,
}

#[derive(Clone, Deserialize)]
struct Column {
    name: String,
    sql_type: String,
    output: String,
    /// A domain of an enum has no operators, unless it is cast to this type.
    enum_type: Option<String>,
    is_generated: bool,
    is_required: bool,
    /// `GENERATED ALWAYS AS IDENTITY`, which only an insert can give a value.
    is_fixed: bool,
    #[serde(skip)]
    fallback: Option<Fallback>,
}

impl Column {
    /// Its value in the record `r` of [`record`].
    fn value(&self) -> String {
        let name = quote_identifier(&self.name);
        // A document cannot tell SQL's NULL from JSON's, but such a column holds only the latter.
        let is_required = self.is_required || self.fallback.is_some();
        if is_required && matches!(self.output.as_str(), "json_out" | "jsonb_out") {
            return format!("coalesce(r.{name}, 'null')");
        }
        match &self.fallback {
            Some(Fallback { default: Some(default), .. }) => self.unless_missing(default),
            Some(_) | None => format!("r.{name}"),
        }
    }

    /// Its value for the row `t` that exists.
    fn new_value(&self) -> String {
        match &self.fallback {
            Some(Fallback { default: Some(_), is_constant: false, .. }) => {
                self.unless_missing(&self.stored())
            }
            Some(_) | None => self.value(),
        }
    }

    fn unless_missing(&self, otherwise: &str) -> String {
        let (name, field) = (quote_identifier(&self.name), quote_literal(&self.name));
        format!(
            "CASE WHEN r.{name} IS NULL AND k.text::json -> {field} IS NULL THEN {otherwise} ELSE r.{name} END"
        )
    }

    /// Its name and type in the record `r`.
    fn definition(&self) -> String {
        let sql_type = self.fallback.as_ref().map_or(&self.sql_type, |fallback| &fallback.nullable_type);
        format!("{} {sql_type}", quote_identifier(&self.name))
    }

    /// Its value in the table `t`.
    fn stored(&self) -> String {
        format!("t.{}", quote_identifier(&self.name))
    }
}

pub struct Layout {
    by_field: BTreeMap<String, Column>,
    key: Vec<Column>,
    integers: Vec<bool>,
    hstores: Hstores,
    /// The table as SQL, with its partitions but without tables that inherit from it.
    pub target: String,
    /// Whether a foreign key points to it.
    pub is_referenced: bool,
    /// Takes a JSON array of [`Self::key_values`].
    pub delete: String,
    /// Takes an array of [`Self::row`], and returns the values of each row's key.
    pub insert: String,
    /// Takes the parameters of both. For each row that exists, it returns the key that its document gives, its own key, and
    /// whether its identity columns have the document's values. `None` if the role lacks the right.
    pub update: Option<String>,
}

impl Layout {
    pub async fn read(session: &Client, table: &TableName, mapping: &Mapping) -> Result<Self> {
        let hstores = Hstores::read(session, table).await?;
        let query = format!("SELECT ({CATALOG}), ({})", fallback::QUERY);
        let row = session.query_one(&query, &[&table.quoted()]).await?;
        let mut fallbacks: Fallbacks = serde_json::from_str(row.try_get(1)?)?;
        let Catalog { is_partitioned, is_referenced, may_update, mut columns, unique } =
            serde_json::from_str(row.try_get(0)?)?;
        let find = |name: &String| {
            let found = columns.iter().find(|column| column.name == *name);
            found
                .cloned()
                .with_context(|| format!("the table has no column {name:?}; correct `key` or `rename`"))
        };
        let primary = unique.iter().find(|(is_primary, _)| *is_primary && mapping.key.is_empty());
        let names = primary.map_or(&mapping.key, |(_, names)| names);
        let key: Vec<_> = names.iter().map(find).collect::<Result<_>>()?;
        ensure!(
            unique.iter().any(|(_, index)| BTreeSet::from_iter(index).is_subset(&names.iter().collect())),
            "the table needs a primary key, or a `key` with all columns of a unique index"
        );
        mapping.rename.keys().try_for_each(|name| find(name).map(drop))?;
        for column in columns.iter_mut().filter(|column| !names.contains(&column.name)) {
            column.fallback = fallbacks.remove(&column.name);
        }
        let field = |column: &Column| mapping.rename.get(&column.name).unwrap_or(&column.name).clone();
        let by_field: BTreeMap<_, _> = columns.iter().map(|column| (field(column), column.clone())).collect();
        ensure!(by_field.len() == columns.len(), "`rename` gives two columns the same field");
        let is_integer =
            |column: &Column| matches!(column.output.as_str(), "int2out" | "int4out" | "int8out");
        let target = if is_partitioned { table.quoted() } else { format!("ONLY {}", table.quoted()) };
        Ok(Self {
            by_field,
            integers: key.iter().map(is_integer).collect(),
            hstores,
            delete: format!(
                "DELETE FROM {target} t USING json_array_elements($1::text::json) k WHERE {}",
                has_key(&key)
            ),
            insert: insert(table, &columns, &key),
            update: may_update.then(|| update(&target, &columns, &key)),
            target,
            is_referenced,
            key,
        })
    }

    /// The text of each key column. `None` if no row can have this key.
    pub fn key_values(&self, key: &Key) -> Option<Vec<String>> {
        key.decode(&self.integers)
    }

    pub fn key(&self, values: &[String]) -> Key {
        Key::encode(values, &self.integers)
    }

    /// A JSON object of the columns' values. These are not parsed, so numbers keep their digits.
    pub fn row(&self, record: &Record) -> Result<String> {
        let values = self.key_values(&key_of(record)).context("the sort key does not fit the table's key")?;
        let mut row = BTreeMap::new();
        for (column, value) in self.key.iter().zip(&values) {
            let is_json = column.output == "jsonb_out";
            row.insert(
                &column.name,
                if is_json { serde_json::from_str(value)? } else { to_raw_value(value)? },
            );
        }
        for (field, value) in serde_json::from_str::<BTreeMap<String, Json>>(&record.text)? {
            let text = || serde_json::from_str::<String>(value.get()).unwrap_or_else(|_| value.to_string());
            match self.by_field.get(&field) {
                // It holds the key's text, which for `jsonb` is not its value.
                Some(column) if field == "id" && row.contains_key(&column.name) && record.sort.is_none() => {}
                Some(column) => drop(row.insert(&column.name, self.hstores.convert(&column.name, value)?)),
                // Responses add these two, and applications write them back.
                None if field == "id" && text() == record.id => {}
                None if field == "sort" && Some(text()) == record.sort => {}
                None => {
                    bail!("the table has no column for the field {field:?}; add one, or remove the field")
                }
            }
        }
        Ok(serde_json::to_string(&row)?)
    }
}

/// Whether the row `t` has the key in the JSON array `k.value`. Comparing values uses the index. Comparing their text too
/// keeps the document `007` from changing the row 7.
fn has_key(key: &[Column]) -> String {
    let conditions = key.iter().enumerate().map(|(index, column)| {
        let (value, text, sql_type) = (column.stored(), format!("(k.value ->> {index})"), &column.sql_type);
        let cast = column.enum_type.as_ref().map(|name| format!("::{name}")).unwrap_or_default();
        format!(r#"{value}{cast} = {text}::{sql_type}{cast} AND format('%s', {value}) = {text} COLLATE "C""#)
    });
    conditions.collect::<Vec<_>>().join(" AND ")
}

/// Turns `k.text`, which is a [`Layout::row`], into the record `r`.
fn record(columns: &[Column]) -> String {
    let written = columns.iter().filter(|column| !column.is_generated);
    let types = list(written.map(Column::definition));
    format!("json_to_record(k.text::json) r({types})")
}

fn texts(values: impl Iterator<Item = String>) -> String {
    format!("ARRAY[{}]", list(values.map(|value| format!(r#"format('%s', {value}) COLLATE "C""#))))
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn insert(table: &TableName, columns: &[Column], key: &[Column]) -> String {
    let written = columns.iter().filter(|column| !column.is_generated);
    format!(
        "INSERT INTO {} AS t ({}) OVERRIDING SYSTEM VALUE SELECT {} FROM unnest($1::text[]) k(text), {} RETURNING {}",
        table.quoted(),
        list(written.clone().map(|column| quote_identifier(&column.name))),
        list(written.map(Column::value)),
        record(columns),
        texts(key.iter().map(Column::stored))
    )
}

/// It leaves the key alone, so no row moves to another partition.
fn update(target: &str, columns: &[Column], key: &[Column]) -> String {
    let (mut assignments, mut is_same) = (Vec::new(), "true".to_owned());
    let is_key = |column: &Column| key.iter().any(|other| other.name == column.name);
    for column in columns.iter().filter(|column| !column.is_generated && !is_key(column)) {
        if column.is_fixed {
            is_same += &format!(" AND {} = {}", column.stored(), column.value());
        } else {
            assignments.push(format!("{} = {}", quote_identifier(&column.name), column.new_value()));
        }
    }
    let given = key.iter().map(|column| if column.is_generated { column.stored() } else { column.value() });
    let results = format!("{}, {}, {is_same}", texts(given), texts(key.iter().map(Column::stored)));
    let source = format!(
        "ROWS FROM (json_array_elements($1::text::json), unnest($2::text[])) k(value, text), {} WHERE {}",
        record(columns),
        has_key(key)
    );
    if assignments.is_empty() {
        format!("SELECT {results} FROM {target} t, {source}")
    } else {
        format!("UPDATE {target} t SET {} FROM {source} RETURNING {results}", assignments.join(", "))
    }
}
