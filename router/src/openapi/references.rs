//! Calls on the definitions of references.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{Reference, ReferenceDefinition, ReferenceList};

use super::parameters::{AdminKey, DefinitionConditions, OfName, OfReference, Timeout};
use super::problems::{BodyProblems, CallProblems, Problem, ReadProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(list_references, get_reference, put_reference, delete_reference))]
pub struct Routes;

/// List a collection's references
#[utoipa::path(get, path = "/admin/v1/collections/{name}/references", operation_id = "listReferences", tag = "admin",
    params(OfName, Timeout),
    responses((status = 200, description = "The references, oldest first.", body = ReferenceList), ReadProblems, CallProblems))]
fn list_references() {}

/// Show a reference
#[utoipa::path(get, path = "/admin/v1/collections/{name}/references/{reference}", operation_id = "getReference", tag = "admin",
    params(OfName, OfReference, Timeout),
    responses((status = 200, description = "Its definition and state.", body = Reference), ReadProblems, CallProblems))]
fn get_reference() {}

/// Declare a reference, and optionally enforce it
///
/// `onDelete` needs a sorted target or the field `id`, and a target without a TTL. The reference binds new writes at once. Its
/// state is `checking` until an operation has found no orphans among the existing documents; on an empty collection, the
/// response waits for that. Deleting a target needs the right to write every collection that its cascades and unsets can reach.
///
/// An existing reference can get another `onDelete` or `enforceAtOnce`, without a new check. The
/// response waits until every shard has the change. Any other difference gets 409.
#[utoipa::path(put, path = "/admin/v1/collections/{name}/references/{reference}", operation_id = "putReference", tag = "admin",
    params(OfName, OfReference, DefinitionConditions, AdminKey, Timeout),
    request_body(content = ReferenceDefinition, example = json!({"field": "customer", "to": "users"})),
    responses((status = 202, description = "Created. With `onDelete`, `Location` names the operation that checks it.", body = Reference),
        (status = 200, description = "It existed, and now has this definition.", body = Reference),
        (status = 409, response = Problem), BodyProblems, ReadProblems, (status = 412, response = Problem), CallProblems))]
fn put_reference() {}

/// Delete a reference
///
/// No document changes.
#[utoipa::path(delete, path = "/admin/v1/collections/{name}/references/{reference}", operation_id = "deleteReference", tag = "admin",
    params(OfName, OfReference, DefinitionConditions, AdminKey, Timeout),
    responses((status = 204, description = "Deleted."), ReadProblems, (status = 412, response = Problem), CallProblems))]
fn delete_reference() {}
