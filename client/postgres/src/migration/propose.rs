//! Proposes a plan from a database's schema and rows, in short read-only transactions.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use borough_proto::{limits, wire};
use borough_query::index::row;
use serde_json::value::RawValue;

use super::catalog::{Index, Shape, shapes};
use super::declared::{Declared, Rule};
use super::omissions::{Omissions, Remark};
use super::plan::{Mapping, NAME_BYTES_MAX, OMITTED, Plan, collection_bytes_max};
use super::references::ForeignKeys;
use super::sequences::Sequence;
use super::source::Source;
use super::table::{Table, list};
use super::{guard, indexes, spelling};
use crate::connection::pooler::{self, Pooling};
use crate::connection::{self, Database};
use crate::key::Key;
use crate::sql::{TableName, quote_identifier};

/// A double keeps this many digits of any number.
pub(super) const DOUBLE_DIGITS: usize = 15;

#[derive(Default)]
pub struct Proposal {
    /// The plan's file.
    pub text: String,
    /// Those of its comments that need a decision.
    pub warnings: Vec<String>,
}

/// Tests up to `rows_max` rows of each table against Borough's limits.
pub async fn propose(database: &Database, name: Option<String>, rows_max: usize) -> Result<Proposal> {
    let client = database.log_in().await?;
    let is_pooled = pooler::detect(database, &client).await? == Pooling::Transaction;
    let own_name = connection::value(&client, "SELECT current_database()").await?.unwrap_or_default();
    let name = name.unwrap_or_else(|| free_name(&own_name, NAME_BYTES_MAX, |_| false));
    let source = Source::read_only(client, &name).await?;
    let from = toml::Value::from(database.to_string());
    let text = format!(
        "name = \"{name}\"\n# The password comes from PGPASSWORD or ~/.pgpass.\nfrom = {from}\n\
         # After the cutover, queue all changes for `borough sink` to write back. The sink must then run,\n\
         # or Borough refuses writes once a backlog is full.\nway-back = true\n\n"
    );
    let mut proposal = Proposal { text, warnings: Vec::new() };
    if is_pooled {
        proposal.warn(format!("Will fail: {}", pooler::EXPLANATION));
    }
    proposal.add_guard(&source).await?;
    proposal.add_sequences(&source).await?;
    source.problems().await?.iter().for_each(|problem| proposal.warn(format!("Will fail: {problem}")));
    source.warning().await?.iter().for_each(|warning| proposal.warn(format!("Warning: {warning}")));
    let (names, mut taken) = (source.tables().await?, BTreeSet::from(["partitions".to_owned()]));
    for problem in source.way_back_problems(names.iter()).await? {
        proposal.warn(format!("Will fail: {problem}"));
    }
    source.next_transaction().await?;
    let shapes = shapes(&source.client, &names).await?;
    let oids: Vec<u32> = shapes.iter().map(|shape| shape.oid).collect();
    let mut omissions = Omissions::read(&source, &oids).await?;
    proposal.remark(omissions.remarks(None));
    let mut tables = Vec::new();
    for (table, shape) in names.iter().zip(shapes) {
        let wish = if table.schema == "public" {
            table.name.clone()
        } else {
            format!("{}_{}", table.schema, table.name)
        };
        let collection = free_name(&wish, collection_bytes_max(&name), |name| taken.contains(name));
        tables.push(mapping(table, &shape).and_then(|mapping| Table::new(&collection, &mapping, shape)));
        taken.insert(collection);
    }
    // A foreign key also changes the comments of its target, which may come first.
    let (migrated, mut references) = (Vec::from_iter(tables.iter().flatten()), BTreeMap::new());
    let foreign_keys = ForeignKeys::read(&source, &migrated).await?;
    for table in migrated {
        references.insert(table.shape.oid, foreign_keys.propose(table, &mut omissions));
    }
    for (name, table) in names.iter().zip(tables) {
        proposal.text.push('\n');
        match table {
            Ok(table) => {
                let references = references.remove(&table.shape.oid).unwrap_or_default();
                Box::pin(proposal.add(&source, &omissions, table, &references, rows_max)).await?;
            }
            Err(reason) => proposal.warn(format!("Left out: {name}: {reason}")),
        }
    }
    // A pooler closes a session that is left in a transaction.
    source.client.batch_execute("ROLLBACK").await?;
    if let Err(error) = Plan::parse(&proposal.text) {
        proposal.text.push('\n');
        proposal.warn(format!("Will fail: {error:#}"));
    }
    Ok(proposal)
}

impl Proposal {
    fn comment(&mut self, text: &str) {
        self.text += &format!("# {}\n", text.replace(char::is_control, "?"));
    }

    fn warn(&mut self, text: String) {
        self.comment(&text);
        self.warnings.push(text);
    }

    fn omit(&mut self, feature: &str) {
        self.comment(&format!("{OMITTED}{feature}"));
    }

    /// The guard is off, because scripts that drop the old tables after the switch would fail with it.
    async fn add_guard(&mut self, source: &Source) -> Result<()> {
        let remedy = match guard::is_allowed(source).await? {
            true => "Set it to true to prevent that",
            false => "It needs event triggers, which most servers allow only to a superuser",
        };
        self.warn(format!(
            "Warning: without guard-schema, a table that loses its replica identity refuses updates until `run` \
             notices, and the fence stops neither schema changes nor TRUNCATE of a later partition. {remedy}"
        ));
        self.text += "guard-schema = false\n\n";
        Ok(())
    }

    async fn add_sequences(&mut self, source: &Source) -> Result<()> {
        let mut names = BTreeSet::new();
        for (sequence, tables) in Sequence::users(source).await? {
            if tables.is_empty() {
                names.insert(sequence);
            } else if tables.len() > 1 {
                self.warn(format!(
                    "Warning: {} share the sequence {sequence}. Migrate all of them or none, \
                     or Borough and PostgreSQL will issue the same numbers",
                    list(tables.iter().map(ToString::to_string))
                ));
            }
        }
        if names.is_empty() {
            return Ok(());
        }
        self.comment(
            "No column uses these, but they get counters too. Remove those that stay in PostgreSQL.",
        );
        self.text += "sequences = [\n";
        for name in &names {
            self.text += &format!("  {},\n", toml::Value::from(name.to_string()));
        }
        self.text += "]\n";
        match Sequence::load(source, [], &names).await {
            Ok(sequences) => {
                sequences.iter().flat_map(Sequence::features).for_each(|feature| self.omit(&feature))
            }
            Err(error) => self.warn(format!("Will fail: {error:#}")),
        }
        self.text.push('\n');
        Ok(())
    }

    fn remark(&mut self, remarks: &[Remark]) {
        for Remark { is_warning, text, .. } in remarks {
            if *is_warning { self.warn(text.clone()) } else { self.comment(text) }
        }
    }

    async fn add(
        &mut self,
        source: &Source,
        omissions: &Omissions,
        mut table: Table,
        references: &str,
        rows_max: usize,
    ) -> Result<()> {
        let name = table.mapping.table.clone();
        self.text += &format!("[collections.{}]\n{}", table.collection, table.mapping.to_toml());
        if let Some(field) = table.mapping.rename.get("id") {
            self.warn(format!(
                "Warning: {name}: the column id is not the key, so it becomes the field {field}"
            ));
        }
        for column in &table.shape.columns {
            if column.kind == "citext" && table.mapping.key.contains(&column.name) {
                self.warn(format!(
                    "Warning: {name}, column {}: keys are case-sensitive in Borough",
                    column.name
                ));
            }
        }
        self.remark(&spelling::remarks(&table));
        let declared =
            Declared::read(source, &[&table]).await?.pop().context("the table has no description")?;
        let (place, untimed) = (self.text.len(), indexes::untimed(source, &table).await?);
        for (column, reason) in &untimed {
            self.warn(format!(
                "Warning: {name}, column {column}: its indexes compare times as strings, because {reason}"
            ));
        }
        let (mut added, mut fits) = (Vec::new(), BTreeMap::new());
        let mut all: Vec<_> =
            table.shape.indexes.iter().filter(|index| !indexes::is_key(&table, index)).cloned().collect();
        // The others neither displace a plain index nor block the cutover.
        all.sort_by_key(|index| !index.plain);
        for index in &all {
            let found = declared.coverage(&table, index).and_then(|coverage| {
                let entry = indexes::add(&mut table, index, &coverage, omissions, &untimed)?;
                Ok(entry.map(|entry| (entry, coverage.caveats)))
            });
            match found {
                Ok(Some(((own_name, line), caveats))) => {
                    fits.extend((!index.plain).then(|| (own_name.clone(), true)));
                    added.push((index, own_name, line, caveats));
                }
                Ok(None) => {}
                Err(reason) => self.omit_index(&name, index, &reason.to_string()),
            }
        }
        let (mut lines, rules) = (String::new(), self.rule_lines(declared.rules(&table)));
        self.remark(omissions.remarks(Some(&table.shape)));
        if let Err(error) = self.test_rows(source, &table, rows_max, &mut fits).await {
            self.warn(format!("Will fail: {name}: {error:#}"));
        }
        for (index, own_name, line, caveats) in added {
            if fits.get(&own_name) == Some(&false) {
                self.omit_index(&name, index, "a row has NaN, infinity or too long a value for it");
                continue;
            }
            lines += &line;
            for caveat in caveats {
                self.warn(format!("Warning: {name}: index {own_name} differs from the original: {caveat}"));
            }
        }
        self.text.insert_str(place, &(lines + references + &rules));
        source.next_transaction().await
    }

    fn omit_index(&mut self, table: &TableName, index: &Index, reason: &str) {
        if index.unique {
            self.warn(format!("{OMITTED}unique index {} of {table} ({reason})", index.name));
        } else {
            self.omit(&format!("index {} ({reason})", index.name));
        }
    }

    /// Returns the setting `rules`, and names the constraints that are not in it.
    fn rule_lines(&mut self, rules: Vec<Rule>) -> String {
        let mut lines = Vec::new();
        for Rule { name, origin, condition } in rules {
            match condition {
                Some(condition) if lines.len() < limits::RULES_MAX => {
                    lines.push(format!("  \"{name}\", # {}\n", condition.replace(char::is_control, "?")));
                }
                Some(_) => {
                    self.omit(&format!("{origin} (a collection has at most {} rules)", limits::RULES_MAX))
                }
                None => self.omit(&origin),
            }
        }
        if lines.is_empty() { String::new() } else { format!("rules = [\n{}]\n", lines.concat()) }
    }

    /// An index in `fits` that cannot hold a row is marked there instead of being reported.
    async fn test_rows(
        &mut self,
        source: &Source,
        table: &Table,
        rows_max: usize,
        fits: &mut BTreeMap<String, bool>,
    ) -> Result<()> {
        table.check_rights()?;
        let sequences = Sequence::all(source, [table]).await?;
        sequences.iter().flat_map(Sequence::features).for_each(|feature| self.omit(&feature));
        let (indexes, name) = (table.mapping.checked_indexes()?, &table.mapping.table);
        let (mut found, mut after, mut tested) = (BTreeMap::new(), None, 0);
        // The sink does not write generated columns, and has its own conversion for `hstore`.
        let mut intact: Vec<_> = table
            .shape
            .columns
            .iter()
            .filter(|column| !column.generated && column.kind != "hstore")
            .collect();
        while tested < rows_max {
            let rows = table.page(source, after.as_ref()).await?;
            if rows.is_empty() {
                break;
            }
            let storable = rows.iter().take(rows_max - tested).filter(|(_, content)| content.is_ok());
            let keys: Vec<_> = storable.map(|(key, _)| key.clone()).collect();
            for (column, key) in table.round_trip_losses(source, &intact, &keys).await? {
                intact.retain(|other| *other != column);
                self.warn(format!(
                    "Warning: {name}, column {}: its value does not survive the way to JSON and back in rows such as \
                     {key}. When such a document changes, the way back alters the value or rejects the document",
                    column.name
                ));
            }
            source.next_transaction().await?;
            for (key, content) in rows.into_iter().take(rows_max - tested) {
                let findings = match content {
                    Ok(json) => findings(table, &indexes, &key, json.get(), fits)?,
                    Err(reason) => vec![format!("Will fail: {name}: {reason}")],
                };
                for finding in findings {
                    found.entry(finding).or_insert_with(|| (0_u64, key.clone())).0 += 1;
                }
                (after, tested) = (Some(key), tested + 1);
            }
        }
        for (finding, (count, key)) in found {
            self.warn(format!("{finding} ({count} of {tested} rows, such as {key})"));
        }
        if tested == rows_max {
            self.comment(&format!("Only the first {tested} rows were tested; see --rows."));
        }
        Ok(())
    }
}

fn findings(
    table: &Table,
    indexes: &[wire::IndexInfo],
    key: &Key,
    json: &str,
    fits: &mut BTreeMap<String, bool>,
) -> Result<Vec<String>> {
    let (name, mut found) = (&table.mapping.table, Vec::new());
    let document = row::Source { id: &key.id, sort: key.sort.as_deref(), flags: 0, body: json.as_bytes() };
    for index in indexes.iter().filter(|index| row::rows(index, document).is_err()) {
        match fits.get_mut(&index.name) {
            Some(fits) => *fits = false,
            None => found.push(format!(
                "Will fail: {name}: index {} cannot hold NaN, infinity or a value this long",
                index.name
            )),
        }
    }
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json)?;
    for column in &table.shape.columns {
        let value = members.get(table.mapping.field(&column.name)).map_or("", |value| value.get());
        let digits = || value.trim_matches(['-', '0', '.']).bytes().filter(u8::is_ascii_digit).count();
        if matches!(column.kind.as_str(), "bigint" | "numeric") && digits() > DOUBLE_DIGITS {
            found.push(format!(
                "Warning: {name}, column {0}: JavaScript rounds such long numbers; consider strings = [{0:?}]",
                column.name
            ));
        }
    }
    Ok(found)
}

fn mapping(table: &TableName, shape: &Shape) -> Result<Mapping> {
    // A primary key that is no B-tree cannot give the rows an order.
    if shape.keys().next().is_none()
        && let Some(index) = shape.indexes.iter().find(|index| index.primary && !index.plain)
    {
        bail!(
            "its primary key is WITHOUT OVERLAPS, and copying needs an ordinary one or a unique index. \
             Run: CREATE UNIQUE INDEX ON {} ({});",
            table.quoted(),
            list(index.columns.iter().map(String::as_str).map(quote_identifier))
        );
    }
    let key = shape.keys().next().with_context(|| {
        format!(
            "it has no primary key, so updates would fail while it is published. \
             Run: ALTER TABLE {} ADD row_id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY;",
            table.quoted()
        )
    })?;
    let (key, mut rename) = (key.columns.clone(), BTreeMap::new());
    if key.len() == 1 && key != ["id"] && shape.column("id").is_ok() {
        rename.insert("id".to_owned(), free_name("id_", NAME_BYTES_MAX, |name| shape.column(name).is_ok()));
    }
    let (strings, indexes, references, rules, omitted) = Default::default();
    Ok(Mapping { table: table.clone(), key, strings, rename, indexes, references, rules, omitted })
}

/// A name like `wish` that matches `[a-z][a-z0-9_]*`.
pub(super) fn free_name(wish: &str, bytes_max: usize, is_taken: impl Fn(&str) -> bool) -> String {
    let mut stem = wish.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    if !stem.starts_with(char::is_alphabetic) {
        stem.insert(0, 't');
    }
    let suffixes = std::iter::once(String::new()).chain((2_u32..).map(|number| format!("_{number}")));
    suffixes
        .map(|suffix| format!("{stem:.0$}{suffix}", bytes_max - suffix.len()))
        .find(|name| !is_taken(name))
        .unwrap_or(stem)
}
