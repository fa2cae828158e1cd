//! Tokens and the cluster's security state.

#![expect(dead_code, reason = "only their descriptions are used")]

use borough_proto::rest::http_api::{CreatedToken, TokenList, TokenRequest, Whoami};

use super::parameters::{AdminKey, Collections, Expect, Timeout};
use super::problems::{BodyProblems, CallProblems, Problem};

#[derive(utoipa::OpenApi)]
#[openapi(paths(list, create, revoke, whoami, require, secure))]
pub struct Routes;

/// List tokens, without their secrets
#[utoipa::path(get, path = "/admin/v1/tokens", operation_id = "listTokens", tag = "admin", params(Timeout),
    responses((status = 200, description = "Tokens of the catalog and of this router's settings.", body = TokenList), CallProblems))]
fn list() {}

/// Create a token; its secret is returned only this once
#[utoipa::path(post, path = "/admin/v1/tokens", operation_id = "createToken", tag = "admin", params(AdminKey, Timeout),
    request_body(content = TokenRequest, example = json!({"name": "shop", "rights": ["read", "write"], "collections": ["orders"], "ttl": "90d"})),
    responses((status = 201, description = "Created.", body = CreatedToken), (status = 409, response = Problem), BodyProblems, CallProblems))]
fn create() {}

/// Revoke a token
#[utoipa::path(delete, path = "/admin/v1/tokens/{name}", operation_id = "revokeToken", tag = "admin",
    params(("name" = String, Path, description = "The token's name."), Expect, AdminKey, Timeout),
    responses((status = 204, description = "Revoked."), (status = 404, response = Problem), (status = 409, response = Problem), (status = 412, response = Problem), CallProblems))]
fn revoke() {}

/// Show the caller's name and grants; any valid token may ask
#[utoipa::path(get, path = "/admin/v1/whoami", operation_id = "whoami", tag = "admin", params(Collections, Timeout),
    responses((status = 200, description = "The caller.", body = Whoami), CallProblems))]
fn whoami() {}

/// Require tokens on every router, permanently
///
/// Must be sent with an admin token from the catalog.
#[utoipa::path(post, path = "/admin/v1/auth:require", operation_id = "requireTokens", tag = "admin", params(Timeout),
    responses((status = 204, description = "Tokens are required."), (status = 409, response = Problem), CallProblems))]
fn require() {}

/// Make the cluster guarded, permanently: require tokens and TLS
///
/// Must be sent with an admin token from the catalog, once every node requires TLS.
#[utoipa::path(post, path = "/admin/v1/cluster:secure", operation_id = "secureCluster", tag = "admin", params(Timeout),
    responses((status = 204, description = "The cluster is guarded."), (status = 409, response = Problem), CallProblems))]
fn secure() {}
