//! Serves the web console from files compiled into the binary. They hold no data, so they need no token.

use std::sync::LazyLock;

use axum::Extension;
use axum::response::{IntoResponse as _, Redirect, Response};
use borough_net::listen::lobby::SharedBody;
use borough_proto::rest::error::ProblemType;
use http::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, VARY};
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
    "text/javascript; charset=utf-8": "api.js" "cascades.js" "collections.js" "curl.js" "documents.js" "dom.js" "editor.js"
        "format.js" "header.js" "health.js" "json.js" "live.js" "main.js" "metrics.js" "operations.js" "overview.js"
        "problems.js" "requests.js" "results.js" "shards.js" "store.js" "subscriptions.js" "tokens.js" "ui.js";
};

/// [`PAGE`] and [`ASSETS`] as they are served. All responses share these bytes.
static SERVED_PAGE: LazyLock<String> = LazyLock::new(|| without_comments(PAGE));
static SERVED_ASSETS: LazyLock<Vec<(&str, &str, String)>> = LazyLock::new(|| {
    ASSETS.iter().map(|&(name, kind, source)| (name, kind, without_comments(source))).collect()
});

/// `None` if the request is not for the console. Redirects are relative, to keep a proxy's path prefix.
pub fn respond<B>(request: &Request<B>) -> Option<Response> {
    let reads = matches!(*request.method(), Method::GET | Method::HEAD);
    let wants_html = || request.headers().get(ACCEPT)?.to_str().ok().map(|types| types.contains("text/html"));
    let response = match request.uri().path() {
        "/" if reads && wants_html()? => ([(VARY, "accept")], Redirect::to("console")).into_response(),
        "/console" => file("text/html; charset=utf-8", &SERVED_PAGE),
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
    match SERVED_ASSETS.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, content)) => file(kind, content),
        None => {
            Refusal::new(ProblemType::NotFound, format!("the console has no file {name:?}")).into_response()
        }
    }
}

/// Empties the lines that hold only a comment, such as type annotations. Line numbers stay those of the source.
fn without_comments(source: &str) -> String {
    let is_comment = |line: &str| {
        line.starts_with("//")
            || (line.starts_with("/**") && line.split_once("*/").is_some_and(|(_, code)| code.is_empty()))
    };
    let lines: Vec<_> =
        source.split('\n').map(|line| if is_comment(line.trim()) { "" } else { line }).collect();
    lines.join("\n")
}

fn file(kind: &'static str, content: &'static str) -> Response {
    let headers = [(CONTENT_TYPE, kind), (CONTENT_SECURITY_POLICY, POLICY), (REFERRER_POLICY, "no-referrer")];
    (headers, Extension(SharedBody), content).into_response()
}
