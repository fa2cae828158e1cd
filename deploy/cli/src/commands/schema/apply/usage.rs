//! What a plan must know about a cluster beyond its definitions.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use borough_client::{Client, Error};
use borough_query::index::conflict;
use serde_json::Value;

use super::definitions::{Definitions, text};

/// Where `borough migrate` keeps a document for each migration. A build without that command must know it too.
const MIGRATIONS: &str = "borough-migrations";

#[derive(Debug, Default)]
pub struct Usage {
    /// The collections and names of the indexes that are not ready.
    pub building: BTreeSet<(String, String)>,
    /// The collections and names of the references whose documents are being checked.
    pub checking: BTreeSet<(String, String)>,
    /// The collections and names of the references that are not enforced until their running check ends.
    pub unenforced: BTreeSet<(String, String)>,
    /// The collections and paths of fields that the file gives another type, and that no document has.
    pub unused_fields: BTreeSet<(String, String)>,
    /// The subscriptions that migrations keep for the way back to PostgreSQL.
    pub migrating: BTreeSet<String>,
}

impl Usage {
    /// Finds out what depends on the indexes and subscriptions that `--prune` would delete.
    pub async fn inspect_unlisted(
        &mut self,
        client: &Client,
        wanted: &Definitions,
        current: &Definitions,
    ) -> Result<()> {
        for (name, collection) in &wanted.collections {
            let existing = current.collections.get(name).into_iter().flat_map(|found| &found.indexes);
            let mut retyped = BTreeSet::new();
            for (_, old) in existing.filter(|(index, _)| !collection.indexes.contains_key(*index)) {
                let conflicts =
                    collection.indexes.values().flat_map(|new| conflict::between(("", new), ("", old)));
                retyped
                    .extend(conflicts.filter(|conflict| conflict.is_of_type).map(|conflict| conflict.field));
            }
            for field in retyped {
                if is_unused(client, name, &field).await {
                    self.unused_fields.insert((name.clone(), field));
                }
            }
        }
        for (name, options) in
            current.subscriptions.iter().filter(|_| current.collections.contains_key(MIGRATIONS))
        {
            let source =
                text(options, "collection").filter(|source| wanted.collections.contains_key(*source));
            if let Some(migration) = source.and_then(|source| name.strip_suffix(source)?.strip_suffix('.'))
                && !wanted.subscriptions.contains_key(name)
                && belongs_to(client, migration, name).await?
            {
                self.migrating.insert(name.clone());
            }
        }
        Ok(())
    }
}

/// Reads only as much as one request may. In doubt, the field counts as used.
async fn is_unused(client: &Client, collection: &str, field: &str) -> bool {
    let search = client.collection::<Value>(collection).search().differs(field, Value::Null);
    search.scan().page_size(1).page().await.is_ok_and(|page| page.items.is_empty() && page.next.is_none())
}

async fn belongs_to(client: &Client, migration: &str, subscription: &str) -> Result<bool> {
    let found = match client.collection::<Value>(MIGRATIONS).get(migration).await {
        // The token may have only the right `admin` or `schema`, so the name has to be enough.
        Err(Error::Forbidden(_)) => return Ok(true),
        found => found
            .with_context(|| format!("cannot tell whether a migration needs subscription {subscription}"))?,
    };
    let listed = found.as_ref().and_then(|found| found.value.get("subscriptions")?.as_array());
    Ok(listed.is_some_and(|listed| listed.iter().any(|name| name == subscription)))
}
