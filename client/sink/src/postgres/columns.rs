//! Mode `columns`: writes documents as the rows of an existing table.
//!
//! The session is a replica, so foreign keys and triggers do not fire. That makes it safe to replace a row by deleting
//! and inserting it, which also works for identity columns and across partitions.

use anyhow::{Result, bail, ensure};
use borough_client::http_api::Record;
use borough_postgres::key::Key;
use borough_postgres::sql::TableName;
use tokio_postgres::Client;

use super::layout::{Layout, Mapping};
use super::rejects::Rejects;
use super::rows::{Batches, KEEP, Refusal, Refusals, SAVE, Source, UNDO, deleted, key_of, write_each};
use super::session;

/// `borough.sink` opens the fence of `borough migrate cutover`.
const SETTINGS: &str = "SET LOCAL session_replication_role = replica; SET LOCAL borough.sink = 'on'";
const UNTANGLE_ATTEMPTS_MAX: usize = 16;

/// The table within one transaction.
pub struct Columns<'a> {
    session: &'a Client,
    layout: Layout,
    rejects: Rejects<'a>,
}

impl<'a> Columns<'a> {
    pub async fn open(session: &'a Client, table: &'a TableName, mapping: &Mapping) -> Result<Self> {
        let exists = session::find(session, table, &["SELECT", "INSERT", "DELETE"]).await?;
        ensure!(exists, r#"the table does not exist; create it, or use mode = "documents""#);
        session::execute(session, SETTINGS, "SET ON PARAMETER session_replication_role").await?;
        // Any write takes this lock. Taking it first keeps the layout valid.
        session.batch_execute(&format!("LOCK ONLY {} IN ROW EXCLUSIVE MODE", table.quoted())).await?;
        let layout = Layout::read(session, table, mapping).await?;
        Ok(Self { session, layout, rejects: Rejects::open(session, table).await? })
    }

    /// A refused document keeps its old row.
    pub async fn update(&self, source: Source<'_>, keys: &[Key]) -> Result<Refusals> {
        let mut refusals = self.copy(source, keys).await?;
        self.rejects.record(keys, &refusals).await?;
        if refusals.values().any(Refusal::is_conflict) {
            // The other half of a swap may have come in an earlier pull, or to another worker.
            let written = self.untangle(source, self.rejects.conflicts().await?).await?;
            self.rejects.record(&written, &Refusals::new()).await?;
            for key in &written {
                refusals.remove(key);
            }
        }
        Ok(refusals)
    }

    /// Replaces rows together by deleting all of them first. If some are still refused, it starts over without those.
    /// Returns the keys that it wrote.
    async fn untangle(&self, source: Source<'_>, mut keys: Vec<Key>) -> Result<Vec<Key>> {
        for _ in 0..UNTANGLE_ATTEMPTS_MAX {
            self.session.batch_execute(SAVE).await?;
            write_each(self.session, &keys, |keys| self.delete(keys)).await?;
            let refusals = self.copy(source, &keys).await?;
            self.session.batch_execute(if refusals.is_empty() { KEEP } else { UNDO }).await?;
            if refusals.is_empty() {
                return Ok(keys);
            }
            keys.retain(|key| !refusals.contains_key(key));
        }
        Ok(Vec::new())
    }

    async fn copy(&self, source: Source<'_>, keys: &[Key]) -> Result<Refusals> {
        let mut refusals = Refusals::new();
        let mut batches = Batches::new(source, keys);
        while let Some((present, absent)) = batches.read().await? {
            // A key that PostgreSQL refuses has no row.
            write_each(self.session, &absent, |keys| self.delete(keys)).await?;
            let refused = write_each(self.session, &present, |records| self.replace(records)).await?;
            refusals.extend(refused.into_iter().map(|(record, cause)| (key_of(record), cause)));
        }
        Ok(refusals)
    }

    async fn replace(&self, records: &[Record]) -> Result<()> {
        let rows: Result<Vec<_>> = records.iter().map(|record| self.layout.row(record)).collect();
        let rows = rows.map_err(|error| Refusal::Invalid(format!("{error:#}")))?;
        let keys: Vec<_> = records.iter().map(key_of).collect();
        self.delete(&keys).await?;
        let inserted = self.session.query(&self.layout.insert, &[&rows]).await?;
        ensure!(inserted.len() == keys.len(), Refusal::Invalid("a trigger skipped the row".to_owned()));
        for (row, key) in inserted.iter().zip(keys) {
            let actual = self.layout.key(&row.try_get::<_, Vec<String>>(0)?);
            if actual != key {
                bail!(Refusal::Invalid(format!(
                    "the row would have the key {actual}; store the document there"
                )));
            }
        }
        Ok(())
    }

    async fn delete(&self, keys: &[Key]) -> Result<()> {
        let values: Vec<_> = keys.iter().filter_map(|key| self.layout.key_values(key)).collect();
        deleted(self.session.execute(&self.layout.delete, &[&serde_json::to_string(&values)?]).await)
    }
}
