//! Runs one request of a write by filter: writes the batches of its step, and finds the matches for the next.
//!
//! Matches that a request finds are written only by a later one. So a request that is repeated sends the same batches,
//! and their idempotency keys keep any document from changing twice.

mod find;

use std::sync::Arc;

use borough_proto::rest::error::{Outcome, Problem};
use borough_proto::rest::http_api::WriteManyReply;
use borough_proto::{ShardId, wire};
use borough_query::planner::search::Refinement;
use borough_query::writes::write::many::{Batch, Step, Verdict, WriteMany};
use futures::future::join_all;
use tokio::time::Instant;

use super::{Answer, ForwardError, ReadContext, Reader, costly};

/// Why a step has not ended.
enum Failure {
    Refused(Problem),
    Unanswered(ForwardError),
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::Refused(problem)
    }
}

impl From<ForwardError> for Failure {
    fn from(error: ForwardError) -> Self {
        Self::Unanswered(error)
    }
}

impl Failure {
    fn outcome(&self) -> Outcome {
        match self {
            Self::Refused(problem) => problem.outcome,
            Self::Unanswered(error) => error.outcome,
        }
    }
}

/// Reads linearizably, whatever the request allows. A follower could leave out recent matches.
struct Linearizable<'c, C>(&'c mut C);

impl<C: ReadContext> ReadContext for Linearizable<'_, C> {
    fn freshness(&self, _: ShardId) -> Option<wire::Freshness> {
        None
    }

    fn readable_ids(&self, collection: &str) -> Option<Vec<&str>> {
        self.0.readable_ids(collection)
    }

    fn observe<T>(&mut self, answer: &Answer<T>) {
        self.0.observe(answer);
    }

    fn examined(&mut self, rows: u64) {
        self.0.examined(rows);
    }

    fn reserve_bytes(&self, bytes: usize) -> bool {
        self.0.reserve_bytes(bytes)
    }
}

/// One request in progress.
struct Job<'a, C> {
    reader: Reader<'a, C>,
    write: &'a WriteMany,
    caller: u64,
    /// It starts no further work after this.
    until: Instant,
    reply: WriteManyReply,
}

fn half_time(deadline: Instant) -> Instant {
    Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2
}

impl<C: ReadContext> Reader<'_, C> {
    /// Makes `step`. If the request `goes_on`, it also makes the following ones while it has time, and must not be
    /// repeated. `caller` is charged for the idempotency keys.
    ///
    /// # Errors
    /// Only if the request has certainly changed no document, or does not know. Otherwise, the next step meets the error.
    pub async fn write_many(
        &mut self,
        write: &WriteMany,
        step: Step,
        caller: u64,
        goes_on: bool,
    ) -> Result<Result<WriteManyReply, Problem>, ForwardError> {
        let (forwarder, map, deadline) = (self.forwarder, self.map, self.deadline);
        let reader = Reader { forwarder, map, deadline, context: Linearizable(&mut self.context) };
        let mut job = Job { reader, write, caller, until: half_time(deadline), reply: Default::default() };
        // The next one is the last.
        let mut steps = vec![step];
        while let Some(mut step) = steps.pop() {
            let advanced = Box::pin(job.advance(&mut step)).await;
            steps.extend((!step.is_done()).then_some(step));
            match advanced {
                Ok(earlier) => steps.extend(earlier.into_iter().rev()),
                Err(_) if job.reply.count > 0 => break,
                Err(Failure::Refused(problem)) => return Ok(Err(problem)),
                Err(Failure::Unanswered(error)) => return Err(error),
            }
            if !goes_on || Instant::now() >= job.until {
                break;
            }
        }
        job.reply.steps = steps.into_iter().rev().map(|step| write.token(&step)).collect();
        Ok(Ok(job.reply))
    }
}

impl<C: ReadContext> Job<'_, C> {
    /// Leaves in `step` what is to be done, even after a failure. Returns the steps that go before it.
    async fn advance(&mut self, step: &mut Step) -> Result<Vec<Step>, Failure> {
        let (mut later, mut result, mut has_time) = (Vec::new(), Ok(()), true);
        while has_time && result.is_ok() && !step.batches.is_empty() {
            result = Box::pin(self.write_round(step, &mut later)).await;
            has_time = Instant::now() < self.until;
        }
        step.batches.append(&mut later);
        result?;
        if !has_time || !step.batches.is_empty() {
            return Ok(Vec::new());
        }
        let Some(cursor) = step.cursor().cloned() else {
            self.write.retry_blocked(self.reader.map, step);
            return Ok(Vec::new());
        };
        let (matches, next) = Box::pin(self.find(cursor)).await?;
        step.set_cursor(next);
        Ok(self.write.add_matches(self.reader.map, step, matches))
    }

    /// Sends one command to each of some shards. Batches that this request must not send go to `later`.
    async fn write_round(&mut self, step: &mut Step, later: &mut Vec<Batch>) -> Result<(), Failure> {
        let (write, map, caller) = (self.write, self.reader.map, self.caller);
        let commands = write.take_commands(map, step);
        let mut sent = Vec::with_capacity(commands.len());
        for (shard, batches) in &commands {
            let units = batches.iter().map(|batch| write.unit(map, batch, caller)).collect();
            sent.push(self.reader.send_units(*shard, units));
        }
        let answers = join_all(sent).await;
        let (mut refused, mut next, mut failures) = (Vec::new(), Vec::new(), Vec::new());
        for ((_, batches), answer) in commands.into_iter().zip(answers) {
            let answer = match answer {
                Ok(answer) => answer,
                Err(error) => {
                    failures.push(Failure::Unanswered(error));
                    next.extend(batches);
                    continue;
                }
            };
            self.observe(&answer);
            for (batch, reply) in batches.into_iter().zip(answer.body.units) {
                match write.conclude(map, batch, &reply.ops) {
                    Verdict::Changed(count, rest) => {
                        self.reply.count += count;
                        next.extend(rest);
                        if count > 0 {
                            step.note_progress();
                        }
                    }
                    Verdict::Outdated(batch) => match Box::pin(self.version_if_matching(&batch)).await {
                        Ok(version) => later.extend(version.map(|version| batch.after_conflict(version))),
                        Err(failure) => {
                            failures.push(failure);
                            next.push(batch);
                        }
                    },
                    Verdict::Blocked(batch) => step.block(batch),
                    Verdict::Refused(problem, batch) => {
                        failures.push(Failure::Refused(problem));
                        refused.push(batch);
                    }
                }
            }
        }
        step.batches.splice(..0, refused.into_iter().chain(next));
        // No other failure may hide an unknown outcome (I9).
        failures
            .into_iter()
            .min_by_key(|failure| failure.outcome() == Outcome::NotApplied)
            .map_or(Ok(()), Err)
    }

    /// Lets the session read the write, also in the other shards of its transactions.
    fn observe(&mut self, answer: &Answer<wire::CommandReply>) {
        let others = answer.body.units.iter().flat_map(|unit| &unit.participants);
        let successors = answer.successors.iter().chain(others).copied().collect();
        let &Answer { shard, node, epoch, index, attempts, .. } = answer;
        self.reader.context.observe(&Answer { body: (), shard, node, epoch, index, successors, attempts });
    }

    /// Reads the batch's only document again.
    async fn version_if_matching(&self, batch: &Batch) -> Result<Option<u64>, Failure> {
        let Some(found) = batch.matches.first() else { return Ok(None) };
        let (id, sort) = (found.id.clone(), found.sort.clone());
        let (shard, key) =
            (self.reader.shard_of(&id)?, wire::DocumentKey { collection: self.write.info.id, id, sort });
        let document = self.reader.send_key(shard, key, None).await?.body.items.pop();
        let filter = Arc::new(Refinement::of_write(&self.write.filter).map_err(Problem::from)?);
        let (documents, mut checks) = (vec![document.and_then(|item| item.document)], Vec::new());
        let mut tested = costly::refine(&filter, documents, &mut checks, self.reader.deadline).await?;
        Ok(tested.pop().flatten().map(|document| document.version))
    }
}
