//! Transactions, snapshots, deletions in steps and writes by filter.

use borough_proto::rest::error::Problem;
use borough_proto::rest::http_api::{
    DeleteAllRequest, DeleteInStepsRequest, Deletion, StepwiseDeletion, TransactionOp, WriteManyReply,
    WriteManyRequest,
};
use borough_proto::wire;
use borough_query::writes::write::delete_all::{self, Scope};
use borough_query::writes::write::many::WriteMany;
use borough_query::writes::write::status::Named;
use borough_query::writes::write::transaction::{Transaction, resolve_ids};
use borough_query::writes::write::{check_item, in_steps};
use borough_reader::costly;

use super::batch::{blank, found};
use super::{Direct, Way, ops};
use crate::error::Result;
use crate::transport::{Action, BatchItem, BatchReply, Call, Key, WriteRule, envelope};

impl Direct {
    pub async fn transact(
        &self,
        call: &Call,
        partition: Option<&str>,
        mut ops: Vec<TransactionOp>,
    ) -> Result<BatchReply> {
        let refused = |problem: Problem| call.refused(problem);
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
        Ok(BatchReply { items: items.into_iter().map(ops::batch_item).collect() })
    }

    pub async fn delete_in_steps(
        &self,
        call: &Call,
        key: &Key,
        rule: &WriteRule,
        request: DeleteInStepsRequest,
    ) -> Result<StepwiseDeletion> {
        let mut way = self.way_to(call, Some(&key.id)).await?;
        let info = way.collection(&key.collection, key.sort.is_some()).await?;
        let unit = ops::write(key, &Action::Delete, rule)
            .and_then(|write| in_steps::unit(&info, write, call.key().as_ref(), request));
        let reply = way
            .write_one(unit.map_err(|problem| call.refused(problem))?)
            .await?
            .ops
            .pop()
            .unwrap_or_default();
        let named = Named::new(&key.collection, &key.id, key.sort.as_deref());
        in_steps::conclude(&way.forwarder.watch().map(), named, &reply)
            .map_err(|refused| call.refused(refused))
    }

    pub async fn write_many(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: &WriteManyRequest,
    ) -> Result<WriteManyReply> {
        let mut way = self.way_to(call, partition).await?;
        let info = way.any_collection(collection).await?;
        let planned = WriteMany::new(&way.map, info, partition, request.clone(), rand::random);
        let (write, step) = planned.map_err(|problem| call.refused(problem))?;
        if let Some(cursor) = step.cursor().filter(|_| step.batches.is_empty()) {
            way.plan(|map| write.plan(map, cursor).map(drop)).await?;
        }
        let reply = Box::pin(way.reader().write_many(&write, step, 0, false)).await;
        reply.map_err(|error| way.failed(error))?.map_err(|problem| call.refused(problem))
    }

    pub async fn delete_all(
        &self,
        call: &Call,
        collection: Option<&str>,
        id: &str,
        request: DeleteAllRequest,
    ) -> Result<Deletion> {
        let mut way = self.way_to(call, Some(id)).await?;
        let info = match collection {
            Some(name) => Some(way.any_collection(name).await?),
            None => None,
        };
        let scope = info.as_deref().map_or(Scope::All, Scope::Collection);
        let planned = delete_all::unit(&way.map, scope, id, call.key().as_ref(), request);
        let (_, unit) = planned.map_err(|problem| call.refused(problem))?;
        let reply = way.write_one(unit).await?.ops.pop().unwrap_or_default();
        delete_all::conclude(&way.forwarder.watch().map(), id, &reply)
            .map_err(|refused| call.refused(refused))
    }
}

impl Way<'_> {
    async fn snapshot(&mut self, ops: Vec<TransactionOp>) -> Result<BatchReply> {
        let mut keys = Vec::with_capacity(ops.len());
        for op in &ops {
            let (info, id) = (self.any_collection(&op.collection).await?, op.id.clone().unwrap_or_default());
            check_item(&info, &id, op.sort.as_deref()).map_err(|problem| self.call.refused(problem))?;
            keys.push(wire::DocumentKey { collection: info.id, id, sort: op.sort.clone() });
        }
        let documents = self.reader().snapshot(&keys).await.map_err(|error| self.failed(error))?;
        let tested = costly::test_reads(&self.map, &ops, &documents, self.until).await;
        tested.map_err(|error| self.failed(error))?.map_err(|refused| self.call.refused(refused))?;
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
