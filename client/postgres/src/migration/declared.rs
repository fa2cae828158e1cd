//! A table's `NOT NULL`s and checks as rules, and its partial and expression indexes as Borough's.
//!
//! A plan only names its rules. Their conditions come from the table as it is at the switch, so they fit its rows even if
//! the schema or the mapping has changed since.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use borough_proto::limits::INDEX_NAME_BYTES_MAX;
use serde::Deserialize;

use super::catalog::{Column, Index};
use super::expression::Sql;
use super::propose::free_name;
use super::source::Source;
use super::table::{Table, list};
use super::translate::{Translator, Usage, checked, path};

/// So many of the longest names fit into one rule.
const NOT_NULLS_MAX: usize = 40;

#[derive(Deserialize)]
pub struct Declared {
    /// The name of each, and its expression if it is enforced.
    checks: Vec<(String, Option<String>)>,
    /// The keys and the predicate of each B-tree that is not plain, by name.
    indexes: BTreeMap<String, (Vec<String>, Option<String>)>,
    foreign_text: Vec<String>,
}

pub(super) struct Rule {
    pub name: String,
    /// What it stands for.
    pub origin: String,
    /// `None` if no condition has the same meaning.
    pub condition: Option<String>,
}

/// What an index covers, in Borough's terms.
pub(super) struct Coverage {
    /// Each with whether it is in lower case.
    pub columns: Vec<(String, bool)>,
    pub condition: Option<String>,
    /// How it is weaker than the original. It is never stricter, so it stops no row.
    pub caveats: Vec<String>,
}

impl Declared {
    /// One for each of the tables.
    pub async fn read(source: &Source, tables: &[&Table]) -> Result<Vec<Self>> {
        let oids: Vec<_> = tables.iter().map(|table| table.shape.oid).collect();
        let rows = source.client.query(include_str!("sql/declared.sql"), &[&oids]).await?;
        rows.iter().map(|row| Ok(serde_json::from_str(row.try_get(0)?)?)).collect()
    }

    /// The conditions of the plan's rules, by name. It leaves out those that [`Self::warnings`] names.
    pub fn planned_rules(&self, table: &Table) -> BTreeMap<String, String> {
        let planned = self.rules(table).into_iter().filter(|rule| table.mapping.rules.contains(&rule.name));
        planned.filter_map(|rule| Some((rule.name, rule.condition?))).collect()
    }

    /// The plan's rules and unique indexes for which the table has no constraint.
    pub fn warnings(&self, table: &Table) -> Vec<String> {
        let (Table { collection, mapping, .. }, rules) = (table, self.planned_rules(table));
        let lost = mapping.rules.iter().filter(|name| !rules.contains_key(*name)).map(|name| {
            format!(
                "rule {name} of {collection} is left out, because {} has no such constraint, or its columns are now \
                 stored in a form that no condition can test",
                mapping.table
            )
        });
        let unique = table.shape.indexes.iter().filter(|index| index.unique);
        let enforced: Vec<_> = unique.filter_map(|index| self.coverage(table, index).ok()).collect();
        let stricter = table.stricter_indexes().filter_map(|name| {
            let index = mapping.indexes.get(name)?;
            let has = |column: &str| index.fields.iter().any(|field| field.field == mapping.field(column));
            let is_enforced = enforced.iter().any(|other| {
                other.condition == index.condition && other.columns.iter().all(|(column, _)| has(column))
            });
            let remedy = match index.condition {
                Some(_) => "Adapt its `where` to the table, `rename` and `strings`,",
                None => "To allow duplicates, remove `unique` from the plan",
            };
            (!is_enforced).then(|| {
                format!(
                    "index {name} of {collection} is unique, but {} has no such constraint. {remedy} and restart `run`",
                    mapping.table
                )
            })
        });
        lost.chain(stricter).collect()
    }

    pub(super) fn rules(&self, table: &Table) -> Vec<Rule> {
        let Table { mapping, shape, .. } = table;
        // A document can leave its key's columns out, which must not get it past a unique index.
        let required = shape.columns.iter().filter(|column| {
            column.required && (!mapping.key.contains(&column.name) || self.decides_uniqueness(table, column))
        });
        let (testable, others): (Vec<&Column>, Vec<&Column>) =
            required.partition(|column| column.tells_null());
        let mut rules: Vec<Rule> = Vec::new();
        let mut add = |wish: &str, origin: String, condition: Option<String>| {
            let name =
                free_name(wish, INDEX_NAME_BYTES_MAX, |name| rules.iter().any(|rule| rule.name == name));
            rules.push(Rule { name, origin, condition });
        };
        let origin = |columns: &[&Column]| {
            format!("NOT NULL of {}", list(columns.iter().map(|column| column.name.clone())))
        };
        for columns in testable.chunks(NOT_NULLS_MAX) {
            let tests: Vec<_> =
                columns.iter().map(|column| path(mapping.field(&column.name)) + " != null").collect();
            add("not_null", origin(columns), checked(tests.join(" AND ")));
        }
        for (name, sql) in &self.checks {
            let condition = sql.as_ref().and_then(|sql| self.translator(table, Usage::Check).condition(sql));
            add(name, format!("check {name}"), condition);
        }
        if !others.is_empty() {
            add("not_null_json", origin(&others), None);
        }
        rules
    }

    /// Whether a unique index that the key does not imply has the column, or tests it in its `WHERE`.
    fn decides_uniqueness(&self, table: &Table, column: &Column) -> bool {
        let is_implied = |index: &Index| table.mapping.key.iter().all(|name| index.columns.contains(name));
        table.shape.indexes.iter().filter(|index| index.unique && !is_implied(index)).any(|index| {
            let Ok(coverage) = self.coverage(table, index) else { return false };
            let predicate = self.indexes.get(&index.name).and_then(|(_, sql)| Sql::parse(sql.as_deref()?));
            coverage.columns.iter().any(|(name, _)| *name == column.name)
                || predicate.is_some_and(|sql| sql.uses(&column.name))
        })
    }

    /// # Errors
    /// Why no index of Borough can do its job.
    pub(super) fn coverage(&self, table: &Table, index: &Index) -> Result<Coverage> {
        if index.plain {
            let columns = index.columns.iter().map(|name| (name.clone(), false)).collect();
            return Ok(Coverage { columns, condition: None, caveats: Vec::new() });
        }
        let (keys, predicate) = self.indexes.get(&index.name).context("it is no B-tree")?;
        let (mut columns, mut translator) = (Vec::new(), self.translator(table, Usage::Index));
        for key in keys {
            // `ignoreCase` also changes what queries find, which only uniqueness is worth.
            let found = column_of(table, key).filter(|(_, is_lower)| index.unique || !is_lower);
            let (name, is_lower) = found.context("it has an expression")?;
            if is_lower {
                translator
                    .caveats
                    .push(format!("queries on {name} ignore case too, unless an older index has that field"));
            }
            columns.push((name, is_lower));
        }
        let condition = predicate.as_ref().map(|sql| translator.condition(sql));
        let condition =
            condition.map(|text| text.context("no condition means the same as its WHERE")).transpose()?;
        Ok(Coverage { columns, condition, caveats: translator.caveats })
    }

    fn translator<'a>(&'a self, table: &'a Table, usage: Usage) -> Translator<'a> {
        Translator { table, foreign_text: &self.foreign_text, usage, caveats: Vec::new() }
    }
}

/// The column that an index's key is, and whether it is in `lower()`.
fn column_of(table: &Table, key: &str) -> Option<(String, bool)> {
    let sql = Sql::parse(key)?;
    let argument = match (&sql, sql.argument_of("lower")) {
        (Sql::Column(name), _) => return Some((name.clone(), false)),
        (_, Some(Sql::Cast(inner, to))) if to == "text" => inner.as_ref(),
        (_, argument) => argument?,
    };
    let Sql::Column(name) = argument else { return None };
    let kind = table.shape.column(name).ok()?.kind.as_str();
    matches!(kind, "text" | "character varying" | "citext").then(|| (name.clone(), true))
}
