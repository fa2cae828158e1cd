//! Reads and sets the sequences that fill the tables' columns.

use anyhow::{Result, ensure};

use super::source::Source;
use super::table::Table;
use crate::sql::{TableName, quote_identifier};

/// A column uses a sequence if it owns it, or if its default names it.
const USES: &str = "SELECT nspname, relname, attname, seqincrement, has_sequence_privilege(seqrelid, 'SELECT') \
    AND has_sequence_privilege(seqrelid, 'UPDATE'),
        quote_ident(current_user)
    FROM (SELECT objid, refobjsubid FROM pg_depend WHERE classid = 'pg_class'::regclass \
        AND refclassid = classid AND refobjid = $1
        UNION SELECT refobjid, adnum FROM pg_attrdef a JOIN pg_depend ON classid = a.tableoid AND objid = a.oid \
            WHERE adrelid = $1
    ) uses (seqrelid, number)
    JOIN pg_sequence USING (seqrelid) JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace s ON s.oid = relnamespace
    JOIN pg_attribute ON attrelid = $1 AND attnum = number";

/// One column's use of a sequence.
pub struct Sequence {
    pub name: TableName,
    increment: i64,
    /// SQL for the column's furthest value.
    furthest: String,
}

impl Sequence {
    pub async fn all(source: &Source, tables: impl IntoIterator<Item = &Table>) -> Result<Vec<Self>> {
        let mut sequences = Vec::new();
        for table in tables {
            for row in source.client.query(USES, &[&table.shape.oid]).await? {
                let name = TableName::new(row.get::<_, &str>(0), row.get::<_, &str>(1));
                let (column, increment, allowed, role): (&str, i64, bool, &str) =
                    (row.get(2), row.get(3), row.get(4), row.get(5));
                ensure!(
                    allowed,
                    "the role cannot use a sequence. Run: GRANT SELECT, UPDATE ON {} TO {role};",
                    name.quoted()
                );
                let mut furthest = "NULL".to_owned();
                if table.shape.column(column)?.is_integer() {
                    let extreme = if increment > 0 { "max" } else { "min" };
                    furthest = format!(
                        "(SELECT {extreme}({}) FROM {})",
                        quote_identifier(column),
                        table.mapping.table.quoted()
                    );
                }
                sequences.push(Self { name, increment, furthest });
            }
        }
        Ok(sequences)
    }

    /// The value before the next one.
    pub async fn value(&self, source: &Source) -> Result<i64> {
        let query = format!(
            "SELECT last_value - CASE WHEN is_called THEN 0 ELSE $1::int8 END FROM {}",
            self.name.quoted()
        );
        Ok(source.client.query_one(&query, &[&self.increment]).await?.get(0))
    }

    /// Moves it past `counter` and the column's values, and never back.
    pub async fn advance(&self, source: &Source, counter: Option<i64>) -> Result<()> {
        let extreme = if self.increment > 0 { "greatest" } else { "least" };
        let query = format!(
            "SELECT setval($1::text::regclass, v) FROM {extreme}($2::int8, $3::int8, {}) v WHERE v <> $2",
            self.furthest
        );
        source.client.execute(&query, &[&self.name.quoted(), &self.value(source).await?, &counter]).await?;
        Ok(())
    }
}
