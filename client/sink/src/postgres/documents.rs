//! Mode `documents`: a table with a `jsonb` row for each document, and its initial load.
//!
//! `borough_sinks` holds the load's position, committed with its rows. `borough_rejects` lists the documents that
//! PostgreSQL refuses, so that they neither block the others nor go missing unnoticed.

use anyhow::{Result, bail};
use borough_client::http_api::{Record, format_time};
use borough_postgres::key::Key;
use borough_postgres::sql::TableName;
use borough_proto::limits::PAGE_SIZE_MAX;
use tokio_postgres::Client;

use super::rejects::Rejects;
use super::rows::{Batches, Refusals, Source, arrays, deleted, key_of, write_each};
use super::session::create;

const TABLE: &str = r#"id text COLLATE "C", sort text COLLATE "C", document jsonb NOT NULL, expires timestamptz,
    PRIMARY KEY (id, sort)"#;
const SINKS: &str =
    "name text PRIMARY KEY, collection text NOT NULL, state text NOT NULL, position text[], history jsonb";

pub fn sinks_table(table: &TableName) -> TableName {
    TableName::new(&table.schema, "borough_sinks")
}

/// The table within one transaction. `table` and `sinks` are quoted.
pub struct Documents<'a> {
    session: &'a Client,
    source: Source<'a>,
    name: &'a str,
    table: String,
    sinks: String,
    rejects: Rejects<'a>,
}

impl<'a> Documents<'a> {
    pub async fn open(session: &'a Client, table: &'a TableName, source: Source<'a>) -> Result<Self> {
        let sinks = sinks_table(table);
        create(session, &sinks, SINKS).await?;
        let (name, sinks, rejects) =
            (table.name.as_str(), sinks.quoted(), Rejects::open(session, table).await?);
        if create(session, table, TABLE).await? {
            let register = format!(
                "INSERT INTO {sinks} VALUES ($1, $2, 'reload')
                 ON CONFLICT (name) DO UPDATE SET collection = $2, state = 'reload'"
            );
            session.execute(&register, &[&name, &source.collection]).await?;
        }
        Ok(Self { session, source, name, table: table.quoted(), sinks, rejects })
    }

    /// Copies the documents of `keys` and a page of the load. Returns whether the load is complete.
    /// With a `doubt`, the load starts again for that reason.
    pub async fn update(&self, keys: &[Key], doubt: Option<&str>) -> Result<bool> {
        let Self { session, sinks, name, source: Source { collection, .. }, .. } = self;
        let query =
            format!("SELECT state, position FROM {sinks} WHERE name = $1 AND collection = $2 FOR UPDATE");
        let Some(row) = session.query_opt(&query, &[name, collection]).await? else {
            bail!("the table exists, but is not a sink's copy of {collection}; choose another `table`");
        };
        self.copy(keys).await?;
        let mut state: &str = row.try_get(0)?;
        if let Some(doubt) = doubt
            && state != "reload"
        {
            tracing::warn!(table = name, collection, "{doubt}; loading the table again");
            state = "reload";
        }
        let (state, position) = match state {
            "loaded" => return Ok(true),
            "loading" => self.load(row.try_get(1)?).await?,
            "checking" => self.check(row.try_get(1)?).await?,
            _ => {
                tracing::info!(table = name, collection, "loading all documents");
                self.rejects.clear().await?;
                ("checking", vec![String::new(); 2])
            }
        };
        let save = format!("UPDATE {sinks} SET state = $2, position = $3 WHERE name = $1");
        session.execute(&save, &[name, &state, &position]).await?;
        Ok(state == "loaded")
    }

    /// Copies a page of the table's own keys, which removes the rows that have no document.
    async fn check(&self, mut after: Vec<String>) -> Result<(&'static str, Vec<String>)> {
        let query = format!(
            "SELECT id, sort FROM {} WHERE (id, sort) > ($1, $2) ORDER BY id, sort LIMIT {PAGE_SIZE_MAX}",
            self.table
        );
        let rows = self.session.query(&query, &[&after.first(), &after.last()]).await?;
        let mut keys = Vec::new();
        for row in rows {
            let (id, sort): (String, String) = (row.try_get(0)?, row.try_get(1)?);
            after = vec![id.clone(), sort.clone()];
            keys.push(Key::new(id, Some(sort).filter(|sort| !sort.is_empty())));
        }
        self.copy(&keys).await?;
        Ok(if keys.is_empty() { ("loading", Vec::new()) } else { ("checking", after) })
    }

    /// Copies a page of the collection. Unlike a change feed's token, a listing's never expires.
    async fn load(&self, mut token: Vec<String>) -> Result<(&'static str, Vec<String>)> {
        let Source { client, collection } = self.source;
        let mut listing = client.raw(collection).list().records().page_size(PAGE_SIZE_MAX);
        if let Some(token) = token.pop() {
            listing = listing.page_token(token);
        }
        let page = listing.page().await?;
        self.write(&page.items, Vec::new()).await?;
        let Some(token) = page.next else {
            tracing::info!(table = self.name, collection, "the load is complete");
            return Ok(("loaded", Vec::new()));
        };
        Ok(("loading", vec![token]))
    }

    async fn copy(&self, keys: &[Key]) -> Result<()> {
        let mut batches = Batches::new(self.source, keys);
        while let Some((present, absent)) = batches.read().await? {
            self.write(&present, absent).await?;
        }
        Ok(())
    }

    async fn write(&self, present: &[Record], mut absent: Vec<Key>) -> Result<()> {
        let Self { session, rejects, name, .. } = self;
        let all: Vec<_> = present.iter().map(key_of).chain(absent.iter().cloned()).collect();
        let mut refusals = Refusals::new();
        for (record, cause) in write_each(session, present, |records| self.put(records)).await? {
            let key = key_of(record);
            tracing::warn!(table = name, %key, "{cause}; the document is listed in borough_rejects");
            absent.push(key.clone());
            refusals.insert(key, cause);
        }
        rejects.record(&all, &refusals).await?;
        // A key that PostgreSQL refuses has no row.
        write_each(session, &absent, |keys| self.delete(keys)).await.map(drop)
    }

    async fn put(&self, records: &[Record]) -> Result<()> {
        let keys: Vec<_> = records.iter().map(key_of).collect();
        let [ids, sorts] = arrays(&keys);
        let (texts, expiries): (Vec<_>, Vec<_>) =
            records.iter().map(|record| (&record.text, record.expires_ms.map(format_time))).unzip();
        let upsert = format!(
            "INSERT INTO {} AS stored (id, sort, document, expires)
             SELECT * FROM unnest($1::text[], $2::text[], $3::text[]::jsonb[], $4::text[]::timestamptz[])
             ON CONFLICT (id, sort) DO UPDATE SET document = excluded.document, expires = excluded.expires
             WHERE (stored.document, stored.expires) IS DISTINCT FROM (excluded.document, excluded.expires)",
            self.table
        );
        self.session.execute(&upsert, &[&ids, &sorts, &texts, &expiries]).await?;
        Ok(())
    }

    async fn delete(&self, keys: &[Key]) -> Result<()> {
        let [ids, sorts] = arrays(keys);
        let delete = format!(
            "DELETE FROM {} WHERE (id, sort) IN (SELECT * FROM unnest($1::text[], $2::text[]))",
            self.table
        );
        deleted(self.session.execute(&delete, &[&ids, &sorts]).await)
    }
}
