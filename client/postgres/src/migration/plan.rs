//! The file that says which tables become which collections.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, anyhow, ensure};
use borough_proto::data::subscription;
use borough_proto::rest::http_api::{IndexDefinition, ReferenceDefinition, valid_collection_name};
use borough_proto::{limits, wire};
use borough_query::index::definition;
use serde::Deserialize;

use super::catalog::Column;
use crate::sql::TableName;

pub(super) const NAME_BYTES_MAX: usize = 20;
/// Starts a comment that names a feature. If the text of one changes, `status` names it as new for earlier plans.
pub(super) const OMITTED: &str = "Not carried over: ";

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Plan {
    pub name: String,
    pub from: String,
    /// Whether the cutover creates a subscription for each collection.
    pub way_back: bool,
    /// Whether event triggers watch schema changes.
    #[serde(default)]
    pub guard_schema: bool,
    /// Sequences that get a counter although none of the tables uses them.
    #[serde(default, rename = "sequences")]
    pub standalone_sequences: BTreeSet<TableName>,
    #[serde(default)]
    pub collections: BTreeMap<String, Mapping>,
}

/// How the rows of one table become documents.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mapping {
    pub table: TableName,
    pub key: Vec<String>,
    /// Number columns that are stored as strings.
    #[serde(default)]
    pub strings: BTreeSet<String>,
    /// From column to field.
    #[serde(default)]
    pub rename: BTreeMap<String, String>,
    #[serde(default)]
    pub indexes: BTreeMap<String, IndexDefinition>,
    /// They are created at the switch, because the copy writes rows in any order.
    #[serde(default)]
    pub references: BTreeMap<String, ReferenceDefinition>,
    /// The names of the constraints that become rules at the switch.
    #[serde(default)]
    pub rules: BTreeSet<String>,
    /// What the comments of its section list as not carried over.
    #[serde(skip)]
    pub(super) omitted: Vec<String>,
}

impl Plan {
    /// # Errors
    /// The first mistake that shows without a database. It quotes no line, because one may hold a password.
    pub fn parse(text: &str) -> Result<Self> {
        let mut plan: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            anyhow!("line {}: {}", before.split('\n').count(), error.message())
        })?;
        plan.read_comments(text);
        check_name(&plan.name)?;
        ensure!(!plan.collections.is_empty(), "the plan has no collections");
        ensure!(
            !plan.way_back || plan.collections.len() <= limits::SUBSCRIPTIONS_MAX,
            "way-back allows at most {} collections, because each needs a subscription, and the plan has {}. \
             Remove some, or set way-back = false",
            limits::SUBSCRIPTIONS_MAX,
            plan.collections.len()
        );
        let mut tables = BTreeSet::new();
        for (name, mapping) in &plan.collections {
            ensure!(
                !["partitions", Self::PROGRESS, &plan.sequences()].contains(&name.as_str()),
                "the name {name} is reserved"
            );
            ensure!(
                valid_collection_name(name) && subscription::valid_name(&plan.subscription(name)),
                "collection {name:?}: the name must match [a-z][a-z0-9_-]* and have at most {} bytes",
                collection_bytes_max(&plan.name)
            );
            ensure!(tables.insert(&mapping.table), "{} is listed twice", mapping.table);
            ensure!(
                mapping.rules.len() <= limits::RULES_MAX,
                "collection {name} can have at most {} rules",
                limits::RULES_MAX
            );
            mapping.checked_indexes().with_context(|| format!("collection {name}"))?;
        }
        plan.check_references()?;
        Ok(plan)
    }

    /// It skips those whose target was removed from the plan, because the cutover leaves them out.
    fn check_references(&self) -> Result<()> {
        let info = |((name, mapping), id): ((&String, &Mapping), u32)| wire::CollectionInfo {
            id,
            name: name.clone(),
            sort_key: mapping.is_sorted(),
            ..Default::default()
        };
        let collections: Vec<_> = self.collections.iter().zip(1..).map(info).collect();
        let mut map = wire::ClusterMap { collections: collections.clone(), ..Default::default() };
        for (source, mapping) in collections.iter().zip(self.collections.values()) {
            for (name, reference) in &mapping.references {
                let Some(target) = collections.iter().find(|target| target.name == reference.to) else {
                    continue;
                };
                let info = wire::IndexInfo::of_reference(name, reference, source, target);
                definition::check_reference(&map, &info)
                    .map_err(|invalid| anyhow!("collection {}: reference {name}: {invalid}", source.name))?;
                map.indexes.push(info);
            }
        }
        Ok(())
    }

    fn read_comments(&mut self, text: &str) {
        let mut collection = "";
        for line in text.lines().map(str::trim) {
            if let Some(header) = line.strip_prefix("[collections.") {
                collection = header.split([']', '.']).next().unwrap_or_default().trim_matches('"');
            } else if let Some(feature) = line.strip_prefix("# ").and_then(|rest| rest.strip_prefix(OMITTED))
                && let Some(mapping) = self.collections.get_mut(collection)
            {
                mapping.omitted.push(feature.to_owned());
            }
        }
    }

    /// The collection with a document for each migration.
    pub const PROGRESS: &str = "borough-migrations";

    /// The collection with a counter for each sequence.
    pub fn sequences(&self) -> String {
        format!("{}-sequences", self.name)
    }

    pub fn subscription(&self, collection: &str) -> String {
        format!("{}.{collection}", self.name)
    }
}

impl Mapping {
    pub(super) fn field<'a>(&'a self, column: &'a str) -> &'a str {
        self.rename.get(column).map_or(column, String::as_str)
    }

    /// Whether a comment lists the feature as not carried over, with or without a reason.
    pub(super) fn omits(&self, feature: &str) -> bool {
        let mut rests = self.omitted.iter().filter_map(|listed| listed.strip_prefix(feature));
        rests.any(|rest| rest.is_empty() || rest.starts_with(" ("))
    }

    pub fn is_sorted(&self) -> bool {
        self.key.len() > 1
    }

    /// Whether the column's field holds the key's text instead of its value.
    pub(super) fn is_text_id(&self, column: &Column) -> bool {
        self.field(&column.name) == "id" && !self.is_sorted() && !column.is_integer()
    }

    /// The lines of TOML that plans and sinks have in common.
    pub fn to_toml(&self) -> String {
        let (table, key) = (toml::Value::from(self.table.to_string()), toml::Value::from(self.key.clone()));
        let mut lines = format!("table = {table}\nkey = {key}\n");
        if !self.rename.is_empty() {
            lines += &format!("rename = {}\n", toml::Value::from(self.rename.clone()));
        }
        lines
    }

    pub(super) fn checked_indexes(&self) -> Result<Vec<wire::IndexInfo>> {
        let collection = wire::CollectionInfo { sort_key: self.is_sorted(), ..Default::default() };
        let mut map = wire::ClusterMap { collections: vec![collection], ..Default::default() };
        for (name, index) in &self.indexes {
            let info = wire::IndexInfo { name: name.clone(), ..index.clone().into() };
            definition::validate(&info, &map).map_err(|invalid| anyhow!("index {name}: {invalid}"))?;
            map.indexes.push(info);
        }
        Ok(map.indexes)
    }
}

/// Leaves room for the prefix of the subscription.
pub(super) fn collection_bytes_max(migration: &str) -> usize {
    limits::COLLECTION_NAME_BYTES_MAX - migration.len() - 1
}

pub(super) fn check_name(name: &str) -> Result<()> {
    ensure!(name != "partitions", "the name {name} is reserved");
    let valid = valid_collection_name(name) && !name.contains('-') && name.len() <= NAME_BYTES_MAX;
    ensure!(valid, "a migration's name must match [a-z][a-z0-9_]* and have at most {NAME_BYTES_MAX} bytes");
    Ok(())
}
