//! The JSON type of `POST /admin/v1/cluster:upgrade`.

use serde::{Deserialize, Serialize};

/// The cluster's data format before and after the request. They are equal if there was nothing to do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct FormatUpgrade {
    pub previous_format: u32,
    pub format: u32,
}
