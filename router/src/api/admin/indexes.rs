//! Index definitions: `/admin/v1/collections/{name}/indexes`. References are found, created and deleted here too.

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::confirm::ask_leaders;
use borough_proto::cluster::{format, unconfirmed};
use borough_proto::limits::{DOCUMENT_BYTES_MAX, PAGE_BYTES_MAX};
use borough_proto::rest::error::ProblemType;
use borough_proto::rest::http_api::{Index, IndexDefinition, IndexField, IndexList};
use borough_proto::wire::{self, CollectionInfo};
use borough_proto::{ClusterMap, ShardId};
use borough_query::Invalid;
use borough_query::index::conflict;
use borough_query::index::definition::{self, define_index, doubt_of};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::header::{HeaderValue, LOCATION};
use http::{Method, StatusCode};
use tokio::time::Instant;

use super::guard::{Condition, Guard};
use super::{confirm, reached};
use crate::api::call::Call;
use crate::api::preconditions::{check_definition, show_definition, version_of};
use crate::api::query::advising_reader;
use crate::http::answer::{empty, json_value};
use crate::http::headers::Conditions;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Shards that are asked at the same time whether a collection is empty. Each may send a document.
const SHARDS_AT_ONCE_MAX: usize = 8;

/// The index or reference that a path names.
#[derive(Clone, Copy)]
pub(super) struct Named<'a> {
    pub info: &'a CollectionInfo,
    pub name: &'a str,
    pub is_reference: bool,
}

impl<'a> Named<'a> {
    fn index(info: &'a CollectionInfo, name: &'a str) -> Self {
        Self { info, name, is_reference: false }
    }

    fn noun(self) -> &'static str {
        if self.is_reference { "reference" } else { "index" }
    }

    pub fn label(self) -> String {
        format!("{} {:?}", self.noun(), self.name)
    }

    fn in_map(self, map: &ClusterMap) -> Option<&wire::IndexInfo> {
        let mut all = map.definitions_of(self.info.id);
        all.find(|index| index.name == self.name && index.reference.is_some() == self.is_reference)
    }

    /// Evaluates the preconditions of a request with this `body`.
    pub async fn guard(self, call: &Call<'_>, body: &[u8]) -> Result<Guard<'a>, Refusal> {
        let (conditions, deletes) =
            (Conditions::read(&call.head.headers)?, call.head.method == Method::DELETE);
        let is_conditional = !conditions.is_empty();
        let condition: Condition<'a> = Box::new(move |map| {
            let version = match self.in_map(map) {
                // A deletion of nothing gets 404 instead.
                None if deletes => return Ok(()),
                None => None,
                Some(found) if self.is_reference => {
                    Some(version_of(found.id, &found.shown_reference(map.wire())))
                }
                Some(found) => Some(version_of(found.id, &Index::from(found))),
            };
            check_definition(&conditions, &self.label(), version)
        });
        Guard::new(call, body, is_conditional.then_some(condition)).await
    }
}

/// Lists a collection's indexes.
///
/// # Errors
/// 404, 503.
pub async fn list(call: &Call<'_>, collection: &str) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let info = call.collection(collection).await?;
    let list: IndexList = call.map().await?.indexes_of(info.id).map(Index::from).collect();
    Ok(json_value(StatusCode::OK, &list))
}

/// Shows, creates or deletes one index.
///
/// # Errors
/// 400, 404, 409 (another definition, or the data format), 503, 504.
pub async fn one(
    call: &Call<'_>,
    body: &mut Body,
    collection: &str,
    name: &str,
) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    match call.head.method {
        Method::GET | Method::HEAD => {
            let info = call.collection(collection).await?;
            let named = Named::index(&info, name);
            let found = find(call, named).await?;
            show_definition(&call.head.headers, &named.label(), found.id, &Index::from(&found))
        }
        Method::PUT => put(call, body, &*call.collection(collection).await?, name).await,
        Method::DELETE => delete(call, Named::index(&*call.collection(collection).await?, name)).await,
        _ => Err(Refusal::method("GET, HEAD, PUT, DELETE", "indexes do not support this method")),
    }
}

pub(super) async fn delete(call: &Call<'_>, named: Named<'_>) -> Result<Response, Refusal> {
    let mut guard = named.guard(call, &[]).await?;
    let (subject, found) = (unconfirmed::index(&named.info.name, named.name), find(call, named).await);
    match found {
        Ok(index) => drop(change(call, &mut guard, index, true).await?),
        // A repeated request waits for the deletion that the first one began.
        Err(refusal) if refusal.status() == 404 && confirm::is_pending(call, &subject) => {}
        Err(refusal) if refusal.status() == 404 && guard.was_applied(call).await? => {}
        Err(refusal) => return Err(refusal),
    }
    confirm::changes(call, &subject).await?;
    // The index refuses writes until a shard drops it, which its leader does before it answers. An unavailable shard
    // fails nothing, because it drops the index when it returns.
    let map = call.map().await?;
    let _ = ask_leaders(&call.app.forwarder, &map, end_of_waiting(call)).await;
    Ok(empty(StatusCode::NO_CONTENT))
}

/// The rest of the time is for the response, which must not be a timeout.
pub(super) fn end_of_waiting(call: &Call<'_>) -> Instant {
    call.arrived + (call.deadline - call.arrived) * 3 / 4
}

/// Refreshes the map unless the index is ready, so that the answer agrees with the state of its operation.
pub(super) async fn find(call: &Call<'_>, named: Named<'_>) -> Result<wire::IndexInfo, Refusal> {
    if let Some(index) = known(call, named).filter(|index| index.state() == wire::IndexState::Ready) {
        return Ok(index);
    }
    call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    known(call, named).ok_or_else(|| {
        let detail = format!("collection {:?} has no {}", named.info.name, named.label());
        Refusal::new(ProblemType::NotFound, detail).field(named.noun())
    })
}

pub(super) fn known(call: &Call<'_>, named: Named<'_>) -> Option<wire::IndexInfo> {
    named.in_map(&call.app.forwarder.watch().map()).cloned()
}

async fn put(
    call: &Call<'_>,
    body: &mut Body,
    info: &CollectionInfo,
    name: &str,
) -> Result<Response, Refusal> {
    let body = call.body(body, DOCUMENT_BYTES_MAX, &["application/json"]).await?;
    let (wanted, named): (IndexDefinition, _) = (call.parse(&body).await?, Named::index(info, name));
    let mut guard = named.guard(call, &body).await?;
    let (wanted, doubts) = Box::pin(prepare(call, info, name, wanted)).await?;
    let (reply, index) = create(call, &mut guard, &*call.map().await?, named, wanted).await?;
    let shown = with_warnings(&index, &call.app.forwarder.watch().map(), doubts);
    Ok(with_status(&reply, json_value(StatusCode::OK, &shown)))
}

/// Checks a definition. Returns it as the catalog takes it, and the doubts that the stored documents raise.
pub(super) async fn prepare(
    call: &Call<'_>,
    info: &CollectionInfo,
    name: &str,
    mut wanted: IndexDefinition,
) -> Result<(wire::IndexInfo, Vec<String>), Refusal> {
    if wanted.condition.is_none() && wanted.fields.iter().any(|field| field.partial) {
        let detail = "the fields are those of a partial index, so the definition needs its \"where\"";
        return Err(Refusal::new(ProblemType::BadRequest, detail).field("where"));
    }
    let named = Named::index(info, name);
    if wanted.folding.is_none() && wanted.fields.iter().any(|field| field.ignore_case) {
        // The folding depends on the data format, which may just have risen.
        call.app.catalog.catch_up(call.arrived, call.deadline).await?;
        wanted.folding = known(call, named).and_then(|index| index.folding());
    }
    let (map, written) = (call.map().await?, wanted.fields.clone());
    let wanted = define_index(wanted, format::of(&map));
    let wanted = wire::IndexInfo { collection: info.id, name: name.to_owned(), ..wanted };
    definition::validate(&wanted, &map.around(&wanted))?;
    // A meta leader of release 0.7 would drop the options that it does not know.
    format::check_definitions(map.wire(), wanted.format())
        .map_err(|detail| Refusal::new(ProblemType::OutdatedNode, detail))?;
    let is_new = known(call, named).is_none();
    let doubts = if is_new {
        Box::pin(compare_with_documents(call, &map, info, &written, &wanted)).await?
    } else {
        Vec::new()
    };
    Ok((wanted, doubts))
}

/// Creates `wanted` unless it exists, and returns it with its state. On an empty collection, it waits for the build.
pub(super) async fn create(
    call: &Call<'_>,
    guard: &mut Guard<'_>,
    map: &ClusterMap,
    named: Named<'_>,
    wanted: wire::IndexInfo,
) -> Result<(wire::CatalogReply, wire::IndexInfo), Refusal> {
    let until = end_of_waiting(call);
    let is_built = !wanted.is_in_shards()
        || known(call, named).is_some_and(|index| index.state() == wire::IndexState::Ready);
    let is_quick = async { Ok(!is_built && is_empty(call, map, named.info, until).await) };
    let (reply, is_quick) = tokio::try_join!(change(call, guard, wanted.clone(), false), is_quick)?;
    if is_quick {
        wait_for_build(call, named, until).await;
    }
    let index = known(call, named).unwrap_or(wire::IndexInfo { operation: reply.operation, ..wanted });
    Ok((reply, index))
}

/// Makes `response` a 202 if something was created, and names its operation if it has one.
pub(super) fn with_status(reply: &wire::CatalogReply, mut response: Response) -> Response {
    if reply.changed {
        *response.status_mut() = StatusCode::ACCEPTED;
    }
    if reply.changed
        && reply.operation != 0
        && let Ok(location) = HeaderValue::try_from(format!("/admin/v1/operations/{}", reply.operation))
    {
        response.headers_mut().insert(LOCATION, location);
    }
    response
}

/// Compares a new index with the stored documents. It refuses a certain mistake in a field, and returns warnings for
/// likely ones.
async fn compare_with_documents(
    call: &Call<'_>,
    map: &ClusterMap,
    info: &CollectionInfo,
    fields: &[IndexField],
    index: &wire::IndexInfo,
) -> Result<Vec<String>, Refusal> {
    let mut warnings = Vec::new();
    let Some(mut reader) = advising_reader(call, map, info) else { return Ok(warnings) };
    for (position, field) in fields.iter().enumerate() {
        let Ok(Some(check)) = reader.check_path(info.id, &field.field).await else { continue };
        if check.is_certain {
            return Err(Invalid::new(format!("fields[{position}].field"), check.advice).into());
        }
        warnings.push(check.advice);
    }
    if !index.condition.is_empty() {
        warnings.extend(reader.check_condition(info.id, &index.condition).await);
    }
    let objection = Box::pin(reader.census(index, None)).await.objection();
    warnings.extend(objection.map(|objection| format!("the build cannot finish: {objection}")));
    Ok(warnings)
}

pub(super) fn with_warnings(info: &wire::IndexInfo, map: &ClusterMap, doubts: Vec<String>) -> Index {
    let mut index = Index::from(info);
    let definition = index.definition();
    for other in map.indexes_of(info.collection).map(Index::from) {
        let conflicts = conflict::between((&info.name, &definition), (&other.name, &other.definition()));
        index.warnings.extend(conflicts.into_iter().map(|conflict| conflict.message));
    }
    index.warnings.extend(if doubts.is_empty() { Vec::from_iter(doubt_of(info)) } else { doubts });
    index
}

/// Whether every shard says by `until` that it has no document of the collection.
async fn is_empty(call: &Call<'_>, map: &ClusterMap, info: &CollectionInfo, until: Instant) -> bool {
    let shards: Vec<_> = map.shards().iter().map(|shard| ShardId(shard.id)).collect();
    for shards in shards.chunks(SHARDS_AT_ONCE_MAX) {
        let mut scans = FuturesUnordered::new();
        for &shard in shards {
            let scan = wire::Scan {
                collection: info.id,
                limit: 1,
                limit_bytes: PAGE_BYTES_MAX,
                ..Default::default()
            };
            scans.push(call.app.forwarder.scan(shard, scan, until));
        }
        while let Some(answer) = scans.next().await {
            if !answer.is_ok_and(|answer| answer.body.items.is_empty() && !answer.body.more) {
                return false;
            }
        }
    }
    true
}

/// Waits until the build has ended or cannot end soon, because it is paused or a split or merge holds it.
async fn wait_for_build(call: &Call<'_>, named: Named<'_>, until: Instant) {
    let watch = call.app.forwarder.watch();
    loop {
        let epoch = watch.map().epoch();
        let is_building = known(call, named).is_some_and(|index| index.state() == wire::IndexState::Building);
        let is_held = watch.map().wire().reshard_holding_builds().is_some();
        if !is_building || is_held || !watch.reached(epoch + 1, until).await {
            return;
        }
    }
}

async fn change(
    call: &Call<'_>,
    guard: &mut Guard<'_>,
    index: wire::IndexInfo,
    delete: bool,
) -> Result<wire::CatalogReply, Refusal> {
    let change = wire::IndexChange { index: Some(index), delete, stamp_ms: 0 };
    let reply =
        guard.send(call, |guard| call.app.cluster.change_index(change.clone(), guard, call.deadline)).await?;
    if !reply.refused.is_empty() {
        let kind = if reply.outdated_node { ProblemType::OutdatedNode } else { ProblemType::Conflict };
        return Err(Refusal::new(kind, reply.refused));
    }
    reached(call, reply.epoch).await?;
    Ok(reply)
}
