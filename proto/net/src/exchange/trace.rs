//! Distributed tracing: W3C trace context, sampling and spans. An exporter takes finished spans from a queue.
//!
//! Without an exporter, a request pays one branch per hop. Spans never hold ids or document contents.

use std::sync::OnceLock;
use std::time::SystemTime;

use borough_proto::wire;
use borough_proto::wire::data_request::Op;
use bytes::Bytes;
use serde_json::Value;
use tokio::sync::mpsc;

/// Finished spans waiting for the exporter. More are dropped.
const QUEUE_MAX: usize = 8192;

struct Sink {
    spans: mpsc::Sender<SpanData>,
    ratio: f64,
    parent_based: bool,
}

static SINK: OnceLock<Sink> = OnceLock::new();

tokio::task_local! {
    static CURRENT: Scope;
}

/// The request on whose behalf a task calls nodes.
struct Scope {
    context: Context,
    collection: Option<String>,
}

/// Starts recording, once per process, and samples `ratio` of the requests that have no `traceparent`. Without
/// `parent_based`, `ratio` applies to all requests, whatever their callers have decided.
pub fn enable(ratio: f64, parent_based: bool) -> Option<mpsc::Receiver<SpanData>> {
    let (spans, receiver) = mpsc::channel(QUEUE_MAX);
    SINK.set(Sink { spans, ratio, parent_based }).ok().map(|()| receiver)
}

pub fn is_enabled() -> bool {
    SINK.get().is_some()
}

/// Identifies a span within a trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Context {
    pub trace_id: u128,
    pub span_id: u64,
    pub sampled: bool,
}

impl Context {
    /// Parses a `traceparent` header. The standard says to ignore an invalid one.
    pub fn parse(header: &str) -> Option<Self> {
        let mut fields = header.split('-');
        let mut hex = |digits: usize| {
            let is_hex = |field: &&str| field.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            u128::from_str_radix(fields.next().filter(|field| field.len() == digits).filter(is_hex)?, 16).ok()
        };
        let (version, trace_id, span_id, flags) = (hex(2)?, hex(32)?, hex(16)? as u64, hex(2)?);
        let valid =
            version != 0xff && trace_id != 0 && span_id != 0 && (version > 0 || fields.next().is_none());
        valid.then_some(Self { trace_id, span_id, sampled: flags & 1 == 1 })
    }

    /// Reads `DataRequest.trace`.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (trace_id, rest) = bytes.split_first_chunk()?;
        let (span_id, flags) = rest.split_first_chunk()?;
        let (trace_id, span_id) = (u128::from_be_bytes(*trace_id), u64::from_be_bytes(*span_id));
        Some(Self { trace_id, span_id, sampled: flags.first()? & 1 == 1 })
    }

    fn encode(self) -> Bytes {
        let flags = [u8::from(self.sampled)];
        [self.trace_id.to_be_bytes().as_slice(), &self.span_id.to_be_bytes(), &flags].concat().into()
    }

    /// The parent for a request that has none, if the request is sampled.
    pub fn sample() -> Option<Self> {
        let sampled = rand::random::<f64>() < SINK.get()?.ratio;
        sampled.then(|| Self { trace_id: rand::random::<u128>().max(1), span_id: 0, sampled })
    }

    /// The parent for a request that has arrived with `parent`, if the request is sampled.
    pub fn of_request(parent: Option<Self>) -> Option<Self> {
        let (sink, Some(parent)) = (SINK.get()?, parent) else { return Self::sample() };
        // The decision follows from the trace id, so that all requests of a trace share it.
        let draw = f64::from(parent.trace_id as u32) / 2_f64.powi(32);
        let sampled = if sink.parent_based { parent.sampled } else { draw < sink.ratio };
        sampled.then_some(Self { sampled, ..parent })
    }

    /// Starts a child span, if this trace is recorded.
    pub fn child(self, name: &str, kind: SpanKind) -> Option<Span> {
        (self.sampled && is_enabled()).then(|| {
            Span(Box::new(SpanData {
                name: name.to_owned(),
                kind,
                context: Self { span_id: rand::random::<u64>().max(1), ..self },
                parent_id: self.span_id,
                start: SystemTime::now(),
                end: None,
                attributes: Vec::new(),
                error: None,
            }))
        })
    }

    /// Runs `work` so that its calls to nodes become children of this span.
    pub fn scope<F: Future>(self, collection: Option<String>, work: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(Scope { context: self, collection }, work)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpanKind {
    Internal,
    Server,
    Client,
}

/// The contents of a span.
#[derive(Debug, Clone)]
pub struct SpanData {
    pub name: String,
    pub kind: SpanKind,
    pub context: Context,
    /// 0 for the root of a trace.
    pub parent_id: u64,
    pub start: SystemTime,
    pub end: Option<SystemTime>,
    pub attributes: Vec<(&'static str, Value)>,
    /// The `error.type` of a failed operation.
    pub error: Option<String>,
}

/// A span that ends when it is dropped.
pub struct Span(pub Box<SpanData>);

impl Span {
    pub fn set(&mut self, key: &'static str, value: impl Into<Value>) {
        self.0.attributes.push((key, value.into()));
    }

    /// Starts the span of a call to `node` and adds its context to `request`, if the current task is traced.
    pub(super) fn of_call(node: u64, request: &mut wire::DataRequest) -> Option<Self> {
        SINK.get()?;
        let (parent, collection) =
            CURRENT.try_with(|scope| (scope.context, scope.collection.clone())).ok()?;
        let mut span = parent.child("call node", SpanKind::Client)?;
        if let Some(collection) = collection {
            span.set("db.collection.name", collection);
        }
        span.set("db.operation.name", operation(request));
        span.set("borough.shard", request.shard);
        span.set("borough.node", node);
        request.trace = span.0.context.encode();
        Some(span)
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.0.end.get_or_insert_with(SystemTime::now);
        if let Some(Ok(room)) = SINK.get().map(|sink| sink.spans.try_reserve()) {
            room.send(SpanData::clone(&self.0));
        }
    }
}

/// The values of [`operation`].
pub const OPERATIONS: [&str; 5] = ["read", "stale_read", "write", "scan", "other"];

/// Names the kind of `request` in spans and metrics.
pub fn operation(request: &wire::DataRequest) -> &'static str {
    match &request.op {
        Some(Op::Read(read)) if read.freshness.is_some() => "stale_read",
        Some(Op::Read(_)) => "read",
        Some(Op::Write(_)) => "write",
        Some(Op::Scan(_) | Op::IndexScan(_)) => "scan",
        Some(Op::Steps(_) | Op::Subscription(_)) | None => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sampler_that_is_not_parent_based_overrules_the_caller() {
        enable(0.5, false).unwrap();
        for sampled in [false, true] {
            let parent = |trace_id| Context::of_request(Some(Context { trace_id, span_id: 7, sampled }));
            assert_eq!(parent(1), Some(Context { trace_id: 1, span_id: 7, sampled: true }));
            assert_eq!(parent(u128::MAX), None);
        }
    }

    #[test]
    fn only_valid_trace_parents_are_accepted() {
        let header = "00-000000000000000000000000000000ab-00000000000000cd-01";
        let context = Context { trace_id: 0xab, span_id: 0xcd, sampled: true };
        assert_eq!(Context::parse(header), Some(context));
        assert_eq!(Context::decode(&context.encode()), Some(context));
        assert_eq!(Context::decode(&context.encode()[..24]), None);
        assert_eq!(Context::parse(&format!("01{}-later", &header[2..])), Some(context));
        assert!(!Context::parse(&header.replace("-01", "-02")).unwrap().sampled);
        for (from, to) in
            [("ab", "00"), ("cd", "00"), ("ab", "AB"), ("00-", "ff-"), ("-01", "-01-x"), ("-01", "")]
        {
            assert_eq!(Context::parse(&header.replacen(from, to, 1)), None, "{to}");
        }
    }
}
