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
        for row in client.query(include_str!("omissions.sql"), &[&oids]).await? {
            let (table, remark): (u32, _) = (row.get(0), Remark { is_warning: row.get(1), text: row.get(2) });
            omissions.remarks.entry(table).or_default().push(remark);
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
