//! The parameters of requests, in groups that calls take together. A test holds their bounds against `borough_proto::limits`.

#![expect(dead_code, reason = "only their descriptions are used")]

use utoipa::{IntoParams, ToSchema};

/// Values of `view`.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
pub enum Shown {
    Stored,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct InCollection {
    /// A collection's name.
    #[param(pattern = "^[a-z][a-z0-9_-]{0,63}$")]
    collection: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfId {
    /// 1 to 256 bytes of UTF-8, percent-encoded (`/` and `:` too). Never put `.` or `..` here: HTTP clients drop
    /// such segments, and so call another route.
    #[param(min_length = 1, max_length = 256)]
    id: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfSort {
    /// The sort key, 1 to 1024 bytes of UTF-8, percent-encoded (`:` may stay as it is). Keys sort bytewise, so `10` comes
    /// before `9`. Pad numbers with zeros (`0009`, `0010`). Never put `.` or `..` here: HTTP clients drop
    /// such segments, and so call another route.
    #[param(min_length = 1, max_length = 1024)]
    sort: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfName {
    /// A collection's name.
    #[param(pattern = "^[a-z][a-z0-9_-]{0,63}$")]
    name: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfNumber {
    /// The id of the operation or node.
    #[param(minimum = 1)]
    id: u64,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfShard {
    /// The id of the shard.
    id: u32,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Force {
    /// Split even if one id has most of the shard's requests or bytes.
    #[param(required = false)]
    force: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Source {
    /// `router`: respond from this router's map and connections, which needs no quorum. Nodes that it cannot reach are
    /// `down`, sizes and rates are zero, and `operations` is empty.
    #[param(required = false, pattern = "^router$")]
    source: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Collections {
    /// Also list the collections that the caller may use.
    #[param(required = false)]
    collections: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ValidateOnly {
    /// Return the plan without running it.
    #[param(rename = "validateOnly", required = false)]
    validate_only: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Ttl {
    /// Time to live in seconds, such as `60s`, or `none`. Default: the collection's `defaultTtl`.
    #[param(pattern = "^([0-9]+(\\.[0-9]{1,3})?s|none)$", example = json!("3600s"), required = false)]
    ttl: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct NewTtl {
    /// New time to live, counted from now, or `none` to remove it. Default: keep the current expiry.
    #[param(pattern = "^([0-9]+(\\.[0-9]{1,3})?s|none)$", example = json!("3600s"), required = false)]
    ttl: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct RefreshAhead {
    /// Seconds, such as `10s`. Once the document expires within this time, one reader gets `Borough-Refresh: 1`.
    #[param(rename = "refreshAhead", required = false)]
    refresh_ahead: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Expand {
    /// One document only: the references to expand, each optionally with a field, as in `ticket,author.name,author.email`.
    /// The response is then a `QueryItem` with `expanded`. It has no `ETag` header, and is never 304.
    #[param(required = false)]
    expand: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct View {
    /// `stored`: documents exactly as they were sent, without `id` and `sort` added.
    #[param(value_type = Shown, inline, required = false)]
    view: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Full {
    /// Lists and batch reads: return each document as a `Record`, with its exact bytes and expiry time.
    #[param(required = false)]
    full: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query, rename_all = "camelCase")]
pub struct Paging {
    /// Maximum number of items per page. Default: 100.
    #[param(minimum = 1, maximum = 1000, required = false)]
    page_size: u32,
    /// Return items as `{"id", "sort", "document"}`. Useful when documents have unrelated `id` or `sort` fields.
    #[param(required = false)]
    keys: bool,
    /// `nextPageToken` from the previous page.
    #[param(required = false)]
    page_token: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct SortRange {
    /// Partitions: first sort key, inclusive. Sort keys are compared as text: `10` comes before `9`.
    #[param(max_length = 1024, required = false)]
    start: String,
    /// Partitions: end of the sort keys, exclusive.
    #[param(max_length = 1024, required = false)]
    end: String,
    /// Partitions: list in descending order.
    #[param(required = false)]
    reverse: bool,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Conditions {
    /// Only if the document has one of these versions; `*`: only if it exists. Weak ETags (`W/`) never match.
    #[param(rename = "If-Match", required = false)]
    if_match: String,
    /// Only if the document has none of these versions; `*` on a write: only if it does not exist.
    #[param(rename = "If-None-Match", required = false)]
    if_none_match: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfIndex {
    /// An index's name.
    #[param(pattern = "^[A-Za-z][A-Za-z0-9_-]{0,63}$")]
    index: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Path)]
pub struct OfReference {
    /// A reference's name.
    #[param(pattern = "^[A-Za-z][A-Za-z0-9_-]{0,63}$")]
    reference: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Filter {
    /// A condition as in `:query`: `tenant="acme" AND price<20`. It must test the first field of an index.
    /// Any other parameter `FIELD=VALUE` is short for an equality.
    #[param(max_length = 4096, required = false)]
    filter: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Query, rename_all = "camelCase")]
pub struct OrderBy {
    /// Fields separated by commas, each optionally with `desc`: `price desc`.
    #[param(max_length = 4096, required = false)]
    order_by: String,
}

/// Preconditions on a collection, an index or a reference.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct DefinitionConditions {
    /// Only if it still has this ETag; `*`: only if it exists.
    #[param(rename = "If-Match", required = false)]
    if_match: String,
    /// `*`: only if it does not exist.
    #[param(rename = "If-None-Match", required = false)]
    if_none_match: String,
}

/// The precondition of an admin change whose subject has no ETag.
#[derive(IntoParams)]
#[into_params(parameter_in = Query)]
pub struct Expect {
    /// Only if this is still the operation's `state`, the token's `created` or the replica count. For a node or a rebalance:
    /// the ids of all nodes that are not removed, as in `1,2,4`.
    #[param(required = false)]
    expect: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct AdminKey {
    /// A retry with the same key, method, path, query and body changes nothing again. It needs data format 8.
    #[param(rename = "Idempotency-Key", min_length = 1, max_length = 256, required = false)]
    idempotency_key: String,
}

/// What every read takes.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Freshness {
    /// `max-stale=SECONDS`: allow a read from any replica that is at most this far behind.
    #[param(rename = "Cache-Control", required = false)]
    cache_control: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct AnyOrder {
    /// `any-order`: allow matches to come more than once, which makes the pages of an `OR` without `orderBy` cheaper.
    /// `handling=strict`: `strict` is true unless the body sets it.
    /// `deletion`: the matches will be deleted, which also makes `strict` the default.
    /// `changes=a&b.c`: these percent-encoded paths will be updated, so a strict filter may test them before any document has them.
    #[param(rename = "Prefer", required = false)]
    prefer: String,
}

#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Minimal {
    /// `return=minimal`: the response has the usual status and `ETag`, but no body.
    #[param(rename = "Prefer", required = false)]
    prefer: String,
}

/// What every write takes.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Idempotency {
    /// A retry with the same key returns the first result and changes nothing. Reusing the key with a different method, query
    /// or body returns 422. Keys are scoped to the path for documents, items and partitions, and to the whole cluster for
    /// `POST` to a collection, `:batchWrite` and `/v1:transact`. They are compared as sent, including any quotes. A key
    /// that starts with `borough-random-` must be random and used for one request only: it costs less, and its reuse may go
    /// unnoticed.
    #[param(rename = "Idempotency-Key", min_length = 1, max_length = 256, required = false)]
    idempotency_key: String,
}

/// What every call of the data plane takes.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Session {
    /// Session token from an earlier response. The read sees that state or a newer one.
    #[param(rename = "Borough-Session", required = false)]
    session: String,
}

/// What every call but probes takes.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
pub struct Timeout {
    /// Request timeout in milliseconds.
    #[param(rename = "Borough-Timeout-Ms", minimum = 1, maximum = 60000, required = false)]
    timeout: u32,
}
