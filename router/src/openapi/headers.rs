//! The headers of answers, which follow rules rather than calls.

use utoipa::Modify;
use utoipa::openapi::header::HeaderBuilder;
use utoipa::openapi::path::{Operation, PathItem};
use utoipa::openapi::schema::{ObjectBuilder, SchemaType, Type};
use utoipa::openapi::{Header, OpenApi, Ref, RefOr, Response};

const ALL: &[(&str, &str)] = &[
    ("ETag", "The version of a document, which never repeats for its key, or of a collection's options."),
    ("Borough-Session", "Session token. Send it with later reads to see at least this state."),
    ("Borough-Expires", "When the document expires (RFC 3339)."),
    ("Borough-Refresh", "With `refreshAhead`: `1` if this reader should renew the document."),
    ("Borough-Body", "`dropped`: this repeats an earlier write, whose response body is no longer stored."),
    ("Preference-Applied", "`return=minimal`: the body is empty, as the request asked."),
    ("Borough-Shard", "The shards involved. `none` for admin calls and requests rejected before routing."),
    ("Borough-Node", "The nodes that responded. `none` if the router responded by itself."),
    (
        "Borough-Leader",
        "From an embedded router: the base URL of the router in the shard's leader, if that is another node. \
         Requests sent there save a hop. Follow it only with leader leases.",
    ),
    (
        "Cache-Control",
        "`private, no-cache`: revalidate before reusing a response. Change feeds are `no-store`.",
    ),
    ("Cache-Status", "`borough; hit` or `borough; fwd=miss` (RFC 9211)."),
    ("X-Request-Id", "The id sent with the request, or a generated one."),
    ("Location", "Path of the new resource or redirect target. Omitted for the keys `.` and `..`."),
    ("Content-Location", "Path of the returned document. The ETag describes this body, not the one sent."),
    ("Allow", "With 405: the supported methods."),
    ("Accept", "With 415: the supported content types."),
    ("Accept-Patch", "With 415: the supported patch formats."),
    ("Accept-Encoding", "With 415 for a compressed body: `identity`."),
    ("WWW-Authenticate", "With 401 and 403: the bearer challenge (RFC 6750)."),
    ("Retry-After", "Seconds to wait before retrying."),
    ("RateLimit", "The client's remaining burst, if rate limiting is on."),
    ("RateLimit-Policy", "The client's sustained rate, if rate limiting is on."),
];

/// Names the headers of each answer.
pub struct Headers;

impl Modify for Headers {
    fn modify(&self, api: &mut OpenApi) {
        for item in api.paths.paths.values_mut() {
            for operation in operations(item) {
                describe(operation);
            }
        }
        let Some(components) = &mut api.components else { return };
        let defined = ALL.iter().map(|(name, description)| ((*name).to_owned(), header(description).into()));
        components.headers.extend(defined);
        if let Some(RefOr::T(problem)) = components.responses.get_mut("Problem") {
            let of_answers =
                ["ETag", "Borough-Session", "Borough-Shard", "Borough-Node", "Cache-Status", "Allow"];
            add(problem, &of_answers);
            add(problem, &["WWW-Authenticate", "Cache-Control", "Accept", "Accept-Patch", "Accept-Encoding"]);
            add(problem, &["Borough-Leader", "X-Request-Id", "Retry-After", "RateLimit", "RateLimit-Policy"]);
        }
    }
}

fn header(description: &str) -> Header {
    let text = ObjectBuilder::new().schema_type(SchemaType::Type(Type::String));
    HeaderBuilder::new().schema(Some(text)).description(Some(description)).build()
}

/// The operations of a path.
pub fn operations(item: &mut PathItem) -> impl Iterator<Item = &mut Operation> {
    let PathItem { get, put, post, patch, delete, .. } = item;
    [get, put, post, patch, delete].into_iter().flatten()
}

fn describe(operation: &mut Operation) {
    let tagged = |tag: &str| operation.tags.iter().flatten().any(|own| own == tag);
    let (process, admin, documents) =
        (tagged("process"), tagged("admin") || tagged("subscriptions"), tagged("documents"));
    let id = operation.operation_id.clone().unwrap_or_default();
    for (status, response) in &mut operation.responses.responses {
        let RefOr::T(response) = response else { continue };
        add(response, &["X-Request-Id", "Borough-Shard", "Borough-Node", "Cache-Control"]);
        if id == "docs" || id == "createToken" || status == "202" {
            add(response, &["Location"]);
        }
        if process {
            continue;
        }
        add(response, &["RateLimit", "RateLimit-Policy"]);
        if id == "getCollection" {
            add(response, &["ETag"]);
        }
        if admin {
            continue;
        }
        add(response, &["Borough-Session", "Borough-Leader"]);
        if documents && status != "204" {
            add(response, &["ETag", "Borough-Expires"]);
        }
        match id.as_str() {
            "getDocument" | "getItem" => add(response, &["Cache-Status", "Borough-Refresh"]),
            "createDocument" => add(response, &["Location", "Content-Location", "Preference-Applied"]),
            "putDocument" | "putItem" => add(response, &["Content-Location", "Preference-Applied"]),
            "patchDocument" | "patchItem" | "addToDocument" | "addToItem" | "updateDocument"
            | "updateItem" => add(response, &["Content-Location", "Preference-Applied", "Borough-Body"]),
            "transact" | "runTransaction" => add(response, &["Borough-Body"]),
            _ => {}
        }
    }
}

fn add(response: &mut Response, names: &[&str]) {
    for name in names {
        response
            .headers
            .insert((*name).to_owned(), RefOr::Ref(Ref::new(format!("#/components/headers/{name}"))));
    }
}
