//! `POST /admin/v1/definitions:batchChange`: many definitions in one change of the catalog. Each is checked as by its
//! own route.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::response::Response;
use borough_net::exchange::confirm::ask_leaders;
use borough_proto::cluster::unconfirmed;
use borough_proto::limits::{DEFINITIONS_AT_ONCE_MAX, DEFINITIONS_BYTES_MAX};
use borough_proto::rest::error::{Outcome, ProblemType};
use borough_proto::rest::http_api::{
    CollectionPatch, DefinitionBatch, DefinitionChange, DefinitionResult, DefinitionResults,
};
use borough_proto::wire;
use borough_proto::wire::catalog_command::Change;
use futures::future::join_all;
use http::StatusCode;
use tokio::time::Instant;

use super::indexes::{self, Named};
use super::{confirm, reached, references};
use crate::api::call::Call;
use crate::http::answer::json_value;
use crate::http::query::Query;
use crate::http::refusal::Refusal;

/// Definitions that are compared with the stored documents at the same time.
const CHECKS_AT_ONCE_MAX: usize = 8;

/// A checked change.
struct Prepared {
    change: Change,
    /// Its name among the unconfirmed changes.
    subject: String,
    warnings: Vec<String>,
}

/// Makes the changes in order, until one is refused or the time for checking them is over.
///
/// # Errors
/// The refusal of the first change; 409 below data format 8; 503, 504.
pub async fn change(call: &Call<'_>, body: &mut Body) -> Result<Response, Refusal> {
    Query::parse(call.head.uri.query(), &[])?;
    let DefinitionBatch { definitions } = call.json(body, DEFINITIONS_BYTES_MAX).await?;
    if !(1..=DEFINITIONS_AT_ONCE_MAX).contains(&definitions.len()) {
        let detail = format!("a request must have 1 to {DEFINITIONS_AT_ONCE_MAX} definitions");
        return Err(Refusal::new(ProblemType::BadRequest, detail)
            .field("definitions")
            .limit(DEFINITIONS_AT_ONCE_MAX));
    }
    call.app.catalog.catch_up(call.arrived, call.deadline).await?;
    let mut prepared = Box::pin(prepare_all(call, &definitions)).await?;
    let reply = send(call, prepared.iter().map(|one| one.change.clone()).collect()).await?;
    if reply.accepted == 0 {
        return Err(Refusal::new(ProblemType::Conflict, reply.refused));
    }
    prepared.truncate(reply.accepted as usize);
    let made = definitions.get(..prepared.len()).unwrap_or_default();
    Box::pin(finish(call, made)).await.map_err(|refusal| refusal.outcome(Outcome::Unknown))?;
    let subjects: BTreeSet<String> = prepared.iter().map(|one| one.subject.clone()).collect();
    confirm::all_changes(call, &subjects).await?;
    let map = call.map().await?;
    let result = |one: Prepared| match &one.change {
        Change::Index(wire::IndexChange { index: Some(index), delete: false, .. })
            if index.reference.is_none() =>
        {
            DefinitionResult { warnings: indexes::with_warnings(index, &map, one.warnings).warnings }
        }
        _ => DefinitionResult { warnings: one.warnings },
    };
    Ok(json_value(StatusCode::OK, &DefinitionResults { items: prepared.into_iter().map(result).collect() }))
}

/// At least the first, and none after one that is refused.
async fn prepare_all(call: &Call<'_>, definitions: &[DefinitionChange]) -> Result<Vec<Prepared>, Refusal> {
    // Documents are read only in the first quarter of a request's time, and the last check needs its share of that.
    let (until, mut all) = (call.arrived + (call.deadline - call.arrived) / 8, Vec::new());
    for some in definitions.chunks(CHECKS_AT_ONCE_MAX) {
        let checks: Vec<_> = some.iter().map(|one| Box::pin(prepare(call, one))).collect();
        for checked in join_all(checks).await {
            match checked {
                Ok(one) => all.push(one),
                Err(refusal) if all.is_empty() => return Err(refusal),
                Err(_) => return Ok(all),
            }
        }
        if Instant::now() >= until {
            break;
        }
    }
    Ok(all)
}

async fn prepare(call: &Call<'_>, wanted: &DefinitionChange) -> Result<Prepared, Refusal> {
    let (subject, index, delete, warnings) = match wanted {
        DefinitionChange::CreateCollection { collection, options } => {
            super::check_name(collection)?;
            confirm::name_is_free(call, collection).await?;
            return prepare_collection(call, collection, options.clone()).await;
        }
        DefinitionChange::PatchCollection { collection, options } => {
            call.collection(collection).await?;
            return prepare_collection(call, collection, options.clone()).await;
        }
        DefinitionChange::PutIndex { collection, name, definition } => {
            let info = call.collection(collection).await?;
            let (index, doubts) = indexes::prepare(call, &info, name, definition.clone()).await?;
            (unconfirmed::index(collection, name), index, false, doubts)
        }
        DefinitionChange::PutReference { collection, name, definition } => {
            let info = call.collection(collection).await?;
            let named = Named { info: &info, name, is_reference: true };
            let (index, warnings) = references::prepare(call, named, definition).await?;
            (unconfirmed::reference(collection, name), index, false, warnings)
        }
        DefinitionChange::DeleteIndex { collection, name }
        | DefinitionChange::DeleteReference { collection, name } => {
            let is_reference = matches!(wanted, DefinitionChange::DeleteReference { .. });
            // The catalog finds it by these, and does nothing if it is gone.
            let index = wire::IndexInfo {
                collection: call.collection(collection).await?.id,
                name: name.clone(),
                reference: is_reference.then(wire::Reference::default),
                ..Default::default()
            };
            (unconfirmed::index(collection, name), index, true, Vec::new())
        }
    };
    let change = Change::Index(wire::IndexChange { index: Some(index), delete, stamp_ms: 0 });
    Ok(Prepared { change, subject, warnings })
}

async fn prepare_collection(
    call: &Call<'_>,
    name: &str,
    mut options: CollectionPatch,
) -> Result<Prepared, Refusal> {
    super::check_rule_changes(&options)?;
    let warnings = super::doubt_rules(call, name, &options).await;
    let map = call.map().await?;
    let current = map.collection(name);
    if !options.rule_changes.is_empty() {
        options.resolve_rules(current.map(|info| info.rules_by_name()).unwrap_or_default());
    }
    super::check_options(call, name, &options).await?;
    let (mut info, kept) = match current {
        Some(current) => {
            super::check_feed(&map, current, &options)?;
            super::patched(current, &options).map(|(info, kept)| (info, Some(kept)))?
        }
        None => {
            let empty = wire::CollectionInfo { name: name.to_owned(), ..Default::default() };
            (super::with_options(&empty, &options)?, None)
        }
    };
    super::define_rules(&map, &mut info);
    let change = Change::PutCollection(wire::PutCollectionRequest { collection: Some(info), kept });
    Ok(Prepared { change, subject: unconfirmed::collection(name), warnings })
}

async fn send(call: &Call<'_>, changes: Vec<Change>) -> Result<wire::CatalogReply, Refusal> {
    let commands = changes.into_iter().map(|change| wire::CatalogCommand { change: Some(change) }).collect();
    let reply =
        call.app.cluster.change_definitions(wire::CatalogBatch { commands }, None, call.deadline).await?;
    reached(call, reply.epoch).await?;
    Ok(reply)
}

/// Sets the change feeds, which need their collections' ids, and waits for the shards as the single requests do.
async fn finish(call: &Call<'_>, made: &[DefinitionChange]) -> Result<(), Refusal> {
    let (mut feeds, mut limited, mut deletes) = (Vec::new(), None, false);
    for one in made {
        match one {
            DefinitionChange::CreateCollection { collection, options }
            | DefinitionChange::PatchCollection { collection, options } => {
                let info = call.collection(collection).await?;
                if let Some(changes) = options.changes {
                    let images = changes.map(|changes| wire::Images::from(changes.images).into());
                    feeds.push(Change::SetChanges(wire::SetChanges { collection: info.id, images }));
                }
                if super::has_quotas(options) && call.map().await?.restore_of(info.id).is_none() {
                    limited = Some(info);
                }
            }
            DefinitionChange::DeleteIndex { .. } | DefinitionChange::DeleteReference { .. } => deletes = true,
            DefinitionChange::PutIndex { .. } | DefinitionChange::PutReference { .. } => {}
        }
    }
    if !feeds.is_empty() {
        let reply = send(call, feeds).await?;
        if !reply.refused.is_empty() {
            return Err(Refusal::new(ProblemType::Conflict, reply.refused).field("changes"));
        }
        super::confirm_feeds(call).await?;
    }
    // A shard that has the map has all quotas.
    if let Some(info) = limited {
        super::confirm_quotas(call, &info).await?;
    }
    if deletes {
        let map = call.map().await?;
        let _ = ask_leaders(&call.app.forwarder, &map, indexes::end_of_waiting(call)).await;
    }
    Ok(())
}
