//! Queries with a body, and reads across collections.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{
    AggregateReply, AggregateRequest, BatchGetKeysRequest, BatchReply, QueryPage, QueryRequest,
};

use super::parameters::{AnyOrder, Freshness, InCollection, OfId, Session, Timeout};
use super::problems::{BodyProblems, CallProblems, Problem, ReadProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(query_documents, query_partition, aggregate_documents, aggregate_partition, batch_get_keys))]
pub struct Routes;

/// Query a collection with any filter
#[utoipa::path(post, path = "/v1/{collection}:query", operation_id = "queryDocuments", tag = "collections",
    params(InCollection, AnyOrder, Freshness, Session, Timeout),
    request_body(content = QueryRequest, example = json!({
        "filter": "city IN (\"London\", \"Paris\") AND retired != true", "scan": true, "fields": ["name"], "totalSize": true
    })),
    responses((status = 200, description = "A page of the matches. Continue until there is no `nextPageToken`.", body = QueryPage),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn query_documents() {}

/// Query the items of one id with any filter
#[utoipa::path(post, path = "/v1/{collection}/{id}:query", operation_id = "queryPartition", tag = "partitions",
    params(InCollection, OfId, Freshness, Session, Timeout),
    request_body(content = QueryRequest, example = json!({"filter": "total > 10", "orderBy": "sort desc", "pageSize": 20})),
    responses((status = 200, description = "A page of the matches. Continue until there is no `nextPageToken`.", body = QueryPage),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn query_partition() {}

/// Count, add up and compare the documents of a collection, by group
#[utoipa::path(post, path = "/v1/{collection}:aggregate", operation_id = "aggregateDocuments", tag = "collections",
    params(InCollection, Freshness, Session, Timeout),
    request_body(content = AggregateRequest, example = json!({
        "groupBy": ["city"], "select": {"people": {"count": true}, "meanAge": {"avg": "age"}},
        "orderBy": "people desc", "limit": 10
    })),
    responses((status = 200, description = "Up to 10,000 groups.", body = AggregateReply),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn aggregate_documents() {}

/// Count, add up and compare the items of one id, by group
#[utoipa::path(post, path = "/v1/{collection}/{id}:aggregate", operation_id = "aggregatePartition", tag = "partitions",
    params(InCollection, OfId, Freshness, Session, Timeout),
    request_body(content = AggregateRequest, example = json!({"select": {"spent": {"sum": "total"}}})),
    responses((status = 200, description = "Up to 10,000 groups.", body = AggregateReply),
        (status = 409, response = Problem), BodyProblems, ReadProblems, CallProblems))]
fn aggregate_partition() {}

/// Read up to 100 documents of any collections
#[utoipa::path(post, path = "/v1:batchGet", operation_id = "batchGetAcrossCollections", tag = "collections",
    params(Freshness, Session, Timeout),
    request_body(content = BatchGetKeysRequest, example = json!({"keys": [
        {"collection": "users", "id": "1", "fields": ["name"]},
        {"collection": "orders", "id": "1", "sort": "2026-01-31"}
    ]})),
    responses((status = 200, description = "One status per item, in request order.", body = BatchReply), BodyProblems, ReadProblems, CallProblems))]
fn batch_get_keys() {}
