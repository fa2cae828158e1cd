//! The references that stand for foreign keys, and why some cannot be enforced or cannot exist.
//!
//! A reference compares its field's JSON with the text of a key, so it needs both to be spelled alike.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use borough_proto::http_api::{OnDelete, ReferenceDefinition};
use borough_proto::limits::{INDEX_NAME_BYTES_MAX, REFERENCES_MAX};
use serde::Deserialize;

use super::catalog::Column;
use super::omissions::Omissions;
use super::propose::free_name;
use super::source::Source;
use super::spelling::spelling;
use super::table::Table;

#[derive(Deserialize)]
struct ForeignKey {
    oid: u32,
    name: String,
    table: u32,
    target: u32,
    /// `pg_constraint.confdeltype`.
    action: char,
    is_valid: bool,
    columns: Vec<Pair>,
}

#[derive(Deserialize)]
struct Pair {
    own: String,
    target: String,
    /// Whether `SET NULL` would apply to it.
    is_cleared: bool,
    /// Whether the collations find only equal texts equal.
    is_exact: bool,
}

/// The reference that comes closest to a foreign key.
struct Fit {
    definition: ReferenceDefinition,
    /// Why it is not enforced, unless it is.
    weakness: Option<String>,
}

/// The foreign keys of some tables, each with its reference or the reason why it has none.
pub struct ForeignKeys(Vec<(ForeignKey, Result<Fit>)>);

impl ForeignKeys {
    pub async fn read(source: &Source, tables: &[&Table]) -> Result<Self> {
        let oids: Vec<_> = tables.iter().map(|table| table.shape.oid).collect();
        let mut all = Vec::new();
        for row in source.client.query(include_str!("references.sql"), &[&oids]).await? {
            let key: ForeignKey = serde_json::from_str(row.try_get(0)?)?;
            let fit = key.fit(tables);
            all.push((key, fit));
        }
        // The enforced ones come first, because a collection can have only so many.
        all.sort_by_key(|(_, fit)| !fit.as_ref().is_ok_and(|fit| fit.weakness.is_none()));
        Ok(Self(all))
    }

    fn of(&self, table: &Table) -> impl Iterator<Item = &(ForeignKey, Result<Fit>)> + use<'_> {
        let oid = table.shape.oid;
        self.0.iter().filter(move |(key, _)| key.table == oid)
    }

    /// Returns the table's lines of the plan, and corrects what `omissions` says about its foreign keys.
    pub(super) fn propose(&self, table: &Table, omissions: &mut Omissions) -> String {
        let (mut names, mut lines) = (BTreeSet::<String>::new(), String::new());
        for (key, fit) in self.of(table) {
            let Fit { definition, weakness } = match fit {
                Ok(fit) if names.len() < REFERENCES_MAX => fit,
                Ok(_) => {
                    omissions.explain(
                        &table.shape,
                        key.oid,
                        &format!("a collection has at most {REFERENCES_MAX} references"),
                    );
                    continue;
                }
                Err(reason) => {
                    omissions.explain(&table.shape, key.oid, &reason.to_string());
                    continue;
                }
            };
            let (field, to) = (definition.field.as_str(), definition.to.as_str());
            let wish = if matches!(field, "id" | "sort") { to } else { field.trim_end_matches("_id") };
            let name = free_name(wish, INDEX_NAME_BYTES_MAX, |name| names.contains(name));
            let action =
                definition.on_delete.map(|action| format!(", onDelete = \"{action}\"")).unwrap_or_default();
            let verb = if let Some(weakness) = weakness {
                omissions.explain(
                    &table.shape,
                    key.oid,
                    &format!("reference {name} only serves expand, because {weakness}"),
                );
                "does not enforce"
            } else {
                omissions.remove(key.oid);
                "enforces"
            };
            let (field, origin) = (toml::Value::from(field), key.name.replace(char::is_control, "?"));
            lines += &format!(
                "references.{name} = {{ field = {field}, to = \"{to}\"{action} }} # {verb} {origin}\n"
            );
            names.insert(name);
        }
        lines
    }

    /// The plan's references that a foreign key of the table fits, by name. Others could name the wrong documents.
    pub fn planned(&self, table: &Table) -> BTreeMap<String, ReferenceDefinition> {
        let mut planned = table.mapping.references.clone();
        planned.retain(|_, planned| {
            let mut fits = self.of(table).filter_map(|(_, fit)| fit.as_ref().ok());
            fits.any(|fit| fit.definition.field == planned.field && fit.definition.to == planned.to)
        });
        planned
    }

    /// Names the plan's references that [`Self::planned`] leaves out.
    pub(super) fn warnings(&self, table: &Table) -> Vec<String> {
        let (Table { collection, mapping, .. }, planned) = (table, self.planned(table));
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
        for (key, fit) in self.of(table) {
            if let Ok(Fit { definition, weakness: None }) = fit
                && table.mapping.references.values().any(|planned| planned == definition)
            {
                omissions.remove(key.oid);
            }
        }
    }
}

impl ForeignKey {
    fn fit(&self, tables: &[&Table]) -> Result<Fit> {
        let find = |oid: u32| tables.iter().copied().find(|table| table.shape.oid == oid);
        let (table, target) =
            find(self.table).zip(find(self.target)).context("its target is not migrated")?;
        // In the order of the target's key.
        let pairs =
            target.mapping.key.iter().map(|name| self.columns.iter().find(|pair| pair.target == *name));
        let pairs = pairs.collect::<Option<Vec<_>>>().filter(|pairs| pairs.len() == self.columns.len());
        let pairs = pairs.context("it does not refer to its target's key")?;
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
        let action = self.on_delete(table, &pairs);
        definition.on_delete = action.as_ref().ok().copied();
        Ok(Fit { definition, weakness: action.err().map(|reason| reason.to_string()) })
    }

    fn on_delete(&self, table: &Table, pairs: &[&Pair]) -> Result<OnDelete> {
        let key = &table.mapping.key;
        ensure!(
            pairs.first().map(|pair| &pair.own) == key.first(),
            "a row and its target have different ids, so they are not in one partition"
        );
        ensure!(self.is_valid, "it is NOT VALID");
        if self.action == 'n' {
            let mut cleared = pairs.iter().filter(|pair| pair.is_cleared);
            ensure!(!cleared.any(|pair| key.contains(&pair.own)), "SET NULL would clear a column of the key");
            return Ok(OnDelete::Unset);
        }
        ensure!(self.action != 'd', "Borough has no SET DEFAULT");
        Ok(if self.action == 'c' { OnDelete::Cascade } else { OnDelete::Restrict })
    }
}

/// The field that holds the target's id, or its sort key if it has one.
fn field<'a>(table: &'a Table, target: &Table, pairs: &[&'a Pair]) -> Result<&'a str> {
    let (mapping, is_sorted) = (&table.mapping, target.mapping.is_sorted());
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
    if let Some(spelling) = spelling(target.shape.column(&last.target)?, is_sorted) {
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
