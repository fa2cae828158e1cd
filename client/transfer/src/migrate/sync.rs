//! Makes the documents of some keys equal to their rows.

use std::collections::BTreeMap;

use anyhow::Result;
use borough_client::{Error, Json};
use borough_postgres::key::Key;
use borough_postgres::migration::source::Source;
use borough_postgres::migration::table::{Table, is_storable};

use super::lease::{Lease, Write};

/// Why a row is not stored.
pub struct Failure {
    pub reason: String,
    /// Another document has its unique value, and will probably give it up.
    pub taken: bool,
}

pub async fn sync(
    lease: &Lease,
    source: &Source,
    table: &Table,
    mut keys: Vec<Key>,
) -> Result<Vec<(Key, Failure)>> {
    let mut failures = Vec::new();
    while !keys.is_empty() {
        let chunk = keys.split_off(keys.len().saturating_sub(table.page_rows()));
        let Some(mut rows) = table.rows(source, &chunk).await? else {
            keys.extend(chunk);
            continue;
        };
        let (mut writes, mut releases) = (Vec::new(), Vec::new());
        for key in chunk {
            match rows.remove(&key).transpose() {
                Ok(None) if !is_storable(&key) => {}
                Ok(document) => writes.push(Write { key, document }),
                Err(reason) => failures.push((key, Failure { reason, taken: false })),
            }
        }
        for (Write { key, document }, error) in lease.write(&table.collection, writes).await? {
            let taken = matches!(error, Error::Taken { .. });
            if let Some(document) = document.filter(|_| taken) {
                releases.push(Write {
                    key: key.clone(),
                    document: Some(without_unique_values(table, &document)?),
                });
            }
            failures.push((key, Failure { reason: error.to_string(), taken }));
        }
        // Their keys are tried again anyway. If the collection's own rules demand a field, only a delete frees its value.
        let refused = lease.write(&table.collection, releases).await?.into_iter();
        let bound = refused.filter(|(_, error)| matches!(error, Error::RuleViolation { .. }));
        let deletes = bound.map(|(write, _)| Write { key: write.key, document: None }).collect();
        lease.write(&table.collection, deletes).await?;
    }
    Ok(failures)
}

/// Frees the document's old unique values, which breaks a cycle of rows that exchanged theirs.
fn without_unique_values(table: &Table, document: &Json) -> Result<Json> {
    let mut members: BTreeMap<String, Json> = serde_json::from_str(document.get())?;
    let fields = table.mapping.indexes.values().filter(|index| index.unique).flat_map(|index| &index.fields);
    for name in fields.filter_map(|field| field.field.split('.').next()) {
        members.remove(name);
    }
    Ok(serde_json::value::to_raw_value(&members)?)
}
