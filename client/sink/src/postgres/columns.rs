//! Mode `columns`: writes documents as the rows of an existing table.
//!
//! The session is a replica, so foreign keys and triggers do not fire for its writes. Those of other sessions do, and a
//! check that waits for a row fails if that is deleted and inserted again. So rows are updated in place. Where they
//! cannot be, the table is locked first, so that such checks start only after the commit.
//!
//! A row is deleted and inserted again in three cases: rows exchange unique values, the value of a `GENERATED
//! ALWAYS AS IDENTITY` column changes, or the role lacks `UPDATE`. An exchange needs the events of all its
//! rows. If it involves more rows than a shard can lease, it waits until the operator drops the unique index.

use std::collections::BTreeSet;

use anyhow::{Result, bail, ensure};
use borough_client::http_api::Record;
use borough_postgres::key::Key;
use borough_postgres::sql::TableName;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Row};

use super::layout::{Layout, Mapping};
use super::rejects::Rejects;
use super::rows::{Batches, KEEP, Refusal, Refusals, SAVE, Source, UNDO, deleted, key_of, write_each};
use super::session;

/// `borough.sink` opens the fence of `borough migrate cutover`.
const SETTINGS: &str = "SET LOCAL session_replication_role = replica; SET LOCAL borough.sink = 'on'";
/// A key such as `ltree` needs its extension's operators, whose schema may not be in the role's search path.
const OPERATORS: &str =
    "SELECT set_config('search_path', concat_ws(',', nullif(current_setting('search_path'), ''),
        string_agg(DISTINCT extnamespace::regnamespace::text, ',')), true)
    FROM pg_extension e WHERE EXISTS (SELECT FROM pg_depend WHERE refclassid = e.tableoid AND refobjid = e.oid
        AND classid = 'pg_opclass'::regclass)";
const UNTANGLE_ATTEMPTS_MAX: usize = 16;
const NO_UPDATE: &str = "without the right to update, rows are replaced under a lock that another transaction holds up; \
    grant UPDATE on the table to the sink's role";

/// The table within one transaction.
pub struct Columns<'a> {
    session: &'a Client,
    layout: Layout,
    rejects: Rejects<'a>,
}

impl<'a> Columns<'a> {
    pub async fn open(session: &'a Client, table: &'a TableName, mapping: &Mapping) -> Result<Self> {
        // Roles that were set up for release 0.3 lack UPDATE.
        let exists = session::find(session, table, &["SELECT", "INSERT", "DELETE"]).await?;
        ensure!(exists, r#"the table does not exist; create it, or use mode = "documents""#);
        session::execute(session, SETTINGS, "SET ON PARAMETER session_replication_role").await?;
        session.batch_execute(OPERATORS).await?;
        // Any write takes this lock. Taking it first keeps the layout valid.
        session.batch_execute(&format!("LOCK ONLY {} IN ROW EXCLUSIVE MODE", table.quoted())).await?;
        let layout = Layout::read(session, table, mapping).await?;
        Ok(Self { session, layout, rejects: Rejects::open(session, table).await? })
    }

    /// A refused document keeps its old row.
    pub async fn update(&self, source: Source<'_>, keys: &[Key]) -> Result<Refusals> {
        if self.layout.update.is_none() && self.layout.is_referenced && !keys.is_empty() {
            ensure!(self.try_lock().await?, NO_UPDATE);
        }
        let refusals = self.copy(source, keys).await?;
        self.rejects.record(keys, &refusals).await?;
        Ok(refusals)
    }

    /// Replaces the rows in conflict together, by deleting all of them first. If some are still refused, it starts over
    /// without those. Returns the keys that it wrote.
    pub async fn untangle(&self, source: Source<'_>) -> Result<Vec<Key>> {
        // The other half of a swap may have come in an earlier pull, or to another worker.
        let (mut keys, mut may_replace) = (self.rejects.conflicts().await?, !self.layout.is_referenced);
        for _ in 0..UNTANGLE_ATTEMPTS_MAX {
            if keys.is_empty() {
                break;
            }
            self.session.batch_execute(SAVE).await?;
            write_each(self.session, &keys, |keys| self.delete(keys)).await?;
            let refusals = self.copy(source, &keys).await?;
            if refusals.is_empty() && may_replace {
                self.session.batch_execute(KEEP).await?;
                self.rejects.record(&keys, &refusals).await?;
                return Ok(keys);
            }
            self.session.batch_execute(UNDO).await?;
            // Only a trial that succeeds earns the lock, or a lasting duplicate would take it at every retry.
            if refusals.is_empty() {
                may_replace = self.try_lock().await?;
                if !may_replace {
                    let table = &self.layout.target;
                    tracing::warn!(table, "rows must be replaced, but another transaction holds up the lock");
                    break;
                }
            }
            keys.retain(|key| !refusals.contains_key(key));
        }
        Ok(Vec::new())
    }

    /// Keeps the checks of foreign keys out of the table until the transaction ends. Plain reads continue.
    async fn try_lock(&self) -> Result<bool> {
        // The first lock stops no check, so it can wait until PostgreSQL has cancelled an autovacuum. The application
        // queues behind the second, so neither that nor a silent worker may take long.
        let lock = format!(
            "{SAVE}; SET LOCAL lock_timeout = '3s'; LOCK {0} IN SHARE UPDATE EXCLUSIVE MODE;
             SET LOCAL lock_timeout = '500ms'; LOCK {0} IN EXCLUSIVE MODE;
             SET LOCAL idle_in_transaction_session_timeout = '5s'; {KEEP}",
            self.layout.target
        );
        match self.session.batch_execute(&lock).await {
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => {
                self.session.batch_execute(UNDO).await?;
                Ok(false)
            }
            locked => Ok(locked.map(|()| true)?),
        }
    }

    async fn copy(&self, source: Source<'_>, keys: &[Key]) -> Result<Refusals> {
        let mut refusals = Refusals::new();
        let mut batches = Batches::new(source, keys);
        while let Some((present, absent)) = batches.read().await? {
            // A key that PostgreSQL refuses has no row.
            write_each(self.session, &absent, |keys| self.delete(keys)).await?;
            let refused = write_each(self.session, &present, |records| self.put(records)).await?;
            refusals.extend(refused.into_iter().map(|(record, cause)| (key_of(record), cause)));
        }
        Ok(refusals)
    }

    async fn put(&self, records: &[Record]) -> Result<()> {
        let rows: Result<Vec<_>> = records.iter().map(|record| self.layout.row(record)).collect();
        let rows = rows.map_err(|error| Refusal::new(&format!("{error:#}")))?;
        let keys: Vec<_> = records.iter().map(key_of).collect();
        let updated = self.overwrite(&keys, &rows).await?;
        let (keys, rows): (Vec<&Key>, Vec<&String>) =
            keys.iter().zip(&rows).filter(|(key, _)| !updated.contains(*key)).unzip();
        if keys.is_empty() {
            return Ok(());
        }
        let inserted = self.session.query(&self.layout.insert, &[&rows]).await?;
        ensure!(inserted.len() == keys.len(), Refusal::new("a trigger skipped the row"));
        inserted.iter().zip(keys).try_for_each(|(row, key)| self.check_key(row, key))
    }

    /// Updates the rows that exist, and returns their keys. Without the right to, it deletes them instead.
    async fn overwrite(&self, keys: &[Key], rows: &[String]) -> Result<BTreeSet<Key>> {
        let mut updated = BTreeSet::new();
        let Some(update) = &self.layout.update else { return self.delete(keys).await.map(|()| updated) };
        let values: Vec<_> = keys.iter().map(|key| self.layout.key_values(key)).collect();
        for row in self.session.query(update, &[&serde_json::to_string(&values)?, &rows]).await? {
            let key = self.layout.key(&row.try_get::<_, Vec<String>>(1)?);
            self.check_key(&row, &key)?;
            match row.try_get::<_, Option<bool>>(2)? {
                Some(true) => {}
                Some(false) => bail!(Refusal::new("an identity column cannot be updated").conflict()),
                None => bail!(Refusal::new("an identity column has no value")),
            }
            updated.insert(key);
        }
        Ok(updated)
    }

    /// `row` starts with the key that the document's fields give.
    fn check_key(&self, row: &Row, expected: &Key) -> Result<()> {
        let actual = self.layout.key(&row.try_get::<_, Vec<String>>(0)?);
        ensure!(
            actual == *expected,
            Refusal::new("the row would have another key")
                .with_details(format!("the row would have the key {actual}; store the document there"))
        );
        Ok(())
    }

    async fn delete(&self, keys: &[Key]) -> Result<()> {
        let values: Vec<_> = keys.iter().filter_map(|key| self.layout.key_values(key)).collect();
        deleted(self.session.execute(&self.layout.delete, &[&serde_json::to_string(&values)?]).await)
    }
}
