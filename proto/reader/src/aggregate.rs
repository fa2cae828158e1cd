//! Runs an aggregate: merges the nodes' partial results, round by round.

use borough_net::load::memory::Limit;
use borough_proto::limits::{AGGREGATE_BYTES_MAX, GROUPS_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AggregateItem, AggregateReply};
use borough_proto::{ShardId, wire};
use borough_query::Invalid;
use borough_query::planner::aggregate::{AggregatePlan, Groups};
use tokio::time::Instant;

use super::pace::{Pace, too_slow};
use super::query::no_groups;
use super::{ForwardError, ReadContext, Reader, Why, failure};

/// Results that are computed before other requests get a turn.
const CHUNK_GROUPS: usize = 128;

impl<C: ReadContext> Reader<'_, C> {
    /// All groups of an aggregate, or the problem if they are past a limit or take longer than the deadline allows.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn aggregate(
        &mut self,
        plan: &AggregatePlan,
    ) -> Result<Result<AggregateReply, Problem>, ForwardError> {
        let (mut groups, mut reserved) = (Groups::new(plan.request.clone()), 0);
        let mut walk = self.walk(&plan.selection)?;
        let mut pace = Pace::new(Instant::now(), self.deadline);
        let ask = |select: &mut wire::Select| select.aggregate = Some(plan.request.clone());
        loop {
            let replies = match self.step(&mut walk, &mut pace, ask).await {
                Ok(Some(replies)) => replies,
                Ok(None) => break,
                Err(error) => return pace.explain(error, &plan.selection).map(Err),
            };
            for reply in replies {
                let part = *reply.groups.ok_or_else(no_groups)?;
                if let Some(detail) = part.refusal {
                    return Ok(Err(if part.is_mistyped {
                        Problem::invalid(ProblemType::BadParameter, Invalid::new("select", detail))
                    } else {
                        Problem::new(ProblemType::QueryTooCostly, detail)
                    }));
                }
                groups.note(part.widest);
                part.groups.into_iter().for_each(|group| groups.merge(group));
                if groups.count() > GROUPS_MAX {
                    return Ok(Err(too_large(GROUPS_MAX, "groups", groups.take().widest)));
                }
                if groups.bytes() > AGGREGATE_BYTES_MAX {
                    return Ok(Err(too_large(AGGREGATE_BYTES_MAX, "bytes of groups", groups.take().widest)));
                }
                self.reserve_up_to(&mut reserved, groups.bytes())?;
                tokio::task::yield_now().await;
            }
            if pace.is_spent_at(Instant::now()) && !walk.is_done() {
                return Ok(Err(too_slow(&plan.selection)));
            }
        }
        if let Some(problem) = self.refuse_own_ids(&plan.selection).await? {
            return Ok(Err(problem));
        }
        let mut warnings = match self.review(&plan.selection, &walk.checks, groups.count() > 0).await? {
            Ok(warnings) => warnings,
            Err(problem) => return Ok(Err(problem)),
        };
        let wire::AggregateGroups { mut groups, widest, .. } = groups.take();
        for invalid in plan.numbers_as_text(&groups) {
            if plan.selection.is_strict {
                return Ok(Err(Problem::invalid(ProblemType::BadParameter, invalid)));
            }
            warnings.push(invalid.detail);
        }
        warnings.dedup();
        if groups.is_empty() && plan.request.group_by.is_empty() {
            groups.push(wire::AggregateGroup::default());
        }
        let (mut items, mut bytes) = (Vec::with_capacity(groups.len()), 0);
        for group in groups {
            let item = plan.item(group);
            bytes += json_bytes(&item);
            if bytes > AGGREGATE_BYTES_MAX {
                return Ok(Err(too_large(AGGREGATE_BYTES_MAX, "bytes of groups", widest)));
            }
            items.push(item);
            if items.len().is_multiple_of(CHUNK_GROUPS) {
                self.reserve_up_to(&mut reserved, bytes)?;
                tokio::task::yield_now().await;
            }
        }
        Ok(Ok(AggregateReply { items, warnings }))
    }

    fn reserve_up_to(&self, reserved: &mut usize, bytes: usize) -> Result<(), ForwardError> {
        if bytes > *reserved && !self.context.reserve_bytes(bytes - *reserved) {
            return Err(failure(ShardId(0), Why::Overloaded, &Limit::Memory.to_string()));
        }
        *reserved = bytes.max(*reserved);
        Ok(())
    }
}

fn json_bytes(item: &AggregateItem) -> usize {
    let members = item.group.iter().chain(&item.values).map(|(name, value)| name.len() + value.get().len());
    members.chain(item.skipped.keys().map(String::len)).sum()
}

fn too_large(limit: usize, what: &str, widest: Option<wire::DocumentCount>) -> Problem {
    let cause = widest.map(|most| format!(", and {} alone is in {} groups", most.document, most.count));
    let cause = cause.unwrap_or_default();
    let detail =
        format!("gives more than {limit} {what}{cause}; narrow the filter, or group by fewer fields");
    Problem::invalid(ProblemType::QueryTooCostly, Invalid::new("groupBy", detail).limit(limit))
}
