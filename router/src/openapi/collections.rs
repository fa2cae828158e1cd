//! Calls on many documents: lists, batches, transactions.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{
    BatchGetRequest, BatchReply, BatchWriteRequest, Count, Page, Size, TransactRequest, TransactionOp,
};

use super::parameters::{
    Filter, Freshness, Full, Idempotency, InCollection, OfId, OrderBy, Paging, Session, SortRange, Timeout,
    View,
};
use super::problems::{BodyProblems, CallProblems, ConditionProblems, Problem, ReadProblems, WriteProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(
    list_documents,
    list_partition,
    batch_get,
    batch_write,
    transact,
    count_documents,
    get_collection_size,
    get_partition_size,
    run_transaction
))]
pub struct Routes;

/// List a collection in hash order, or query it through an index
#[utoipa::path(get, path = "/v1/{collection}", operation_id = "listDocuments", tag = "collections",
    params(InCollection, Paging, View, Full, Freshness, Session, Timeout, Filter, OrderBy),
    responses((status = 200, body = Page,
        description = "A page. Documents that exist for the whole listing appear exactly once, even while shards move."), ReadProblems, CallProblems))]
fn list_documents() {}

/// List the items of one id in a sorted collection, or query them through an index
#[utoipa::path(get, path = "/v1/{collection}/{id}:list", operation_id = "listPartition", tag = "partitions",
    params(InCollection, OfId, SortRange, Paging, View, Full, Freshness, Session, Timeout, Filter, OrderBy),
    responses((status = 200, description = "A page.", body = Page), ReadProblems, CallProblems))]
fn list_partition() {}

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
        {"add": {"id": "2", "add": {"visits": 1}}},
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

/// Count documents exactly
#[utoipa::path(get, path = "/v1/{collection}:count", operation_id = "countDocuments", tag = "collections",
    params(InCollection, Filter, Freshness, Session, Timeout),
    responses((status = 200, description = "The number of matching documents.", body = Count, example = json!({"count": 42})),
        (status = 409, response = Problem), ReadProblems, CallProblems))]
fn count_documents() {}

/// Get the size of a collection
#[utoipa::path(get, path = "/v1/{collection}:size", operation_id = "getCollectionSize", tag = "collections",
    params(InCollection, Freshness, Session, Timeout),
    responses((status = 200, description = "Its size, and its `maxBytes`.", body = Size, example = json!({"bytes": 4096, "maxBytes": 1_000_000})),
        (status = 409, response = Problem), ReadProblems, CallProblems))]
fn get_collection_size() {}

/// Get the size of one id's documents in a collection
#[utoipa::path(get, path = "/v1/{collection}/{id}:size", operation_id = "getPartitionSize", tag = "partitions",
    params(InCollection, OfId, Freshness, Session, Timeout),
    responses((status = 200, description = "Their size, and the collection's `maxPartitionBytes`.", body = Size, example = json!({"bytes": 512})),
        (status = 409, response = Problem), ReadProblems, CallProblems))]
fn get_partition_size() {}

/// Operations on different documents. Put the busiest document first.
#[derive(serde::Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TransactionRequest {
    #[schema(min_items = 1, max_items = 1000)]
    ops: Vec<TransactionOp>,
}

/// Change any documents atomically, or read them at one moment
#[utoipa::path(post, path = "/v1:transact", operation_id = "runTransaction", tag = "transactions",
    params(Idempotency, Session, Timeout),
    request_body(content = TransactionRequest, example = json!({"ops": [
        {"collection": "users", "id": "1", "add": {"balance": -10}, "atLeast": {"balance": 0}},
        {"collection": "users", "id": "2", "add": {"balance": 10}}
    ]})),
    responses((status = 200, description = "All operations were applied, or all documents were read.", body = BatchReply),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn run_transaction() {}
