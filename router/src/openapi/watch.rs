//! The change feed.

#![expect(dead_code, reason = "only their descriptions are used")]

use utoipa::{IntoParams, ToSchema};

use super::parameters::{InCollection, OfId, Timeout};
use super::problems::{CallProblems, Problem, ReadProblems};

#[derive(utoipa::OpenApi)]
#[openapi(paths(watch_collection, watch_partition))]
pub struct Routes;

#[derive(IntoParams)]
#[into_params(parameter_in = Query, rename_all = "camelCase")]
struct Watching {
    /// Where to start without a token: `now` (default), `oldest`, or `documents` for a snapshot followed by the changes.
    #[param(pattern = "^(now|oldest|documents)$", required = false)]
    from: String,
    /// `nextPageToken` from the previous page or checkpoint. It works at any router.
    #[param(required = false)]
    page_token: String,
    /// Pages: how long to wait for a first event, at most `60s`. Default: `0s`.
    #[param(example = json!("20s"), required = false)]
    wait: String,
    /// Pages: the number of events, by default 100. A page may have more, to complete a transaction.
    #[param(minimum = 1, maximum = 1000, required = false)]
    page_size: u32,
    /// Which versions of the document to include. Default: all that are recorded.
    #[param(pattern = "^(none|after|both)$", required = false)]
    images: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
struct Slice {
    /// `K/N`: only part K of N equal parts of the ids, counting from 1.
    #[param(pattern = "^[0-9]+/[0-9]+$", required = false)]
    slice: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
struct LastEvent {
    /// A token, as `EventSource` sends it. Overrides `pageToken`.
    #[param(rename = "Last-Event-ID", required = false)]
    id: String,
}

/// A batch of change events.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase", examples(json!({"items": [{
    "specversion": "1.0", "type": "borough.document.created", "source": "/clusters/7c1e/collections/users",
    "subject": "42", "id": "9a3fe1c07755d210-1f4a0000", "sequence": "000000001f4a0000", "partitionkey": "42",
    "time": "2026-01-31T19:23:01.512Z", "datacontenttype": "application/json", "etag": "\"1f4a0000\"", "unit": "last",
    "data": {"document": {"id": "42", "name": "Ada"}, "previous": null}
}], "nextPageToken": "Vwk4"})))]
pub struct ChangePage {
    /// CloudEvents 1.0, in order for each id.
    #[schema(value_type = Vec<borough_proto::rest::openapi::ChangeEvent>)]
    items: Vec<String>,
    /// Always present.
    next_page_token: String,
}

/// Follow a collection's changes
#[utoipa::path(get, path = "/v1/{collection}:watch", operation_id = "watchCollection", tag = "collections",
    params(InCollection, Watching, Slice, LastEvent, Timeout),
    responses((status = 200, description = "A page or, depending on `Accept`, an endless stream of events and checkpoints.",
        content((ChangePage = "application/json"), (String = "text/event-stream"), (String = "application/x-ndjson"))),
        (status = 409, response = Problem), (status = 410, response = Problem), ReadProblems, CallProblems))]
fn watch_collection() {}

/// Follow one id's changes in all readable collections that record them
#[utoipa::path(get, path = "/v1/partitions/{id}:watch", operation_id = "watchPartition", tag = "partitions",
    params(OfId, Watching, LastEvent, Timeout),
    responses((status = 200, description = "A page or, depending on `Accept`, an endless stream of events and checkpoints.",
        content((ChangePage = "application/json"), (String = "text/event-stream"), (String = "application/x-ndjson"))),
        (status = 409, response = Problem), (status = 410, response = Problem), CallProblems))]
fn watch_partition() {}
