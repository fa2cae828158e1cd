//! Finds a document by a unique value in two reads: the claim, then the owner that it names.
//!
//! A claim can outlive its value, so the document decides. If the owner lacks the value and the claim is unchanged
//! afterwards, no document had the value when the owner was read.

use super::{ForwardError, ReadContext, Reader, Why, failure};
use crate::index::row::{claim_owner, claims_of};
use crate::wire;

impl<C: ReadContext> Reader<'_, C> {
    pub(super) async fn owner(
        &mut self,
        index: &wire::IndexInfo,
        key: &wire::DocumentKey,
    ) -> Result<Option<wire::Document>, ForwardError> {
        let shard = self.shard_of(&key.id)?;
        // Only `max-stale` relaxes the first round. A session may have seen the document without seeing its claim.
        let mut relaxed = self.context.freshness(shard).is_some_and(|fresh| fresh.max_stale_ms.is_some());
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
        let read = wire::Read { keys: vec![key], freshness, for_claim: false };
        let mut answer = self.forwarder.read(shard, read, self.deadline).await?;
        self.context.observe(&answer);
        Ok(answer.body.items.pop().and_then(|item| item.document))
    }
}
