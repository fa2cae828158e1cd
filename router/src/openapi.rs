//! `/openapi.json` (OpenAPI 3.1) and `/docs`, which serves its own assets and needs no network.
//!
//! Derived from the types of the API and from one function without a body for each call. They are not the handlers: ids hold any
//! character and custom methods hang on a raw `:`, so requests are not matched by a routing table that a derived
//! description could follow. A test asks the router for every path and method.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use axum::routing::get;
use borough_net::listen::lobby::SharedBody;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api;
use bytes::Bytes;
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use http::{HeaderValue, StatusCode};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{ObjectBuilder, Ref, RefOr, Schema};
use utoipa::{Modify, OpenApi, PartialSchema as _};

use self::headers::Headers;
use crate::app::App;
use crate::http::refusal::Refusal;

mod admin;
mod collections;
mod documents;
mod generators;
mod headers;
mod indexes;
mod parameters;
mod problems;
mod queries;
mod references;
mod subscriptions;
mod tokens;
mod updates;
mod watch;

/// Keeps the reader from contacting another host, whatever its next version tries. Its logo has an inline style.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; connect-src 'self'; \
    img-src 'self' data:; base-uri 'none'; form-action 'none'";

/// Serves the description and its reader.
pub fn router() -> Router<Arc<App>> {
    // All responses share these bytes.
    let json = ([(CONTENT_TYPE, "application/json")], Bytes::from(description().to_string()));
    pages().route("/openapi.json", get(json)).layer(from_fn(as_every_answer))
}

#[cfg(feature = "api-docs")]
fn pages() -> Router<Arc<App>> {
    use utoipa_swagger_ui::{Config, SwaggerUi};

    // By default, the page sends its URL to a validator on the internet.
    let config = Config::from("/openapi.json").validator_url("none");
    SwaggerUi::new("/docs").config(config).into()
}

#[cfg(not(feature = "api-docs"))]
fn pages() -> Router<Arc<App>> {
    let missing = borough_proto::health::build_info::missing_feature("interactive API reference", "api-docs");
    let notice = get(format!("The API is described at /openapi.json, but {missing}.\n"));
    Router::new().route("/docs", notice.clone()).route("/docs/", notice)
}

/// Makes those of these answers problems that are refusals, as all others are, and adds the [`POLICY`].
async fn as_every_answer(request: Request, next: Next) -> Response {
    let path = request.uri().path().to_owned();
    let mut response = next.run(request).await;
    if response.status() == StatusCode::METHOD_NOT_ALLOWED {
        response = Refusal::method("GET, HEAD", "this resource is read-only").into_response();
    } else if response.status().is_client_error() || response.status().is_server_error() {
        response = Refusal::new(ProblemType::NotFound, format!("unknown page {path:?}")).into_response();
    } else {
        response.extensions_mut().insert(SharedBody);
    }
    response.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    response
}

fn description() -> serde_json::Value {
    let mut api = Description::openapi();
    for routes in [
        collections::Routes::openapi(),
        documents::Routes::openapi(),
        updates::Routes::openapi(),
        queries::Routes::openapi(),
        watch::Routes::openapi(),
        indexes::Routes::openapi(),
        references::Routes::openapi(),
        subscriptions::Routes::openapi(),
        admin::Routes::openapi(),
        tokens::Routes::openapi(),
    ] {
        api.merge(routes);
    }
    for modifier in [&Headers as &dyn Modify, &AddedMembers, &Tokens] {
        modifier.modify(&mut api);
    }
    let mut api = serde_json::to_value(api).unwrap_or_default();
    updates::allow_empty_bodies(&mut api);
    generators::adapt(&mut api);
    api
}

/// What the routes have in common.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Borough",
        description = "A sharded, replicated JSON document store with a built-in cache. Reads are linearizable unless the \
            request allows stale data. Errors are application/problem+json, and their `outcome` says whether a write took effect. \
            Every `GET` route also supports `HEAD`. Only documents and items have ETags. Malformed HTTP (400), URLs over 64 KiB \
            (414) and more than 100 headers or about 400 KiB of headers (431) are rejected with a new request id, and the \
            connection is closed. If tokens are required, reads need the right `read`, writes `write` and admin calls `admin`. \
            `monitor` is enough to read the status, operations, findings, events and backlogs, and `schema` for the definitions \
            of collections, indexes, references and subscriptions, except to delete a collection. `backup` reads only the status here. \
            Without `read`, a patch does not return the document. Browsers on other origins need `cors.origins`.",
        license(name = "Apache-2.0", identifier = "Apache-2.0"),
    ),
    tags(
        (name = "documents", description = "One document or item."),
        (name = "collections", description = "Lists, queries, counts and batches."),
        (name = "partitions", description = "Transactions and changes of documents that share an id."),
        (name = "transactions", description = "Transactions on any documents."),
        (name = "subscriptions", description = "Worker groups and job queues."),
        (name = "admin", description = "The control plane."),
        (name = "process", description = "Health, metrics and this description."),
    ),
    components(schemas(borough_proto::health::conditions::Condition, http_api::Growth, http_api::LastBackup, http_api::StandbyInfo, http_api::StartProgress, http_api::EmbeddedRouter, http_api::Page, http_api::Record, http_api::BatchRestore, http_api::BatchAdd, http_api::ChangeOptions), responses(problems::Problem)),
)]
struct Description;

/// Adds the members of `ClusterDetails` and `CollectionPatch` to the schemas that the routes name.
struct AddedMembers;

impl Modify for AddedMembers {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let schemas = &mut api.components.get_or_insert_default().schemas;
        if let Some(RefOr::T(Schema::Object(status))) = schemas.get_mut("ClusterStatus") {
            let conditions = utoipa::openapi::ArrayBuilder::new().items(Ref::from_schema_name("Condition"));
            status.properties.insert("conditions".to_owned(), conditions.into());
            status.properties.insert("growth".to_owned(), Ref::from_schema_name("Growth").into());
            status.properties.insert("backup".to_owned(), Ref::from_schema_name("LastBackup").into());
            status.properties.insert("standby".to_owned(), Ref::from_schema_name("StandbyInfo").into());
            let starting = utoipa::openapi::ArrayBuilder::new().items(Ref::from_schema_name("StartProgress"));
            status.properties.insert("starting".to_owned(), starting.into());
            let routers = utoipa::openapi::ArrayBuilder::new().items(Ref::from_schema_name("EmbeddedRouter"));
            status.properties.insert("routers".to_owned(), routers.into());
            status.properties.insert("engine".to_owned(), String::schema());
            status.properties.insert("startedSmall".to_owned(), bool::schema());
            status.properties.insert("erasedThrough".to_owned(), String::schema());
            status.properties.insert("survives".to_owned(), String::schema());
            status.properties.insert("spareNodes".to_owned(), u64::schema());
            status.properties.insert("splitBytes".to_owned(), u64::schema());
            status.properties.insert("firstSplitBytes".to_owned(), u64::schema());
            let names = ObjectBuilder::new().additional_properties(Some(String::schema()));
            status.properties.insert("indexBuilds".to_owned(), names.into());
            let counts = ObjectBuilder::new().additional_properties(Some(u64::schema()));
            status.properties.insert("format4Definitions".to_owned(), counts.into());
            let sizes = ObjectBuilder::new().additional_properties(Some(u64::schema()));
            status.properties.insert("otherBytes".to_owned(), sizes.into());
        }
        if let (Some(RefOr::T(Schema::Object(options))), RefOr::T(Schema::Object(patch))) =
            (schemas.get_mut("CollectionOptions"), http_api::CollectionPatch::schema())
        {
            let kept = ["changes", "maxBytes", "maxPartitionBytes", "rules"];
            options
                .properties
                .extend(patch.properties.into_iter().filter(|(name, _)| kept.contains(&name.as_str())));
        }
    }
}

/// Bearer tokens, which a cluster may ask for or not.
struct Tokens;

impl Modify for Tokens {
    fn modify(&self, api: &mut utoipa::openapi::OpenApi) {
        let components = api.components.get_or_insert_default();
        let scheme = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
        components.security_schemes.insert("bearer".to_owned(), RefOr::T(scheme));
        // Stated for the whole API, because generators take an operation's own requirement as mandatory.
        let none = SecurityRequirement::default();
        api.security = Some(vec![none, SecurityRequirement::new::<_, _, String>("bearer", [])]);
        for operation in api.paths.paths.values_mut().flat_map(headers::operations) {
            if operation.tags.iter().flatten().any(|tag| tag == "process") {
                operation.security = Some(Vec::new());
            }
        }
    }
}

#[cfg(test)]
mod tests;
