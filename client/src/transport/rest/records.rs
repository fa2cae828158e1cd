//! Batch requests that carry records. Only routers serve them.

use borough_proto::limits::BATCH_ITEMS_MAX;
use borough_proto::rest::error::Outcome;
use borough_proto::rest::http_api::{BatchGetRequest, BatchKey};

use super::{Method, Rest, decoded, read};
use crate::error::{Error, Result};
use crate::request::encode;
use crate::transport::{BatchOp, BatchReply, Call, check_collection, check_items, check_reply};

impl Rest {
    pub async fn get_records(&self, call: &Call, collection: &str, ids: Vec<BatchKey>) -> Result<BatchReply> {
        let count = ids.len();
        check_collection(&call.operation, collection)?;
        check_items(call, count, BATCH_ITEMS_MAX)?;
        let body = encode(&call.operation, &BatchGetRequest { ids })?;
        let out = read(call, Method::POST, format!("/v1/{collection}:batchGet?full=true")).json(body);
        let reply: BatchReply = decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)?;
        if reply.items.len() != count {
            let source = serde::de::Error::invalid_length(reply.items.len(), &"one item for each key");
            return Err(Error::decode::<BatchReply>(&call.operation, Outcome::NotApplied, source));
        }
        Ok(reply)
    }

    pub async fn write_records(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<BatchOp>,
    ) -> Result<BatchReply> {
        let count = writes.len();
        check_collection(&call.operation, collection)?;
        check_items(call, count, BATCH_ITEMS_MAX)?;
        let _writing = call.writing_batch(collection, &writes);
        check_reply(call, count, self.batch_write(call, collection, writes).await?)
    }
}
