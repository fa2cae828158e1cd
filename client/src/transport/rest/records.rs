//! Batch requests that carry records. Only routers serve them.

use borough_proto::error::{Outcome, Problem};
use borough_proto::http_api::{BatchGetRequest, BatchKey, BatchReply, BatchRestore, BatchWrite, Record};
use serde::{Deserialize, Serialize};

use super::{Method, Outgoing, Rest, body, decoded, read};
use crate::error::{Error, Result};
use crate::transport::{Call, check_collection, check_items, check_reply};

/// Any write of a batch. [`BatchWrite`] is public and exhaustive, so it cannot gain a variant.
#[derive(Serialize)]
#[serde(untagged)]
pub(crate) enum AnyWrite {
    Plain(BatchWrite),
    Restore { restore: BatchRestore },
}

impl AnyWrite {
    pub fn plain(self) -> Option<BatchWrite> {
        match self {
            Self::Plain(write) => Some(write),
            Self::Restore { .. } => None,
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct RecordItem {
    pub status: u16,
    pub record: Option<Record>,
    pub problem: Option<Box<Problem>>,
}

impl Rest {
    pub async fn get_records(
        &self,
        call: &Call,
        collection: &str,
        ids: Vec<BatchKey>,
    ) -> Result<Vec<RecordItem>> {
        #[derive(Deserialize)]
        struct Reply {
            items: Vec<RecordItem>,
        }
        let count = ids.len();
        check_collection(&call.operation, collection)?;
        check_items(call, count)?;
        let body = body(&call.operation, &BatchGetRequest { ids })?;
        let out = read(call, Method::POST, format!("/v1/{collection}:batchGet?full=true")).json(body);
        let Reply { items } = decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)?;
        if items.len() != count {
            let source = serde::de::Error::invalid_length(items.len(), &"one item for each key");
            return Err(Error::decode::<Reply>(&call.operation, Outcome::NotApplied, source));
        }
        Ok(items)
    }

    pub async fn write_records(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<AnyWrite>,
    ) -> Result<BatchReply> {
        #[derive(Serialize)]
        struct Request {
            writes: Vec<AnyWrite>,
        }
        let count = writes.len();
        check_collection(&call.operation, collection)?;
        check_items(call, count)?;
        let body = body(&call.operation, &Request { writes })?;
        let out = Outgoing::write(Method::POST, format!("/v1/{collection}:batchWrite")).json(body);
        check_reply(call, count, decoded(call, &self.exchange(call, &out).await?, Outcome::Unknown)?)
    }
}
