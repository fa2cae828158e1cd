//! The `changes` option of collections.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Collection;
use crate::{ClusterMap, wire};

/// Which versions of a document its change events carry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Images {
    /// Only the key.
    None,
    /// The document after the change.
    #[default]
    After,
    /// The document before and after the change.
    Both,
}

impl fmt::Display for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

impl FromStr for Images {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut all = [Self::None, Self::After, Self::Both].into_iter();
        all.find(|images| images.to_string() == text)
            .ok_or_else(|| format!("images must be none, after or both, not {text:?}"))
    }
}

impl From<Images> for wire::Images {
    fn from(images: Images) -> Self {
        match images {
            Images::None => Self::None,
            Images::After => Self::After,
            Images::Both => Self::Both,
        }
    }
}

impl From<wire::Images> for Images {
    fn from(images: wire::Images) -> Self {
        match images {
            wire::Images::None => Self::None,
            wire::Images::After => Self::After,
            wire::Images::Both => Self::Both,
        }
    }
}

/// How a collection's changes are recorded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ChangeOptions {
    pub images: Images,
}

impl From<Images> for ChangeOptions {
    fn from(images: Images) -> Self {
        Self { images }
    }
}

/// A collection with all of its options, including those that [`Collection`] lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct CollectionDetails {
    #[serde(flatten)]
    pub base: Collection,
    /// Absent unless changes are recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub changes: Option<ChangeOptions>,
    /// The quota of the whole collection, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// The quota of each of its partitions, if they have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_partition_bytes: Option<u64>,
    /// Conditions, by name, on the document that a write would store.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rules: BTreeMap<String, String>,
    /// It belongs to an unfinished restore, so requests to it get 503.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// Only in the response to a change: the likely mistakes in new rules.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl CollectionDetails {
    pub fn new(info: &wire::CollectionInfo, map: &ClusterMap) -> Self {
        Self {
            base: info.into(),
            changes: map.changes_of(info.id).map(|images| Images::from(images).into()),
            max_bytes: info.max_bytes,
            max_partition_bytes: info.max_partition_bytes,
            rules: info.rules_by_name(),
            restoring: map.restore_of(info.id).is_some_and(|restore| restore.standby.is_none()),
            warnings: Vec::new(),
        }
    }
}

impl From<Collection> for CollectionDetails {
    fn from(base: Collection) -> Self {
        Self {
            base,
            changes: None,
            max_bytes: None,
            max_partition_bytes: None,
            rules: BTreeMap::new(),
            restoring: false,
            warnings: Vec::new(),
        }
    }
}
