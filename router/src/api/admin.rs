//! The control plane: the status document and collections.

pub mod confirm;
pub mod definitions;
pub mod diagnostics;
mod guard;
pub mod health;
pub mod indexes;
pub mod markers;
pub mod operations;
mod redact;
pub mod references;
mod router_view;
pub mod tokens;

use std::num::NonZeroU64;

use axum::body::Body;
use axum::response::Response;
use borough_proto::cluster::{format, unconfirmed};
use borough_proto::data::positions::HashRange;
use borough_proto::limits::{COLLECTION_NAME_BYTES_MAX, DOCUMENT_BYTES_MAX, RULE_CHANGES_MAX, RULES_MAX};
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::headers::MERGE_PATCH;
use borough_proto::rest::http_api::{Collection, CollectionPatch, parse_ttl, valid_collection_name};
use borough_proto::{ClusterMap, wire};
use borough_query::language::rules::{define_in, validate_rules_for};
use http::{Method, StatusCode};
use tokio::sync::MutexGuard;

use self::guard::{Condition, Guard};
use super::call::Call;
use super::preconditions::{check_definition, show_definition, version_of};
use super::query::advising_reader;
use crate::http::answer::{empty, json, json_value};
use crate::http::headers::Conditions;
use crate::http::query::{Param, Query};
use crate::http::refusal::Refusal;

/// `GET /admin/v1/cluster`: made by the meta leader, or by this router with `source=router`.
///
/// # Errors
/// 503 when no node answers within the deadline.
pub async fn cluster(call: &Call<'_>) -> Result<Response, Refusal> {
    if Query::parse(call.head.uri.query(), &[Param::Source])?.from_router {
        return Ok(json_value(StatusCode::OK, &router_view::status(call).await?));
    }
    let status = call.app.cluster.status(call.deadline).await?;
    redact::respond(call, status.json)
}

/// `GET /admin/v1/collections`.
///
/// # Errors
/// 503 without a map.
pub async fn list(call: &Call<'_>) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    Ok(json(StatusCode::OK, call.app.collection_list.of(&call.map().await?)))
}

/// `GET`, `HEAD`, `PUT`, `PATCH` and `DELETE` of `/admin/v1/collections/{name}`.
///
/// # Errors
/// 400, 404, 409 (an immutable option), 412, 503, 504.
pub async fn one(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    match call.head.method {
        Method::GET | Method::HEAD => show(call, name).await,
        Method::PUT => put(call, body, name).await,
        Method::PATCH => patch(call, body, name).await,
        Method::DELETE => delete(call, name).await,
        _ => Err(Refusal::method("GET, HEAD, PUT, PATCH, DELETE", "collections do not support this method")),
    }
}

async fn show(call: &Call<'_>, name: &str) -> Result<Response, Refusal> {
    let (info, map) = (call.collection(name).await?, call.map().await?);
    show_definition(
        &call.head.headers,
        &format!("collection {name:?}"),
        info.id,
        &Collection::new(&info, &map),
    )
}

/// Such a `PUT` keeps the other options, so that setting a feed, a quota or rules never drops a default time to live.
fn has_only_extras(options: &CollectionPatch) -> bool {
    !has_basics(options) && has_extras(options)
}

/// Whether it has one of the options that a `PUT` keeps if it omits them.
fn has_extras(options: &CollectionPatch) -> bool {
    options.changes.is_some() || options.rules.is_some() || has_quotas(options)
}

/// Whether it has one of the options that a `PUT` sets together.
fn has_basics(options: &CollectionPatch) -> bool {
    options.sort_key.is_some() || options.default_ttl.is_some() || options.require_preconditions.is_some()
}

fn has_quotas(options: &CollectionPatch) -> bool {
    options.max_bytes.is_some() || options.max_partition_bytes.is_some()
}

/// `base` with the options. As the catalog expects, quotas and rules are unset to keep them, and 0 or empty to remove them.
fn with_options(
    base: &wire::CollectionInfo,
    options: &CollectionPatch,
) -> Result<wire::CollectionInfo, Refusal> {
    let ttl = match &options.default_ttl {
        Some(ttl) => ttl.as_deref().map(parse_ttl).transpose(),
        None => Ok(base.default_ttl_ms),
    };
    let quota = |member: Option<Option<NonZeroU64>>| member.map(|bytes| bytes.map_or(0, NonZeroU64::get));
    Ok(wire::CollectionInfo {
        sort_key: options.sort_key.unwrap_or(base.sort_key),
        default_ttl_ms: ttl.map_err(|error| Refusal::from(error).field("defaultTtl"))?,
        require_preconditions: options.require_preconditions.unwrap_or(base.require_preconditions),
        max_bytes: quota(options.max_bytes),
        max_partition_bytes: quota(options.max_partition_bytes),
        rules: rules_of(options),
        ..base.clone()
    })
}

fn rules_of(options: &CollectionPatch) -> Option<wire::Rules> {
    options.rules.clone().map(|rules| rules.unwrap_or_default().into())
}

fn check_name(name: &str) -> Result<(), Refusal> {
    if !valid_collection_name(name) {
        let detail = format!(
            "{name:?} is not a valid collection name: use [a-z][a-z0-9_-]*, at most {COLLECTION_NAME_BYTES_MAX} bytes, not \"partitions\""
        );
        return Err(Refusal::new(ProblemType::BadId, detail).field("name").limit(COLLECTION_NAME_BYTES_MAX));
    }
    Ok(())
}

async fn put(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    check_name(name)?;
    let body = call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?;
    let options: CollectionPatch =
        if body.is_empty() { CollectionPatch::default() } else { call.parse(&body).await? };
    if !options.rule_changes.is_empty() {
        return Err(Refusal::new(ProblemType::BadRequest, "ruleChanges needs PATCH").field("ruleChanges"));
    }
    let wanted =
        with_options(&wire::CollectionInfo { name: name.to_owned(), ..Default::default() }, &options)?;
    let warnings = Box::pin(doubt_rules(call, name, &options)).await;
    confirm::name_is_free(call, name).await?;
    let (mut guard, turn) = begin(call, name, &body).await?;
    if has_extras(&options) {
        call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    }
    check_options(call, name, &options).await?;
    let existing = call.app.forwarder.watch().map().collection(name).cloned();
    let (status, info) = match existing.as_ref().filter(|_| has_only_extras(&options)) {
        Some(info) => patch_info(call, &mut guard, info, &options).await?,
        None => put_info(call, &mut guard, wanted, None).await?,
    };
    let response = finish(call, &mut guard, status, &info, &options, warnings).await?;
    drop(turn);
    confirm_options(call, name).await.map(|()| response)
}

async fn patch(call: &Call<'_>, body: &mut Body, name: &str) -> Result<Response, Refusal> {
    let body = call.body(body, DOCUMENT_BYTES_MAX, &[MERGE_PATCH, "application/json"]).await?;
    let mut options: CollectionPatch = call.parse(&body).await?;
    check_rule_changes(&options)?;
    let warnings = Box::pin(doubt_rules(call, name, &options)).await;
    // Below data format 8 the catalog cannot merge rules, so this router does, one request at a time.
    let turn = call.app.catalog.begin_change(call.arrived, call.deadline).await?;
    let current = call.collection(name).await?;
    let mut guard = Guard::new(call, &body, condition(call, name)?).await?;
    if !options.rule_changes.is_empty() {
        options.resolve_rules(current.rules_by_name());
    }
    check_options(call, name, &options).await?;
    check_feed(&*call.map().await?, &current, &options)?;
    let (status, info) = patch_info(call, &mut guard, &current, &options).await?;
    drop(turn);
    let response = finish(call, &mut guard, status, &info, &options, warnings).await?;
    confirm_options(call, name).await.map(|()| response)
}

fn check_rule_changes(options: &CollectionPatch) -> Result<(), Refusal> {
    if options.rule_changes.len() > RULE_CHANGES_MAX {
        let detail = format!("a request can change at most {RULE_CHANGES_MAX} rules");
        return Err(Refusal::new(ProblemType::BadRequest, detail)
            .field("ruleChanges")
            .limit(RULE_CHANGES_MAX));
    }
    if options.rules.is_some() && !options.rule_changes.is_empty() {
        let detail = "send either rules or ruleChanges";
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("ruleChanges"));
    }
    Ok(())
}

fn check_feed(
    map: &ClusterMap,
    current: &wire::CollectionInfo,
    options: &CollectionPatch,
) -> Result<(), Refusal> {
    // The catalog would refuse this only after the other options had changed.
    if options.changes == Some(None)
        && let Some(user) = map.wire().subscriptions.iter().find(|info| info.collection == current.id)
    {
        let detail = format!("subscription {:?} needs this collection's changes; delete it first", user.name);
        return Err(Refusal::new(ProblemType::Conflict, detail).field("changes"));
    }
    Ok(())
}

/// The likely mistakes in the new rules of an existing collection.
async fn doubt_rules(call: &Call<'_>, name: &str, options: &CollectionPatch) -> Vec<String> {
    let (map, mut warnings) = (call.app.forwarder.watch().map(), Vec::new());
    let changed =
        options.rule_changes.iter().filter_map(|(rule, condition)| Some((rule, condition.as_ref()?)));
    let rules: Vec<_> = options.rules.iter().flatten().flatten().chain(changed).take(RULES_MAX).collect();
    let Some(info) = map.collection(name).filter(|_| !rules.is_empty()) else { return warnings };
    let Some(mut reader) = advising_reader(call, &map, info) else { return warnings };
    let before = info.rules_by_name();
    for (rule, condition) in rules {
        if before.get(rule) != Some(condition) {
            let found = reader.check_condition(info.id, condition).await;
            warnings.extend(found.into_iter().map(|advice| format!("rule {rule}: {advice}")));
        }
    }
    warnings
}

/// Checks the default TTL and the rules.
async fn check_options(call: &Call<'_>, name: &str, options: &CollectionPatch) -> Result<(), Refusal> {
    let map = call.map().await?;
    if matches!(options.default_ttl, Some(Some(_))) {
        Box::pin(references::check_default_ttl(call, name)).await?;
    }
    if let Some(rules) = rules_of(options) {
        validate_rules_for(&rules, &map, map.collection(name).map_or(0, |info| info.id))?;
    }
    Ok(())
}

/// Sets `changes`, which the catalog keeps apart from `info`, and waits for the shards.
async fn finish(
    call: &Call<'_>,
    guard: &mut Guard<'_>,
    status: StatusCode,
    info: &wire::CollectionInfo,
    options: &CollectionPatch,
    warnings: Vec<String>,
) -> Result<Response, Refusal> {
    if has_quotas(options) && status == StatusCode::OK {
        confirm_quotas(call, info).await?;
    }
    if let Some(changes) = options.changes {
        set_changes(call, guard, info, changes.map(|changes| changes.images.into())).await?;
    }
    let mut details = Collection::new(info, &call.app.forwarder.watch().map());
    details.warnings = warnings;
    Ok(json_value(status, &details))
}

async fn patch_info(
    call: &Call<'_>,
    guard: &mut Guard<'_>,
    current: &wire::CollectionInfo,
    options: &CollectionPatch,
) -> Result<(StatusCode, wire::CollectionInfo), Refusal> {
    if !has_basics(options) && !has_quotas(options) && options.rules.is_none() {
        return Ok((StatusCode::OK, current.clone()));
    }
    let (info, kept) = patched(current, options)?;
    put_info(call, guard, info, Some(kept)).await
}

/// What the catalog must be sent to patch `current`.
fn patched(
    current: &wire::CollectionInfo,
    options: &CollectionPatch,
) -> Result<(wire::CollectionInfo, wire::KeptOptions), Refusal> {
    // Only valid names enter the log: those of rules that exist, or will.
    let exists = |name: &&String| current.rules.iter().any(|rules| rules.names.contains(name));
    let changes = options.rule_changes.iter().filter(|(name, condition)| condition.is_some() || exists(name));
    let changed_rules: Vec<_> = changes.map(|(name, _)| name.clone()).collect();
    let mut info = with_options(current, options)?;
    if changed_rules.is_empty() && !options.rule_changes.is_empty() {
        info.rules = None;
    }
    let kept = wire::KeptOptions {
        changed_rules,
        default_ttl: options.default_ttl.is_none(),
        require_preconditions: options.require_preconditions.is_none(),
    };
    Ok((info, kept))
}

fn define_rules(map: &ClusterMap, info: &mut wire::CollectionInfo) {
    if let Some(rules) = &mut info.rules {
        define_in(
            rules,
            format::of(map),
            map.collection(&info.name).and_then(|current| current.rules.as_ref()),
        );
    }
}

async fn put_info(
    call: &Call<'_>,
    guard: &mut Guard<'_>,
    mut info: wire::CollectionInfo,
    kept: Option<wire::KeptOptions>,
) -> Result<(StatusCode, wire::CollectionInfo), Refusal> {
    if info.rules.is_some() {
        define_rules(&*call.map().await?, &mut info);
    }
    let put = |guard| call.app.cluster.put_collection(info.clone(), kept.clone(), guard, call.deadline);
    let reply = guard.send(call, put).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    reached(call, reply.epoch).await?;
    // The catalog does not keep the collection for a repeated request.
    let stored = reply
        .collection
        .or_else(|| call.app.forwarder.watch().map().collection(&info.name).map(|own| (**own).clone()));
    Ok((if reply.created { StatusCode::CREATED } else { StatusCode::OK }, stored.unwrap_or(info)))
}

/// A router or a leader that is cut off with a shard would go on writing with the old options.
async fn confirm_options(call: &Call<'_>, name: &str) -> Result<(), Refusal> {
    confirm::changes(call, &unconfirmed::collection(name)).await
}

/// Returns once every shard's leader has the quotas.
async fn confirm_quotas(call: &Call<'_>, info: &wire::CollectionInfo) -> Result<(), Refusal> {
    let map = call.map().await?;
    if map.restore_of(info.id).is_some() {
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
    guard: &mut Guard<'_>,
    info: &wire::CollectionInfo,
    images: Option<wire::Images>,
) -> Result<(), Refusal> {
    if images.is_none() && !guard.may_repeat && call.map().await?.changes_of(info.id).is_none() {
        return Ok(());
    }
    let change = wire::SetChanges { collection: info.id, images: images.map(Into::into) };
    let reply =
        guard.send(call, |guard| call.app.cluster.record_changes(change, guard, call.deadline)).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused).field("changes"));
    }
    reached(call, reply.epoch).await?;
    confirm_feeds(call).await
}

async fn confirm_feeds(call: &Call<'_>) -> Result<(), Refusal> {
    let bounds =
        call.app.forwarder.change_bounds(HashRange::ALL, &wire::ChangeFilter::default(), call.deadline).await;
    bounds.map(drop).map_err(|error| unconfirmed(&error))
}

async fn delete(call: &Call<'_>, name: &str) -> Result<Response, Refusal> {
    let ((mut guard, turn), subject) = (begin(call, name, &[]).await?, unconfirmed::collection(name));
    let reply =
        guard.send(call, |guard| call.app.cluster.delete_collection(name, guard, call.deadline)).await?;
    if !reply.refused.is_empty() {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    // A repeated request waits for the deletion that the first one began.
    let seen = reached(call, reply.epoch).await;
    if !reply.existed && !confirm::is_pending(call, &subject) {
        return Err(nothing_to_delete(name));
    }
    seen?;
    drop(turn);
    confirm::changes(call, &subject).await?;
    Ok(empty(StatusCode::NO_CONTENT))
}

fn nothing_to_delete(name: &str) -> Refusal {
    Refusal::new(ProblemType::CollectionNotFound, format!("there is no collection {name:?}"))
}

/// Evaluates the request's preconditions, if any. Hold the turn until the map includes the change.
async fn begin<'a>(
    call: &Call<'a>,
    name: &str,
    body: &[u8],
) -> Result<(Guard<'static>, Option<MutexGuard<'a, ()>>), Refusal> {
    let (condition, mut turn) = (condition(call, name)?, None);
    if condition.is_some() {
        turn = Some(call.app.catalog.begin_change(call.arrived, call.deadline).await?);
    }
    Ok((Guard::new(call, body, condition).await?, turn))
}

fn condition(call: &Call<'_>, name: &str) -> Result<Option<Condition<'static>>, Refusal> {
    let conditions = Conditions::read(&call.head.headers)?;
    if conditions.is_empty() {
        return Ok(None);
    }
    let (name, deletes) = (name.to_owned(), call.head.method == Method::DELETE);
    Ok(Some(Box::new(move |map| {
        let version = map.collection(&name).map(|info| version_of(info.id, &Collection::new(info, map)));
        if version.is_none() && deletes {
            return Err(nothing_to_delete(&name));
        }
        check_definition(&conditions, &format!("collection {name:?}"), version)
    })))
}

/// Waits until this router's map includes the change, so that the caller's next request here sees it.
pub(super) async fn reached(call: &Call<'_>, epoch: u64) -> Result<(), Refusal> {
    if call.app.forwarder.watch().reached(epoch, call.deadline).await {
        return Ok(());
    }
    let detail = "the change was made, but this router timed out waiting for the updated cluster map";
    Err(Refusal::new(ProblemType::DeadlineExceeded, detail).outcome(Outcome::Applied))
}
