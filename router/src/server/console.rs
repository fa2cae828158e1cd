//! Serves the web console from files compiled into the binary. They hold no data, so they need no token.

use std::io::Read as _;
use std::sync::LazyLock;

use axum::Extension;
use axum::response::{IntoResponse as _, Redirect, Response};
use borough_net::listen::lobby::SharedBody;
use borough_proto::rest::error::ProblemType;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use http::header::{ACCEPT, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, VARY};
use http::{Method, Request};

use crate::http::refusal::Refusal;

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
const PAGE: &str = include_str!("../../console/src/index.html");

macro_rules! assets {
    ($($kind:literal: $($name:literal)+;)+) => {
        &[$($(($name, $kind, include_str!(concat!("../../console/src/", $name))),)+)+]
    };
}

/// Name, media type and content.
const ASSETS: &[(&str, &str, &str)] = assets! {
    "image/svg+xml": "icon.svg";
    "text/css; charset=utf-8": "console.css";
    "text/javascript; charset=utf-8": "account.js" "advice.js" "api.js" "cascades.js" "collections.js" "curl.js"
        "documents.js" "dom.js" "editor.js" "format.js" "header.js" "health.js" "json.js" "live.js" "main.js" "metrics.js"
        "operations.js" "overview.js" "problems.js" "requests.js" "results.js" "shards.js" "store.js" "subscriptions.js"
        "tokens.js" "ui.js" "writes.js";
};

/// [`ASSETS`] in gzip, which every browser accepts. All responses share these bytes.
static COMPRESSED: LazyLock<Vec<(&str, &str, Vec<u8>)>> =
    LazyLock::new(|| ASSETS.iter().map(|&(name, kind, source)| (name, kind, gzip(source))).collect());

/// `None` if the request is not for the console. Redirects are relative, to keep a proxy's path prefix.
pub fn respond<B>(request: &Request<B>) -> Option<Response> {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let wants_html = || request.headers().get(ACCEPT)?.to_str().ok().map(|types| types.contains("text/html"));
    let response = match request.uri().path() {
        "/" if reads && wants_html()? => ([(VARY, "accept")], Redirect::to("console")).into_response(),
        "/console" => file("text/html; charset=utf-8", PAGE.as_bytes()),
        "/console/" | "/console/index.html" => Redirect::to("../console").into_response(),
        path => asset(path.strip_prefix("/console/")?),
    };
    Some(if reads {
        response
    } else {
        Refusal::method("GET, HEAD", "this resource is read-only").into_response()
    })
}

fn asset(name: &str) -> Response {
    match COMPRESSED.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, content)) => ([(CONTENT_ENCODING, "gzip")], file(kind, content)).into_response(),
        None => {
            Refusal::new(ProblemType::NotFound, format!("the console has no file {name:?}")).into_response()
        }
    }
}

fn gzip(source: &str) -> Vec<u8> {
    let mut compressed = Vec::new();
    // Reading from memory cannot fail.
    let _ = GzEncoder::new(source.as_bytes(), Compression::best()).read_to_end(&mut compressed);
    compressed
}

fn file(kind: &'static str, content: &'static [u8]) -> Response {
    let headers = [(CONTENT_TYPE, kind), (CONTENT_SECURITY_POLICY, POLICY), (REFERRER_POLICY, "no-referrer")];
    (headers, Extension(SharedBody), content).into_response()
}
