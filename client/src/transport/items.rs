//! The items of batches and transactions. Their public counterparts in `http_api` are exhaustive and lack newer members.

use borough_proto::error::Problem;
use serde::Deserialize;

use crate::document::Json;

#[derive(Deserialize)]
pub(crate) struct BatchReply {
    pub items: Vec<BatchItem>,
}

#[derive(Deserialize)]
pub(crate) struct BatchItem {
    pub id: String,
    pub sort: Option<String>,
    pub status: u16,
    pub etag: Option<String>,
    pub document: Option<Json>,
    pub expanded: Option<Json>,
    pub problem: Option<Problem>,
}
