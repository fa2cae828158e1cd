//! Translates PostgreSQL's foreign keys into references. Each foreign key has one of three results:
//!
//! - An **enforced** reference. A row and its target must then be in one partition.
//! - A reference that **only serves `expand`**, for example because they are not.
//! - **No reference**. A reference compares one field's JSON with the text of a key, so a single field must hold the
//!   target's key, spelled as the key is.
//!
//! The errors in this file are the reasons that the plan's comments give for the last two results.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::limits::{INDEX_NAME_BYTES_MAX, REFERENCES_MAX};
use borough_proto::rest::http_api::{OnDelete, ReferenceDefinition};
use serde::Deserialize;

use super::catalog::Column;
use super::omissions::Omissions;
use super::propose::free_name;
use super::source::Source;
use super::spelling::{KeyPart, spelling};
use super::table::Table;

// Values of `pg_constraint.confdeltype`. The others are `RESTRICT` and `NO ACTION`.
const CASCADE: char = 'c';
const SET_NULL: char = 'n';
const SET_DEFAULT: char = 'd';

/// A row of `references.sql`.
#[derive(Deserialize)]
struct ForeignKey {
    oid: u32,
    name: String,
    table: u32,
    target: u32,
    /// `pg_constraint.confdeltype`.
    action: char,
    is_valid: bool,
    columns: Vec<ColumnPair>,
}

/// A column of a foreign key, with the column that it refers to.
#[derive(Deserialize)]
struct ColumnPair {
    own: String,
    target: String,
    /// Whether `SET NULL` would apply to it.
    is_cleared: bool,
    /// Whether the collations find only equal texts equal.
    is_exact: bool,
}

/// The reference that comes closest to a foreign key.
struct Counterpart {
    definition: ReferenceDefinition,
    /// `None` if it is enforced.
    why_unenforced: Option<String>,
}

struct Translation {
    key: ForeignKey,
    /// The error says why the foreign key has no reference.
    counterpart: Result<Counterpart>,
}

impl Translation {
    /// Its reference, if that is enforced.
    fn enforced(&self) -> Option<&ReferenceDefinition> {
        let counterpart = self.counterpart.as_ref().ok()?;
        counterpart.why_unenforced.is_none().then_some(&counterpart.definition)
    }
}

/// The foreign keys of some tables, each with its reference or the reason why it has none.
pub struct ForeignKeys(Vec<Translation>);

impl ForeignKeys {
    pub async fn read(source: &Source, tables: &[&Table]) -> Result<Self> {
        let oids: Vec<_> = tables.iter().map(|table| table.shape.oid).collect();
        let mut all = Vec::new();
        for row in source.client.query(include_str!("sql/references.sql"), &[&oids]).await? {
            let key: ForeignKey = serde_json::from_str(row.try_get(0)?)?;
            let counterpart = key.translate(tables);
            all.push(Translation { key, counterpart });
        }
        // The enforced ones come first, because a collection can have only so many.
        all.sort_by_key(|translation| translation.enforced().is_none());
        Ok(Self(all))
    }

    fn of(&self, table: &Table) -> impl Iterator<Item = &Translation> + use<'_> {
        let oid = table.shape.oid;
        self.0.iter().filter(move |translation| translation.key.table == oid)
    }

    /// Returns the table's lines of the plan, and corrects what `omissions` says about its foreign keys.
    pub(super) fn propose(&self, table: &Table, omissions: &mut Omissions) -> String {
        let mut names = BTreeSet::<String>::new();
        let mut lines = String::new();
        for Translation { key, counterpart } in self.of(table) {
            let counterpart = match counterpart {
                Ok(counterpart) => counterpart,
                Err(reason) => {
                    omissions.explain(&table.shape, key.oid, &reason.to_string());
                    continue;
                }
            };
            if names.len() >= REFERENCES_MAX {
                let reason = format!("a collection has at most {REFERENCES_MAX} references");
                omissions.explain(&table.shape, key.oid, &reason);
                continue;
            }
            let name =
                free_name(counterpart.preferred_name(), INDEX_NAME_BYTES_MAX, |name| names.contains(name));
            if let Some(why) = &counterpart.why_unenforced {
                let reason = format!("reference {name} only serves expand, because {why}");
                omissions.explain(&table.shape, key.oid, &reason);
            } else {
                omissions.remove(key.oid);
            }
            lines += &counterpart.plan_line(&name, key);
            names.insert(name);
        }
        lines
    }

    /// The plan's references that a foreign key of the table fits, by name. Others could name the wrong documents.
    pub fn planned(&self, table: &Table) -> BTreeMap<String, ReferenceDefinition> {
        let mut planned = table.mapping.references.clone();
        planned.retain(|_, planned| {
            let mut counterparts =
                self.of(table).filter_map(|translation| translation.counterpart.as_ref().ok());
            counterparts
                .any(|found| found.definition.field == planned.field && found.definition.to == planned.to)
        });
        planned
    }

    /// Names the plan's references that [`Self::planned`] leaves out.
    pub(super) fn warnings(&self, table: &Table) -> Vec<String> {
        let Table { collection, mapping, .. } = table;
        let planned = self.planned(table);
        let lost = mapping.references.keys().filter(|name| !planned.contains_key(*name));
        lost.map(|name| {
            format!(
                "reference {name} of {collection} is left out, because no foreign key of {} fits its field and target",
                mapping.table
            )
        })
        .collect()
    }

    /// Removes from `omissions` the table's foreign keys that the plan enforces.
    pub(super) fn remove_enforced(&self, table: &Table, omissions: &mut Omissions) {
        for translation in self.of(table) {
            if let Some(definition) = translation.enforced()
                && table.mapping.references.values().any(|planned| planned == definition)
            {
                omissions.remove(translation.key.oid);
            }
        }
    }
}

impl Counterpart {
    fn preferred_name(&self) -> &str {
        match self.definition.field.as_str() {
            "id" | "sort" => self.definition.to.as_str(),
            field => field.trim_end_matches("_id"),
        }
    }

    /// Declares it in TOML, with a comment that names its foreign key.
    fn plan_line(&self, name: &str, key: &ForeignKey) -> String {
        let field = toml::Value::from(self.definition.field.as_str());
        let to = self.definition.to.as_str();
        let action =
            self.definition.on_delete.map(|action| format!(", onDelete = \"{action}\"")).unwrap_or_default();
        let verb = if self.why_unenforced.is_some() { "does not enforce" } else { "enforces" };
        let origin = key.name.replace(char::is_control, "?");
        format!("references.{name} = {{ field = {field}, to = \"{to}\"{action} }} # {verb} {origin}\n")
    }
}

impl ForeignKey {
    /// Fails with the reason why it can have no reference.
    fn translate(&self, tables: &[&Table]) -> Result<Counterpart> {
        let find = |oid: u32| {
            tables.iter().copied().find(|table| table.shape.oid == oid).context("its target is not migrated")
        };
        let table = find(self.table)?;
        let target = find(self.target)?;
        let pairs = self.in_key_order(target).context("it does not refer to its target's key")?;
        for pair in &pairs {
            ensure!(
                pair.is_exact
                    && is_spelled_alike(table.shape.column(&pair.own)?, target.shape.column(&pair.target)?),
                "equal values of {} and its target can differ as text",
                pair.own
            );
        }
        let field = field(table, target, &pairs)?;
        let mut definition = ReferenceDefinition::new(field, &target.collection);
        let mut why_unenforced = None;
        match self.on_delete(table, &pairs) {
            Ok(action) => definition.on_delete = Some(action),
            Err(reason) => why_unenforced = Some(reason.to_string()),
        }
        Ok(Counterpart { definition, why_unenforced })
    }

    /// Its columns in the order of the target's key. `None` unless it refers to exactly that key.
    fn in_key_order(&self, target: &Table) -> Option<Vec<&ColumnPair>> {
        let mut pairs = Vec::new();
        for name in &target.mapping.key {
            pairs.push(self.columns.iter().find(|pair| pair.target == *name)?);
        }
        (pairs.len() == self.columns.len()).then_some(pairs)
    }

    /// Fails with the reason why its reference cannot be enforced.
    fn on_delete(&self, table: &Table, pairs: &[&ColumnPair]) -> Result<OnDelete> {
        let key = &table.mapping.key;
        ensure!(
            pairs.first().map(|pair| &pair.own) == key.first(),
            "a row and its target have different ids, so they are not in one partition"
        );
        ensure!(self.is_valid, "it is NOT VALID");
        match self.action {
            CASCADE => Ok(OnDelete::Cascade),
            SET_NULL => {
                let clears_key = pairs.iter().any(|pair| pair.is_cleared && key.contains(&pair.own));
                ensure!(!clears_key, "SET NULL would clear a column of the key");
                Ok(OnDelete::Unset)
            }
            SET_DEFAULT => bail!("Borough has no SET DEFAULT"),
            _ => Ok(OnDelete::Restrict),
        }
    }
}

/// The field that holds the target's id, or its sort key if it has one.
fn field<'a>(table: &'a Table, target: &Table, pairs: &[&'a ColumnPair]) -> Result<&'a str> {
    let mapping = &table.mapping;
    let is_sorted = target.mapping.is_sorted();
    let has_same_id = pairs.first().map(|pair| &pair.own) == mapping.key.first();
    let has_same_key = pairs.iter().map(|pair| &pair.own).eq(&mapping.key);
    ensure!(!has_same_key || table.shape.oid != target.shape.oid, "every row refers to itself");
    if has_same_id && !is_sorted {
        return Ok("id");
    }
    ensure!(has_same_id || !is_sorted, "a target with a sort key must have the same id as the row");
    if has_same_key {
        return Ok("sort");
    }
    let last = pairs.last().copied().filter(|_| pairs.len() <= 2);
    let last = last.context("no single field holds its target's sort key")?;
    let part = if is_sorted { KeyPart::Sort } else { KeyPart::Id };
    if let Some(spelling) = spelling(target.shape.column(&last.target)?, part) {
        bail!("the field {} differs from its target's key, which is spelled {spelling}", last.own);
    }
    let field = mapping.field(&last.own);
    ensure!(
        !matches!(field, "id" | "sort") && !field.contains(['.', '[']),
        "a reference would read the name {field} as a document's key or a path"
    );
    Ok(field)
}

/// Whether values that PostgreSQL finds equal have the same text.
fn is_spelled_alike(own: &Column, target: &Column) -> bool {
    let is_text = |column: &Column| matches!(column.kind.as_str(), "text" | "character varying");
    let has_one_text =
        own.is_timestamp() || own.category == 'E' || matches!(own.kind.as_str(), "uuid" | "date" | "boolean");
    (own.is_integer() && target.is_integer())
        || (is_text(own) && is_text(target))
        || (own.kind == target.kind && has_one_text)
}
