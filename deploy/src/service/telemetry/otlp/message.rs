//! The parts of OTLP's `ExportTraceServiceRequest` that are sent. One set of types gives both of its encodings.

use std::time::{SystemTime, UNIX_EPOCH};

use borough_proto::exchange::trace::SpanData;
use prost::Message;
use serde::{Serialize, Serializer};
use serde_json::Value;

const STATUS_ERROR: i32 = 2;

#[derive(Message, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Export {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

#[derive(Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourceSpans {
    #[prost(message, required, tag = "1")]
    resource: Resource,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

#[derive(Message, Serialize)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<Attribute>,
}

#[derive(Message, Serialize)]
struct ScopeSpans {
    #[prost(message, required, tag = "1")]
    scope: Scope,
    #[prost(message, repeated, tag = "2")]
    spans: Vec<Span>,
}

#[derive(Message, Serialize)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct Span {
    #[prost(bytes = "vec", tag = "1")]
    #[serde(serialize_with = "hex")]
    trace_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    #[serde(serialize_with = "hex")]
    span_id: Vec<u8>,
    #[prost(bytes = "vec", tag = "4")]
    #[serde(serialize_with = "hex")]
    parent_span_id: Vec<u8>,
    #[prost(string, tag = "5")]
    name: String,
    #[prost(int32, tag = "6")]
    kind: i32,
    #[prost(fixed64, tag = "7")]
    #[serde(serialize_with = "decimal")]
    start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    #[serde(serialize_with = "decimal")]
    end_time_unix_nano: u64,
    #[prost(message, repeated, tag = "9")]
    attributes: Vec<Attribute>,
    #[prost(message, required, tag = "15")]
    status: Status,
}

#[derive(Message, Serialize)]
struct Status {
    #[prost(int32, tag = "3")]
    code: i32,
}

#[derive(Clone, Message, Serialize)]
pub struct Attribute {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(message, required, tag = "2")]
    value: AnyValue,
}

/// Exactly one field is set.
#[derive(Clone, Message, Serialize)]
#[serde(rename_all = "camelCase")]
struct AnyValue {
    #[prost(string, optional, tag = "1")]
    #[serde(skip_serializing_if = "Option::is_none")]
    string_value: Option<String>,
    #[prost(int64, optional, tag = "3")]
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "optional_decimal")]
    int_value: Option<i64>,
}

impl Export {
    pub fn new(resource: Vec<Attribute>, spans: Vec<SpanData>) -> Self {
        let spans = spans.into_iter().map(Span::new).collect();
        let scope_spans = vec![ScopeSpans { scope: Scope { name: "borough".to_owned() }, spans }];
        Self {
            resource_spans: vec![ResourceSpans { resource: Resource { attributes: resource }, scope_spans }],
        }
    }

    pub fn to_json(&self) -> Vec<u8> {
        // Serializing these types to memory cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

impl Span {
    fn new(mut span: SpanData) -> Self {
        let nanos = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos() as u64;
        let code = if span.error.is_some() { STATUS_ERROR } else { 0 };
        span.attributes.extend(span.error.map(|error| ("error.type", error.into())));
        Self {
            trace_id: span.context.trace_id.to_be_bytes().into(),
            span_id: span.context.span_id.to_be_bytes().into(),
            parent_span_id: if span.parent_id == 0 {
                Vec::new()
            } else {
                span.parent_id.to_be_bytes().into()
            },
            name: span.name,
            kind: span.kind as i32,
            start_time_unix_nano: nanos(span.start),
            end_time_unix_nano: nanos(span.end.unwrap_or(span.start)),
            attributes: span.attributes.into_iter().map(|(key, value)| Attribute::new(key, value)).collect(),
            status: Status { code },
        }
    }
}

impl Attribute {
    pub fn new(key: &str, value: Value) -> Self {
        let int_value = value.as_i64();
        let string_value = match value {
            Value::String(text) => Some(text),
            other => int_value.is_none().then(|| other.to_string()),
        };
        Self { key: key.to_owned(), value: AnyValue { string_value, int_value } }
    }
}

fn hex<S: Serializer>(id: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    let digits: Vec<_> = id.iter().map(|byte| format!("{byte:02x}")).collect();
    serializer.serialize_str(&digits.concat())
}

/// In JSON, 64-bit integers are strings.
fn decimal<S: Serializer>(number: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

fn optional_decimal<S: Serializer>(number: &Option<i64>, serializer: S) -> Result<S::Ok, S::Error> {
    number.map(|number| number.to_string()).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_encodings_are_those_of_the_reference_library() {
        let span = Span {
            trace_id: vec![1; 16],
            span_id: vec![2; 8],
            parent_span_id: vec![3; 8],
            name: "a".to_owned(),
            kind: 2,
            start_time_unix_nano: 4,
            end_time_unix_nano: 5,
            attributes: vec![Attribute::new("n", 0.into())],
            status: Status { code: STATUS_ERROR },
        };
        let mut export = Export::new(vec![Attribute::new("k", "v".into())], Vec::new());
        export.resource_spans[0].scope_spans[0].spans.push(span);
        // From Python's `opentelemetry-proto`.
        let expected = "0a650a0a0a080a016b12030a017612570a090a07626f726f756768124a0a10010101010101010101\
                        0101010101010112080202020202020202220803030303030303032a016130023904000000000000\
                        004105000000000000004a070a016e120218007a021802";
        assert_eq!(hex(&export.encode_to_vec(), serde_json::value::Serializer).unwrap(), expected);
        let json: Value = serde_json::from_slice(&export.to_json()).unwrap();
        let expected = serde_json::json!({
            "traceId": "01".repeat(16), "spanId": "02".repeat(8), "parentSpanId": "03".repeat(8), "name": "a", "kind": 2,
            "startTimeUnixNano": "4", "endTimeUnixNano": "5", "attributes": [{"key": "n", "value": {"intValue": "0"}}],
            "status": {"code": 2},
        });
        assert_eq!(json["resourceSpans"][0]["scopeSpans"][0]["spans"][0], expected);
    }
}
