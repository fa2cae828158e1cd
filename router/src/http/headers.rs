//! Request headers: preconditions, freshness, deadline, idempotency key, content type.

use std::time::Duration;

use borough_proto::data::session::Session;
use borough_proto::limits::{DEADLINE_MAX, IDEMPOTENCY_KEY_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
pub use borough_proto::rest::etags::Tags;
use borough_proto::rest::http_api::headers as names;
use borough_proto::wire::Precondition;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_TYPE, IF_MATCH,
    IF_NONE_MATCH,
};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::refusal::Refusal;

fn bad(name: &str, detail: impl std::fmt::Display) -> Refusal {
    Refusal::new(ProblemType::BadHeader, format!("{name}: {detail}")).field(name)
}

/// All values of a list header as one, or `None` when there is none.
fn joined(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    // Entity tags and quoted strings may contain bytes outside ASCII (RFC 9110 §5.5).
    let values =
        headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned());
    values.reduce(|all, next| all + "," + &next)
}

/// A header that occurs at most once.
fn single<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<Option<&'a str>, Refusal> {
    let mut values = headers.get_all(name).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(bad(name, "appears twice"));
    }
    value.to_str().map(Some).map_err(|_| bad(name, "must contain only printable ASCII"))
}

fn tags(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Tags>, Refusal> {
    let Some(text) = joined(headers, name) else { return Ok(None) };
    let tags = Tags::parse(&text);
    tags.map(Some)
        .ok_or_else(|| bad(name.as_str(), "must be `*` or a list of ETags with their quotes, such as \"1f\""))
}

/// The conditions of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conditions {
    pub if_match: Option<Tags>,
    pub if_none_match: Option<Tags>,
}

impl Conditions {
    /// # Errors
    /// 400 when one is malformed.
    pub fn read(headers: &HeaderMap) -> Result<Self, Refusal> {
        Ok(Self { if_match: tags(headers, &IF_MATCH)?, if_none_match: tags(headers, &IF_NONE_MATCH)? })
    }

    pub fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// As the shard checks them before a write.
    pub fn precondition(self) -> Option<Precondition> {
        if self.is_empty() {
            return None;
        }
        let mut precondition = self.if_match.map(Tags::if_match).unwrap_or_default();
        match self.if_none_match {
            Some(Tags::Any) => precondition.if_absent = true,
            Some(Tags::List(tags)) => precondition.if_none_match = Tags::weak(&tags),
            None => {}
        }
        Some(precondition)
    }

    /// `If-Match` of a read: whether it fails for the document of that version.
    pub fn read_fails(&self, version: u64) -> bool {
        match &self.if_match {
            None | Some(Tags::Any) => false,
            Some(Tags::List(tags)) => !Tags::strong(tags).contains(&version),
        }
    }

    /// `If-None-Match` of a read: whether the caller has that version already.
    pub fn not_modified(&self, version: u64) -> bool {
        match &self.if_none_match {
            None => false,
            Some(Tags::Any) => true,
            Some(Tags::List(tags)) => Tags::weak(tags).contains(&version),
        }
    }
}

/// Adds the likely cause to a 412 whose request has a weak tag in `If-Match`.
pub fn explain_weak_tag(headers: &HeaderMap, refusal: Refusal) -> Refusal {
    if refusal.status() == 412
        && let Ok(Some(Tags::List(tags))) = tags(headers, &IF_MATCH)
        && tags.iter().any(|tag| tag.weak)
    {
        return refusal.detail(
            "a weak ETag (W/) never satisfies If-Match. A proxy that compresses responses may have added the W/: \
             remove it, or turn compression off",
        );
    }
    refusal
}

/// Splits a list header at the commas outside quoted strings (RFC 9110 §5.6.4).
fn list_members(text: &str) -> impl Iterator<Item = &str> {
    let (mut quoted, mut escaped) = (false, false);
    text.split(move |character| {
        quoted ^= character == '"' && !escaped;
        escaped = quoted && character == '\\' && !escaped;
        character == ',' && !quoted
    })
}

/// How old a read may be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheControl {
    /// `max-stale=SECONDS`, in milliseconds.
    pub max_stale_ms: Option<u32>,
    /// `no-cache`: linearizable, whatever else is said.
    pub no_cache: bool,
}

impl CacheControl {
    /// # Errors
    /// 400 for a `max-stale` of something else than seconds; directives that mean nothing here are ignored (RFC 9111 §5.2.3).
    pub fn read(headers: &HeaderMap) -> Result<Self, Refusal> {
        match joined(headers, &CACHE_CONTROL) {
            Some(text) => Self::parse(&text)
                .ok_or_else(|| bad("cache-control", "max-stale takes whole seconds: max-stale=5")),
            None => Ok(Self::default()),
        }
    }

    /// `None` when `max-stale` has something else than seconds.
    pub fn parse(text: &str) -> Option<Self> {
        let mut control = Self::default();
        for directive in list_members(text) {
            let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
            let name = name.trim();
            if name.eq_ignore_ascii_case("no-cache") {
                control.no_cache = true;
            } else if name.eq_ignore_ascii_case("max-stale") {
                let digits = value.trim().trim_matches('"');
                if !directive.contains('=') {
                    // Without a number: however stale it is (RFC 9111 §5.2.1.2).
                    control.max_stale_ms = Some(u32::MAX);
                    continue;
                }
                if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
                    return None;
                }
                let seconds = digits.parse::<u32>().unwrap_or(u32::MAX);
                control.max_stale_ms = Some(seconds.saturating_mul(1000));
            }
        }
        Some(control)
    }
}

/// `Borough-Session`: what the caller has seen.
///
/// # Errors
/// 400 for a token that no router made.
pub fn session(headers: &HeaderMap) -> Result<Option<Session>, Refusal> {
    let Some(token) = single(headers, names::SESSION)? else { return Ok(None) };
    Session::decode(token).map(Some).map_err(|error| bad(names::SESSION, error))
}

/// `Borough-Timeout-Ms`, or `default`.
///
/// # Errors
/// 400 naming the limit.
pub fn timeout(headers: &HeaderMap, default: Duration) -> Result<Duration, Refusal> {
    let Some(text) = single(headers, names::TIMEOUT)? else { return Ok(default) };
    let limit = DEADLINE_MAX.as_millis();
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let millis =
        text.parse::<u64>().ok().filter(|&millis| digits && millis > 0 && u128::from(millis) <= limit);
    millis.map(Duration::from_millis).ok_or_else(|| {
        let refusal =
            bad(names::TIMEOUT, format!("{text:?} is not a number of milliseconds from 1 to {limit}"));
        refusal.limit(usize::try_from(limit).unwrap_or(usize::MAX))
    })
}

/// The items of all `Prefer` headers.
pub fn preferences(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let lists = headers.get_all(names::PREFER).into_iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).map(str::trim)
}

/// Whether the first `return` preference is `minimal`, in any spelling that RFC 7240 allows.
pub fn prefers_minimal(headers: &HeaderMap) -> bool {
    let mut pairs = preferences(headers).filter_map(|item| item.split(';').next()?.split_once('='));
    let found = pairs.find(|(name, _)| name.trim().eq_ignore_ascii_case("return"));
    found.is_some_and(|(_, value)| value.trim().trim_matches('"').eq_ignore_ascii_case("minimal"))
}

/// `Idempotency-Key`.
///
/// # Errors
/// 400 naming the limit.
pub fn idempotency_key(headers: &HeaderMap) -> Result<Option<&str>, Refusal> {
    let Some(key) = single(headers, names::IDEMPOTENCY_KEY)? else { return Ok(None) };
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_BYTES_MAX {
        let detail = format!("has {} bytes; it must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX}", key.len());
        return Err(bad(names::IDEMPOTENCY_KEY, detail).limit(IDEMPOTENCY_KEY_BYTES_MAX));
    }
    Ok(Some(key))
}

/// Checks that the body is complete, uncompressed and of an `accepted` type. `Content-Type` is optional, and its parameters are
/// ignored: JSON has no `charset` (RFC 8259 §11), and the parser checks for UTF-8.
///
/// # Errors
/// 415 with headers that say what is accepted; 400 for a partial body (RFC 9110 §14.5).
pub fn content_type(headers: &HeaderMap, accepted: &[&str]) -> Result<(), Refusal> {
    if headers.contains_key(CONTENT_RANGE) {
        return Err(bad("content-range", "partial uploads are not supported; send the whole body"));
    }
    let is_plain = |coding: &str| coding.is_empty() || coding.eq_ignore_ascii_case("identity");
    if let Some(codings) = joined(headers, &CONTENT_ENCODING)
        && !list_members(&codings).map(str::trim).all(is_plain)
    {
        let detail = format!("Content-Encoding {codings:?} is not supported; send the body uncompressed");
        let refusal = Refusal::new(ProblemType::UnsupportedMediaType, detail).field("content-encoding");
        return Err(refusal.header(ACCEPT_ENCODING, HeaderValue::from_static("identity")));
    }
    let is_accepted = |value: &HeaderValue| {
        let essence = value.as_bytes().split(|&byte| byte == b';').next().unwrap_or_default().trim_ascii();
        accepted.iter().any(|accepted| essence.eq_ignore_ascii_case(accepted.as_bytes()))
    };
    let mut values = headers.get_all(CONTENT_TYPE).iter();
    let detail = match (values.next(), values.next()) {
        (None, _) => return Ok(()),
        (Some(value), None) if is_accepted(value) => return Ok(()),
        (Some(value), None) => {
            format!("Content-Type {value:?} is not supported; use {}", accepted.join(" or "))
        }
        (Some(_), Some(_)) => "the request has more than one Content-Type header".to_owned(),
    };
    let mut refusal = Refusal::new(ProblemType::UnsupportedMediaType, detail).field("content-type");
    if let Ok(types) = HeaderValue::try_from(accepted.join(", ")) {
        if accepted.contains(&names::MERGE_PATCH) {
            refusal.headers_mut().insert("accept-patch", types.clone());
        }
        refusal.headers_mut().insert(ACCEPT, types);
    }
    Err(refusal)
}

/// Whether a caller's `X-Request-Id` can be echoed: 1 to 128 visible characters.
pub fn valid_request_id(value: &HeaderValue) -> bool {
    (1..=128).contains(&value.len()) && value.as_bytes().iter().all(u8::is_ascii_graphic)
}

#[cfg(test)]
mod tests {
    use borough_proto::rest::etags::Tag;
    use proptest::prelude::*;

    use super::*;

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, HeaderValue::from_str(value).unwrap());
        }
        headers
    }

    #[test]
    fn entity_tags_are_read() {
        let strong = |version| Tag { weak: false, version };
        assert_eq!(Tags::parse(" * "), Some(Tags::Any));
        assert_eq!(Tags::parse("\"1f\""), Some(Tags::List(vec![strong(Some(0x1f))])));
        let list = vec![strong(Some(1)), Tag { weak: true, version: Some(2) }, strong(None)];
        assert_eq!(Tags::parse("\"1\", W/\"2\" ,, \"a,b\""), Some(Tags::List(list)));
        for text in ["", "1", "\"1", "\"1\" \"2\"", "W/1", "*,\"1\"", "\"a b\"", ","] {
            assert_eq!(Tags::parse(text), None, "{text}");
        }
    }

    #[test]
    fn if_match_is_strong_and_if_none_match_weak() {
        let read = |pairs: &[_]| Conditions::read(&headers(pairs)).unwrap();
        let weak = read(&[("if-match", "W/\"5\"")]);
        assert!(weak.read_fails(5));
        assert_eq!(weak.precondition().unwrap().if_match, [0], "matches no document");
        let listed = read(&[("if-match", "\"5\""), ("if-match", "\"6\"")]);
        assert!(!listed.read_fails(6) && listed.read_fails(7));
        assert!(read(&[("if-none-match", "W/\"5\"")]).not_modified(5));
        assert!(read(&[("if-none-match", "*")]).precondition().unwrap().if_absent);
        assert_eq!(read(&[("if-none-match", "\"9\"")]).precondition().unwrap().if_none_match, [9]);
        assert!(read(&[("if-match", "*")]).precondition().unwrap().if_present);
        assert_eq!(read(&[]).precondition(), None);
    }

    #[test]
    fn staleness_is_read() {
        let parse = |text| CacheControl::parse(text).map(|control| control.max_stale_ms);
        assert_eq!(parse("max-stale=5"), Some(Some(5000)));
        assert_eq!(parse("no-transform, Max-Stale = \"7\""), Some(Some(7000)));
        assert_eq!(parse("max-stale=99999999999"), Some(Some(u32::MAX)));
        assert_eq!(parse("max-age=0"), Some(None));
        assert_eq!(parse(r#"max-stale=1, note="a\", max-stale, b""#), Some(Some(1000)));
        assert_eq!(parse("no-transform, max-stale"), Some(Some(u32::MAX)));
        for text in ["max-stale=", "max-stale=-1", "max-stale=1.5"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn deadlines_are_bounded() {
        let read = |text| timeout(&headers(&[("borough-timeout-ms", text)]), Duration::from_secs(9));
        assert_eq!(read("250").unwrap(), Duration::from_millis(250));
        assert_eq!(timeout(&HeaderMap::new(), Duration::from_secs(9)).unwrap(), Duration::from_secs(9));
        for text in ["0", "-1", "60001", "1s", "", "+5"] {
            assert_eq!(read(text).unwrap_err().status(), 400, "{text}");
        }
    }

    #[test]
    fn content_types() {
        let check = |text| content_type(&headers(&[("content-type", text)]), &["application/json"]);
        assert!(check("application/json").is_ok());
        assert!(check("Application/JSON; charset=\"UTF-8\"").is_ok());
        assert!(content_type(&HeaderMap::new(), &["application/json"]).is_ok());
        let two = headers(&[("content-type", "application/json"), ("content-type", "text/plain")]);
        assert_eq!(content_type(&two, &["application/json"]).unwrap_err().status(), 415);
        let coded = |coding| content_type(&headers(&[("content-encoding", coding)]), &["application/json"]);
        assert!(coded("identity").is_ok());
        assert_eq!(coded("gzip").unwrap_err().status(), 415);
        for text in ["text/plain", "", "application/jsonx"] {
            assert_eq!(check(text).unwrap_err().status(), 415, "{text}");
        }
    }

    proptest! {
        #[test]
        fn what_is_made_is_read_back(versions in proptest::collection::vec(any::<u64>(), 1..6)) {
            let text = versions.iter().map(|&v| borough_proto::data::document::etag(v)).collect::<Vec<_>>().join(", ");
            let tags = versions.iter().map(|&v| Tag { weak: false, version: Some(v) }).collect();
            prop_assert_eq!(Tags::parse(&text), Some(Tags::List(tags)));
        }

        #[test]
        fn nothing_panics(text in "[ -~]{0,40}", any in "\\PC{0,40}") {
            let _ = Tags::parse(&text);
            let _ = Tags::parse(&any);
            let _ = CacheControl::parse(&any);
        }
    }
}
