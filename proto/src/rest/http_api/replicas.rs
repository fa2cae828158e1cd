//! The JSON type of `POST /admin/v1/cluster:setReplicas`.

use serde::{Deserialize, Serialize};

/// A request to change the replication factor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct SetReplicas {
    /// The number of replicas of each shard.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 7))]
    pub replicas: u32,
}

impl SetReplicas {
    pub fn new(replicas: u32) -> Self {
        Self { replicas }
    }
}
