//! A migration's session in the source database: the server's settings, and the locks that allow one worker at a time.

use anyhow::{Result, ensure};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::plan::{Plan, check_name};
use super::session::Session;
use crate::connection::{Database, begin, prelude, set_local, value};
use crate::sql::{TableName, quote_literal};

const COMMON: &[(&str, &str)] = &[("statement_timeout", "0"), ("lock_timeout", "0"), ("jit", "off")];
/// A marker must be flushed, but must not wait for a standby.
const WORKER: &[(&str, &str)] = &[("synchronous_commit", "local")];
/// Between transactions, the server must keep an idle worker's lock, and soon release a dead one's. Behind a pooler, that
/// is the pooler's job.
const LIVENESS: &[(&str, &str)] = &[
    ("idle_session_timeout", "0"),
    ("tcp_keepalives_idle", "20"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "3"),
];
/// A suspended `plan` must not keep its locks for long.
const READER: &[(&str, &str)] =
    &[("transaction_read_only", "on"), ("idle_in_transaction_session_timeout", "1min")];
/// Keys such as `citext` must compare with their extension's operators.
const SEARCH_PATH: &str = "SET LOCAL search_path = pg_catalog;
    SELECT concat_ws(',', 'pg_catalog', string_agg(DISTINCT extnamespace::regnamespace::text, ','))
    FROM pg_extension e WHERE EXISTS (SELECT FROM pg_depend WHERE refclassid = e.tableoid AND refobjid = e.oid
        AND classid = 'pg_opclass'::regclass)";

const PROBLEMS: &str = "SELECT problem FROM (VALUES
    (pg_is_in_recovery(), 'the server is a standby. Connect to the primary'),
    (current_setting('wal_level') <> 'logical',
        'logical replication is off. Run, then restart: ALTER SYSTEM SET wal_level = logical;'),
    ((SELECT count(*) FROM pg_replication_slots WHERE slot_name <> $1) >= current_setting('max_replication_slots')::int,
        format('no slot is free. Run, then restart: ALTER SYSTEM SET max_replication_slots = %s;',
            current_setting('max_replication_slots')::int + 1)),
    (EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND database IS DISTINCT FROM current_database()),
        format('the slot %s belongs to another database. Change the plan''s name', $1)),
    (NOT EXISTS (SELECT FROM pg_roles WHERE (rolname = current_user AND (rolsuper OR rolreplication))
            OR (rolname = 'rds_replication' AND pg_has_role(oid, 'USAGE'))),
        format('the role cannot create a slot. Run: ALTER ROLE %I REPLICATION;', current_user)),
    (NOT has_database_privilege(current_database(), 'CREATE'),
        format('the role cannot create a publication. Run: GRANT CREATE ON DATABASE %I TO %I;', \
            current_database(), current_user))
    ) checks (failed, problem) WHERE failed";

const HOLDERS: &str =
    "FROM pg_locks WHERE locktype = 'advisory' AND objsubid = 2 AND classid = hashtext($1)::oid
    AND objid = $2::int::oid AND pid <> pg_backend_pid() AND database = (SELECT oid FROM pg_database \
        WHERE datname = current_database())";

/// An advisory lock, held until the session ends.
#[derive(Debug, Clone, Copy)]
pub enum Lock {
    /// Allows writing documents and advancing the slot.
    Work,
    /// Held by `cutover` and `abort`, and asks the worker to step back.
    Priority,
}

pub struct Source {
    pub(super) client: Session,
    /// The name of the slot, the publication and the fence. It needs no quotes.
    pub(super) object: String,
    /// The statements that follow the [`prelude`].
    settings: String,
}

impl Source {
    /// Refuses a pooler that shares its sessions, because the locks last as long as the session.
    pub async fn connect(database: &Database, migration: &str) -> Result<Self> {
        let client = Box::pin(database.log_in_alone(LIVENESS)).await?;
        let mut source = Self::new(client, migration, WORKER).await?;
        // Not every operating system supports this. Without it, a dead worker's last statement runs to its end.
        let check = set_local(&[("client_connection_check_interval", "500")]);
        if source.client.batch_execute(&format!("{check} SELECT")).await.is_ok() {
            source.settings += &check;
        }
        source.client.settings = Some(format!("{} {}", prelude(), source.settings));
        Ok(source)
    }

    /// A source for `plan`, which may go through any pooler. It is always in a read-only transaction.
    pub(super) async fn read_only(client: Client, migration: &str) -> Result<Self> {
        let source = Self::new(client, migration, READER).await?;
        begin(&source.client.bare, &source.settings).await?;
        Ok(source)
    }

    /// Only for [`Self::read_only`]: releases the locks on tables, and recovers from a failed statement. As a single
    /// message, it keeps a pooler from changing the session, which may have prepared statements of ours.
    pub(super) async fn next_transaction(&self) -> Result<()> {
        let statements = format!("ROLLBACK; BEGIN; {} {}", prelude(), self.settings);
        Ok(self.client.batch_execute(&statements).await?)
    }

    async fn new(client: Client, migration: &str, more: &[(&str, &str)]) -> Result<Self> {
        check_name(migration)?;
        let version: u32 = value(&client, "SHOW server_version_num").await?.unwrap_or_default().parse()?;
        ensure!(version >= 150_000, "a migration needs PostgreSQL 15 or later");
        let path = quote_literal(&value(&client, SEARCH_PATH).await?.unwrap_or_default());
        Ok(Self {
            client: Session { bare: client, settings: None },
            object: format!("borough_migrate_{migration}"),
            settings: format!(
                "{} {} SELECT pg_catalog.set_config('search_path', {path}, true);",
                set_local(COMMON),
                set_local(more)
            ),
        })
    }

    /// Missing settings and rights, each with its remedy.
    pub async fn problems(&self) -> Result<Vec<String>> {
        Ok(self.client.query(PROBLEMS, &[&self.object]).await?.iter().map(|row| row.get(0)).collect())
    }

    /// The rights that this role lacks to run the sink for these tables, each with its remedy.
    pub async fn way_back_problems(&self, tables: impl Iterator<Item = &TableName>) -> Result<Vec<String>> {
        let query = "SELECT is_setting, format('the sink lacks a right, which matters unless way-back = false. \
                Run: GRANT %s TO %I;', missing, current_user)
            FROM (SELECT true, 'SET ON PARAMETER session_replication_role'
                UNION ALL SELECT false, format('CREATE ON SCHEMA %I', nspname) FROM pg_namespace s
                WHERE nspname = ANY ($1::text[]) AND NOT has_schema_privilege(s.oid, 'CREATE') AND NOT EXISTS (
                    SELECT FROM pg_class WHERE relnamespace = s.oid AND relname = 'borough_rejects')
            ) rights (is_setting, missing)";
        let schemas: Vec<_> = tables.map(|table| &table.schema).collect();
        let rows = self.client.query(query, &[&schemas]).await?;
        // Trying also covers hosted servers, which allow it without a grant. It comes last, as it can fail a transaction.
        let attempt = "SELECT set_config('session_replication_role', 'replica', true)";
        let is_denied = match self.client.batch_execute(attempt).await {
            Err(error) if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) => true,
            other => other.map(|()| false)?,
        };
        Ok(rows.iter().filter(|row| is_denied || !row.get::<_, bool>(0)).map(|row| row.get(1)).collect())
    }

    pub async fn warning(&self) -> Result<Option<&'static str>> {
        let unlimited =
            self.client.query_one("SELECT current_setting('max_slot_wal_keep_size') = '-1'", &[]).await?;
        Ok(unlimited.get::<_, bool>(0).then_some(
            "a stopped migration retains WAL until the disk is full. To limit that, run: \
             ALTER SYSTEM SET max_slot_wal_keep_size = '10GB'; SELECT pg_reload_conf();",
        ))
    }

    /// Tells this database from all others but its physical replicas.
    pub async fn identity(&self) -> Result<String> {
        let query = "SELECT concat(system_identifier, '/', oid) FROM pg_control_system(), pg_database \
            WHERE datname = current_database()";
        Ok(self.client.query_one(query, &[]).await?.get(0))
    }

    pub async fn is_standby(&self) -> Result<bool> {
        Ok(self.client.query_one("SELECT pg_is_in_recovery()", &[]).await?.get(0))
    }

    /// The server's clock, in seconds.
    pub async fn now(&self) -> Result<f64> {
        Ok(self.client.query_one("SELECT extract(epoch FROM now())::float8", &[]).await?.get(0))
    }

    /// The application's tables, without their partitions.
    pub async fn tables(&self) -> Result<Vec<TableName>> {
        let query = "SELECT nspname, relname FROM pg_class c JOIN pg_namespace s ON s.oid = relnamespace
            WHERE relkind IN ('r', 'p') AND NOT relispartition AND nspname !~ '^(pg_|information_schema$)'
              AND relname NOT IN ('borough_sinks', 'borough_rejects')
              AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid \
                  AND deptype = 'e') ORDER BY 1, 2";
        let rows = self.client.query(query, &[]).await?;
        Ok(rows.iter().map(|row| TableName::new(row.get::<_, &str>(0), row.get::<_, &str>(1))).collect())
    }

    /// The planner's estimate for all of the plan's tables.
    pub async fn estimated_rows(&self, plan: &Plan) -> Result<u64> {
        let names: Vec<_> = plan.collections.values().map(|mapping| mapping.table.quoted()).collect();
        let query = "SELECT coalesce(sum(reltuples), 0)::int8 FROM pg_class
            WHERE relkind = 'r' AND reltuples > 0 AND coalesce(pg_partition_root(oid), \
                oid) = ANY ($1::text[]::regclass[])";
        Ok(self.client.query_one(query, &[&names]).await?.get::<_, i64>(0).unsigned_abs())
    }

    pub async fn try_lock(&self, lock: Lock) -> Result<bool> {
        self.ask("SELECT pg_try_advisory_lock(hashtext($1), $2)", lock).await
    }

    pub async fn is_held_by_another(&self, lock: Lock) -> Result<bool> {
        self.ask(&format!("SELECT count(*) > 0 {HOLDERS}"), lock).await
    }

    /// Ends the session of a worker that does not step back.
    pub async fn evict_worker(&self) -> Result<bool> {
        self.ask(&format!("SELECT count(pg_terminate_backend(pid)) > 0 {HOLDERS}"), Lock::Work).await
    }

    async fn ask(&self, query: &str, lock: Lock) -> Result<bool> {
        Ok(self.client.query_one(query, &[&self.object, &(lock as i32)]).await?.get(0))
    }
}

/// Whether a statement failed or a session broke, as opposed to a refusal of ours.
pub fn is_database_error(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| cause.is::<tokio_postgres::Error>())
}
