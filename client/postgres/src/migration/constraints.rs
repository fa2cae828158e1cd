//! Finds the constraints that no longer hold. The sink checks neither foreign keys nor deferrable constraints, and
//! PostgreSQL still regards them as valid.

use anyhow::Result;
use futures::future::try_join_all;

use super::source::Source;
use super::table::Table;

/// A sentence for each one on these tables, or on others that refer to them, that is violated or cannot be checked.
pub async fn violations(source: &Source, tables: &[Table]) -> Result<Vec<String>> {
    let oids: Vec<_> = tables.iter().map(|table| table.shape.oid).collect();
    let rows = source.client.query(include_str!("sql/constraints.sql"), &[&oids]).await?;
    let found =
        try_join_all(rows.iter().map(|row| check(source, row.get(0), row.get(1), row.get(2)))).await?;
    Ok(found.into_iter().flatten().collect())
}

async fn check(source: &Source, name: &str, query: &str, is_validated: bool) -> Result<Option<String>> {
    let advice = if is_validated {
        "Correct them, or a dump of the database will not restore"
    } else {
        "It is NOT VALID, so some of them may be older than the migration"
    };
    match source.client.query_one(query, &[]).await {
        Ok(row) => Ok(row.get::<_, Option<&str>>(1).map(|example| {
            format!(
                "{name} no longer holds for {} of its rows, such as {example:.80}. {advice}",
                row.get::<_, i64>(0)
            )
        })),
        // The role may have no right to read a table that stayed.
        Err(error) => match error.as_db_error().map(|cause| cause.message().to_owned()) {
            Some(cause) => Ok(Some(format!("{name} could not be checked: {cause}"))),
            None => Err(error.into()),
        },
    }
}
