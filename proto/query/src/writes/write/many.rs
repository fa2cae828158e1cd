//! `:updateMany` and `:deleteMany`: turns the matches of a filter into units, and decides what follows each reply.
//!
//! The matches are written in **batches**. A batch is one unit with an idempotency key of its own, so whatever holds for
//! a transaction holds for it, and it is applied once however often it is sent. What a batch leaves undone goes to new
//! batches, but only after a reply that its shard has recorded. A repeat gets the same reply, and so makes the same ones.

mod step;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use borough_proto::cluster::format::Feature;
use borough_proto::data::field_path::dotted;
use borough_proto::data::idempotency::Key;
use borough_proto::data::work::Work;
use borough_proto::health::diagnostics::QueryShape;
use borough_proto::limits::{BATCH_ITEMS_MAX, DOCUMENT_BYTES_MAX, PAGE_SIZE_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{QueryRequest, StoppedAt, WriteManyRequest};
use borough_proto::wire::op::Action;
use borough_proto::wire::{self, CollectionInfo, OpStatus};
use borough_proto::{ClusterMap, ShardId};
use bytes::Bytes;
use prost::Message as _;
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use self::step::Company;
pub use self::step::{Batch, Cursor, Match, Step};
use super::status::Named;
use super::{Change, Write, check_ttls, shard_of, ttl};
use crate::language::path::{self, Lookup};
use crate::planner::search::{Search, Selection};
use crate::writes::{add, update};
use crate::{Expression, Invalid};

/// The documents of a batch. Other requests of the shard wait while it is applied.
const BATCH_DOCUMENTS_MAX: usize = 200;
/// Likewise below the format in which apply ends a batch of large documents early. Their replies must fit a message.
const UNFILTERED_DOCUMENTS_MAX: usize = 50;
/// The bytes of a command's operations, each of which repeats the update.
const COMMAND_BYTES_MAX: usize = 1 << 20;
/// The batches of one document that share a command.
const SINGLES_MAX: usize = 32;
/// The shards that are written at once.
const SHARDS_MAX: usize = 16;
/// How often a document is read again because others have changed it first.
const CONFLICTS_MAX: u32 = 100;

/// A validated write by filter.
#[derive(Debug)]
pub struct WriteMany {
    pub info: Arc<CollectionInfo>,
    partition: Option<String>,
    query: QueryRequest,
    pub filter: wire::WriteFilter,
    /// A document matches if the filter's text holds as an `if`.
    is_if_safe: bool,
    /// Every unit is made from this one. Its only operation has the partition as its id, or the empty one.
    pub template: wire::Unit,
    /// Ties steps to the request.
    fingerprint: u64,
}

/// What the reply to a batch means.
#[derive(Debug)]
pub enum Verdict {
    /// It has changed this many documents, and these batches are left.
    Changed(u64, Vec<Batch>),
    /// Its only document has changed since it was found. Read it again, and call [`Batch::after_conflict`].
    Outdated(Batch),
    /// Its only document may be deleted once its referrers are.
    Blocked(Batch),
    /// The write ends with this problem, unless this batch is sent again and succeeds.
    Refused(Problem, Batch),
}

fn bad(detail: &str, field: &str) -> Problem {
    Problem::new(ProblemType::BadRequest, detail).at(field)
}

impl WriteMany {
    /// Also returns the request's step. `seed` makes the random bytes that a new write starts with.
    ///
    /// # Errors
    /// 400 or 413, naming the member.
    pub fn new(
        map: &ClusterMap,
        info: Arc<CollectionInfo>,
        partition: Option<&str>,
        mut request: WriteManyRequest,
        seed: impl FnOnce() -> [u8; 16],
    ) -> Result<(Self, Step), Problem> {
        let token = request.step.take();
        let text = serde_json::to_vec(&(&request, partition)).unwrap_or_default();
        let fingerprint = xxh3_64_with_seed(&text, info.id.into());
        let WriteManyRequest { mut filter, start, end, scan, strict, update, ttl: lifetime, .. } = request;
        filter.take_if(|filter| filter.trim().is_empty());
        let deletes = update.is_none();
        let change = match update {
            Some(update) if update.condition.is_some() || update.or_create.is_some() => {
                let field = if update.condition.is_some() { "update.if" } else { "update.orCreate" };
                return Err(bad(
                    "the filter chooses the documents, so `if` and `orCreate` do not apply",
                    field,
                ));
            }
            Some(update) => Change::Update(Box::new(update), Bytes::new()),
            None if lifetime.is_some() => return Err(bad("a deletion takes no TTL", "ttl")),
            None => Change::Delete,
        };
        let (id, sort) = (partition.unwrap_or_default().to_owned(), info.sort_key.then(String::new));
        let mut write = Write::new(id, sort, change).map_err(|problem| problem.within("update"))?;
        (write.precondition, write.ttl_ms) = (Some(Default::default()), ttl(lifetime.as_deref())?);
        let template = write.into_unit(&info, None)?;
        check_ttls(map, &template.ops)?;
        let mut changes = Vec::new();
        if let Some(Action::Update(update)) = template.ops.first().and_then(|op| op.action.as_ref()) {
            if update::payload_bytes(update) > DOCUMENT_BYTES_MAX {
                let detail = format!("the update has more than {DOCUMENT_BYTES_MAX} bytes");
                return Err(Problem::new(ProblemType::TooLarge, detail)
                    .at("update")
                    .over(DOCUMENT_BYTES_MAX));
            }
            changes.extend(template.ops.iter().flat_map(add::fields).map(|field| field.path));
            changes.extend(filter.iter().flat_map(|filter| merged_paths(&update.merge, filter)));
        }
        if filter.is_none() && partition.is_none() && scan != Some(true) {
            return Err(bad(
                "without a filter, every document would change; set `scan` to allow that",
                "filter",
            ));
        }
        let query = QueryRequest {
            filter,
            start,
            end,
            scan,
            strict: strict.or(Some(true)),
            page_size: Some(PAGE_SIZE_MAX),
            fields: Some(Vec::new()),
            any_order: true,
            deletes,
            changes,
            ..Default::default()
        };
        let (filter, is_if_safe) = Search::new(query.clone())?.write_filter(map, &info, partition)?;
        let step = match token {
            None => Step::first(seed()),
            Some(token) => Step::decode(&token, fingerprint)
                .filter(|step| step.matches().all(|found| found.is_in(&info, partition)))
                .ok_or_else(|| {
                    let detail = "does not belong to this request; repeat the first request's other members";
                    Problem::invalid(ProblemType::BadPageToken, Invalid::new("step", detail))
                })?,
        };
        let partition = partition.map(str::to_owned);
        Ok((Self { info, partition, query, filter, is_if_safe, template, fingerprint }, step))
    }

    pub fn deletes(&self) -> bool {
        self.query.deletes
    }

    /// The text that a caller sends back to continue with `step`.
    pub fn token(&self, step: &Step) -> String {
        step.encode(self.fingerprint)
    }

    /// Plans the page of matches at `cursor`.
    ///
    /// # Errors
    /// Those of a query.
    pub fn plan(&self, map: &ClusterMap, cursor: &Cursor) -> Result<Selection, Problem> {
        let scan = if cursor.scans { Some(true) } else { self.query.scan };
        let request = QueryRequest { scan, page_token: cursor.page_token.clone(), ..self.query.clone() };
        let partition = self.partition.as_deref().or(cursor.partition.as_deref());
        let mut selection = Search::new(request)?.plan(map, &self.info, partition)?;
        if cursor.is_later {
            selection.continue_write();
        }
        // Apply reads each document anyway, and can test it. The checks of keys need the stored ones.
        selection.select.keys_only = map.has(Feature::WritesByFilter)
            && selection.select.fields.is_empty()
            && selection.key_doubt.is_none();
        if selection.scans() && cursor.first_hash > 0 {
            // The ranks of a scan start with the hash.
            selection.after.get_or_insert_with(|| Bytes::copy_from_slice(&cursor.first_hash.to_be_bytes()));
        }
        Ok(selection)
    }

    /// How the list of slow queries shows its filter, and how its matches are found.
    pub fn shape(&self, map: &ClusterMap) -> Option<(QueryShape, Selection)> {
        let selection = self.plan(map, &Cursor::default()).ok()?;
        Some((Search::new(self.query.clone()).ok()?.shape(&self.info.name, &selection), selection))
    }

    fn documents_max(&self, map: &ClusterMap) -> usize {
        let most = if !map.has(Feature::WritesByFilter) {
            UNFILTERED_DOCUMENTS_MAX
        } else if map.indexes_of(self.info.id).any(|index| index.has_claims()) {
            // A larger unit has a limit on its claims.
            BATCH_ITEMS_MAX
        } else {
            BATCH_DOCUMENTS_MAX
        };
        (COMMAND_BYTES_MAX / self.template.encoded_len().max(1)).clamp(1, most)
    }

    /// Gives `step`, which has no batches, those of `matches`. Returns the steps before it, if they are too many for one.
    pub fn add_matches(&self, map: &ClusterMap, step: &mut Step, matches: Vec<Match>) -> Vec<Step> {
        let batches = step.divide(map, matches, self.documents_max(map));
        step.spread(batches)
    }

    /// Plans the next attempt at the deletions that referrers have blocked, after all others.
    pub fn retry_blocked(&self, map: &ClusterMap, step: &mut Step) {
        step.retry_blocked(map, self.documents_max(map));
    }

    /// Takes the batches to send next, with one command for each shard.
    pub fn take_commands(&self, map: &ClusterMap, step: &mut Step) -> Vec<(ShardId, Vec<Batch>)> {
        let is_last = step.batches.first().is_some_and(|batch| batch.company() == Company::Last);
        let (shards_max, singles_max) =
            (if is_last { 1 } else { SHARDS_MAX }, self.documents_max(map).min(SINGLES_MAX));
        let (mut commands, mut full) = (Vec::<(ShardId, Vec<Batch>)>::new(), Vec::new());
        for batch in std::mem::take(&mut step.batches) {
            // Without shards, sending it fails.
            let shard = shard_of(map, batch.first_id()).unwrap_or(ShardId(0));
            let has_room = commands.len() < shards_max;
            match commands.iter_mut().find(|(own, _)| *own == shard) {
                None if has_room => commands.push((shard, vec![batch])),
                Some((_, batches))
                    if batches.len() < singles_max
                        && batches.iter().chain([&batch]).all(Batch::may_share)
                        && !full.contains(&shard) =>
                {
                    batches.push(batch);
                }
                // No later batch may pass it, because it may hold the referrers of that one.
                Some(_) | None => {
                    full.push(shard);
                    step.batches.push(batch);
                }
            }
        }
        commands
    }

    /// The unit of a batch. `caller` is charged for its idempotency key.
    pub fn unit(&self, map: &ClusterMap, batch: &Batch, caller: u64) -> wire::Unit {
        let is_filtered = map.has(Feature::WritesByFilter);
        // Without the filter, only an `if` can catch a document that keeps changing. It may be false for a match.
        let uses_if = !is_filtered && self.is_if_safe && batch.conflicts() % 2 == 1;
        let mut change = self.template.ops.first().cloned().unwrap_or_default();
        (change.id, change.sort, change.precondition) = Default::default();
        if !is_filtered {
            let options = change.options.get_or_insert_default();
            (options.if_exists, options.condition) = (true, self.query.filter.clone().filter(|_| uses_if));
        }
        let (mut ops, mut keys) = (Vec::with_capacity(batch.matches.len()), self.fingerprint);
        for found in &batch.matches {
            keys = found.hash_with(keys);
            let unchanged = || wire::Precondition { if_match: vec![found.version], ..Default::default() };
            let (id, sort) = (found.id.clone(), found.sort.clone());
            ops.push(wire::Op { id, sort, precondition: (!uses_if).then(unchanged), ..change.clone() });
        }
        let key = Key::new(format!("borough-step-{:032x}", xxh3_128(batch.seed())), caller);
        let used = key.used(0, "writeMany", &[&keys.to_le_bytes()]);
        wire::Unit {
            ops,
            idempotency: Some(wire::Idempotency { omit_documents: true, ..used }),
            filter: is_filtered.then(|| Box::new(self.filter.clone())),
            checked_cascades: self.template.checked_cascades.clone(),
            ..Default::default()
        }
    }

    /// What follows from the `replies` to the operations of `batch`.
    pub fn conclude(&self, map: &ClusterMap, batch: Batch, replies: &[wire::OpReply]) -> Verdict {
        let failed = replies.iter().filter(|reply| !reply.succeeded());
        let unknown = wire::OpReply::default();
        let cause = failed.min_by_key(|reply| reply.status() == OpStatus::Aborted);
        let Some(cause) = cause.or((replies.len() != batch.matches.len()).then_some(&unknown)) else {
            let changed = replies.iter().filter(|reply| reply.status() != OpStatus::Skipped).count();
            // After a split, each shard ends its own part, so these need not be the last.
            let left = batch.matches.iter().zip(replies).filter(|(_, reply)| reply.more);
            let left: Vec<_> = left.map(|(found, _)| found.clone()).collect();
            // The other documents are probably as large as these.
            return Verdict::Changed(changed as u64, batch.divide(&left, 2 * (replies.len() - left.len())));
        };
        let mut problem = self.problem(map, &batch, cause);
        match cause.status() {
            // No outcome is recorded, so an earlier attempt may still apply it.
            OpStatus::Blocked | OpStatus::KeyReused | OpStatus::Unspecified => {
                return Verdict::Refused(problem, batch);
            }
            // One document does not stop the others, and they may be too costly only together.
            _ if batch.matches.len() > 1 => return Verdict::Changed(0, batch.divide(&batch.matches, 1)),
            OpStatus::PreconditionFailed | OpStatus::ConditionFailed if batch.conflicts() < CONFLICTS_MAX => {
                return Verdict::Outdated(batch);
            }
            _ => {}
        }
        let kind = problem.problem_type().filter(|_| self.deletes());
        match (batch.company(), kind) {
            (Company::Shared | Company::Alone, Some(ProblemType::StillReferenced))
            | (Company::Alone, Some(ProblemType::CascadeTooLarge | ProblemType::WriteTooCostly)) => {
                Verdict::Blocked(batch)
            }
            // The others of its command may have used up the budget.
            (Company::Shared, _) => Verdict::Changed(0, vec![batch.again(Company::Alone)]),
            (Company::Alone | Company::Last, _) => {
                let place = |found: &Match| StoppedAt { id: found.id.clone(), sort: found.sort.clone() };
                problem.stopped_at = batch.matches.first().map(place);
                // A stored reply does not name the referrer or the target at fault.
                Verdict::Refused(problem, batch.again(Company::Last))
            }
        }
    }

    /// The refusal of the batch's first document.
    fn problem(&self, map: &ClusterMap, batch: &Batch, cause: &wire::OpReply) -> Problem {
        let added = self.template.ops.first().map(add::fields).unwrap_or_default();
        let sort = batch.matches.first().and_then(|found| found.sort.as_deref());
        let named = Named { added: &added, ..Named::new(&self.info.name, batch.first_id(), sort) };
        match named.status(cause, map) {
            Err(refused) => refused.problem,
            Ok(_) => unreachable!("{cause:?} is no refusal"),
        }
    }
}

/// The paths of `filter` that a merge patch changes.
fn merged_paths(patch: &[u8], filter: &str) -> Vec<String> {
    let Some(filter) = Expression::parse(filter).ok().filter(|_| !patch.is_empty()) else {
        return Vec::new();
    };
    let work = Work::unlimited();
    let patch = Lookup::new(patch, &work);
    let is_changed = |path: &String| {
        // A patch replaces an array whole.
        let mut steps = path::steps(path);
        steps.truncate(steps.iter().take_while(|step| matches!(step, path::Step::Member(_))).count());
        update::touches(&patch, &dotted(&steps), &steps)
    };
    filter.fields.iter().map(|field| field.path.clone()).filter(is_changed).collect()
}
