//! Runs an aggregate: merges the nodes' partial results, round by round.

use borough_proto::limits::{AGGREGATE_BYTES_MAX, GROUPS_MAX, LIMITED_GROUPS_BYTES_MAX};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::rest::http_api::{AggregateItem, AggregateReply};
use borough_proto::wire;
use borough_query::Invalid;
use borough_query::planner::aggregate::{AggregatePlan, Groups, Ranking};
use tokio::time::Instant;

use super::pace::{Pace, too_slow};
use super::query::no_groups;
use super::{ForwardError, ReadContext, Reader};

/// Results that are computed before other requests get a turn.
const CHUNK_ITEMS: usize = 128;
/// Likewise, the groups that are merged or ranked.
const CHUNK_GROUPS: usize = 512;

impl<C: ReadContext> Reader<'_, C> {
    /// The groups of an aggregate, or the problem if they are past a limit or take longer than the deadline allows.
    ///
    /// # Errors
    /// The first error of a shard.
    pub async fn aggregate(
        &mut self,
        plan: &AggregatePlan,
    ) -> Result<Result<AggregateReply, Problem>, ForwardError> {
        let (mut groups, mut reserved) = (Groups::new(plan.request.clone()), 0);
        let mut walk = self.walk(&plan.selection)?.at_one_moment();
        let mut pace = Pace::new(Instant::now(), self.deadline);
        let ask = |select: &mut wire::Select| select.aggregate = Some(plan.request.clone());
        loop {
            let replies = match self.step(&mut walk, &mut pace, ask).await {
                Ok(Some(replies)) => replies,
                Ok(None) => break,
                Err(error) => return pace.explain(error, &plan.selection).map(Err),
            };
            if walk.starts_over {
                groups = Groups::new(plan.request.clone());
            }
            for reply in replies {
                let part = *reply.groups.ok_or_else(no_groups)?;
                if let Err(problem) = self.merge_groups(plan, &mut groups, part, &mut reserved).await? {
                    return Ok(Err(problem));
                }
            }
            if pace.is_spent_at(Instant::now()) && !walk.is_done() {
                return Ok(Err(too_slow(&plan.selection)));
            }
        }
        if let Some(problem) = self.refuse_own_ids(&plan.selection).await? {
            return Ok(Err(problem));
        }
        let warnings = match self.review(&plan.selection, &walk.checks, groups.count() > 0).await? {
            Ok(warnings) => warnings,
            Err(problem) => return Ok(Err(problem)),
        };
        if groups.count() == 0 && plan.request.group_by.is_empty() {
            groups.merge(&wire::AggregateGroup::default());
        }
        self.first_groups(plan, &groups, warnings, &mut reserved).await
    }

    /// Adds a node's reply.
    async fn merge_groups(
        &self,
        plan: &AggregatePlan,
        groups: &mut Groups,
        part: wire::AggregateGroups,
        reserved: &mut usize,
    ) -> Result<Result<(), Problem>, ForwardError> {
        if let Some(detail) = part.refusal {
            return Ok(Err(if part.is_mistyped {
                Problem::invalid(ProblemType::BadParameter, Invalid::new("select", detail))
            } else {
                Problem::new(ProblemType::QueryTooCostly, detail)
            }));
        }
        groups.note(part.widest);
        let bytes_max = plan
            .limit
            .map_or(AGGREGATE_BYTES_MAX, |_| LIMITED_GROUPS_BYTES_MAX.min(self.context.bytes_max()));
        let mut left = part.groups.into_iter();
        while !left.as_slice().is_empty() {
            left.by_ref().take(CHUNK_GROUPS).for_each(|group| groups.merge(&group));
            if plan.limit.is_none() && groups.count() > GROUPS_MAX {
                return Ok(Err(too_large(plan, GROUPS_MAX, "groups", groups)));
            }
            if groups.filled_bytes() > bytes_max {
                return Ok(Err(too_large(plan, bytes_max, "bytes of groups", groups)));
            }
            self.reserve_up_to(reserved, groups.allocated_bytes())?;
            give_way().await;
        }
        Ok(Ok(()))
    }

    /// The result, from groups that have all of their documents.
    async fn first_groups(
        &self,
        plan: &AggregatePlan,
        groups: &Groups,
        mut warnings: Vec<String>,
        reserved: &mut usize,
    ) -> Result<Result<AggregateReply, Problem>, ForwardError> {
        let (mut ranking, held) = (Ranking::new(plan, groups), groups.allocated_bytes());
        for group in 0..groups.count() {
            ranking.offer(group);
            // A rank has the key, and some of its fields again.
            if ranking.bytes() > 2 * AGGREGATE_BYTES_MAX {
                return Ok(Err(too_large(plan, AGGREGATE_BYTES_MAX, "bytes of groups", groups)));
            }
            self.reserve_up_to(reserved, held + ranking.bytes())?;
            if (group + 1).is_multiple_of(CHUNK_GROUPS) {
                if Instant::now() >= self.deadline {
                    return Ok(Err(too_slow(&plan.selection)));
                }
                give_way().await;
            }
        }
        let first = ranking.finish();
        for invalid in plan.numbers_as_text(groups, &first) {
            if plan.selection.is_strict {
                return Ok(Err(Problem::invalid(ProblemType::BadParameter, invalid)));
            }
            warnings.push(invalid.detail);
        }
        warnings.dedup();
        let (mut items, mut bytes) = (Vec::with_capacity(first.len()), 0);
        for group in first {
            let item = plan.item(groups, group);
            bytes += json_bytes(&item);
            if bytes > AGGREGATE_BYTES_MAX {
                return Ok(Err(too_large(plan, AGGREGATE_BYTES_MAX, "bytes of groups", groups)));
            }
            self.reserve_up_to(reserved, held + bytes)?;
            items.push(item);
            if items.len().is_multiple_of(CHUNK_ITEMS) {
                give_way().await;
            }
        }
        Ok(Ok(AggregateReply { items, warnings }))
    }

    fn reserve_up_to(&self, reserved: &mut usize, bytes: usize) -> Result<(), ForwardError> {
        self.reserve_more(bytes.saturating_sub(*reserved))?;
        *reserved = bytes.max(*reserved);
        Ok(())
    }
}

/// Lets other tasks run, and other threads that wait for this core.
async fn give_way() {
    std::thread::yield_now();
    tokio::task::yield_now().await;
}

fn json_bytes(item: &AggregateItem) -> usize {
    let members = item.group.iter().chain(&item.values).map(|(name, value)| name.len() + value.get().len());
    members.chain(item.skipped.keys().map(String::len)).sum()
}

fn too_large(plan: &AggregatePlan, limit: usize, what: &str, groups: &Groups) -> Problem {
    let widest = groups.widest.as_ref();
    let cause = widest.map(|most| format!(", and {} alone is in {} groups", most.document, most.count));
    let cause = cause.unwrap_or_default();
    let first = if plan.limit.is_none() { "ask for the first ones with orderBy and limit, " } else { "" };
    let detail =
        format!("gives more than {limit} {what}{cause}; {first}narrow the filter, or group by fewer fields");
    Problem::invalid(ProblemType::QueryTooCostly, Invalid::new("groupBy", detail).limit(limit))
}
