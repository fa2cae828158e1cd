//! Transactions and snapshots.

use borough_proto::http_api::TransactionOp;
use borough_proto::problem::FullProblem;
use borough_proto::wire;
use borough_proto::write::check_item;
use borough_proto::write::transaction::{Transaction, resolve_ids};

use super::batch::{blank, found};
use super::{Direct, Way};
use crate::error::Result;
use crate::transport::{BatchItem, BatchReply, Call, envelope};

impl Direct {
    pub async fn transact(
        &self,
        call: &Call,
        partition: Option<&str>,
        mut ops: Vec<TransactionOp>,
    ) -> Result<BatchReply> {
        let refused = |problem: FullProblem| call.refused(problem);
        let key = call.key();
        let body = key.as_ref().map(|_| envelope(call, "ops", &ops)).transpose()?;
        resolve_ids(&mut ops, partition).map_err(refused)?;
        let mut way = self.way(call).await?;
        if ops.iter().all(|op| op.get) {
            return Box::pin(way.snapshot(ops)).await;
        }
        for op in &ops {
            way.any_collection(&op.collection).await?;
        }
        let mut transaction =
            Transaction::new(&way.map, ops, partition, key.as_ref().zip(body.as_deref())).map_err(refused)?;
        let unit = std::mem::take(&mut transaction.unit);
        way.claim(unit.ops.first().map_or(0, |op| op.collection), transaction.claim.take()).await?;
        let replies = way.write_one(unit).await?.ops;
        let items = transaction.conclude(&way.forwarder.watch().map(), &replies);
        let items = items.map_err(|refused| call.refused(refused))?;
        Ok(BatchReply { items: items.into_iter().map(BatchItem::from).collect() })
    }
}

impl Way<'_> {
    async fn snapshot(&mut self, ops: Vec<TransactionOp>) -> Result<BatchReply> {
        let mut keys = Vec::with_capacity(ops.len());
        for op in ops {
            let (info, id) = (self.any_collection(&op.collection).await?, op.id.unwrap_or_default());
            check_item(&info, &id, op.sort.as_deref()).map_err(|problem| self.call.refused(problem))?;
            keys.push(wire::DocumentKey { collection: info.id, id, sort: op.sort });
        }
        let documents = self.reader().snapshot(&keys).await.map_err(|error| self.failed(error))?;
        let mut items = Vec::with_capacity(keys.len());
        for (key, document) in keys.into_iter().zip(documents) {
            let mut item = BatchItem { status: 404, ..blank(key.id, key.sort) };
            if let Some(document) = document {
                found(&mut item, document, self)?;
            }
            items.push(item);
        }
        Ok(BatchReply { items })
    }
}
