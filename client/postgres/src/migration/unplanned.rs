//! Finds the tables' constraints that have changed since the plan was made.
//!
//! What the plan's comments list as not carried over is known to its reader, so it is not named again.

use anyhow::Result;

use super::catalog::Index;
use super::declared::Declared;
use super::omissions::Omissions;
use super::references::ForeignKeys;
use super::source::Source;
use super::table::Table;

const REMEDY: &str = "to bring the plan up to date, copy the new lines and comments from `borough migrate plan`, and restart `run`";

/// A sentence for each constraint that only one side has.
#[derive(Default)]
pub struct Differences {
    /// A cutover would drop these.
    pub only_in_tables: Vec<String>,
    pub only_in_plan: Vec<String>,
}

pub async fn differences(source: &Source, tables: &[&Table]) -> Result<Differences> {
    let oids: Vec<u32> = tables.iter().map(|table| table.shape.oid).collect();
    let mut omissions = Omissions::read(source, &oids).await?;
    let foreign_keys = ForeignKeys::read(source, tables).await?;
    tables.iter().for_each(|table| foreign_keys.remove_enforced(table, &mut omissions));
    let mut found = Differences::default();
    for (table, declared) in tables.iter().zip(Declared::read(source, tables).await?) {
        found.only_in_plan.extend(declared.warnings(table));
        found.only_in_plan.extend(foreign_keys.warnings(table));
        let mut features = missing(table, &declared);
        features.extend(omissions.features(&table.shape));
        for feature in features.iter().filter(|feature| !table.mapping.omits(feature)) {
            found
                .only_in_tables
                .push(format!("{}: not in the plan, so not carried over: {feature}", table.mapping.table));
        }
    }
    if !found.only_in_tables.is_empty() {
        found.only_in_tables.push(REMEDY.to_owned());
    }
    Ok(found)
}

/// The unique indexes, checks and `NOT NULL`s that the plan does not enforce, as its comments would name them.
fn missing(table: &Table, declared: &Declared) -> Vec<String> {
    let Table { mapping, shape, .. } = table;
    let indexes = shape.indexes.iter().filter(|index| index.unique && !is_enforced(table, declared, index));
    let indexes = indexes.map(|index| format!("unique index {} of {}", index.name, mapping.table));
    let rules = declared.rules(table).into_iter().filter(|rule| !mapping.rules.contains(&rule.name));
    indexes.chain(rules.map(|rule| rule.origin)).collect()
}

/// Whether the collection's key or one of the plan's indexes refuses the duplicates that `index` refuses.
fn is_enforced(table: &Table, declared: &Declared, index: &Index) -> bool {
    let mapping = &table.mapping;
    if mapping.key.iter().all(|name| index.columns.contains(name)) {
        return true;
    }
    let Ok(coverage) = declared.coverage(table, index) else { return false };
    mapping.indexes.values().any(|planned| {
        let covers_all_rows = planned.condition.is_none() || planned.condition == coverage.condition;
        // An index on fewer columns, or one that ignores case, refuses more.
        let is_as_strict = planned.fields.iter().all(|field| {
            coverage.columns.iter().any(|(column, is_lower)| {
                field.field == mapping.field(column) && (field.ignore_case || !*is_lower)
            })
        });
        planned.unique && covers_all_rows && is_as_strict
    })
}
