//! Recognises the requests that another site's page makes a browser send to a port without credentials.
//!
//! A page can send a request to any address, and the browser then names the page's origin. A page can also make its own
//! host name resolve to the server (DNS rebinding), which only `Host` shows.

use std::net::Ipv4Addr;

/// The host of `host` or `host:port`.
pub fn host_of(authority: &str) -> &str {
    authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(authority, |(host, _)| host)
}

/// The name in a `Host` header, if a stranger could own it: it has a dot, is no IP address, and is not `allowed`.
pub fn foreign_host<'a>(authority: &'a str, allowed: &[String]) -> Option<&'a str> {
    let host = host_of(authority);
    let is_allowed =
        |name: &String| name.trim_end_matches('.').eq_ignore_ascii_case(host.trim_end_matches('.'));
    let is_safe = !host.contains('.')
        || host.starts_with('[')
        || host.parse::<Ipv4Addr>().is_ok()
        || allowed.iter().any(is_allowed);
    (!is_safe).then_some(host)
}

/// Whether a page of another origin has sent the request with these headers. Following a link does not count.
pub fn is_from_other_site<'a>(header: impl Fn(&str) -> Option<&'a str>) -> bool {
    match (header("sec-fetch-site"), header("origin")) {
        // The browser knows better than `Host`, which a proxy may have changed.
        (Some("same-origin"), _) | (None | Some("none"), None) => false,
        (Some(_), None) => header("sec-fetch-mode") != Some("navigate"),
        (Some(_), Some(_)) => true,
        (None, Some(origin)) => {
            let authorities = origin.split_once("://").zip(header("host"));
            !authorities.is_some_and(|((_, own), host)| own.eq_ignore_ascii_case(host))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unlisted_names_with_a_dot_are_foreign() {
        let allowed = ["db.example".to_owned()];
        for own in
            ["", "localhost:1", "router-1", "10.0.0.1:80", "[::1]", "[::ffff:10.0.0.1]:80", "DB.example.:80"]
        {
            assert_eq!(foreign_host(own, &allowed), None, "{own}");
        }
        for name in ["other.example", "a.db.example", "127.0.0.1.example", "localhost.example", "example."] {
            assert_eq!(foreign_host(name, &allowed), Some(name));
            assert_eq!(foreign_host(&format!("{name}:80"), &allowed), Some(name));
        }
    }

    #[test]
    fn a_page_is_foreign_unless_it_has_the_servers_origin() {
        for (origin, site, mode, expected) in [
            (None, None, None, false),
            (None, None, Some("cors"), false),
            (None, Some("none"), Some("navigate"), false),
            (None, Some("cross-site"), Some("navigate"), false),
            (None, Some("same-site"), Some("no-cors"), true),
            (Some("http://db:8080"), None, None, false),
            (Some("http://db:3000"), None, None, true),
            (Some("null"), None, None, true),
            (Some("https://proxy"), Some("same-origin"), Some("cors"), false),
            (Some("https://other.example"), Some("cross-site"), Some("navigate"), true),
        ] {
            let header = |name: &str| match name {
                "origin" => origin,
                "sec-fetch-site" => site,
                "sec-fetch-mode" => mode,
                _ => Some("db:8080"),
            };
            assert_eq!(is_from_other_site(header), expected, "{origin:?} {site:?} {mode:?}");
        }
    }
}
