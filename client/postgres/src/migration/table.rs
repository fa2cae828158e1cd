//! Reads a table's rows as documents, in short queries and bounded memory.

use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::pin::pin;

use anyhow::{Context as _, Error, Result, bail, ensure};
use borough_proto::data::document::{self, DocumentError};
use borough_proto::limits::{DOCUMENT_BYTES_MAX, ID_BYTES_MAX, SORT_BYTES_MAX};
use borough_proto::rest::http_api::{FieldType, IndexField};
use futures::TryStreamExt as _;
use serde_json::value::RawValue;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::ToSql;

use super::catalog::{Column, Shape, shapes};
use super::plan::{Mapping, Plan};
use super::source::Source;
use crate::fallback::{self, Fallback, Fallbacks};
use crate::hstore::Hstores;
use crate::key::Key;
use crate::sql::quote_identifier;

const PAGE_ROWS_FIRST: usize = 500;
const PAGE_ROWS_MAX: usize = 20_000;
const PAGE_BYTES_MAX: usize = 16 << 20;
const NOT_UTF8: &str = " (its text must be UTF-8. In a SQL_ASCII database, update each Latin-1 value c to \
    convert_from(convert(convert_to(c, 'SQL_ASCII'), 'LATIN1', 'UTF8'), 'SQL_ASCII'))";

/// A row's JSON, or why Borough cannot store it.
pub type Content = Result<Box<RawValue>, String>;

/// A table that is safe to publish, and fits its mapping.
pub struct Table {
    pub collection: String,
    pub mapping: Mapping,
    pub(super) shape: Shape,
    key: Vec<Column>,
    pub(super) integers: Vec<bool>,
    /// The columns of a unique index within the key.
    order: Vec<String>,
    /// The select list of a document.
    fields: String,
    /// Follows the size of the rows.
    page_rows: Cell<usize>,
    /// Only the way back needs them.
    hstores: OnceCell<Hstores>,
    fallbacks: OnceCell<Fallbacks>,
}

impl Table {
    /// The plan's tables as they are now.
    ///
    /// # Errors
    /// Every table that cannot be migrated, with the reason.
    pub async fn load(source: &Source, plan: &Plan) -> Result<Vec<Self>> {
        let shapes = shapes(&source.client, plan.collections.values().map(|mapping| &mapping.table)).await?;
        let (mut tables, mut problems) = (Vec::new(), Vec::new());
        for ((collection, mapping), shape) in plan.collections.iter().zip(shapes) {
            match Self::new(collection, mapping, shape).and_then(|table| table.check_rights().map(|()| table))
            {
                Ok(table) => tables.push(table),
                Err(error) => problems.push(format!("{}: {error:#}", mapping.table)),
            }
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(tables)
    }

    /// Changes with the definition of any table or type, and costs far less than [`Self::load`].
    pub async fn schema_version(source: &Source) -> Result<i64> {
        Ok(source.client.query_one(include_str!("sql/version.sql"), &[]).await?.get(0))
    }

    pub(super) fn new(collection: &str, mapping: &Mapping, shape: Shape) -> Result<Self> {
        let key: Vec<_> =
            mapping.key.iter().map(|name| shape.column(name).cloned()).collect::<Result<_>>()?;
        ensure!(mapping.key.iter().collect::<BTreeSet<_>>().len() == key.len(), "its key repeats a column");
        let index = shape.keys().find(|index| index.columns.iter().all(|name| mapping.key.contains(name)));
        let index =
            index.context("it has no primary key, or unique index of NOT NULL columns, within its key")?;
        shape.check(&mapping.key)?;
        Ok(Self {
            collection: collection.to_owned(),
            mapping: mapping.clone(),
            integers: key.iter().map(Column::is_integer).collect(),
            order: index.columns.clone(),
            fields: fields(mapping, &shape)?,
            page_rows: Cell::new(PAGE_ROWS_FIRST),
            hstores: OnceCell::new(),
            fallbacks: OnceCell::new(),
            key,
            shape,
        })
    }

    pub(super) fn check_rights(&self) -> Result<()> {
        let grants: BTreeSet<_> = self.shape.parts.iter().filter_map(|part| part.grant.as_deref()).collect();
        ensure!(
            grants.is_empty(),
            "the role must own it and see all its rows. Run: {};",
            Vec::from_iter(grants).join("; ")
        );
        Ok(())
    }

    /// The plan's unique indexes whose values no plain index of the table keeps unique.
    pub fn stricter_indexes(&self) -> impl Iterator<Item = &str> {
        let is_enforced = move |fields: &[IndexField]| {
            let is_field = |name: &String| fields.iter().any(|field| field.field == self.mapping.field(name));
            self.shape
                .indexes
                .iter()
                .any(|index| index.unique && index.plain && index.columns.iter().all(is_field))
        };
        let indexes = self.mapping.indexes.iter();
        indexes
            .filter(move |(_, index)| index.unique && !is_enforced(&index.fields))
            .map(|(name, _)| name.as_str())
    }

    /// Changes whenever documents can change without the slot naming their keys.
    pub fn fingerprint(&self) -> String {
        let Shape { columns, parts, types, .. } = &self.shape;
        let text = format!("{:?}", (columns, parts, types, &self.mapping.key, &self.order, &self.fields));
        format!("{:016x}", borough_proto::cluster::key::hash_id(&text))
    }

    /// How many rows fit into one read.
    pub fn page_rows(&self) -> usize {
        self.page_rows.get()
    }

    /// The rows that follow a key in the order of the table's index. None are left if it is empty.
    pub async fn page(&self, source: &Source, after: Option<&Key>) -> Result<Vec<(Key, Content)>> {
        let order = list(self.order.iter().map(|name| column(name)));
        let values = after.and_then(|key| key.decode(&self.integers)).unwrap_or_default();
        let bound = |name: &String| self.key.iter().zip(&values).find(|(column, _)| column.name == *name);
        let (columns, values): (Vec<_>, Vec<_>) = self.order.iter().filter_map(bound).unzip();
        let filter = if values.is_empty() { String::new() } else { format!("WHERE {}", follows(&columns)) };
        let clauses = format!("{filter} ORDER BY {order} LIMIT {}", self.page_rows());
        Ok(self.select(source, &self.fields, &clauses, &values).await?.0)
    }

    /// The rows that have these keys, or `None` if they are too large for one read.
    pub async fn rows(&self, source: &Source, keys: &[Key]) -> Result<Option<HashMap<Key, Content>>> {
        let values = self.valid_values(source, keys).await?;
        let (rows, complete) = self.select(source, &self.fields, &self.by_keys(), &values).await?;
        Ok(complete.then(|| rows.into_iter().collect()))
    }

    /// Those of at most 1,000 keys that no row has.
    pub async fn absent(&self, source: &Source, keys: Vec<Key>) -> Result<Vec<Key>> {
        let values = self.valid_values(source, &keys).await?;
        let rows: HashMap<_, _> =
            self.select(source, "", &self.by_keys(), &values).await?.0.into_iter().collect();
        Ok(keys.into_iter().filter(|key| !rows.contains_key(key)).collect())
    }

    /// Whether the row has the document's values, however the application has spelled them.
    pub async fn matches(&self, source: &Source, key: &Key, document: &str) -> Result<bool> {
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(document)?;
        let columns =
            self.shape.columns.iter().filter(|column| !column.generated && !self.key.contains(column));
        let (fallbacks, mut row, mut conditions) =
            (self.fallbacks(source).await?, BTreeMap::new(), String::new());
        for found in columns {
            let (value, stored) = (members.get(self.mapping.field(&found.name)), column(&found.name));
            match (fallbacks.get(&found.name), value.map(|value| value.get())) {
                (Some(Fallback { default: None, .. }), None | Some("null")) => {
                    conditions += &format!(" AND to_jsonb({stored}) = 'null'");
                }
                (Some(Fallback { default: Some(default), is_constant: true, .. }), None) => {
                    conditions += &format!(" AND to_jsonb({stored}) = to_jsonb({default})");
                }
                // The row keeps what a default such as `now()` gave it.
                (Some(_), None) => {}
                _ => {
                    row.insert(&found.name, value);
                }
            }
        }
        let Ok(row) = self.hstores(source).await?.convert_members(&serde_json::to_string(&row)?) else {
            return Ok(false);
        };
        let mut values = self.valid_values(source, std::slice::from_ref(key)).await?;
        values.push(vec![row]);
        let row = format!("json_populate_record(t.*, (${}::text[])[1]::json)", values.len());
        let clauses = format!("{}{conditions} AND to_jsonb(t.*) = to_jsonb({row})", self.by_keys());
        match self.select(source, "", &clauses, &values).await {
            Err(error) if is_refusal(&error) => Ok(false),
            found => Ok(!found?.0.is_empty()),
        }
    }

    async fn fallbacks(&self, source: &Source) -> Result<&Fallbacks> {
        if let Some(fallbacks) = self.fallbacks.get() {
            return Ok(fallbacks);
        }
        let row = source.client.query_one(fallback::QUERY, &[&self.mapping.table.quoted()]).await?;
        let fallbacks: Fallbacks = serde_json::from_str(row.try_get(0)?)?;
        Ok(self.fallbacks.get_or_init(|| fallbacks))
    }

    async fn hstores(&self, source: &Source) -> Result<&Hstores> {
        if let Some(hstores) = self.hstores.get() {
            return Ok(hstores);
        }
        let hstores = Hstores::read(&source.client.bare, &self.mapping.table).await?;
        Ok(self.hstores.get_or_init(|| hstores))
    }

    /// Those of the columns that do not survive the way to JSON and back in one of these rows, each with such a row.
    /// `source` must be [read-only](Source::read_only).
    pub(super) async fn round_trip_losses<'a>(
        &self,
        source: &Source,
        columns: &[&'a Column],
        keys: &[Key],
    ) -> Result<Vec<(&'a Column, Key)>> {
        let mut losses = Vec::new();
        if columns.is_empty() || self.survive(source, columns, keys).await? {
            return Ok(losses);
        }
        for &column in columns {
            if self.survive(source, &[column], keys).await? {
                continue;
            }
            let mut suspects = keys;
            while suspects.len() > 1 {
                let (first, second) = suspects.split_at(suspects.len() / 2);
                suspects = if self.survive(source, &[column], first).await? { second } else { first };
            }
            losses.extend(suspects.first().map(|key| (column, key.clone())));
        }
        Ok(losses)
    }

    /// Converts the values as the sink does.
    async fn survive(&self, source: &Source, columns: &[&Column], keys: &[Key]) -> Result<bool> {
        let fallbacks = self.fallbacks(source).await?;
        let is_strict = |found: &Column| {
            matches!(fallbacks.get(&found.name), Some(Fallback { default: None, is_strict: true, .. }))
        };
        let before = list(columns.iter().map(|found| column(&found.name)));
        let after = list(columns.iter().map(|found| {
            let value = format!("r.{}", quote_identifier(&found.name));
            let is_json = found.required && matches!(found.kind.as_str(), "json" | "jsonb");
            if is_json || is_strict(found) { format!("coalesce({value}, 'null')") } else { value }
        }));
        // Without the CASE, the server may convert other rows too, and fail on one of those.
        let clauses = format!(
            "{} AND CASE {} THEN EXISTS (\
             SELECT FROM (SELECT {before}) s, json_populate_record(t.*, row_to_json(s.*)) r \
             WHERE ROW({before})::text <> ROW({after})::text) END LIMIT 1",
            self.by_keys(),
            self.by_keys().replacen("WHERE", "WHEN", 1)
        );
        let values = self.valid_values(source, keys).await?;
        let hstores = self.hstores(source).await?;
        let is_intact = if columns.iter().any(|column| hstores.has(&column.name) || is_strict(column)) {
            self.survive_outside(source, columns, &before, &after, &values).await
        } else {
            self.select(source, "", &clauses, &values).await.map(|(changed, _)| changed.is_empty())
        };
        match is_intact {
            Err(error) if is_refusal(&error) => source.next_transaction().await.map(|()| false),
            is_intact => is_intact,
        }
    }

    /// The server cannot convert an `hstore` back, so such values make the trip to this process. They return
    /// without their domains, which also lets a JSON `null` pass one that is `NOT NULL`.
    async fn survive_outside(
        &self,
        source: &Source,
        columns: &[&Column],
        before: &str,
        after: &str,
        values: &[Vec<String>],
    ) -> Result<bool> {
        let read = format!(
            "SELECT row_to_json(s.*)::text, ROW(s.*)::text FROM {} t, LATERAL (SELECT {before}) s {}",
            self.mapping.table.quoted(),
            self.by_keys()
        );
        let (hstores, mut documents, mut texts) = (self.hstores(source).await?, Vec::new(), Vec::new());
        let mut rows = pin!(source.client.query_raw(&read, values).await?);
        while let Some(row) = rows.try_next().await? {
            documents.push(hstores.convert_members(row.try_get(0)?)?);
            texts.push(row.try_get::<_, String>(1)?);
        }
        let changed = format!(
            "SELECT FROM unnest($1::text[], $2::text[]) u (document, original), json_to_record(u.document::json) r ({}) \
             WHERE ROW({after})::text <> u.original LIMIT 1",
            list(columns.iter().map(|found| format!("{} {}", quote_identifier(&found.name), found.kind)))
        );
        Ok(source.client.query_opt(&changed, &[&documents, &texts]).await?.is_none())
    }

    fn by_keys(&self) -> String {
        format!("WHERE ({}) IN ({})", list(self.key.iter().map(comparable)), self.typed_keys())
    }

    /// A query that turns an array of text for each key column into keys.
    fn typed_keys(&self) -> String {
        let casts =
            self.key.iter().zip(1..).map(|(column, n)| format!("unnest(${n}::text[])::{}", column.kind));
        format!("SELECT {}", list(casts))
    }

    /// The parameters for [`Self::typed_keys`]. Leaves out keys that no row can have, such as "x" for an integer.
    async fn valid_values(&self, source: &Source, keys: &[Key]) -> Result<Vec<Vec<String>>> {
        let decoded: Vec<_> = keys.iter().filter_map(|key| key.decode(&self.integers)).collect();
        let by_column = |rows: &[Vec<String>]| -> Vec<Vec<String>> {
            (0..self.key.len()).map(|n| rows.iter().filter_map(|row| row.get(n).cloned()).collect()).collect()
        };
        let (mut valid, mut untested) = (Vec::new(), vec![decoded.as_slice()]);
        while let Some(rows) = untested.pop() {
            match source.client.execute_raw(&self.typed_keys(), by_column(rows)).await {
                Ok(_) => valid.extend_from_slice(rows),
                // Class 22 is "data exception".
                Err(error) if !error.code().is_some_and(|state| state.code().starts_with("22")) => {
                    return Err(error.into());
                }
                Err(_) if rows.len() > 1 => untested.extend(rows.chunks(rows.len().div_ceil(2))),
                Err(_) => {}
            }
        }
        Ok(by_column(&valid))
    }

    /// Also says whether all rows fitted.
    async fn select(
        &self,
        source: &Source,
        fields: &str,
        clauses: &str,
        parameters: &[impl ToSql],
    ) -> Result<(Vec<(Key, Content)>, bool)> {
        // `concat` uses the type's output function, as replication does. A cast to text does not always.
        let query = format!(
            "SELECT ARRAY[{}], left(row_to_json(d.*)::text, {DOCUMENT_BYTES_MAX} + 1) \
             FROM {} t, LATERAL (SELECT {fields}) d {clauses}",
            list(self.mapping.key.iter().map(|name| format!("concat({})", column(name)))),
            self.mapping.table.quoted(),
        );
        let explain = |error: tokio_postgres::Error| {
            let is_encoding = error.code() == Some(&SqlState::CHARACTER_NOT_IN_REPERTOIRE);
            let hint = if is_encoding { NOT_UTF8 } else { "" };
            Error::new(error).context(format!("read {}{hint}", self.mapping.table))
        };
        let mut stream = pin!(source.client.query_raw(&query, parameters).await.map_err(explain)?);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES_MAX
            && let Some(row) = stream.try_next().await.map_err(explain)?
        {
            let (values, json): (Vec<&str>, String) = (row.try_get(0)?, row.try_get(1)?);
            bytes += json.len();
            let key = Key::encode(&values, &self.integers);
            let content = content(&key, json).map_err(|error| error.to_string());
            rows.push((key, content));
        }
        if !fields.is_empty() && !rows.is_empty() {
            self.page_rows.set((PAGE_BYTES_MAX / 2 * rows.len() / bytes).clamp(1, PAGE_ROWS_MAX));
        }
        Ok((rows, bytes < PAGE_BYTES_MAX))
    }
}

/// Whether the error is of the classes of invalid data, violated constraints and exceeded limits.
fn is_refusal(error: &Error) -> bool {
    let state = error.downcast_ref().and_then(tokio_postgres::Error::code);
    state.is_some_and(|state| matches!(state.code().get(..2), Some("22" | "23" | "54")))
}

/// Whether a document can have this key.
pub fn is_storable(key: &Key) -> bool {
    (1..=ID_BYTES_MAX).contains(&key.id.len())
        && key.sort.iter().all(|sort| (1..=SORT_BYTES_MAX).contains(&sort.len()))
}

fn content(key: &Key, json: String) -> Result<Box<RawValue>> {
    ensure!(
        is_storable(key),
        "an id must have 1 to {ID_BYTES_MAX} bytes, and a sort key 1 to {SORT_BYTES_MAX}"
    );
    ensure!(json.len() <= DOCUMENT_BYTES_MAX, "its JSON is larger than 1 MiB");
    match document::inspect(json.as_bytes()) {
        Err(DocumentError::Malformed { .. }) if has_too_large_number(&json) => bail!(
            "a number's magnitude is above 1.8e308. List its column in the plan's `strings`, \
             or change the number if it is inside an array or JSON"
        ),
        other => drop(other?),
    }
    Ok(RawValue::from_string(json)?)
}

/// Whether well-formed JSON has a number beyond `f64`, which serde_json reports like any syntax error.
fn has_too_large_number(json: &str) -> bool {
    // Without the escaped quotes, every second piece between quotes is outside the strings.
    let plain = json.replace(r"\\", "").replace(r#"\""#, "");
    let outside = plain.split('"').step_by(2);
    let mut tokens = outside.flat_map(|piece| piece.split([':', ',', '[', ']', '}'])).map(str::trim);
    tokens.any(|token| token.parse::<f64>().is_ok() && serde_json::from_str::<f64>(token).is_err())
}

fn fields(mapping: &Mapping, shape: &Shape) -> Result<String> {
    for name in &mapping.strings {
        ensure!(
            shape.column(name)?.field_type() == Some(FieldType::Number),
            "strings: {name:?} is not a number"
        );
    }
    for (name, field) in &mapping.rename {
        shape.column(name)?;
        ensure!((1..64).contains(&field.len()), "rename: a field's name must have 1 to 63 bytes");
    }
    let (mut names, mut fields) = (BTreeSet::new(), Vec::new());
    for found in &shape.columns {
        let (field, mut value) = (mapping.field(&found.name), column(&found.name));
        ensure!(names.insert(field), "two columns become the field {field:?}");
        let is_id = field == "id" && !mapping.is_sorted();
        ensure!(
            !is_id || mapping.key.contains(&found.name),
            "the field `id` must be the key. Add to the plan: rename = {{ id = \"id_\" }}"
        );
        if mapping.is_text_id(found) {
            value = format!("concat({value})");
        } else if mapping.strings.contains(&found.name) {
            value += "::text";
        }
        fields.push(format!("{value} AS {}", quote_identifier(field)));
    }
    for (name, index) in &mapping.indexes {
        for field in index.fields.iter().filter_map(|field| field.field.split('.').next()) {
            ensure!(names.contains(field), "index {name}: no column becomes the field {field:?}");
        }
    }
    Ok(fields.join(", "))
}

/// Whether the row `t` comes after the parameters in the order of these columns.
fn follows(columns: &[&Column]) -> String {
    let bounds = columns.iter().enumerate().map(|(n, found)| format!("${}::text::{}", n + 1, found.kind));
    let is_hstore = |found: &Column| found.kind.rsplit('.').next() == Some("hstore");
    if !columns.iter().any(|found| is_hstore(found)) {
        return format!("({}) > ({})", list(columns.iter().copied().map(comparable)), list(bounds));
    }
    // A comparison of rows needs the same operator for every column, but `hstore` calls its own `#>#`.
    columns.iter().zip(bounds).rfold("false".to_owned(), |rest, (found, bound)| {
        let (value, mark) = (comparable(found), if is_hstore(found) { "#" } else { "" });
        format!("{value} {mark}>={mark} {bound} AND ({value} {mark}>{mark} {bound} OR {rest})")
    })
}

/// A domain of an enum has no operators, unless it is cast to the enum. The index still applies.
fn comparable(found: &Column) -> String {
    let value = column(&found.name);
    if found.category == 'E' { format!("{value}::{}", found.kind) } else { value }
}

fn column(name: &str) -> String {
    format!("t.{}", quote_identifier(name))
}

pub(super) fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_number_beyond_f64_gets_the_advice_to_use_strings() {
        let digits = format!(r#"{{"n":1{}}}"#, "0".repeat(400));
        for (json, advised) in [
            (digits.as_str(), true),
            (r#"{"a":"\\","b":"\"","n":[1, -1e400 ]}"#, true),
            (r#"{"id":1,"id":2,"n":[1e308,1e-400,true,null]}"#, false),
            (r#"{"a":"\",1e400,","b":"\ud800"}"#, false),
        ] {
            let error = content(&Key::new("1".to_owned(), None), json.to_owned()).unwrap_err().to_string();
            assert_eq!(error.contains("`strings`"), advised, "{json}: {error}");
        }
    }
}
