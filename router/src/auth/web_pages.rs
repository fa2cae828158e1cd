//! Keeps other sites' pages away from a router that requires no tokens.

use borough_net::listen::browsers::{foreign_host, is_from_other_site};
use borough_proto::rest::error::ProblemType;
use http::HeaderMap;
use http::header::ORIGIN;

use crate::config::CorsConfig;
use crate::http::refusal::Refusal;

/// # Errors
/// 403 for a host name that is not allowed, or for a page of an origin that is not.
pub fn check(headers: &HeaderMap, cors: &CorsConfig, allowed_hosts: &[String]) -> Result<(), Refusal> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("?"));
    if let Some(name) = header("host").and_then(|host| foreign_host(host, allowed_hosts)) {
        let detail = format!(
            "this router requires no tokens, so it refuses the host name {name:?}; add the name to the router's \
             setting allowed-hosts, or use an IP address"
        );
        return Err(Refusal::new(ProblemType::Forbidden, detail).field("Host"));
    }
    if is_from_other_site(header) && !headers.get(ORIGIN).is_some_and(|origin| cors.allows(origin.as_bytes()))
    {
        let detail = "this router requires no tokens, so it refuses pages of other origins; add the page's origin to \
                      the router's setting cors.origins";
        return Err(Refusal::new(ProblemType::Forbidden, detail).field("Origin"));
    }
    Ok(())
}
