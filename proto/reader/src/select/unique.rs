//! Finds a document by a unique value in two reads: the claim, then the owner that it names.
//!
//! A claim can outlive its value, so the document decides. If the owner lacks the value and the claim is unchanged
//! afterwards, no document had the value when the owner was read.
//!
//! A session may have seen a document without seeing its claim. So after followers have served its two reads, the
//! other shards that it has seen are searched for the value. If one has it, a replica lags, and the leaders decide.

use std::sync::Arc;

use borough_proto::wire;
use borough_query::index::row::{claim_owner, claims_of};
use borough_query::planner::search::{Refinement, Selection};

use super::{Pending, Run, Wanted};
use crate::{ForwardError, ReadContext, Reader, Why, costly, failure};

impl<C: ReadContext> Reader<'_, C> {
    /// The document with the selection's unique value, if it matches the rest of the filter.
    pub(super) async fn look_up(
        &mut self,
        run: &mut Run<'_>,
    ) -> Result<Option<wire::Document>, ForwardError> {
        let Selection { index: Some(index), claim: Some(claim), select, .. } = run.selection else {
            return Ok(None);
        };
        let shard = self.shard_of(&claim.id)?;
        let refinement =
            Refinement::new(select).map_err(|invalid| failure(shard, Why::Internal, &invalid.to_string()))?;
        // For a session without a zone, the two leaders are cheaper than the search.
        let has_zone = self.forwarder.zone().is_some();
        let relaxed =
            self.context.freshness(shard).is_some_and(|fresh| fresh.max_stale_ms.is_some() || has_zone);
        run.asked.insert(shard);
        let mut owner = self.owner(index, claim, relaxed).await?;
        if relaxed && Box::pin(self.has_other_owner(run, owner.as_ref())).await? {
            owner = self.owner(index, claim, false).await?;
        }
        let Some(document) = owner else { return Ok(None) };
        run.asked.insert(self.shard_of(&document.id)?);
        run.rows_read += 1;
        Ok(costly::refine(&Arc::new(refinement), vec![Some(document)], &mut run.checks, self.deadline)
            .await?
            .pop()
            .flatten())
    }

    /// Whether the value is in a shard that the session has seen, other than that of `owner`.
    async fn has_other_owner(
        &mut self,
        run: &mut Run<'_>,
        owner: Option<&wire::Document>,
    ) -> Result<bool, ForwardError> {
        let home = owner.map(|document| self.shard_of(&document.id)).transpose()?;
        let others = self.context.seen_shards(self.map).into_iter().filter(|&shard| Some(shard) != home);
        let due: Vec<_> = others.map(|shard| Pending { shard, through: None, last: None }).collect();
        if due.is_empty() {
            return Ok(false);
        }
        // The rest of the filter could hide the current owner.
        let mut selection = run.selection.clone();
        selection.select.filter.clear();
        let (mut search, mut unfinished) = (Run::new(&selection), Vec::new());
        let wanted = Wanted::Matches { matches: 1, sharing: 1, ranks_only: true };
        let answers = self.round(&mut search, due, wanted, &mut unfinished).await?;
        run.asked.append(&mut search.asked);
        Ok(!unfinished.is_empty() || answers.iter().any(|answer| !answer.reply.items.is_empty()))
    }

    /// If `relaxed`, the first round is as stale as the request allows.
    async fn owner(
        &mut self,
        index: &wire::IndexInfo,
        key: &wire::DocumentKey,
        mut relaxed: bool,
    ) -> Result<Option<wire::Document>, ForwardError> {
        let shard = self.shard_of(&key.id)?;
        let mut released = None;
        loop {
            let claim = self.read(key.clone(), relaxed).await?;
            let Some(claim) = claim.filter(|claim| Some(claim.version) != released) else { return Ok(None) };
            let owner = claim_owner(&claim.body)
                .ok_or_else(|| failure(shard, Why::Internal, "a unique claim is damaged"))?;
            if let Some(document) = self.read(owner, relaxed).await?
                && claims_of(index, (&document).into()).contains(key)
            {
                self.reserve(&document)?;
                return Ok(Some(document));
            }
            released = (!relaxed).then_some(claim.version);
            relaxed = false;
        }
    }

    async fn read(
        &mut self,
        key: wire::DocumentKey,
        relaxed: bool,
    ) -> Result<Option<wire::Document>, ForwardError> {
        let shard = self.shard_of(&key.id)?;
        let freshness = if relaxed { self.context.freshness(shard) } else { None };
        let mut answer = self.send_key(shard, key, freshness).await?;
        self.context.observe(&answer);
        Ok(answer.body.items.pop().and_then(|item| item.document))
    }
}
