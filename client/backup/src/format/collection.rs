//! Collections and indexes as a cut file defines them.

use std::collections::BTreeMap;

use borough_proto::rest::http_api::{self, IndexDefinition};
use borough_proto::wire;
use serde::{Deserialize, Serialize};

use super::Reference;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Collection {
    /// Its id in the chain's records. A collection that is deleted and created again gets another.
    pub id: u32,
    pub name: String,
    pub sort_key: bool,
    pub default_ttl_ms: Option<u64>,
    pub require_preconditions: bool,
    /// Ties idempotency keys to the collection that they were used on.
    #[serde(default)]
    incarnation: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_partition_bytes: Option<u64>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    rules: BTreeMap<String, String>,
    /// In the order of their names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    rules_defined_in: Vec<u32>,
    changes: Option<Images>,
    pub indexes: Vec<Index>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) references: Vec<Reference>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Index {
    pub name: String,
    pub definition: IndexDefinition,
    pub ready: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    defined_in: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    literal_paths: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Images {
    None,
    After,
    Both,
}

impl Index {
    fn new(info: &wire::IndexInfo) -> Self {
        let index = http_api::Index::from(info);
        Self {
            definition: index.definition().archived(),
            ready: index.is_ready(),
            name: index.name,
            defined_in: Some(info.defined_in).filter(|&format| format > 0),
            literal_paths: info.literal_paths,
        }
    }

    pub(crate) fn info(&self, collection: u32) -> wire::IndexInfo {
        let state = if self.ready { wire::IndexState::Ready } else { wire::IndexState::Building }.into();
        wire::IndexInfo {
            collection,
            name: self.name.clone(),
            state,
            defined_in: self.defined_in.unwrap_or(0),
            literal_paths: self.literal_paths,
            ..self.definition.clone().restored().into()
        }
    }
}

impl Collection {
    /// Its indexes and references, with the ids of the chain's records.
    pub(crate) fn definitions(&self) -> impl Iterator<Item = wire::IndexInfo> {
        let references = self.references.iter().map(|reference| reference.info(self.id, reference.target));
        self.indexes.iter().map(|index| index.info(self.id)).chain(references)
    }

    /// The newest data format that its indexes and references need, or that one of its definitions has recorded.
    pub(crate) fn data_format(&self) -> u32 {
        let defined =
            self.indexes.iter().filter_map(|index| index.defined_in).chain(self.rules_defined_in.clone());
        let formats = self.definitions().map(|info| info.format());
        formats.chain(defined).max().unwrap_or(0)
    }

    pub(crate) fn new(info: &wire::CollectionInfo, map: &wire::ClusterMap) -> Self {
        // No `..`: a new option must not be left out of backups.
        let wire::CollectionInfo {
            id,
            name,
            sort_key,
            default_ttl_ms,
            require_preconditions,
            incarnation,
            max_bytes,
            max_partition_bytes,
            rules,
        } = info.clone();
        let images = map.changes.as_ref().and_then(|settings| settings.get_collections(id));
        let changes = images.map(|images| match images {
            wire::Images::None => Images::None,
            wire::Images::After => Images::After,
            wire::Images::Both => Images::Both,
        });
        let own = map.indexes.iter().filter(|index| index.collection == id && !index.is_hidden());
        let references = own.clone().filter_map(|index| Reference::new(index, map)).collect();
        let indexes = own.filter(|index| index.reference.is_none()).map(Index::new).collect();
        Self {
            id,
            name,
            sort_key,
            default_ttl_ms,
            require_preconditions,
            incarnation,
            max_bytes,
            max_partition_bytes,
            rules: info.rules_by_name(),
            rules_defined_in: rules.map(|rules| rules.defined_in).unwrap_or_default(),
            changes,
            indexes,
            references,
        }
    }

    pub(crate) fn info(&self) -> wire::CollectionInfo {
        let Self { id, sort_key, default_ttl_ms, require_preconditions, incarnation, .. } = *self;
        wire::CollectionInfo {
            id,
            name: self.name.clone(),
            sort_key,
            default_ttl_ms,
            require_preconditions,
            incarnation,
            max_bytes: self.max_bytes,
            max_partition_bytes: self.max_partition_bytes,
            rules: (!self.rules.is_empty()).then(|| wire::Rules {
                defined_in: self.rules_defined_in.clone(),
                ..self.rules.clone().into()
            }),
        }
    }

    pub(crate) fn changes(&self) -> Option<wire::Images> {
        self.changes.map(|images| match images {
            Images::None => wire::Images::None,
            Images::After => wire::Images::After,
            Images::Both => wire::Images::Both,
        })
    }
}
