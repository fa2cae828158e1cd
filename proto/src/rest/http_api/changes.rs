//! The `changes` option of collections.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::wire;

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
