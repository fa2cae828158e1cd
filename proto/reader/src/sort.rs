//! Serves a page that the nodes sort. Each page reads all matches that could be on it, so it is complete or refused.

use std::collections::BTreeSet;

use borough_proto::limits::{
    PAGE_BYTES_MAX, PAGE_SIZE_MAX, SORT_BYTES_READ_MAX, SORT_RANK_BYTES_MAX, SORT_ROWS_MAX,
};
use borough_proto::rest::error::{Problem, ProblemType};
use borough_proto::wire;
use borough_query::Invalid;
use borough_query::index::row::Source;
use borough_query::planner::search::{Best, Selection, rounded_up};
use tokio::time::Instant;

use super::pace::{Pace, too_costly, too_slow};
use super::select::too_much_skip;
use super::{ForwardError, ReadContext, Reader, Selected};

impl<C: ReadContext> Reader<'_, C> {
    /// Takes one pass over the matches, or up to three if what is skipped does not fit beside the page.
    pub(super) async fn sorted(
        &mut self,
        selection: &Selection,
        sort: &wire::Sort,
    ) -> Result<Result<Selected, Problem>, ForwardError> {
        let mut selected = Selected { plan: selection.explain(), ..Selected::default() };
        let (mut after, mut skip, mut is_first) = (selection.after.clone(), selection.skip, true);
        let mut pace = Pace::new(Instant::now(), self.deadline);
        loop {
            let ranks_only = skip > PAGE_SIZE_MAX || (skip > 0 && !is_first);
            let limit = if ranks_only { skip } else { skip + selection.page_size };
            let pass = wire::Sort { after, limit, counts: is_first && selection.total_size, ..sort.clone() };
            let best = self.best(selection, pass, ranks_only, &mut pace, &mut selected).await?;
            let Best { mut rows, cut, .. } = match best {
                Ok(best) => best,
                Err(problem) => return Ok(Err(problem)),
            };
            // No token fits between long values that start alike, so the page ends before them if it can.
            while let Some(last) = rows.last_entry()
                && cut.as_ref().is_some_and(|cut| rounded_up(last.key()) >= *cut)
            {
                let document = last.remove();
                if ranks_only || rows.len() <= skip as usize {
                    return Ok(Err(too_long(document.as_ref())));
                }
            }
            let count = u32::try_from(rows.len()).unwrap_or(u32::MAX);
            after = rows.keys().next_back().filter(|_| cut.is_some()).map(rounded_up);
            if count > skip || after.is_none() {
                // A document that moved in the index during the pass may have been seen with two ranks.
                let (mut seen, mut ranks) = (BTreeSet::new(), Vec::new());
                for (rank, document) in rows.into_iter().skip(skip as usize) {
                    if let Some(document) = document
                        && seen.insert((document.id.clone(), document.sort.clone()))
                    {
                        selected.found.documents.push(document);
                        ranks.extend(selection.expands.then_some(rank));
                    }
                }
                for (rank, next) in ranks.iter().zip(ranks.iter().skip(1)) {
                    let end = rounded_up(rank);
                    selected.tokens.push((end < *next).then(|| selection.token(&end)));
                }
                selected.found.next_page_token = after.map(|rank| selection.token(&rank));
                return Ok(Ok(selected));
            }
            if ranks_only && count < skip {
                return Ok(Err(too_much_skip()));
            }
            (skip, is_first) = (skip - count, false);
        }
    }

    /// The first rows of all shards, or the problem past a bound. It adds its work and its count to `selected`.
    async fn best(
        &mut self,
        selection: &Selection,
        mut sort: wire::Sort,
        ranks_only: bool,
        pace: &mut Pace,
        selected: &mut Selected,
    ) -> Result<Result<Best, Problem>, ForwardError> {
        let (mut best, mut count, mut checks) = (Best::new(sort.limit, PAGE_BYTES_MAX), 0, Vec::new());
        for stage in selection.stages(&sort) {
            if !stage.may_precede(best.cut.as_deref()) {
                break;
            }
            sort.score_max = stage.score_max;
            let mut walk = self.walk(&stage.selection)?;
            loop {
                let round = sort.clone();
                let prepare = move |select: &mut wire::Select| {
                    (select.sort, select.ranks_only) = (Some(round.clone()), ranks_only);
                };
                let replies = match self.step(&mut walk, pace, prepare).await {
                    Ok(Some(replies)) => replies,
                    Ok(None) => break,
                    Err(error) => return pace.explain(error, selection).map(Err),
                };
                let is_spent = walk.rows_read >= SORT_ROWS_MAX || walk.bytes_read >= SORT_BYTES_READ_MAX;
                if is_spent && !walk.is_done() {
                    return Ok(Err(too_many_rows(selection)));
                }
                if pace.is_spent_at(Instant::now()) && !walk.is_done() {
                    return Ok(Err(too_slow(selection)));
                }
                for reply in replies {
                    count += reply.count;
                    best.merge(reply);
                }
                sort.before = best.cut.as_ref().map(rounded_up);
            }
            selected.plan.shards = u32::try_from(walk.asked.len()).unwrap_or(u32::MAX);
            selected.plan.rows_read += walk.rows_read;
            wire::PathCheck::merge(&mut checks, walk.checks);
        }
        selected.warnings = match self.review(selection, &checks, !best.rows.is_empty()).await? {
            Ok(warnings) => warnings,
            Err(problem) => return Ok(Err(problem)),
        };
        if sort.counts {
            selected.total_size = Some(count);
        }
        Ok(Ok(best))
    }
}

fn too_many_rows(selection: &Selection) -> Problem {
    let excess = format!(
        "needs more than the {SORT_ROWS_MAX} rows or {} MiB of documents that a query may sort",
        SORT_BYTES_READ_MAX >> 20
    );
    too_costly(selection, &excess).over(SORT_ROWS_MAX as usize)
}

/// The refusal of a page that would end between two long values that start alike. `document` has one of them.
fn too_long(document: Option<&wire::Document>) -> Problem {
    let example = document.map(|one| format!(", as in {}", Source::from(one).label())).unwrap_or_default();
    let detail = format!(
        "the page ends between values whose first {SORT_RANK_BYTES_MAX} bytes are equal{example}; order by a shorter field"
    );
    Problem::invalid(ProblemType::QueryTooCostly, Invalid::new("orderBy", detail).limit(SORT_RANK_BYTES_MAX))
}
