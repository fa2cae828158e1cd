//! Detects that a sink's table may lack changes for which no event will come, so that it must be loaded again.
//!
//! An event is delivered no more once the sink has acknowledged it. But PostgreSQL can lose commits in a failover or a
//! restore, and Borough's documents can go back to a backup. Neither reports that to the sink.
//!
//! - A **round** is one transaction of the sink. It stores a [`Mark`] in `borough_sinks.history`, together with its rows.
//! - The next round compares that mark with the present state of both systems, and with the mark that it remembers.
//! - A sink may have no right to write to Borough, so only a worker's memory can prove that a restart of PostgreSQL
//!   lost nothing. Without that proof, the table is loaded again.

use anyhow::Result;
use borough_postgres::sql::TableName;
use serde::{Deserialize, Serialize};
use tokio_postgres::Client;

use super::documents::sinks_table;
use super::rows::{KEEP, SAVE, UNDO};

// The reasons to load a table again.
pub const NEW_GENERATION: &str =
    "the subscription was restored, created again or moved by a seek, or a shard was revived";
const UNKNOWN: &str = "an earlier release made the table";
const REPLACED: &str = "the table was replaced";
const LOST: &str = "PostgreSQL has lost commits";
const RESTARTED: &str = "PostgreSQL has restarted or failed over, and may have lost commits";

const HAS_COLUMN: &str = "
    SELECT EXISTS (SELECT FROM pg_attribute WHERE attrelid = c.oid AND attname = 'history'),
           pg_has_role(relowner, 'USAGE')
    FROM pg_class c WHERE c.oid = $1::text::regclass";

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Mark {
    /// The subscription's generation. `None` in a mark that was stored without one.
    generation: Option<String>,
    /// The table's OID, which changes when it is restored from a dump.
    table: u32,
    /// The database's OID. A copy that `CREATE DATABASE` makes of it keeps the table's.
    database: u32,
    /// When the server started.
    server: String,
    /// Counts the rounds of all workers.
    round: u64,
}

/// What one worker remembers of its earlier rounds.
#[derive(Clone, Default)]
pub struct LossDetector {
    /// The mark of its last round.
    last: Option<Mark>,
    /// Another worker has written the table. If that one dies with the server, nobody misses its commits.
    has_peers: bool,
    has_warned: bool,
}

impl LossDetector {
    /// Leaves this round's mark, and returns why the table must be loaded again, if it must. The caller holds the
    /// table's lock, and keeps the changed detector only if the transaction commits.
    pub async fn inspect(
        &mut self,
        session: &Client,
        table: &TableName,
        generation: Option<String>,
    ) -> Result<Option<&'static str>> {
        let sinks = sinks_table(table).quoted();
        if !self.add_column(session, &sinks).await? {
            return Ok(None);
        }
        let query = format!(
            "SELECT history::text, $2::text::regclass::oid, extract(epoch FROM pg_postmaster_start_time())::text,
                 (SELECT oid FROM pg_database WHERE datname = current_database())
             FROM {sinks} WHERE name = $1"
        );
        let Some(row) = session.query_opt(&query, &[&table.name, &table.quoted()]).await? else {
            return Ok(None);
        };
        let text: Option<&str> = row.try_get(0)?;
        let stored = text.and_then(|text| serde_json::from_str::<Mark>(text).ok());
        let next = Mark {
            generation: generation.or_else(|| stored.as_ref()?.generation.clone()),
            table: row.try_get(1)?,
            database: row.try_get(3)?,
            server: row.try_get(2)?,
            round: stored.as_ref().map_or(0, |stored| stored.round.saturating_add(1)),
        };
        let save = format!("UPDATE {sinks} SET history = $2::text::jsonb WHERE name = $1");
        let json = serde_json::to_string(&next)?;
        session.execute(&save, &[&table.name, &json]).await?;
        Ok(self.advance(stored.as_ref(), next))
    }

    /// Remembers `next`, which replaces `stored`. Returns why the table must be loaded again, if it must.
    fn advance(&mut self, stored: Option<&Mark>, next: Mark) -> Option<&'static str> {
        let reason = match stored {
            Some(stored) => self.compare(stored, &next),
            None => Some(UNKNOWN),
        };
        self.last = Some(next);
        reason
    }

    fn compare(&mut self, stored: &Mark, next: &Mark) -> Option<&'static str> {
        if stored.generation != next.generation {
            return Some(NEW_GENERATION);
        }
        if stored.table != next.table || stored.database != next.database {
            return Some(REPLACED);
        }
        let Some(last) = &self.last else {
            // A new worker cannot know what was committed before a restart.
            return (stored.server != next.server).then_some(RESTARTED);
        };
        if last.server == next.server {
            self.has_peers |= stored.round > last.round;
            return (stored.round < last.round).then_some(LOST);
        }
        // The server has restarted. It has lost nothing if the only writer finds its own last commit.
        let has_lost_nothing = !self.has_peers && stored == last;
        if has_lost_nothing { None } else { Some(RESTARTED) }
    }

    /// Release 0.5 made `sinks` without the column. Returns whether it exists now. If not, the sink works as it did.
    async fn add_column(&mut self, session: &Client, sinks: &str) -> Result<bool> {
        let row = session.query_one(HAS_COLUMN, &[&sinks]).await?;
        let exists: bool = row.try_get(0)?;
        let is_owner: bool = row.try_get(1)?;
        if exists {
            return Ok(true);
        }
        let alter = format!("ALTER TABLE {sinks} ADD IF NOT EXISTS history jsonb");
        if is_owner {
            // A dump can hold up the lock for hours, and other sinks queue behind this attempt.
            let attempt = format!(
                "{SAVE}; SET LOCAL lock_timeout = '200ms'; {alter}; SET LOCAL lock_timeout TO DEFAULT; {KEEP}"
            );
            if session.batch_execute(&attempt).await.is_ok() {
                return Ok(true);
            }
            session.batch_execute(UNDO).await?;
        }
        if !self.has_warned {
            self.has_warned = true;
            tracing::warn!(
                "the sink notices no restore and no lost commits until the table's owner has run `{alter}`"
            );
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(server: &str, round: u64) -> Mark {
        Mark { generation: Some("a".to_owned()), table: 1, database: 1, server: server.to_owned(), round }
    }

    /// A worker whose rounds on the first server were these.
    fn after(rounds: &[u64]) -> LossDetector {
        let mut detector = LossDetector::default();
        for &round in rounds {
            assert_eq!(detector.advance(Some(&mark("first", round - 1)), mark("first", round)), None);
        }
        detector
    }

    #[test]
    fn only_a_lone_worker_that_finds_its_last_commit_trusts_a_restart() {
        for (rounds, stored, reason) in [
            (vec![4, 5], mark("first", 5), None),
            (vec![4, 5], mark("first", 4), Some(RESTARTED)),
            (vec![], mark("first", 5), Some(RESTARTED)),
            (vec![3, 5], mark("first", 5), Some(RESTARTED)),
            // Another worker has counted up to the lost round again.
            (vec![4, 5], mark("second", 5), Some(RESTARTED)),
        ] {
            let next = mark("second", stored.round + 1);
            assert_eq!(after(&rounds).advance(Some(&stored), next), reason, "{rounds:?}");
        }
    }

    #[test]
    fn a_running_server_is_doubted_only_with_a_cause() {
        for (stored, reason) in [
            (Some(mark("first", 9)), None),
            (Some(mark("first", 4)), Some(LOST)),
            (Some(Mark { table: 2, ..mark("first", 5) }), Some(REPLACED)),
            (Some(Mark { database: 2, ..mark("first", 5) }), Some(REPLACED)),
            (Some(Mark { generation: None, ..mark("first", 5) }), Some(NEW_GENERATION)),
            (None, Some(UNKNOWN)),
        ] {
            assert_eq!(after(&[5]).advance(stored.as_ref(), mark("first", 10)), reason);
        }
    }
}
