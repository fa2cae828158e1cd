//! Adds the changes of definitions since the previous cut to a new cut.

use anyhow::Result;

use super::Worker;
use crate::format::{Change, Cut, Damage, Head};
use crate::{Chain, Event};

impl Worker<'_> {
    /// If the cluster does not have those changes, the cut keeps all its definitions instead.
    pub(super) async fn add_history(&self, cut: &mut Cut, chain: &Chain, head: &Head) -> Result<()> {
        let Some(epoch) = cut.epoch() else { return Ok(()) };
        let (previous, base) = match chain.last() {
            Some(last) => {
                let (previous, checksum) = chain.cut(self.storage, last).await?;
                previous.authenticate(&self.storage.keys)?;
                let base = previous.next_base(&checksum);
                (Some(previous), base)
            }
            None => (self.cut_before_bridge(head).await?, None),
        };
        let Some((number, since)) = previous.and_then(|found| Some((found.number, found.epoch()?))) else {
            return Ok(());
        };
        match self.client.definition_changes(since, epoch).await? {
            Some(changes) => cut.add_history(since, changes.into_iter().map(Change::from).collect(), base),
            None => (self.observer)(Event::Warning(format!(
                "the cluster has dropped changes of definitions since backup {number}, so restoring a moment since then \
                 may need --definitions"
            ))),
        }
        Ok(())
    }

    /// It needs no authentication, because a restore checks that the changes start at its epoch.
    async fn cut_before_bridge(&self, head: &Head) -> Result<Option<Cut>> {
        let Some(number) = head.bridge.as_ref().map(|bridge| bridge.cut) else { return Ok(None) };
        let chains = Chain::all(self.storage).await?;
        let Some(old) = chains.iter().find(|old| old.cuts.contains(&number)) else { return Ok(None) };
        Ok(Damage::split(old.cut(self.storage, number).await)?.ok().map(|(cut, _)| cut))
    }
}
