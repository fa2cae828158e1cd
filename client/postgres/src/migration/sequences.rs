//! Reads and sets the sequences that fill the tables' columns, and those that the plan lists.
//!
//! A sequence that only a function or a trigger calls belongs to no column, so the plan must list it. Going
//! back moves such a sequence past its counter only, because no column tells which values are in use.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Result, bail, ensure};

use super::source::Source;
use super::table::Table;
use crate::sql::{TableName, quote_identifier};

const USES: &str = include_str!("sql/uses.sql");
const SEQUENCES: &str =
    "pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace s ON s.oid = relnamespace";
/// Leaves out partitions, because a sequence that only one of them uses belongs to no collection.
const TABLES: &str = "SELECT ARRAY(SELECT oid FROM pg_class
    WHERE relkind IN ('r', 'p') AND NOT relispartition AND relpersistence <> 't')";

/// One column's use of a sequence, or a sequence that the plan lists.
pub struct Sequence {
    pub name: TableName,
    increment: i64,
    min: i64,
    max: i64,
    cycles: bool,
    /// Whether it ends before its type does.
    is_bounded: bool,
    /// A query for the column's values, if they are integers.
    values: Option<String>,
}

impl Sequence {
    pub async fn all(source: &Source, tables: impl IntoIterator<Item = &Table>) -> Result<Vec<Self>> {
        Self::load(source, tables, &BTreeSet::new()).await
    }

    /// Those of the tables and the `listed` ones, in one query.
    pub async fn load(
        source: &Source,
        tables: impl IntoIterator<Item = &Table>,
        listed: &BTreeSet<TableName>,
    ) -> Result<Vec<Self>> {
        let tables: HashMap<_, _> = tables.into_iter().map(|table| (table.shape.oid, table)).collect();
        let oids: Vec<_> = tables.keys().copied().collect();
        let (schemas, names): (Vec<_>, Vec<_>) = listed.iter().map(|name| (&name.schema, &name.name)).unzip();
        let query = format!(
            "{USES} SELECT nspname, relname, seqincrement, seqmin, seqmax, seqcycle, attrelid, attname,
                has_sequence_privilege(seqrelid, 'SELECT') AND has_sequence_privilege(seqrelid, 'UPDATE'),
                quote_ident(current_user),
                CASE WHEN seqincrement > 0 THEN seqmax ELSE -1 - seqmin END
                    < (SELECT 2::numeric ^ (8 * typlen - 1) - 1 FROM pg_type WHERE oid = seqtypid)
            FROM {SEQUENCES} LEFT JOIN (uses JOIN pg_attribute USING (attrelid, attnum)) USING (seqrelid)
            WHERE attrelid IS NOT NULL OR (nspname, relname) IN (SELECT * FROM unnest($2::name[], $3::name[]))
            ORDER BY 1, 2"
        );
        let (mut sequences, mut grants) = (Vec::new(), BTreeSet::new());
        for row in source.client.query(&query, &[&oids, &schemas, &names]).await? {
            let name = TableName::new(row.get::<_, &str>(0), row.get::<_, &str>(1));
            if !row.get::<_, bool>(8) {
                grants.insert(format!(
                    "GRANT SELECT, UPDATE ON {} TO {};",
                    name.quoted(),
                    row.get::<_, &str>(9)
                ));
            }
            let mut values = None;
            if let Some(table) = row.get::<_, Option<u32>>(6).and_then(|oid| tables.get(&oid))
                && table.shape.column(row.get(7))?.is_integer()
            {
                let column = quote_identifier(row.get(7));
                values = Some(format!("SELECT {column} FROM {}", table.mapping.table.quoted()));
            }
            let (increment, min, max, cycles) = (row.get(2), row.get(3), row.get(4), row.get(5));
            sequences.push(Self { name, increment, min, max, cycles, is_bounded: row.get(10), values });
        }
        if let Some(name) = listed.iter().find(|name| sequences.iter().all(|found| found.name != **name)) {
            bail!("the sequence {name} does not exist. If it was dropped or renamed, correct the plan");
        }
        ensure!(
            grants.is_empty(),
            "the role cannot use a sequence. Run: {}",
            Vec::from_iter(grants).join(" ")
        );
        Ok(sequences)
    }

    /// Every sequence, with the tables that use it. Without any, only the application's own calls of `nextval` advance it.
    pub async fn users(source: &Source) -> Result<BTreeMap<TableName, BTreeSet<TableName>>> {
        let oids: Vec<u32> = source.client.query_one(TABLES, &[]).await?.get(0);
        let query = format!(
            "{USES} SELECT s.nspname, c.relname, n.nspname, t.relname FROM {SEQUENCES}
            LEFT JOIN (uses JOIN pg_class t ON t.oid = attrelid JOIN pg_namespace n ON n.oid = t.relnamespace)
                USING (seqrelid)
            WHERE c.relpersistence <> 't' AND (attrelid IS NOT NULL OR c.oid NOT IN (
                SELECT objid FROM pg_depend WHERE classid = 'pg_class'::regclass AND deptype = 'e'))"
        );
        let mut users: BTreeMap<TableName, BTreeSet<TableName>> = BTreeMap::new();
        for row in source.client.query(&query, &[&oids]).await? {
            let sequence = TableName::new(row.get::<_, &str>(0), row.get::<_, &str>(1));
            let table =
                row.get::<_, Option<&str>>(2).map(|schema| TableName::new(schema, row.get::<_, &str>(3)));
            users.entry(sequence).or_default().extend(table);
        }
        Ok(users)
    }

    /// What the application must do itself, because a counter is only a number.
    pub(super) fn features(&self) -> impl Iterator<Item = String> {
        let Self { name, increment, min, max, cycles, is_bounded, .. } = self;
        let step = (*increment != 1).then(|| format!("increment {increment} of sequence {name}"));
        let (end, value) = if *increment > 0 { ("MAXVALUE", max) } else { ("MINVALUE", min) };
        let bound = is_bounded.then(|| format!("{end} {value} of sequence {name}"));
        step.into_iter().chain(bound).chain(cycles.then(|| format!("cycling of sequence {name}")))
    }

    /// The value before the next one.
    pub async fn value(&self, source: &Source) -> Result<i64> {
        let query = format!("SELECT last_value, is_called FROM {}", self.name.quoted());
        let row = source.client.query_one(&query, &[]).await?;
        let (last, is_called): (i64, bool) = (row.get(0), row.get(1));
        Ok(if is_called { last } else { last.saturating_sub(self.increment) })
    }

    /// Moves it past `counter` and the column's values, as far as its bounds allow, and never back.
    pub async fn advance(&self, source: &Source, counter: Option<i64>) -> Result<()> {
        let (pick, extreme) = if self.increment > 0 { ("greatest", "max") } else { ("least", "min") };
        // It never returns a value outside its bounds, and one that cycles is meant to repeat values.
        let furthest = match self.values.as_ref().filter(|_| !self.cycles) {
            Some(values) => {
                format!("(SELECT {extreme}(n) FROM ({values}) t (n) WHERE n BETWEEN low AND high)")
            }
            None => "NULL".to_owned(),
        };
        let query = format!(
            "SELECT setval($1::text::regclass, least(greatest(v, low), high))
            FROM {} s, (VALUES ($3::int8, $4::int8, $5::int8)) settings (step, low, high), {pick}($2::int8, {furthest}) v
            WHERE step * (v::numeric - last_value + CASE WHEN is_called THEN 0 ELSE step END) > 0",
            self.name.quoted()
        );
        let Self { name, increment, min, max, .. } = self;
        source.client.execute(&query, &[&name.quoted(), &counter, increment, min, max]).await?;
        Ok(())
    }
}
