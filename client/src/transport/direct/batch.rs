//! Batches: each shard gets its part at once, and what fails in one leaves the others alone.

use std::collections::BTreeMap;

use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{BatchKey, ReadKey};
use borough_proto::{ShardId, wire};
use borough_query::Projection;
use borough_query::planner::expansion::Expansion;
use borough_query::writes::write::batch::{Batch, deletions};
use borough_query::writes::write::check_item;
use borough_reader::{Expanded, Referrer, costly};
use futures::future::join_all;
use serde_json::value::RawValue;

use super::{Direct, Way, ops};
use crate::error::{Error, Result};
use crate::transport::{BatchItem, BatchOp, BatchReply, Call, envelope};

/// Keys of one read: even the largest documents then fit into one message.
const READ_KEYS_MAX: usize = 32;

impl Direct {
    pub async fn batch_get(&self, call: &Call, collection: &str, keys: Vec<BatchKey>) -> Result<BatchReply> {
        let mut way = self.way(call).await?;
        let sorted = matches!(keys.first(), Some(BatchKey::Sorted { .. }));
        let collection = way.collection(collection, sorted).await?.id;
        let keys: Vec<wire::DocumentKey> =
            keys.into_iter().map(|key| document_key(collection, key)).collect();
        Self::read_keys(&way, &keys, &[], &[]).await
    }

    pub async fn batch_get_keys(&self, call: &Call, wanted: &[ReadKey]) -> Result<BatchReply> {
        let mut way = self.way(call).await?;
        let (mut keys, mut projections, mut expansions) = (Vec::new(), Vec::new(), Vec::new());
        for ReadKey { collection, id, sort, fields, expand, .. } in wanted {
            let info = way.any_collection(collection).await?;
            check_item(&info, id, sort.as_deref()).map_err(|problem| call.refused(problem))?;
            let projection = fields.as_deref().map(Projection::new).transpose();
            projections.push(projection.map_err(|invalid| call.refused(Problem::from(invalid)))?);
            let expansion = match expand {
                Some(names) => Some(way.plan(|map| Expansion::new(map, &info, names)).await?),
                None => None,
            };
            expansions.push(expansion);
            keys.push(wire::DocumentKey { collection: info.id, id: id.clone(), sort: sort.clone() });
        }
        Self::read_keys(&way, &keys, &projections, &expansions).await
    }

    /// `projections` and `expansions` are those of the keys at the same positions.
    async fn read_keys(
        way: &Way<'_>,
        keys: &[wire::DocumentKey],
        projections: &[Option<Projection>],
        expansions: &[Option<Expansion>],
    ) -> Result<BatchReply> {
        let mut shards: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        for (position, key) in keys.iter().enumerate() {
            shards.entry(way.shard(&key.id)?).or_default().push(position);
        }
        let parts: Vec<(ShardId, &[usize])> = shards
            .iter()
            .flat_map(|(&shard, positions)| positions.chunks(READ_KEYS_MAX).map(move |part| (shard, part)))
            .collect();
        let asked: Vec<ShardId> = parts.iter().map(|(shard, _)| *shard).collect();
        let part = |part: usize| match parts.get(part) {
            Some((_, positions)) => {
                positions.iter().filter_map(|&position| keys.get(position).cloned()).collect()
            }
            None => Vec::new(),
        };
        let mut answers = way.read_many(&asked, part).await;
        let (mut expanded, mut refused) = (Vec::new(), Vec::new());
        // Before the documents lose the fields of their references.
        if expansions.iter().any(Option::is_some) {
            let mut referrers: Vec<_> = expansions
                .iter()
                .map(|expansion| Referrer { document: None, expansion: expansion.as_ref() })
                .collect();
            for ((_, positions), answer) in parts.iter().zip(&answers) {
                let Ok(answer) = answer else { continue };
                for (&position, item) in positions.iter().zip(&answer.body.items) {
                    if let Some(referrer) = referrers.get_mut(position) {
                        referrer.document = item.document.as_ref();
                    }
                }
            }
            let loaded = Box::pin(way.reader().expand(&referrers)).await;
            let json = |(position, own): (usize, Expanded)| {
                own.unwrap_or_else(|problem| {
                    refused.push((position, problem));
                    None
                })
            };
            let loaded = loaded.map(|all| all.map(|items| items.into_iter().enumerate().map(json).collect()));
            expanded = way.expanded(loaded)?;
        }
        let mut projected = Vec::new();
        for ((_, positions), answer) in parts.iter().zip(&mut answers) {
            let Ok(answer) = answer else { continue };
            for (&position, item) in positions.iter().zip(&mut answer.body.items) {
                projected
                    .extend(projections.get(position).and_then(Option::as_ref).zip(item.document.as_mut()));
            }
        }
        costly::project(projected, way.until).await.map_err(|error| way.failed(error))?;
        let mut items: Vec<BatchItem> =
            keys.iter().map(|key| blank(key.id.clone(), key.sort.clone())).collect();
        for (item, expanded) in items.iter_mut().zip(expanded) {
            item.expanded = expanded;
        }
        for ((_, positions), answer) in parts.iter().zip(answers) {
            let mut answers = answer.map(|answer| answer.body.items.into_iter());
            for &position in *positions {
                let Some(item) = items.get_mut(position) else { continue };
                match &mut answers {
                    Ok(answers) => match answers.next().and_then(|answer| answer.document) {
                        Some(document) => found(item, document, way)?,
                        None => fail(
                            item,
                            Problem::new(ProblemType::DocumentNotFound, "there is no such document"),
                        ),
                    },
                    Err(error) => fail(item, of_error(error)),
                }
            }
        }
        for (position, problem) in refused {
            let Some(item) = items.get_mut(position) else { continue };
            (item.etag, item.document) = (None, None);
            fail(item, problem);
        }
        Ok(BatchReply { items })
    }

    pub async fn batch_write(
        &self,
        call: &Call,
        collection: &str,
        writes: Vec<BatchOp>,
    ) -> Result<BatchReply> {
        let mut way = self.way(call).await?;
        let info = match way.any_collection(collection).await {
            Ok(info) => info,
            Err(error) => {
                let failed = |write: &BatchOp| {
                    let (_, id, sort) = write.outline();
                    let mut item = blank(id.to_owned(), sort.map(str::to_owned));
                    fail(&mut item, of_error(&error));
                    item
                };
                return Ok(BatchReply { items: writes.iter().map(failed).collect() });
            }
        };
        let key = call.key();
        let body = key.as_ref().map(|_| envelope(call, "writes", &writes)).transpose()?;
        let mut batch = Batch::new(&way.map, &info, writes, key.as_ref().zip(body.as_deref()));
        way.claim(info.id, batch.claim.take()).await?;
        let way = &way;
        let parts =
            std::mem::take(&mut batch.parts).into_iter().map(|(shard, (positions, units))| async move {
                let deletions = deletions(&positions, &units);
                let answer = way.write(shard, units).await;
                // This kind promises that nothing was applied.
                let is_full = answer
                    .as_ref()
                    .is_err_and(|error| ProblemType::of(&of_error(error)) == Some(ProblemType::ChangesFull));
                let mut answers = vec![(positions, answer)];
                if let Some((positions, units)) = deletions.filter(|_| is_full) {
                    answers.push((positions, Box::pin(way.write(shard, units)).await));
                }
                answers
            });
        for (positions, answer) in join_all(parts).await.into_iter().flatten() {
            let replies = answer.map(|answer| answer.body.units).map_err(|error| of_error(&error));
            batch.fill(&way.forwarder.watch().map(), positions, replies);
        }
        Ok(BatchReply { items: batch.items.into_iter().map(ops::batch_item).collect() })
    }
}

fn document_key(collection: u32, key: BatchKey) -> wire::DocumentKey {
    match key {
        BatchKey::Id(id) => wire::DocumentKey { collection, id, sort: None },
        BatchKey::Sorted { id, sort } => wire::DocumentKey { collection, id, sort: Some(sort) },
    }
}

pub(super) fn blank(id: String, sort: Option<String>) -> BatchItem {
    BatchItem { id, sort, ..Default::default() }
}

pub(super) fn found(item: &mut BatchItem, document: wire::Document, way: &Way<'_>) -> Result<()> {
    let shown = ops::shown(document);
    let text = String::from_utf8(shown.json.into()).map_err(|_| way.misanswered())?;
    item.status = 200;
    item.etag = Some(shown.etag.as_str().to_owned());
    item.document = Some(RawValue::from_string(text).map_err(|_| way.misanswered())?);
    Ok(())
}

fn fail(item: &mut BatchItem, problem: Problem) {
    item.status = problem.status;
    item.problem = Some(problem);
}

/// One part's error, for each of its items.
fn of_error(error: &Error) -> Problem {
    let internal = || Problem::new(ProblemType::Internal, error.to_string()).with_outcome(error.outcome());
    error.problem().cloned().unwrap_or_else(internal)
}
