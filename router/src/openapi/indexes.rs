//! Calls on index definitions.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{DefinitionBatch, DefinitionResults, Index, IndexDefinition, IndexList};

use super::parameters::{AdminKey, DefinitionConditions, OfIndex, OfName, Timeout};
use super::problems::{BodyProblems, CallProblems, Problem, ReadProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(list_indexes, get_index, put_index, delete_index, change_definitions))]
pub struct Routes;

/// List a collection's indexes
#[utoipa::path(get, path = "/admin/v1/collections/{name}/indexes", operation_id = "listIndexes", tag = "admin",
    params(OfName, Timeout),
    responses((status = 200, description = "The indexes, oldest first.", body = IndexList), ReadProblems, CallProblems))]
fn list_indexes() {}

/// Show an index
#[utoipa::path(get, path = "/admin/v1/collections/{name}/indexes/{index}", operation_id = "getIndex", tag = "admin",
    params(OfName, OfIndex, Timeout),
    responses((status = 200, description = "Its definition and state.", body = Index), ReadProblems, CallProblems))]
fn get_index() {}

/// Create an index and build it in the background
///
/// On an empty collection, the response waits until the index is ready. Until then, a document of another type
/// or with a duplicate value may still be written, and blocks the build. `warnings` lists likely mistakes, and where the index disagrees with another one.
#[utoipa::path(put, path = "/admin/v1/collections/{name}/indexes/{index}", operation_id = "putIndex", tag = "admin",
    params(OfName, OfIndex, DefinitionConditions, AdminKey, Timeout),
    request_body(content = IndexDefinition, example = json!({"fields": [{"field": "email", "ignoreCase": true}], "unique": true})),
    responses((status = 202, description = "Created. `Location` names the operation that builds it.", body = Index),
        (status = 200, description = "It exists with this definition.", body = Index),
        (status = 409, response = Problem), BodyProblems, ReadProblems, (status = 412, response = Problem), CallProblems))]
fn put_index() {}

/// Delete an index
///
/// For a unique or global index, the response waits until every shard has stopped serving it.
#[utoipa::path(delete, path = "/admin/v1/collections/{name}/indexes/{index}", operation_id = "deleteIndex", tag = "admin",
    params(OfName, OfIndex, DefinitionConditions, AdminKey, Timeout),
    responses((status = 204, description = "Deleted."), ReadProblems, (status = 412, response = Problem), CallProblems))]
fn delete_index() {}

/// Change many collections, indexes and references at once
///
/// `borough apply` uses this, because each change of the catalog takes time in proportion to its size. The changes are made
/// in order, up to one that is refused, that needs a collection from the same request, or for which no time is left. Send
/// the rest again; an error is about the first change. It does not wait for builds. It needs data format 8.
#[utoipa::path(post, path = "/admin/v1/definitions:batchChange", operation_id = "changeDefinitions", tag = "admin", params(Timeout),
    request_body(content = DefinitionBatch, example = json!({"definitions": [
        {"createCollection": {"collection": "invoices", "options": {"sortKey": true}}},
        {"createCollection": {"collection": "receipts", "options": {}}}]})),
    responses((status = 200, description = "The changes that were made.", body = DefinitionResults),
        (status = 404, response = Problem), (status = 409, response = Problem), BodyProblems, CallProblems))]
fn change_definitions() {}
