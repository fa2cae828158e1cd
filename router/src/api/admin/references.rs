//! Definitions of references: `/admin/v1/collections/{name}/references`. The catalog treats them as indexes.

use axum::body::Body;
use axum::response::Response;
use borough_proto::ClusterMap;
use borough_proto::cluster::format::Feature;
use borough_proto::cluster::unconfirmed;
use borough_proto::limits::DOCUMENT_BYTES_MAX;
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{OnDelete, ReferenceDefinition, ReferenceList};
use borough_proto::wire::{CollectionInfo, IndexInfo};
use borough_query::Invalid;
use borough_query::index::definition::{self, doubt_of};
use http::{Method, StatusCode};

use super::confirm;
use super::indexes::{self, Named};
use crate::api::call::Call;
use crate::api::preconditions::show_definition;
use crate::api::query::advising_reader;
use crate::http::answer::json_value;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Lists a collection's references.
///
/// # Errors
/// 404, 503.
pub async fn list(call: &Call<'_>, collection: &str) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let info = call.collection(collection).await?;
    let map = call.map().await?;
    let list: ReferenceList = map.references_of(info.id).map(|own| own.shown_reference(map.wire())).collect();
    Ok(json_value(StatusCode::OK, &list))
}

/// Shows, creates, changes or deletes one reference.
///
/// # Errors
/// 400, 404, 409 (another definition, a restore, or the data format), 503, 504.
pub async fn one(
    call: &Call<'_>,
    body: &mut Body,
    collection: &str,
    name: &str,
) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    if !matches!(call.head.method, Method::GET | Method::HEAD | Method::PUT | Method::DELETE) {
        return Err(Refusal::method("GET, HEAD, PUT, DELETE", "references do not support this method"));
    }
    let info = call.collection(collection).await?;
    let named = Named { info: &info, name, is_reference: true };
    match call.head.method {
        Method::PUT => Box::pin(put(call, body, named)).await,
        Method::DELETE => indexes::delete(call, named).await,
        _ => {
            let found = indexes::find(call, named).await?;
            let shown = found.shown_reference(call.map().await?.wire());
            show_definition(&call.head.headers, &named.label(), found.id, &shown)
        }
    }
}

async fn put(call: &Call<'_>, body: &mut Body, named: Named<'_>) -> Result<Response, Refusal> {
    let body = call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?;
    let written: ReferenceDefinition = call.parse(&body).await?;
    let mut guard = named.guard(call, &body).await?;
    let (wanted, warnings) = Box::pin(prepare(call, named, &written)).await?;
    let (map, source, before) = (call.map().await?, named.info, indexes::known(call, named));
    let (mut reply, found) = indexes::create(call, &mut guard, &map, named, wanted).await?;
    confirm::changes(call, &unconfirmed::reference(&source.name, named.name)).await?;
    // A change in place starts no operation.
    reply.changed &= before.is_none_or(|before| before.id != found.id);
    let mut shown = found.shown_reference(call.app.forwarder.watch().map().wire());
    shown.warnings = warnings;
    Ok(indexes::with_status(&reply, json_value(StatusCode::OK, &shown)))
}

/// Checks a definition. Returns it as the catalog takes it, and warnings.
pub(super) async fn prepare(
    call: &Call<'_>,
    named: Named<'_>,
    written: &ReferenceDefinition,
) -> Result<(IndexInfo, Vec<String>), Refusal> {
    let target = match call.collection(&written.to).await {
        Err(refusal) if refusal.status() == 404 => {
            return Err(Invalid::new("to", format!("there is no collection {:?}", written.to)).into());
        }
        found => found?,
    };
    let (map, source) = (call.map().await?, named.info);
    let mut wanted = IndexInfo::of_reference(named.name, written, source, &target);
    let before = indexes::known(call, named);
    // The default changes no stored reference.
    wanted.enforce_at_once |=
        written.enforce_at_once.is_none() && written.on_delete.is_some() && before.is_none();
    definition::check_reference(&map.around(&wanted), &wanted)?;
    // The check could end before all documents are installed. A standby has a refusal of its own.
    if map.restore_of(source.id).is_some() && map.standby().is_none() {
        let detail =
            format!("collection {:?} is being restored; define the reference afterwards", source.name);
        return Err(Refusal::new(ProblemType::Conflict, detail));
    }
    let mut warnings = Vec::new();
    let is_other = before.as_ref().is_none_or(|before| before.reference != wanted.reference);
    if before.is_none() {
        warnings.extend(Box::pin(check_field(call, &map, source, wanted.reference_path())).await?);
    }
    if warnings.is_empty() {
        warnings.extend(doubt_of(&wanted));
    }
    if is_other
        && written.on_delete == Some(OnDelete::Cascade)
        && !map.has(Feature::SharedReferrers)
        && Box::pin(is_array(call, &map, source, &wanted)).await
    {
        let detail = format!(
            "{:?} is an array, and at this data format \"cascade\" would delete documents that have other targets; \
             use \"unset\", or first run `borough cluster upgrade`",
            written.field
        );
        return Err(Refusal::new(ProblemType::Conflict, detail).field("onDelete"));
    }
    if source.require_preconditions && matches!(written.on_delete, Some(OnDelete::Cascade | OnDelete::Unset))
    {
        warnings.push(format!(
            "collection {:?} requires preconditions, but deleting a target changes its documents without one",
            source.name
        ));
    }
    Ok((wanted, warnings))
}

/// Whether its path, an index or a stored document shows that the reference's field is an array.
async fn is_array(call: &Call<'_>, map: &ClusterMap, info: &CollectionInfo, reference: &IndexInfo) -> bool {
    let path = reference.reference_path();
    let is_indexed = map
        .indexes_of(info.id)
        .flat_map(|index| &index.fields)
        .any(|field| field.array && field.path == path);
    if is_indexed || reference.refers_through_array() {
        return true;
    }
    let Some(mut reader) = advising_reader(call, map, info) else { return false };
    !matches!(path, "id" | "sort") && reader.finds_array(info.id, path).await
}

/// Compares the field with the stored documents. It refuses a certain mistake, and returns a warning for a likely one.
async fn check_field(
    call: &Call<'_>,
    map: &ClusterMap,
    info: &CollectionInfo,
    field: &str,
) -> Result<Option<String>, Refusal> {
    let Some(mut reader) = advising_reader(call, map, info) else { return Ok(None) };
    let Ok(Some(check)) = reader.check_path(info.id, field).await else { return Ok(None) };
    if check.is_certain { Err(Invalid::new("field", check.advice).into()) } else { Ok(Some(check.advice)) }
}

/// Checks that the collection of this name may get a default TTL. The catalog checks too, but cannot name the member.
///
/// # Errors
/// 400, 503.
pub(super) async fn check_default_ttl(call: &Call<'_>, name: &str) -> Result<(), Refusal> {
    let check = || {
        let map = call.app.forwarder.watch().map();
        let id = map.collection(name).map_or(0, |info| info.id);
        definition::check_expiry(map.wire(), map.references_to(id), id, "defaultTtl")
    };
    if check().is_ok() {
        return Ok(());
    }
    // Another router may have deleted the reference just now.
    call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    Ok(check()?)
}
