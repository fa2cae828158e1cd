//! Checks advice about indexes against the cluster, which the planner cannot see, and records costly queries with it.

use std::time::{Duration, UNIX_EPOCH};

use borough_proto::health::conditions::{documents_to_repair, without_ids};
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::OperationStatus;
use borough_proto::rest::suggestion::{Suggestion, Types};
use borough_proto::wire::CollectionInfo;
use borough_proto::wire::operate_request::Call as Request;
use borough_query::Invalid;
use borough_query::planner::search::Selection;
use borough_reader::Reader;
use tokio::time::Instant;

use super::reader;
use crate::api::call::Call;

/// A query that takes this long is recorded, even if an index serves it.
const SLOW: Duration = Duration::from_millis(100);
/// For how many seconds the statistics keep the types that a sample has shown.
const SAMPLE_SECONDS: u64 = 60;

/// `problem` with the types that the documents have, or with the reason why its index cannot become ready.
pub async fn confirm(call: &Call<'_>, info: &CollectionInfo, mut problem: Problem) -> Problem {
    let kind = ProblemType::of(&problem);
    if let Some(guess) = problem.suggestion().cloned() {
        if let Some(corrected) = correct(call, &guess).await {
            problem.detail = match (&corrected.types, &problem.field) {
                // A scan would not help either.
                (Types::Mistaken(mistake), Some(field)) if kind == Some(ProblemType::NoIndex) => {
                    Invalid::new(field, mistake).to_string()
                }
                _ => problem.detail.replace(&guess.to_string(), &corrected.to_string()),
            };
            problem = problem.suggesting(Some(corrected));
        }
    } else if kind == Some(ProblemType::IndexBuilding)
        && let Some(name) = &problem.index
        && let Some(detail) = blocked_build(call, info, name).await
    {
        problem.detail = detail;
    }
    problem
}

/// `None` if the caller may read no documents to sample.
async fn correct(call: &Call<'_>, guess: &Suggestion) -> Option<Suggestion> {
    let partition = match call.caller.readable_ids(&guess.collection) {
        None => None,
        Some(ids) => Some(guess.partition.as_deref().filter(|id| ids.contains(id))?),
    };
    let map = call.app.forwarder.watch().map();
    let mut reader = Reader { deadline: advice_deadline(call), ..reader(call, &map) };
    Some(reader.census(&guess.index, partition).await.correct(guess))
}

/// Advice must leave time for the response.
fn advice_deadline(call: &Call<'_>) -> Instant {
    Instant::now() + call.deadline.saturating_duration_since(Instant::now()) / 4
}

/// A caller who may read only some ids learns nothing about the documents of the others.
async fn blocked_build(call: &Call<'_>, info: &CollectionInfo, name: &str) -> Option<String> {
    let map = call.app.forwarder.watch().map();
    let index = map.indexes_of(info.id).find(|index| index.name == name)?;
    let reason = why_blocked(call, index.operation).await?;
    let start = format!("the build of index {name} cannot finish");
    let Some(ids) = call.caller.readable_ids(&info.name) else {
        return Some(format!("{start}: {reason}; see /admin/v1/operations/{}", index.operation));
    };
    let mut reader = Reader { deadline: advice_deadline(call), ..reader(call, &map) };
    let objection = reader.census(index, Some(ids.first()?)).await.objection();
    // A type that suits only this caller's documents would block the build on the others.
    let objection = objection.filter(|own| reason.starts_with(own));
    let reason = objection.as_deref().unwrap_or("some documents do not fit its definition");
    Some(format!("{start}: {reason}; tell an administrator"))
}

/// Why the build with this operation cannot finish, if documents block it.
pub async fn why_blocked(call: &Call<'_>, operation: u64) -> Option<String> {
    let ask = async || {
        let reply =
            call.app.cluster.operate(Request::Get(operation), None, advice_deadline(call)).await.ok()?;
        let waits = serde_json::from_str::<OperationStatus>(&reply.json).ok()?.waits?;
        documents_to_repair(&waits).map(|_| without_ids(&waits).to_owned())
    };
    // Clients retry this error, so the meta leader is asked only once a second.
    let key = (operation, seconds());
    let reason = call.app.blocked_builds.get_or_insert_async(&key, async { Ok::<_, ()>(ask().await) });
    tokio::time::timeout_at(advice_deadline(call), reason).await.ok()?.ok()?
}

fn seconds() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Whether the statistics count the query that has just ended.
pub fn is_costly(call: &Call<'_>, selection: &Selection) -> bool {
    selection.scans() || selection.sorts() || call.arrived.elapsed() >= SLOW
}

/// Requests that have failed count too, since the costliest ones time out.
pub async fn record(call: &Call<'_>, mut shape: QueryShape, selection: &Selection, rows_read: u64) {
    let took = call.arrived.elapsed();
    shape.rows_read = rows_read;
    if let Some((advice, guess)) = shape.advice.as_mut().zip(selection.suggestion.as_deref()) {
        let corrected = sampled(call, guess).await;
        *advice = advice.replace(&guess.to_string(), &corrected.to_string());
        (shape.suggested_index, shape.suggested_name) = corrected.definition();
        shape.caveat = corrected.caveat();
    }
    call.app.log.note_shape(call.head, shape, took);
}

/// [`correct`] for the statistics. If the caller's documents show no types, those of an earlier sample count.
async fn sampled(call: &Call<'_>, guess: &Suggestion) -> Suggestion {
    let (samples, text) = (&call.app.suggestions, guess.to_string());
    let partition = call.caller.readable_ids(&guess.collection).and_then(|_| guess.partition.clone());
    let (key, latest) = ((text.clone(), partition, seconds() / SAMPLE_SECONDS), (text, None, 0));
    let sample = samples.get_or_insert_async(&key, async { correct(call, guess).await.ok_or(()) });
    match tokio::time::timeout_at(advice_deadline(call), sample).await {
        Ok(Ok(corrected)) if corrected.types != Types::Guessed => {
            samples.insert(latest, corrected.clone());
            corrected
        }
        Ok(Ok(corrected)) => samples.get(&latest).unwrap_or(corrected),
        Ok(Err(())) | Err(_) => samples.get(&latest).unwrap_or_else(|| guess.clone()),
    }
}
