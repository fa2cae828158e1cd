//! What PostgreSQL's catalog says about a table, and whether it is safe to publish.

use anyhow::{Context as _, Result, ensure};
use borough_proto::rest::http_api::FieldType;
use serde::Deserialize;

use super::session::Session;
use crate::sql::TableName;

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Shape {
    pub oid: u32,
    pub partitioned: bool,
    inherits: bool,
    pub columns: Vec<Column>,
    /// The primary key first, then the unique ones.
    pub indexes: Vec<Index>,
    /// The table and all its partitions.
    pub parts: Vec<Part>,
    /// A hash of the user-defined types, if the table uses any.
    pub types: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Column {
    pub name: String,
    /// Tells a column from a dropped one of the same name.
    number: i16,
    pub generated: bool,
    pub(super) required: bool,
    /// The type as SQL, quoted by the server, without domains and modifiers.
    pub kind: String,
    /// `pg_type.typcategory`.
    pub(super) category: char,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Index {
    pub oid: u32,
    pub name: String,
    pub primary: bool,
    pub unique: bool,
    immediate: bool,
    /// Without it, the table or its partitions would have no replica identity.
    identity: bool,
    /// A B-tree of all rows, without expressions.
    pub plain: bool,
    pub columns: Vec<String>,
    pub descending: Vec<bool>,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
pub struct Part {
    /// Quoted by the server.
    pub name: String,
    /// Changes when it is rewritten, truncated or attached.
    storage: String,
    logged: bool,
    /// From version 18 on, PostgreSQL refuses updates if a full replica identity has a generated column.
    pub publishable: bool,
    /// The statement that gives this role a right that it lacks.
    pub grant: Option<String>,
    /// The columns of the replica identity.
    pub identity: Vec<String>,
}

pub async fn shapes(client: &Session, names: impl IntoIterator<Item = &TableName>) -> Result<Vec<Shape>> {
    let names: Vec<_> = names.into_iter().map(TableName::quoted).collect();
    let rows = client.query(include_str!("sql/catalog.sql"), &[&names]).await?;
    let shapes = rows.iter().zip(&names).map(|(row, name)| {
        let json = row.get::<_, Option<&str>>(0).with_context(|| {
            format!("the table {name} does not exist. If it was dropped or renamed, correct the plan")
        })?;
        Ok(serde_json::from_str(json)?)
    });
    shapes.collect()
}

impl Shape {
    pub fn column(&self, name: &str) -> Result<&Column> {
        self.columns
            .iter()
            .find(|column| column.name == name)
            .with_context(|| format!("it has no column {name:?}"))
    }

    /// The indexes that identify every row.
    pub fn keys(&self) -> impl Iterator<Item = &Index> {
        let required = |name: &String| self.column(name).is_ok_and(|column| column.required);
        self.indexes
            .iter()
            .filter(move |index| index.unique && index.plain && index.columns.iter().all(required))
    }

    pub fn identity_index(&self) -> Option<&Index> {
        self.indexes.iter().find(|index| index.identity)
    }

    /// Checks that publishing leaves the application's writes working, and reports the `key` of every changed row.
    pub fn check(&self, key: &[String]) -> Result<()> {
        ensure!(
            !self.inherits,
            "it is a partition or uses inheritance. Name the partitioned table instead, \
             or separate each child with ALTER TABLE child NO INHERIT parent"
        );
        ensure!(
            !self.partitioned || self.indexes.iter().any(|index| index.primary && index.immediate),
            "a partitioned table needs a primary key that is not deferrable, or updates would fail in new partitions"
        );
        for name in key {
            ensure!(
                !self.column(name)?.generated,
                "PostgreSQL does not replicate the generated key column {name:?}"
            );
            ensure!(self.column(name)?.required, "the key column {name:?} must be NOT NULL");
        }
        for Part { name, logged, publishable, identity, .. } in &self.parts {
            ensure!(
                *logged,
                "changes of unlogged and foreign tables are not replicated. Run: ALTER TABLE {name} SET LOGGED;"
            );
            ensure!(
                *publishable,
                "its replica identity includes a generated column, so updates fail while it is published. \
                 Run: ALTER TABLE {name} REPLICA IDENTITY DEFAULT;"
            );
            let fix = format!("Run: ALTER TABLE {name} REPLICA IDENTITY FULL;");
            ensure!(
                !identity.is_empty(),
                "it has no replica identity (a deferrable key is none), so updates fail while it is published. {fix}"
            );
            ensure!(
                key.iter().all(|column| identity.contains(column)),
                "its replica identity does not cover the key. {fix}"
            );
        }
        Ok(())
    }
}

impl Column {
    pub fn is_integer(&self) -> bool {
        matches!(self.kind.as_str(), "smallint" | "integer" | "bigint")
    }

    pub fn is_timestamp(&self) -> bool {
        matches!(self.kind.as_str(), "timestamp with time zone" | "timestamp without time zone")
    }

    /// Whether its field is null only if it is. JSON has a null of its own.
    pub fn tells_null(&self) -> bool {
        !matches!(self.kind.as_str(), "json" | "jsonb")
    }

    /// The type of its JSON values, unless they are arrays or objects.
    pub fn field_type(&self) -> Option<FieldType> {
        match self.kind.as_str() {
            "smallint" | "integer" | "bigint" | "numeric" | "real" | "double precision" => {
                Some(FieldType::Number)
            }
            "boolean" => Some(FieldType::Boolean),
            "json" | "jsonb" | "hstore" => None,
            _ => (!matches!(self.category, 'A' | 'C')).then_some(FieldType::String),
        }
    }
}
