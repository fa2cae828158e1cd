//! Calls on many documents: lists, batches, transactions.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::http_api::{BatchGetRequest, BatchReply, BatchWriteRequest, Page, TransactRequest};

use super::parameters::{Freshness, Full, Idempotency, InCollection, OfId, Paging, Session, Timeout, View};
use super::problems::{BodyProblems, CallProblems, ConditionProblems, ReadProblems, WriteProblems};

/// List a collection in hash order
#[utoipa::path(get, path = "/v1/{collection}", operation_id = "listDocuments", tag = "collections",
    params(InCollection, Paging, View, Full, Freshness, Session, Timeout),
    responses((status = 200, body = Page,
        description = "A page. Documents that exist for the whole listing appear exactly once, even while shards move."), ReadProblems, CallProblems))]
fn list_documents() {}

/// Read up to 100 documents
#[utoipa::path(post, path = "/v1/{collection}:batchGet", operation_id = "batchGet", tag = "collections",
    params(InCollection, View, Full, Freshness, Session, Timeout),
    request_body(content = BatchGetRequest, example = json!({"ids": ["1", "2"]})),
    responses((status = 200, description = "One status per item, in request order.", body = BatchReply), BodyProblems, ReadProblems, CallProblems))]
fn batch_get() {}

/// Write up to 100 documents; each write succeeds or fails on its own
#[utoipa::path(post, path = "/v1/{collection}:batchWrite", operation_id = "batchWrite", tag = "collections",
    params(InCollection, Idempotency, Session, Timeout),
    request_body(content = BatchWriteRequest, example = json!({"writes": [
        {"put": {"id": "2", "document": {"name": "Grace"}, "ifAbsent": true}},
        {"patch": {"id": "2", "merge": {"city": "New York"}, "ttl": "3600s"}},
        {"delete": {"id": "2"}}
    ]})),
    responses((status = 200, description = "One status per item, in request order.", body = BatchReply), WriteProblems, BodyProblems, CallProblems))]
fn batch_write() {}

/// Run a transaction on documents that share an id
#[utoipa::path(post, path = "/v1/partitions/{id}:transact", operation_id = "transact", tag = "partitions",
    params(OfId, Idempotency, Session, Timeout),
    request_body(content = TransactRequest, example = json!({"ops": [
        {"collection": "users", "patch": {"lastOrder": "2026-01-31"}},
        {"collection": "orders", "sort": "2026-01-31", "put": {"total": 42}, "ifAbsent": true}
    ]})),
    responses((status = 200, description = "All operations were applied.", body = BatchReply), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn transact() {}
