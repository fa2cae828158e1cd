//! Calls on one document, item or partition.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::AddRequest;
use borough_proto::rest::openapi::Document;

use super::parameters::{
    Conditions, Expand, Filter, Freshness, Full, Idempotency, InCollection, Minimal, NewTtl, OfId, OfSort,
    OrderBy, Paging, RefreshAhead, Session, SortRange, Timeout, Ttl, View,
};
use super::problems::{BodyProblems, CallProblems, ConditionProblems, Problem, ReadProblems, WriteProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(
    create_document,
    get_document,
    put_document,
    patch_document,
    delete_document,
    get_item,
    put_item,
    patch_item,
    delete_item,
    add_to_document,
    add_to_item,
))]
pub struct Routes;

/// Create a document under its own id or a generated one (UUIDv7)
#[utoipa::path(post, path = "/v1/{collection}", operation_id = "createDocument", tag = "documents",
    params(InCollection, Ttl, Minimal, Idempotency, Session, Timeout),
    request_body(content = Document, example = json!({"name": "Ada"})),
    responses((status = 201, description = "Created.", body = Document), (status = 409, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn create_document() {}

/// Read a document
///
/// In a sorted collection it returns a `Page` of the partition, like `listPartition`. The parameters of pages apply only there.
#[utoipa::path(get, path = "/v1/{collection}/{id}", operation_id = "getDocument", tag = "documents",
    params(InCollection, OfId, Conditions, View, RefreshAhead, Expand, SortRange, Paging, Full, Freshness, Session, Timeout, Filter, OrderBy),
    responses((status = 200, description = "The document.", body = Document),
        (status = 304, description = "Not modified."), (status = 412, response = Problem), ReadProblems, CallProblems))]
fn get_document() {}

/// Create or replace a document
#[utoipa::path(put, path = "/v1/{collection}/{id}", operation_id = "putDocument", tag = "documents",
    params(InCollection, OfId, Conditions, Ttl, Minimal, Idempotency, Session, Timeout),
    request_body(content = Document, example = json!({"name": "Ada"})),
    responses((status = 200, description = "Replaced.", body = Document), (status = 201, description = "Created.", body = Document),
        (status = 405, response = Problem), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn put_document() {}

/// Merge into a document (RFC 7396)
#[utoipa::path(patch, path = "/v1/{collection}/{id}", operation_id = "patchDocument", tag = "documents",
    params(InCollection, OfId, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content((Document = "application/merge-patch+json", example = json!({"city": "London", "phone": null})),
        (Document = "application/json", example = json!({"city": "London", "phone": null})))),
    responses((status = 200, description = "The document after the merge.", body = Document),
        (status = 405, response = Problem), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn patch_document() {}

/// Delete a document
#[utoipa::path(delete, path = "/v1/{collection}/{id}", operation_id = "deleteDocument", tag = "documents",
    params(InCollection, OfId, Conditions, Idempotency, Session, Timeout),
    responses((status = 204, description = "Deleted."), (status = 405, response = Problem), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn delete_document() {}

/// Read an item of a sorted collection
#[utoipa::path(get, path = "/v1/{collection}/{id}/{sort}", operation_id = "getItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, View, RefreshAhead, Expand, Freshness, Session, Timeout),
    responses((status = 200, description = "The item.", body = Document),
        (status = 304, description = "Not modified."), (status = 412, response = Problem), ReadProblems, CallProblems))]
fn get_item() {}

/// Create or replace an item
#[utoipa::path(put, path = "/v1/{collection}/{id}/{sort}", operation_id = "putItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, Ttl, Minimal, Idempotency, Session, Timeout),
    request_body(content = Document, example = json!({"name": "Ada"})),
    responses((status = 200, description = "Replaced.", body = Document), (status = 201, description = "Created.", body = Document),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn put_item() {}

/// Merge into an item (RFC 7396)
#[utoipa::path(patch, path = "/v1/{collection}/{id}/{sort}", operation_id = "patchItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content((Document = "application/merge-patch+json", example = json!({"city": "London", "phone": null})),
        (Document = "application/json", example = json!({"city": "London", "phone": null})))),
    responses((status = 200, description = "The item after the merge.", body = Document), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn patch_item() {}

/// Delete an item
#[utoipa::path(delete, path = "/v1/{collection}/{id}/{sort}", operation_id = "deleteItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, Idempotency, Session, Timeout),
    responses((status = 204, description = "Deleted."), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn delete_item() {}

/// Add to numbers in a document atomically, within optional bounds
#[utoipa::path(post, path = "/v1/{collection}/{id}:add", operation_id = "addToDocument", tag = "documents",
    params(InCollection, OfId, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content = AddRequest, example = json!({"add": {"logins": 1}, "atMost": {"logins": 5}})),
    responses((status = 200, description = "The updated document.", body = Document), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn add_to_document() {}

/// Add to numbers in an item atomically, within optional bounds
#[utoipa::path(post, path = "/v1/{collection}/{id}/{sort}:add", operation_id = "addToItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content = AddRequest, example = json!({"add": {"logins": 1}, "atMost": {"logins": 5}})),
    responses((status = 200, description = "The updated item.", body = Document), ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn add_to_item() {}
