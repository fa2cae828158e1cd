//! Through routers: what each call looks like in HTTP, and how its answer is read.
//! Attempts, retries and deadlines are [`exchange`]'s.

mod connection;
mod endpoints;
mod exchange;
mod health;
mod lanes;
mod reads;
mod records;
mod reply;

use std::time::Duration;

use borough_proto::data::document::{KeyField, inspect_unbounded};
use borough_proto::limits::DEADLINE_MAX;
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{
    AggregateReply, AggregateRequest, BatchGetRequest, BatchKey, Count, DeleteAllRequest,
    DeleteInStepsRequest, Deletion, Page, QueryPage, QueryRequest, ReadKey, Size, StepwiseDeletion,
    TransactionOp, WriteManyReply, WriteManyRequest, headers,
};
use bytes::Bytes;
use http::Method;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;

pub(crate) use connection::{Answer, Pool};
pub(crate) use endpoints::{Endpoint, Endpoints};
pub(crate) use exchange::Rest;

use super::cache::Found;
use super::{Action, BatchOp, BatchReply, Call, Condition, Key, ListQuery, RawWritten, WriteRule, envelope};
use crate::client::random_key;
use crate::document::{Etag, RawDoc, parse_time};
use crate::error::{Error, Refusal, Result};
use crate::request::encode;

/// Everything but RFC 3986's unreserved characters.
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const JSON: HeaderValue = HeaderValue::from_static("application/json");
const MERGE_PATCH: HeaderValue = HeaderValue::from_static(headers::MERGE_PATCH);
const PREFER: HeaderName = HeaderName::from_static(headers::PREFER);
const MINIMAL: HeaderValue = HeaderValue::from_static(headers::RETURN_MINIMAL);

pub(crate) fn encoded(text: &str) -> impl std::fmt::Display + '_ {
    utf8_percent_encode(text, SEGMENT)
}

/// One path segment. `.` and `..` are refused: every URL parser takes them, encoded or not, for steps of the path.
pub(crate) fn segment(operation: &str, text: &str) -> Result<String> {
    if text == "." || text == ".." {
        let detail = format!("{text:?} cannot be a URL path segment; use batch_get or batch_write");
        return Err(Error::refused(operation, ProblemType::BadId, detail));
    }
    Ok(encoded(text).to_string())
}

fn target(operation: &str, key: &Key) -> Result<String> {
    let id = segment(operation, &key.id)?;
    match &key.sort {
        None => Ok(format!("/v1/{}/{id}", key.collection)),
        Some(sort) => Ok(format!("/v1/{}/{id}/{}", key.collection, segment(operation, sort)?)),
    }
}

/// Adds the header of a write's precondition.
fn conditional(call: &Call, out: Outgoing, rule: &WriteRule) -> Result<Outgoing> {
    Ok(match &rule.condition {
        Condition::None => out,
        Condition::Match(etag) => out.header(IF_MATCH, header(call, "If-Match", etag.as_str())?),
        Condition::Absent => out.header(IF_NONE_MATCH, HeaderValue::from_static("*")),
        Condition::Present => out.header(IF_MATCH, HeaderValue::from_static("*")),
    })
}

/// The query of a write.
fn ttl_query(ttl: Option<&str>) -> String {
    ttl.map_or_else(String::new, |ttl| format!("?ttl={ttl}"))
}

impl Rest {
    /// A `get` whose response has no body if `old` is still the document.
    pub async fn revalidate(&self, call: &Call, key: &Key, old: Option<&RawDoc>) -> Result<Option<Found>> {
        let mut out = document(call, key)?;
        if let Some(old) = old {
            out = out.header(IF_NONE_MATCH, header(call, "If-None-Match", old.etag.as_str())?);
        }
        self.find(call, &out, old).await
    }

    async fn find(&self, call: &Call, out: &Outgoing, old: Option<&RawDoc>) -> Result<Option<Found>> {
        let answer = match self.exchange(call, out).await {
            Ok(answer) => answer,
            Err(Error::NotFound(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let cache_hit = answer.header(headers::CACHE_STATUS).and_then(cache_hit);
        let (etag, expires) = (etag_of(call, &answer, Outcome::NotApplied)?, expires_of(&answer));
        let date = expires.and(answer.header("date")).and_then(|text| httpdate::parse_http_date(text).ok());
        let (json, etag) = match old {
            Some(old) if answer.status == 304 => (old.json.clone(), old.etag.clone()),
            Some(_) | None => (answer.body, etag),
        };
        Ok(Some(Found { document: RawDoc { json, etag, expires, cache_hit }, date }))
    }

    pub async fn write(
        &self,
        call: &Call,
        key: &Key,
        action: &Action,
        rule: &WriteRule,
    ) -> Result<RawWritten> {
        let verb = match action {
            Action::Add(_) => ":add",
            Action::Update(_) => ":update",
            Action::Put(_) | Action::Patch(_) | Action::Delete => "",
        };
        let target = format!("{}{verb}{}", target(&call.operation, key)?, ttl_query(rule.ttl.as_deref()));
        let out = match action {
            Action::Put(document) => Outgoing::write(Method::PUT, target).body(JSON, document.clone()),
            Action::Patch(merge) => Outgoing::write(Method::PATCH, target).body(MERGE_PATCH, merge.clone()),
            Action::Add(request) => {
                Outgoing::write(Method::POST, target).json(encode(&call.operation, request)?)
            }
            Action::Update(request) => {
                Outgoing::write(Method::POST, target).json(encode(&call.operation, request)?)
            }
            Action::Delete => Outgoing::write(Method::DELETE, target),
        };
        let out = if rule.minimal { out.header(PREFER, MINIMAL) } else { out };
        let answer = self.exchange(call, &conditional(call, out, rule)?).await?;
        let etag = match action {
            // What was deleted has no version any more; the answer may say which one it was.
            Action::Delete => answer.header("etag").map_or_else(|| Etag::from_version(0), Etag::from),
            Action::Put(_) | Action::Patch(_) | Action::Add(_) | Action::Update(_) => {
                etag_of(call, &answer, Outcome::Applied)?
            }
        };
        let (created, expires) = (answer.status == 201, expires_of(&answer));
        let has_document =
            !rule.minimal && !matches!(action, Action::Delete) && answer.header(headers::BODY).is_none();
        let document = has_document.then_some(answer.body);
        Ok(RawWritten { id: None, created, etag, expires, document })
    }

    pub async fn create(
        &self,
        call: &Call,
        collection: &str,
        body: &Bytes,
        ttl: Option<&str>,
    ) -> Result<RawWritten> {
        let target = format!("/v1/{collection}{}", ttl_query(ttl));
        let out = Outgoing::write(Method::POST, target).json(body.clone()).header(PREFER, MINIMAL);
        let answer = self.exchange(call, &out).await?;
        // The ids `.` and `..` have no `Location`, and so always come with their document.
        let id = answer.header("location").and_then(id_of_location).or_else(|| id_of_body(&answer.body));
        let id = id.ok_or_else(|| missing(call, "Location", Outcome::Applied))?;
        let (etag, expires) = (etag_of(call, &answer, Outcome::Applied)?, expires_of(&answer));
        Ok(RawWritten { id: Some(id), created: true, etag, expires, document: None })
    }

    pub async fn list(&self, call: &Call, query: &ListQuery) -> Result<Page> {
        let mut target = format!("/v1/{}", query.collection);
        if let Some(id) = &query.partition {
            target = format!("{target}/{}", segment(&call.operation, id)?);
        }
        let texts = [
            ("start", &query.start),
            ("end", &query.end),
            ("pageToken", &query.page_token),
            ("filter", &query.filter),
            ("orderBy", &query.order_by),
        ];
        let mut parameters: Vec<String> = texts
            .into_iter()
            .filter_map(|(name, value)| value.as_deref().map(|value| format!("{name}={}", encoded(value))))
            .collect();
        parameters.extend(query.page_size.map(|size| format!("pageSize={size}")));
        parameters.extend(query.reverse.then(|| "reverse=true".to_owned()));
        parameters.extend(query.keys.then(|| "keys=true".to_owned()));
        parameters.extend(query.stored.then(|| "view=stored".to_owned()));
        parameters.extend(query.full.then(|| "full=true".to_owned()));
        if !parameters.is_empty() {
            target = format!("{target}?{}", parameters.join("&"));
        }
        let answer = self.exchange(call, &read(call, Method::GET, target)).await?;
        let page: Page = decoded(call, &answer, Outcome::NotApplied)?;
        crate::queries::search::log(&page.warnings);
        Ok(page)
    }

    pub async fn delete_in_steps(
        &self,
        call: &Call,
        key: &Key,
        rule: &WriteRule,
        request: DeleteInStepsRequest,
    ) -> Result<StepwiseDeletion> {
        let target = format!("{}:deleteInSteps", target(&call.operation, key)?);
        let out = Outgoing::write(Method::POST, target).json(encode(&call.operation, &request)?);
        decoded(call, &self.exchange(call, &conditional(call, out, rule)?).await?, Outcome::Applied)
    }

    pub async fn delete_all(
        &self,
        call: &Call,
        collection: Option<&str>,
        id: &str,
        request: DeleteAllRequest,
    ) -> Result<Deletion> {
        // With the suffix, even `.` and `..` are ordinary path segments.
        let target = format!("/v1/{}/{}:deleteAll", collection.unwrap_or("partitions"), encoded(id));
        let out = Outgoing::write(Method::POST, target).json(encode(&call.operation, &request)?);
        decoded(call, &self.exchange(call, &out).await?, Outcome::Applied)
    }

    pub async fn write_many(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: &WriteManyRequest,
    ) -> Result<(WriteManyReply, bool)> {
        let verb = if request.update.is_some() { "updateMany" } else { "deleteMany" };
        let target = verb_target(collection, partition, verb);
        let (out, outcome) = if request.step.is_some() {
            (Outgoing::write(Method::POST, target).repeatable(), Outcome::Applied)
        } else {
            // With a key, the first request only finds the matches.
            let key = header(call, "Idempotency-Key", &random_key())?;
            let name = HeaderName::from_static(headers::IDEMPOTENCY_KEY);
            (Outgoing::read(Method::POST, target).header(name, key), Outcome::NotApplied)
        };
        let answer = self.exchange(call, &out.json(encode(&call.operation, request)?)).await?;
        Ok((decoded(call, &answer, outcome)?, answer.follows_unknown))
    }

    pub async fn batch_get(&self, call: &Call, collection: &str, keys: Vec<BatchKey>) -> Result<BatchReply> {
        let body = encode(&call.operation, &BatchGetRequest { ids: keys })?;
        let out = read(call, Method::POST, format!("/v1/{collection}:batchGet")).body(JSON, body);
        decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)
    }

    pub async fn batch_write(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<BatchOp>,
    ) -> Result<BatchReply> {
        let body = envelope(call, "writes", &writes)?;
        let out = Outgoing::write(Method::POST, format!("/v1/{collection}:batchWrite")).body(JSON, body);
        let answer = self.exchange(call, &out).await?;
        let mut reply: BatchReply = decoded(call, &answer, Outcome::Unknown)?;
        if answer.follows_unknown {
            // A shard that refuses an item now may have applied it for the earlier attempt.
            for problem in reply.items.iter_mut().filter_map(|item| item.problem.as_mut()) {
                let error = Error::from_refusal(Refusal::new(&call.operation, problem.clone()));
                problem.outcome = error.after_unknown().outcome();
            }
        }
        Ok(reply)
    }

    pub async fn transact(
        &self,
        call: &Call,
        partition: Option<&str>,
        ops: Vec<TransactionOp>,
    ) -> Result<BatchReply> {
        let target = match partition {
            Some(id) => format!("/v1/partitions/{}:transact", segment(&call.operation, id)?),
            None => "/v1:transact".to_owned(),
        };
        let (out, outcome) = if ops.iter().all(|op| op.get) {
            (Outgoing::read(Method::POST, target), Outcome::NotApplied)
        } else {
            (Outgoing::write(Method::POST, target), Outcome::Applied)
        };
        let out = out.json(envelope(call, "ops", &ops)?);
        decoded(call, &self.exchange(call, &out).await?, outcome)
    }

    pub async fn search(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: QueryRequest,
    ) -> Result<QueryPage> {
        let out = read(call, Method::POST, verb_target(collection, partition, "query"))
            .json(encode(&call.operation, &request)?);
        decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)
    }

    pub async fn aggregate(
        &self,
        call: &Call,
        collection: &str,
        partition: Option<&str>,
        request: AggregateRequest,
    ) -> Result<AggregateReply> {
        let out = read(call, Method::POST, verb_target(collection, partition, "aggregate"))
            .json(encode(&call.operation, &request)?);
        decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)
    }

    pub async fn batch_get_keys(&self, call: &Call, keys: &[ReadKey]) -> Result<BatchReply> {
        let out = read(call, Method::POST, "/v1:batchGet".to_owned()).json(envelope(call, "keys", keys)?);
        decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)
    }

    pub async fn count(&self, call: &Call, collection: &str, filter: &str) -> Result<u64> {
        let out = read(call, Method::GET, format!("/v1/{collection}:count?filter={}", encoded(filter)));
        let reply: Count = decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)?;
        crate::queries::search::log(&reply.warnings);
        Ok(reply.count)
    }

    pub async fn size(&self, call: &Call, collection: &str, id: Option<&str>) -> Result<Size> {
        let id = id.map(|id| format!("/{}", encoded(id))).unwrap_or_default();
        let out = read(call, Method::GET, format!("/v1/{collection}{id}:size"));
        decoded(call, &self.exchange(call, &out).await?, Outcome::NotApplied)
    }
}

/// The path of a `verb` on a collection, or on one of its partitions.
fn verb_target(collection: &str, partition: Option<&str>, verb: &str) -> String {
    let id = partition.map(|id| format!("/{}", encoded(id))).unwrap_or_default();
    format!("/v1/{collection}{id}:{verb}")
}

/// The `GET` of a document.
fn document(call: &Call, key: &Key) -> Result<Outgoing> {
    let view = if call.stored { "?view=stored" } else { "" };
    Ok(read(call, Method::GET, format!("{}{view}", target(&call.operation, key)?)))
}

/// A read as fresh as the call asks for.
fn read(call: &Call, method: Method, target: String) -> Outgoing {
    let out = Outgoing::read(method, target);
    match call.max_stale {
        // Whole seconds, rounded down: never staler than asked for.
        Some(age) => match HeaderValue::try_from(format!("max-stale={}", age.as_secs())) {
            Ok(value) => out.header(CACHE_CONTROL, value),
            Err(_) => out,
        },
        None => out,
    }
}

/// A caller's text as a header.
pub(crate) fn header(call: &Call, name: &'static str, value: &str) -> Result<HeaderValue> {
    HeaderValue::try_from(value).map_err(|_| {
        Error::refused(&call.operation, ProblemType::BadHeader, format!("{value:?} cannot be sent as {name}"))
    })
}

fn decoded<T: DeserializeOwned>(call: &Call, answer: &Answer, outcome: Outcome) -> Result<T> {
    serde_json::from_slice(&answer.body)
        .map_err(|source| Error::decode::<T>(&call.operation, outcome, source))
}

fn missing(call: &Call, name: &str, outcome: Outcome) -> Error {
    let source = serde::de::Error::custom(format_args!("the response has no {name} header"));
    Error::decode::<Answer>(&call.operation, outcome, source)
}

fn etag_of(call: &Call, answer: &Answer, outcome: Outcome) -> Result<Etag> {
    answer.header("etag").map(Etag::from).ok_or_else(|| missing(call, "ETag", outcome))
}

fn expires_of(answer: &Answer) -> Option<std::time::SystemTime> {
    answer.header(headers::EXPIRES).and_then(parse_time)
}

/// `Cache-Status: borough; hit` or `borough; fwd=miss` (RFC 9211).
fn cache_hit(value: &str) -> Option<bool> {
    let mut parts = value.split(';').map(str::trim);
    (parts.next() == Some("borough")).then(|| parts.any(|part| part == "hit"))
}

fn id_of_location(location: &str) -> Option<String> {
    let path = location.split(['?', '#']).next()?;
    let id = percent_decode_str(path.rsplit('/').next()?).decode_utf8().ok()?;
    (!id.is_empty()).then(|| id.into_owned())
}

fn id_of_body(body: &[u8]) -> Option<String> {
    match inspect_unbounded(body).ok()?.id {
        KeyField::Text(id) => Some(id.into_owned()),
        KeyField::Absent | KeyField::Other(_) => None,
    }
}

/// A request, whichever router it goes to.
#[derive(Debug)]
pub(crate) struct Outgoing {
    pub method: Method,
    /// Path and query.
    pub target: String,
    pub headers: Vec<(HeaderName, HeaderValue)>,
    pub body: Option<Bytes>,
    /// It changes something, so its failures have an outcome.
    pub write: bool,
    /// Sending it twice comes to the same as sending it once, even without a key.
    pub resend: bool,
    /// It does not wait for a free connection, and keeps no other request from one.
    background: bool,
    /// The part of the call's deadline that has passed already.
    waited: Duration,
    /// The most that a router may take.
    router_time: Duration,
}

impl Outgoing {
    /// Changes nothing: may be sent any number of times.
    pub fn read(method: Method, target: String) -> Self {
        Self {
            method,
            target,
            headers: Vec::new(),
            body: None,
            write: false,
            resend: true,
            background: false,
            waited: Duration::ZERO,
            router_time: DEADLINE_MAX,
        }
    }

    /// A write that the idempotency key protects: resent only when the call has one.
    pub fn write(method: Method, target: String) -> Self {
        Self { write: true, resend: false, ..Self::read(method, target) }
    }

    /// A write that comes to the same however often it is sent.
    pub fn repeatable(mut self) -> Self {
        self.resend = true;
        self
    }

    /// A long poll, or a request about leases.
    pub fn background(mut self) -> Self {
        self.background = true;
        self
    }

    pub fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    pub fn body(mut self, content_type: HeaderValue, body: Bytes) -> Self {
        self.body = Some(body);
        self.header(CONTENT_TYPE, content_type)
    }

    /// A JSON body.
    pub fn json(self, body: Bytes) -> Self {
        self.body(JSON, body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_cannot_leave_their_segment() {
        let key = |id: &str| Key { collection: "users".into(), id: id.into(), sort: None };
        assert_eq!(target("get", &key("a/b:c?ä")).unwrap(), "/v1/users/a%2Fb%3Ac%3F%C3%A4");
        for dots in [".", ".."] {
            assert!(matches!(target("get", &key(dots)), Err(Error::Invalid(_))), "{dots}");
        }
        assert_eq!(target("get", &key("...")).unwrap(), "/v1/users/...");
        assert_eq!(id_of_location("/v1/users/a%2Fb").as_deref(), Some("a/b"));
    }

    #[test]
    fn cache_status_is_read() {
        assert_eq!(cache_hit("borough; hit"), Some(true));
        assert_eq!(cache_hit("borough; fwd=miss"), Some(false));
        assert_eq!(cache_hit("nginx; hit"), None);
    }
}
