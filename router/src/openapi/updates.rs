//! `:update`, `:deleteAll`, `:deleteInSteps` and the writes by filter.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{
    BatchUpdate, DeleteAllRequest, DeleteInStepsRequest, Deletion, StepwiseDeletion, UpdateRequest,
    WriteManyReply, WriteManyRequest,
};
use borough_proto::rest::openapi::Document;

use super::parameters::{
    Conditions, Idempotency, InCollection, Minimal, NewTtl, OfId, OfSort, Session, Timeout,
};
use super::problems::{BodyProblems, CallProblems, ConditionProblems, Problem, WriteProblems};

#[derive(utoipa::OpenApi)]
#[openapi(
    paths(
        update_document,
        update_item,
        delete_all,
        delete_partition,
        delete_document_in_steps,
        delete_item_in_steps,
        update_many,
        update_many_items,
        delete_many,
        delete_many_items
    ),
    components(schemas(BatchUpdate))
)]
pub struct Routes;

/// Makes the bodies of deletions optional. An `Option` in their description would also allow `null`.
pub(super) fn allow_empty_bodies(api: &mut serde_json::Value) {
    let paths = api.get_mut("paths").and_then(serde_json::Value::as_object_mut).into_iter().flatten();
    for (_, item) in paths.filter(|(path, _)| path.contains(":delete") && !path.ends_with("Many")) {
        if let Some(required) = item.pointer_mut("/post/requestBody/required") {
            *required = false.into();
        }
    }
}

/// Change fields, counters and arrays of a document atomically, or create it
#[utoipa::path(post, path = "/v1/{collection}/{id}:update", operation_id = "updateDocument", tag = "documents",
    params(InCollection, OfId, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content = UpdateRequest, example = json!({"add": {"hits": 1}, "atMost": {"hits": 10}, "orCreate": {"ttl": "60s"}})),
    responses((status = 200, description = "The updated document.", body = Document), (status = 201, description = "Created.", body = Document),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn update_document() {}

/// Change fields, counters and arrays of an item atomically, or create it
#[utoipa::path(post, path = "/v1/{collection}/{id}/{sort}:update", operation_id = "updateItem", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, NewTtl, Minimal, Idempotency, Session, Timeout),
    request_body(content = UpdateRequest, example = json!({"addToSet": {"tags": ["rust"]}, "orCreate": {}})),
    responses((status = 200, description = "The updated item.", body = Document), (status = 201, description = "Created.", body = Document),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn update_item() {}

/// Delete the documents of one id in a collection
#[utoipa::path(post, path = "/v1/{collection}/{id}:deleteAll", operation_id = "deleteAll", tag = "partitions",
    params(InCollection, OfId, Idempotency, Session, Timeout),
    request_body(content = DeleteAllRequest, example = json!({"erase": false})),
    responses((status = 200, description = "One step was applied. Repeat until `done`, each time with a new idempotency key.", body = Deletion),
        (status = 428, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn delete_all() {}

/// Delete the documents of one id in every collection
///
/// Those of unsorted collections go last, so that an interrupted deletion can be found by them.
#[utoipa::path(post, path = "/v1/partitions/{id}:deleteAll", operation_id = "deletePartition", tag = "partitions",
    params(OfId, Idempotency, Session, Timeout),
    request_body(content = DeleteAllRequest, example = json!({"erase": false})),
    responses((status = 200, description = "One step was applied. Repeat until `done`, each time with a new idempotency key.", body = Deletion),
        (status = 428, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn delete_partition() {}

/// Delete a document with a cascade of any size
///
/// The document goes last, and no step leaves a dangling reference. A step can change its ETag, so compare that only in the
/// first. If it is missing, the response is `done`.
#[utoipa::path(post, path = "/v1/{collection}/{id}:deleteInSteps", operation_id = "deleteDocumentInSteps", tag = "documents",
    params(InCollection, OfId, Conditions, Idempotency, Session, Timeout),
    request_body(content = DeleteInStepsRequest, example = json!({"skipCheck": false})),
    responses((status = 200, description = "One step was applied. Repeat until `done`, each time with a new idempotency key.", body = StepwiseDeletion),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn delete_document_in_steps() {}

/// Delete an item with a cascade of any size
///
/// The item goes last, and no step leaves a dangling reference. A step can change its ETag, so compare that only in the
/// first. If it is missing, the response is `done`.
#[utoipa::path(post, path = "/v1/{collection}/{id}/{sort}:deleteInSteps", operation_id = "deleteItemInSteps", tag = "documents",
    params(InCollection, OfId, OfSort, Conditions, Idempotency, Session, Timeout),
    request_body(content = DeleteInStepsRequest, example = json!({"skipCheck": false})),
    responses((status = 200, description = "One step was applied. Repeat until `done`, each time with a new idempotency key.", body = StepwiseDeletion),
        ConditionProblems, WriteProblems, BodyProblems, CallProblems))]
fn delete_item_in_steps() {}

/// Update all documents that match a filter
///
/// It is not atomic, and needs the rights `read` and `write`. Repeat the request with each of the response's `steps`. A step is
/// safe to retry for an hour. So is a first request with an idempotency key, which only finds the matches.
#[utoipa::path(post, path = "/v1/{collection}:updateMany", operation_id = "updateMany", tag = "documents",
    params(InCollection, Idempotency, Session, Timeout),
    request_body(content = WriteManyRequest, example = json!({"filter": "status = \"open\"", "scan": true, "update": {"set": {"status": "closed"}}})),
    responses((status = 200, description = "What this request has changed, and the steps that are left.", body = WriteManyReply),
        (status = 412, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn update_many() {}

/// Update all items of one id that match a filter
///
/// It is not atomic, and needs the rights `read` and `write`. Repeat the request with each of the response's `steps`. A step is
/// safe to retry for an hour. So is a first request with an idempotency key, which only finds the matches.
#[utoipa::path(post, path = "/v1/{collection}/{id}:updateMany", operation_id = "updateManyItems", tag = "partitions",
    params(InCollection, OfId, Idempotency, Session, Timeout),
    request_body(content = WriteManyRequest, example = json!({"filter": "read = false", "scan": true, "update": {"set": {"read": true}}})),
    responses((status = 200, description = "What this request has changed, and the steps that are left.", body = WriteManyReply),
        (status = 412, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn update_many_items() {}

/// A deletion of all documents that match a filter.
#[derive(serde::Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
struct DeleteManyRequest {
    /// As in `:query`. Without it, the request needs a partition or `scan`.
    #[schema(nullable = false, max_length = 65536)]
    filter: Option<String>,
    /// In a partition: only items from this sort key on.
    #[schema(nullable = false, max_length = 1024)]
    start: Option<String>,
    /// In a partition: only items before this sort key.
    #[schema(nullable = false, max_length = 1024)]
    end: Option<String>,
    /// Reads the whole collection instead of an index.
    #[schema(nullable = false)]
    scan: Option<bool>,
    /// `false` deletes even if the filter is likely to be mistaken.
    #[schema(nullable = false)]
    strict: Option<bool>,
    /// One of the `steps` of an earlier response. The other members must be the same as in that request.
    #[schema(nullable = false)]
    step: Option<String>,
}

/// Delete all documents that match a filter
///
/// It is not atomic, and needs the rights `read` and `write`. Repeat the request with each of the response's `steps`. A step is
/// safe to retry for an hour. So is a first request with an idempotency key, which only finds the matches.
#[utoipa::path(post, path = "/v1/{collection}:deleteMany", operation_id = "deleteMany", tag = "documents",
    params(InCollection, Idempotency, Session, Timeout),
    request_body(content = DeleteManyRequest, example = json!({"filter": "name = \"Grace\"", "scan": true})),
    responses((status = 200, description = "What this request has changed, and the steps that are left.", body = WriteManyReply),
        (status = 412, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn delete_many() {}

/// Delete all items of one id that match a filter
///
/// It is not atomic, and needs the rights `read` and `write`. Repeat the request with each of the response's `steps`. A step is
/// safe to retry for an hour. So is a first request with an idempotency key, which only finds the matches.
#[utoipa::path(post, path = "/v1/{collection}/{id}:deleteMany", operation_id = "deleteManyItems", tag = "partitions",
    params(InCollection, OfId, Idempotency, Session, Timeout),
    request_body(content = DeleteManyRequest, example = json!({"filter": "name = \"Grace\"", "scan": true})),
    responses((status = 200, description = "What this request has changed, and the steps that are left.", body = WriteManyReply),
        (status = 412, response = Problem), WriteProblems, BodyProblems, CallProblems))]
fn delete_many_items() {}
