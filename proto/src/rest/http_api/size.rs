//! The response of `:size`.

use serde::{Deserialize, Serialize};

use crate::wire;

/// The size of a collection or a partition, and its quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct Size {
    /// Bytes of the ids, sort keys and stored JSON of its documents.
    pub bytes: u64,
    /// Absent without a quota.
    #[cfg_attr(feature = "openapi", schema(value_type = u64, required = false))]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

impl Size {
    pub fn new(bytes: u64, info: &wire::CollectionInfo, of_partition: bool) -> Self {
        Self { bytes, max_bytes: if of_partition { info.max_partition_bytes } else { info.max_bytes } }
    }
}
