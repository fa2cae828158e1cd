//! Query strings: known parameters only, each at most once.

use borough_proto::limits::{FILTER_COMPARISONS_MAX, PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX, SORT_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::parse_ttl;
use borough_query::writes::write;

use super::path::unescape;
use super::refusal::Refusal;
use super::watch_query::{self, WatchQuery};

/// A parameter of the API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Param {
    Ttl,
    RefreshAhead,
    Expand,
    View,
    Source,
    Keys,
    Full,
    PageSize,
    PageToken,
    Start,
    End,
    Reverse,
    ValidateOnly,
    Force,
    Expect,
    Collections,
    /// Where it is allowed, unknown parameters are fields to compare.
    Filter,
    OrderBy,
    From,
    Wait,
    Slice,
    Images,
}

impl Param {
    pub fn name(self) -> &'static str {
        match self {
            Self::Ttl => "ttl",
            Self::RefreshAhead => "refreshAhead",
            Self::Expand => "expand",
            Self::View => "view",
            Self::Source => "source",
            Self::PageSize => "pageSize",
            Self::Keys => "keys",
            Self::Full => "full",
            Self::PageToken => "pageToken",
            Self::Start => "start",
            Self::End => "end",
            Self::Reverse => "reverse",
            Self::ValidateOnly => "validateOnly",
            Self::Force => "force",
            Self::Expect => "expect",
            Self::Collections => "collections",
            Self::Filter => "filter",
            Self::OrderBy => "orderBy",
            Self::From => "from",
            Self::Wait => "wait",
            Self::Slice => "slice",
            Self::Images => "images",
        }
    }
}

/// What a query asks for. Defaults where it says nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// Time to live in milliseconds, or [`write::TTL_NONE_MS`].
    pub ttl_ms: Option<u64>,
    /// How long before its expiry a document should be refreshed, in milliseconds.
    pub refresh_ahead_ms: Option<u64>,
    /// The references to expand, as in `ticket,author.name`.
    pub expand: Option<String>,
    /// Documents exactly as they were imported, without `id` and `sort` added.
    pub stored: bool,
    /// The cluster status comes from this router instead of the meta leader.
    pub from_router: bool,
    /// Items of a listing are `{"id", "sort", "document"}`.
    pub keys: bool,
    /// Documents are returned as records, with exact bytes and expiry time.
    pub full: bool,
    pub page_size: u32,
    pub page_token: Option<String>,
    /// Sort keys, from `start` inclusive to `end` exclusive.
    pub start: Option<String>,
    pub end: Option<String>,
    pub reverse: bool,
    /// Say what would be done, and do nothing.
    pub validate_only: bool,
    /// Split a shard even if that would not help.
    pub force: bool,
    /// The state in which an admin change must find its subject.
    pub expect: Option<String>,
    /// Also list the collections that the caller may use.
    pub collections: bool,
    pub filter: String,
    pub order_by: String,
    /// `FIELD=VALUE` parameters.
    pub equal: Vec<(String, String)>,
    pub watch: WatchQuery,
    /// If there are any: the names of the route's own parameters, in case one was misspelt.
    pub supported: Vec<&'static str>,
}

impl Default for Query {
    fn default() -> Self {
        Self {
            ttl_ms: None,
            refresh_ahead_ms: None,
            expand: None,
            stored: false,
            from_router: false,
            keys: false,
            full: false,
            page_size: PAGE_SIZE_DEFAULT,
            page_token: None,
            start: None,
            end: None,
            reverse: false,
            validate_only: false,
            force: false,
            expect: None,
            collections: false,
            filter: String::new(),
            order_by: String::new(),
            equal: Vec::new(),
            watch: WatchQuery::default(),
            supported: Vec::new(),
        }
    }
}

fn bad(name: &str, detail: String) -> Refusal {
    Refusal::new(ProblemType::BadParameter, detail).field(name)
}

impl Query {
    /// Reads the part of a URI after `?`, of which only `allowed` may occur.
    ///
    /// # Errors
    /// 400 naming the parameter.
    pub fn parse(raw: Option<&str>, allowed: &[Param]) -> Result<Self, Refusal> {
        let mut query = Self::default();
        let mut seen: Vec<Param> = Vec::new();
        for pair in raw.unwrap_or_default().split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = text(name, "?")?;
            let Some(&param) = allowed.iter().find(|param| param.name() == name) else {
                if allowed.contains(&Param::Filter) {
                    query.compare(text(value, &name)?, name)?;
                    continue;
                }
                let names: Vec<_> = allowed.iter().map(|param| param.name()).collect();
                let known = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                return Err(bad(&name, format!("unknown parameter {name:?}; supported here: {known}")));
            };
            if seen.contains(&param) {
                return Err(bad(&name, format!("parameter {name:?} appears twice")));
            }
            seen.push(param);
            let value = text(value, &name)?;
            query.set(param, value)?;
        }
        if !query.equal.is_empty() {
            query.supported = allowed.iter().map(|param| param.name()).collect();
        }
        Ok(query)
    }

    /// Whether this is a query rather than a plain listing.
    pub fn needs_index(&self) -> bool {
        !(self.filter.trim().is_empty() && self.order_by.trim().is_empty() && self.equal.is_empty())
    }

    fn compare(&mut self, value: String, field: String) -> Result<(), Refusal> {
        // The planner refuses a list of this length, so the rest is not kept.
        if self.equal.len() > FILTER_COMPARISONS_MAX {
            return Ok(());
        }
        if self.equal.iter().any(|(earlier, _)| *earlier == field) {
            return Err(bad(&field, format!("parameter {field:?} appears twice")));
        }
        self.equal.push((field, value));
        Ok(())
    }

    fn set(&mut self, param: Param, value: String) -> Result<(), Refusal> {
        let invalid = |detail| bad(param.name(), detail);
        match param {
            Param::From => self.watch.from = watch_query::start(&value).map_err(invalid)?,
            Param::Wait => self.watch.wait = watch_query::wait(&value).map_err(invalid)?,
            Param::Slice => self.watch.slice = Some(watch_query::slice(&value).map_err(invalid)?),
            Param::Images => self.watch.images = Some(value.parse().map_err(invalid)?),
            Param::Ttl => self.ttl_ms = write::ttl(Some(value.as_str()))?,
            Param::RefreshAhead => {
                let detail =
                    || format!("refreshAhead must be seconds above 0, such as \"10s\", not {value:?}");
                self.refresh_ahead_ms = Some(parse_ttl(&value).map_err(|_| bad("refreshAhead", detail()))?);
            }
            Param::View => {
                if value != "stored" {
                    return Err(bad("view", format!("view must be \"stored\" or absent, not {value:?}")));
                }
                self.stored = true;
            }
            Param::Source => {
                if value != "router" {
                    return Err(bad("source", format!("source must be \"router\" or absent, not {value:?}")));
                }
                self.from_router = true;
            }
            Param::PageSize => self.page_size = page_size(&value)?,
            Param::PageToken => self.page_token = Some(value).filter(|token| !token.is_empty()),
            Param::Start => self.start = Some(bound("start", value)?),
            Param::End => self.end = Some(bound("end", value)?),
            Param::Expand => self.expand = Some(value),
            Param::Filter => self.filter = value,
            Param::OrderBy => self.order_by = value,
            Param::Keys => self.keys = boolean("keys", &value)?,
            Param::Collections => self.collections = boolean("collections", &value)?,
            Param::Full => self.full = boolean("full", &value)?,
            Param::Reverse => self.reverse = boolean("reverse", &value)?,
            Param::ValidateOnly => self.validate_only = boolean("validateOnly", &value)?,
            Param::Expect => self.expect = Some(value),
            Param::Force => self.force = boolean("force", &value)?,
        }
        Ok(())
    }
}

fn boolean(name: &str, value: &str) -> Result<bool, Refusal> {
    match value {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(bad(name, format!("{name} must be true or false, not {value:?}"))),
    }
}

fn page_size(value: &str) -> Result<u32, Refusal> {
    let digits = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
    let size = value.parse().ok().filter(|size| digits && (1..=PAGE_SIZE_MAX).contains(size));
    size.ok_or_else(|| {
        bad("pageSize", format!("pageSize must be a number from 1 to {PAGE_SIZE_MAX}, not {value:?}"))
            .limit(PAGE_SIZE_MAX as usize)
    })
}

fn bound(name: &'static str, value: String) -> Result<String, Refusal> {
    if value.len() > SORT_BYTES_MAX {
        return Err(bad(name, format!("{name} has {} bytes; the limit is {SORT_BYTES_MAX}", value.len()))
            .limit(SORT_BYTES_MAX));
    }
    Ok(value)
}

/// Decodes `application/x-www-form-urlencoded` text.
fn text(raw: &str, name: &str) -> Result<String, Refusal> {
    let spaced = raw.replace('+', " ");
    let bytes = unescape(spaced.as_bytes());
    let bytes = bytes.ok_or_else(|| bad(name, format!("{name}: a `%` needs two hex digits after it")))?;
    String::from_utf8(bytes).map_err(|_| bad(name, format!("{name}: not UTF-8 once percent-decoded")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const ALL: &[Param] = &[
        Param::Ttl,
        Param::View,
        Param::PageSize,
        Param::PageToken,
        Param::Start,
        Param::End,
        Param::Reverse,
    ];

    #[test]
    fn known_parameters_are_read() {
        let query =
            Query::parse(Some("pageSize=5&start=a%20b&end=c+d&reverse=true&ttl=1.5s&view=stored"), ALL)
                .unwrap();
        let expected = Query {
            ttl_ms: Some(1500),
            stored: true,
            keys: false,
            full: false,
            page_size: 5,
            page_token: None,
            start: Some("a b".to_owned()),
            end: Some("c d".to_owned()),
            reverse: true,
            ..Query::default()
        };
        assert_eq!(query, expected);
        assert_eq!(Query::parse(None, &[]).unwrap(), Query::default());
    }

    #[test]
    fn everything_else_is_refused_and_named() {
        for (raw, field) in [
            ("x=1", "x"),
            ("pagesize=1", "pagesize"),
            ("pageSize=0", "pageSize"),
            ("pageSize=1001", "pageSize"),
            ("pageSize=+5", "pageSize"),
            ("pageSize=-1", "pageSize"),
            ("pageSize=1&pageSize=2", "pageSize"),
            ("ttl=5", "ttl"),
            ("ttl=%zz", "ttl"),
            ("reverse=1", "reverse"),
            ("view=all", "view"),
        ] {
            let refusal = Query::parse(Some(raw), ALL).unwrap_err();
            assert_eq!(refusal.status(), 400, "{raw}");
            assert_eq!(refusal.into_problem().field.as_deref(), Some(field), "{raw}");
        }
        assert!(Query::parse(Some("ttl=5s"), &[Param::View]).is_err());
    }

    proptest! {
        #[test]
        fn no_query_panics(raw in "\\PC{0,60}") {
            let _ = Query::parse(Some(&raw), ALL);
        }
    }
}
