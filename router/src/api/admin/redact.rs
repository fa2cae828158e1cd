//! Keeps the ids of documents out of what `monitor`, `backup` and `schema` see of the cluster's state.

use axum::response::Response;
use borough_proto::health::conditions::without_ids;
use borough_proto::rest::error::ProblemType;
use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;

use crate::api::call::Call;
use crate::auth::Right;
use crate::http::answer::{json, json_value};
use crate::http::refusal::Refusal;

/// 200 with a status document, operations, findings or events.
///
/// # Errors
/// 500 if `body` is not JSON.
pub fn respond(call: &Call<'_>, body: impl Into<Bytes>) -> Result<Response, Refusal> {
    let body: Bytes = body.into();
    if call.caller.has(Right::Admin) || call.caller.has(Right::Read) {
        return Ok(json(StatusCode::OK, body));
    }
    let mut value: Value = serde_json::from_slice(&body)
        .map_err(|error| Refusal::new(ProblemType::Internal, error.to_string()))?;
    remove_ids(&mut value);
    Ok(json_value(StatusCode::OK, &value))
}

fn remove_ids(value: &mut Value) {
    match value {
        Value::String(text) => {
            let kept = without_ids(text).len();
            text.truncate(kept);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_ids),
        Value::Object(members) => members.values_mut().for_each(remove_ids),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
