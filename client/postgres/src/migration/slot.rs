//! The publication and the replication slot, which say which keys have changed.

use std::collections::{BTreeSet, HashMap};
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures::stream::Peekable;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{sleep, timeout};
use tokio_postgres::RowStream;
use tokio_postgres::types::{PgLsn, ToSql};

use super::pgoutput::{Message, Tuple, decode};
use super::source::Source;
use super::table::{Table, list};
use crate::key::Key;
use crate::sql::{TableName, quote_literal};

pub(super) const KEYLESS: &str = include_str!("sql/keyless.sql");
/// PostgreSQL applies this limit only between transactions.
const PEEK_MESSAGES: i32 = 100_000;
const BATCH_MESSAGES: usize = 20_000;
/// A longer wait is explained.
const QUIET: Duration = Duration::from_secs(1);

/// What exists in PostgreSQL.
#[derive(Debug)]
pub struct Status {
    /// Changes when the publication is altered or a standby takes over. `None` without a publication.
    pub history: Option<String>,
    /// `None` if the slot is missing or lost.
    pub retained_bytes: Option<u64>,
    /// The tables and indexes that the publication depends on.
    published: BTreeSet<u32>,
}

impl Status {
    /// Whether the slot has seen every change of the tables since `history` was recorded.
    pub fn continues(&self, history: Option<&str>, tables: &[Table]) -> bool {
        let indexes = tables.iter().filter_map(|table| Some(table.shape.identity_index()?.oid));
        self.retained_bytes.is_some()
            && self.history.as_deref() == history
            && self.published == tables.iter().map(|table| table.shape.oid).chain(indexes).collect()
    }
}

pub async fn status(source: &Source) -> Result<Status> {
    let query =
        "WITH tables AS (SELECT r.* FROM pg_publication_rel r JOIN pg_publication p ON p.oid = prpubid \
        WHERE pubname = $1)
        SELECT (SELECT concat_ws(' ', left(pg_walfile_name(pg_current_wal_lsn()), 8), xmin, \
            (SELECT sum(oid::int8) FROM tables))
                FROM pg_publication WHERE pubname = $1),
            (SELECT (pg_current_wal_insert_lsn() - restart_lsn)::int8 FROM pg_replication_slots \
                WHERE slot_name = $1 AND wal_status <> 'lost'),
            ARRAY(SELECT refobjid FROM tables t JOIN pg_depend ON classid = 'pg_publication_rel'::regclass \
                AND objid = t.oid AND refclassid = 'pg_class'::regclass)";
    let row = source.client.query_one(query, &[&source.object]).await?;
    Ok(Status {
        history: row.get(0),
        retained_bytes: row.get::<_, Option<i64>>(1).map(i64::unsigned_abs),
        published: row.get::<_, Vec<u32>>(2).into_iter().collect(),
    })
}

/// Replaces the publication and then the slot. `observer` is a second session, which finds what that waits for.
pub async fn create(source: &Source, observer: &Source, tables: &[Table], note: impl Fn(&str)) -> Result<()> {
    let (Source { client, object, .. }, tables) = (source, list(tables.iter().map(entry)));
    drop_slot(source).await?;
    let statements = format!(
        "DROP PUBLICATION IF EXISTS {object}; CREATE PUBLICATION {object} FOR TABLE {tables} \
         WITH (publish_via_partition_root)"
    );
    let pid: i32 = client.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    let mut created = pin!(async {
        client.batch_execute(&statements).await?;
        client.execute("SELECT FROM pg_create_logical_replication_slot($1, 'pgoutput')", &[object]).await
    });
    let blockers = "SELECT CASE pid WHEN 0 THEN 'a prepared transaction (see pg_prepared_xacts)'
            ELSE format('the transaction of process %s (%s)', pid, concat_ws(', ', usename, \
                nullif(application_name, ''), xact_start)) END
        FROM unnest(pg_blocking_pids($1)) pid LEFT JOIN pg_stat_activity USING (pid)";
    let mut named = BTreeSet::new();
    loop {
        if let Ok(result) = timeout(QUIET, &mut created).await {
            return result.map(drop).context("create the publication and the slot");
        }
        for row in observer.client.query(blockers, &[&pid]).await? {
            let text = format!("creating the slot waits for {}", row.get::<_, &str>(0));
            if named.insert(text.clone()) {
                note(&text);
            }
        }
    }
}

/// PostgreSQL refuses the updates of a published table without a replica identity. This filter passes every row, but
/// depends on the identity's index. So dropping that is refused, and with `CASCADE` it also ends the table's publication.
fn entry(Table { mapping, shape, .. }: &Table) -> String {
    let filter = shape.identity_index().map(|index| {
        let name = TableName::new(&mapping.table.schema, &index.name).quoted();
        format!(" WHERE ({}::regclass IS NOT NULL)", quote_literal(&name))
    });
    mapping.table.quoted() + filter.as_deref().unwrap_or_default()
}

/// Drops the slot and the publication, if they exist.
pub async fn remove(source: &Source) -> Result<()> {
    drop_slot(source).await?;
    Ok(source.client.batch_execute(&format!("DROP PUBLICATION IF EXISTS {}", source.object)).await?)
}

/// Stops publishing the tables that have lost their replica identity, because PostgreSQL refuses their updates.
pub async fn unpublish_keyless(Source { client, object, .. }: &Source) -> Result<()> {
    for row in client.query(&KEYLESS.replace("{object}", object), &[]).await? {
        client.batch_execute(row.get(0)).await?;
    }
    Ok(())
}

/// Ends a previous worker's session that is still decoding.
pub async fn claim(source: &Source) -> Result<()> {
    with_slot(source, "pg_terminate_backend(active_pid, 10000)").await
}

async fn drop_slot(source: &Source) -> Result<()> {
    claim(source).await?;
    with_slot(source, "pg_drop_replication_slot(slot_name)").await
}

async fn with_slot(source: &Source, call: &str) -> Result<()> {
    let query = format!(
        "SELECT {call} FROM pg_replication_slots WHERE slot_name = $1 AND database = current_database()"
    );
    Ok(source.client.execute(&query, &[&source.object]).await.map(drop)?)
}

/// A flushed position after every commit so far, including asynchronous ones. It writes a marker, unless the WAL
/// still ends at `previous`.
pub async fn mark(source: &Source, previous: u64) -> Result<u64> {
    let marker = "SELECT pg_logical_emit_message(true, $1, ''::text) WHERE pg_current_wal_insert_lsn() > $2";
    source.client.execute(marker, &[&source.object, &PgLsn::from(previous)]).await?;
    Ok(source.client.query_one("SELECT pg_current_wal_flush_lsn()", &[]).await?.get::<_, PgLsn>(0).into())
}

/// Lets PostgreSQL forget the changes before `position`.
pub async fn advance(source: &Source, position: u64) -> Result<()> {
    let position = PgLsn::from(position);
    with_slot(
        source,
        &format!("pg_replication_slot_advance(slot_name, greatest(confirmed_flush_lsn, '{position}'))"),
    )
    .await
}

/// What happened to one table.
#[derive(Debug, Default)]
pub struct Changed {
    pub keys: BTreeSet<Key>,
    /// It was truncated, or a change came without its key.
    pub everything: bool,
}

/// One look at the slot, read in batches so that a transaction of any size fits into memory.
pub struct Peek {
    messages: Pin<Box<Peekable<RowStream>>>,
    /// Where the key's columns are in the tuples of each table.
    positions: HashMap<u32, Option<Vec<usize>>>,
    /// The table that was described last. The description of a partition follows that of its table.
    described: u32,
    count: i32,
    last_commit: u64,
    mark: u64,
}

impl Peek {
    /// Returns once the server has decoded. The session `reader` is occupied until the last batch has been read.
    pub async fn start(reader: &Source, mark: u64) -> Result<Self> {
        let query = "SELECT data FROM pg_logical_slot_peek_binary_changes($1, $2, $3, 'proto_version', '1', \
            'publication_names', $1::name::text)";
        let parameters: [&dyn ToSql; 3] = [&reader.object, &PgLsn::from(mark), &PEEK_MESSAGES];
        let mut messages = Box::pin(reader.client.query_raw(query, parameters).await?.peekable());
        messages.as_mut().peek().await;
        Ok(Self { messages, positions: HashMap::new(), described: 0, count: 0, last_commit: 0, mark })
    }

    /// How far the batches reach, once all have been read.
    pub fn end(&self) -> u64 {
        if self.count < PEEK_MESSAGES { self.mark } else { self.last_commit }
    }

    /// The next changes of each of the tables. They are visible to queries by then.
    pub async fn next(
        &mut self,
        source: &Source,
        tables: &[&Table],
        note: impl Fn(&str),
    ) -> Result<Option<Vec<Changed>>> {
        if self.messages.as_mut().peek().await.is_none() {
            return Ok(None);
        }
        let table = |oid| tables.iter().find(|table| table.shape.oid == oid);
        let (mut changes, mut xids) = (HashMap::<u32, Changed>::new(), Vec::new());
        for _ in 0..BATCH_MESSAGES {
            let Some(row) = self.messages.try_next().await? else { break };
            self.count = self.count.saturating_add(1);
            match decode(row.try_get(0)?).context("the slot sent a malformed message")? {
                Message::Begin { xid } => xids.push(xid),
                Message::Commit { end } => self.last_commit = end,
                Message::Relation { oid, columns, identity } => {
                    if table(oid).is_some() {
                        self.described = oid;
                    }
                    // While the replica identity lacks a column of the key, an update does not tell its old key.
                    let is_sent = |name: &String| identity.iter().any(|column| column == name.as_bytes());
                    if table(self.described).is_some_and(|table| !table.mapping.key.iter().all(is_sent)) {
                        changes.entry(self.described).or_default().everything = true;
                    }
                    let position =
                        |name: &String| columns.iter().position(|column| column == name.as_bytes());
                    self.positions.insert(
                        oid,
                        table(oid).and_then(|table| table.mapping.key.iter().map(position).collect()),
                    );
                }
                Message::Change { oid, tuples } => {
                    match table(oid).and_then(|table| self.keys(table, &tuples)) {
                        Some(keys) => changes.entry(oid).or_default().keys.extend(keys),
                        None => changes.entry(oid).or_default().everything = true,
                    }
                }
                Message::Truncate { oids } => {
                    oids.into_iter().for_each(|oid| changes.entry(oid).or_default().everything = true)
                }
                Message::Other => {}
            }
        }
        wait_until_visible(source, xids, note).await?;
        Ok(Some(tables.iter().map(|table| changes.remove(&table.shape.oid).unwrap_or_default()).collect()))
    }

    fn keys(&self, table: &Table, tuples: &[Tuple<'_>]) -> Option<Vec<Key>> {
        let (positions, old) = (self.positions.get(&table.shape.oid)?.as_ref()?, tuples.first()?);
        let key = |tuple: &Tuple<'_>| {
            let value =
                |&position: &usize| str::from_utf8(tuple.get(position)?.or(*old.get(position)?)?).ok();
            Some(Key::encode(&positions.iter().map(value).collect::<Option<Vec<_>>>()?, &table.integers))
        };
        tuples.iter().map(key).collect()
    }
}

/// A commit is decoded before queries see it, for as long as a synchronous standby takes to confirm it.
async fn wait_until_visible(source: &Source, mut xids: Vec<u32>, note: impl Fn(&str)) -> Result<()> {
    let query = "SELECT pg_snapshot_xmax(s)::text::int8, ARRAY(SELECT pg_snapshot_xip(s)::text::int8) \
        FROM pg_current_snapshot() s";
    let mut started = Some(Instant::now());
    while !xids.is_empty() {
        let row = source.client.query_one(query, &[]).await?;
        let (end, running): (i64, Vec<i64>) = (row.get(0), row.get(1));
        xids.retain(|&xid| !is_visible(xid, end, &running));
        if let Some(xid) = xids.first() {
            if started.take_if(|started| started.elapsed() > QUIET).is_some() {
                note(&format!(
                    "waiting for transaction {xid} to become visible; check the synchronous standbys"
                ));
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    Ok(())
}

/// The slot's ids lack the epoch, so they compare modulo 2^32.
fn is_visible(xid: u32, end: i64, running: &[i64]) -> bool {
    xid.wrapping_sub(end as u32).cast_signed() < 0 && running.iter().all(|&other| other as u32 != xid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visibility_holds_across_a_wraparound() {
        let epoch = 1 << 32;
        assert!(is_visible(u32::MAX, epoch + 5, &[epoch + 4]));
        assert!(!is_visible(4, epoch + 5, &[epoch + 4]));
        assert!(!is_visible(3, epoch - 1, &[]));
    }
}
