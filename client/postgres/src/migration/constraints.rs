//! Finds the constraints that no longer hold. The sink checks neither foreign keys nor deferrable constraints, and
//! PostgreSQL still regards them as valid.

use anyhow::Result;
use futures::future::try_join_all;

use super::source::Source;
use super::table::Table;

pub enum Violation {
    /// A dump of the database would not restore.
    Certain(String),
    /// The rows may be older than the migration, or could not be read.
    Possible(String),
}

/// Checks the constraints of these tables, and of others that refer to them.
pub async fn violations(source: &Source, tables: &[Table]) -> Result<Vec<Violation>> {
    let oids: Vec<_> = tables.iter().map(|table| table.shape.oid).collect();
    let rows = source.client.query(include_str!("sql/constraints.sql"), &[&oids]).await?;
    let found =
        try_join_all(rows.iter().map(|row| check(source, row.get(0), row.get(1), row.get(2)))).await?;
    Ok(found.into_iter().flatten().collect())
}

async fn check(source: &Source, name: &str, query: &str, is_validated: bool) -> Result<Option<Violation>> {
    match source.client.query_one(query, &[]).await {
        Ok(row) => Ok(row.get::<_, Option<&str>>(1).map(|example| {
            let text = format!(
                "{name} no longer holds for {} of its rows, such as {example:.80}",
                row.get::<_, i64>(0)
            );
            if is_validated {
                Violation::Certain(text)
            } else {
                Violation::Possible(format!(
                    "{text}. It is NOT VALID, so some of them may be older than the migration"
                ))
            }
        })),
        // The role may have no right to read a table that stayed.
        Err(error) => match error.as_db_error().map(|cause| cause.message().to_owned()) {
            Some(cause) => Ok(Some(Violation::Possible(format!("{name} could not be checked: {cause}")))),
            None => Err(error.into()),
        },
    }
}
