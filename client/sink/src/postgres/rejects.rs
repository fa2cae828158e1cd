//! The table `borough_rejects`, which lists the documents that PostgreSQL refused when they were last written.

use anyhow::Result;
use borough_postgres::key::Key;
use borough_postgres::sql::TableName;
use tokio_postgres::Client;

use super::rows::{Refusals, arrays};
use super::session::create;

/// Keys are bytes, because `text` cannot hold all of them.
const COLUMNS: &str = "name text, id bytea, sort bytea, error text NOT NULL, is_conflict boolean NOT NULL,
    PRIMARY KEY (name, id, sort)";
const CONFLICTS_MAX: usize = 10_000;

/// The entries of one sink.
pub struct Rejects<'a> {
    session: &'a Client,
    name: &'a str,
    list: String,
}

impl<'a> Rejects<'a> {
    pub async fn open(session: &'a Client, table: &'a TableName) -> Result<Self> {
        let list = TableName::new(&table.schema, "borough_rejects");
        create(session, &list, COLUMNS).await?;
        Ok(Self { session, name: &table.name, list: list.quoted() })
    }

    /// Records that `keys` were written, except for `refusals`.
    pub async fn record(&self, keys: &[Key], refusals: &Refusals) -> Result<()> {
        let Self { session, name, list } = self;
        let [ids, sorts] = arrays(keys).map(|texts| Vec::from_iter(texts.into_iter().map(str::as_bytes)));
        let delete = format!(
            "DELETE FROM {list} WHERE name = $1 AND (id, sort) IN (SELECT * FROM unnest($2::bytea[], $3::bytea[]))"
        );
        session.execute(&delete, &[name, &ids, &sorts]).await?;
        let insert = format!("INSERT INTO {list} VALUES ($1, $2, $3, $4, $5)");
        for (key, cause) in refusals {
            let (id, sort) = (key.id.as_bytes(), key.sort.as_deref().unwrap_or_default().as_bytes());
            let details = format!("{:.500}", cause.details);
            session.execute(&insert, &[name, &id, &sort, &details, &cause.is_conflict]).await?;
        }
        Ok(())
    }

    /// The keys that wait for another row's unique value.
    pub async fn conflicts(&self) -> Result<Vec<Key>> {
        let Self { session, name, list } = self;
        let query = format!(
            "SELECT id, sort FROM {list} WHERE name = $1 AND is_conflict ORDER BY random() LIMIT {CONFLICTS_MAX}"
        );
        let mut keys = Vec::new();
        for row in session.query(&query, &[name]).await? {
            let (id, sort) = (String::from_utf8(row.try_get(0)?)?, String::from_utf8(row.try_get(1)?)?);
            keys.push(Key::new(id, Some(sort).filter(|sort| !sort.is_empty())));
        }
        Ok(keys)
    }

    pub async fn clear(&self) -> Result<()> {
        self.session.execute(&format!("DELETE FROM {} WHERE name = $1", self.list), &[&self.name]).await?;
        Ok(())
    }
}
