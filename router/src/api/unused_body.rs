//! Requests that take no body. Some callers send one anyway, such as the document that they delete, and that works.
//! But a condition in it must not be ignored.

use std::fmt;

use axum::body::{Body, HttpBody as _};
use borough_net::load::costly::check_request;
use borough_proto::limits::BATCH_BYTES_MAX;
use borough_proto::rest::error::ProblemType;
use borough_query::Expression;
use http::Method;
use serde::de::{Deserializer as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::call::Call;
use crate::http::path::Target;
use crate::http::refusal::Refusal;
use crate::routes::reads;

/// # Errors
/// 400 naming a member that would have changed what the request does.
pub async fn check(call: &Call<'_>, target: &Target<'_>, body: &mut Body) -> Result<(), Refusal> {
    let Some(advice) = advice(&call.head.method, target).filter(|_| !body.is_end_stream()) else {
        return Ok(());
    };
    let text = match Box::pin(call.untyped_body(body, BATCH_BYTES_MAX)).await {
        // Larger than any request with a condition.
        Err(refusal) if refusal.status() == 413 => return Ok(()),
        text => text?,
    };
    let is_read = reads(&call.head.method);
    let found = Box::pin(check_request(text.len(), call.deadline, || first_that_matters(&text, is_read)));
    let Some(name) = found.await? else { return Ok(()) };
    let detail = format!("this request takes no body, so {name:?} would be ignored; {advice}");
    Err(Refusal::new(ProblemType::BadRequest, detail).field(&name))
}

fn first_that_matters(text: &[u8], is_read: bool) -> Option<String> {
    let text = borough_proto::text::encoding::without_mark(text);
    let mut members = Members { is_read, found: None };
    // A condition also counts if a syntax error follows it, as in `{"if":"a = 1",}`.
    let _malformed = serde_json::Deserializer::from_slice(text).deserialize_map(&mut members);
    members.found
}

/// Looks through the members of an object, as far as it can be read.
struct Members {
    is_read: bool,
    found: Option<String>,
}

impl<'a> Visitor<'a> for &mut Members {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<(), A::Error> {
        while self.found.is_none()
            && let Some((name, value)) = map.next_entry::<String, &RawValue>()?
        {
            self.found = matters(&name, value.get(), self.is_read).then_some(name);
        }
        Ok(())
    }
}

/// What to do instead. `None` if the request has a use for its body, or no condition could apply.
fn advice(method: &Method, target: &Target<'_>) -> Option<&'static str> {
    let deletes = method == Method::DELETE;
    match target {
        Target::Document { .. } | Target::Item { .. } if deletes => {
            Some("send If-Match, or use :transact with \"delete\" and \"if\"")
        }
        // In a sorted collection, a document's path lists its partition.
        Target::Collection { .. }
        | Target::Count { .. }
        | Target::Partition { .. }
        | Target::Document { .. }
            if reads(method) =>
        {
            Some("put it in the URL, or use POST :query")
        }
        Target::Rebalances => Some("to see the plan only, add ?validateOnly=true to the URL"),
        Target::Upgrade
        | Target::RequireTokens { .. }
        | Target::OperationControl { .. }
        | Target::NodeChange { .. }
        | Target::Reshard { .. } => Some("it has no conditions and no dry run"),
        _ => deletes.then_some("it has no conditions and no dry run"),
    }
}

fn matters(name: &str, json: &str, is_read: bool) -> bool {
    match name {
        _ if matches!(json, "null" | "false" | "\"\"") => false,
        "filter" | "orderBy" if is_read => true,
        "if" | "ifMatch" | "ifNoneMatch" | "ifAbsent" | "validateOnly" | "dryRun" => !is_read,
        // Documents have such fields too, as in `"condition": "used"`.
        "filter" | "where" | "condition" => {
            serde_json::from_str::<String>(json).is_ok_and(|text| Expression::parse(&text).is_ok())
        }
        _ => false,
    }
}
