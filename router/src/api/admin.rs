//! The control plane: the status document and collections.

use std::num::NonZeroU64;

use axum::body::Body;
use axum::response::Response;
use borough_proto::error::{Outcome, ProblemType};
use borough_proto::http_api::{ChangeOptions, CollectionDetails, parse_ttl, valid_collection_name};
use borough_proto::limits::{COLLECTION_NAME_BYTES_MAX, DOCUMENT_BYTES_MAX};
use borough_proto::positions::HashRange;
use borough_proto::problem::ProblemKind;
use borough_proto::{format, wire};
use http::{Method, StatusCode};
use serde::{Deserialize, Deserializer};
use tokio::sync::MutexGuard;

use super::call::Call;
use super::preconditions::check_collection;
use crate::http::answer::{empty, json, json_value};
use crate::http::headers::Conditions;
use crate::http::json::{Object, parse};
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

/// `GET /admin/v1/cluster`: made by the meta leader, or by this router with `source=router`.
///
/// # Errors
/// 503 when no node answers within the deadline.
pub async fn cluster(call: &Call<'_>) -> Result<Response, Refusal> {
    if Query::parse(call.head.uri.query(), &[Param::Source])?.from_router {
        return Ok(json_value(StatusCode::OK, &super::router_view::status(call).await?));
    }
    let status = call.app.cluster.status(call.deadline).await?;
    Ok(json(StatusCode::OK, status.json))
}

/// `GET /admin/v1/collections`.
///
/// # Errors
/// 503 without a map.
pub async fn list(call: &Call<'_>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let map = call.map().await?;
    let mut items: Vec<_> =
        map.wire().collections.iter().map(|info| CollectionDetails::new(info, &map)).collect();
    items.sort_by(|a, b| a.base.name.cmp(&b.base.name));
    Ok(json_value(StatusCode::OK, &serde_json::json!({"items": items})))
}

/// `GET`, `HEAD`, `PUT` and `DELETE` of `/admin/v1/collections/{name}`.
///
/// # Errors
/// 400, 404, 409 (an immutable option), 412, 503, 504.
pub async fn one(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    match call.head.method {
        Method::GET | Method::HEAD => {
            let info = call.collection(name).await?;
            Ok(json_value(StatusCode::OK, &CollectionDetails::new(&info, &*call.map().await?)))
        }
        Method::PUT => put(call, body, name).await,
        Method::DELETE => delete(call, name).await,
        _ => Err(Refusal::method("GET, HEAD, PUT, DELETE", "collections do not support this method")),
    }
}

/// The body of a `PUT`. `None` is a member that was left out.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct Options {
    #[serde(deserialize_with = "present")]
    sort_key: Option<bool>,
    #[serde(deserialize_with = "present")]
    default_ttl: Option<Option<String>>,
    #[serde(deserialize_with = "present")]
    require_preconditions: Option<bool>,
    #[serde(deserialize_with = "present")]
    changes: Option<Option<Object<ChangeOptions>>>,
    #[serde(deserialize_with = "present")]
    max_bytes: Option<Option<NonZeroU64>>,
    #[serde(deserialize_with = "present")]
    max_partition_bytes: Option<Option<NonZeroU64>>,
}

fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(member: D) -> Result<Option<T>, D::Error> {
    T::deserialize(member).map(Some)
}

impl Options {
    /// Such a request keeps the other options, so that setting a feed or a quota never drops a default time to live.
    fn has_only_changes_or_quotas(&self) -> bool {
        matches!(self, Self { sort_key: None, default_ttl: None, require_preconditions: None, .. })
            && (self.changes.is_some() || self.has_quotas())
    }

    fn has_quotas(&self) -> bool {
        self.max_bytes.is_some() || self.max_partition_bytes.is_some()
    }

    /// The data format that the request needs, if any.
    fn format(&self) -> Option<u32> {
        let sets_quota = self.max_bytes.flatten().or(self.max_partition_bytes.flatten()).is_some();
        sets_quota.then_some(format::V3).or(matches!(self.changes, Some(Some(_))).then_some(format::V2))
    }
}

async fn put(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    if !valid_collection_name(name) {
        let detail = format!(
            "{name:?} is not a valid collection name: use [a-z][a-z0-9_-]*, at most {COLLECTION_NAME_BYTES_MAX} bytes, not \"partitions\""
        );
        return Err(Refusal::new(ProblemType::BadId, detail).field("name").limit(COLLECTION_NAME_BYTES_MAX));
    }
    let body = call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?;
    let options: Options = if body.is_empty() { Options::default() } else { parse(&body)? };
    let ttl = options.default_ttl.clone().flatten().as_deref().map(parse_ttl).transpose();
    let quota = |member: Option<Option<NonZeroU64>>| member.map(|bytes| bytes.map_or(0, NonZeroU64::get));
    let (max_bytes, max_partition_bytes) = (quota(options.max_bytes), quota(options.max_partition_bytes));
    let wanted = wire::CollectionInfo {
        id: 0,
        name: name.to_owned(),
        sort_key: options.sort_key.unwrap_or_default(),
        default_ttl_ms: ttl.map_err(|error| Refusal::from(error).field("defaultTtl"))?,
        require_preconditions: options.require_preconditions.unwrap_or_default(),
        incarnation: 0,
        max_bytes,
        max_partition_bytes,
    };
    let _guard = check_preconditions(call, name).await?;
    if options.changes.is_some() || options.has_quotas() {
        call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    }
    if let Some(needed) = options.format() {
        format::check_nodes_for(call.map().await?.wire(), needed)
            .map_err(|detail| Refusal::new(ProblemKind::OUTDATED_NODE, detail))?;
    }
    let existing = call.app.forwarder.watch().map().collection(name).cloned();
    let (status, info) = match existing.filter(|_| options.has_only_changes_or_quotas()) {
        Some(info) if options.has_quotas() => {
            put_info(call, wire::CollectionInfo { max_bytes, max_partition_bytes, ..(*info).clone() }).await?
        }
        Some(info) => (StatusCode::OK, (*info).clone()),
        None => put_info(call, wanted).await?,
    };
    if options.has_quotas() && status == StatusCode::OK {
        confirm_quotas(call, &info).await?;
    }
    if let Some(changes) = options.changes {
        set_changes(call, &info, changes.map(|changes| changes.0.images.into())).await?;
    }
    Ok(json_value(status, &CollectionDetails::new(&info, &call.app.forwarder.watch().map())))
}

async fn put_info(
    call: &Call<'_>,
    info: wire::CollectionInfo,
) -> Result<(StatusCode, wire::CollectionInfo), Refusal> {
    let reply = call.app.cluster.put_collection(info.clone(), call.deadline).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    reached(call, reply.epoch).await?;
    Ok((if reply.created { StatusCode::CREATED } else { StatusCode::OK }, reply.collection.unwrap_or(info)))
}

/// Returns once every shard's leader has the quotas.
async fn confirm_quotas(call: &Call<'_>, info: &wire::CollectionInfo) -> Result<(), Refusal> {
    let map = call.map().await?;
    if format::of(&map) < format::V3 || map.restore_of(info.id).is_some() {
        return Ok(());
    }
    super::query::reader(call, &map).confirm_map(info.id).await.map_err(|error| unconfirmed(&error))
}

fn unconfirmed(error: &dyn std::fmt::Display) -> Refusal {
    let detail =
        format!("the option is set, but not every shard has confirmed it; repeat the request ({error})");
    Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Applied)
}

/// Returns once every shard has the setting.
async fn set_changes(
    call: &Call<'_>,
    info: &wire::CollectionInfo,
    images: Option<wire::Images>,
) -> Result<(), Refusal> {
    if images.is_none() && call.map().await?.changes_of(info.id).is_none() {
        return Ok(());
    }
    let change = wire::SetChanges { collection: info.id, images: images.map(Into::into) };
    let reply = call.app.cluster.record_changes(change, call.deadline).await?;
    if !reply.refused.is_empty() {
        let kind =
            if reply.outdated_node { ProblemKind::OUTDATED_NODE } else { ProblemType::Conflict.into() };
        return Err(Refusal::new(kind, reply.refused).field("changes"));
    }
    reached(call, reply.epoch).await?;
    let bounds =
        call.app.forwarder.change_bounds(HashRange::ALL, &wire::ChangeFilter::default(), call.deadline).await;
    bounds.map(drop).map_err(|error| unconfirmed(&error))
}

async fn delete(call: &Call<'_>, name: &str) -> Result<Response, Refusal> {
    let _guard = check_preconditions(call, name).await?;
    let reply = call.app.cluster.delete_collection(name, call.deadline).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    if !reply.existed {
        return Err(nothing_to_delete(name));
    }
    reached(call, reply.epoch).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

fn nothing_to_delete(name: &str) -> Refusal {
    Refusal::new(ProblemType::CollectionNotFound, format!("there is no collection {name:?}"))
}

/// Evaluates the request's preconditions, if any. Hold the guard until the map includes the change.
async fn check_preconditions<'a>(call: &Call<'a>, name: &str) -> Result<Option<MutexGuard<'a, ()>>, Refusal> {
    let conditions = Conditions::read(&call.head.headers)?;
    if conditions.is_empty() {
        return Ok(None);
    }
    let guard = call.app.catalog.begin_change(call.arrived, call.deadline).await?;
    let exists = call.map().await?.collection(name).is_some();
    if !exists && call.head.method == Method::DELETE {
        return Err(nothing_to_delete(name));
    }
    check_collection(&conditions, name, exists)?;
    Ok(Some(guard))
}

/// Waits until this router's map includes the change, so that the caller's next request here sees it.
pub(super) async fn reached(call: &Call<'_>, epoch: u64) -> Result<(), Refusal> {
    if call.app.forwarder.watch().reached(epoch, call.deadline).await {
        return Ok(());
    }
    let detail = "the change was made, but this router timed out waiting for the updated cluster map";
    Err(Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Applied))
}
