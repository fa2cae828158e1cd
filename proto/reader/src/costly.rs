//! Tests and projects documents, off the async runtime if that is costly (I8).

use std::sync::{Arc, Mutex, PoisonError};

use borough_net::exchange::ForwardError;
use borough_net::load::costly::read;
use borough_proto::data::work::effort::{INLINE_EFFORT_MAX, effort_of};
use borough_proto::rest::http_api::TransactionOp;
use borough_proto::{ClusterMap, wire};
use borough_query::Projection;
use borough_query::planner::search::Refinement;
use borough_query::writes::write::status::Refused;
use borough_query::writes::write::transaction::test_read;
use tokio::time::Instant;

/// Like [`borough_query::writes::write::transaction::test_reads`], whose refusal is the inner error.
///
/// # Errors
/// At the deadline.
pub async fn test_reads(
    map: &Arc<ClusterMap>,
    ops: &[TransactionOp],
    documents: &[Option<wire::Document>],
    deadline: Instant,
) -> Result<Result<(), Refused>, ForwardError> {
    let (mut tests, mut effort) = (Vec::new(), 0);
    for (position, (op, document)) in ops.iter().zip(documents).enumerate() {
        if let Some(condition) = &op.condition {
            effort += effort_of(condition, document.as_ref().map_or(0, |found| found.body.len()));
            tests.push((position, op.clone(), document.clone(), Ok::<(), Refused>(())));
        }
    }
    let map = Arc::clone(map);
    let tested = read(tests, effort, deadline, move |(position, op, document, result), work| {
        *result = test_read(&map, *position, op, document.as_ref(), work);
        result.is_ok()
    });
    Ok(tested.await?.into_iter().try_for_each(|(.., result)| result))
}

/// Cuts each document down to its fields.
///
/// # Errors
/// At the deadline.
pub async fn project(
    wanted: Vec<(&Projection, &mut wire::Document)>,
    deadline: Instant,
) -> Result<(), ForwardError> {
    // Each member is looked up among the fields.
    let effort = 4 * wanted.iter().map(|(_, document)| document.body.len()).sum::<usize>();
    if effort <= INLINE_EFFORT_MAX {
        wanted.into_iter().for_each(|(projection, document)| projection.apply(document));
        return Ok(());
    }
    let copies: Vec<_> =
        wanted.iter().map(|(projection, document)| ((**projection).clone(), (**document).clone())).collect();
    let projected = read(copies, effort, deadline, |(projection, document), _| {
        projection.apply(document);
        true
    });
    let projected = projected.await?;
    wanted.into_iter().zip(projected).for_each(|((_, document), (_, kept))| *document = kept);
    Ok(())
}

/// Tests each document, and cuts those that match down to their fields. The others become `None`.
pub(crate) async fn refine(
    refinement: &Arc<Refinement>,
    documents: Vec<Option<wire::Document>>,
    checks: &mut Vec<wire::PathCheck>,
    deadline: Instant,
) -> Result<Vec<Option<wire::Document>>, ForwardError> {
    let bytes: usize = documents.iter().flatten().map(|document| document.body.len()).sum();
    let shared = Arc::new(Mutex::new(std::mem::take(checks)));
    let own = Arc::clone(&shared);
    let (effort, refinement) = (bytes * refinement.passes(), Arc::clone(refinement));
    let refined = read(documents, effort, deadline, move |document, work| {
        let mut checks = own.lock().unwrap_or_else(PoisonError::into_inner);
        let matching =
            document.take().filter(|found| refinement.find(found.into(), &[], &mut checks, work).is_some());
        *document = matching.map(|found| refinement.project(found));
        true
    });
    let refined = refined.await;
    *checks = std::mem::take(&mut *shared.lock().unwrap_or_else(PoisonError::into_inner));
    refined
}
