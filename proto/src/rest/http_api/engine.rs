//! The JSON types of `POST /admin/v1/cluster:setEngine`.

use serde::{Deserialize, Serialize};

use crate::wire;

/// What keeps a node's documents on its disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum StorageEngine {
    Sled,
    Fjall,
}

impl StorageEngine {
    /// `sled` or `fjall`.
    pub fn name(self) -> &'static str {
        wire::StorageEngine::from(self).name()
    }

    pub fn named(name: &str) -> Option<Self> {
        [Self::Sled, Self::Fjall].into_iter().find(|engine| engine.name() == name)
    }
}

impl From<StorageEngine> for wire::StorageEngine {
    fn from(engine: StorageEngine) -> Self {
        match engine {
            StorageEngine::Sled => Self::Sled,
            StorageEngine::Fjall => Self::Fjall,
        }
    }
}

impl wire::StorageEngine {
    /// `sled`, `fjall` or `unknown`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::Fjall => "fjall",
            Self::Unspecified => "unknown",
        }
    }
}

/// A request to convert every node to a storage engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SetEngine {
    pub engine: StorageEngine,
}

impl SetEngine {
    pub fn new(engine: StorageEngine) -> Self {
        Self { engine }
    }
}
