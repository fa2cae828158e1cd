//! Proposes the indexes of one table.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use borough_proto::limits::INDEX_NAME_BYTES_MAX;
use borough_proto::rest::http_api::{FieldType, IndexDefinition, IndexField};

use super::catalog::Index;
use super::declared::Coverage;
use super::omissions::Omissions;
use super::propose::free_name;
use super::source::Source;
use super::table::{Table, list};
use crate::sql::quote_identifier;

/// The indexed timestamp columns that stay strings, each with the reason.
pub type Untimed = BTreeMap<String, &'static str>;

/// Searches whole columns, because one value that a `timestamp` field cannot hold would block the cutover.
/// `source` must be [read-only](Source::read_only).
pub async fn untimed(source: &Source, table: &Table) -> Result<Untimed> {
    let Table { mapping, shape, .. } = table;
    let mut untimed = Untimed::new();
    for column in shape.columns.iter().filter(|column| column.is_timestamp()) {
        if !shape.indexes.iter().any(|index| !is_key(table, index) && index.columns.contains(&column.name)) {
            continue;
        }
        let query = format!(
            "SELECT EXISTS (SELECT FROM {0} WHERE {1} < '0001-01-01' OR {1} >= '10000-01-01') OR EXISTS (
                SELECT FROM pg_attrdef JOIN pg_attribute ON attrelid = adrelid AND attnum = adnum
                WHERE adrelid = $1 AND attname = $2 AND pg_get_expr(adbin, adrelid) LIKE '%infinity%')",
            mapping.table.quoted(),
            quote_identifier(&column.name)
        );
        source.client.batch_execute("SET LOCAL statement_timeout = '10s'").await?;
        let found = source.client.query_one(&query, &[&shape.oid, &column.name]).await;
        let reason = match found.map(|row| row.get::<_, bool>(0)) {
            Ok(false) => None,
            Ok(true) => Some("it has infinity, or a year outside 1 to 9999"),
            Err(_) => Some("it could not be searched for infinity within 10 seconds"),
        };
        untimed.extend(reason.map(|reason| (column.name.clone(), reason)));
        source.next_transaction().await?;
    }
    Ok(untimed)
}

/// Whether the collection's key does its job.
pub fn is_key(table: &Table, index: &Index) -> bool {
    index.plain && index.columns == table.mapping.key
}

/// Returns its name and its line of the plan, unless an earlier index does its job.
pub fn add(
    table: &mut Table,
    index: &Index,
    coverage: &Coverage,
    omissions: &Omissions,
    untimed: &Untimed,
) -> Result<Option<(String, String)>> {
    let Table { mapping, shape, .. } = table;
    let mut definition = IndexDefinition::new([]);
    definition.unique = index.unique && !mapping.key.iter().all(|name| index.columns.contains(name));
    definition.condition.clone_from(&coverage.condition);
    for ((name, is_lower), descending) in coverage.columns.iter().zip(&index.descending) {
        let (column, mut field) = (shape.column(name)?, IndexField::string(mapping.field(name)));
        ensure!(!name.contains('.'), "a column's name has a dot");
        field.kind = if mapping.is_text_id(column) {
            FieldType::String
        } else if column.is_timestamp() && !untimed.contains_key(name) {
            FieldType::Timestamp
        } else {
            column.field_type().context("a column is not a scalar")?
        };
        field.ignore_case = *is_lower || column.kind == "citext" || omissions.ignores_case(index, name);
        field.descending = *descending;
        definition.fields.push(field);
    }
    // Django gives each indexed text column a second index, for LIKE.
    if mapping.indexes.values().any(|other| {
        other.fields == definition.fields
            && (other.unique || !definition.unique)
            && (other.condition.is_none() || other.condition == definition.condition)
    }) {
        return Ok(None);
    }
    let flag = |name, set| if set { format!(", {name} = true") } else { String::new() };
    let fields = list(definition.fields.iter().map(|field| {
        let flags = flag("ignoreCase", field.ignore_case) + &flag("descending", field.descending);
        format!("{{ field = {}, type = \"{}\"{flags} }}", toml::Value::from(field.field.as_str()), field.kind)
    }));
    let mut more = flag("unique", definition.unique);
    if let Some(condition) = &definition.condition {
        more += &format!(", where = {}", toml::Value::from(condition.as_str()));
    }
    let name = free_name(&index.name, INDEX_NAME_BYTES_MAX, |name| mapping.indexes.contains_key(name));
    let line = format!("indexes.{name} = {{ fields = [{fields}]{more} }}\n");
    mapping.indexes.insert(name.clone(), definition);
    mapping.checked_indexes().inspect_err(|_| drop(mapping.indexes.remove(&name)))?;
    Ok(Some((name, line)))
}
