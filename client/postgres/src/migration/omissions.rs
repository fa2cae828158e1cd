//! Reads from the catalog the features that a migration does not carry over.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;

use super::catalog::{Index, Shape};
use super::plan::OMITTED;
use super::source::Source;

/// The collations that find different texts equal, with the indexes and columns that use them.
const COLLATIONS: &str = "SELECT c.oid::regcollation::text, array_agg(indexrelid), array_agg(attname::text)
    FROM pg_index, generate_series(0, indnkeyatts - 1) n, pg_attribute, pg_collation c
    WHERE attrelid = indrelid AND attnum = indkey[n] AND c.oid = indcollation[n] AND NOT collisdeterministic
      AND has_schema_privilege(collnamespace, 'USAGE') GROUP BY c.oid";
/// One letter would not do, because in Turkish `I` is not the capital of `i`.
const CASES_ARE_EQUAL: &str = "'abcdefghijklmnopqrstuvwxyz' = 'ABCDEFGHIJKLMNOPQRSTUVWXYZ'";

/// A comment of the plan.
pub struct Remark {
    /// Whether it needs a decision.
    pub is_warning: bool,
    pub text: String,
    /// The oid of the foreign key that it names as not carried over.
    foreign_key: Option<u32>,
}

impl Remark {
    pub fn new(is_warning: bool, text: String) -> Self {
        Self { is_warning, text, foreign_key: None }
    }
}

#[derive(Default)]
pub struct Omissions {
    /// By table. The database's are under 0.
    remarks: BTreeMap<u32, Vec<Remark>>,
    /// Indexes, each with a column whose collation ignores the case of A to Z.
    caseless: BTreeSet<(u32, String)>,
}

impl Omissions {
    pub async fn read(source: &Source, oids: &[u32]) -> Result<Self> {
        let (client, mut omissions) = (&source.client, Self::default());
        for row in client.query(include_str!("sql/omissions.sql"), &[&oids]).await? {
            let remark = Remark { is_warning: row.get(1), text: row.get(2), foreign_key: row.get(3) };
            omissions.remarks.entry(row.get(0)).or_default().push(remark);
        }
        for row in client.query(COLLATIONS, &[]).await? {
            let (collation, indexes, columns): (&str, Vec<u32>, Vec<String>) =
                (row.get(0), row.get(1), row.get(2));
            let query = format!("SELECT {CASES_ARE_EQUAL} COLLATE {collation}");
            if client.query_one(&query, &[]).await?.get::<_, bool>(0) {
                omissions.caseless.extend(indexes.into_iter().zip(columns));
            }
        }
        Ok(omissions)
    }

    /// For a foreign key that is carried over after all.
    pub fn remove(&mut self, foreign_key: u32) {
        for remarks in self.remarks.values_mut() {
            remarks.retain(|remark| remark.foreign_key != Some(foreign_key));
        }
    }

    /// Adds why a foreign key of `table` is not carried over.
    pub fn explain(&mut self, table: &Shape, foreign_key: u32, reason: &str) {
        let remarks = self.remarks.get_mut(&table.oid).into_iter().flatten();
        for remark in remarks.filter(|remark| remark.foreign_key == Some(foreign_key)) {
            remark.text += &format!(" ({reason})");
        }
    }

    /// Those of a table, or else of the database.
    pub fn remarks(&self, table: Option<&Shape>) -> &[Remark] {
        self.remarks.get(&table.map_or(0, |shape| shape.oid)).map(Vec::as_slice).unwrap_or_default()
    }

    /// Those of a table's remarks that name a feature.
    pub fn features(&self, table: &Shape) -> Vec<String> {
        let remarks = self.remarks(Some(table)).iter();
        remarks.filter_map(|remark| remark.text.strip_prefix(OMITTED)).map(str::to_owned).collect()
    }

    pub fn ignores_case(&self, index: &Index, column: &str) -> bool {
        self.caseless.contains(&(index.oid, column.to_owned()))
    }
}
